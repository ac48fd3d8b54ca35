//! Finds the fragment of the row that has unique values through a global index, for constraint checks.
//!
//! Invariant: only a locked entry of a complete index shows that the other fragments lack the values.

use super::phase::Phase;
use super::placement::{LockedParents, Placement, candidate_fragments, unique_columns};
use super::savepoints::Savepoints;
use super::unique_search::UniqueSearch;
use crate::rows::references;
use crate::sites::route;
use atoll_model::{ColumnMask, EntryTable, IndexId, Result, Row, Table, Value, probes};
use atoll_ports::cluster::UniqueLookup;
use atoll_ports::site::{LockMode, Replica, StepAction};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The place of the entry for some unique values.
struct EntryAddress {
    entries: EntryTable,
    replica: Replica,
    key: Vec<Value>,
}

/// The lookups in one entry table.
struct EntrySearch {
    entries: EntryTable,
    search: UniqueSearch,
    /// The position of each among all lookups.
    numbers: Vec<usize>,
}

impl EntrySearch {
    fn new(entries: EntryTable) -> Self {
        EntrySearch { entries, search: UniqueSearch::default(), numbers: vec![] }
    }
}

impl Placement<'_> {
    /// Returns `None` unless a complete global index can locate the row with these values.
    fn entry_address(&self, table: &Arc<Table>, index: Option<IndexId>, values: &[Value]) -> Option<EntryAddress> {
        if table.global_indexes.is_empty() || values.iter().any(Value::is_null) {
            return None;
        }
        let entries = self.catalog.definitions().global_indexes().complete_entry_table(table, index)?;
        let key = references::convert_all(values, table, unique_columns(table, index).ok()?)?;
        let replica = route::first_replica(&entries.stored, entries.fragment_with(&key)?).ok()?;
        Some(EntryAddress { entries, replica, key })
    }

    /// Returns the fragment in which a global index expects the row with unique values. It locks nothing, because a
    /// writer of that row locks the entry last, and would deadlock with a transaction that locks it first.
    pub(super) async fn likely_fragment(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<usize>> {
        let address = self.entry_address(table, index, values).filter(|_| table.is_placed_by_values());
        let Some(EntryAddress { entries, replica, key }) = address else { return Ok(None) };
        let cached = self.parent_cache.lock().get(table.id, index, &values.iter().collect::<Vec<_>>());
        if cached.is_some() {
            return Ok(cached);
        }
        let branch = self.branches.branch_at(replica.site).await?;
        let entry = self.branches.detect_site_failure(replica.site, branch.get(&replica, &key).await)?;
        Ok(entry.and_then(|entry| entries.locate(entry)).map(|(position, _)| position))
    }

    /// Like [`Placement::likely_fragment`] for many stored values, in one phase. Adds what it finds to `likely`.
    pub(super) async fn find_likely_fragments(
        &self,
        entries: &EntryTable,
        keys: Vec<Vec<Value>>,
        likely: &mut LockedParents,
    ) -> Result<()> {
        let mut by_fragment: BTreeMap<usize, Vec<Vec<Value>>> = BTreeMap::new();
        for key in keys {
            if let Some(position) = entries.fragment_with(&key) {
                by_fragment.entry(position).or_default().push(key);
            }
        }
        let mut phase = Phase::new(&self.branches);
        for (position, prefixes) in by_fragment {
            let columns = (0..entries.stored.columns.len()).collect();
            let limit = prefixes.len();
            phase.try_add(&entries.stored, position, StepAction::Scan { index: None, prefixes, columns, limit })?;
        }
        for result in phase.run().await? {
            for entry in result.into_scanned()? {
                let key = entries.stored.key_of(&entry);
                if let Some((position, _)) = entries.locate(entry) {
                    likely.put(entries.indexed.id, entries.index, &key.iter().collect::<Vec<_>>(), position);
                }
            }
        }
        Ok(())
    }

    /// Locks unique values in a global index, and returns the fragments that can have their row. No other transaction
    /// can then give the values to a row. Returns `None` if there is no such index.
    pub(super) async fn lock_entry(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
        held: &mut Savepoints,
    ) -> Result<Option<Range<usize>>> {
        let Some(EntryAddress { entries, replica, key }) = self.entry_address(table, index, values) else {
            return Ok(None);
        };
        let branch = self.branches.branch_at(replica.site).await?;
        held.include(&branch);
        let entry = branch.find_unique(&replica, None, &key, LockMode::NoKeyExclusive).await;
        let entry = self.branches.detect_site_failure(replica.site, entry)?;
        Ok(self.is_still_complete(&entries)?.then(|| fragments_of(&entries, entry)))
    }

    /// Like [`Placement::lock_entry`] for each lookup, in one phase. A lookup without a global index gets its
    /// [`candidate_fragments`]. Returns `None` if a lock is not free.
    pub(super) async fn try_lock_entries(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        held: &mut Savepoints,
    ) -> Result<Option<Vec<Range<usize>>>> {
        let mut fragments = Vec::with_capacity(lookups.len());
        let mut searches: BTreeMap<Option<IndexId>, EntrySearch> = BTreeMap::new();
        for (number, (index, values)) in lookups.iter().enumerate() {
            fragments.push(candidate_fragments(table, *index, values)?);
            let Some(EntryAddress { entries, key, .. }) = self.entry_address(table, *index, values) else { continue };
            let Some(position) = entries.fragment_with(&key) else { continue };
            let own = searches.entry(*index).or_insert_with(|| EntrySearch::new(entries));
            own.search.add(None, &key, std::iter::once(position));
            own.numbers.push(number);
        }
        if searches.is_empty() {
            return Ok(Some(fragments));
        }
        let mut phase = Phase::new(&self.branches);
        for own in searches.values_mut() {
            if !own.search.add_steps(&mut phase, &own.entries.stored, LockMode::NoKeyExclusive, ColumnMask::ALL)? {
                return Ok(None);
            }
        }
        phase.include_in(held).await?;
        let Some(results) = phase.try_run().await? else {
            probes::rare("global index: an entry of a batch is locked");
            return Ok(None);
        };
        let mut results = results.into_iter();
        for EntrySearch { entries, search, numbers } in searches.into_values() {
            let found = search.finish(&mut results)?;
            if self.is_still_complete(&entries)? {
                for (number, entry) in numbers.into_iter().zip(found) {
                    fragments[number] = fragments_of(&entries, entry.map(|(_, entry)| entry));
                }
            }
        }
        Ok(Some(fragments))
    }

    /// Returns true if entries that have just been locked or read show where their rows are.
    pub(super) fn is_still_complete(&self, entries: &EntryTable) -> Result<bool> {
        self.catalog.check_current(&entries.stored)?;
        Ok(self.catalog.latest().global_indexes().has_same_state(entries))
    }
}

/// Returns the fragments that can have the row of an entry.
fn fragments_of(entries: &EntryTable, entry: Option<Row>) -> Range<usize> {
    match entry.map(|entry| entries.locate(entry)) {
        None => 0..0,
        Some(Some((position, _))) => position..position + 1,
        Some(None) => 0..entries.indexed.fragments.len(),
    }
}
