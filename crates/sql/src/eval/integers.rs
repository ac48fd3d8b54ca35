//! Evaluates the comparisons and the arithmetic of integers, without copying a value or calling a function's code.
//!
//! Invariant: a result equals that of the function's code. NULL and errors are left to that code.

use super::values::Values;
use crate::algebra::{Expr, ExprKind, FunctionCall};
use crate::catalog::TypeId;
use crate::types::Datum;

/// The levels of calls below the first. This bounds the work that is lost if an operand is no integer.
const MAX_DEPTH: u32 = 3;

/// Returns the result of a call with the type `ty`, or `None` if it needs its function's code.
#[inline]
pub(super) fn evaluate(m: &impl Values, call: &FunctionCall, ty: TypeId) -> Option<Datum> {
    let [left, right] = call.arguments.as_slice() else { return None };
    let left = operand(m, left, MAX_DEPTH)?;
    let right = operand(m, right, MAX_DEPTH)?;
    let holds = match call.function.implementation {
        "=" => left == right,
        "<>" => left != right,
        "<" => left < right,
        "<=" => left <= right,
        ">" => left > right,
        ">=" => left >= right,
        name if ty == TypeId::INT4 => return i32::try_from(arithmetic(name, left, right)?).ok().map(Datum::Int4),
        name if ty == TypeId::INT8 => return arithmetic(name, left, right).map(Datum::Int8),
        _ => return None,
    };
    Some(Datum::Bool(holds))
}

#[inline]
fn operand(m: &impl Values, expr: &Expr, depth: u32) -> Option<i64> {
    let value = match &expr.kind {
        ExprKind::Constant(value) => value,
        ExprKind::Column(column) => m.column(*column),
        ExprKind::Parameter(index) => m.parameter(*index),
        ExprKind::Call(call) if depth > 0 => return inner_call(m, call, expr.ty.id, depth - 1),
        _ => return None,
    };
    match value {
        Datum::Int2(value) => Some(i64::from(*value)),
        Datum::Int4(value) => Some(i64::from(*value)),
        Datum::Int8(value) => Some(*value),
        _ => None,
    }
}

fn inner_call(m: &impl Values, call: &FunctionCall, ty: TypeId, depth: u32) -> Option<i64> {
    if ty != TypeId::INT4 && ty != TypeId::INT8 {
        return None;
    }
    let result = match (call.function.implementation, call.arguments.as_slice()) {
        ("int48" | "int84", [only]) => operand(m, only, depth)?,
        (name, [left, right]) => arithmetic(name, operand(m, left, depth)?, operand(m, right, depth)?)?,
        _ => return None,
    };
    (ty == TypeId::INT8 || i32::try_from(result).is_ok()).then_some(result)
}

#[inline]
fn arithmetic(implementation: &str, left: i64, right: i64) -> Option<i64> {
    match implementation {
        "int4pl" | "int8pl" | "int48pl" | "int84pl" => left.checked_add(right),
        "int4mi" | "int8mi" | "int48mi" | "int84mi" => left.checked_sub(right),
        "int4mul" | "int8mul" | "int48mul" | "int84mul" => left.checked_mul(right),
        "int4div" | "int8div" | "int48div" | "int84div" => left.checked_div(right),
        "int4mod" | "int8mod" => left.checked_rem(right),
        _ => None,
    }
}
