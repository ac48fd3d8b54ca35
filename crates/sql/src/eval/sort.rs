//! ORDER BY.
//!
//! Invariant: rows with equal keys keep the order of the input.

use super::buffer::{self, Usage};
use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{ColumnId, Relation, SortKey};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// The number of surplus rows that a sort below LIMIT collects at least before it discards them.
const MIN_SURPLUS_ROWS: usize = 256;

pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    input: &'a Relation,
    keys: &'a [SortKey],
    hints: Hints<'a>,
) -> Result<Cursor<'a>> {
    let order: Option<Vec<_>> = keys.iter().map(|key| Some((key.expr.as_column()?, key.order))).collect();
    let expected_rows = hints.expected_rows.filter(|_| order.is_some());
    let input_hints = Hints { order: order.unwrap_or_default(), expected_rows, ..Hints::default() };
    let cursor = operators::open(m, input, input_hints).await?;
    if cursor.sorted_keys == keys.len() {
        return Ok(cursor.sorted_by(0));
    }
    let mut sort = Sort {
        presorted: cursor.sorted_keys,
        input: cursor,
        keys,
        kept: hints.expected_rows.filter(|_| hints.is_exact).unwrap_or(usize::MAX),
        columns: input.columns(),
        next_group: None,
        rows: Vec::new().into_iter(),
        usage: m.usage(),
    };
    sort.read_group(m).await?;
    Ok(Cursor::new(sort))
}

/// The sort key and the values of a row.
type KeyedRow = (Vec<u8>, Vec<Datum>);

/// Sorts one group at a time. The rows of a group are equal in the keys by which the input is already sorted.
struct Sort<'a> {
    input: Cursor<'a>,
    keys: &'a [SortKey],
    presorted: usize,
    /// The greatest number of rows that will be read.
    kept: usize,
    columns: Vec<ColumnId>,
    /// The current row of the input, if it starts another group.
    next_group: Option<KeyedRow>,
    rows: std::vec::IntoIter<KeyedRow>,
    usage: Usage,
}

impl<'a> Sort<'a> {
    async fn read_group(&mut self, m: &mut Machine<'a>) -> Result<()> {
        let mut rows = Vec::from_iter(self.next_group.take());
        if let Some((_, row)) = rows.first() {
            // A join in the input expects its registers as it left them.
            m.set_row(&self.columns, row);
        }
        self.usage.clear();
        while self.input.advance(m).await? {
            let (mut key, mut starts_group) = (Vec::with_capacity(buffer::INITIAL_KEY_BYTES), false);
            for (nth, SortKey { expr, order }) in self.keys.iter().enumerate() {
                buffer::append_sort_key(&evaluate(m, expr).await?, *order, &mut key)?;
                starts_group |= nth < self.presorted && rows.first().is_some_and(|(first, _)| !first.starts_with(&key));
            }
            let row = m.row(&self.columns);
            if starts_group {
                self.next_group = Some((key, row));
                break;
            }
            self.usage.add_row(&key, &row)?;
            rows.push((key, row));
            if rows.len() >= self.kept.saturating_add(self.kept.max(MIN_SURPLUS_ROWS)) {
                keep_first(&mut rows, self.kept);
                self.usage.clear();
                rows.iter().try_for_each(|(key, row)| self.usage.add_row(key, row))?;
            }
        }
        keep_first(&mut rows, self.kept);
        self.rows = rows.into_iter();
        Ok(())
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Sort<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.rows.len() == 0 {
            self.read_group(m).await?;
        }
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let Some((_, row)) = self.rows.next() else { return self.next_group.is_none().then_some(false) };
        self.columns.iter().zip(row).for_each(|(column, value)| m.set(*column, value));
        Some(true)
    }
}

fn keep_first(rows: &mut Vec<KeyedRow>, count: usize) {
    rows.sort_by(|(a, _), (b, _)| a.cmp(b));
    rows.truncate(count);
}
