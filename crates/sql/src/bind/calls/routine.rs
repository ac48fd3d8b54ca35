//! Calls of user-defined routines, once the overload is chosen.
//!
//! Invariant: defaults take part in the inference of polymorphic types, like the arguments that were written.

use super::candidates::Candidate;
use super::{call, overload, polymorphic};
use crate::algebra::{
    AggregateSteps, AggregateSupport, Callee, Expr, ExprKind, FunctionCall, Routine, RoutineCall, RoutineParameter,
};
use crate::bind::binder::{Binder, error_at};
use crate::bind::changes::assign;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::constructor;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::Position;
use crate::types::{Datum, Type};
use atoll_model::{Error, ErrorKind, ParameterMode, Result, RoutineKind};
use std::sync::Arc;

/// Converts and arranges the arguments. Returns the call and its result type.
pub(crate) fn bind_call(
    b: &mut Binder<'_>,
    routine: &Routine,
    candidate: &Candidate,
    mut arguments: Vec<Expr>,
    position: Position,
) -> Result<(FunctionCall, Type)> {
    if matches!(routine.result.id, TypeId::TRIGGER | TypeId::EVENT_TRIGGER) {
        return Err(Error::unsupported("trigger functions can only be called as triggers"));
    }
    b.system_times.check_call(routine)?;
    let mut declared = candidate.declared.clone();
    let mut places = candidate.parameters.clone();
    for (index, parameter) in routine.arguments().enumerate() {
        if let Some(default) = parameter.default.as_ref().filter(|_| !places.contains(&index)) {
            arguments.push(b.in_definition(|b| {
                let value = clause::bind_in(b, Clause::Default, default)?;
                let ty = &parameter.ty;
                if ty.id.is_polymorphic() { Ok(value) } else { assign::to_column(b, value, &parameter.name, ty) }
            })?);
            declared.push(parameter.ty.clone());
            places.push(index);
        }
    }
    let inference = polymorphic::infer(&overload::types_of(&arguments), &declared).ok_or_else(|| {
        error_at(position, ErrorKind::DatatypeMismatch, "arguments declared \"anyelement\" are not all alike")
    })?;
    let mut routine = routine.clone();
    let types = routine.parameters.iter_mut().map(|parameter| &mut parameter.ty).chain([&mut routine.result]);
    for ty in types.chain(routine.aggregate.as_mut().map(|support| &mut support.state)).chain(&mut declared) {
        *ty = inference.actual(ty.clone(), position)?;
    }
    if let Some(moving) = routine.aggregate.as_mut().and_then(|support| support.moving.as_mut()) {
        moving.state = inference.actual(moving.state.clone(), position)?;
    }
    let routine = routine.with_output_row();

    let mut by_parameter: Vec<Vec<Expr>> = routine.arguments().map(|_| Vec::new()).collect();
    for ((argument, ty), place) in arguments.into_iter().zip(declared).zip(places) {
        by_parameter[place].push(coerce::implicitly(b, argument, ty, "call")?);
    }
    if let (true, Some(elements), Some(last)) = (candidate.spread, by_parameter.last_mut(), routine.arguments().last())
    {
        *elements = vec![constructor::array_of(std::mem::take(elements), last.ty.clone())];
    }
    let steps = routine.aggregate.as_ref().map(|support| b.in_definition(|b| aggregate_steps(b, &routine, support)));
    let steps = steps.transpose()?;
    let written = candidate.parameters.clone();
    let result = routine.result.clone();
    let mut call = FunctionCall::new(routine.stand_in(), by_parameter.into_iter().flatten().collect());
    call.routine = Some(Arc::new(RoutineCall { routine: Arc::new(routine), written, steps }));
    Ok((call, result))
}

/// Describes the call of a built-in function that runs statements.
pub(super) fn of_built_in(
    b: &Binder<'_>,
    call: &FunctionCall,
    candidate: &Candidate,
    result: &Type,
) -> Result<Arc<RoutineCall>> {
    let parameter = |argument: &Expr| RoutineParameter {
        name: "".into(),
        mode: ParameterMode::In,
        ty: argument.ty.without_modifier(),
        default: None,
    };
    let routine = Routine {
        oid: call.function.oid,
        name: call.function.name.into(),
        kind: RoutineKind::Function,
        parameters: call.arguments.iter().map(parameter).collect(),
        result: result.clone(),
        returns_set: call.function.returns_set,
        strict: call.function.strict,
        volatility: call.function.volatility,
        aggregate: None,
        collation: None,
    };
    b.system_times.check_call(&routine)?;
    Ok(Arc::new(RoutineCall { routine: Arc::new(routine), written: candidate.parameters.clone(), steps: None }))
}

/// Lets the call of an aggregate use its moving definition, if it has one.
pub(super) fn use_moving_steps(b: &mut Binder<'_>, call: &mut FunctionCall) -> Result<()> {
    let Some(RoutineCall { routine, steps, .. }) = call.routine.as_mut().map(Arc::make_mut) else { return Ok(()) };
    let routine: &Routine = routine;
    if let Some(moving) = routine.aggregate.as_ref().and_then(|support| support.moving.as_deref()) {
        *steps = Some(b.in_definition(|b| aggregate_steps(b, routine, moving))?);
    }
    Ok(())
}

fn aggregate_steps(b: &mut Binder<'_>, routine: &Routine, support: &AggregateSupport) -> Result<AggregateSteps> {
    let parameter = |index, ty: &Type| Expr::new(ExprKind::Parameter(index), ty.clone(), Position::default());
    let state = parameter(0, &support.state);
    let arguments = routine.arguments().zip(1..).map(|(argument, index)| parameter(index, &argument.ty));
    let arguments: Vec<Expr> = [state.clone()].into_iter().chain(arguments).collect();
    let extra = routine.arguments().filter(|_| support.finish_extra);
    let extra = extra.map(|argument| Expr::constant(Datum::Null, argument.ty.clone()));
    let initial = support.initial.as_ref().map(|text| Datum::parse(text, &support.state, b.settings));
    Ok(AggregateSteps {
        initial: initial.transpose()?.unwrap_or_default(),
        inverse: support.inverse.as_ref().map(|inverse| apply(b, inverse, arguments.clone())).transpose()?,
        transition: apply(b, &support.transition, arguments)?,
        strict: support.transition.function().strict,
        finish: match &support.finish {
            Some(finish) => apply(b, finish, [state].into_iter().chain(extra).collect())?,
            None => state,
        },
    })
}

/// Calls the function behind an aggregate, an operator or a cast.
pub(super) fn apply(b: &mut Binder<'_>, callee: &Callee, arguments: Vec<Expr>) -> Result<Expr> {
    let mut syntax = call::plain(callee.function().name, Position::default());
    syntax.variadic = true;
    let candidate = Candidate::new(callee.clone(), &syntax, arguments.len());
    let candidate = candidate.ok_or_else(|| Error::internal("a support function does not match its arguments"))?;
    let mut expr = call::bind_candidate(b, &syntax, &candidate, arguments)?;
    expr.mark_waiting();
    Ok(expr)
}
