//! Serves a node's embedded sites to other nodes.
//!
//! Invariants: the host durably admits an epoch before any request in it is executed. After that, no request of an
//! older epoch is executed. Its streams are closed and their branches rolled back unless they are prepared. The same
//! applies to a node incarnation that has ended, and to all other nodes while the server is
//! [closed](SiteServer::close).

mod commits;
mod conversation;
mod requests;
mod scan;
mod update;

use self::commits::Commits;
use self::conversation::Talk;
use super::definitions::{Definitions, draw};
use super::runs::Runs;
use super::wire::{self, Sender};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Site};
use atoll_ports::transport::{Answerer, Conversation};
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
pub trait Host: Send + Sync {
    /// Starts a query over replicas in this branch. The query sees the branch's state as of when this returns.
    ///
    /// # Errors
    /// The errors of [`Branch::query`].
    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream>;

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

/// The RPC handler of the [`Sites`](atoll_ports::transport::Service::Sites) service. Point reads outside a branch run
/// on the calling event loop. Branches run on the workers of the runtime in which the server was created.
pub struct SiteServer(Arc<Server>);

/// The state that all streams share.
struct Server {
    host: Arc<dyn Host>,
    workers: Handle,
    /// A random id that distinguishes this process from earlier ones.
    run: u64,
    definitions: Definitions,
    commits: Commits,
    /// The newest epoch that this process has admitted.
    epoch: watch::Sender<u64>,
    /// Held while an epoch is being admitted.
    admission: tokio::sync::Mutex<()>,
    /// The known incarnations. Requests from ended ones are rejected.
    runs: watch::Sender<Runs>,
    /// The state up to which ended incarnations also have no operations in progress.
    refused: tokio::sync::Mutex<Runs>,
    /// True if requests from other nodes are rejected.
    closed: watch::Sender<bool>,
    began: Instant,
    /// The time of the last message on a stream from another node, in microseconds since `began`.
    heard: AtomicU64,
    /// The time until which point reads are sent to the workers, in microseconds since `began`. Set after a slow read,
    /// which probably went to disk.
    waits_for_disk: AtomicU64,
}

impl SiteServer {
    /// Creates a server for the sites of a host.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn new(host: Arc<dyn Host>) -> Arc<Self> {
        Arc::new(SiteServer(Arc::new(Server {
            host,
            workers: Handle::current(),
            run: draw(),
            definitions: Definitions::default(),
            commits: Commits::default(),
            epoch: watch::Sender::new(0),
            admission: tokio::sync::Mutex::default(),
            runs: watch::Sender::default(),
            refused: tokio::sync::Mutex::default(),
            closed: watch::Sender::default(),
            began: Instant::now(),
            heard: AtomicU64::new(0),
            waits_for_disk: AtomicU64::new(0),
        })))
    }

    /// Fences the incarnations that have ended. Their prepared transactions remain. `epoch` is this node's current
    /// epoch.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has been admitted, which fences them too.
    pub async fn learn(&self, runs: &Runs, epoch: u64) -> Result<()> {
        self.0.learn(runs, epoch).await
    }

    /// Subscribes to the known incarnations, which [clients](super::RemoteNode::new) pass on to other nodes.
    pub fn runs(&self) -> watch::Receiver<Runs> {
        self.0.runs.subscribe()
    }

    /// Rejects all other nodes until the server is [reopened](SiteServer::open). `epoch` is the latest one known to
    /// this node.
    ///
    /// When this returns, other nodes' transactions have ended unless they are prepared. Returns the time at which
    /// another node last used the sites, or `None` if none has.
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
        let heard = self.0.heard.load(Ordering::Relaxed);
        (heard > 0).then(|| self.0.began + Duration::from_micros(heard))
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

impl Server {
    /// Admits a request's epoch if it is new, and rejects it if it is outdated.
    async fn admit(&self, epoch: u64) -> Result<()> {
        if epoch > *self.epoch.borrow() {
            let _one = self.admission.lock().await;
            if epoch > *self.epoch.borrow() {
                self.host.admit(epoch).await?;
                self.epoch.send_replace(epoch);
                // Outcomes from older epochs can no longer be queried.
                self.commits.forget(|_| true);
            }
        }
        if epoch < *self.epoch.borrow() { Err(changed()) } else { Ok(()) }
    }

    async fn learn(&self, runs: &Runs, epoch: u64) -> Result<()> {
        self.runs.send_if_modified(|known| {
            let both = known.with(runs);
            std::mem::replace(known, both) != *known
        });
        let mut refused = self.refused.lock().await;
        let known = self.runs.borrow().clone();
        if *refused != known {
            // Admission goes through the commit queue, so it waits for the commits that were already accepted.
            self.host.admit(epoch).await?;
            self.commits.forget(|run| known.is_over(run));
            *refused = known;
        }
        Ok(())
    }

    fn check_open(&self) -> Result<()> {
        if *self.closed.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Records that another node has just used the sites.
    fn hears(&self) {
        self.heard.store(self.now().max(1), Ordering::Relaxed);
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    async fn hold(&self, sender: Sender, talk: Talk, opening: Bytes, conversation: Conversation) -> Result<()> {
        let mut closes = self.closed.subscribe();
        self.check_open()?;
        self.admit(sender.epoch).await?;
        tokio::select! {
            biased;
            // This cannot fail, because `self` owns the sender.
            _ = closes.wait_for(|closed| *closed) => Err(closed()),
            () = self.outlast(sender) => Err(changed()),
            held = talk.hold(opening, conversation) => held,
        }
    }

    /// Completes when the sender's epoch or incarnation has ended.
    async fn outlast(&self, Sender { epoch, run, .. }: Sender) {
        let (mut epochs, mut runs) = (self.epoch.subscribe(), self.runs.subscribe());
        // These cannot fail, because `self` owns the senders.
        tokio::select! {
            _ = epochs.wait_for(|newest| *newest > epoch) => {}
            _ = runs.wait_for(|runs| runs.is_over(run)) => {}
        }
    }
}

fn changed() -> Error {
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
impl Answerer for SiteServer {
    /// Handles a probe: admits its epoch, records ended incarnations, and returns this process's id and protocol
    /// version.
    async fn answer(&self, _: NodeId, question: Bytes) -> Result<Bytes> {
        let mut question = &question[..];
        let sender: Sender = wire::read(&mut question)?;
        sender.check()?;
        self.0.check_open()?;
        self.0.admit(sender.epoch).await?;
        // Nodes with an earlier protocol version do not send incarnations.
        if !question.is_empty() {
            self.0.learn(&wire::read(&mut question)?, sender.epoch).await?;
        }
        let mut answer = vec![];
        wire::write(&self.0.run, &mut answer)?;
        wire::write(&wire::VERSION, &mut answer)?;
        Ok(answer.into())
    }

    async fn converse(&self, _: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        let (sender, talk, opening) = Talk::open(&self.0, opening)?;
        let (server, is_short) = (self.0.clone(), talk.is_beside());
        let holding = async move { server.hold(sender, talk, opening, conversation).await };
        if is_short {
            return holding.await;
        }
        match self.0.workers.spawn(holding).await {
            Ok(held) => held,
            // If the task did not panic, the runtime is shutting down.
            Err(gone) => gone.try_into_panic().map_or_else(|_| Err(closed()), |panic| std::panic::resume_unwind(panic)),
        }
    }
}
