//! Checks in tests that a transaction has written exactly the index entries and chunks that its changes of rows imply.
//!
//! The check reads only the transaction's own writes. It therefore holds even if the transaction has lost its locks, or
//! the replica is stale or damaged.

use super::codec::{IndexCodec, TableCodec};
use super::context::WriteContext;
use super::write::Change;
use crate::kv::Writer;
use atoll_model::{Result, Row, Value, invariant};
use std::collections::BTreeMap;

/// Larger calls are not checked, because reading the writes of a load sorts them.
const MAX_CHECKED_CHANGES: usize = 256;

/// The payloads of index entries, by key.
type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

impl Change {
    fn old_row(&self) -> Option<&Row> {
        match self {
            Change::Insert(_) => None,
            Change::Update { old, .. } | Change::Delete(old) => Some(old),
        }
    }

    fn new_row(&self) -> Option<&Row> {
        match self {
            Change::Insert(new) | Change::Update { new, .. } => Some(new),
            Change::Delete(_) => None,
        }
    }
}

impl TableCodec {
    /// Checks the result of [`TableCodec::apply`].
    pub(super) fn check_writes(&self, context: WriteContext<'_>, changes: &[Change]) -> Result<()> {
        if changes.len() > MAX_CHECKED_CHANGES {
            return Ok(());
        }
        // The writer keeps other threads from rolling the transaction back meanwhile.
        let writer = context.txn.writer(context.space)?;
        let rows = || changes.iter().flat_map(|change| change.old_row().into_iter().chain(change.new_row()));
        for index in &self.indexes {
            // The entries of an unread value are unknown. Those of an old row may be missing during a build.
            if index.removals.is_some() || rows().any(|row| has_unread_input(index, row)) {
                continue;
            }
            let old = self.entries_of(index, context.fragment, changes.iter().filter_map(Change::old_row));
            let new = self.entries_of(index, context.fragment, changes.iter().filter_map(Change::new_row));
            if let (Ok(old), Ok(new)) = (old, new) {
                check_entries(&writer, index, &old, &new)?;
            }
        }
        for row in rows() {
            let key = self.key_of(context.fragment, row)?;
            let written = writer.written(&key)?;
            invariant!(written.is_some(), "each changed row of table \"{}\" is written", self.table.name);
            self.check_chunks(&writer, &key, written.flatten().as_deref())?;
        }
        Ok(())
    }

    fn entries_of<'r>(
        &self,
        index: &IndexCodec,
        fragment: u32,
        rows: impl Iterator<Item = &'r Row>,
    ) -> Result<Entries> {
        let mut entries = Entries::new();
        for row in rows {
            let key = self.key_of(fragment, row)?;
            entries.extend(self.index_entries(index, fragment, row, &key)?.map(|entry| (entry.key, entry.payload)));
        }
        Ok(entries)
    }
}

fn has_unread_input(index: &IndexCodec, row: &Row) -> bool {
    row.iter().enumerate().any(|(position, value)| matches!(value, Value::Unread(_)) && index.reads(position))
}

fn check_entries(writer: &Writer<'_>, index: &IndexCodec, old: &Entries, new: &Entries) -> Result<()> {
    let name = &index.name;
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        let is_deleted = matches!(writer.written(key)?, Some(None));
        invariant!(is_deleted, "index \"{name}\" loses the entry of an old row");
    }
    for (key, payload) in new {
        let is_current = match writer.written(key)? {
            Some(Some(written)) => written[..] == payload[..] || !index.covered.is_empty(),
            Some(None) => false,
            None => old.get(key) == Some(payload),
        };
        invariant!(is_current, "index \"{name}\" has the entry of a new row");
    }
    Ok(())
}
