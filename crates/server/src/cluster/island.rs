//! A node that reaches no majority for a while, and goes on with what lies at it alone ([`atoll_node::island`]).
//!
//! Invariant: an island has this node's sites for itself, and ends before the node takes part in another term.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

use atoll_front::Availability;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, FragmentId, NodeId, Result, Site as Definition, SiteEngine, Timestamp};
use atoll_node::island::{self, Remains};
use atoll_node::{Environment, Links, Node, Replicator};
use atoll_peers::coordinator::Role;
use atoll_ports::cluster::NodeInfo;
use atoll_ports::session::Database;
use atoll_ports::site::Site;
use atoll_ports::transport::Conversation;
use atoll_protocol::Incarnation;
use bytes::Bytes;
use tokio::sync::watch;

use super::term::{Terms, removed, vacant};

/// How long nobody coordinates before a node goes on by itself. Longer than a new coordinator takes, and shorter than clients wait for one.
const PATIENCE: Duration = Duration::from_secs(3);

/// How long something that was begun on an island may take to see that that is over.
const TENURE: Duration = Duration::from_millis(20);

/// Resolves when nobody has coordinated for a while.
pub async fn deserted(mut role: watch::Receiver<Role>) {
    loop {
        if role.wait_for(|role| *role == Role::Vacant).await.is_err() {
            return std::future::pending().await;
        }
        let changes = tokio::time::timeout(PATIENCE, role.changed());
        if changes.await.is_err() {
            return;
        }
    }
}

impl Terms {
    /// Waits until somebody coordinates, and meanwhile serves clients what lies at this node alone.
    pub(super) async fn wait(self: &Arc<Self>, role: &mut watch::Receiver<Role>, place: &watch::Sender<Availability>) {
        let mut is_removed = self.consensus.is_removed();
        // Whether it was in time is seen from both.
        tokio::select! {
            _ = tokio::time::timeout(PATIENCE, until_clear(role, &mut is_removed)) => {}
            () = self.explain(place), if self.is_new() => {}
        }
        if *role.borrow() != Role::Vacant {
            return;
        }
        if *is_removed.borrow() {
            tracing::warn!("this node was removed from the cluster, and serves nobody any more");
            place.send_modify(|now| *now = Err(removed()));
            // It may join again.
            tokio::select! {
                _ = role.wait_for(|role| *role != Role::Vacant) => {}
                _ = is_removed.wait_for(|removed| !removed) => {}
            }
            return;
        }
        if self.is_ending.load(Ordering::Relaxed) {
            // Where all nodes are stopped at once, the last one is no island for its last seconds.
            return until_clear(role, &mut is_removed).await;
        }
        let island = match Island::begin(self).await {
            Ok(island) => island,
            Err(error) => {
                tracing::info!(%error, "this node cannot go on by itself");
                return tokio::select! {
                    () = until_clear(role, &mut is_removed) => {}
                    () = self.explain(place) => {}
                };
            }
        };
        place.send_modify(|now| *now = Ok(island.database.clone()));
        until_clear(role, &mut is_removed).await;
        place.send_modify(|now| *now = Err(vacant()));
        island.end().await;
        tracing::info!("this node does not go on by itself any more");
    }
}

/// Resolves when somebody coordinates, or this node was removed. An error means that this process ends.
async fn until_clear(role: &mut watch::Receiver<Role>, is_removed: &mut watch::Receiver<bool>) {
    tokio::select! {
        _ = role.wait_for(|role| *role != Role::Vacant) => {}
        _ = is_removed.wait_for(|removed| *removed) => {}
    }
}

/// A node by itself.
struct Island {
    node: Arc<Node>,
    database: Arc<dyn Database>,
    epoch: u64,
    closed: Closed,
}

impl Island {
    /// # Errors
    /// Why it cannot be known here what others may have changed.
    async fn begin(terms: &Arc<Terms>) -> Result<Island> {
        let unknown = |why| Error::new(ErrorKind::CannotConnectNow, why);
        let last = terms.sessions.lock().as_ref().map(|(current, _)| current.node());
        let last = last.ok_or_else(|| unknown("it has not taken part since it was started"))?;
        let remains = last.remains().ok_or_else(|| unknown("the catalog may have changed without it"))?;
        let epoch = remains.epoch();
        let check = |used: Option<Instant>| match (remains.since(), used) {
            (Some(since), Some(used)) if used > since => {
                Err(unknown("other nodes have used its sites since it was out"))
            }
            _ => Ok(()),
        };
        // Before as well, so that nobody's transactions are ended in vain.
        check(terms.sites.last_used())?;
        let closed = Closed { terms: terms.clone(), is_over: Arc::default() };
        check(terms.sites.close(epoch).await?)?;
        let unsettled = terms.engine.store().unsettled().into_iter().map(FragmentId).collect();
        let remains = remains.without(unsettled);
        tracing::warn!(fragments = remains.served(), "without a majority, this node serves only what lies at it alone");
        let nobody = Nobody { terms: terms.clone(), epoch, is_over: closed.is_over.clone() };
        let node = Node::open(Box::new(Surroundings { nobody: Arc::new(nobody), remains })).await?;
        let database = terms.database(&node);
        Ok(Island { node, database, epoch, closed })
    }

    /// Ends what is under way, and lets others use the sites again.
    async fn end(self) {
        self.closed.is_over.store(true, Ordering::Relaxed);
        self.node.abandon();
        tokio::time::sleep(TENURE).await;
        // Goes the way of commits, so those that were let pass have come to their end.
        if let Err(error) = self.closed.terms.engine.admit(self.epoch).await {
            tracing::debug!(%error, "the end of an island");
        }
    }
}

/// This node's sites are closed to others until this is dropped.
struct Closed {
    terms: Arc<Terms>,
    is_over: Arc<AtomicBool>,
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.terms.sites.open();
    }
}

/// What an island's transactions find around them: this node's embedded sites.
struct Surroundings {
    nobody: Arc<Nobody>,
    remains: Remains,
}

impl Environment for Surroundings {
    fn open(&self, site: &Definition, _run: u32) -> Result<Arc<dyn Site>> {
        let Nobody { terms, epoch, .. } = &*self.nobody;
        match (site.engine, site.node()) {
            (SiteEngine::Embedded, Some(node)) if node == terms.me => terms.engine.site_in(site.id, *epoch),
            _ => Ok(island::away(site)),
        }
    }

    fn home(&self) -> Option<Arc<dyn Site>> {
        Some(island::home())
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.nobody.terms.nodes()
    }

    fn replicator(&self) -> Option<Arc<Replicator>> {
        Some(self.nobody.terms.replicator.clone())
    }

    fn links(&self) -> Option<Arc<dyn Links>> {
        Some(self.nobody.clone())
    }

    fn island(&self) -> Option<Remains> {
        Some(self.remains.clone())
    }
}

/// The way to the other nodes of a term that has none: this one leads it until it is over.
struct Nobody {
    terms: Arc<Terms>,
    epoch: u64,
    is_over: Arc<AtomicBool>,
}

fn nobody() -> Error {
    Error::new(ErrorKind::SiteUnavailable, "this node reaches no majority of the cluster's nodes")
}

#[dyn_async]
impl Links for Nobody {
    fn me(&self) -> NodeId {
        self.terms.me
    }

    fn lead(&self) -> NodeId {
        self.terms.me
    }

    fn epoch(&self) -> u64 {
        self.epoch
    }

    async fn ask(&self, _: NodeId, _: Bytes, _: Duration) -> Result<Bytes> {
        Err(nobody())
    }

    async fn converse(&self, _: NodeId, _: Bytes) -> Result<Conversation> {
        Err(nobody())
    }

    fn tenure(&self) -> Duration {
        if self.is_over.load(Ordering::Relaxed) { Duration::ZERO } else { TENURE }
    }

    fn grace(&self) -> Duration {
        Duration::ZERO
    }

    async fn outlived(&self) {
        std::future::pending().await
    }

    async fn caught_up(&self) -> Result<()> {
        Ok(())
    }

    fn writer(&self) -> u64 {
        0
    }

    async fn timestamp(&self) -> Result<Timestamp> {
        Err(nobody())
    }

    async fn fence(&self, _: u64) -> Result<()> {
        Err(nobody())
    }

    async fn admit_only(&self, _: &[Incarnation], _: u32) -> Result<()> {
        Ok(())
    }

    async fn add(&self, _: &str) -> Result<()> {
        Err(nobody())
    }

    async fn remove(&self, _: NodeId) -> Result<()> {
        Err(nobody())
    }
}
