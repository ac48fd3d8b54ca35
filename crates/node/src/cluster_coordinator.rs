//! The cluster coordinator: maintains the term's membership view and the cluster-wide locks, and recovers the
//! transactions of failed nodes.
//!
//! Invariants: messages to a node are sent in the order in which they were generated. A failed node's locks are
//! released only after two conditions hold:
//!
//! - Its prepared transactions are resolved at all reachable sites, so that no table's schema changes while they are in
//!   doubt.
//! - All nodes have received any catalog that the failed node stored but did not broadcast, so that the next catalog is
//!   based on that one.

use crate::context::NodeContext;
use crate::coordinator;
use crate::persist;
use crate::publish;
use crate::term::wire::{self, LeaderMessage, MemberMessage, Resource};
use crate::term::{Links, Term};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::site::FenceTarget;
use atoll_ports::transport::RpcStream;
use atoll_protocol::locks::{LockNotification, LockServer};
use atoll_protocol::view::{Effect, Input, Options, ViewManager};
use atoll_protocol::{Incarnation, Time};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

/// Delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Interval at which a node that waits for admission is treated as having sent a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);

pub(crate) struct ClusterCoordinator {
    links: Arc<dyn Links>,
    options: Options,
    began: Instant,
    state: Mutex<CoordinatorState>,
    /// Notified when the view manager's next wake-up time may have changed.
    changed: Notify,
    /// Held from the allocation of an incarnation number until the incarnation is in the view, so that incarnations
    /// join in numeric order.
    entering: tokio::sync::Mutex<()>,
    node: OnceLock<Weak<NodeContext>>,
}

struct CoordinatorState {
    manager: ViewManager,
    keeper: LockServer<Resource>,
    connections: BTreeMap<Incarnation, MemberConnection>,
}

/// The connection to a member of the term.
struct MemberConnection {
    /// The writer ID under which the member commits to the replicated metadata.
    writer: u64,
    /// Outgoing messages: a few for each lock and each view change.
    sender: UnboundedSender<LeaderMessage>,
    is_admitted: bool,
}

impl ClusterCoordinator {
    /// Starts a term with this node as its only member.
    pub(crate) fn begin(links: Arc<dyn Links>, me: Incarnation) -> (Arc<ClusterCoordinator>, Arc<Term>) {
        let options = Options::default();
        let (sender, queue) = mpsc::unbounded_channel();
        let connections =
            BTreeMap::from([(me, MemberConnection { writer: links.writer(), sender, is_admitted: true })]);
        let grace = links.remaining_grace();
        let keeper = if grace.is_zero() { LockServer::default() } else { LockServer::with_grace_period() };
        let state = CoordinatorState { manager: ViewManager::new(options, me), keeper, connections };
        let cluster_coordinator = Arc::new(ClusterCoordinator {
            links: links.clone(),
            options,
            began: Instant::now(),
            state: Mutex::new(state),
            changed: Notify::new(),
            entering: tokio::sync::Mutex::default(),
            node: OnceLock::new(),
        });
        // This node's own lock requests use the same protocol as those of other nodes.
        let (own, served) = RpcStream::pair();
        let serving = cluster_coordinator.clone();
        tokio::spawn(async move { serving.serve(me, served, queue).await });
        tokio::spawn(run_timers(Arc::downgrade(&cluster_coordinator)));
        let succeeding = Arc::downgrade(&cluster_coordinator);
        tokio::spawn(async move {
            tokio::time::sleep(grace).await;
            if let Some(cluster_coordinator) = succeeding.upgrade() {
                cluster_coordinator.update_locks(LockServer::end_grace_period);
            }
        });
        (cluster_coordinator, Term::for_coordinator(links, me, own))
    }

    /// Sets the context of the local node, which is needed to recover the transactions of failed nodes.
    pub(crate) fn set_node(&self, node: Weak<NodeContext>) {
        // This is called only once, when the node is opened.
        let _ = self.node.set(node);
    }

    /// Admits a node to the term, and serves it until it leaves.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        node: &NodeContext,
        from: NodeId,
        writer: u64,
        stream: RpcStream,
    ) -> Result<()> {
        if !node.sites.nodes().iter().any(|member| member.node == from) {
            return Err(Error::new(
                ErrorKind::InvalidAuthorization,
                format!("node {from} is not a member of the cluster"),
            )
            .hint("Start it with an empty data directory to join the cluster again."));
        }
        let (sender, queue) = mpsc::unbounded_channel();
        let entering = self.entering.lock().await;
        let incarnation = Incarnation { node: from, run: node.home.next_incarnation().await? };
        self.state.lock().connections.insert(incarnation, MemberConnection { writer, sender, is_admitted: false });
        self.step(Input::Join(incarnation));
        drop(entering);
        let waiting = async {
            while self.state.lock().connections.get(&incarnation).is_some_and(|connection| !connection.is_admitted) {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                self.step(Input::Heartbeat(incarnation));
            }
            std::future::pending().await
        };
        tokio::select! {
            served = self.serve(incarnation, stream, queue) => served,
            () = waiting => Ok(()),
        }
    }

    /// Removes a node from the term because it was removed from the cluster.
    pub(crate) fn dismiss(self: &Arc<Self>, node: NodeId) {
        let (_, view) = self.state.lock().manager.view();
        view.into_iter()
            .filter(|incarnation| incarnation.node == node)
            .for_each(|incarnation| self.step(Input::Left(incarnation)));
    }

    async fn serve(
        self: &Arc<Self>,
        incarnation: Incarnation,
        stream: RpcStream,
        mut queue: UnboundedReceiver<LeaderMessage>,
    ) -> Result<()> {
        let epoch = self.links.epoch();
        let RpcStream { outgoing, mut incoming } = stream;
        let sending = async {
            while let Some(message) = queue.recv().await {
                outgoing.send(wire::encode(epoch, &message)?).await?;
            }
            Ok(())
        };
        let receiving = async {
            while let Some(message) = incoming.next().await {
                self.handle_message(incarnation, wire::decode(epoch, &message?)?);
            }
            Ok(())
        };
        // Send and receive concurrently, because neither may block the other.
        tokio::select! {
            ended = sending => ended,
            ended = receiving => ended,
        }
    }

    fn handle_message(self: &Arc<Self>, incarnation: Incarnation, message: MemberMessage) {
        match message {
            MemberMessage::RequestLock(resource, mode) => {
                self.update_locks(|keeper| keeper.request(incarnation, resource, mode))
            }
            MemberMessage::ReleaseLock(resource, left, number) => {
                self.update_locks(|keeper| keeper.downgrade(incarnation, resource, left, number))
            }
            MemberMessage::Heartbeat(sent_at) => {
                let lease = self.options.lease.min(self.links.remaining_tenure());
                let state = self.state.lock();
                if let Some(connection) = state
                    .connections
                    .get(&incarnation)
                    .filter(|_| state.manager.includes(incarnation) && !lease.is_zero())
                {
                    // A failed send means that the member has disconnected.
                    let _ = connection.sender.send(LeaderMessage::Lease(sent_at, lease));
                }
                drop(state);
                self.step(Input::Heartbeat(incarnation));
            }
            MemberMessage::AckView(version) => self.step(Input::Acknowledged(incarnation, version)),
            MemberMessage::Leave => self.step(Input::Left(incarnation)),
        }
    }

    fn update_locks(
        &self,
        change: impl FnOnce(&mut LockServer<Resource>) -> Vec<(Incarnation, LockNotification<Resource>)>,
    ) {
        let mut state = self.state.lock();
        for (incarnation, notice) in change(&mut state.keeper) {
            if let Some(connection) = state.connections.get(&incarnation) {
                let _ = connection.sender.send(LeaderMessage::Lock(notice));
            }
        }
    }

    fn now(&self) -> Time {
        Time(self.began.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
    }

    fn step(self: &Arc<Self>, input: Input) {
        let (mut later, mut has_admitted) = (vec![], false);
        {
            let mut state = self.state.lock();
            let effects = state.manager.step(self.now(), input);
            let (version, view) = state.manager.view();
            for effect in effects {
                match effect {
                    Effect::Broadcast => {
                        for connection in state.connections.values().filter(|connection| connection.is_admitted) {
                            let _ = connection.sender.send(LeaderMessage::View(version, view.clone()));
                        }
                    }
                    Effect::Admit(incarnation) => {
                        has_admitted = true;
                        tracing::info!(node = %incarnation.node, run = incarnation.run, "node entered the term");
                        if let Some(connection) = state.connections.get_mut(&incarnation) {
                            connection.is_admitted = true;
                            let _ = connection.sender.send(LeaderMessage::Admitted(incarnation));
                            let _ = connection.sender.send(LeaderMessage::View(version, view.clone()));
                        }
                    }
                    Effect::Fence(incarnation) => {
                        if let Some(connection) = state.connections.get_mut(&incarnation) {
                            connection.is_admitted = false;
                            later.push((incarnation, Some(connection.writer)));
                        }
                        // Do this before other nodes are notified of the removal, because from then on they consult
                        // this node instead of the failed one.
                        if let Some(node) = self.node() {
                            node.coordinator.mark_coordinator_lost(incarnation);
                        }
                    }
                    Effect::Removed(incarnation) => later.push((incarnation, None)),
                }
            }
        }
        self.changed.notify_one();
        if has_admitted && self.has_all_members() {
            // Every node has joined this term, so none is still active in the previous term.
            self.update_locks(LockServer::end_grace_period);
        }
        for (incarnation, writer) in later {
            match writer {
                Some(writer) => {
                    tracing::info!(node = %incarnation.node, run = incarnation.run, "node left the term");
                    tokio::spawn(self.clone().fence(incarnation, writer));
                }
                None => drop(tokio::spawn(self.clone().recover_failed_node(incarnation))),
            }
        }
    }

    fn has_all_members(&self) -> bool {
        let admitted: BTreeSet<NodeId> = self
            .state
            .lock()
            .connections
            .iter()
            .filter(|(_, connection)| connection.is_admitted)
            .map(|(incarnation, _)| incarnation.node)
            .collect();
        self.node().is_some_and(|node| node.sites.nodes().iter().all(|member| admitted.contains(&member.node)))
    }

    fn node(&self) -> Option<Arc<NodeContext>> {
        self.node.get()?.upgrade()
    }

    /// Returns true if this node has left the term. The next coordinator then handles any remaining work.
    fn has_ended(&self) -> bool {
        self.node().is_none_or(|node| node.coordinator.has_ended())
    }

    /// Fences a failed node, so that it cannot record any more commit decisions.
    async fn fence(self: Arc<Self>, incarnation: Incarnation, writer: u64) {
        if let Some(node) = self.node() {
            node.sites.fence_databases(FenceTarget::Incarnation(incarnation.run)).await;
        }
        while !self.has_ended() {
            match self.links.fence(writer).await {
                Ok(()) => return self.step(Input::Fenced(incarnation)),
                Err(_) if self.has_ended() => return,
                Err(error) => {
                    tracing::warn!(node = %incarnation.node, %error, "could not fence a failed node; retrying")
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Resolves a failed node's prepared transactions and releases its locks.
    async fn recover_failed_node(self: Arc<Self>, incarnation: Incarnation) {
        if let Some(node) = self.node() {
            node.sites.fence_nodes(FenceTarget::Incarnation(incarnation.run), incarnation.node).await;
        }
        while let Some(node) = self.node().filter(|node| !node.coordinator.has_ended()) {
            match take_over_decisions(&node, incarnation).await {
                Ok(()) => break,
                Err(_) if self.has_ended() => return,
                Err(error) => {
                    tracing::warn!(node = %incarnation.node, %error, "could not read the decisions of a failed node; retrying")
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        while self.node().is_some_and(|node| !node.coordinator.has_ended() && !node.coordinator.is_recovery_complete())
        {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.update_locks(|keeper| keeper.remove_node(incarnation));
        self.state.lock().connections.remove(&incarnation);
    }
}

/// Takes over the commit decisions and catalog changes of a failed node. The node is already fenced, so they are final.
async fn take_over_decisions(node: &NodeContext, incarnation: Incarnation) -> Result<()> {
    let branch = node.home.branch().await?;
    let log = coordinator::decisions(&*branch)?;
    let stored = persist::catalog(&*branch)?;
    if let Some(catalog) = stored.filter(|stored| stored.version > node.catalog.current.load().version) {
        let mut dropped = persist::purges(&*branch)?;
        dropped.retain(|purge| node.catalog.purges.lock().iter().all(|pending| pending.purge != *purge));
        publish::received(node, catalog, dropped.clone());
        node.catalog.broadcast(&node.catalog.current.load_full(), dropped).await;
    }
    node.coordinator.take_over(incarnation, log);
    Ok(())
}

/// Fires the view manager's timers for as long as the term lasts.
async fn run_timers(cluster_coordinator: Weak<ClusterCoordinator>) {
    loop {
        let Some(this) = cluster_coordinator.upgrade() else { return };
        let at = this.state.lock().manager.wake_at();
        let due = at.map(|at| this.began + Duration::from_millis(at.0));
        let sleeping = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => tokio::time::sleep(HEARTBEAT_INTERVAL).await,
            }
        };
        tokio::select! {
            () = sleeping => this.step(Input::Tick),
            () = this.changed.notified() => {}
        }
    }
}
