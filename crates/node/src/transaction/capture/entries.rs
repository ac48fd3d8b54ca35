//! Encodes row changes as entries of the change log, without copying the rows.
//!
//! Invariant: the changes decode as a [`LoggedChange`](atoll_ports::change_log::LoggedChange).
//! Test: `slot_and_archive_share_the_log_and_outlast_each_other`.

use crate::metadata::outbox;
use crate::metadata::stream_entry::StreamEntry;
use atoll_model::{ColumnId, DatabaseId, RelationId, Result, Row, Table, probes};
use atoll_ports::site::RowChange;
use serde::Serialize;

const MAX_ENTRY_ROWS: usize = 128;

/// Returns the most changes that one entry may have.
pub(super) fn max_entry_rows() -> usize {
    probes::threshold("capture: rows of an entry", 1, MAX_ENTRY_ROWS)
}

/// Encoded changes, and the fragment at whose sites they are recorded.
pub(in crate::transaction) struct Entry {
    pub(super) fragment: usize,
    pub(super) bytes: Vec<u8>,
}

impl Entry {
    /// Turns an entry for the archive into one for the stream, or for both.
    pub(super) fn for_stream(self, database: DatabaseId, is_archived: bool) -> Result<Entry> {
        let bytes = StreamEntry::Rows { database, is_archived, change: &self.bytes }.encode()?;
        Ok(Entry { fragment: self.fragment, bytes })
    }
}

/// The borrowed form of [`RowChange`].
#[derive(Clone, Copy, Serialize)]
pub(super) enum ChangeRef<'a> {
    Insert(&'a Row),
    Update(&'a Row, &'a Row),
    Delete(&'a Row),
}

impl<'a> ChangeRef<'a> {
    pub(super) fn of(change: &'a RowChange) -> Self {
        match change {
            RowChange::Insert(new) => ChangeRef::Insert(new),
            RowChange::Update { old, new } => ChangeRef::Update(old, new),
            RowChange::Delete(old) => ChangeRef::Delete(old),
        }
    }

    /// Returns true if this is an update that changes a value at one of the positions of the key.
    pub(super) fn updates_key(self, key: &[usize]) -> bool {
        let ChangeRef::Update(old, new) = self else { return false };
        // `!=` alone takes NaN for a change. `is_same_as` alone takes -0 for a change of 0, but events show both as 0.
        key.iter().any(|at| old[*at] != new[*at] && !old[*at].is_same_as(&new[*at]))
    }
}

/// The borrowed form of [`LoggedAction::Rows`](atoll_ports::change_log::LoggedAction::Rows).
#[derive(Serialize)]
enum ActionRef<'a> {
    Rows { columns: &'a [ColumnId], is_copy: bool, changes: Vec<ChangeRef<'a>> },
}

/// Encodes changes of one table.
pub(super) struct EntryEncoder {
    table: RelationId,
    columns: Vec<ColumnId>,
    is_copy: bool,
}

impl EntryEncoder {
    /// `replaced` is set if `table` is the staging table of a rewrite.
    pub(super) fn new(table: &Table, replaced: Option<RelationId>) -> Self {
        let columns = table.columns.iter().map(|column| column.id).collect();
        EntryEncoder { table: replaced.unwrap_or(table.id), columns, is_copy: replaced.is_some() }
    }

    pub(super) fn encode(&self, fragment: usize, changes: Vec<ChangeRef<'_>>) -> Result<Entry> {
        let action = ActionRef::Rows { columns: &self.columns, is_copy: self.is_copy, changes };
        let bytes = outbox::encode(&(self.table, action), Vec::with_capacity(256))?;
        Ok(Entry { fragment, bytes })
    }
}
