//! Row locks.
//!
//! Invariant: a row is locked at every participant that stores a replica, always in the order of its route.

use super::branches::Branches;
use super::leaderless::LeaderlessAccess;
use super::phase::Phase;
use super::placement::Placement;
use super::snapshots::Snapshots;
use super::unique_search::UniqueSearch;
use super::usage::Usage;
use crate::shared::context::NodeContext;
use crate::sites::route::{self, missing_fragment_error};
use atoll_model::{IndexId, Result, Row, SiteId, Table, Value};
use atoll_ports::cluster::{FoundRow, FragmentKeys, UniqueLookup};
use atoll_ports::site::{LockMode, LockWait, LockedRow, Replica, StepAction};
use atoll_ports::work::try_join_all;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Provides a [`RowLocker`] on demand, for handlers that rarely need one.
pub(super) trait RowLockSource: Sync {
    fn row_locker(&self) -> RowLocker<'_>;
}

/// Locks rows by key or by a unique value.
pub(super) struct RowLocker<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) id: u64,
    pub(super) branches: Branches<'a>,
    pub(super) snapshots: Snapshots<'a>,
    pub(super) leaderless: LeaderlessAccess<'a>,
    pub(super) placement: Placement<'a>,
    pub(super) usage: Usage<'a>,
}

impl RowLocker<'_> {
    /// Locks rows at every participant that has a replica. One lock covers all replicas at that participant.
    pub(super) async fn lock_rows(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        let replicas = self.leaderless.route_for_locking(table, fragment_index).await?.locks;
        let first = route::replica(
            table,
            fragment_index,
            *replicas.first().ok_or_else(|| missing_fragment_error(table, fragment_index))?,
        )?;
        let locked =
            self.snapshots.branch_for_locking(first.site, replicas).await?.lock(&first, keys, mode, wait).await;
        let mut locked = self.branches.detect_site_failure(first.site, locked)?;
        self.note_missing_rows(table, fragment_index, replicas, &locked).await?;
        if replicas.len() > 1 {
            let mut locked_participants = vec![self.node.sites.participant(first.site)?];
            for site in &replicas[1..] {
                let participant = self.node.sites.participant(*site)?;
                if !locked_participants.contains(&participant) {
                    locked_participants.push(participant);
                    let replica = route::replica(table, fragment_index, *site)?;
                    let replica_result = self.branches.branch_at(*site).await?.lock(&replica, keys, mode, wait).await;
                    // Combine the results. The statement may have read any replica, and each replica reports only the
                    // changes since its own snapshot.
                    for (row, replica_result) in
                        locked.iter_mut().zip(self.branches.detect_site_failure(*site, replica_result)?)
                    {
                        row.locked &= replica_result.locked;
                        row.changed |= replica_result.changed;
                    }
                }
            }
        }
        Ok(locked)
    }

    /// See [`Transaction::lock_in_fragments`](atoll_ports::cluster::Transaction::lock_in_fragments).
    pub(super) async fn lock_in_fragments(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
    ) -> Result<Vec<LockedRow>> {
        if sets.len() > 1
            && self.branches.has_remote_fragment(table)
            && let Some(locked) = Box::pin(self.try_lock(table, sets, mode)).await?
        {
            return Ok(locked);
        }
        let mut locked = vec![];
        for (position, keys) in sets {
            locked.extend(self.lock_rows(table, *position, keys, mode, LockWait::Wait).await?);
        }
        Ok(locked)
    }

    /// Locks rows in one phase. Returns `None` if that is not possible, or if a lock is not free.
    async fn try_lock(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
    ) -> Result<Option<Vec<LockedRow>>> {
        let mut phase = Phase::new(&self.branches);
        for (position, keys) in sets {
            if !phase.try_add(table, *position, StepAction::Lock(keys.clone(), mode))? {
                return Ok(None);
            }
        }
        for site in phase.sites() {
            self.snapshots.branch_for_locking(site, &[site]).await?;
        }
        let Some(results) = phase.try_run().await? else { return Ok(None) };
        let mut locked = vec![];
        for ((position, _), result) in sets.iter().zip(results) {
            let rows = result.into_locked()?;
            self.note_missing_rows(table, *position, route::of_fragment(table, *position)?.locks, &rows).await?;
            locked.extend(rows);
        }
        Ok(Some(locked))
    }

    /// Treats the keys without a row as reads of the first of `replicas`.
    async fn note_missing_rows(
        &self,
        table: &Table,
        position: usize,
        replicas: &[SiteId],
        locked: &[LockedRow],
    ) -> Result<()> {
        if locked.iter().any(|locked| locked.row.is_none()) {
            self.snapshots.confirm_absence(replicas).await?;
        }
        // A change by key that finds no row neither scans nor writes, but it has still used the replica.
        if let Some(first) = replicas.first().filter(|_| locked.iter().all(|locked| locked.row.is_none())) {
            self.usage.record_access(table.fragments[position].id, *first, false);
        }
        Ok(())
    }

    /// See [`Transaction::try_find_unique`](atoll_ports::cluster::Transaction::try_find_unique).
    pub(super) async fn try_find_unique(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        row_lock: Option<LockMode>,
    ) -> Result<Option<Vec<FoundRow>>> {
        if !self.branches.has_remote_fragment(table) {
            return Ok(None);
        }
        let Some(fragments) = Box::pin(self.placement.try_lock_entries(table, lookups)).await? else { return Ok(None) };
        let mut search = UniqueSearch::default();
        for ((index, values), fragments) in lookups.iter().zip(fragments) {
            search.add(*index, values, fragments);
        }
        let mut phase = Phase::new(&self.branches);
        // Single lookups would ask for each entry again, also where it has shown that there is no row.
        let has_entries = lookups.iter().any(|(index, _)| table.global_index(*index).is_some());
        if !search.add_steps(&mut phase, table, LockMode::NoKeyExclusive)?
            || !(has_entries || phase.saves_round_trips())
        {
            return Ok(None);
        }
        let Some(results) = phase.try_run().await? else { return Ok(None) };
        let found = search.finish(&mut results.into_iter())?;
        match row_lock {
            Some(mode) => self.try_lock_found(table, found, mode).await,
            None => Ok(Some(found)),
        }
    }

    /// Locks the rows that lookups have found, and returns their latest versions.
    async fn try_lock_found(
        &self,
        table: &Arc<Table>,
        mut found: Vec<FoundRow>,
        mode: LockMode,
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
        let Some(locked) = self.try_lock(table, &sets, mode).await? else { return Ok(None) };
        for ((number, position), locked) in lookups.into_iter().zip(locked) {
            found[number] = locked.row.map(|row| (position, row));
        }
        Ok(Some(found))
    }

    /// Returns the replica that holds this transaction's locks and unique entries for a fragment.
    async fn locking_replica(&self, table: &Arc<Table>, fragment_index: usize) -> Result<Replica> {
        let site = self
            .leaderless
            .route_for_locking(table, fragment_index)
            .await?
            .locks
            .first()
            .ok_or_else(|| missing_fragment_error(table, fragment_index))?;
        route::replica(table, fragment_index, *site)
    }

    pub(super) async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        let fragments = self.fragments_to_search(table, index, values).await?;
        let Some((first, others)) = fragments.split_first() else { return Ok(None) };
        // Transactions that search for the same values queue at the first fragment. They would otherwise deadlock.
        let found = self.find_unique_in(table, std::slice::from_ref(first), index, values).await?;
        if found.is_some() || others.is_empty() {
            return Ok(found);
        }
        for together in others.chunks(self.placement.fragments_per_search(table, 1)) {
            if let Some(found) = self.find_unique_in(table, together, index, values).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the fragments in which [`RowLocker::find_unique`] must lock unique values, the most likely first.
    async fn fragments_to_search(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Vec<usize>> {
        if table.global_index(index).is_some() {
            let lookup = Box::pin(self.placement.lock_entry(table, index, values));
            if let Some(fragments) = self.node.deadlocks().with_deadlock_detection(self.id, lookup).await? {
                return Ok(fragments.collect());
            }
        }
        self.placement.fragments_of_unique(table, index, values).await
    }

    /// Searches fragments concurrently.
    async fn find_unique_in(
        &self,
        table: &Arc<Table>,
        fragments: &[usize],
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        let mut lookups = Vec::with_capacity(fragments.len());
        for fragment_index in fragments {
            let replica = self.locking_replica(table, *fragment_index).await?;
            let branch = self.branches.branch_at(replica.site).await?;
            lookups.push(async move { branch.find_unique(&replica, index, values, LockMode::NoKeyExclusive).await });
        }
        let rows = self.node.deadlocks().with_deadlock_detection(self.id, try_join_all(lookups)).await?;
        Ok(fragments.iter().zip(rows).find_map(|(fragment_index, row)| Some((*fragment_index, row?))))
    }
}
