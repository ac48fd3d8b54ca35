//! The merge join of two inputs that the plan sorts by their keys. It holds only the right rows of one key.
//!
//! Invariant: the result has the order of the left input. The whole condition is evaluated for each pair of rows.

use super::buffer;
use super::cursor::{Cursor, Operator};
use super::expression::is_true;
use super::machine::Machine;
use super::operators::{self, Hints};
use super::spool::RowBuffer;
use crate::algebra::{ColumnId, Join, JoinKind, MergeKey};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::cmp::Ordering;

pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    join: &'a Join,
    key: MergeKey,
    hints: Hints<'a>,
) -> Result<Cursor<'a>> {
    let expected_rows = hints.expected_rows;
    let left = operators::open(m, &join.left, hints.approximate()).await?;
    let sorted_keys = left.sorted_keys;
    let is_approximate = left.is_approximate;
    let merge = Merge {
        join,
        key,
        left,
        right: operators::lazy(&join.right, Hints { expected_rows, ..Hints::default() }),
        columns: join.right.written_columns(),
        group: RowBuffer::new(m.usage()),
        group_key: Vec::new(),
        current_key: Vec::new(),
        ahead: None,
        position: 0,
        pads: false,
    };
    Ok(Cursor::new(merge).sorted_by(sorted_keys).approximate(is_approximate))
}

struct Merge<'a> {
    join: &'a Join,
    key: MergeKey,
    left: Cursor<'a>,
    right: Cursor<'a>,
    /// The columns of the right input.
    columns: Vec<ColumnId>,
    /// The right rows that have `group_key`, which is the last left key other than NULL.
    group: RowBuffer,
    group_key: Vec<u8>,
    /// The buffer for the key of a row.
    current_key: Vec<u8>,
    /// The first right row beyond the group.
    ahead: Option<Vec<Datum>>,
    /// The index in `group` of the next candidate for the current left row.
    position: usize,
    /// True if the current left row is returned with NULLs unless it finds a match.
    pads: bool,
}

impl<'a> Merge<'a> {
    fn compare_with_group(&mut self, m: &Machine<'a>, column: ColumnId) -> Result<Ordering> {
        self.current_key.clear();
        buffer::append_sort_key(m.get(column), self.key.order, &mut self.current_key)?;
        Ok(self.current_key.cmp(&self.group_key))
    }

    /// Finds the candidates for the current left row.
    async fn find_group(&mut self, m: &mut Machine<'a>) -> Result<()> {
        if m.get(self.key.left).is_null() {
            self.position = self.group.len();
            return Ok(());
        }
        self.position = 0;
        match self.compare_with_group(m, self.key.left)? {
            Ordering::Less => return Err(Error::internal("the input of a merge join is out of order")),
            Ordering::Equal => return Ok(()),
            Ordering::Greater => std::mem::swap(&mut self.group_key, &mut self.current_key),
        }
        self.group.clear();
        let mut has_row = match self.ahead.take() {
            // This also leaves the registers as the right input expects them.
            Some(row) => {
                m.set_row(&self.columns, &row);
                true
            }
            None => self.right.advance(m).await?,
        };
        while has_row {
            match self.compare_with_group(m, self.key.right)? {
                Ordering::Less => {}
                Ordering::Equal => {
                    let row = m.row(&self.columns);
                    self.group.push(m, row).await?;
                }
                Ordering::Greater => {
                    self.ahead = Some(m.row(&self.columns));
                    break;
                }
            }
            has_row = self.right.advance(m).await?;
        }
        Ok(())
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Merge<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let join = self.join;
        loop {
            while self.position < self.group.len() {
                m.step().await?;
                let row = self.group.read(self.position).await?;
                m.set_row(&self.columns, row);
                self.position += 1;
                if is_true(m, &join.condition).await? {
                    self.pads = false;
                    return Ok(true);
                }
            }
            if std::mem::take(&mut self.pads) {
                m.set_row(&self.columns, &[]);
                return Ok(true);
            }
            if !self.left.advance(m).await? {
                return Ok(false);
            }
            self.pads = join.kind == JoinKind::Left;
            self.find_group(m).await?;
        }
    }
}
