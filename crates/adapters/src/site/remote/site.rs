//! The [`Site`] interface of a site on another node.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use atoll_macros::dyn_async;
use atoll_model::vector_search::GraphStatus;
use atoll_model::{ColumnMask, CommitTime, FragmentId, Result, Row, SiteEngine, SiteId, Value};
use atoll_ports::group::{LogCommand, LogRequest, LogResponse, MemberId, ResolveRequest, ResolveResponse};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, EmbeddedStore, Estimation, ExternalDatabase, FenceTarget, FinishOutcome,
    FragmentStatistics, GuardedInsert, Introspection, Isolation, LocalStore, ParticipantId, PreparedBranch,
    PreparedName, Pushdown, Replica, ReplicaGroup, ScanAdvisor, Site,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_ports::task;

use super::branch::RemoteBranch;
use super::branch_stream::BranchStream;
use super::definitions::is_unknown_definition;
use super::wire::{Request, SiteRequest};
use super::{MAX_SHARED_INSERT_BYTES, PointRead, RemoteSite, wire};
use crate::site::postgres::display_query;

#[dyn_async]
impl Site for RemoteSite {
    fn id(&self) -> SiteId {
        self.id
    }

    fn engine(&self) -> SiteEngine {
        if self.node.peer.is_for_groups() { SiteEngine::Quorum } else { SiteEngine::Embedded }
    }

    fn participant(&self) -> ParticipantId {
        self.node.participant
    }

    fn is_down(&self) -> bool {
        self.node.peer.is_down()
    }

    fn capacity(&self) -> Option<Capacity> {
        None
    }

    fn round_trip(&self) -> Option<Duration> {
        self.node.peer.round_trip()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        self.node.peer.check_ready().await?;
        let stream = BranchStream::new(self.node.peer.clone(), self.id, options)?;
        let branch = RemoteBranch::new(self.node.clone(), stream, &options);
        if options.isolation == Isolation::Serializable && !options.read_only {
            // Take the snapshot now, because that response reports whether the branch holds locks for its reads. The
            // batches of a scan do not report this.
            branch.take_snapshot().await?;
        }
        Ok(Arc::new(branch))
    }

    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        let peer = &self.node.peer;
        peer.check_ready().await?;
        let table = peer.definition_numbers.get_or_assign(&replica.table);
        let read = PointRead {
            replica: table.replica_ref(replica, peer),
            table,
            key: key.to_vec(),
            columns: ColumnMask::of(columns.iter().copied()),
        };
        self.node.reads.submit(read, |reads| self.node.read_batch(reads)).await
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        let cached = self.node.statistics.get_or_refresh(fragment, |tasks| {
            let node = self.node.clone();
            let site = self.id;
            // Ignore errors. A later call retries.
            tasks.spawn(async move { node.fetch_statistics(site, fragment).await });
        });
        // This client does not learn of later writes on the node, so `change_version` must differ on every call.
        FragmentStatistics { change_version: self.node.peer.clock.now().0, ..cached }
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        let peer = &self.node.peer;
        peer.check_ready().await?;
        // The host of a group recognizes a late request by its catalog.
        let request = if peer.is_for_groups() || peer.protocol_version() < wire::PURGE_TICKET_VERSION {
            SiteRequest::Purge(self.id, fragment)
        } else {
            let ticket: u64 = self.node.call(SiteRequest::BeginPurge(self.id, fragment)).await?;
            SiteRequest::PurgeWithTicket(self.id, fragment, ticket)
        };
        self.node.call::<()>(request).await?;
        self.node.statistics.remove(fragment);
        Ok(())
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        Ok(self.prepared().await?.into_iter().map(|branch| branch.name).collect())
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        self.node.call(SiteRequest::Prepared(self.id)).await
    }

    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        self.node.call(SiteRequest::FinishAt(self.id, Cow::Borrowed(name), at)).await
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        self.node.call(SiteRequest::Finish(self.id, Cow::Borrowed(name), commit)).await
    }

    /// Sends the node the current set of ended incarnations. A node that is down receives the set before the node is
    /// used again.
    async fn fence_incarnations(&self, _: FenceTarget) -> Result<()> {
        self.node.peer.check()?;
        let peer = self.node.peer.clone();
        // Use a separate task, so that an unresponsive node is marked as down even if the caller is cancelled.
        let _ = task::spawn(async move { peer.probe_and_update().await }).await;
        self.node.peer.check()
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        Some(self)
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        Some(self)
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        None
    }

    fn external_database(&self) -> Option<&dyn ExternalDatabase> {
        None
    }

    /// The node itself falls back or fails if its site is a replica group.
    fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
        Some(self)
    }

    fn local_store(&self) -> Option<&dyn LocalStore> {
        None
    }

    /// The node itself falls back or fails unless its site is a replica group.
    fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
        Some(self)
    }
}

#[dyn_async]
impl Estimation for RemoteSite {
    async fn refresh_size(&self, fragment: FragmentId) -> Result<()> {
        self.node.peer.check_ready().await?;
        self.node.fetch_statistics(self.id, fragment).await
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        let peer = &self.node.peer;
        peer.check_ready().await?;
        self.node.fetch_statistics(self.id, replica.fragment).await?;
        // A sample is large, and would delay the point reads on the shared stream.
        let stream = BranchStream::new(peer.clone(), wire::NO_BRANCH, BranchOptions::default())?;
        let table = peer.definition_numbers.get_or_assign(&replica.table);
        let request = || Request::Site(SiteRequest::Sample(table.replica_ref(replica, peer), effort));
        let outcome: Result<ReplicaSample> = stream.call(request()).await?.outcome;
        self.node.update_definition_state(&table, &outcome);
        if outcome.as_ref().is_err_and(is_unknown_definition) { stream.call(request()).await?.outcome } else { outcome }
    }

    fn scan_advisor(&self, _: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        None
    }
}

impl Pushdown for RemoteSite {
    /// Returns the query as SQL for display only. The node runs the same executor and receives the query itself.
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        display_query(query)
    }
}

#[dyn_async]
impl EmbeddedStore for RemoteSite {
    async fn member_log(&self, group: SiteId, request: LogRequest) -> Result<LogResponse> {
        let peer = &self.node.peer;
        peer.check_ready().await?;
        let is_large = match &request {
            LogRequest::Fenced(_, LogCommand::Append { batches, .. }) => {
                batches.iter().map(|batch| batch.0.len()).sum::<usize>() > MAX_SHARED_INSERT_BYTES
            }
            LogRequest::Read { .. } | LogRequest::Fenced(_, LogCommand::Load(_) | LogCommand::Restart { .. }) => true,
            LogRequest::Outline(_) | LogRequest::Copy(..) => true,
            LogRequest::Fenced(_, LogCommand::BeginCopy { .. } | LogCommand::Stage(_) | LogCommand::SaveCopy(_)) => {
                true
            }
            LogRequest::Fenced(_, LogCommand::Build(_)) => true,
            _ => false,
        };
        let request = SiteRequest::MemberLog(MemberId { group, site: self.id }, request);
        if !is_large {
            return self.node.call(request).await;
        }
        let stream = BranchStream::new(peer.clone(), wire::NO_BRANCH, BranchOptions::default())?;
        stream.call(Request::Site(request)).await?.outcome
    }

    async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool> {
        let peer = &self.node.peer;
        let bytes = insert.rows.iter().flatten().map(Value::size).sum::<usize>();
        peer.check_ready().await?;
        if bytes > MAX_SHARED_INSERT_BYTES {
            return insert.execute(self, replica).await;
        }
        let table = peer.definition_numbers.get_or_assign(&replica.table);
        let request = || SiteRequest::InsertGuarded(table.replica_ref(replica, peer), Cow::Borrowed(&insert));
        let mut outcome = self.node.call::<bool>(request()).await;
        self.node.update_definition_state(&table, &outcome);
        if outcome.as_ref().is_err_and(is_unknown_definition) {
            outcome = self.node.call(request()).await;
        }
        outcome
    }

    async fn segment_usage(&self) -> Result<Vec<SegmentUsage>> {
        self.node.peer.check_ready().await?;
        self.node.call(SiteRequest::SegmentUsage(self.id)).await
    }

    async fn graph_statuses(&self) -> Result<Vec<GraphStatus>> {
        self.node.peer.check_ready().await?;
        self.node.call(SiteRequest::GraphStatuses(self.id)).await
    }
}

#[dyn_async]
impl ReplicaGroup for RemoteSite {
    /// Always reads from the node, because this client knows no other member.
    async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>> {
        let branch = self.begin(options).await?;
        branch.read_at(at);
        Ok(branch)
    }

    async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse> {
        self.node.call(SiteRequest::Resolve(self.id, request)).await
    }
}
