//! A running operator.
//!
//! Invariant: after its last row or an error, a cursor returns no more rows.

use super::machine::Machine;
use crate::algebra::ColumnId;
use crate::stack;
use crate::types::Datum;
use atoll_model::Result;

type Step<'a> = Box<dyn FnMut(&mut Machine<'a>) -> Result<bool> + 'a>;

#[derive(Default)]
pub(super) struct Cursor<'a>(Option<Step<'a>>);

impl<'a> Cursor<'a> {
    /// Creates a cursor from a function that writes the next row, or returns false if there is none.
    pub fn new(step: impl FnMut(&mut Machine<'a>) -> Result<bool> + 'a) -> Self {
        Cursor(Some(Box::new(step)))
    }

    /// Creates a cursor that calls `open` when its first row is requested.
    pub fn lazy(open: impl FnOnce(&mut Machine<'a>) -> Result<Cursor<'a>> + 'a) -> Self {
        let (mut open, mut cursor) = (Some(open), Cursor::default());
        Cursor::new(move |m| {
            if let Some(open) = open.take() {
                cursor = open(m)?;
            }
            cursor.advance(m)
        })
    }

    /// Creates a cursor that writes the given rows to `columns`.
    pub fn over(columns: Vec<ColumnId>, rows: Vec<Vec<Datum>>) -> Self {
        let mut rows = rows.into_iter();
        Cursor::new(move |m| Ok(rows.next().map(|row| m.set_row(&columns, &row)).is_some()))
    }

    /// Returns a cursor over the rows for which `keep` returns true. `keep` may also write further columns.
    pub fn filter(mut self, mut keep: impl FnMut(&mut Machine<'a>) -> Result<bool> + 'a) -> Self {
        Cursor::new(move |m| {
            while self.advance(m)? {
                if keep(m)? {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }

    /// Returns a cursor over the rows of this one, and then those of `next`.
    pub fn chain(mut self, mut next: Cursor<'a>) -> Self {
        Cursor::new(move |m| Ok(self.advance(m)? || next.advance(m)?))
    }

    /// Moves to the next row. Returns false if there is none.
    pub fn advance(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let Some(step) = &mut self.0 else { return Ok(false) };
        let found = m.step().and_then(|()| stack::grow(|| step(m)));
        if !matches!(found, Ok(true)) {
            *self = Cursor::default();
        }
        found
    }
}

impl Drop for Cursor<'_> {
    fn drop(&mut self) {
        stack::grow(|| self.0 = None);
    }
}
