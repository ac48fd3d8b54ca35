//! The rows of a relation for several readers.
//!
//! Invariant: a row is computed once, when the first reader asks for it.

use super::buffer::Usage;
use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{ColumnId, Relation};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Spool<'a>(Arc<Mutex<State<'a>>>);

#[derive(Default)]
struct State<'a> {
    /// `None` while a reader is computing a row.
    source: Option<Cursor<'a>>,
    columns: Vec<ColumnId>,
    rows: Vec<Vec<Datum>>,
    usage: Usage,
}

impl<'a> Spool<'a> {
    pub fn new(relation: &'a Relation, usage: Usage) -> Self {
        let source = Some(operators::lazy(relation, Hints::default()));
        Spool(Arc::new(Mutex::new(State { source, columns: relation.columns(), rows: Vec::new(), usage })))
    }

    pub fn of_rows(rows: Vec<Vec<Datum>>) -> Self {
        Spool(Arc::new(Mutex::new(State { source: Some(Cursor::default()), rows, ..State::default() })))
    }

    /// Returns a cursor that writes the rows to `columns`.
    pub fn read(self, columns: Vec<ColumnId>) -> Cursor<'a> {
        Cursor::new(Reader { spool: self, columns, next: 0 })
    }

    /// Computes one more row, if there is one.
    async fn extend(&self, m: &mut Machine<'a>) -> Result<()> {
        let mut source = self.0.lock().source.take().ok_or_else(|| Error::internal("a common table reads itself"))?;
        let found = source.advance(m).await;
        let mut state = self.0.lock();
        state.source = Some(source);
        if found? {
            let row = m.row(&state.columns);
            state.usage.add_row(&[], &row)?;
            state.rows.push(row);
        }
        Ok(())
    }
}

struct Reader<'a> {
    spool: Spool<'a>,
    columns: Vec<ColumnId>,
    next: usize,
}

#[dyn_async]
impl<'a> Operator<'a> for Reader<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.next == self.spool.0.lock().rows.len() {
            self.spool.extend(m).await?;
        }
        self.next += 1;
        Ok(self.spool.0.lock().rows.get(self.next - 1).map(|row| m.set_row(&self.columns, row)).is_some())
    }
}
