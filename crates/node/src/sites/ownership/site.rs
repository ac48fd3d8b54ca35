//! An external database site wrapped with its [`OwnershipGuard`], which checks the ownership marker stored on the site
//! to detect use by another server or a restore from a backup.
//!
//! Invariant: rows are read or written only while the guard allows the site to be used. Any operation that can destroy
//! another server's work (recovery, purging, terminating connections) is preceded by a new check.

use super::guard::{CheckPurpose, GuardStatus, OwnershipGuard};
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, FragmentId, Result, Row, SiteEngine, SiteId, Value};
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, EmbeddedStore, Estimation, ExternalDatabase, FenceTarget, FinishOutcome,
    FragmentStatistics, Introspection, LocalStore, ParticipantId, PreparedBranch, PreparedName, Pushdown, Replica,
    ReplicaGroup, ScanAdvisor, Site,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct GuardedSite {
    pub(super) site: Arc<dyn Site>,
    pub(super) guard: Arc<OwnershipGuard>,
}

impl fmt::Debug for GuardedSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.site, f)
    }
}

#[dyn_async]
impl Site for GuardedSite {
    fn id(&self) -> SiteId {
        self.site.id()
    }

    fn engine(&self) -> SiteEngine {
        self.site.engine()
    }

    fn participant(&self) -> ParticipantId {
        self.site.participant()
    }

    fn is_down(&self) -> bool {
        self.site.is_down()
            || matches!(
                self.guard.status(),
                GuardStatus::Unresolved(_) | GuardStatus::DataLost | GuardStatus::OwnedByOther
            )
    }

    fn capacity(&self) -> Option<Capacity> {
        self.site.capacity()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        self.guard.admit(&*self.site).await?;
        self.site.begin(options).await
    }

    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        self.guard.admit(&*self.site).await?;
        self.site.read(replica, key, columns).await
    }

    fn round_trip(&self) -> Option<Duration> {
        self.site.round_trip()
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        self.site.statistics(fragment)
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.guard.verify(&*self.site, CheckPurpose::Confirm).await?;
        self.site.purge(fragment).await
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        // Check ownership after reading the list. A standby's marker is not checked, so with the opposite order a
        // standby could pass the check and be promoted before the list is read.
        let names = self.site.in_doubt().await?;
        self.guard.verify(&*self.site, CheckPurpose::Verify).await?;
        Ok(names)
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        let branches = self.site.prepared().await?;
        match self.guard.admit(&*self.site).await {
            // An administrator needs this list to resolve the transactions.
            Err(error) if !matches!(self.guard.status(), GuardStatus::Unresolved(_)) => Err(error),
            _ => Ok(branches),
        }
    }

    /// Resolves a prepared branch without an ownership check, because the name belongs to a transaction of this
    /// incarnation or comes from a list that was read with such a check.
    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        self.site.finish(name, commit).await
    }

    /// Needs no ownership check either.
    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        self.site.finish_at(name, at).await
    }

    async fn fence_incarnations(&self, target: FenceTarget) -> Result<()> {
        // Fencing has a short deadline, and must not fail once this server is known to own the site.
        if matches!(self.guard.status(), GuardStatus::Pending | GuardStatus::Failed(_) | GuardStatus::OwnedByOther) {
            self.guard.verify(&*self.site, CheckPurpose::Inspect).await?;
        }
        self.site.fence_incarnations(target).await
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        Some(self)
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        self.site.pushdown()
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        self.site.introspection()
    }

    fn external_database(&self) -> Option<&dyn ExternalDatabase> {
        self.site.external_database()
    }

    fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
        None
    }

    fn local_store(&self) -> Option<&dyn LocalStore> {
        None
    }

    fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
        None
    }
}

#[dyn_async]
impl Estimation for GuardedSite {
    async fn refresh_size(&self, fragment: FragmentId) -> Result<()> {
        self.site.refresh_size(fragment).await
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        self.guard.admit(&*self.site).await?;
        self.site.sample(replica, effort).await
    }

    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        self.site.scan_advisor(replica)
    }
}
