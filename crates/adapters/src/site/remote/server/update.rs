//! Updates one row from expressions over its columns, in a single request.
//!
//! Invariant: the expressions contain only addition, subtraction and multiplication of integers of one type. They
//! therefore give the same results and overflow errors here as in the executor.

use crate::site::remote::wire::malformed_message;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value, probes};
use atoll_ports::query::{Arithmetic, SiteExpr};
use atoll_ports::site::{Branch, LockMode, LockWait, Replica, RowChange};

/// The size up to which returning an updated row costs much less than a request to read it.
const MAX_RETURNED_BYTES: usize = 1024;

/// Locks the row with the given key and applies the assignments. Returns what `report` makes of the change, or
/// `None` if the row does not exist.
pub(super) async fn update_row<T>(
    branch: &dyn Branch,
    replica: &Replica,
    key: Vec<Value>,
    assignments: &[(usize, SiteExpr)],
    report: fn(&RowChange) -> T,
) -> Result<Option<T>> {
    let mut locked = branch.lock(replica, &[key], LockMode::NoKeyExclusive, LockWait::Wait).await?;
    let Some(old) = locked.pop().and_then(|locked| locked.row) else { return Ok(None) };
    let mut new = old.clone();
    for (position, expr) in assignments {
        *new.get_mut(*position).ok_or_else(|| malformed_message(&"column position is out of range"))? =
            evaluate(&old, expr)?;
    }
    let change = RowChange::Update { old, new };
    let reported = report(&change);
    branch.apply(replica, vec![change]).await?;
    Ok(Some(reported))
}

/// Returns the updated row, unless it is large.
pub(super) fn small_new_row(change: &RowChange) -> Option<Row> {
    let RowChange::Update { new, .. } = change else { return None };
    let max_bytes = probes::threshold("remote branch: bytes of a returned row", 1, MAX_RETURNED_BYTES);
    (new.iter().map(Value::size).sum::<usize>() <= max_bytes).then(|| new.clone())
}

fn evaluate(row: &[Value], expr: &SiteExpr) -> Result<Value> {
    match expr {
        SiteExpr::Column { position, .. } => match row.get(*position) {
            Some(Value::Unread(unread)) => Err(unread.error()),
            value => value.cloned().ok_or_else(|| malformed_message(&"column position is out of range")),
        },
        SiteExpr::Value(_, value) => Ok(value.clone()),
        SiteExpr::Arithmetic(operator, left, right, ty) => {
            let left = evaluate(row, left)?;
            let right = evaluate(row, right)?;
            if left.is_null() || right.is_null() {
                return Ok(Value::Null);
            }
            let (Some(left), Some(right)) = (left.as_i64(), right.as_i64()) else {
                return Err(unsupported_expression(expr));
            };
            let result = match operator {
                Arithmetic::Add => left.checked_add(right),
                Arithmetic::Subtract => left.checked_sub(right),
                Arithmetic::Multiply => left.checked_mul(right),
            };
            let in_range = match ty {
                SqlType::Int4 => result.and_then(|n| i32::try_from(n).ok()).map(Value::Int4),
                SqlType::Int8 => result.map(Value::Int8),
                _ => return Err(unsupported_expression(expr)),
            };
            in_range.ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range")))
        }
        other => Err(unsupported_expression(other)),
    }
}

fn unsupported_expression(expr: &SiteExpr) -> Error {
    Error::unsupported(format!("{expr:?} is not supported in a single-row update"))
}
