//! A member's end of the stream to the coordinator. The member joins the term, sends heartbeats, and receives lock
//! grants and changes to the *view*, the list of the term's current members.
//!
//! Invariant: this node's membership ends when the stream closes or the lease expires.

use super::locks::ClusterLocks;
use super::wire::{self, CoordinatorMessage, MemberMessage, StreamRequest};
use super::{Links, Term, term_ended};
use atoll_model::Result;
use atoll_ports::transport::{Incoming, Outgoing, RpcStream};
use atoll_protocol::Incarnation;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

/// Interval between heartbeats, which is a fraction of the lease.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);

impl Term {
    /// Joins a term that another node coordinates. Returns when all members have acknowledged this node.
    ///
    /// # Errors
    /// A transport error, or the coordinator's reason for not admitting this node.
    pub(crate) async fn join(links: Arc<dyn Links>) -> Result<Arc<Term>> {
        let epoch = links.epoch();
        let request = wire::encode(epoch, &StreamRequest::Enter { writer: links.writer_id() })?;
        let RpcStream { outgoing, mut incoming } = links.open_stream(links.coordinator_node(), request).await?;
        // Until admission, the coordinator treats the open stream as a heartbeat.
        let me = loop {
            let message = incoming.next().await.ok_or_else(term_ended)??;
            if let CoordinatorMessage::Admitted(me) = wire::decode(epoch, &message)? {
                break me;
            }
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let term = Arc::new(Term::new(links, me, ClusterLocks::new(sender.clone())));
        // This node has no record of commits that were partially applied before it joined, so assume that every
        // participant may have some.
        term.mark_unapplied(None);
        term.clone().spawn_stream_tasks(outgoing, incoming, sender, receiver);
        // The node gets its lease with the response to its first heartbeat.
        while term.check_lease().is_err() {
            if term.has_ended() {
                return Err(term_ended());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(term)
    }

    /// Creates the coordinator's own membership, using one end of a loopback stream.
    pub(crate) fn for_coordinator(links: Arc<dyn Links>, me: Incarnation, stream: RpcStream) -> Arc<Term> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let term = Arc::new(Term::new(links, me, ClusterLocks::new(sender.clone())));
        term.clone().spawn_stream_tasks(stream.outgoing, stream.incoming, sender, receiver);
        term
    }

    /// Spawns the tasks that serve the stream. When one of them ends, so does this node's membership.
    fn spawn_stream_tasks(
        self: Arc<Self>,
        outgoing: Outgoing,
        incoming: Incoming,
        sender: UnboundedSender<MemberMessage>,
        receiver: UnboundedReceiver<MemberMessage>,
    ) {
        let epoch = self.links.epoch();
        tokio::spawn(async move {
            let result = tokio::select! {
                result = forward_messages(epoch, receiver, outgoing) => result,
                result = self.receive_messages(incoming, &sender) => result,
                result = self.send_heartbeats(&sender) => result,
                () = self.ended() => Ok(()),
            };
            if let Err(error) = result {
                tracing::info!(epoch, me = %self.me, %error, "this node has left the term");
            }
            self.end();
        });
    }

    async fn receive_messages(&self, mut incoming: Incoming, sender: &UnboundedSender<MemberMessage>) -> Result<()> {
        while let Some(message) = incoming.next().await {
            match wire::decode(self.links.epoch(), &message?)? {
                CoordinatorMessage::Lock(notification) => self.locks.handle_notice(notification),
                CoordinatorMessage::Lease(sent_at, lease) => self.extend_lease(sent_at, lease),
                CoordinatorMessage::View(version, view) => {
                    self.install_view(view).await?;
                    let _ = sender.send(MemberMessage::AckView(version));
                }
                CoordinatorMessage::Admitted(_) => {}
            }
        }
        Err(term_ended())
    }

    /// Installs a new view. Departed members are fenced at the local sites, and reads wait for their partially applied
    /// commits.
    ///
    /// This also fences incarnations that left before this node joined, because incarnations join a term in numeric
    /// order.
    async fn install_view(&self, view: Vec<Incarnation>) -> Result<()> {
        let max_incarnation = {
            let mut current_view = self.view.lock();
            if current_view.iter().any(|member| !view.contains(member)) {
                // Record this before installing the view, because reads no longer consult departed members afterwards.
                self.mark_unapplied(None);
            }
            let max_incarnation = current_view.iter().chain(&view).map(|member| member.number).max();
            current_view.clone_from(&view);
            max_incarnation.unwrap_or(0)
        };
        self.links.admit_only(&view, max_incarnation).await
    }

    /// Sends heartbeats until the lease expires. The coordinator sends none.
    async fn send_heartbeats(&self, sender: &UnboundedSender<MemberMessage>) -> Result<()> {
        if self.is_coordinator() {
            return std::future::pending().await;
        }
        let started_at = self.now();
        loop {
            let _ = sender.send(MemberMessage::Heartbeat(self.now()));
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            // Skip the lease check for the first two seconds, to allow time for the first lease to arrive.
            if self.now() > started_at + 2_000_000 {
                self.check_lease()?;
            }
        }
    }

    /// Leaves the term cleanly. Call it when this node has no work in progress.
    pub(crate) async fn leave(&self) {
        self.locks.send_leave();
        // The coordinator closes the stream once all members have acknowledged the departure.
        let _ = tokio::time::timeout(Duration::from_secs(2), self.ended()).await;
    }
}

async fn forward_messages(epoch: u64, mut queued: UnboundedReceiver<MemberMessage>, outgoing: Outgoing) -> Result<()> {
    while let Some(queued) = queued.recv().await {
        outgoing.send(wire::encode(epoch, &queued)?).await?;
    }
    Ok(())
}
