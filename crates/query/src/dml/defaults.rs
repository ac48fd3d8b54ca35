//! Default values for omitted columns: serials, identities, hidden keys, DEFAULT expressions or NULL.

use super::assign::assign;
use crate::session::context::StatementContext;
use atoll_model::{Generated, Result, Row, SqlType, Table, Value, Zone};

/// Fills in the defaults of the columns at `missing`, given as ascending positions, in full-width rows.
///
/// # Errors
/// `SequenceExhausted`, or any error from a DEFAULT expression.
pub(crate) async fn fill(cx: &StatementContext, table: &Table, rows: &mut [Row], missing: &[usize]) -> Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    for &position in missing {
        let column = &table.columns[position];
        if column.hidden {
            let first = cx.cluster.sequences().row_ids(rows.len() as u32);
            for (row, id) in rows.iter_mut().zip(first..) {
                row[position] = Value::Int8(id);
            }
        } else if let Some(Generated::ByDefault(sequence) | Generated::Always(sequence)) = column.generated {
            let increment = cx.txn.catalog().sequences.get(&sequence).map_or(1, |s| s.increment);
            let mut next = cx.cluster.sequences().next_values(sequence, rows.len() as u32).await?;
            for row in rows.iter_mut() {
                row[position] = assign(Value::Int8(next), &SqlType::Int8, column, cx.zone())?;
                cx.record_sequence_value(sequence, next);
                next += increment;
            }
        } else if let Some(default) = &column.default {
            let (types, values) = cx.evaluate_default(default, rows.len())?;
            // A default that evaluates to text is parsed in UTC, like all text in stored definitions.
            let zone = if types[0] == SqlType::Text { &Zone::UTC } else { cx.zone() };
            for (row, mut value) in rows.iter_mut().zip(values) {
                row[position] = assign(value.pop().unwrap_or(Value::Null), &types[0], column, zone)?;
            }
        }
    }
    Ok(())
}
