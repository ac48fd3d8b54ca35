//! Calls to a capability that a site or a branch may lack. Each method has the contract of the capability's method with
//! the same name, and defines what happens without the capability.
//!
//! The methods are inherent, so no implementation can override them, and their futures need no further box.

use super::{
    Branch, BranchOptions, Buffering, CommitTiming, GuardedInsert, IndexStep, IndexStepResult, KeyRange,
    PlacementCheck, RangeScan, Replica, RowChange, RowStream, ScanAdvisor, ScanFilter, ScanRequest, Site, SiteTable,
    Step, StepResult, StoredOwnershipMarker, perform_steps, scan_rows_in_batches,
};
use crate::calls::{CallCommit, CallOutcome, ShippedCall};
use crate::digest::{self, Digest};
use crate::exchange::BranchViews;
use crate::group::{
    LogRequest, LogResponse, MemberId, PhysicalRequest, PhysicalResponse, ResolveRequest, ResolveResponse, VoteRequest,
};
use crate::query::SiteQuery;
use crate::row_lock::{LockMode, LockWait, LockedRow};
use crate::scan::BatchStream;
use crate::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_model::vector_search::GraphStatus;
use atoll_model::{CommitTime, Error, FragmentId, IndexId, Result, SiteId, Value};
use std::sync::Arc;
use std::time::Duration;

const NO_PUSHDOWN: &str = "query pushdown is not supported by this site";
const NO_NODE_LOG: &str = "this site has no node log";
const NO_OUTCOMES: &str = "this site keeps no commit outcomes";

impl dyn Site + '_ {
    /// Brings a replica's size up to date, if the site caches it.
    pub async fn refresh_size(&self, fragment: FragmentId) -> Result<()> {
        let Some(estimation) = self.estimation() else { return Ok(()) };
        estimation.refresh_size(fragment).await
    }

    /// Summarizes a replica's rows, or fails with `NotSupported`.
    pub async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        let Some(estimation) = self.estimation() else {
            return Err(Error::unsupported("sampling is not supported by this site"));
        };
        estimation.sample(replica, effort).await
    }

    /// Returns a replica's advisor, if it has one.
    pub fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        self.estimation()?.scan_advisor(replica)
    }

    /// Translates a query into the site's dialect, or fails with `NotSupported`.
    pub fn statement(&self, query: &SiteQuery) -> Result<String> {
        let Some(pushdown) = self.pushdown() else { return Err(Error::unsupported(NO_PUSHDOWN)) };
        pushdown.statement(query)
    }

    /// Lists the tables in a schema, or fails with `NotSupported`.
    pub async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        let Some(introspection) = self.introspection() else {
            return Err(Error::unsupported(format!(
                "listing the tables in schema \"{schema}\" is not supported for engine {}",
                self.engine().name()
            )));
        };
        introspection.tables(schema).await
    }

    /// Returns the lock waits, unless the site's branches report their own.
    pub async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        let Some(introspection) = self.introspection() else { return Ok(vec![]) };
        introspection.waits().await
    }

    /// Checks that the site can be a member of a replica group. Only an external database can fail.
    pub async fn check_member(&self) -> Result<()> {
        let Some(database) = self.external_database() else { return Ok(()) };
        database.check_member().await
    }

    /// Checks that a table can be the replica of a group member. Only an external database can fail.
    pub async fn check_member_table(&self, replica: &Replica) -> Result<()> {
        let Some(database) = self.external_database() else { return Ok(()) };
        database.check_member_table(replica).await
    }

    /// Returns the maximum size of a statement, if the site has one.
    pub async fn statement_limit(&self) -> Result<Option<usize>> {
        let Some(database) = self.external_database() else { return Ok(None) };
        database.statement_limit().await
    }

    /// Reads an ownership marker, which is inaccessible unless the site is an external database.
    pub async fn read_ownership_marker(&self, name: &str) -> Result<StoredOwnershipMarker> {
        let Some(database) = self.external_database() else { return Ok(StoredOwnershipMarker::Inaccessible) };
        database.read_ownership_marker(name).await
    }

    /// Replaces an ownership marker, or fails with `NotSupported`.
    pub async fn swap_ownership_marker(&self, name: &str, old: Option<&str>, new: &str) -> Result<bool> {
        let Some(database) = self.external_database() else {
            return Err(Error::unsupported("ownership markers are not supported by this site engine"));
        };
        database.swap_ownership_marker(name, old, new).await
    }

    /// Reserves the site's schema, if it has one.
    pub async fn claim_schema(&self) -> Result<()> {
        let Some(database) = self.external_database() else { return Ok(()) };
        database.claim_schema().await
    }

    /// Executes a request on the node log, or fails with `NotSupported`.
    pub async fn member_log(&self, group: SiteId, request: LogRequest) -> Result<LogResponse> {
        let Some(store) = self.embedded_store() else { return Err(Error::unsupported(NO_NODE_LOG)) };
        store.member_log(group, request).await
    }

    /// Executes a guarded insert in one request, or else through a branch.
    pub async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool> {
        match self.embedded_store() {
            Some(store) => store.insert_guarded(replica, insert).await,
            None => insert.execute(self, replica).await,
        }
    }

    /// Lists the replicas that have column segments, if any.
    pub async fn segment_usage(&self) -> Result<Vec<SegmentUsage>> {
        let Some(store) = self.embedded_store() else { return Ok(vec![]) };
        store.segment_usage().await
    }

    /// Describes the graphs of vector indexes, if any.
    pub async fn graph_statuses(&self) -> Result<Vec<GraphStatus>> {
        let Some(store) = self.embedded_store() else { return Ok(vec![]) };
        store.graph_statuses().await
    }

    /// Checks that the site can store `bytes` more. Only a site in this process can fail.
    pub fn check_free_space(&self, bytes: u64) -> Result<()> {
        self.local_store().map_or(Ok(()), |store| store.check_free_space(bytes))
    }

    /// Begins a branch that reads at a timestamp.
    pub async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>> {
        if let Some(group) = self.replica_group() {
            return group.begin_at(options, at).await;
        }
        let branch = self.begin(options).await?;
        branch.read_at(at);
        Ok(branch)
    }

    /// Asks a replica group about its commits, or fails with `NotSupported`.
    pub async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse> {
        let Some(group) = self.replica_group() else { return Err(Error::unsupported(NO_OUTCOMES)) };
        group.resolve(request).await
    }
}

impl dyn Branch + '_ {
    /// Makes the branch read embedded data at a timestamp. Other engines ignore it.
    pub fn read_at(&self, at: CommitTime) {
        if let Some(reads) = self.embedded_reads() {
            reads.read_at(at);
        }
    }

    /// Scans rows, or else batches that the caller converts.
    pub fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        match self.embedded_reads() {
            Some(reads) => reads.scan_rows(replica, request),
            None => scan_rows_in_batches(request, |request| self.scan(replica, request)),
        }
    }

    /// Scans many ranges, or fails with `NotSupported`.
    pub fn scan_ranges(&self, replica: &Replica, scan: RangeScan) -> Result<RowStream> {
        let Some(reads) = self.embedded_reads() else {
            return Err(Error::unsupported("this site cannot scan several ranges in one request"));
        };
        reads.scan_ranges(replica, scan)
    }

    /// Scans with a filter, or else filters the batches of an ordinary scan.
    pub fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        match self.embedded_reads() {
            Some(reads) => reads.scan_filtered(replica, request, filter),
            None => filter.apply_to_scan(request, |request| self.scan(replica, request)),
        }
    }

    /// Shares a view of each replica, if the engine has views.
    pub async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>> {
        let Some(reads) = self.embedded_reads() else { return Ok(None) };
        reads.share_views(replicas, plan_format).await
    }

    /// Returns a replica's version, if the engine tracks versions.
    pub async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        let Some(reads) = self.embedded_reads() else { return Ok(None) };
        reads.version(replica).await
    }

    /// Performs a step of an index build. Without steps, the first write builds the whole index, and the others fail
    /// with `NotSupported`.
    pub async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        match (self.index_steps(), step) {
            (Some(steps), _) => steps.index_step(replica, index, step).await,
            (None, IndexStep::Write { is_first: true }) => {
                self.build_index(replica, index).await?;
                Ok(IndexStepResult { is_last: true, ..IndexStepResult::default() })
            }
            (None, _) => Err(Error::unsupported("this site cannot sort index entries")),
        }
    }

    /// Applies the changes of a request only once, or fails with `NotSupported`.
    pub async fn apply_once(&self, replica: &Replica, changes: Vec<RowChange>, request: &str) -> Result<()> {
        let Some(writes) = self.embedded_writes() else {
            return Err(Error::unsupported(format!(
                "request IDs are not supported by this replica of table \"{}\"",
                replica.table.name
            )));
        };
        writes.apply_once(replica, changes, request).await
    }

    /// Reads or writes encoded keys and values, or fails with `NotSupported`.
    pub async fn physical(&self, member: MemberId, request: PhysicalRequest) -> Result<PhysicalResponse> {
        let Some(writes) = self.embedded_writes() else { return Err(Error::unsupported(NO_NODE_LOG)) };
        writes.physical(member, request).await
    }

    /// Tells an embedded site that a replicated log decides the commit.
    pub fn protect_commit(&self) {
        if let Some(writes) = self.embedded_writes() {
            writes.protect_commit();
        }
    }

    /// Decides the commit's timestamp at an embedded site.
    pub fn set_commit_timing(&self, timing: CommitTiming) {
        if let Some(writes) = self.embedded_writes() {
            writes.set_commit_timing(timing);
        }
    }

    /// Searches for rows that do not belong to their fragment, or leaves that to the caller.
    pub async fn misplaced(&self, replica: &Replica) -> Result<PlacementCheck> {
        let Some(tables) = self.external_tables() else { return Ok(PlacementCheck::Unknown) };
        tables.misplaced(replica).await
    }

    /// Computes a digest at the site, if it can.
    pub async fn native_digest(&self, replica: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        let Some(tables) = self.external_tables() else { return Ok(None) };
        tables.native_digest(replica, range).await
    }

    /// Returns the digest of the rows in a key range, from the site or else from a scan. Equal rows have equal digests
    /// in every engine (see [`crate::digest`]).
    pub async fn digest(&self, replica: &Replica, range: &KeyRange) -> Result<Digest> {
        match self.native_digest(replica, range).await? {
            Some(digest) => Ok(digest),
            None => digest::of_scan(replica, self.scan(replica, digest::whole_rows(replica, range))?).await,
        }
    }

    /// Deletes all rows of an adopted replica, or fails with `NotSupported`.
    pub async fn clear(&self, replica: &Replica) -> Result<()> {
        let Some(tables) = self.external_tables() else {
            return Err(Error::unsupported(format!(
                "TRUNCATE of an adopted replica of table \"{}\" is not supported",
                replica.table.name
            )));
        };
        tables.clear(replica).await
    }

    /// Executes a query at the site, or fails with `NotSupported`.
    pub fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let Some(pushdown) = self.query_pushdown() else { return Err(Error::unsupported(NO_PUSHDOWN)) };
        pushdown.query(query)
    }

    /// Runs a shipped call on another node, or declines it.
    pub async fn run_call(&self, call: &ShippedCall) -> Result<CallOutcome> {
        let Some(shipping) = self.shipping() else { return Ok(CallOutcome::default()) };
        shipping.run_call(call).await
    }

    /// Asks another node to commit the next call. Any other branch leaves the commit to the caller.
    pub async fn commit_next_call(&self, vote: VoteRequest, terms: CallCommit) -> Result<Option<CommitTime>> {
        let Some(shipping) = self.shipping() else { return Ok(None) };
        shipping.commit_next_call(vote, terms).await
    }

    /// Locks a row if it exists, in one request to another node, or else after a lookup.
    pub async fn lock_existing(
        &self,
        replica: &Replica,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Option<LockedRow>> {
        match self.shipping() {
            Some(shipping) => shipping.lock_existing(replica, key, mode, wait).await,
            None => self.get_and_lock(replica, key, mode, wait).await,
        }
    }

    /// Like `lock_existing`, but always in two operations.
    pub async fn get_and_lock(
        &self,
        replica: &Replica,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Option<LockedRow>> {
        if self.get(replica, key).await?.is_none() {
            return Ok(None);
        }
        Ok(self.lock(replica, &[key.to_vec()], mode, wait).await?.pop())
    }

    /// Applies changes. Only a branch on another node may buffer them.
    pub async fn apply_buffered(&self, replica: &Replica, changes: Vec<RowChange>, when: Buffering) -> Result<()> {
        match self.shipping() {
            Some(shipping) => shipping.apply_buffered(replica, changes, when).await,
            None => self.apply(replica, changes).await,
        }
    }

    /// Performs steps in one request to another node, or else one operation at a time.
    pub async fn run_steps(&self, steps: &[Step]) -> Result<Vec<StepResult>> {
        match self.shipping() {
            Some(shipping) => shipping.run_steps(steps).await,
            None => perform_steps(self, steps).await,
        }
    }

    /// Returns true if the commit should be built first. That of an external database never is.
    pub fn is_large(&self) -> bool {
        self.large_commits().is_some_and(|commits| commits.is_large())
    }

    /// Does the long part of a large commit, if the participant can.
    pub async fn build_commit(&self, may_prepare: bool) -> Result<()> {
        let Some(commits) = self.large_commits() else { return Ok(()) };
        commits.build_commit(may_prepare).await
    }

    /// Returns the further time that a large commit may need.
    pub fn commit_allowance(&self) -> Duration {
        self.large_commits().map_or(Duration::ZERO, |commits| commits.commit_allowance())
    }

    /// Ends a branch at a replica group with a vote, or fails with `NotSupported`.
    pub async fn vote(&self, request: VoteRequest) -> Result<CommitTime> {
        let Some(voting) = self.voting() else { return Err(Error::unsupported(NO_OUTCOMES)) };
        voting.vote(request).await
    }
}
