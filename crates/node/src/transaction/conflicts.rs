//! Finds and locks the row that has unique values, for ON CONFLICT.
//!
//! A writer of an existing row locks the row, then its values in the local indexes, and then its entries in the global
//! ones. A lookup starts from the values, so it takes these locks in the opposite order. It needs the lock on the
//! values only if no row has them.
//!
//! Invariant: a lookup that has found a row or an entry releases its locks before it waits for another. Only external
//! databases and very large transactions cannot do that. Test: `writes_wait_for_a_moving_row_and_follow_it`.

use super::phase::Phase;
use super::placement::unique_columns;
use super::regional_lookups::LocalSearch;
use super::row_locks::RowLocker;
use super::savepoints::Savepoints;
use super::unique_search::UniqueSearch;
use crate::sites::route::{self, missing_fragment_error};
use atoll_model::{ColumnMask, IndexId, Result, Row, Table, Value, probes};
use atoll_ports::cluster::{FoundRow, OnConflict, UniqueLookup};
use atoll_ports::site::{Branch, Isolation, LockMode, LockWait, Replica};
use atoll_ports::task::delay_point;
use atoll_ports::work::try_join_all;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of times that a lookup starts again because its row has lost the values. It then keeps all its locks.
const MAX_RESTARTS: usize = 64;

/// The search for the row with some values of a unique index.
#[derive(Clone, Copy)]
pub(super) struct ConflictLookup<'a> {
    pub(super) table: &'a Arc<Table>,
    pub(super) index: Option<IndexId>,
    pub(super) values: &'a [Value],
    pub(super) row_lock: Option<LockMode>,
    /// False if the lookup releases its locks once it has found a row.
    pub(super) keeps_locks: bool,
    pub(super) needed: ColumnMask,
}

/// The result of one attempt at a lookup.
enum Attempt {
    Final(FoundRow),
    /// A row had the values, but lost them while nothing was locked.
    Outdated,
}

impl RowLocker<'_> {
    /// Returns the lock that a conflicting row needs besides that of its unique values.
    ///
    /// Only the lock on a value of the primary key protects the row. Above READ COMMITTED, the row lock also rejects a
    /// version that the snapshot does not see.
    pub(super) fn row_lock(&self, action: OnConflict, has_secondary_index: bool) -> Option<LockMode> {
        let checks_version = self.branches.options.isolation != Isolation::ReadCommitted;
        match action {
            OnConflict::Skip => checks_version.then_some(LockMode::KeyShared),
            OnConflict::Update => (checks_version || has_secondary_index).then_some(LockMode::NoKeyExclusive),
        }
    }

    /// Returns true if a conflicting row stays locked. A change of a skipped row would fail a serializable transaction.
    pub(super) fn keeps_locks(&self, action: OnConflict) -> bool {
        action == OnConflict::Update || self.branches.options.isolation == Isolation::Serializable
    }

    /// See [`RowLocks::find_conflict`](atoll_ports::cluster::RowLocks::find_conflict).
    pub(super) async fn find_conflict(&self, lookup: ConflictLookup<'_>) -> Result<FoundRow> {
        // The lock on a value of the primary key is that of its row, but each region has its own.
        let has_several_locks = lookup.index.is_some()
            || lookup.table.global_index(None).is_some()
            || self.branches.catalog.definitions().placement().is_regional(lookup.table);
        let max_restarts = probes::threshold("upsert: restarts of a lookup", 1, MAX_RESTARTS);
        for restarts in 0..=max_restarts {
            let may_release = (has_several_locks || !lookup.keeps_locks) && restarts < max_restarts;
            let mut held = if may_release { self.branches.savepoints_for(1) } else { Savepoints::new(false) };
            match self.attempt(lookup, &mut held).await? {
                Attempt::Final(found) => {
                    if found.is_some() && !lookup.keeps_locks {
                        held.undo();
                    }
                    return Ok(found);
                }
                Attempt::Outdated if held.is_enabled() => {
                    probes::rare("upsert: the row has lost its values during the lookup");
                    held.undo();
                }
                Attempt::Outdated => break,
            }
        }
        Ok(None)
    }

    async fn attempt(&self, lookup: ConflictLookup<'_>, held: &mut Savepoints) -> Result<Attempt> {
        let ConflictLookup { table, index, values, row_lock, .. } = lookup;
        let mut located = None;
        if table.global_index(index).is_some() {
            located = Box::pin(self.placement.lock_entry(table, index, values, held)).await?;
        }
        let has_entry = located.as_ref().is_some_and(|fragments| !fragments.is_empty());
        if has_entry {
            held.undo();
            delay_point("upsert: between the entry and its row").await;
        }
        let fragments: Vec<usize> = match located {
            Some(fragments) => fragments.collect(),
            None => self.placement.fragments_of_unique(table, index, values).await?,
        };
        let Some((position, row)) = self.search_by_region(lookup, &fragments, held).await? else {
            return Ok(if has_entry { Attempt::Outdated } else { Attempt::Final(None) });
        };
        // The search has locked only the first replica. An update takes no lock at the others, where its commit could
        // then overtake that of the row's previous writer.
        let has_other_replicas = table.leaderless().is_none() && route::of_fragment(table, position)?.locks.len() > 1;
        let row_lock = row_lock.or((lookup.keeps_locks && has_other_replicas).then_some(LockMode::NoKeyExclusive));
        let Some(mode) = row_lock else { return Ok(Attempt::Final(Some((position, row)))) };
        let columns = unique_columns(table, index)?;
        let has_values = |latest: &Row| {
            columns.iter().filter_map(|column| table.position(*column)).all(|at| latest[at].matches(&row[at]))
        };
        let latest = self.lock_found(lookup, position, table.key_of(&row), mode, held).await?;
        Ok(latest.filter(has_values).map_or(Attempt::Outdated, |latest| Attempt::Final(Some((position, latest)))))
    }

    /// Locks a row, and returns its latest version. Releases the `held` locks if it has to wait.
    async fn lock_found(
        &self,
        lookup: ConflictLookup<'_>,
        position: usize,
        key: Vec<Value>,
        mode: LockMode,
        held: &mut Savepoints,
    ) -> Result<Option<Row>> {
        let ConflictLookup { table, needed, .. } = lookup;
        self.branches.catalog.check_locks(table, position)?;
        let keys = [key];
        if held.can_undo() {
            let tried = self.lock_rows(table, position, &keys, mode, LockWait::SkipLocked, needed).await?.pop();
            if let Some(tried) = tried.filter(|tried| tried.locked) {
                return Ok(tried.row);
            }
            held.undo();
            self.locking_branch(table, position, held).await?;
        }
        let locked = self.lock_rows(table, position, &keys, mode, LockWait::Wait, needed).await?.pop();
        Ok(locked.and_then(|locked| locked.row))
    }

    /// Like [`RowLocker::search`], but first searches [one region at a time](super::regional_lookups).
    async fn search_by_region(
        &self,
        lookup: ConflictLookup<'_>,
        fragments: &[usize],
        held: &mut Savepoints,
    ) -> Result<FoundRow> {
        if held.is_enabled() && lookup.table.global_indexes.is_empty() {
            for in_region in self.branches.by_region(lookup.table, fragments) {
                if let Some(found) = Box::pin(self.search(lookup, &in_region, held)).await? {
                    return Ok(Some(found));
                }
                held.undo();
            }
        }
        self.search(lookup, fragments, held).await
    }

    /// Locks the values in `fragments`, until one has a row with them.
    async fn search(&self, lookup: ConflictLookup<'_>, fragments: &[usize], held: &mut Savepoints) -> Result<FoundRow> {
        let Some((first, others)) = fragments.split_first() else { return Ok(None) };
        // Transactions that search for the same values queue at the first fragment. They would otherwise deadlock.
        let found = self.search_together(lookup, std::slice::from_ref(first), held).await?;
        if found.is_some() || others.is_empty() {
            return Ok(found);
        }
        for together in others.chunks(self.placement.fragments_per_search(lookup.table, 1)) {
            if let Some(found) = self.search_together(lookup, together, held).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    async fn search_together(
        &self,
        lookup: ConflictLookup<'_>,
        fragments: &[usize],
        held: &mut Savepoints,
    ) -> Result<FoundRow> {
        let ConflictLookup { table, index, values, needed, .. } = lookup;
        let mut lookups = Vec::with_capacity(fragments.len());
        for position in fragments {
            let (branch, replica) = self.locking_branch(table, *position, held).await?;
            let replica = replica.needing(needed);
            lookups.push(async move { branch.find_unique(&replica, index, values, LockMode::NoKeyExclusive).await });
        }
        let rows = try_join_all(lookups).await?;
        Ok(fragments.iter().zip(rows).find_map(|(position, row)| Some((*position, row?))))
    }

    /// Returns the branch and the replica that hold this transaction's locks and unique entries for a fragment.
    async fn locking_branch(
        &self,
        table: &Arc<Table>,
        position: usize,
        held: &mut Savepoints,
    ) -> Result<(Arc<dyn Branch>, Replica)> {
        let sites = self.leaderless.route_for_locking(table, position).await?.locks;
        let site = *sites.first().ok_or_else(|| missing_fragment_error(table, position))?;
        let branch = self.branches.branch_at(site).await?;
        if held.is_enabled()
            && table.leaderless().is_none()
            && self.branches.catalog.definitions().sites().is_stored_embedded(site)
        {
            held.include(&branch);
        }
        Ok((branch, route::replica(table, position, site)?))
    }

    /// See [`RowLocks::try_find_unique`](atoll_ports::cluster::RowLocks::try_find_unique).
    pub(super) async fn try_find_unique(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<Option<Vec<FoundRow>>> {
        if !self.branches.has_remote_fragment(table) {
            return Ok(None);
        }
        // The phases count their own rows.
        let mut held = self.branches.savepoints_for(0);
        let row_lock = self.row_lock(action, lookups.iter().any(|(index, _)| index.is_some()));
        let local = Box::pin(self.branches.try_find_in_region(table, lookups, needed, &mut held)).await?;
        let found = match local {
            LocalSearch::Decided(found) => Some(found),
            LocalSearch::Blocked => None,
            LocalSearch::Undecided => {
                held.undo();
                self.try_phases(table, lookups, needed, &mut held).await?
            }
        };
        let found = match (found, row_lock) {
            (Some(found), Some(mode)) => self.try_lock_found(table, found, mode, needed).await?,
            (found, _) => found,
        };
        let needs_no_lock = |found: &Vec<FoundRow>| !self.keeps_locks(action) && found.iter().all(Option::is_some);
        if found.as_ref().is_none_or(needs_no_lock) {
            held.undo();
        }
        Ok(found)
    }

    /// Locks the entries and then the values, each in a phase that does not wait.
    async fn try_phases(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        needed: ColumnMask,
        held: &mut Savepoints,
    ) -> Result<Option<Vec<FoundRow>>> {
        let fragments = Box::pin(self.placement.try_lock_entries(table, lookups, held)).await?;
        let Some(fragments) = fragments else { return Ok(None) };
        let mut search = UniqueSearch::default();
        for ((index, values), fragments) in lookups.iter().zip(fragments) {
            search.add(*index, values, fragments);
        }
        let mut phase = Phase::new(&self.branches);
        // Single lookups would ask for each entry again, also where it has shown that there is no row.
        let has_entries = lookups.iter().any(|(index, _)| table.global_index(*index).is_some());
        if !search.add_steps(&mut phase, table, LockMode::NoKeyExclusive, needed)?
            || !(has_entries || phase.saves_round_trips())
        {
            return Ok(None);
        }
        phase.include_in(held).await?;
        let Some(results) = phase.try_run().await? else { return Ok(None) };
        search.finish(&mut results.into_iter()).map(Some)
    }

    /// Locks the rows that lookups have found, and returns their latest versions.
    async fn try_lock_found(
        &self,
        table: &Arc<Table>,
        mut found: Vec<FoundRow>,
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Option<Vec<FoundRow>>> {
        let mut by_fragment: BTreeMap<usize, (Vec<usize>, Vec<Vec<Value>>)> = BTreeMap::new();
        for (number, lookup) in found.iter().enumerate() {
            let Some((position, row)) = lookup else { continue };
            let (numbers, keys) = by_fragment.entry(*position).or_default();
            numbers.push(number);
            keys.push(table.key_of(row));
        }
        let mut lookups = vec![];
        let mut sets = vec![];
        for (position, (numbers, keys)) in by_fragment {
            self.branches.catalog.check_locks(table, position)?;
            lookups.extend(numbers.into_iter().map(|number| (number, position)));
            sets.push((position, keys));
        }
        let Some(locked) = self.try_lock(table, &sets, mode, needed).await? else { return Ok(None) };
        for ((number, position), locked) in lookups.into_iter().zip(locked) {
            found[number] = locked.row.map(|row| (position, row));
        }
        Ok(Some(found))
    }
}
