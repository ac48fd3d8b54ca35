//! A node's embedded sites, used by other nodes.
//!
//! Invariants: an epoch is admitted by the host, durably, before anything is done in it. From then on nothing is done in an older one: its
//! conversations end, and their branches are rolled back unless they are prepared. So it is with a node's run that is over, and with all
//! others while the sites are [closed](SiteServer::close).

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

/// Who has the sites.
#[dyn_async]
pub trait Host: Send + Sync {
    /// Begins to compute the answer to a query over copies that this branch reads, as they are for it when this returns.
    ///
    /// # Errors
    /// As [`Branch::query`].
    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream>;

    /// Admits a coordinator's epoch: when this returns, it is durable that older ones are refused, whatever is under way in them.
    ///
    /// # Errors
    /// `CoordinatorChanged`: a newer one was admitted before.
    async fn admit(&self, epoch: u64) -> Result<()>;

    /// A site, to be used in an epoch that was admitted. Tables come to an embedded one without their lists of fragments.
    ///
    /// # Errors
    /// `CoordinatorChanged`; those of opening it.
    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>>;
}

/// Answers for the service [`Sites`](atoll_ports::transport::Service::Sites). Where it is called, it reads rows for nobody's branch; all else it does among the workers of the runtime in which it was
/// made.
pub struct SiteServer(Arc<Server>);

/// What conversations share.
struct Server {
    host: Arc<dyn Host>,
    workers: Handle,
    /// Tells this process from the one before.
    run: u64,
    definitions: Definitions,
    commits: Commits,
    /// The newest epoch that this process has heard of, once it is admitted.
    epoch: watch::Sender<u64>,
    /// Held while one is being admitted.
    admission: tokio::sync::Mutex<()>,
    /// Whose requests are refused.
    runs: watch::Sender<Runs>,
    /// Of whom nothing is under way any more either.
    refused: tokio::sync::Mutex<Runs>,
    /// This node keeps its sites to itself.
    closed: watch::Sender<bool>,
    began: Instant,
    /// When another node has last said something about rows, in microseconds since then.
    heard: AtomicU64,
    /// Until when rows are not read where they are asked for, in the same way: the last one had to come from a disk.
    waits_for_disk: AtomicU64,
}

impl SiteServer {
    /// Serves the sites of a host.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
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

    /// Takes nothing more from runs that are over. What they have prepared stays. `epoch`: in which this node takes part.
    ///
    /// # Errors
    /// `CoordinatorChanged`: a newer epoch was admitted, so nothing is taken from them anyway.
    pub async fn learn(&self, runs: &Runs, epoch: u64) -> Result<()> {
        self.0.learn(runs, epoch).await
    }

    /// What this node knows of runs, for [others](super::RemoteNode::new) to hear.
    pub fn runs(&self) -> watch::Receiver<Runs> {
        self.0.runs.subscribe()
    }

    /// Keeps the sites from all other nodes until they are [opened](SiteServer::open) again. What others have under way there has ended when this returns, but for
    /// what is prepared. `epoch`: the last that this node knows. The answer is when another node has last used the sites; `None`: never.
    ///
    /// # Errors
    /// `CoordinatorChanged`: somebody has used them in a newer epoch.
    pub async fn close(&self, epoch: u64) -> Result<Option<Instant>> {
        self.0.closed.send_replace(true);
        self.0.host.admit(epoch).await?;
        Ok(self.last_used())
    }

    /// When another node has last used the sites.
    pub fn last_used(&self) -> Option<Instant> {
        let heard = self.0.heard.load(Ordering::Relaxed);
        (heard > 0).then(|| self.0.began + Duration::from_micros(heard))
    }

    /// Serves other nodes again.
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
    /// Lets somebody in who speaks in the name of an epoch.
    async fn admit(&self, epoch: u64) -> Result<()> {
        if epoch > *self.epoch.borrow() {
            let _one = self.admission.lock().await;
            if epoch > *self.epoch.borrow() {
                self.host.admit(epoch).await?;
                self.epoch.send_replace(epoch);
                // Nobody asks for them any more.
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
            // Goes the way of commits, so those that were taken before have come to their end.
            self.host.admit(epoch).await?;
            self.commits.forget(|run| known.is_over(run));
            *refused = known;
        }
        Ok(())
    }

    fn check_open(&self) -> Result<()> {
        if *self.closed.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Notes that another node uses the sites.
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
            // The sender is here, so it does not fail.
            _ = closes.wait_for(|closed| *closed) => Err(closed()),
            () = self.outlast(sender) => Err(changed()),
            held = talk.hold(opening, conversation) => held,
        }
    }

    /// Resolves when nothing is taken in this name any more.
    async fn outlast(&self, Sender { epoch, run, .. }: Sender) {
        let (mut epochs, mut runs) = (self.epoch.subscribe(), self.runs.subscribe());
        // The senders are here, so they do not fail.
        tokio::select! {
            _ = epochs.wait_for(|newest| *newest > epoch) => {}
            _ = runs.wait_for(|runs| runs.is_over(run)) => {}
        }
    }
}

fn changed() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "another node coordinates the cluster now")
        .hint("Connect again, and run the transaction again.")
}

fn closed() -> Error {
    Error::new(
        ErrorKind::SiteUnavailable,
        "it reaches no majority of the cluster's nodes, and keeps its sites to itself",
    )
}

#[dyn_async]
impl Answerer for SiteServer {
    /// Admits an epoch, takes note of runs that are over, and says which process this is, and what it understands.
    async fn answer(&self, _: NodeId, question: Bytes) -> Result<Bytes> {
        let mut question = &question[..];
        let sender: Sender = wire::read(&mut question)?;
        sender.check()?;
        self.0.check_open()?;
        self.0.admit(sender.epoch).await?;
        // Nodes of an earlier version say no more.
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
            // Otherwise the workers have ended, and this process does as well.
            Err(gone) => gone.try_into_panic().map_or_else(|_| Err(closed()), |panic| std::panic::resume_unwind(panic)),
        }
    }
}
