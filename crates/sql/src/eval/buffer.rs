//! Rows in memory, and the keys by which they are sorted and matched.

use super::cursor::Cursor;
use super::machine::Machine;
use crate::algebra::{ColumnId, Order};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};
use std::cell::RefCell;
use std::rc::Rc;

/// The maximum number of values that one operator keeps in memory. Each row counts as one more value.
const MAX_BUFFERED_VALUES: usize = 1 << 24;

/// Checks that an operator may keep `rows` rows of `width` values.
pub(super) fn check_size(rows: usize, width: usize) -> Result<()> {
    if rows.saturating_mul(width + 1) > MAX_BUFFERED_VALUES {
        let message = format!("an intermediate result has more than {MAX_BUFFERED_VALUES} values");
        return Err(Error::new(ErrorKind::OutOfMemory, message));
    }
    Ok(())
}

/// Returns bytes that are equal for equal lists of values, where NULL equals NULL.
pub(super) fn key<'v>(values: impl IntoIterator<Item = &'v Datum>) -> Result<Vec<u8>> {
    let mut key = Vec::new();
    values.into_iter().try_for_each(|value| value.append_key(&mut key))?;
    Ok(key)
}

/// Appends bytes that sort like `value` in the given order.
pub(super) fn append_sort_key(value: &Datum, order: Order, key: &mut Vec<u8>) -> Result<()> {
    key.push(u8::from(value.is_null() != order.nulls_first));
    let start = key.len();
    value.append_key(key)?;
    if order.descending {
        key[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
    Ok(())
}

/// Reads all rows of `cursor`. `read` returns what is kept of each, which has about `width` values.
pub(super) fn collect<'a, T>(
    m: &mut Machine<'a>,
    mut cursor: Cursor<'a>,
    width: usize,
    mut read: impl FnMut(&mut Machine<'a>) -> Result<T>,
) -> Result<Vec<T>> {
    let mut rows = Vec::new();
    while cursor.advance(m)? {
        rows.push(read(m)?);
        check_size(rows.len(), width)?;
    }
    Ok(rows)
}

/// The rows of a cursor for several readers. A row is computed when the first reader asks for it.
pub(super) struct Spool<'a> {
    source: Cursor<'a>,
    columns: Vec<ColumnId>,
    rows: Vec<Vec<Datum>>,
}

#[derive(Clone)]
pub(super) struct SharedSpool<'a>(Rc<RefCell<Spool<'a>>>);

impl<'a> SharedSpool<'a> {
    /// Creates a spool over the given columns of `source`.
    pub fn new(source: Cursor<'a>, columns: Vec<ColumnId>) -> Self {
        SharedSpool(Rc::new(RefCell::new(Spool { source, columns, rows: Vec::new() })))
    }

    pub fn of_rows(rows: Vec<Vec<Datum>>) -> Self {
        SharedSpool(Rc::new(RefCell::new(Spool { source: Cursor::default(), columns: Vec::new(), rows })))
    }

    /// Returns a cursor that writes the rows to `columns`.
    pub fn read(self, columns: Vec<ColumnId>) -> Cursor<'a> {
        let mut index = 0;
        Cursor::new(move |m| {
            let mut spool = self.0.try_borrow_mut().map_err(|_| Error::internal("a common table reads itself"))?;
            if index == spool.rows.len() && spool.source.advance(m)? {
                let row = m.row(&spool.columns);
                check_size(index, row.len())?;
                spool.rows.push(row);
            }
            index += 1;
            Ok(spool.rows.get(index - 1).map(|row| m.set_row(&columns, row)).is_some())
        })
    }
}
