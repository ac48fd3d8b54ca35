//! Computes the entries of one index from the stored rows, a step at a time.
//!
//! Invariant: the scan reads the latest rows instead of a transaction's snapshot, because the index must be complete
//! for later transactions. Test: `indexes_are_built_from_the_newest_rows`.

use crate::kv::{Scan, View};
use crate::rows::codec::{IndexCodec, IndexEntry, TableCodec};
use crate::rows::context::WriteContext;
use crate::rows::key::describe;
use crate::rows::large::SplitRow;
use atoll_model::{ColumnMask, Error, ErrorKind, Result, Value};

/// The number of rows or entries to handle before other tasks may run, and the build can be cancelled.
pub(super) const STEP_ENTRIES: usize = 4096;

/// The same for rows whose values are derived, which can take much longer.
const DERIVED_STEP_ROWS: usize = 128;

/// The result of a step of a scan.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScannedRows {
    /// The number of rows that the step has read.
    pub rows: usize,
    /// True if no row remains.
    pub is_last: bool,
}

pub(super) struct EntryScan {
    pub(super) index: u16,
    pub(super) fragment: u32,
    view: View,
    rows: Scan,
}

impl EntryScan {
    pub(super) fn new(codec: &TableCodec, context: WriteContext<'_>, index: u16) -> Result<Self> {
        let view = context.txn.newest_view(context.space);
        let rows = codec.scan_whole_index(&view, context.fragment, 0)?;
        Ok(EntryScan { index, fragment: context.fragment, view, rows })
    }

    /// Visits the entries of the next `max_rows` rows, each with the storage key and the values of its row. Columns
    /// that the entries do not depend on have any value.
    pub(super) async fn advance(
        &mut self,
        codec: &TableCodec,
        max_rows: usize,
        mut visit: impl FnMut(IndexEntry, &[u8], &[Value]) -> Result<()>,
    ) -> Result<ScannedRows> {
        let index = codec.index(self.index)?;
        let is_leaderless = codec.table.leaderless().is_some();
        let is_read = |position: &usize| is_leaderless || index.reads(*position) || index.inputs().contains(position);
        let positions: Vec<usize> = (0..codec.slots.len()).filter(is_read).collect();
        let needed = ColumnMask::of(index.term_positions().chain(index.inputs().iter().copied()));
        let mut row = vec![Value::Null; codec.slots.len()];
        for number in 0..max_rows {
            let Some(stored) = self.rows.next() else { return Ok(ScannedRows { rows: number, is_last: true }) };
            let (key, stored) = stored?;
            if SplitRow::of(stored.payload())?.is_some() {
                row = codec.decode_in(&self.view, stored.payload(), needed)?;
            } else {
                decode(codec, stored.payload(), &positions, &mut row).map_err(|error| codec.with_table_name(error))?;
            }
            if is_leaderless {
                codec.check_mergeable(&row)?;
            }
            let is_derived = index.derive_for_build(&mut row)?;
            codec.index_entries(index, self.fragment, &row, &key)?.try_for_each(|entry| visit(entry, &key, &row))?;
            if is_derived && number % DERIVED_STEP_ROWS == DERIVED_STEP_ROWS - 1 {
                tokio::task::yield_now().await;
            }
            pause(number).await;
        }
        Ok(ScannedRows { rows: max_rows, is_last: false })
    }
}

fn decode(codec: &TableCodec, payload: &[u8], positions: &[usize], row: &mut [Value]) -> Result<()> {
    for &position in positions {
        row[position] = codec.inline_column(payload, position)?;
    }
    Ok(())
}

pub(super) fn duplicate_error(codec: &TableCodec, index: &IndexCodec, row: &[Value]) -> Error {
    let table = &codec.table;
    let columns = index.columns.iter().map(|(at, ty)| (table.columns[*at].name.as_str(), ty, &row[*at]));
    Error::new(ErrorKind::UniqueViolation, format!("could not create unique index \"{}\"", index.name))
        .detail(format!("Key {} is duplicated.", describe(columns)))
        .constraint(&index.name)
        .table(&table.name)
}

/// Yields if the entry at `position` is the last of a step.
pub(super) async fn pause(position: usize) {
    if position % STEP_ENTRIES == STEP_ENTRIES - 1 {
        tokio::task::yield_now().await;
    }
}
