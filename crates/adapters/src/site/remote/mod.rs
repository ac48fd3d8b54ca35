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

use self::branch_stream::BranchStream;
use self::definitions::NumberedDefinition;
use self::peer::Peer;
use self::wire::{Outcome, ReplicaRef, Request, RowRequest, SenderHeader, SiteRequest};
use crate::per_event_loop::PerEventLoop;
use crate::site::batcher::Batcher;
use crate::site::statistics::StatisticsCache;
use atoll_model::{ColumnMask, ErrorKind, FragmentId, Result, Row, SiteId, Value};
use atoll_ports::site::{BranchOptions, FragmentStatistics, ParticipantId, Site};
use atoll_ports::task::spawn_essential;
use atoll_ports::ticks;
use atoll_ports::transport::{Service, Transport};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, Weak};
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
mod replica_ref;
mod scan;
mod server;
mod site;
mod views;
mod wire;

pub use incarnations::Incarnations;
pub use peer::ProbeTiming;
pub use server::{SiteHost, SiteServer};

/// How long the shared stream is used before it is closed. Until its last stream ends, a connection is pinged often,
/// and stays open even if the transport has retired it.
const SHARED_STREAM_LIFETIME: Duration = Duration::from_secs(10);

/// The interval at which expired shared streams are closed, unless a request has replaced them.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3);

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
        let node = Arc::new(RemoteNode {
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
        });
        spawn_essential(close_expired_streams(Arc::downgrade(&node)));
        node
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
        let is_checked = !self.peer.is_for_groups() && self.peer.protocol_version() >= wire::CHECKED_READ_VERSION;
        let request = if is_checked { SiteRequest::ReadUnlessPrepared(requests) } else { SiteRequest::Read(requests) };
        let mut rows = match self.call::<Vec<Result<Option<Row>>>>(request).await {
            Ok(rows) => rows,
            Err(error) => vec![Err(error); tables.len()],
        };
        tables.iter().zip(&rows).for_each(|(table, row)| self.update_definition_state(table, row));
        rows.resize_with(tables.len(), || Err(wire::malformed_message(&"response has too few rows")));
        rows
    }
}

/// Closes a client's expired shared streams for as long as it exists. Requests in progress keep theirs open.
async fn close_expired_streams(node: Weak<RemoteNode>) {
    loop {
        ticks::pause(EXPIRY_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        for slot in node.shared_streams.all() {
            slot.lock().take_if(|(created, ..)| created.elapsed() >= SHARED_STREAM_LIFETIME);
        }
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
