//! A member's end of the stream to the coordinator. It enters the term, sends heartbeats, and receives view changes and
//! lock grants.
//!
//! Invariant: this node's membership ends when the stream closes or the lease expires.

use super::locks::Locks;
use super::wire::{self, Heard, Opening, Said};
use super::{Links, Term, over};
use atoll_model::Result;
use atoll_ports::transport::{Conversation, Incoming, Outgoing};
use atoll_protocol::Incarnation;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

/// Interval between heartbeats, which is a fraction of the lease.
const SIGN: Duration = Duration::from_millis(150);

impl Term {
    /// Enters a term that another node coordinates. Returns when all members have acknowledged this node.
    ///
    /// # Errors
    /// A transport error, or the coordinator's reason for not admitting this node.
    pub(crate) async fn enter(links: Arc<dyn Links>) -> Result<Arc<Term>> {
        let epoch = links.epoch();
        let opening = wire::encode(epoch, &Opening::Enter { writer: links.writer() })?;
        let Conversation { outgoing, mut incoming } = links.converse(links.lead(), opening).await?;
        // Until admission, the coordinator treats the open stream as a heartbeat.
        let me = loop {
            let message = incoming.next().await.ok_or_else(over)??;
            if let Heard::Admitted(me) = wire::decode(epoch, &message)? {
                break me;
            }
        };
        let (out, said) = mpsc::unbounded_channel();
        let term = Arc::new(Term::new(links, me, Locks::new(out.clone())));
        // This node has no record of earlier partially applied commits.
        term.doubt(None);
        term.clone().attend(outgoing, incoming, out, said);
        // The node gets its lease with the response to its first heartbeat.
        while term.check().is_err() {
            if term.is_over() {
                return Err(over());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(term)
    }

    /// Creates the coordinator's own membership, using one end of a loopback stream.
    pub(crate) fn leading(links: Arc<dyn Links>, me: Incarnation, own: Conversation) -> Arc<Term> {
        let (out, said) = mpsc::unbounded_channel();
        let term = Arc::new(Term::new(links, me, Locks::new(out.clone())));
        term.clone().attend(own.outgoing, own.incoming, out, said);
        term
    }

    /// Spawns the tasks that serve the stream. When one of them ends, so does this node's membership.
    fn attend(
        self: Arc<Self>,
        outgoing: Outgoing,
        incoming: Incoming,
        out: UnboundedSender<Said>,
        said: UnboundedReceiver<Said>,
    ) {
        let epoch = self.links.epoch();
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = pass_on(epoch, said, outgoing) => ended,
                ended = self.listen(incoming, &out) => ended,
                ended = self.show(&out) => ended,
                () = self.ended() => Ok(()),
            };
            if let Err(error) = ended {
                tracing::info!(epoch, me = %self.me, %error, "this node has left the term");
            }
            self.end();
        });
    }

    async fn listen(&self, mut incoming: Incoming, out: &UnboundedSender<Said>) -> Result<()> {
        while let Some(message) = incoming.next().await {
            match wire::decode(self.links.epoch(), &message?)? {
                Heard::Lock(told) => self.locks.hears(told),
                Heard::Lease(sign, lease) => self.extend(sign, lease),
                Heard::View(version, view) => {
                    self.learn(view).await?;
                    let _ = out.send(Said::Knows(version));
                }
                Heard::Admitted(_) => {}
            }
        }
        Err(over())
    }

    /// Installs a new view. Departed members are fenced at the local sites, and reads wait for their partially applied
    /// commits.
    ///
    /// This also fences incarnations that left before this node entered, because incarnations enter a term in numeric
    /// order.
    async fn learn(&self, view: Vec<Incarnation>) -> Result<()> {
        let last = {
            let mut known = self.view.lock();
            if known.iter().any(|who| !view.contains(who)) {
                // Do this before installing the view, after which departed members are no longer consulted.
                self.doubt(None);
            }
            let last = known.iter().chain(&view).map(|who| who.run).max();
            known.clone_from(&view);
            last.unwrap_or(0)
        };
        self.links.admit_only(&view, last).await
    }

    /// Sends heartbeats until the lease expires. The coordinator sends none.
    async fn show(&self, out: &UnboundedSender<Said>) -> Result<()> {
        if self.leads() {
            return std::future::pending().await;
        }
        let first = self.now();
        loop {
            let _ = out.send(Said::Alive(self.now()));
            tokio::time::sleep(SIGN).await;
            // Allow extra time for the first responses.
            if self.now() > first + 2_000_000 {
                self.check()?;
            }
        }
    }

    /// Leaves the term cleanly. Call it when this node has no work in progress.
    pub(crate) async fn leave(&self) {
        self.locks.leaves_all();
        // The coordinator closes the stream once all members have acknowledged the departure.
        let _ = tokio::time::timeout(Duration::from_secs(2), self.ended()).await;
    }
}

async fn pass_on(epoch: u64, mut said: UnboundedReceiver<Said>, outgoing: Outgoing) -> Result<()> {
    while let Some(said) = said.recv().await {
        outgoing.send(wire::encode(epoch, &said)?).await?;
    }
    Ok(())
}
