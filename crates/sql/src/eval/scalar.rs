//! Evaluates expressions.
//!
//! Invariant: operands are evaluated from left to right, and only as far as the result requires.

use super::machine::Machine;
use super::{source, subquery, subscript};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall, Test};
use crate::catalog::TypeId;
use crate::functions::{Call, Implementation};
use crate::stack;
use crate::types::{Array, Datum, Dimension, Record, Type};
use atoll_model::{Error, Result};
use std::cmp::Ordering;

pub(super) fn evaluate<'a>(m: &mut Machine<'a>, expr: &'a Expr) -> Result<Datum> {
    match &expr.kind {
        ExprKind::Constant(value) => Ok(value.clone()),
        ExprKind::Column(column) => Ok(m.get(*column).clone()),
        _ => stack::grow(|| compound(m, expr)),
    }
}

pub(super) fn evaluate_all<'a>(m: &mut Machine<'a>, exprs: &'a [Expr]) -> Result<Vec<Datum>> {
    exprs.iter().map(|expr| evaluate(m, expr)).collect()
}

pub(super) fn is_true<'a>(m: &mut Machine<'a>, condition: &'a Expr) -> Result<bool> {
    Ok(matches!(evaluate(m, condition)?, Datum::Bool(true)))
}

fn compound<'a>(m: &mut Machine<'a>, expr: &'a Expr) -> Result<Datum> {
    let ty = &expr.ty;
    match &expr.kind {
        ExprKind::Constant(_) | ExprKind::Column(_) => evaluate(m, expr),
        ExprKind::Parameter(index) => Ok(m.parameters[*index].clone()),
        ExprKind::Operand => m.operands.last().cloned().ok_or_else(|| Error::internal("an operand is not in scope")),
        ExprKind::Let(value, body) => {
            let value = evaluate(m, value)?;
            with_operand(m, value, body)
        }
        ExprKind::MapArray(array, body) => match evaluate(m, array)? {
            Datum::Array(array) => Ok(array.map(body.ty.id, |element| with_operand(m, element.clone(), body))?.into()),
            _ => Ok(Datum::Null),
        },
        ExprKind::Call(call) => match call.arguments.as_slice() {
            [only] => evaluate(m, only).and_then(|only| invoke(m, call, &[only], ty)),
            [_, _] => pair(m, call).and_then(|arguments| invoke(m, call, &arguments, ty)),
            all => evaluate_all(m, all).and_then(|arguments| invoke(m, call, &arguments, ty)),
        },
        ExprKind::Convert(conversion, operand) => {
            evaluate(m, operand).and_then(|value| convert(m, *conversion, value, ty))
        }
        ExprKind::And(operands) => connective(false, operands.iter().map(|operand| evaluate(m, operand))),
        ExprKind::Or(operands) => connective(true, operands.iter().map(|operand| evaluate(m, operand))),
        ExprKind::Not(operand) => Ok(evaluate(m, operand)?.get::<Option<bool>>()?.map(|value| !value).into()),
        ExprKind::Test(kind, operand) => Ok(test(*kind, &evaluate(m, operand)?).into()),
        ExprKind::Distinct(call) => match pair(m, call)? {
            [left, right] if left.is_null() || right.is_null() => Ok((left.is_null() != right.is_null()).into()),
            operands => Ok((predicate(m, call, &operands)? == Datum::Bool(false)).into()),
        },
        ExprKind::NullIf(call) => {
            let operands = pair(m, call)?;
            Ok(if predicate(m, call, &operands)? == Datum::Bool(true) { Datum::Null } else { operands[0].clone() })
        }
        ExprKind::Any(call) => quantified(m, call, true),
        ExprKind::All(call) => quantified(m, call, false),
        ExprKind::CompareRows(calls) => compare_rows(m, calls),
        ExprKind::Case(branches, otherwise) => case(m, branches, otherwise),
        ExprKind::Coalesce(operands) => {
            let mut values = operands.iter().map(|operand| evaluate(m, operand));
            values.find(|value| !matches!(value, Ok(Datum::Null))).unwrap_or(Ok(Datum::Null))
        }
        ExprKind::Greatest(operands) => extreme(evaluate_all(m, operands)?, Ordering::Greater),
        ExprKind::Least(operands) => extreme(evaluate_all(m, operands)?, Ordering::Less),
        ExprKind::Array(elements) => {
            let nested = elements.first().is_some_and(|first| first.ty.id == ty.id);
            array(ty, evaluate_all(m, elements)?, nested)
        }
        ExprKind::Row(fields) => source::record(ty, evaluate_all(m, fields)?),
        ExprKind::Field(record, index) => {
            let record = evaluate(m, record)?;
            Ok(record.get::<Option<&Record>>()?.and_then(|record| record.values().get(*index)).cloned().into())
        }
        ExprKind::Subscript(base, subscripts) => subscript::fetch(m, base, subscripts),
        ExprKind::Assign(base, subscripts, value) => subscript::assign(m, base, subscripts, value),
        ExprKind::Subquery(query) => subquery::evaluate(m, query, ty),
    }
}

fn with_operand<'a>(m: &mut Machine<'a>, operand: Datum, body: &'a Expr) -> Result<Datum> {
    m.operands.push(operand);
    let result = evaluate(m, body);
    m.operands.pop();
    result
}

/// Evaluates the arguments of a binary operator.
fn pair<'a>(m: &mut Machine<'a>, call: &'a FunctionCall) -> Result<[Datum; 2]> {
    Ok([evaluate(m, &call.arguments[0])?, evaluate(m, &call.arguments[1])?])
}

/// Returns what the code of `call` receives.
pub(super) fn invocation<'c>(
    m: &'c Machine<'_>,
    call: &'c FunctionCall,
    arguments: &'c [Datum],
    result_type: &'c Type,
) -> Call<'c> {
    Call {
        arguments,
        argument_types: &call.argument_types,
        result_type,
        variadic: call.variadic,
        environment: m.environment,
    }
}

fn invoke(m: &Machine<'_>, call: &FunctionCall, arguments: &[Datum], result_type: &Type) -> Result<Datum> {
    if call.function.strict && arguments.iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let invocation = invocation(m, call, arguments, result_type);
    match call.code {
        Some(Implementation::Scalar(code)) => code(&invocation),
        _ => m.environment.call_session_function(call.function, &invocation),
    }
}

fn predicate(m: &Machine<'_>, call: &FunctionCall, operands: &[Datum; 2]) -> Result<Datum> {
    invoke(m, call, operands, &TypeId::BOOL.into())
}

fn convert(m: &Machine<'_>, conversion: Conversion, value: Datum, target: &Type) -> Result<Datum> {
    let settings = m.environment.settings();
    match conversion {
        _ if value.is_null() => Ok(value),
        Conversion::Relabel => Ok(value.relabel(target.id)),
        Conversion::ViaText => Datum::parse(&value.try_to_text(settings)?, target, settings),
        Conversion::Modifier { explicit } => value.with_modifier(target, explicit),
    }
}

/// Computes OR if `decisive` is true, and AND otherwise. Stops at the first decisive value.
pub(super) fn connective(decisive: bool, values: impl Iterator<Item = Result<Datum>>) -> Result<Datum> {
    let mut result = Datum::Bool(!decisive);
    for value in values {
        match value?.get::<Option<bool>>()? {
            Some(value) if value == decisive => return Ok(decisive.into()),
            Some(_) => {}
            None => result = Datum::Null,
        }
    }
    Ok(result)
}

fn test(test: Test, value: &Datum) -> bool {
    match (test, value) {
        (Test::AllFieldsNull, Datum::Record(record)) => record.values().iter().all(Datum::is_null),
        (Test::NoFieldNull, Datum::Record(record)) => !record.values().iter().any(Datum::is_null),
        (Test::Null | Test::AllFieldsNull, _) => value.is_null(),
        (Test::NoFieldNull, _) => !value.is_null(),
        (Test::True, _) => *value == Datum::Bool(true),
        (Test::False, _) => *value == Datum::Bool(false),
    }
}

fn quantified<'a>(m: &mut Machine<'a>, call: &'a FunctionCall, any: bool) -> Result<Datum> {
    let [left, Datum::Array(array)] = pair(m, call)? else { return Ok(Datum::Null) };
    connective(any, array.elements().iter().map(|element| predicate(m, call, &[left.clone(), element.clone()])))
}

fn compare_rows<'a>(m: &mut Machine<'a>, calls: &'a [FunctionCall]) -> Result<Datum> {
    let mut result = Datum::Null;
    for call in calls {
        let operands = pair(m, call)?;
        result = predicate(m, call, &operands)?;
        if result.is_null() || operands[0].compare(&operands[1])?.is_ne() {
            break;
        }
    }
    Ok(result)
}

fn case<'a>(m: &mut Machine<'a>, branches: &'a [(Expr, Expr)], otherwise: &'a Expr) -> Result<Datum> {
    for (condition, result) in branches {
        if is_true(m, condition)? {
            return evaluate(m, result);
        }
    }
    evaluate(m, otherwise)
}

/// Returns the first value that no other exceeds in `direction`. NULLs are ignored.
fn extreme(values: Vec<Datum>, direction: Ordering) -> Result<Datum> {
    values.into_iter().filter(|value| !value.is_null()).try_fold(Datum::Null, |best, value| {
        Ok(if best.is_null() || value.compare(&best)? == direction { value } else { best })
    })
}

/// Builds an array of type `ty` from its elements, or from arrays if `nested` is true.
pub(super) fn array(ty: &Type, parts: Vec<Datum>, nested: bool) -> Result<Datum> {
    let element_type = ty.id.element().ok_or_else(|| Error::internal("an array expression has no array type"))?;
    let dimensions = vec![Dimension::with_length(1, parts.len())];
    Ok(if nested { Array::stack(element_type, &parts)? } else { Array::new(element_type, dimensions, parts)? }.into())
}
