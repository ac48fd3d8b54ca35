//! Serves a node's embedded sites to other nodes.
//!
//! Each request carries its coordinator's epoch. To *admit* an epoch is to record it durably and fence all older
//! epochs.
//!
//! Invariants: the host admits an epoch before any request in that epoch is executed. After that, no request of an
//! older epoch is executed. The older epoch's streams are closed, and their branches are rolled back unless they are
//! prepared. Requests and streams are ended in the same way for a node incarnation that has ended, and for all other
//! nodes while the server is [closed](SiteServer::close).

mod commits;
mod inline;
mod requests;
mod scan;
mod session;
mod update;

use self::commits::CommitOutcomes;
use self::session::StreamSession;
use super::definitions::{DefinitionCache, random_id};
use super::incarnations::Incarnations;
use super::wire::{self, SenderHeader};
use crate::per_event_loop::current_event_loop;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::calls::{CallOutcome, ShippedCall};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::shipping::{ShippedQuery, ShippedResult};
use atoll_ports::site::{Branch, Replica, Site};
use atoll_ports::transport::{RpcHandler, RpcStream};
use bytes::Bytes;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

/// The owner of the sites that a [`SiteServer`] serves.
#[dyn_async]
pub trait SiteHost: Send + Sync {
    /// Starts a query over replicas in this branch. The query sees the branch's state at the time this method returns.
    ///
    /// # Errors
    /// The errors of [`Branch::query`].
    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream>;

    /// Runs a shipped query in this branch, or declines it. Dropping the future cancels the query.
    ///
    /// # Errors
    /// The errors of [`Branch::run_shipped`].
    async fn run_shipped(
        &self,
        _branch: &Arc<dyn Branch>,
        _tables: Vec<Replica>,
        _query: &ShippedQuery,
    ) -> Result<ShippedResult> {
        Ok(ShippedResult::default())
    }

    /// Returns true if a shipped query is unlikely to delay the other tasks of its thread.
    fn is_likely_short(&self, _query: &ShippedQuery) -> bool {
        false
    }

    /// Runs a shipped call in this branch, or declines it. Dropping the future cancels the call.
    async fn run_call(&self, _branch: &Arc<dyn Branch>, _call: &ShippedCall) -> CallOutcome {
        CallOutcome::default()
    }

    /// Admits a coordinator's epoch. When this returns, older epochs are durably fenced, including their operations in
    /// progress.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has been admitted.
    async fn admit(&self, epoch: u64) -> Result<()>;

    /// Returns a site for use in an admitted epoch. Table definitions passed to an embedded site omit their fragment
    /// lists.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the epoch has ended, or an error from opening the site.
    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>>;
}

/// The RPC handler of the [`Sites`](atoll_ports::transport::Service::Sites) service. Point reads outside a branch, and
/// small branches in replica groups, run on the caller if it is an event loop. All other work runs on the runtime in
/// which the server was created.
pub struct SiteServer(Arc<SharedState>);

/// The state that all streams share.
struct SharedState {
    host: Arc<dyn SiteHost>,
    workers: Handle,
    /// A random id that distinguishes this process from earlier ones.
    process_id: u64,
    definitions: DefinitionCache,
    commits: CommitOutcomes,
    /// The newest epoch that this process has admitted.
    epoch: watch::Sender<u64>,
    /// Held while an epoch is being admitted.
    admission: tokio::sync::Mutex<()>,
    /// The live and ended incarnations. Requests from ended ones are rejected.
    incarnations: watch::Sender<Incarnations>,
    /// The last value of `incarnations` for which fencing has completed. The incarnations that it marks as ended have
    /// no operations in progress.
    fenced: tokio::sync::Mutex<Incarnations>,
    /// True if requests from other nodes are rejected.
    closed: watch::Sender<bool>,
    started_at: Instant,
    /// The time of the last message on a stream from another node, in microseconds since `started_at`.
    last_used_micros: AtomicU64,
    /// The time until which point reads are sent to the workers, in microseconds since `started_at`. Set after a slow
    /// read, which probably went to disk.
    offload_reads_until: AtomicU64,
    /// The same time for branches. It also advances with their work on the event loop.
    offload_branches_until: AtomicU64,
}

impl SiteServer {
    /// Creates a server for the sites of a host.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn new(host: Arc<dyn SiteHost>) -> Arc<Self> {
        Arc::new(SiteServer(Arc::new(SharedState {
            host,
            workers: Handle::current(),
            process_id: random_id(),
            definitions: DefinitionCache::default(),
            commits: CommitOutcomes::default(),
            epoch: watch::Sender::new(0),
            admission: tokio::sync::Mutex::default(),
            incarnations: watch::Sender::default(),
            fenced: tokio::sync::Mutex::default(),
            closed: watch::Sender::default(),
            started_at: Instant::now(),
            last_used_micros: AtomicU64::new(0),
            offload_reads_until: AtomicU64::new(0),
            offload_branches_until: AtomicU64::new(0),
        })))
    }

    /// Fences the incarnations that have ended. Their prepared transactions remain. `epoch` is this node's current
    /// epoch.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has been admitted, which also fences those incarnations.
    pub async fn fence_incarnations(&self, incarnations: &Incarnations, epoch: u64) -> Result<()> {
        self.0.fence_incarnations(incarnations, epoch).await
    }

    /// Subscribes to the known incarnations, which [clients](super::RemoteNode::new) pass on to other nodes.
    pub fn incarnations(&self) -> watch::Receiver<Incarnations> {
        self.0.incarnations.subscribe()
    }

    /// Rejects requests from all other nodes until the server is [reopened](SiteServer::open). `epoch` is the latest
    /// epoch that this node has seen.
    ///
    /// When this method returns, other nodes' transactions have ended unless they are prepared. Returns the time at
    /// which another node last used the sites, or `None` if no node has.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the sites have been used in a newer epoch.
    pub async fn close(&self, epoch: u64) -> Result<Option<Instant>> {
        self.0.closed.send_replace(true);
        self.0.host.admit(epoch).await?;
        Ok(self.last_used())
    }

    /// Returns the time at which another node last used the sites.
    pub fn last_used(&self) -> Option<Instant> {
        let micros = self.0.last_used_micros.load(Ordering::Relaxed);
        (micros > 0).then(|| self.0.started_at + Duration::from_micros(micros))
    }

    /// Resumes serving other nodes.
    pub fn open(&self) {
        self.0.closed.send_replace(false);
    }
}

impl fmt::Debug for SiteServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SiteServer(epoch {})", *self.0.epoch.borrow())
    }
}

impl SharedState {
    /// Admits a request's epoch if it is new, and rejects the request if its epoch is outdated.
    async fn admit(&self, epoch: u64) -> Result<()> {
        if epoch > *self.epoch.borrow() {
            let _guard = self.admission.lock().await;
            if epoch > *self.epoch.borrow() {
                self.host.admit(epoch).await?;
                self.epoch.send_replace(epoch);
                // Outcomes from older epochs can no longer be queried.
                self.commits.remove_incarnations(|_| true);
            }
        }
        if epoch < *self.epoch.borrow() { Err(coordinator_changed_error()) } else { Ok(()) }
    }

    async fn fence_incarnations(&self, incarnations: &Incarnations, epoch: u64) -> Result<()> {
        self.incarnations.send_if_modified(|current| {
            let merged = current.merge(incarnations);
            std::mem::replace(current, merged) != *current
        });
        let mut fenced = self.fenced.lock().await;
        let current = self.incarnations.borrow().clone();
        if *fenced != current {
            // Admit the epoch again as a barrier. Admission goes through the commit queue, so it waits for the commits
            // that were already accepted.
            self.host.admit(epoch).await?;
            self.commits.remove_incarnations(|incarnation| current.has_ended(incarnation));
            *fenced = current;
        }
        Ok(())
    }

    fn check_open(&self) -> Result<()> {
        if *self.closed.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Records that another node has just used the sites.
    fn record_use(&self) {
        self.last_used_micros.store(self.now().max(1), Ordering::Relaxed);
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    async fn serve_stream(
        &self,
        sender: SenderHeader,
        session: StreamSession,
        opening: Bytes,
        stream: RpcStream,
    ) -> Result<()> {
        let mut closed_receiver = self.closed.subscribe();
        self.check_open()?;
        self.admit(sender.epoch).await?;
        tokio::select! {
            biased;
            // This cannot fail, because `self` owns the sender.
            _ = closed_receiver.wait_for(|closed| *closed) => Err(closed()),
            () = self.wait_until_fenced(sender) => Err(coordinator_changed_error()),
            outcome = session.serve(opening, stream) => outcome,
        }
    }

    /// Waits until the sender's epoch or incarnation has ended.
    async fn wait_until_fenced(&self, SenderHeader { epoch, incarnation, .. }: SenderHeader) {
        let (mut epochs, mut incarnations) = (self.epoch.subscribe(), self.incarnations.subscribe());
        // These cannot fail, because `self` owns the senders.
        tokio::select! {
            _ = epochs.wait_for(|newest| *newest > epoch) => {}
            _ = incarnations.wait_for(|incarnations| incarnations.has_ended(incarnation)) => {}
        }
    }
}

fn coordinator_changed_error() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "another node is now the cluster coordinator")
        .hint("Reconnect and retry the transaction.")
}

fn closed() -> Error {
    Error::new(
        ErrorKind::SiteUnavailable,
        "the node cannot reach a majority of the cluster and does not serve its sites to other nodes",
    )
}

#[dyn_async]
impl RpcHandler for SiteServer {
    /// Handles a probe: admits its epoch, records ended incarnations, and returns this process's id and protocol
    /// version.
    async fn handle_call(&self, _: NodeId, request: Bytes) -> Result<Bytes> {
        let mut request = &request[..];
        let sender: SenderHeader = wire::read(&mut request)?;
        sender.check()?;
        self.0.check_open()?;
        self.0.admit(sender.epoch).await?;
        // Nodes with an earlier protocol version do not send incarnations.
        if !request.is_empty() {
            self.0.fence_incarnations(&wire::read(&mut request)?, sender.epoch).await?;
        }
        let mut response = vec![];
        wire::write(&self.0.process_id, &mut response)?;
        wire::write(&wire::VERSION, &mut response)?;
        Ok(response.into())
    }

    async fn handle_stream(&self, _: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        let (sender, mut session, opening) = StreamSession::open(&self.0, opening)?;
        let (server, is_shared) = (self.0.clone(), session.is_shared());
        // A caller that is not an event loop also renews the node's lease, so it must not wait for the disk.
        let is_on_event_loop = current_event_loop().is_some();
        let is_admitted = sender.epoch == *self.0.epoch.borrow();
        let revoked = if is_on_event_loop && is_admitted && !is_shared { session.start_inline() } else { None };
        let mut serving = Box::pin(async move { server.serve_stream(sender, session, opening, stream).await });
        if is_shared && is_on_event_loop {
            return serving.await;
        }
        if let Some(revoked) = revoked
            && let Some(outcome) = inline::serve(&self.0, serving.as_mut(), revoked).await
        {
            return outcome;
        }
        match self.0.workers.spawn(serving).await {
            Ok(outcome) => outcome,
            // If the task did not panic, the runtime is shutting down.
            Err(error) => {
                error.try_into_panic().map_or_else(|_| Err(closed()), |panic| std::panic::resume_unwind(panic))
            }
        }
    }
}
