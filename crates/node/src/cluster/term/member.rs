//! A member's end of the stream to the coordinator. The member joins the term, sends heartbeats, and receives lock
//! grants and changes to the *view*, the list of the term's current members.
//!
//! The member opens a new stream when the old one fails or the coordinator changes.
//!
//! Invariant: once a member has reported its locks on a new stream, it accepts no message from an earlier one.

use super::lease::RETRY_DELAY;
use super::lock_cache::ClusterLocks;
use super::wire::{self, CoordinatorMessage, MemberMessage, Resumption, StreamRequest, term_ended};
use super::{ElectedCoordinator, Links, Term};
use crate::audit;
use atoll_model::{Result, probes};
use atoll_ports::task;
use atoll_ports::ticks;
use atoll_ports::transport::{Incoming, Outgoing, RpcHandler, RpcStream};
use atoll_protocol::Incarnation;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// Interval between heartbeats, which is a fraction of the silence after which a member is removed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);

/// The number of consecutive failed streams, about five seconds' worth, after which a member leaves the term.
const MAX_FAILURES: u32 = 250;

/// A stream to a coordinator, and the messages to send on it.
type Connection = (RpcStream, UnboundedReceiver<MemberMessage>);

/// Drop guard that leaves the term if the node fails to open or is cancelled, so that peers do not wait for a node that
/// never started.
pub(crate) struct TermEntry {
    pub(crate) term: Arc<Term>,
    is_complete: bool,
}

impl TermEntry {
    /// Keeps the membership. `handler` is the node that has opened.
    pub(crate) fn complete(mut self, handler: Weak<dyn RpcHandler>) {
        self.term.local_handler.get_or_init(|| handler);
        self.term.opened_at.get_or_init(Instant::now);
        self.is_complete = true;
    }
}

impl Drop for TermEntry {
    fn drop(&mut self) {
        if !self.is_complete {
            self.term.end();
        }
    }
}

/// Joins a term that another node coordinates. Returns when all members have acknowledged this node.
///
/// # Errors
/// A transport error, or the coordinator's reason for not admitting this node.
pub(crate) async fn join(links: Arc<dyn Links>) -> Result<TermEntry> {
    let epoch = links.epoch();
    let coordinator = links.coordinator();
    let request = wire::encode(epoch, &StreamRequest::Enter { writer: links.writer_id() })?;
    let mut stream = links.open_stream(coordinator.node, request).await?;
    // Until admission, the coordinator treats the open stream as a heartbeat.
    let me = loop {
        let message = stream.incoming.next().await.ok_or_else(term_ended)??;
        if let CoordinatorMessage::Admitted(me) = wire::decode(epoch, &message)? {
            break me;
        }
    };
    let (first_view, installed) = oneshot::channel();
    let entry = start(links, me, coordinator, stream, Some(first_view));
    // This node has no record of commits that were partially applied before it joined, so assume that every participant
    // may have some.
    entry.term.mark_unapplied(None);
    installed.await.map_err(|_| term_ended())?;
    while !entry.term.lease.is_valid() {
        if entry.term.has_ended() {
            return Err(term_ended());
        }
        sleep(Duration::from_millis(1)).await;
    }
    Ok(entry)
}

/// Begins a term with this node as its coordinator and only member. Also returns the coordinator's end of the stream.
pub(crate) fn begin(links: Arc<dyn Links>, me: Incarnation) -> (TermEntry, RpcStream) {
    let coordinator = ElectedCoordinator { node: me.node, epoch: links.epoch(), is_failover: false };
    let (stream, coordinator_end) = RpcStream::pair();
    let entry = start(links, me, coordinator, stream, None);
    entry.term.view.send_modify(|view| view.update(vec![me]));
    entry.term.role.activate(coordinator.epoch, me.number);
    (entry, coordinator_end)
}

/// Spawns the task that maintains the membership.
fn start(
    links: Arc<dyn Links>,
    me: Incarnation,
    coordinator: ElectedCoordinator,
    stream: RpcStream,
    first_view: Option<oneshot::Sender<()>>,
) -> TermEntry {
    let (sender, queue) = mpsc::unbounded_channel();
    let term = Arc::new(Term::new(links, me, coordinator.epoch, ClusterLocks::new(sender)));
    let entry = TermEntry { term: term.clone(), is_complete: false };
    let mut member = Member { term: term.clone(), coordinator, attempt: 0, failures: 0, first_view };
    task::spawn(async move {
        let cause = tokio::select! {
            biased;
            () = term.ended() => return,
            () = member.follow_coordinators((stream, queue)) => "it has no connection to a coordinator",
            () = term.lease.wait_until_lost() => "it was fenced or its lease expired",
        };
        probes::rare("terms: a member has lost its lease or its coordinator");
        tracing::info!(epoch = term.links.epoch(), %me, cause, "this node has left the term");
        term.end();
    });
    entry
}

struct Member {
    term: Arc<Term>,
    coordinator: ElectedCoordinator,
    /// The number of streams that were opened after the first.
    attempt: u64,
    /// The number of streams that have failed since the last view was received.
    failures: u32,
    /// Notified when the first view is installed.
    first_view: Option<oneshot::Sender<()>>,
}

impl Member {
    /// Follows successive coordinators until the membership ends.
    async fn follow_coordinators(&mut self, first: Connection) {
        let links = self.term.links.clone();
        let mut connection = Some(first);
        loop {
            let epoch = self.coordinator.epoch;
            tokio::select! {
                biased;
                () = links.wait_until_replaced(epoch) => {}
                () = self.stay_connected(connection.take()) => return,
            }
            self.coordinator = links.coordinator();
            self.term.role.follow(self.coordinator.epoch).await;
        }
    }

    async fn stay_connected(&mut self, mut connection: Option<Connection>) {
        loop {
            if let Err(error) = self.serve(connection.take()).await {
                tracing::debug!(node = %self.coordinator.node, %error, "no connection to the coordinator");
            }
            self.failures += 1;
            if self.term.links.is_fenced() || self.failures > MAX_FAILURES {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Opens a new stream, and repeats on it the state that earlier messages have conveyed.
    async fn resume(&mut self) -> Result<Connection> {
        probes::rare("terms: a member reconnects to a coordinator");
        self.attempt += 1;
        let term = &self.term;
        let ElectedCoordinator { node, epoch, .. } = self.coordinator;
        let (sender, queue) = mpsc::unbounded_channel();
        let locks = term.locks.reconnect(sender);
        if term.is_leaving.load(Ordering::SeqCst) {
            term.locks.send(MemberMessage::Leaving);
        }
        if term.lease.is_surrendered() {
            term.locks.send(MemberMessage::Leave);
        }
        let resumption = Resumption { member: term.me, coordinator_epoch: epoch, attempt: self.attempt, locks };
        let request = wire::encode(term.links.epoch(), &StreamRequest::Resume(resumption))?;
        if node != term.me.node {
            return Ok((term.links.open_stream(node, request).await?, queue));
        }
        let handler = term.local_handler()?;
        let (stream, coordinator_end) = RpcStream::pair();
        task::spawn(async move { handler.handle_stream(node, request, coordinator_end).await });
        Ok((stream, queue))
    }

    /// Serves the given stream, or else a new one, until it fails.
    async fn serve(&mut self, connection: Option<Connection>) -> Result<()> {
        let (RpcStream { outgoing, incoming }, queue) = match connection {
            Some(connection) => connection,
            None => self.resume().await?,
        };
        let term = self.term.clone();
        let is_remote = self.coordinator.node != term.me.node;
        tokio::select! {
            result = forward_messages(term.links.epoch(), queue, outgoing) => result,
            result = self.receive_messages(incoming) => result,
            () = send_heartbeats(&term), if is_remote => Ok(()),
        }
    }

    async fn receive_messages(&mut self, mut incoming: Incoming) -> Result<()> {
        let term = &self.term;
        while let Some(message) = incoming.next().await {
            match wire::decode(term.links.epoch(), &message?)? {
                CoordinatorMessage::Lock(notification) => term.handle_lock_notice(notification),
                CoordinatorMessage::View(version, members) => {
                    install_view(term, members).await?;
                    self.failures = 0;
                    term.locks.send(MemberMessage::AckView(version));
                    if let Some(first_view) = self.first_view.take() {
                        let _ = first_view.send(());
                    }
                }
                CoordinatorMessage::Leaving(mut members) => term.view.send_modify(|view| {
                    members.retain(|member| !view.leaving.contains(member));
                    view.leaving.extend(members);
                }),
                CoordinatorMessage::Admitted(_) | CoordinatorMessage::RetiredLease => {}
            }
        }
        Err(term_ended())
    }
}

/// Installs a new view. Departed members are fenced at the local sites, and reads wait for their partially applied
/// commits.
///
/// This also fences incarnations that left before this node joined, because incarnations join a term in numeric order.
async fn install_view(term: &Term, members: Vec<Incarnation>) -> Result<()> {
    term.view.send_modify(|view| {
        for departed in view.members.iter().filter(|member| !members.contains(member)) {
            audit::report(|audit| audit.record_departure(*departed));
        }
        if view.members.iter().any(|member| !members.contains(member)) {
            // Record this before installing the view, because reads no longer consult departed members afterwards.
            term.mark_unapplied(None);
        }
        view.update(members);
    });
    let view = term.view.borrow().clone();
    term.record_join_times(&view.members);
    term.links.admit_only(&view.members, view.last_number).await
}

async fn send_heartbeats(term: &Term) {
    loop {
        term.locks.send(MemberMessage::Heartbeat(0));
        ticks::pause(HEARTBEAT_INTERVAL).await;
    }
}

async fn forward_messages(epoch: u64, mut queued: UnboundedReceiver<MemberMessage>, outgoing: Outgoing) -> Result<()> {
    while let Some(queued) = queued.recv().await {
        outgoing.send(wire::encode(epoch, &queued)?).await?;
    }
    Ok(())
}
