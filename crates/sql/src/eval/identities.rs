//! Tells the backend how many identity values an INSERT needs, so that it can allocate them in blocks.
//!
//! Invariant: a statement that succeeds uses every value that it has reserved, so it leaves no gaps.

use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use crate::algebra::{Action, ColumnId, Expr, ExprKind, Modify, Relation};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;
use std::collections::VecDeque;

/// The limits on the rows that are read ahead.
const MAX_BLOCK_ROWS: usize = 8192;
const MAX_BLOCK_BYTES: usize = 4 << 20;

/// Returns the rows of the input of a change, after reserving the identity values for them.
pub(super) fn reserving<'a>(m: &mut Machine<'a>, rows: Cursor<'a>, input: &Relation, modify: &Modify) -> Cursor<'a> {
    match (input, modify.actions.as_slice()) {
        (Relation::Unit, _) => rows,
        (Relation::Values { rows: values, .. }, _) => {
            sequences(values.iter().flatten()).into_iter().for_each(|id| m.backend.reserve_identities(id, 1));
            rows
        }
        (_, [(None, Action::Insert(values, _))]) => match sequences(values.iter()) {
            sequences if sequences.is_empty() => rows,
            sequences => {
                Cursor::new(ReadAhead { input: rows, columns: input.columns(), sequences, block: VecDeque::new() })
            }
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

struct ReadAhead<'a> {
    input: Cursor<'a>,
    columns: Vec<ColumnId>,
    sequences: Vec<u32>,
    block: VecDeque<Vec<Datum>>,
}

#[dyn_async]
impl<'a> Operator<'a> for ReadAhead<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.block.is_empty() {
            let mut bytes = 0;
            while self.block.len() < MAX_BLOCK_ROWS && bytes < MAX_BLOCK_BYTES && self.input.advance(m).await? {
                let row = m.row(&self.columns);
                bytes += row.iter().map(Datum::memory_size).sum::<usize>();
                self.block.push_back(row);
            }
            self.sequences.iter().for_each(|id| m.backend.reserve_identities(*id, self.block.len() as u32));
        }
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        m.set_row(&self.columns, &self.block.pop_front()?);
        Some(true)
    }
}
