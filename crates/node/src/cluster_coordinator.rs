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
use crate::term::wire::{self, CoordinatorMessage, MemberMessage, Resource};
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
    started_at: Instant,
    state: Mutex<CoordinatorState>,
    /// Notified when the view manager's next wake-up time may have changed.
    timer_changed: Notify,
    /// Held from the allocation of an incarnation number until the incarnation is in the view, so that incarnations
    /// join in numeric order.
    join_lock: tokio::sync::Mutex<()>,
    node: OnceLock<Weak<NodeContext>>,
}

struct CoordinatorState {
    view_manager: ViewManager,
    lock_server: LockServer<Resource>,
    connections: BTreeMap<Incarnation, MemberConnection>,
}

/// The connection to a member of the term.
struct MemberConnection {
    /// The ID under which the member commits to the replicated metadata. Fencing this ID rejects its further commits.
    writer: u64,
    /// Outgoing messages: a few for each lock and each view change.
    sender: UnboundedSender<CoordinatorMessage>,
    is_admitted: bool,
}

impl ClusterCoordinator {
    /// Starts a term with this node as its only member.
    pub(crate) fn begin(links: Arc<dyn Links>, me: Incarnation) -> (Arc<ClusterCoordinator>, Arc<Term>) {
        let options = Options::default();
        let (sender, queue) = mpsc::unbounded_channel();
        let connections =
            BTreeMap::from([(me, MemberConnection { writer: links.writer_id(), sender, is_admitted: true })]);
        let grace = links.remaining_grace();
        let lock_server = if grace.is_zero() { LockServer::default() } else { LockServer::with_grace_period() };
        let state = CoordinatorState { view_manager: ViewManager::new(options, me), lock_server, connections };
        let cluster_coordinator = Arc::new(ClusterCoordinator {
            links: links.clone(),
            options,
            started_at: Instant::now(),
            state: Mutex::new(state),
            timer_changed: Notify::new(),
            join_lock: tokio::sync::Mutex::default(),
            node: OnceLock::new(),
        });
        // This node's own lock requests use the same protocol as those of other nodes.
        let (client_stream, server_stream) = RpcStream::pair();
        let lock_service = cluster_coordinator.clone();
        tokio::spawn(async move { lock_service.serve(me, server_stream, queue).await });
        tokio::spawn(run_timers(Arc::downgrade(&cluster_coordinator)));
        let weak_coordinator = Arc::downgrade(&cluster_coordinator);
        tokio::spawn(async move {
            tokio::time::sleep(grace).await;
            if let Some(cluster_coordinator) = weak_coordinator.upgrade() {
                cluster_coordinator.update_locks(LockServer::end_grace_period);
            }
        });
        (cluster_coordinator, Term::for_coordinator(links, me, client_stream))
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
        let join_guard = self.join_lock.lock().await;
        let incarnation = Incarnation { node: from, number: node.home.next_incarnation().await? };
        self.state.lock().connections.insert(incarnation, MemberConnection { writer, sender, is_admitted: false });
        self.step(Input::Join(incarnation));
        drop(join_guard);
        let heartbeats = async {
            while self.state.lock().connections.get(&incarnation).is_some_and(|connection| !connection.is_admitted) {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                self.step(Input::Heartbeat(incarnation));
            }
            std::future::pending().await
        };
        tokio::select! {
            result = self.serve(incarnation, stream, queue) => result,
            () = heartbeats => Ok(()),
        }
    }

    /// Removes a node from the term because it was removed from the cluster.
    pub(crate) fn remove_member(self: &Arc<Self>, node: NodeId) {
        let (_, view) = self.state.lock().view_manager.view();
        view.into_iter()
            .filter(|incarnation| incarnation.node == node)
            .for_each(|incarnation| self.step(Input::Left(incarnation)));
    }

    async fn serve(
        self: &Arc<Self>,
        incarnation: Incarnation,
        stream: RpcStream,
        mut queue: UnboundedReceiver<CoordinatorMessage>,
    ) -> Result<()> {
        let epoch = self.links.epoch();
        let RpcStream { outgoing, mut incoming } = stream;
        let send_loop = async {
            while let Some(message) = queue.recv().await {
                outgoing.send(wire::encode(epoch, &message)?).await?;
            }
            Ok(())
        };
        let receive_loop = async {
            while let Some(message) = incoming.next().await {
                self.handle_message(incarnation, wire::decode(epoch, &message?)?);
            }
            Ok(())
        };
        // Send and receive concurrently, because neither may block the other.
        tokio::select! {
            result = send_loop => result,
            result = receive_loop => result,
        }
    }

    fn handle_message(self: &Arc<Self>, incarnation: Incarnation, message: MemberMessage) {
        match message {
            MemberMessage::RequestLock(resource, mode) => {
                self.update_locks(|lock_server| lock_server.request(incarnation, resource, mode))
            }
            MemberMessage::ReleaseLock(resource, remaining_mode, lock_value) => self
                .update_locks(|lock_server| lock_server.downgrade(incarnation, resource, remaining_mode, lock_value)),
            MemberMessage::Heartbeat(sent_at) => {
                let lease = self.options.lease.min(self.links.remaining_lease());
                let state = self.state.lock();
                if let Some(connection) = state
                    .connections
                    .get(&incarnation)
                    .filter(|_| state.view_manager.includes(incarnation) && !lease.is_zero())
                {
                    // A failed send means that the member has disconnected.
                    let _ = connection.sender.send(CoordinatorMessage::Lease(sent_at, lease));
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
        for (incarnation, notification) in change(&mut state.lock_server) {
            if let Some(connection) = state.connections.get(&incarnation) {
                let _ = connection.sender.send(CoordinatorMessage::Lock(notification));
            }
        }
    }

    fn now(&self) -> Time {
        Time(self.started_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
    }

    fn step(self: &Arc<Self>, input: Input) {
        let (mut departures, mut has_admitted) = (vec![], false);
        {
            let mut state = self.state.lock();
            let effects = state.view_manager.step(self.now(), input);
            let (version, view) = state.view_manager.view();
            for effect in effects {
                match effect {
                    Effect::Broadcast => {
                        for connection in state.connections.values().filter(|connection| connection.is_admitted) {
                            let _ = connection.sender.send(CoordinatorMessage::View(version, view.clone()));
                        }
                    }
                    Effect::Admit(incarnation) => {
                        has_admitted = true;
                        tracing::info!(node = %incarnation.node, run = incarnation.number, "node entered the term");
                        if let Some(connection) = state.connections.get_mut(&incarnation) {
                            connection.is_admitted = true;
                            let _ = connection.sender.send(CoordinatorMessage::Admitted(incarnation));
                            let _ = connection.sender.send(CoordinatorMessage::View(version, view.clone()));
                        }
                    }
                    Effect::Fence(incarnation) => {
                        if let Some(connection) = state.connections.get_mut(&incarnation) {
                            connection.is_admitted = false;
                            departures.push((incarnation, Some(connection.writer)));
                        }
                        // Do this before other nodes are notified of the removal, because from then on they consult
                        // this node instead of the failed one.
                        if let Some(node) = self.node() {
                            node.coordinator.mark_coordinator_lost(incarnation);
                        }
                    }
                    Effect::Removed(incarnation) => departures.push((incarnation, None)),
                }
            }
        }
        self.timer_changed.notify_one();
        if has_admitted && self.has_all_members() {
            // Every node has joined this term, so none is still active in the previous term.
            self.update_locks(LockServer::end_grace_period);
        }
        for (incarnation, writer) in departures {
            match writer {
                Some(writer) => {
                    tracing::info!(node = %incarnation.node, run = incarnation.number, "node left the term");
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
            node.sites.fence_databases(FenceTarget::Incarnation(incarnation.number)).await;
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
            node.sites.fence_nodes(FenceTarget::Incarnation(incarnation.number), incarnation.node).await;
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
        self.update_locks(|lock_server| lock_server.remove_node(incarnation));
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
        publish::apply_received(node, catalog, dropped.clone());
        node.catalog.broadcast(&node.catalog.current.load_full(), dropped).await;
    }
    node.coordinator.take_over(incarnation, log);
    Ok(())
}

/// Fires the view manager's timers for as long as the term lasts.
async fn run_timers(cluster_coordinator: Weak<ClusterCoordinator>) {
    loop {
        let Some(this) = cluster_coordinator.upgrade() else { return };
        let wake_time = this.state.lock().view_manager.wake_at();
        let due = wake_time.map(|wake_time| this.started_at + Duration::from_millis(wake_time.0));
        let timer = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => tokio::time::sleep(HEARTBEAT_INTERVAL).await,
            }
        };
        tokio::select! {
            () = timer => this.step(Input::Tick),
            () = this.timer_changed.notified() => {}
        }
    }
}
