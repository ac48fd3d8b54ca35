//! Row locks.
//!
//! Invariant: a row is locked at every participant that stores a replica, always in the order of its route. The
//! copies of a global table after the first are locked together.

use super::branches::Branches;
use super::leaderless::LeaderlessAccess;
use super::phase::Phase;
use super::placement::Placement;
use super::snapshots::Snapshots;
use super::usage::Usage;
use crate::shared::context::NodeContext;
use crate::sites::route::{self, missing_fragment_error};
use atoll_model::{ColumnMask, Result, SiteId, Table, Value, costly_invariant, probes};
use atoll_ports::cluster::FragmentKeys;
use atoll_ports::join::join_all;
use atoll_ports::site::{LockMode, LockWait, LockedRow, Replica, StepAction};
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// Provides a [`RowLocker`] on demand, for handlers that rarely need one.
pub(super) trait RowLockSource: Sync {
    fn row_locker(&self) -> RowLocker<'_>;
}

/// Locks rows by key or by a unique value.
pub(super) struct RowLocker<'a> {
    pub(super) node: &'a NodeContext,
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
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        if table.is_global() {
            self.branches.check_copies_reachable(table)?;
        }
        let replicas = self.leaderless.route_for_locking(table, fragment_index).await?.locks;
        let first = route::replica(
            table,
            fragment_index,
            *replicas.first().ok_or_else(|| missing_fragment_error(table, fragment_index))?,
        )?
        .needing(needed);
        let locked =
            self.snapshots.branch_for_locking(first.site, replicas).await?.lock(&first, keys, mode, wait).await;
        let mut locked = self.branches.detect_site_failure(first.site, locked)?;
        costly_invariant!(locked.len() == keys.len(), "a lock request has one result for each key");
        self.note_missing_rows(table, fragment_index, replicas, &locked).await?;
        if replicas.len() > 1 {
            Box::pin(self.lock_other_replicas(&first, &replicas[1..], keys, mode, wait, &mut locked)).await?;
        }
        Ok(locked)
    }

    /// Locks rows at the participants of `others`, and adds the results to those of the first replica.
    async fn lock_other_replicas(
        &self,
        first: &Replica,
        others: &[SiteId],
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
        locked: &mut [LockedRow],
    ) -> Result<()> {
        let mut participants = vec![self.node.sites.participant(first.site)?];
        let fragment = first.table.fragment_id(first.fragment);
        let mut replicas = vec![];
        for site in others {
            let participant = self.node.sites.participant(*site)?;
            if !participants.contains(&participant) {
                participants.push(participant);
                replicas.push(Replica::new(*site, fragment, first.table.clone()).needing(ColumnMask::NONE));
            }
        }
        let mut do_replicas_differ = false;
        // The first copy of a global table has ordered its writers, and the others may be many and far away.
        let together = if first.table.is_global() { replicas.len().max(1) } else { 1 };
        for replicas in replicas.chunks(together) {
            delay_point("row lock: between two replicas").await;
            let mut requests = Vec::with_capacity(replicas.len());
            for replica in replicas {
                requests.push(self.lock_at(replica, keys, mode, wait));
            }
            for result in join_all(requests).await {
                for (row, own) in locked.iter_mut().zip(result?) {
                    do_replicas_differ |= row.locked && own.locked && row.row.is_some() != own.row.is_some();
                    combine(row, &own);
                }
            }
        }
        // An insert locks no hidden key, so the locks have not waited for one that only some replicas have committed.
        if do_replicas_differ && first.table.has_hidden_key() {
            probes::rare("row lock: a replica lacks a new row");
            self.node.coordinator.wait_for_partial_commits(participants).await?;
            for (row, latest) in locked.iter_mut().zip(self.lock_at(first, keys, mode, wait).await?) {
                combine(row, &latest);
                row.row = latest.row;
            }
        }
        Ok(())
    }

    async fn lock_at(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        let locked = self.branches.branch_at(replica.site).await?.lock(replica, keys, mode, wait).await;
        self.branches.detect_site_failure(replica.site, locked)
    }

    /// See [`RowLocks::lock_in_fragments`](atoll_ports::cluster::RowLocks::lock_in_fragments).
    pub(super) async fn lock_in_fragments(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        if sets.len() > 1
            && self.branches.has_remote_fragment(table)
            && let Some(locked) = Box::pin(self.try_lock(table, sets, mode, needed)).await?
        {
            return Ok(locked);
        }
        let mut locked = vec![];
        for (position, keys) in sets {
            locked.extend(self.lock_rows(table, *position, keys, mode, LockWait::Wait, needed).await?);
        }
        Ok(locked)
    }

    /// Locks rows in one phase. Returns `None` if that is not possible, or if a lock is not free.
    pub(super) async fn try_lock(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Option<Vec<LockedRow>>> {
        let mut phase = Phase::new(&self.branches);
        for (position, keys) in sets {
            if !phase.try_add_lookup(table, *position, StepAction::Lock(keys.clone(), mode), needed)? {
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
}

/// Adds another result of locking a row. The statement may have read any replica, and each replica reports only the
/// changes since its own snapshot.
fn combine(row: &mut LockedRow, other: &LockedRow) {
    row.locked &= other.locked;
    row.changed |= other.changed;
}
