//! ORDER BY.
//!
//! Invariant: rows with equal keys keep the order of the input.

use super::buffer;
use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::{self, Hints};
use super::sorter::{Sorted, Sorter};
use crate::algebra::{ColumnId, Order, Relation, SortKey};
use crate::types::KeyedRow;
use atoll_macros::dyn_async;
use atoll_model::Result;

pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    input: &'a Relation,
    keys: &'a [SortKey],
    hints: Hints<'a>,
) -> Result<Cursor<'a>> {
    let order: Option<Vec<_>> = keys.iter().map(|key| Some((key.expr.as_column()?, key.order))).collect();
    let expected_rows = hints.expected_rows.filter(|_| order.is_some());
    let input_hints = Hints {
        order: order.unwrap_or_default(),
        sorted_input: Some(input),
        expected_rows,
        may_approximate: hints.is_exact,
        ..Hints::default()
    };
    let cursor = operators::open(m, input, input_hints).await?;
    let is_hinted =
        |(key, hinted): &(&SortKey, &(ColumnId, Order))| key.expr.as_column().zip(Some(key.order)) == Some(**hinted);
    let sorted_keys = keys.iter().zip(&hints.order).take_while(is_hinted).count();
    if cursor.sorted_keys == keys.len() {
        return Ok(cursor.sorted_by(sorted_keys));
    }
    let kept = hints.expected_rows.filter(|_| hints.is_exact).unwrap_or(usize::MAX);
    let sort = Sort {
        presorted: cursor.sorted_keys,
        input: cursor,
        keys,
        kept,
        columns: input.written_columns(),
        has_started: false,
        next_group: None,
        rows: Sorted::default(),
    };
    Ok(Cursor::new(sort).sorted_by(sorted_keys))
}

/// Sorts one group at a time. The rows of a group are equal in the keys by which the input is already sorted.
struct Sort<'a> {
    input: Cursor<'a>,
    keys: &'a [SortKey],
    presorted: usize,
    /// The greatest number of rows that will be read.
    kept: usize,
    columns: Vec<ColumnId>,
    /// True once the run has read its first group.
    has_started: bool,
    /// The current row of the input, if it starts another group.
    next_group: Option<KeyedRow>,
    rows: Sorted,
}

impl<'a> Sort<'a> {
    async fn read_group(&mut self, m: &mut Machine<'a>) -> Result<()> {
        self.has_started = true;
        self.rows = Sorted::default();
        let mut sorter = Sorter::with_limit(m.usage(), self.kept);
        let mut first_key = None::<Vec<u8>>;
        if let Some((key, row)) = self.next_group.take() {
            // A join in the input expects its registers as it left them.
            m.set_row(&self.columns, &row);
            first_key = Some(key.clone());
            sorter.push(m, key, row).await?;
        }
        let mut key = Vec::with_capacity(self.keys.len() * buffer::INITIAL_KEY_BYTES);
        let mut input_rows = 0;
        // In an approximate order, this is the greatest first key so far.
        let mut farthest = Vec::<u8>::new();
        let is_approximate = self.input.is_approximate;
        // Further keys choose among all rows that are as far as the last one within the limit.
        let max_input_rows = if is_approximate && self.keys.len() == 1 { self.kept } else { usize::MAX };
        'rows: while input_rows < max_input_rows && self.input.advance(m).await? {
            input_rows += 1;
            key.clear();
            let mut starts_group = false;
            for (nth, SortKey { expr, order }) in self.keys.iter().enumerate() {
                buffer::append_sort_key(&evaluate(m, expr).await?, *order, &mut key)?;
                if is_approximate && nth == 0 && key > farthest {
                    if input_rows > self.kept {
                        break 'rows;
                    }
                    farthest.clone_from(&key);
                }
                starts_group |=
                    nth < self.presorted && first_key.as_ref().is_some_and(|first| !first.starts_with(&key));
            }
            let row = m.row(&self.columns);
            if starts_group {
                self.next_group = Some((key, row));
                break;
            }
            if self.presorted > 0 && first_key.is_none() {
                first_key = Some(key.clone());
            }
            sorter.push(m, key.clone(), row).await?;
        }
        self.rows = sorter.finish(m).await?;
        Ok(())
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Sort<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.rows.peek(m).await?.is_none() {
            self.read_group(m).await?;
        }
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let Some((_, row)) = self.rows.pop() else {
            return (self.has_started && self.next_group.is_none() && !self.rows.is_spilled()).then_some(false);
        };
        self.columns.iter().zip(row).for_each(|(column, value)| m.set(*column, value));
        Some(true)
    }

    fn end_run(&mut self) -> bool {
        self.has_started = false;
        self.next_group = None;
        self.rows = Sorted::default();
        self.input.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.input.rebind(m)
    }
}
