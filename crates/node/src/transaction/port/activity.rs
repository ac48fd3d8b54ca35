//! Implements [`TransactionActivity`]: what a transaction has done so far.

use crate::transaction::Txn;
use crate::transaction::pending_catalog::CatalogOverlay;
use atoll_model::SiteId;
use atoll_ports::cluster::{ReplicaAccess, TransactionActivity, UsedRegions};
use atoll_ports::counters::TransactionCounters;
use atoll_ports::site::COMMIT_IN_PROGRESS;

impl TransactionActivity for Txn {
    fn has_writes(&self) -> bool {
        self.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::has_run_ddl) || self.branch_set.has_writes()
    }

    fn has_attempted_writes(&self) -> bool {
        self.has_writes() || self.capture_state.lock().has_begun()
    }

    fn written_default_groups(&self) -> Vec<SiteId> {
        let catalog = self.node.catalog.current.load();
        let written = self.branch_set.all().into_iter().filter(|(_, branch)| branch.has_writes());
        written
            .map(|(participant, _)| SiteId(participant.0))
            .filter(|site| catalog.sites().is_default_group(*site))
            .collect()
    }

    fn is_waiting_for_lock(&self) -> bool {
        let is_lock_owner = |owner: &u64| *owner != COMMIT_IN_PROGRESS;
        self.lock_set.has_cluster_lock_conflict()
            || !self.node.table_locks.blockers(self.id).is_empty()
            || self.branch_set.all().iter().any(|(_, branch)| branch.blocked_by().iter().any(is_lock_owner))
    }

    fn failed_replica_site(&self) -> Option<SiteId> {
        self.branch_set.failed_site()
    }

    fn counters(&self) -> &TransactionCounters {
        &self.counters
    }

    fn used_regions(&self) -> UsedRegions {
        self.usage().regions()
    }

    fn take_replica_accesses(&self) -> Vec<ReplicaAccess> {
        self.usage().take_used_replicas()
    }
}
