//! Reads the input of INSERT … ON CONFLICT ahead, so that the backend can look up the conflicts of many rows at once.
//!
//! Invariant: the rows that are announced are only guesses. Each is still computed and checked in its turn, and an
//! error of the input follows the rows before it.

use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::machine::Machine;
use crate::algebra::{Action, ColumnId, Expr, Modify, OnConflict, Relation};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::collections::VecDeque;

/// The limits on the rows that are read ahead.
const MAX_BLOCK_ROWS: usize = 512;
const MAX_BLOCK_BYTES: usize = 1 << 20;

/// Returns the rows of the input of a change, after announcing those that may conflict.
pub(super) fn announcing<'a>(
    m: &mut Machine<'a>,
    rows: Cursor<'a>,
    input: &Relation,
    modify: &'a Modify,
) -> Cursor<'a> {
    let [(None, Action::Insert(values, Some(on_conflict)))] = modify.actions.as_slice() else { return rows };
    if matches!(input, Relation::Unit) || !m.backend.batches_conflicts(&modify.table) {
        return rows;
    }
    // A routine must see the changes of the earlier rows.
    let mut has_effects = false;
    input.walk_exprs(&mut |expr| has_effects |= expr.may_wait() && expr.is_volatile());
    if has_effects {
        return rows;
    }
    let columns = input.columns();
    Cursor::new(ReadAhead { input: rows, columns, modify, values, on_conflict, block: VecDeque::new(), error: None })
}

struct ReadAhead<'a> {
    input: Cursor<'a>,
    columns: Vec<ColumnId>,
    modify: &'a Modify,
    values: &'a [Expr],
    on_conflict: &'a OnConflict,
    block: VecDeque<Vec<Datum>>,
    /// The error that follows the rows of `block`.
    error: Option<Error>,
}

impl<'a> ReadAhead<'a> {
    async fn read_block(&mut self, m: &mut Machine<'a>) -> Result<()> {
        let mut guesses = Vec::new();
        let mut bytes = 0;
        while self.block.len() < MAX_BLOCK_ROWS && bytes < MAX_BLOCK_BYTES {
            match self.input.advance(m).await {
                Ok(true) => {}
                ended => {
                    self.error = ended.err();
                    break;
                }
            }
            let row = m.row(&self.columns);
            bytes += row.iter().map(Datum::memory_size).sum::<usize>();
            self.block.push_back(row);
            guesses.extend(guess_row(m, self.values).await);
        }
        m.backend.announce_conflicts(&self.modify.table, &self.on_conflict.keys, &guesses).await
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

#[dyn_async]
impl<'a> Operator<'a> for ReadAhead<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.block.is_empty() && self.error.is_none() {
            self.read_block(m).await?;
        }
        match self.try_next(m) {
            Some(found) => Ok(found),
            None => self.error.take().map_or(Ok(false), Err),
        }
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        m.set_row(&self.columns, &self.block.pop_front()?);
        Some(true)
    }
}
