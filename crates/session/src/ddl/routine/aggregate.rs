//! CREATE AGGREGATE.
//!
//! Invariant: the transition function returns the type of the state.

use super::errors::{invalid, with_context};
use super::{options, signature};
use crate::ddl::Binder;
use atoll_model::{
    AggregateDefinition, AggregateTuning, Error, ErrorKind, FinishModify, Result, Routine, RoutineBody, RoutineKind,
    TypeRef, Volatility,
};
use atoll_query::schema::DEFINITION_SETTINGS;
use atoll_sql::algebra::Callee;
use atoll_sql::bind::procedural;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CreateAggregate, FunctionParameter, OptionValue, ParameterType, TypeName};
use atoll_sql::types::{Datum, Type};

#[rustfmt::skip]
const OPTIONS: [&str; 13] = [
    "sfunc", "stype", "initcond", "finalfunc", "finalfunc_extra", "basetype", "parallel", "msfunc", "minvfunc",
    "mstype", "mfinalfunc", "mfinalfunc_extra", "minitcond",
];

/// The options that only offer faster ways to the same result. They have no effect, so invalid values are ignored.
#[rustfmt::skip]
const OPTIMIZATIONS: [&str; 8] = [
    "sspace", "sortop", "finalfunc_modify", "combinefunc", "serialfunc", "deserialfunc", "msspace", "mfinalfunc_modify",
];

/// Returns the value of an option that names a type or a function.
pub(super) fn as_name(value: &OptionValue) -> TypeName {
    match value {
        OptionValue::Type(name) => TypeName::clone(name),
        word => {
            TypeName { name: build::name(&options::text(word)), modifiers: vec![], array_bounds: vec![], set_of: false }
        }
    }
}

/// Returns the options. `sfunc1`, `stype1` and `initcond1` are older spellings.
fn given(create: &CreateAggregate) -> impl DoubleEndedIterator<Item = (&str, Option<&OptionValue>)> {
    create.options.iter().map(|option| (option.name.trim_end_matches('1'), option.value.as_ref()))
}

fn get<'c>(create: &'c CreateAggregate, name: &str) -> Option<&'c OptionValue> {
    given(create).rfind(|(own, _)| *own == name).and_then(|(_, value)| value)
}

fn required<'c>(create: &'c CreateAggregate, name: &str) -> Result<&'c OptionValue> {
    get(create, name).ok_or_else(|| invalid(format!("aggregate {name} must be specified")))
}

pub(super) fn create(binder: &Binder<'_>, create: &CreateAggregate) -> Result<Routine> {
    if let Some((name, _)) = given(create).find(|(name, _)| !OPTIONS.contains(name) && !OPTIMIZATIONS.contains(name)) {
        return Err(Error::unsupported(format!("aggregate attribute \"{name}\" is not supported")));
    }
    let parameters = match &create.signature.parameters {
        Some(parameters) => parameters.clone(),
        None => {
            let ty =
                Some(as_name(required(create, "basetype")?)).filter(|ty| !ty.name.name.eq_ignore_ascii_case("any"));
            Vec::from_iter(ty.map(|ty| FunctionParameter {
                mode: None,
                name: None,
                ty: ParameterType::Type(ty),
                default: None,
            }))
        }
    };
    let (mut definition, result) = define_mode(binder, create, &parameters, "")?;
    // Moving aggregation is only faster, so an aggregate can do without it.
    if get(create, "mstype").is_some() {
        match define_mode(binder, create, &parameters, "m") {
            Ok((moving, own)) if own == result => definition.moving = Some(Box::new(moving)),
            Ok(_) => return Err(invalid("moving-aggregate implementation must return the type of the plain one")),
            Err(error) if error.kind() == ErrorKind::NotSupported => {}
            Err(error) => return Err(error),
        }
    }
    let name = binder.new_name(&create.signature.name)?;
    let state = definition.state;
    let body = RoutineBody::Aggregate(definition);
    let mut routine = Routine::new(name, RoutineKind::Aggregate, result, body);
    routine.volatility = Volatility::Immutable;
    if let Some(mode) = get(create, "parallel") {
        routine.parallel = options::parallel_safety(&options::text(mode))?;
    }
    signature::add_parameters(binder, &mut routine, &parameters)?;
    if routine.parameters.iter().any(|parameter| parameter.mode.is_output()) {
        return Err(Error::unsupported("aggregates cannot have output arguments"));
    }
    signature::check_inferable(&routine, state, "transition")?;
    signature::check_inferable(&routine, result, "result").map(|()| routine)
}

/// Binds the options of the plain mode, or those of the moving mode if `prefix` is `m`. Also returns the result type.
fn define_mode(
    binder: &Binder<'_>,
    create: &CreateAggregate,
    parameters: &[FunctionParameter],
    prefix: &str,
) -> Result<(AggregateDefinition, TypeRef)> {
    let get = |name: &str| get(create, &format!("{prefix}{name}"));
    let required = |name: &str| required(create, &format!("{prefix}{name}"));
    let state = signature::resolve_type(binder, &ParameterType::Type(as_name(required("stype")?)))?;
    let inputs = parameters.iter().map(|parameter| signature::resolve_type(binder, &parameter.ty));
    let types = [Ok(state.clone())].into_iter().chain(inputs).collect::<Result<Vec<_>>>()?;
    let support = |name: &OptionValue, types: &[Type]| {
        with_context(binder, |context| procedural::support_function(context, &as_name(name).name, types))
    };

    let step = |name: &OptionValue| -> Result<Callee> {
        let (function, next_state) = support(name, &types)?;
        let message = || format!("return type of transition function {} is not {}", options::text(name), state.name());
        if next_state.is_same(&state) { Ok(function) } else { Err(Error::new(ErrorKind::DatatypeMismatch, message())) }
    };
    let transition = step(required("sfunc")?)?;
    let inverse = if prefix.is_empty() { None } else { Some(step(required("invfunc")?)?) };
    if inverse.as_ref().is_some_and(|inverse| inverse.function().strict != transition.function().strict) {
        return Err(invalid("strictness of aggregate's forward and inverse transition functions must match"));
    }
    let initial = get("initcond").map(options::text);
    match &initial {
        Some(text) if !state.id.is_polymorphic() => drop(Datum::parse(text, &state, &DEFINITION_SETTINGS)?),
        None if transition.function().strict && !types.get(1).is_some_and(|first| first.is_same(&state)) => {
            return Err(invalid(
                "must not omit initial value when transition function is strict and transition type is not compatible \
                 with input type",
            ));
        }
        _ => {}
    }
    let is_on = |value: &OptionValue| matches!(options::text(value).as_str(), "true" | "on" | "1");
    let finish_extra = given(create)
        .any(|(name, value)| name.strip_prefix(prefix) == Some("finalfunc_extra") && value.is_none_or(is_on));
    let finish = get("finalfunc").map(|name| support(name, &types[..if finish_extra { types.len() } else { 1 }]));
    let (finish, result) = finish.transpose()?.unzip();

    let combine = get("combinefunc").and_then(|name| support(name, &[state.clone(), state.clone()]).ok());
    let tuning = AggregateTuning {
        combine: combine.filter(|(_, ty)| ty.is_same(&state)).map(|(function, _)| function.reference()),
        state_bytes: get("sspace").and_then(|value| options::text(value).parse().ok()).unwrap_or(0),
        finish_modify: match get("finalfunc_modify").map(options::text).as_deref() {
            Some("shareable") => FinishModify::Shareable,
            Some("read_write") => FinishModify::ReadWrite,
            _ => FinishModify::ReadOnly,
        },
    };
    // A node of release 0.5 would not protect the combine function from being dropped.
    let tuning = if binder.is_upgraded { tuning } else { AggregateTuning::default() };

    let transition = transition.reference();
    let finish = finish.as_ref().map(Callee::reference);
    let state = state.reference();
    let inverse = inverse.as_ref().map(Callee::reference);
    let definition =
        AggregateDefinition { transition, finish, finish_extra, state, initial, inverse, moving: None, tuning };
    Ok((definition, result.map_or(state, |ty| ty.reference())))
}
