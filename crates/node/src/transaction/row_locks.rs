//! Row locks.
//!
//! Invariant: a row is locked at every participant that stores a replica, always in the order of its [`Route`].

use super::branches::Branches;
use super::leaderless::LeaderlessAccess;
use super::placement::Placement;
use crate::context::NodeContext;
use crate::route::{self, missing_fragment_error};
use atoll_model::{IndexId, Result, Row, Table, Value};
use atoll_ports::site::{LockMode, LockWait, LockedRow, Replica};
use std::sync::Arc;

/// Locks rows by key or by a unique value.
pub(super) struct RowLocker<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) id: u64,
    pub(super) branches: Branches<'a>,
    pub(super) leaderless: LeaderlessAccess<'a>,
    pub(super) placement: Placement<'a>,
}

impl RowLocker<'_> {
    /// Locks rows at every participant that has a replica. One lock covers all replicas at that participant.
    pub(super) async fn lock_rows(
        &self,
        table: &Arc<Table>,
        at: usize,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        let replicas = self.leaderless.working_route(table, at).await?.locks;
        let first = route::replica(table, at, *replicas.first().ok_or_else(|| missing_fragment_error(table, at))?)?;
        let locked = self.branches.branch_at(first.site).await?.lock(&first, keys, mode, wait).await;
        let mut locked = self.branches.detect_site_failure(first.site, locked)?;
        if replicas.len() > 1 {
            let mut locked_at = vec![self.node.sites.participant(first.site)?];
            for site in &replicas[1..] {
                let participant = self.node.sites.participant(*site)?;
                if !locked_at.contains(&participant) {
                    locked_at.push(participant);
                    let replica = route::replica(table, at, *site)?;
                    let here = self.branches.branch_at(*site).await?.lock(&replica, keys, mode, wait).await;
                    // Combine the results. The statement may have read any replica, and each replica reports only the
                    // changes since its own snapshot.
                    for (row, here) in locked.iter_mut().zip(self.branches.detect_site_failure(*site, here)?) {
                        row.locked &= here.locked;
                        row.changed |= here.changed;
                    }
                }
            }
        }
        Ok(locked)
    }

    /// Returns the replica that holds this transaction's locks and unique entries for a fragment.
    async fn working_replica(&self, table: &Arc<Table>, at: usize) -> Result<Replica> {
        let site = self
            .leaderless
            .working_route(table, at)
            .await?
            .locks
            .first()
            .ok_or_else(|| missing_fragment_error(table, at))?;
        route::replica(table, at, *site)
    }

    pub(super) async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        for at in self.placement.fragments_of_unique(table, index, values).await? {
            let replica = self.working_replica(table, at).await?;
            let branch = self.branches.branch_at(replica.site).await?;
            let finding = branch.find_unique(&replica, index, values, LockMode::Exclusive);
            if let Some(row) = self.node.deadlocks().with_deadlock_detection(self.id, finding).await? {
                return Ok(Some((at, row)));
            }
        }
        Ok(None)
    }
}
