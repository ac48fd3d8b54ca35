//! The join of a right input that does not fit in a hash table. Both inputs are sorted by their keys.
//!
//! Invariant: a last sort gives the result the order of the left input, and of the right one for each left row. As in
//! a hash join, the unmatched right rows come last.

use super::cursor::Cursor;
use super::expression::is_true;
use super::join;
use super::machine::Machine;
use super::sorter::{Sorted, Sorter};
use super::spool::{RowBuffer, Spool};
use crate::algebra::{ColumnId, Expr, Join, JoinKind};
use crate::types::Datum;
use atoll_model::Result;

/// The first byte of a key. Keys with a NULL differ between the inputs, so that they never match.
const NOT_NULL: u8 = 0;
const LEFT_NULL: u8 = 1;
const RIGHT_NULL: u8 = 2;

struct Input<'a> {
    keys: Vec<&'a Expr>,
    columns: Vec<ColumnId>,
    sorter: Sorter,
}

impl<'a> Input<'a> {
    async fn add(&mut self, m: &mut Machine<'a>, null_key: u8, number: Option<i64>) -> Result<()> {
        let mut key = Vec::new();
        let has_key = join::read_key(m, &self.keys, &mut key).await?;
        let key = if has_key { [vec![NOT_NULL], key].concat() } else { vec![null_key] };
        let values: Vec<Datum> =
            self.columns.iter().map(|column| m.get(*column).clone()).chain(number.map(Datum::Int8)).collect();
        self.sorter.push(m, key, values).await
    }
}

pub(super) struct MergeJoin<'a> {
    join: &'a Join,
    /// Each row ends with its number.
    left: Input<'a>,
    right: Input<'a>,
    left_rows: i64,
}

impl<'a> MergeJoin<'a> {
    /// Reads the right input, of which `rows` have been read and `rest` remain.
    pub async fn new(
        m: &mut Machine<'a>,
        join: &'a Join,
        rows: Vec<Vec<Datum>>,
        mut rest: Cursor<'a>,
    ) -> Result<MergeJoin<'a>> {
        let columns = join.right.written_columns();
        let (left_keys, right_keys) = join.hash_keys();
        let left = Input { keys: left_keys, columns: join.left.written_columns(), sorter: Sorter::new(m.usage()) };
        let mut right = Input { keys: right_keys, columns, sorter: Sorter::new(m.usage()) };
        // The last row leaves the registers as `rest` expects them.
        for row in rows {
            m.step().await?;
            m.set_row(&right.columns, &row);
            right.add(m, RIGHT_NULL, None).await?;
        }
        while rest.advance(m).await? {
            right.add(m, RIGHT_NULL, None).await?;
        }
        Ok(MergeJoin { join, left, right, left_rows: 0 })
    }

    /// Adds the current left row.
    pub async fn add_left(&mut self, m: &mut Machine<'a>) -> Result<()> {
        self.left_rows += 1;
        self.left.add(m, LEFT_NULL, Some(self.left_rows)).await
    }

    /// Returns all rows of the join.
    pub async fn finish(self, m: &mut Machine<'a>) -> Result<Cursor<'a>> {
        let (keeps_left, keeps_right) = match self.join.kind {
            JoinKind::Inner => (false, false),
            JoinKind::Left => (true, false),
            JoinKind::Right => (false, true),
            JoinKind::Full => (true, true),
        };
        let mut left = self.left.sorter.finish(m).await?;
        let mut right = self.right.sorter.finish(m).await?;
        let left_columns = self.left.columns;
        let right_columns = self.right.columns;
        let columns = [left_columns.clone(), right_columns.clone()].concat();
        let mut results = Sorter::new(m.usage());
        while let Some(key) = least_key(m, &mut left, &mut right).await? {
            let mut group = RowBuffer::new(m.usage());
            let mut matched = Vec::new();
            while let Some((_, row)) = right.next_if(m, |row| row.0 == key).await? {
                group.push(m, row).await?;
                matched.push(false);
            }
            let group = Spool::of_rows(group);
            while let Some((_, mut row)) = left.next_if(m, |row| row.0 == key).await? {
                let number = row.pop().unwrap_or_default().get::<i64>()?;
                m.set_row(&left_columns, &row);
                let mut candidates = group.clone().read(right_columns.clone());
                let mut index = 0;
                let mut has_match = false;
                while candidates.advance(m).await? {
                    if is_true(m, &self.join.condition).await? {
                        matched[index] = true;
                        has_match = true;
                        let joined = m.row(&columns);
                        results.push(m, number.to_be_bytes().to_vec(), joined).await?;
                    }
                    index += 1;
                }
                if keeps_left && !has_match {
                    results.push(m, number.to_be_bytes().to_vec(), row).await?;
                }
            }
            if keeps_right {
                m.set_row(&left_columns, &[]);
                let mut rows = group.read(right_columns.clone());
                for is_matched in matched {
                    if rows.advance(m).await? && !is_matched {
                        let padded = m.row(&columns);
                        results.push(m, i64::MAX.to_be_bytes().to_vec(), padded).await?;
                    }
                }
            }
        }
        Ok(results.finish(m).await?.into_cursor(columns))
    }
}

/// Returns the lesser of the next keys of the inputs, or `None` if both have ended.
async fn least_key(m: &mut Machine<'_>, left: &mut Sorted, right: &mut Sorted) -> Result<Option<Vec<u8>>> {
    m.step().await?;
    let next = [left.peek(m).await?, right.peek(m).await?];
    Ok(next.into_iter().flatten().map(|(key, _)| key).min().cloned())
}
