//! Splits an expression into the `jsonb` operators that have a kernel, and the rest.
//!
//! Invariant: an operator leaves the expression around it only if it cannot fail, so CASE still guards every error.

use super::codec::Output;
use super::function::Functions;
use super::jsonb::{is_stored, result_codec};
use super::value::{Value, position_or_push};
use atoll_sql::algebra::{ColumnId, Expr, ExprKind};
use atoll_sql::eval::JsonbKernel;
use std::collections::HashMap;

/// The maximum number of kernels and columns below one expression. Their arrays are in memory together.
const MAX_INPUTS: usize = 32;

type Columns = HashMap<ColumnId, Value>;

/// Replaces the parts of an expression that have kernels with columns. Returns the rest and all columns that it reads.
pub(super) fn split(expr: &Expr, columns: &Columns, functions: &Functions) -> Option<(Expr, Columns)> {
    let stored = |id: ColumnId| columns.get(&id).filter(|value| is_stored(&value.codec));
    expr.reads(|id| stored(id).is_some()).then_some(())?;
    let mut rest = expr.clone();
    let mut parts = Vec::<Expr>::new();
    let mut is_top = true;
    rest.walk_mut(&mut |part| {
        let has_kernel = JsonbKernel::of(part).is_some_and(|kernel| {
            (is_top || !kernel.may_fail()) && kernel.operand().as_column().and_then(stored).is_some()
        });
        is_top = false;
        if parts.len() <= MAX_INPUTS && (has_kernel || part.as_column().is_some()) {
            let position = position_or_push(&mut parts, part.clone());
            *part = Expr::column(ColumnId(position as u32), part.ty.clone());
        }
    });
    (parts.len() <= MAX_INPUTS && parts.iter().any(|part| part.as_column().is_none())).then_some(())?;
    let values = (0..).zip(parts).map(|(id, part)| Some((ColumnId(id), lower_part(part, columns, functions)?)));
    Some((rest, values.collect::<Option<_>>()?))
}

/// Lowers a column, or a chain of operators on one.
fn lower_part(mut part: Expr, columns: &Columns, functions: &Functions) -> Option<Value> {
    let mut input = None;
    part.walk_mut(&mut |own| {
        if let ExprKind::Column(id) = &mut own.kind {
            input = columns.get(&std::mem::replace(id, ColumnId(0)));
        }
    });
    if part.as_column().is_some() {
        return input.cloned();
    }
    let codec = result_codec(&part.ty)?;
    Some(Value::new(functions.call(part, &[input?], Output::Value(codec.clone())), codec.ty, codec.form))
}
