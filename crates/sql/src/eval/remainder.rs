//! Continues a run of a scan beyond the [first rows](super::backend::FirstRows) that its batch has fetched.
//!
//! Invariant: the backend returns those rows again, in the same snapshot. No operator can tell identical rows apart, so
//! it does not matter which of them are dropped, or how the backend has ordered the rows that tie.

use super::backend::ScanRequest;
use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use super::rescan::Run;
use super::sorter::Sorter;
use super::temporary_index::TemporaryIndex;
use super::{buffer, read_ahead, scan};
use crate::algebra::{ColumnId, Order, Scan};
use atoll_macros::dyn_async;
use atoll_model::{Result, probes};
use std::sync::Arc;

/// Returns the rows that a batch's index has for a run. If they may not be all, the others follow on demand.
pub(super) fn read<'a>(index: &Arc<TemporaryIndex>, run: &Run<'_, 'a>) -> Option<Cursor<'a>> {
    let first = index.read(run.scan, &run.request)?;
    let Some(returned) = index.incomplete_group(&run.request) else { return Some(first) };
    let sorted_keys = first.sorted_keys;
    let remainder = Remainder {
        scan: run.scan,
        request: Some(run.request.clone()),
        sorted_keys,
        index: Arc::clone(index),
        returned,
        rows: Cursor::default(),
    };
    Some(Cursor::chain([first, Cursor::new(remainder)]).sorted_by(sorted_keys))
}

struct Remainder<'a> {
    scan: &'a Scan,
    /// `None` once the backend has been asked.
    request: Option<ScanRequest<'a>>,
    /// The number of requested sort keys on which the operators above rely.
    sorted_keys: usize,
    index: Arc<TemporaryIndex>,
    /// The numbers of the rows in `index` that have been returned, and have yet to appear in `rows`.
    returned: Vec<usize>,
    rows: Cursor<'a>,
}

impl Remainder<'_> {
    /// Returns true if the current row stands for one that has already been returned.
    fn take_returned(&mut self, m: &Machine<'_>) -> bool {
        let is_current = |number: &usize| {
            let mut values = self.scan.read.iter().zip(self.index.row(*number));
            values.all(|(column, value)| m.get(self.scan.columns[*column]) == value)
        };
        let Some(position) = self.returned.iter().position(is_current) else { return false };
        self.returned.swap_remove(position);
        true
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Remainder<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if let Some(request) = self.request.take() {
            probes::rare("lookups: a key needs more than its first rows");
            read_ahead::count_miss(m, self.scan);
            let order = request.order[..self.sorted_keys].to_vec();
            let rows = scan::stored(m, self.scan, None, request, |rows| rows)?;
            // A backend need not deliver the order of its path.
            self.rows = if rows.sorted_keys < order.len() { sort(m, rows, self.scan, &order).await? } else { rows };
        }
        while self.rows.advance(m).await? {
            if !self.take_returned(m) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

async fn sort<'a>(
    m: &mut Machine<'a>,
    mut rows: Cursor<'a>,
    scan: &Scan,
    order: &[(usize, Order)],
) -> Result<Cursor<'a>> {
    let columns: Vec<ColumnId> = scan.read.iter().map(|column| scan.columns[*column]).collect();
    let mut sorter = Sorter::new(m.usage());
    while rows.advance(m).await? {
        let mut key = Vec::new();
        for (column, direction) in order {
            buffer::append_sort_key(m.get(scan.columns[*column]), *direction, &mut key)?;
        }
        let row = m.row(&columns);
        sorter.push(m, key, row).await?;
    }
    Ok(sorter.finish(m).await?.into_cursor(columns))
}
