//! Tells the backend how many sequence values an INSERT needs, so that it can allocate them in blocks.
//!
//! Invariant: a statement that succeeds uses every value that it has reserved, so it leaves no gaps.

use super::cursor::Cursor;
use super::machine::Machine;
use super::row_batch::{self, Preparation, RowBatch};
use crate::algebra::{Action, Expr, ExprKind, Modify, Relation};
use atoll_macros::dyn_async;
use atoll_model::Result;

/// The number of rows that are read ahead.
const BATCH_ROWS: usize = 8192;

/// Returns the rows of the input of a change, after reserving the identity values for them.
pub(super) fn reserving<'a>(m: &mut Machine<'a>, rows: Cursor<'a>, input: &Relation, modify: &Modify) -> Cursor<'a> {
    match (input, modify.actions.as_slice()) {
        (Relation::Unit, _) => rows,
        (Relation::Values { rows: values, .. }, _) => {
            if let Some(calls) = m.backend.calls() {
                sequences(values.iter().flatten()).into_iter().for_each(|id| calls.reserve_identities(id, 1));
            }
            rows
        }
        (_, [(None, Action::Insert(values, _))]) => {
            let rows = reserving_next_values(m, rows, input, values.iter());
            let sequences = sequences(values.iter());
            if sequences.is_empty() || !m.backend.calls().is_some_and(|calls| calls.can_read_ahead()) {
                return rows;
            }
            row_batch::prepared(rows, RowBatch::of_size(input.columns(), BATCH_ROWS), Reserve(sequences))
        }
        _ => rows,
    }
}

/// Returns the rows for which `values` are computed, after announcing their calls of `nextval`.
pub(super) fn reserving_next_values<'a, 'e>(
    m: &mut Machine<'a>,
    rows: Cursor<'a>,
    input: &Relation,
    mut values: impl Iterator<Item = &'e Expr>,
) -> Cursor<'a> {
    let mut is_call = |expr: &Expr| matches!(&expr.kind, ExprKind::Call(call) if call.function.name == "nextval");
    let has_call = values.any(|value| value.may_wait() && value.any(&mut is_call));
    if !has_call || !m.backend.calls().is_some_and(|calls| calls.reserves_next_values()) {
        return rows;
    }
    row_batch::prepared(rows, RowBatch::of_size(input.columns(), BATCH_ROWS), ReserveNextValues)
}

/// Returns the sequence of each identity value in the expressions.
fn sequences<'e>(values: impl Iterator<Item = &'e Expr>) -> Vec<u32> {
    let mut sequences = Vec::new();
    // The CASE of a default marker in COPY needs a value for only some rows.
    for value in values.filter(|value| value.may_wait() && !matches!(value.kind, ExprKind::Case(..))) {
        value.walk(&mut |expr| {
            if let ExprKind::NextIdentity(sequence) = expr.kind {
                sequences.push(sequence);
            }
        });
    }
    sequences
}

/// Reserves one value of each sequence for each row.
struct Reserve(Vec<u32>);

#[dyn_async]
impl<'a> Preparation<'a> for Reserve {
    async fn prepare(&mut self, m: &mut Machine<'a>, batch: &RowBatch) -> Result<()> {
        // The statement may start again on the other executor, and should then leave no gap.
        if let Some(error) = batch.error() {
            return Err(error.clone());
        }
        let calls = m.calls()?;
        self.0.iter().for_each(|id| calls.reserve_identities(*id, batch.row_count() as u32));
        Ok(())
    }
}

/// Announces one call of `nextval` for each row.
struct ReserveNextValues;

#[dyn_async]
impl<'a> Preparation<'a> for ReserveNextValues {
    async fn prepare(&mut self, m: &mut Machine<'a>, batch: &RowBatch) -> Result<()> {
        m.calls()?.reserve_next_values(batch.row_count() as u32);
        Ok(())
    }
}
