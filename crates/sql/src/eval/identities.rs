//! Tells the backend how many identity values an INSERT needs, so that it can allocate them in blocks.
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
        (_, [(None, Action::Insert(values, _))]) => match sequences(values.iter()) {
            sequences if sequences.is_empty() => rows,
            sequences => row_batch::prepared(rows, RowBatch::of_size(input.columns(), BATCH_ROWS), Reserve(sequences)),
        },
        _ => rows,
    }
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
