//! Access to the embedded sites of another node and to the replica groups that it runs.
//!
//! | module | responsibility |
//! |---|---|
//! | `wire`, `frames` | the protocol between nodes, and its framing |
//! | `definitions` | numbering of table definitions, on the client and the server |
//! | `peer` | the connection to a node, and failure detection |
//! | `incarnations` | the node incarnations whose requests are rejected |
//! | `branch_stream`, `branch`, `scan`, `views` | the client side of a branch's RPC stream |
//! | `buffering`, `locked_rows` | the writes that need no response, and the locks that need no request |
//! | `server` | the server side |
//!
//! A read by key, a lock, a write and a commit each take one round trip. Beginning a branch, buffered writes,
//! savepoints and rollbacks take none: they are sent with the next request, sent without waiting, or implied by closing
//! the stream. Point reads of committed rows outside a transaction are batched on a shared stream.
//!
//! Invariants: every request carries the coordinator's epoch, and a node that has admitted a newer epoch rejects it
//! with `CoordinatorChanged`. If a stream breaks, its branch is rolled back unless it is prepared. The client then
//! queries the outcome of any commit in progress. The outcome is unknown only if the node's process has ended or stays
//! unreachable.

use self::branch::RemoteBranch;
use self::branch_stream::BranchStream;
use self::definitions::{NumberedDefinition, is_unknown_definition};
use self::peer::Peer;
use self::wire::{ColumnMask, Outcome, ReplicaRef, Request, RowRequest, SenderHeader, SiteRequest};
use crate::per_event_loop::PerEventLoop;
use crate::site::batcher::Batcher;
use crate::site::clock::Clock;
use crate::site::postgres::display_query;
use crate::site::statistics::StatisticsCache;
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, ErrorKind, FragmentId, Result, Row, SiteEngine, SiteId, Value};
use atoll_ports::group::{LogCommand, LogRequest, LogResponse, MemberId, ResolveRequest, ResolveResponse};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, FenceTarget, FinishOutcome, FragmentStatistics, GuardedInsert, Isolation, ParticipantId,
    PreparedBranch, PreparedName, Replica, Site,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_ports::transport::{Service, Transport};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

mod branch;
mod branch_stream;
mod buffering;
mod definitions;
mod frames;
mod incarnations;
mod locked_rows;
mod peer;
mod scan;
mod server;
mod views;
mod wire;

pub use incarnations::Incarnations;
pub use peer::ProbeTiming;
pub use server::{SiteHost, SiteServer};

/// How long the shared stream is used before it is replaced. A connection that the transport has retired stays open
/// until its last stream ends.
const SHARED_STREAM_LIFETIME: Duration = Duration::from_secs(10);

/// The maximum size of an insert or append on the shared stream. A larger one would delay the other requests there.
const MAX_SHARED_INSERT_BYTES: usize = 64 << 10;

/// The interval between attempts to query the outcome of a commit.
const OUTCOME_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The identity that a node presents when it uses another node's sites.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Caller {
    /// The coordinator's epoch.
    pub epoch: u64,
    /// The caller's incarnation number. Its requests are [rejected](SiteServer::fence_incarnations) once that
    /// incarnation has ended.
    pub incarnation: u32,
}

/// The participant to access on another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The node's embedded sites, which together form this participant.
    Sites(ParticipantId),
    /// A replica group, which is a separate participant.
    Group(SiteId),
}

impl From<ParticipantId> for Target {
    fn from(participant: ParticipantId) -> Target {
        Target::Sites(participant)
    }
}

/// A client for one participant on another node.
pub struct RemoteNode {
    participant: ParticipantId,
    peer: Arc<Peer>,
    /// The shared stream of each event loop, for requests that belong to no branch.
    shared_streams: PerEventLoop<Mutex<SharedStream>>,
    reads: Batcher<PointRead, Result<Option<Row>>>,
    statistics: StatisticsCache,
    /// Generates commit ids.
    commit_ids: Clock,
}

/// A shared stream, with the time and the [route generation](Transport::route_generation) of its creation.
type SharedStream = Option<(Instant, u64, Arc<BranchStream>)>;

/// A request to read one committed row.
#[derive(Clone)]
struct PointRead {
    replica: ReplicaRef,
    table: Arc<NumberedDefinition>,
    key: Vec<Value>,
    columns: ColumnMask,
}

impl RemoteNode {
    /// Creates a client for a node. `address` returns the node's current address, and `has_left` returns true if the
    /// node is expected to be unreachable.
    ///
    /// The client sends the node the caller's epoch and the ended `incarnations`, immediately and on every change. It
    /// probes the node for as long as the client exists.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn new(
        transport: Arc<dyn Transport>,
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
        has_left: impl Fn() -> bool + Send + Sync + 'static,
        target: impl Into<Target>,
        caller: Caller,
        probe_timing: ProbeTiming,
        incarnations: watch::Receiver<Incarnations>,
    ) -> Arc<Self> {
        let (service, participant) = match target.into() {
            Target::Sites(participant) => (Service::Sites, participant),
            Target::Group(group) => (Service::Groups, ParticipantId(group.0)),
        };
        let sender = SenderHeader { version: wire::MIN_VERSION, epoch: caller.epoch, incarnation: caller.incarnation };
        Arc::new(RemoteNode {
            participant,
            peer: Peer::new(
                transport,
                service,
                Box::new(address),
                Box::new(has_left),
                sender,
                probe_timing,
                incarnations,
            ),
            shared_streams: PerEventLoop::default(),
            reads: Batcher::default(),
            statistics: StatisticsCache::default(),
            commit_ids: Clock::default(),
        })
    }

    /// Returns one of the node's sites.
    pub fn site(self: &Arc<Self>, id: SiteId) -> Arc<dyn Site> {
        Arc::new(RemoteSite { node: self.clone(), id })
    }

    /// Sends a request that belongs to no branch.
    async fn call<T: DeserializeOwned>(&self, request: SiteRequest<'_>) -> Result<T> {
        self.peer.check()?;
        self.shared_stream()?.call(Request::Site(request)).await?.outcome
    }

    async fn fetch_statistics(&self, site: SiteId, fragment: FragmentId) -> Result<()> {
        let statistics: FragmentStatistics = self.call(SiteRequest::Statistics(site, fragment)).await?;
        self.statistics.update(fragment, statistics.rows, statistics.bytes);
        Ok(())
    }

    fn shared_stream(&self) -> Result<Arc<BranchStream>> {
        let slot = self.shared_streams.get();
        let mut shared = slot.lock();
        let routes = self.peer.route_generation();
        match &*shared {
            Some((created, generation, stream))
                if *generation == routes && created.elapsed() < SHARED_STREAM_LIFETIME && stream.is_usable() =>
            {
                Ok(stream.clone())
            }
            _ => {
                let stream = BranchStream::new(self.peer.clone(), wire::NO_BRANCH, BranchOptions::default())?;
                *shared = Some((Instant::now(), routes, stream.clone()));
                Ok(stream)
            }
        }
    }

    /// Records whether the node has a table's definition, based on the outcome of a request.
    fn update_definition_state<T>(&self, table: &NumberedDefinition, outcome: &Result<T>) {
        match outcome {
            // The node may have restarted or failed to parse the request, so send each definition again at its next
            // use.
            Err(error) if matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::ProtocolViolation) => {
                self.peer.definition_numbers.mark_all_unsent()
            }
            // The node may have rejected the request without reading the definition.
            Err(_) => {}
            Ok(_) => table.mark_sent(),
        }
    }

    /// Queries the outcome of a commit whose response was lost. Only the process that received the commit can report
    /// it.
    async fn query_commit_outcome(&self, process_id: Option<u64>, commit_id: u64) -> Outcome {
        let Some(process_id) = process_id else { return Outcome::Unknown };
        let polling = async {
            loop {
                match self.call(SiteRequest::Outcome { server_process_id: process_id, commit: commit_id }).await {
                    Ok(outcome) => return outcome,
                    Err(error) if error.kind() == ErrorKind::SiteUnavailable => {
                        tokio::time::sleep(OUTCOME_RETRY_INTERVAL).await
                    }
                    Err(_) => return Outcome::Unknown,
                }
            }
        };
        tokio::time::timeout(self.peer.timing.outcome_timeout, polling).await.unwrap_or(Outcome::Unknown)
    }

    async fn read_batch(&self, reads: Vec<PointRead>) -> Vec<Result<Option<Row>>> {
        let to_request = |PointRead { replica, table, key, columns }| {
            (table, RowRequest { replica_ref: replica, key: Cow::Owned(key), columns })
        };
        let (tables, requests): (Vec<Arc<NumberedDefinition>>, Vec<RowRequest<'_>>) =
            reads.into_iter().map(to_request).unzip();
        let mut rows = match self.call::<Vec<Result<Option<Row>>>>(SiteRequest::Read(requests)).await {
            Ok(rows) => rows,
            Err(error) => vec![Err(error); tables.len()],
        };
        tables.iter().zip(&rows).for_each(|(table, row)| self.update_definition_state(table, row));
        rows.resize_with(tables.len(), || Err(wire::malformed_message(&"response has too few rows")));
        rows
    }
}

impl fmt::Debug for RemoteNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteNode")
            .field("participant", &self.participant)
            .field("epoch", &self.peer.sender.epoch)
            .finish()
    }
}

/// One embedded site of another node.
#[derive(Debug)]
struct RemoteSite {
    node: Arc<RemoteNode>,
    id: SiteId,
}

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

    fn supports_query_pushdown(&self) -> bool {
        true
    }

    /// Returns the query as SQL for display only. The node runs the same executor and receives the query itself.
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        display_query(query)
    }

    fn supports_update_row(&self) -> bool {
        true
    }

    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        let peer = &self.node.peer;
        peer.check_ready().await?;
        let table = peer.definition_numbers.get_or_assign(&replica.table);
        let read = PointRead {
            replica: table.replica_ref(replica, peer),
            table,
            key: key.to_vec(),
            columns: ColumnMask::new(columns),
        };
        self.node.reads.submit(read, |reads| self.node.read_batch(reads)).await
    }

    async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool> {
        let (peer, bytes) = (&self.node.peer, insert.rows.iter().flatten().map(Value::size).sum::<usize>());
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

    async fn member_log(&self, group: SiteId, request: LogRequest) -> Result<LogResponse> {
        let peer = &self.node.peer;
        peer.check_ready().await?;
        if peer.protocol_version() < wire::NODE_LOG_VERSION {
            peer.request_probe();
            return Err(peer.unavailable("its version of Atoll has no node log"));
        }
        let is_large = match &request {
            LogRequest::Fenced(_, LogCommand::Append { batches, .. }) => {
                batches.iter().map(|batch| batch.0.len()).sum::<usize>() > MAX_SHARED_INSERT_BYTES
            }
            LogRequest::Read { .. } | LogRequest::Fenced(_, LogCommand::Load(_) | LogCommand::Restart { .. }) => true,
            _ => false,
        };
        let request = SiteRequest::MemberLog(MemberId { group, site: self.id }, request);
        if !is_large {
            return self.node.call(request).await;
        }
        let stream = BranchStream::new(peer.clone(), wire::NO_BRANCH, BranchOptions::default())?;
        stream.call(Request::Site(request)).await?.outcome
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        let cached = self.node.statistics.get_or_refresh(fragment, |runtime| {
            let (node, site) = (self.node.clone(), self.id);
            // Ignore errors. A later call retries.
            runtime.spawn(async move { node.fetch_statistics(site, fragment).await });
        });
        // This client does not learn of later writes on the node, so `change_version` must differ on every call.
        FragmentStatistics { change_version: self.node.peer.clock.now().0, ..cached }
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

    async fn segment_usage(&self) -> Result<Vec<SegmentUsage>> {
        self.node.peer.check_ready().await?;
        self.node.call(SiteRequest::SegmentUsage(self.id)).await
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.node.call::<()>(SiteRequest::Purge(self.id, fragment)).await?;
        self.node.statistics.remove(fragment);
        Ok(())
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        Ok(self.prepared().await?.into_iter().map(|branch| branch.name).collect())
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        self.node.call(SiteRequest::Prepared(self.id)).await
    }

    async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse> {
        self.node.call(SiteRequest::Resolve(self.id, request)).await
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
        let _ = tokio::spawn(async move { peer.probe_and_update().await }).await;
        self.node.peer.check()
    }
}
