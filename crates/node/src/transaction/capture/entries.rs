//! Encodes row changes as entries of the change log, without copying the rows.
//!
//! Invariant: an entry decodes as a [`LoggedChange`](atoll_ports::change_log::LoggedChange). One write can free a key
//! and reuse it, so its deletes come first, and an update of a key becomes a delete and an insert.

use crate::metadata::outbox;
use crate::transaction::placement::PlacedChange;
use atoll_model::{ColumnId, RelationId, Result, Row, Table};
use atoll_ports::site::RowChange;
use serde::Serialize;

const MAX_ENTRY_ROWS: usize = 128;

/// Encoded changes of one fragment.
pub(in crate::transaction) struct Entry {
    pub(super) fragment: usize,
    pub(super) bytes: Vec<u8>,
}

/// The borrowed form of [`RowChange`].
#[derive(Clone, Copy, Serialize)]
enum ChangeRef<'a> {
    Insert(&'a Row),
    Update(&'a Row, &'a Row),
    Delete(&'a Row),
}

/// The borrowed form of [`LoggedAction::Rows`](atoll_ports::change_log::LoggedAction::Rows).
#[derive(Serialize)]
enum ActionRef<'a> {
    Rows { columns: &'a [ColumnId], is_copy: bool, changes: Vec<ChangeRef<'a>> },
}

/// Encodes the changes of one write. `replaced` is set if `table` is the staging table of a rewrite.
pub(super) fn encode(table: &Table, replaced: Option<RelationId>, placed: &[PlacedChange]) -> Result<Vec<Entry>> {
    let key = table.key_positions();
    let mut ordered = Vec::with_capacity(placed.len());
    for PlacedChange { change, from, to } in placed {
        let removal = (false, from.unwrap_or_default());
        let addition = (true, to.unwrap_or_default());
        match change {
            RowChange::Insert(new) => ordered.push((addition, ChangeRef::Insert(new))),
            RowChange::Delete(old) => ordered.push((removal, ChangeRef::Delete(old))),
            RowChange::Update { old, new } if key.iter().all(|position| old[*position] == new[*position]) => {
                ordered.push((addition, ChangeRef::Update(old, new)));
            }
            RowChange::Update { old, new } => {
                ordered.extend([(removal, ChangeRef::Delete(old)), (addition, ChangeRef::Insert(new))]);
            }
        }
    }
    ordered.sort_by_key(|(group, _)| *group);
    let columns: Vec<ColumnId> = table.columns.iter().map(|column| column.id).collect();
    let mut entries = vec![];
    for group in ordered.chunk_by(|a, b| a.0 == b.0).flat_map(|group| group.chunks(MAX_ENTRY_ROWS)) {
        let ((_, fragment), _) = group[0];
        let changes = group.iter().map(|(_, change)| *change).collect();
        let action = ActionRef::Rows { columns: &columns, is_copy: replaced.is_some(), changes };
        let bytes = outbox::encode(&(replaced.unwrap_or(table.id), action), Vec::with_capacity(256))?;
        entries.push(Entry { fragment, bytes });
    }
    Ok(entries)
}
