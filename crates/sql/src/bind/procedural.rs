//! The plans that routines need besides queries and changes: CALL, conversions and assignments to parts of variables.
//!
//! Invariant: each plan is a query with one row.

use super::Context;
use super::binder::{Binder, error_at};
use super::calls::{call, candidates, overload, routine};
use super::clause::{self, Clause};
use super::expressions::indirection;
use super::queries::query::{Output, Target};
use super::typing::{coerce, type_name};
use crate::algebra::{Callee, Command, Expr, ExprKind, Plan, Relation};
use crate::catalog::{CastContext, FunctionKind, TypeId};
use crate::syntax::tree::{self, Name, PathStep, Position, QualifiedName};
use crate::types::{Collation, Datum, Type};
use atoll_model::{Error, ErrorKind, Result, RoutineKind};
use std::sync::Arc;

/// Binds CALL. The plan has one column for each parameter of its [procedure](Plan::procedure).
///
/// # Errors
/// Those of resolving the call and of binding its arguments.
pub fn procedure_call(context: Context<'_>, call: &tree::Expr, parameters: &[Option<Type>]) -> Result<Plan> {
    let tree::ExprKind::Call(syntax) = &call.kind else { return Err(Error::internal("CALL has no procedure")) };
    // pgJDBC declares OUT parameters as `void`. A procedure has arguments for them, so their types are inferred.
    let parameters: Vec<_> = parameters.iter().map(|ty| ty.clone().filter(|ty| ty.id != TypeId::VOID)).collect();
    let mut procedure = None;
    let plan = context.plan(Command::Select, &parameters, |b| {
        b.in_query(|b| {
            let arguments = syntax.arguments.iter().map(|argument| clause::bind_in(b, Clause::Call, &argument.value));
            let arguments = arguments.collect::<Result<Vec<_>>>()?;
            call::check_arguments(syntax, arguments.len())?;
            type_name::is_built_in(b.schema, &syntax.name)?;
            let actual = overload::types_of(&arguments);
            let all = candidates::find(b.schema, syntax, arguments.len())?;
            let candidate = candidates::choose(context.schema, &all, &actual)
                .map_err(|failure| call::unresolved_as("procedure", syntax, &actual, failure))?;
            let chosen = match &candidate.callee {
                Callee::Defined(chosen) if chosen.kind == RoutineKind::Procedure => chosen,
                _ => {
                    let message = format!("{} is not a procedure", call::describe(syntax, &actual));
                    return Err(error_at(call.position, ErrorKind::WrongObjectType, message)
                        .hint("To call a function, use SELECT."));
                }
            };
            call::check_clauses(syntax, chosen.stand_in())?;
            let (bound, _) = routine::bind_call(b, chosen, candidate, arguments, call.position)?;
            procedure = bound.routine;
            // The arguments for output parameters are not evaluated.
            let targets = bound.arguments.into_iter().zip(&chosen.parameters).map(|(expr, parameter)| Target {
                name: Name::default(),
                expr: if parameter.mode.is_input() { expr } else { Expr::constant(Datum::Null, expr.ty.clone()) },
            });
            Ok(Output::new(Relation::Unit, targets.collect()))
        })
    })?;
    let collation = plan.output.iter().flatten().find_map(|column| column.collation.as_ref());
    if let Some((procedure, collation)) = procedure.as_mut().zip(collation) {
        Arc::make_mut(procedure).set_collation(collation);
    }
    Ok(Plan { procedure, ..plan })
}

/// Binds the conversion of a parameter of type `source` for a variable of type `target`. If there is no assignment
/// cast, the value is converted through its text.
///
/// # Errors
/// 0A000 if the conversion is not implemented.
pub fn conversion(context: Context<'_>, source: &Type, target: &Type) -> Result<Plan> {
    single_value(context, |b| {
        let value = Expr::new(ExprKind::Parameter(b.parameters.add(source.clone())), source.clone(), Position(0));
        convert(b, value, target)
    })
}

/// Resolves the COLLATE clause of a variable. Returns `None` for the default collation.
///
/// # Errors
/// 42704 if the collation does not exist, and 42804 if the type has no collations.
pub fn collation(context: Context<'_>, name: &QualifiedName, ty: &Type) -> Result<Option<Collation>> {
    let collation = super::typing::collation::resolve(context.schema, name, ty.id).map_err(Error::without_position)?;
    Ok((!collation.is_default()).then_some(collation))
}

/// Returns true if there is an assignment cast between two types.
pub fn is_assignable(source: &Type, target: &Type) -> bool {
    source.is_same(target) || coerce::converts(source, target, CastContext::Assignment)
}

/// Binds `part := value`, where `part` selects elements or fields of a variable. The plan returns the whole new value.
///
/// # Errors
/// Those of the two expressions.
pub fn part_assignment(context: Context<'_>, part: &tree::Expr, value: &tree::Query) -> Result<Plan> {
    let tree::ExprKind::Indirection { base, path } = &part.kind else {
        return Err(Error::internal("the target of an assignment has no path"));
    };
    let value = tree::ExprKind::Subquery(Box::new(value.clone())).into();
    single_value(context, |b| {
        let base = clause::bind_in(b, Clause::Update, base)?;
        let value = clause::bind_in(b, Clause::Update, &value)?;
        let value = selected_expression(&value).cloned().unwrap_or(value);
        clause::within(b, Clause::Update, |b| replace(b, base, path, value))
    })
}

/// Returns the expression of a subquery that only selects it. Without the subquery, the plan needs no operators.
fn selected_expression(value: &Expr) -> Option<&Expr> {
    let ExprKind::Subquery(subquery) = &value.kind else { return None };
    let Relation::Project(input, _) = &*subquery.relation else { return None };
    let Relation::Map(source, computed) = &**input else { return None };
    let (Relation::Unit, [(_, expr)]) = (&**source, computed.as_slice()) else { return None };
    (!expr.has_subquery()).then_some(expr)
}

/// Returns `base` with `value` in place of the part at `path`.
fn replace(b: &mut Binder<'_>, base: Expr, path: &[PathStep], value: Expr) -> Result<Expr> {
    let ty = base.ty.clone();
    let plain = base.ty.base().clone();
    let position = base.position;
    let kind = match path {
        [] => return convert(b, value, &ty),
        [PathStep::Star, ..] => return Err(Error::unsupported("row expansion via \"*\" is not supported here")),
        [PathStep::Field(name), rest @ ..] => {
            let index = indirection::field_index(&base, name).ok_or_else(|| {
                Error::new(
                    ErrorKind::UndefinedColumn,
                    format!("column \"{name}\" not found in data type {}", ty.name()),
                )
            })?;
            let mut fields: Vec<_> = indirection::all_fields(b, &base)?.into_iter().map(|field| field.expr).collect();
            let old = std::mem::take(&mut fields[index]);
            fields[index] = b.nested(1, |b| replace(b, old, rest, value))?;
            ExprKind::Row(fields)
        }
        _ => {
            let (steps, rest) = path.split_at(path.iter().take_while(|step| indirection::is_subscript(step)).count());
            let (subscripts, part_type) = indirection::subscripts(b, &plain, steps, position)?;
            let old = ExprKind::Subscript(Box::new(b.duplicate(&base)?), subscripts.clone());
            let new = b.nested(1, |b| replace(b, Expr::new(old, part_type, position), rest, value))?;
            ExprKind::Assign(Box::new(base), subscripts, Box::new(new))
        }
    };
    convert(b, Expr::new(kind, plain, position), &ty)
}

fn convert(b: &mut Binder<'_>, value: Expr, target: &Type) -> Result<Expr> {
    match coerce::convert(b, value.clone(), target, CastContext::Assignment)? {
        Some(converted) => Ok(converted),
        None => coerce::via_text(b, value, target),
    }
}

fn single_value(context: Context<'_>, bind: impl FnOnce(&mut Binder<'_>) -> Result<Expr>) -> Result<Plan> {
    context.plan(Command::Select, &[], |b| {
        Ok(Output::new(Relation::Unit, vec![Target { name: Name::default(), expr: b.in_query(bind)? }]))
    })
}

/// Finds a support function of an aggregate. Also returns its result type for the given argument types.
///
/// # Errors
/// 42883 if there is no such plain function, and 42804 if it returns a set.
pub fn support_function(context: Context<'_>, name: &QualifiedName, actual: &[Type]) -> Result<(Callee, Type)> {
    let syntax = tree::FunctionCall { name: name.clone(), variadic: true, ..call::plain("", name.position) };
    let mut all = candidates::find(context.schema, &syntax, actual.len())?;
    all.retain(|candidate| match &candidate.callee {
        Callee::BuiltIn(function) => function.kind == FunctionKind::Plain,
        Callee::Defined(routine) => routine.kind == RoutineKind::Function,
    });
    let error =
        |kind, problem: &str| Error::new(kind, format!("function {} {problem}", call::describe(&syntax, actual)));
    let chosen = candidates::choose(context.schema, &all, actual)
        .map_err(|_| error(ErrorKind::UndefinedFunction, "does not exist"))?;
    let mut result = match &chosen.callee {
        callee if callee.function().returns_set => return Err(error(ErrorKind::DatatypeMismatch, "returns a set")),
        Callee::BuiltIn(function) => {
            let b = Binder::new(context.schema, context.settings, &[]);
            call::check_implemented(&b, function, name.position).map(|()| Type::from(function.result))?
        }
        Callee::Defined(routine) => routine.result.clone(),
    };
    if !chosen.is_exact(actual) {
        result = overload::actual_types(actual, &chosen.declared, result, name.position)?.1;
    }
    Ok((chosen.callee.clone(), result))
}
