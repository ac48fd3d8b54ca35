//! Keeps the entries of global indexes in step with the rows.
//!
//! The key of an entry table enforces a unique constraint, once that table is complete. Until then, any entry may be
//! missing or stale, so writers replace what they find, and still check all fragments.
//!
//! Invariant: the entries are written after the rows, one index at a time. Two writers of the same values therefore
//! take their locks in the same order. New entries can also join the phase of their rows, which does not wait.

use super::Writer;
use super::repartition::target_writes;
use crate::rows;
use crate::transaction::entrance::WritableTable;
use crate::transaction::placement::PlacedChange;
use atoll_model::{
    Catalog, ColumnMask, EntryTable, Error, ErrorKind, Result, Row, RowPlacement, Table, costly_invariant, probes,
};
use atoll_ports::site::{LockMode, RowChange};
use atoll_ports::task::delay_point;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The changes that a write makes to one entry table.
pub(super) struct EntryChanges {
    pub(super) entries: EntryTable,
    removed: Vec<Row>,
    added: Vec<Row>,
}

impl EntryChanges {
    fn add(&mut self, placed: &PlacedChange) {
        let (old, new) = match &placed.change {
            RowChange::Insert(new) => (None, self.entries.entry_of(new)),
            RowChange::Update { old, new } => (self.entries.entry_of(old), self.entries.entry_of(new)),
            RowChange::Delete(old) => (self.entries.entry_of(old), None),
        };
        costly_invariant!(
            new.clone().and_then(|entry| self.entries.locate(entry)).is_none_or(|(to, _)| Some(to) == placed.to),
            "an entry of index {} names the fragment of its row",
            self.entries.name()
        );
        // A row that follows its parent may move to a fragment that the build has already read.
        let may_lack_entry = !self.entries.state.is_complete && placed.from != placed.to;
        let is_unchanged = old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| rows::identical_rows(old, new));
        if may_lack_entry || !is_unchanged {
            self.removed.extend(old);
            self.added.extend(new);
        }
    }
}

impl Writer<'_> {
    /// Returns the changes to the entry tables of `table`, for those that have any.
    pub(super) fn entry_changes(
        &self,
        table: &Arc<Table>,
        catalog: &Catalog,
        placed: &[PlacedChange],
    ) -> Result<Vec<EntryChanges>> {
        let mut all = vec![];
        for global in &table.global_indexes {
            let entries = catalog.global_indexes().entry_table(table, global.index);
            let entries = entries.ok_or_else(|| changed_index_error(table))?;
            let mut changes = EntryChanges { entries, removed: vec![], added: vec![] };
            placed.iter().for_each(|change| changes.add(change));
            if !changes.removed.is_empty() || !changes.added.is_empty() {
                all.push(changes);
            }
        }
        Ok(all)
    }

    /// Writes the result of [`Writer::entry_changes`].
    pub(super) async fn write_entries(&self, all: Vec<EntryChanges>) -> Result<()> {
        for EntryChanges { entries, removed, added } in all {
            let table = self.entrance.enter_entries(&entries).await?;
            let replaced = if entries.state.is_complete { &[][..] } else { added.as_slice() };
            delay_point("global index: between a row and its entries").await;
            let stored = self.lock_entries(&table, &removed, replaced).await?;
            let had_all_entries = stored.len() == removed.len();
            let changes = stored.into_iter().map(RowChange::Delete).chain(added.into_iter().map(RowChange::Insert));
            self.apply_entries(&entries, &table, changes.collect()).await?;
            self.check_entries_valid(&entries)?;
            if entries.state.is_complete {
                costly_invariant!(had_all_entries, "complete index {} has the entry of each row", entries.name());
            } else {
                probes::rare("global index: a writer changes entries during the build");
            }
        }
        Ok(())
    }

    /// Checks, after entries were written, that they have not been invalidated. They would prove no uniqueness.
    pub(super) fn check_entries_valid(&self, entries: &EntryTable) -> Result<()> {
        if entries.state.is_complete && !self.catalog.latest().global_indexes().has_same_state(entries) {
            return Err(changed_index_error(&entries.indexed));
        }
        Ok(())
    }

    /// Locks the entry tables and returns their changes, if all are plain insertions. Returns none otherwise.
    pub(super) async fn entry_insertions<'e>(
        &self,
        all: &'e [EntryChanges],
    ) -> Result<Vec<(WritableTable<'e>, Vec<PlacedChange>)>> {
        let mut insertions = Vec::with_capacity(all.len());
        for EntryChanges { entries, removed, added } in all {
            let stored = &entries.stored;
            if !removed.is_empty() || !entries.state.is_complete || !stored.target_fragments().is_empty() {
                return Ok(vec![]);
            }
            let table = self.entrance.enter_entries(entries).await?;
            let mut placed = Vec::with_capacity(added.len());
            for entry in added {
                let to = Some(fragment_of(stored, entry)?);
                placed.push(PlacedChange { change: RowChange::Insert(entry.clone()), from: None, to });
            }
            insertions.push((table, placed));
        }
        Ok(insertions)
    }

    /// Locks the keys of some entries, and returns the stored entries that have them.
    async fn lock_entries(&self, stored: &Arc<Table>, removed: &[Row], replaced: &[Row]) -> Result<Vec<Row>> {
        let mut keys: BTreeMap<usize, Vec<rows::Key>> = BTreeMap::new();
        for entry in removed.iter().chain(replaced) {
            keys.entry(fragment_of(stored, entry)?).or_default().push(stored.key_of(entry));
        }
        for keys in keys.values_mut() {
            keys.sort_by(|a, b| rows::compare_keys(a, b));
            keys.dedup_by(|a, b| rows::same_values(a, b));
        }
        let sets = Vec::from_iter(keys);
        let locked = self.row_locks.lock_in_fragments(stored, &sets, LockMode::Exclusive, ColumnMask::ALL).await?;
        Ok(locked.into_iter().filter_map(|locked| locked.row).collect())
    }

    /// Inserts entries, and deletes locked ones. A duplicate violates the constraint of the indexed table.
    pub(in crate::transaction) async fn apply_entries(
        &self,
        entries: &EntryTable,
        table: &WritableTable<'_>,
        changes: Vec<RowChange>,
    ) -> Result<()> {
        let mut placed = Vec::with_capacity(changes.len());
        for change in changes {
            let (from, to) = match &change {
                RowChange::Insert(entry) => (None, Some(fragment_of(table, entry)?)),
                RowChange::Delete(entry) => (Some(fragment_of(table, entry)?), None),
                RowChange::Update { .. } => return Err(Error::internal("an index entry is never updated")),
            };
            placed.push(PlacedChange { change, from, to });
        }
        costly_invariant!(
            placed.iter().all(|placed| is_found_by_lookups(entries, placed)),
            "an entry of index {} is stored where lookups search for it",
            entries.name()
        );
        let target_changes = target_writes(&self.placement.catalog, table, &placed)?;
        self.apply_placed(table, placed).await.map_err(|error| as_violation_of(entries, error))?;
        match target_changes {
            Some(changes) => Box::pin(self.targets.write_targets(table, changes)).await,
            None => Ok(()),
        }
    }
}

fn fragment_of(stored: &Table, entry: &Row) -> Result<usize> {
    match stored.place(entry) {
        RowPlacement::Fragment(position) => Ok(position),
        _ => Err(Error::internal(format!("table \"{}\" has no fragment for an entry", stored.name))),
    }
}

/// Returns false if a new entry of a unique index goes to another fragment than a lookup of its values reads.
fn is_found_by_lookups(entries: &EntryTable, placed: &PlacedChange) -> bool {
    let RowChange::Insert(entry) = &placed.change else { return true };
    !entries.is_unique() || entries.fragment_with(&entries.stored.key_of(entry)) == placed.to
}

/// Returns the error that the local index would have raised for a duplicate. Any other error is unchanged.
fn as_violation_of(entries: &EntryTable, error: Error) -> Error {
    if error.kind() != ErrorKind::UniqueViolation {
        return error;
    }
    let name = entries.name();
    Error::new(ErrorKind::UniqueViolation, format!("duplicate key value violates unique constraint \"{name}\""))
        .detail(error.detail_text().unwrap_or_default().to_owned())
        .constraint(name)
        .table(&entries.indexed.name)
}

fn changed_index_error(table: &Table) -> Error {
    let message = format!("a global index of table \"{}\" has changed since the statement began", table.name);
    Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction.").table(&table.name)
}
