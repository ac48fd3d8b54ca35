//! ORDER BY.
//!
//! Invariant: rows with equal keys keep the order of the input.

use super::buffer;
use super::cursor::Cursor;
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{Relation, SortKey};
use crate::types::Datum;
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
    let mut cursor = operators::open(m, input, input_hints).await?;
    if cursor.is_ordered {
        return Ok(cursor.ordered(false));
    }
    let kept = hints.expected_rows.filter(|_| hints.is_exact).unwrap_or(usize::MAX);
    let (columns, mut rows, mut usage) = (input.columns(), Vec::new(), m.usage());
    while cursor.advance(m).await? {
        let mut key = Vec::new();
        for SortKey { expr, order } in keys {
            buffer::append_sort_key(&evaluate(m, expr).await?, *order, &mut key)?;
        }
        let row = m.row(&columns);
        usage.add(&key, &row)?;
        rows.push((key, row));
        if rows.len() >= kept.saturating_add(kept.max(MIN_SURPLUS_ROWS)) {
            keep_first(&mut rows, kept);
            usage.clear();
            rows.iter().try_for_each(|(key, row)| usage.add(key, row))?;
        }
    }
    keep_first(&mut rows, kept);
    Ok(Cursor::over(columns, rows.into_iter().map(|(_, row)| row).collect()).holding(usage))
}

fn keep_first(rows: &mut Vec<(Vec<u8>, Vec<Datum>)>, count: usize) {
    rows.sort_by(|(a, _), (b, _)| a.cmp(b));
    rows.truncate(count);
}
