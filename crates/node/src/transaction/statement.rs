//! The start of a statement.
//!
//! Invariant: the catalog is loaded before the snapshot is renewed, so it is never newer than the snapshot.

use super::branches::{BranchSet, Branches};
use super::catalog::CatalogState;
use super::leaderless::LeaderlessState;
use super::snapshot_state::SnapshotState;
use super::usage::Usage;
use crate::shared::context::NodeContext;
use atoll_model::{FragmentId, Result, SiteId};
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::{BranchOptions, Isolation};
use parking_lot::Mutex;

/// The replica that the current statement reads, for each replicated fragment.
pub(super) type ReplicaChoices = RareMutex<Vec<(FragmentId, SiteId)>>;

/// Resets the per-statement state of a transaction.
pub(super) struct Statements<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) branch_set: &'a BranchSet,
    pub(super) snapshot_state: &'a SnapshotState,
    pub(super) choices: &'a ReplicaChoices,
    pub(super) leaderless_state: &'a Mutex<LeaderlessState>,
    pub(super) branches: Branches<'a>,
    pub(super) usage: Usage<'a>,
}

impl Statements<'_> {
    /// Starts a statement. In `ReadCommitted`, the statement gets the latest catalog and new snapshots.
    pub(crate) async fn begin(&self) -> Result<()> {
        let coordinator = &self.node.coordinator;
        let is_read_committed = self.options.isolation == Isolation::ReadCommitted;
        let renews_branches = is_read_committed && !self.branch_set.is_empty();
        if renews_branches {
            // A second statement follows a query that was expected to be the only one. The new statement may write and
            // must see the latest commits, so stop reading from followers.
            self.branches.switch_to_leader_reads();
        }
        let needs_consistent_reads = coordinator.needs_consistent_reads(self.options);
        if needs_consistent_reads {
            for (participant, _) in self.branch_set.all() {
                self.branches.wait_for_acknowledged_commits(participant).await?;
            }
        }
        let latest = self.node.catalog.current.load();
        self.usage.begin_statement();
        self.choices.if_used(Vec::clear);
        self.snapshot_state.local_branches.if_used(Vec::clear);
        if is_read_committed {
            self.leaderless_state.lock().begin_statement();
            if needs_consistent_reads {
                self.snapshot_state.renew(coordinator.ledger_time());
            } else {
                self.snapshot_state.discard_timestamp();
            }
            self.catalog_state.lock().refresh(&latest)?;
            self.snapshot_state.later_catalog.if_used(Option::take);
            self.branch_set.begin_statement();
        }
        if renews_branches {
            self.branches.catalog.record_later_catalog();
        }
        Ok(())
    }
}
