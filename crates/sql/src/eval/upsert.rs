//! Reads the input of INSERT … ON CONFLICT ahead, so that the backend can look up the conflicts of many rows at once.
//!
//! Invariant: the rows that are announced are only guesses. Each is still computed and checked in its turn.

use super::cursor::Cursor;
use super::expression::evaluate;
use super::machine::Machine;
use super::row_batch::{self, Preparation, RowBatch};
use crate::algebra::{Action, Expr, Modify, OnConflict, Relation};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// The number of rows that are read ahead.
const BATCH_ROWS: usize = 512;

/// Returns the rows of the input of a change, after announcing those that may conflict.
pub(super) fn announcing<'a>(
    m: &mut Machine<'a>,
    rows: Cursor<'a>,
    input: &Relation,
    modify: &'a Modify,
) -> Cursor<'a> {
    let [(None, Action::Insert(values, Some(on_conflict)))] = modify.actions.as_slice() else { return rows };
    if matches!(input, Relation::Unit)
        || !m.backend.write_batches().is_some_and(|batches| batches.batches_conflicts(&modify.table))
    {
        return rows;
    }
    // A routine must see the changes of the earlier rows.
    let mut has_effects = false;
    input.walk_exprs(&mut |expr| has_effects |= expr.may_wait() && expr.is_volatile());
    if has_effects || m.backend.calls().is_some_and(|calls| !calls.can_read_ahead()) {
        return rows;
    }
    row_batch::prepared(rows, RowBatch::of_size(input.columns(), BATCH_ROWS), Announce { modify, values, on_conflict })
}

struct Announce<'a> {
    modify: &'a Modify,
    values: &'a [Expr],
    on_conflict: &'a OnConflict,
}

#[dyn_async]
impl<'a> Preparation<'a> for Announce<'a> {
    async fn prepare(&mut self, m: &mut Machine<'a>, batch: &RowBatch) -> Result<()> {
        let mut guesses = Vec::new();
        for index in 0..batch.row_count() {
            batch.peek(m, index);
            guesses.extend(guess_row(m, self.values).await);
        }
        let Some(batches) = m.backend.write_batches() else { return Ok(()) };
        batches.announce_conflicts(&self.modify.table, &self.on_conflict.keys, &guesses).await
    }
}

/// Computes the values of a new row that can be computed twice. The others are NULL, which conflicts with nothing.
async fn guess_row<'a>(m: &mut Machine<'a>, values: &'a [Expr]) -> Option<Vec<Datum>> {
    let mut row = Vec::with_capacity(values.len());
    for value in values {
        let is_repeatable = !value.may_wait() && !value.is_volatile();
        row.push(if is_repeatable { evaluate(m, value).await.ok()? } else { Datum::Null });
    }
    Some(row)
}
