//! The cluster coordinator: maintains the term's view and the cluster-wide locks, and recovers the transactions of
//! failed nodes.
//!
//! Invariants: messages to a node are sent in the order in which they were decided. A failed node's locks are released
//! only after two conditions hold:
//!
//! - Its prepared transactions are resolved at all reachable sites, so that no definition changes under them.
//! - All nodes have any catalog that it stored but did not broadcast, so that the next catalog is based on it.

use crate::context::NodeContext;
use crate::coordinator;
use crate::persist;
use crate::publish;
use crate::term::wire::{self, Heard, Resource, Said};
use crate::term::{Links, Term};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::site::Lost;
use atoll_ports::transport::Conversation;
use atoll_protocol::locks::{Keeper, Told};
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
const PAUSE: Duration = Duration::from_millis(50);

/// Interval at which a node that waits for admission is treated as having sent a heartbeat.
const SIGN: Duration = Duration::from_millis(300);

pub(crate) struct Lead {
    links: Arc<dyn Links>,
    options: Options,
    began: Instant,
    state: Mutex<State>,
    /// Notified when the view manager's next wake-up time may have changed.
    changed: Notify,
    /// Held from the allocation of an incarnation number until it is in the view, so that incarnations enter in numeric
    /// order.
    entering: tokio::sync::Mutex<()>,
    node: OnceLock<Weak<NodeContext>>,
}

struct State {
    manager: ViewManager,
    keeper: Keeper<Resource>,
    ways: BTreeMap<Incarnation, Way>,
}

/// The connection to a member of the term.
struct Way {
    /// The writer ID under which the member commits to the replicated metadata.
    writer: u64,
    /// Outgoing messages: a few for each lock and each view change.
    to: UnboundedSender<Heard>,
    is_inside: bool,
}

impl Lead {
    /// Starts a term with this node as its only member.
    pub(crate) fn begin(links: Arc<dyn Links>, me: Incarnation) -> (Arc<Lead>, Arc<Term>) {
        let options = Options::default();
        let (to, queue) = mpsc::unbounded_channel();
        let ways = BTreeMap::from([(me, Way { writer: links.writer(), to, is_inside: true })]);
        let grace = links.grace();
        let keeper = if grace.is_zero() { Keeper::default() } else { Keeper::succeeding() };
        let state = State { manager: ViewManager::new(options, me), keeper, ways };
        let lead = Arc::new(Lead {
            links: links.clone(),
            options,
            began: Instant::now(),
            state: Mutex::new(state),
            changed: Notify::new(),
            entering: tokio::sync::Mutex::default(),
            node: OnceLock::new(),
        });
        // This node's own lock requests use the same protocol as those of other nodes.
        let (own, served) = Conversation::pair();
        let serving = lead.clone();
        tokio::spawn(async move { serving.serve(me, served, queue).await });
        tokio::spawn(run_timers(Arc::downgrade(&lead)));
        let succeeding = Arc::downgrade(&lead);
        tokio::spawn(async move {
            tokio::time::sleep(grace).await;
            if let Some(lead) = succeeding.upgrade() {
                lead.keep(Keeper::is_alone);
            }
        });
        (lead, Term::leading(links, me, own))
    }

    /// Sets the node that recovers the transactions of failed nodes.
    pub(crate) fn is_of(&self, node: Weak<NodeContext>) {
        // This is called only once, when the node is opened.
        let _ = self.node.set(node);
    }

    /// Admits a node to the term, and serves it until it leaves.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        node: &NodeContext,
        from: NodeId,
        writer: u64,
        conversation: Conversation,
    ) -> Result<()> {
        if !node.sites.nodes().iter().any(|member| member.node == from) {
            return Err(Error::new(
                ErrorKind::InvalidAuthorization,
                format!("node {from} is not a member of the cluster"),
            )
            .hint("Start it with an empty data directory to join the cluster again."));
        }
        let (to, queue) = mpsc::unbounded_channel();
        let entering = self.entering.lock().await;
        let who = Incarnation { node: from, run: node.home.next_run().await? };
        self.state.lock().ways.insert(who, Way { writer, to, is_inside: false });
        self.step(Input::Enter(who));
        drop(entering);
        let waiting = async {
            while self.state.lock().ways.get(&who).is_some_and(|way| !way.is_inside) {
                tokio::time::sleep(SIGN).await;
                self.step(Input::Heard(who));
            }
            std::future::pending().await
        };
        tokio::select! {
            served = self.serve(who, conversation, queue) => served,
            () = waiting => Ok(()),
        }
    }

    /// Removes a node from the term because it was removed from the cluster.
    pub(crate) fn dismiss(self: &Arc<Self>, node: NodeId) {
        let (_, view) = self.state.lock().manager.view();
        view.into_iter().filter(|who| who.node == node).for_each(|who| self.step(Input::Left(who)));
    }

    async fn serve(
        self: &Arc<Self>,
        who: Incarnation,
        conversation: Conversation,
        mut queue: UnboundedReceiver<Heard>,
    ) -> Result<()> {
        let epoch = self.links.epoch();
        let Conversation { outgoing, mut incoming } = conversation;
        let telling = async {
            while let Some(heard) = queue.recv().await {
                outgoing.send(wire::encode(epoch, &heard)?).await?;
            }
            Ok(())
        };
        let listening = async {
            while let Some(message) = incoming.next().await {
                self.hears(who, wire::decode(epoch, &message?)?);
            }
            Ok(())
        };
        // Send and receive concurrently, because neither may block the other.
        tokio::select! {
            ended = telling => ended,
            ended = listening => ended,
        }
    }

    fn hears(self: &Arc<Self>, who: Incarnation, said: Said) {
        match said {
            Said::Wants(resource, mode) => self.keep(|keeper| keeper.wants(who, resource, mode)),
            Said::Keeps(resource, left, number) => self.keep(|keeper| keeper.keeps(who, resource, left, number)),
            Said::Alive(sign) => {
                let lease = self.options.lease.min(self.links.tenure());
                let state = self.state.lock();
                if let Some(way) = state.ways.get(&who).filter(|_| state.manager.includes(who) && !lease.is_zero()) {
                    // A failed send means that the member has disconnected.
                    let _ = way.to.send(Heard::Lease(sign, lease));
                }
                drop(state);
                self.step(Input::Heard(who));
            }
            Said::Knows(version) => self.step(Input::Knows(who, version)),
            Said::Leaves => self.step(Input::Left(who)),
        }
    }

    fn keep(&self, change: impl FnOnce(&mut Keeper<Resource>) -> Vec<(Incarnation, Told<Resource>)>) {
        let mut state = self.state.lock();
        for (who, told) in change(&mut state.keeper) {
            if let Some(way) = state.ways.get(&who) {
                let _ = way.to.send(Heard::Lock(told));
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
                    Effect::Tell => {
                        for way in state.ways.values().filter(|way| way.is_inside) {
                            let _ = way.to.send(Heard::View(version, view.clone()));
                        }
                    }
                    Effect::Admit(who) => {
                        has_admitted = true;
                        tracing::info!(node = %who.node, run = who.run, "node entered the term");
                        if let Some(way) = state.ways.get_mut(&who) {
                            way.is_inside = true;
                            let _ = way.to.send(Heard::Admitted(who));
                            let _ = way.to.send(Heard::View(version, view.clone()));
                        }
                    }
                    Effect::Fence(who) => {
                        if let Some(way) = state.ways.get_mut(&who) {
                            way.is_inside = false;
                            later.push((who, Some(way.writer)));
                        }
                        // Do this before any node learns of the removal, because they then consult this node instead.
                        if let Some(node) = self.node() {
                            node.coordinator.loses(who);
                        }
                    }
                    Effect::Over(who) => later.push((who, None)),
                }
            }
        }
        self.changed.notify_one();
        if has_admitted && self.has_all_members() {
            // Every node has entered this term, so none is still acting in the previous one.
            self.keep(Keeper::is_alone);
        }
        for (who, writer) in later {
            match writer {
                Some(writer) => {
                    tracing::info!(node = %who.node, run = who.run, "node left the term");
                    tokio::spawn(self.clone().fence(who, writer));
                }
                None => drop(tokio::spawn(self.clone().finish(who))),
            }
        }
    }

    fn has_all_members(&self) -> bool {
        let inside: BTreeSet<NodeId> =
            self.state.lock().ways.iter().filter(|(_, way)| way.is_inside).map(|(who, _)| who.node).collect();
        self.node().is_some_and(|node| node.sites.nodes().iter().all(|member| inside.contains(&member.node)))
    }

    fn node(&self) -> Option<Arc<NodeContext>> {
        self.node.get()?.upgrade()
    }

    /// Returns true if this node's membership has ended, so that the next coordinator handles any remaining work.
    fn is_over(&self) -> bool {
        self.node().is_none_or(|node| node.coordinator.is_over())
    }

    /// Fences a failed node, so that it cannot record any more decisions.
    async fn fence(self: Arc<Self>, who: Incarnation, writer: u64) {
        if let Some(node) = self.node() {
            node.sites.refuse(Lost::Run(who.run)).await;
        }
        while !self.is_over() {
            match self.links.fence(writer).await {
                Ok(()) => return self.step(Input::Fenced(who)),
                Err(_) if self.is_over() => return,
                Err(error) => tracing::warn!(node = %who.node, %error, "could not fence a failed node; retrying"),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Resolves a failed node's prepared transactions and releases its locks.
    async fn finish(self: Arc<Self>, who: Incarnation) {
        if let Some(node) = self.node() {
            node.sites.tell(Lost::Run(who.run), who.node).await;
        }
        while let Some(node) = self.node().filter(|node| !node.coordinator.is_over()) {
            match inherit(&node, who).await {
                Ok(()) => break,
                Err(_) if self.is_over() => return,
                Err(error) => {
                    tracing::warn!(node = %who.node, %error, "could not read the decisions of a failed node; retrying")
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        while self.node().is_some_and(|node| !node.coordinator.is_over() && !node.coordinator.is_settled()) {
            tokio::time::sleep(PAUSE).await;
        }
        self.keep(|keeper| keeper.gone(who));
        self.state.lock().ways.remove(&who);
    }
}

/// Takes over the commit decisions and catalog changes of a failed node, which are final by now.
async fn inherit(node: &NodeContext, who: Incarnation) -> Result<()> {
    let branch = node.home.branch().await?;
    let log = coordinator::decisions(&*branch)?;
    let stored = persist::catalog(&*branch)?;
    if let Some(catalog) = stored.filter(|stored| stored.version > node.catalog.current.load().version) {
        let mut dropped = persist::purges(&*branch)?;
        dropped.retain(|purge| node.catalog.purges.lock().iter().all(|pending| pending.purge != *purge));
        publish::received(node, catalog, dropped.clone());
        node.catalog.broadcast(&node.catalog.current.load_full(), dropped).await;
    }
    node.coordinator.takes_over(who, log);
    Ok(())
}

/// Fires the view manager's timers for as long as the term lasts.
async fn run_timers(lead: Weak<Lead>) {
    loop {
        let Some(this) = lead.upgrade() else { return };
        let at = this.state.lock().manager.wake_at();
        let due = at.map(|at| this.began + Duration::from_millis(at.0));
        let sleeping = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => tokio::time::sleep(SIGN).await,
            }
        };
        tokio::select! {
            () = sleeping => this.step(Input::Tick),
            () = this.changed.notified() => {}
        }
    }
}
