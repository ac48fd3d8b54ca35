//! Resolves operators to the functions that implement them.

use super::overload::{self, Failure};
use super::{call, type_call, user_operators};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, error_at};
use crate::bind::typing::{coerce, type_name};
use crate::bind::{installed, lenient};
use crate::catalog::{self, Operator, TypeId};
use crate::syntax::tree::{Name, Position, QualifiedName};
use crate::types::Type;
use atoll_model::{Error, ErrorKind, Result};

/// Returns the name of an operator that a construct implies.
pub(crate) fn named(symbol: &'static str, position: Position) -> QualifiedName {
    QualifiedName { qualifiers: Vec::new(), name: Name::new_static(symbol), position }
}

/// Finds the operator for one or two operand types.
pub(crate) fn resolve(b: &Binder<'_>, name: &QualifiedName, operands: &[Type]) -> Result<&'static Operator> {
    let symbol = lenient::operator_symbol(b, &name.name);
    let overloads = if type_name::is_built_in(b.schema, name)? { catalog::operators_named(symbol) } else { &[] };
    let overloads = || {
        let all = overloads.iter().copied().chain(installed::operators(b.schema, name));
        all.filter(|operator| operator.operands.len() == operands.len())
    };
    // An untyped operand is first assumed to have the type of the other.
    let known = operands.iter().map(|ty| ty.id).find(|id| *id != TypeId::UNKNOWN).unwrap_or(TypeId::UNKNOWN);
    let assumed = operands.iter().map(|ty| if ty.id == TypeId::UNKNOWN { known } else { ty.id });
    let chosen = match overloads().find(|operator| operator.operands.iter().copied().eq(assumed.clone())) {
        Some(exact) => Ok(exact),
        None => overload::choose(b.schema, overloads().collect(), |operator| operator.operands.as_slice(), operands),
    };
    let operator = chosen.map_err(|failure| {
        let mut words: Vec<String> = operands.iter().map(Type::name).collect();
        words.insert(operands.len() - 1, type_name::dotted(&name.qualifiers, &name.name));
        let (kind, problem, hint) = match failure {
            Failure::NoMatch => (
                ErrorKind::UndefinedFunction,
                "does not exist",
                "No operator matches the given name and argument types.",
            ),
            Failure::Ambiguous => {
                (ErrorKind::AmbiguousFunction, "is not unique", "Could not choose a best candidate operator.")
            }
        };
        error_at(name.position, kind, format!("operator {problem}: {}", words.join(" ")))
            .hint(format!("{hint} You might need to add explicit type casts."))
    })?;
    call::check_implemented(b, operator.function, name.position)?;
    Ok(operator)
}

/// Returns the operand types with which the lenient rules find an operator after `error`, or else that error.
fn lenient_types(
    b: &Binder<'_>,
    name: &QualifiedName,
    operands: &[&Expr],
    types: &[Type],
    error: Error,
) -> Result<Vec<Type>> {
    if error.kind() == ErrorKind::NotSupported {
        return Err(error);
    }
    let declared = |types: &[Type]| resolve(b, name, types).ok().map(|operator| operator.operands.clone());
    lenient::operand_types(b, &name.name, operands, types, declared)
        .or_else(|| lenient::object_name_types(b, &name.name, types))
        .ok_or(error)
}

fn bind_call(b: &mut Binder<'_>, name: &QualifiedName, mut operands: Vec<Expr>) -> Result<(FunctionCall, Type)> {
    lenient::convert_integer_parameter(b, &name.name, &mut operands);
    lenient::convert_object_name(b, &name.name, &mut operands)?;
    let types = overload::types_of(&operands);
    if let Some(defined) = user_operators::find(b.schema, name, &types) {
        let value = user_operators::apply(b, name, defined, operands)?;
        let (ty, ExprKind::Call(call)) = (value.ty.clone(), value.into_kind()) else {
            return Err(error_at(name.position, ErrorKind::NotSupported, "the operator's function is not supported"));
        };
        return Ok((call, ty));
    }
    let function = match resolve(b, name, &types) {
        Ok(operator) => operator.function,
        Err(error) => {
            let targets = lenient_types(b, name, &operands.iter().collect::<Vec<_>>(), &types, error)?;
            coerce::cast_all(b, operands.iter_mut().zip(targets))?;
            resolve(b, name, &overload::types_of(&operands))?.function
        }
    };
    let result = overload::convert_arguments(b, &mut operands, &function.arguments, function.result, name.position)?;
    guard_xid_bound(&name.name, &mut operands)?;
    Ok((FunctionCall::new(function, operands), result))
}

/// Makes `xmin::text::bigint >= bound` fail if the bound has more than 32 bits. A client that takes its bound from
/// `txid_current()` would otherwise find no more rows once the IDs have wrapped around.
fn guard_xid_bound(symbol: &str, operands: &mut [Expr]) -> Result<()> {
    let ((">" | ">=", [xid, bound]) | ("<" | "<=", [bound, xid])) = (symbol, operands) else { return Ok(()) };
    let is_xid = text_source(xid).and_then(text_source).is_some_and(|source| source.ty.id == TypeId::XID);
    if is_xid && xid.ty.id == TypeId::INT8 && bound.ty.id == TypeId::INT8 {
        let position = bound.position;
        let guard = FunctionCall::new(call::built_in("xid_bound", &[TypeId::INT8])?, vec![std::mem::take(bound)]);
        *bound = Expr::new(ExprKind::Call(guard), TypeId::INT8, position);
    }
    Ok(())
}

/// Returns the value that an expression converts by way of its text.
fn text_source(expr: &Expr) -> Option<&Expr> {
    if let ExprKind::Convert(Conversion::ViaText, source) = &expr.kind { Some(source) } else { None }
}

/// Applies an operator to one or two operands.
pub(crate) fn apply(b: &mut Binder<'_>, name: &QualifiedName, operands: Vec<Expr>) -> Result<Expr> {
    let (call, result) = bind_call(b, name, operands)?;
    type_call::finish(b, Expr::new(ExprKind::Call(call), result, name.position))
}

/// Binds a binary operator that `construct` requires to return `boolean`.
pub(crate) fn predicate(
    b: &mut Binder<'_>,
    name: &QualifiedName,
    operands: [Expr; 2],
    construct: &str,
) -> Result<FunctionCall> {
    let (call, result) = bind_call(b, name, operands.into())?;
    if result.id != TypeId::BOOL {
        let message = format!("{construct} requires {} operator to yield boolean", name.name);
        return Err(error_at(name.position, ErrorKind::DatatypeMismatch, message));
    }
    Ok(call)
}

/// Binds `left operator ANY (array)` or `ALL (array)`.
pub(crate) fn over_array(
    b: &mut Binder<'_>,
    name: &QualifiedName,
    mut left: Expr,
    mut array: Expr,
    all: bool,
) -> Result<Expr> {
    let position = name.position;
    let invalid = |requirement| {
        error_at(position, ErrorKind::WrongObjectType, format!("op ANY/ALL (array) requires {requirement}"))
    };
    lenient::compare_as_numbers(b, &mut left, &mut array)?;
    let element = match array.ty.id {
        TypeId::UNKNOWN => TypeId::UNKNOWN.into(),
        _ => coerce::element_type(&array.ty).ok_or_else(|| invalid("array on right side"))?,
    };
    let mut types = [left.ty.clone(), element];
    if let Some(defined) = user_operators::find(b.schema, name, &types) {
        return user_operators::over_array(b, name, defined, [left, array], all);
    }
    let function = match resolve(b, name, &types) {
        Ok(operator) => operator.function,
        Err(error) => {
            let targets = lenient_types(b, name, &[&left, &array], &types, error)?;
            types = [targets[0].clone(), targets[1].clone()];
            coerce::cast_all(
                b,
                [(&mut left, types[0].clone()), (&mut array, coerce::array_type(&types[1], position)?)],
            )?;
            resolve(b, name, &types)?.function
        }
    };
    let (parameters, result) = overload::actual_types(&types, &function.arguments, function.result, position)?;
    if result.id != TypeId::BOOL {
        return Err(invalid("operator to yield boolean"));
    }
    let left = coerce::implicitly(b, left, parameters[0].clone(), "ANY")?;
    let array = coerce::implicitly(b, array, coerce::array_type(&parameters[1], position)?, "ANY")?;
    let mut call = FunctionCall::new(function, vec![left, array]);
    call.argument_types[1] = parameters[1].id;
    Ok(Expr::new(if all { ExprKind::All(call) } else { ExprKind::Any(call) }, TypeId::BOOL, position))
}
