//! An external database site wrapped with its [`OwnershipGuard`], which checks the ownership marker stored on the site
//! to detect use by another server or a restore from a backup.
//!
//! Invariant: rows are read or written only while the guard allows the site to be used. Any operation that can destroy
//! another server's work (recovery, purging, terminating connections) is preceded by a new check.

use super::guard::{CheckPurpose, GuardStatus, OwnershipGuard};
use atoll_macros::dyn_async;
use atoll_model::{FragmentId, Result, Row, SiteEngine, SiteId, Value};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, FenceTarget, FinishOutcome, FragmentStatistics, ParticipantId, PreparedBranch,
    PreparedName, Replica, Site, SiteTable,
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

    async fn refresh_size(&self, fragment: FragmentId) -> Result<()> {
        self.site.refresh_size(fragment).await
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        self.guard.admit(&*self.site).await?;
        self.site.sample(replica, effort).await
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.guard.verify(&*self.site, CheckPurpose::Confirm).await?;
        self.site.purge(fragment).await
    }

    fn supports_query_pushdown(&self) -> bool {
        self.site.supports_query_pushdown()
    }

    fn statement(&self, query: &SiteQuery) -> Result<String> {
        self.site.statement(query)
    }

    fn supports_update_row(&self) -> bool {
        self.site.supports_update_row()
    }

    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        self.site.tables(schema).await
    }

    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        self.site.waits().await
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

    async fn check_member(&self) -> Result<()> {
        self.site.check_member().await
    }

    async fn claim_schema(&self) -> Result<()> {
        self.site.claim_schema().await
    }

    async fn statement_limit(&self) -> Result<Option<usize>> {
        self.site.statement_limit().await
    }

    async fn check_member_table(&self, replica: &Replica) -> Result<()> {
        self.site.check_member_table(replica).await
    }

    async fn fence_incarnations(&self, target: FenceTarget) -> Result<()> {
        // Fencing has a short deadline, and must not fail once this server is known to own the site.
        if matches!(self.guard.status(), GuardStatus::Pending | GuardStatus::Failed(_) | GuardStatus::OwnedByOther) {
            self.guard.verify(&*self.site, CheckPurpose::Inspect).await?;
        }
        self.site.fence_incarnations(target).await
    }
}
