//! A node's end of the conversation with the one that leads the term: it enters, shows that it is there, and hears who else is, and of its locks.
//!
//! Invariant: when the conversation is over, or has brought nothing for as long as the lease, this node's part is over.

use super::locks::Locks;
use super::wire::{self, Heard, Opening, Said};
use super::{Links, Term, over};
use atoll_model::Result;
use atoll_ports::transport::{Conversation, Incoming, Outgoing};
use atoll_protocol::Incarnation;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

/// How often a node shows that it is there: several times in a lease.
const SIGN: Duration = Duration::from_millis(150);

impl Term {
    /// Takes part in a term that another node leads. Returns when all that take part know of this node.
    ///
    /// # Errors
    /// Why not, or not yet.
    pub(crate) async fn enter(links: Arc<dyn Links>) -> Result<Arc<Term>> {
        let epoch = links.epoch();
        let opening = wire::encode(epoch, &Opening::Enter { writer: links.writer() })?;
        let Conversation { outgoing, mut incoming } = links.converse(links.lead(), opening).await?;
        // Until it is admitted, whoever leads takes this conversation for the sign of life.
        let me = loop {
            let message = incoming.next().await.ok_or_else(over)??;
            if let Heard::Admitted(me) = wire::decode(epoch, &message)? {
                break me;
            }
        };
        let (out, said) = mpsc::unbounded_channel();
        let term = Arc::new(Term::new(links, me, Locks::new(out.clone())));
        // What was half done before is not known here.
        term.doubt(None);
        term.clone().attend(outgoing, incoming, out, said);
        // It may act as soon as its first sign is answered.
        while term.check().is_err() {
            if term.is_over() {
                return Err(over());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(term)
    }

    /// The leading node's own part, with its end of a conversation with itself.
    pub(crate) fn leading(links: Arc<dyn Links>, me: Incarnation, own: Conversation) -> Arc<Term> {
        let (out, said) = mpsc::unbounded_channel();
        let term = Arc::new(Term::new(links, me, Locks::new(out.clone())));
        term.clone().attend(own.outgoing, own.incoming, out, said);
        term
    }

    /// Begins the tasks of the conversation, which end it with this node's part.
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
                tracing::info!(epoch, me = %self.me, %error, "this node takes part no more");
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

    /// Takes note of who takes part. Of who does not any more, nothing is taken, and what it has left half done is waited for. That goes for those as well who
    /// were gone before this node came: the runs of a term enter it in their order.
    async fn learn(&self, view: Vec<Incarnation>) -> Result<()> {
        let last = {
            let mut known = self.view.lock();
            if known.iter().any(|who| !view.contains(who)) {
                // Before the view is the new one, which nobody is asked by any more who is gone.
                self.doubt(None);
            }
            let last = known.iter().chain(&view).map(|who| who.run).max();
            known.clone_from(&view);
            last.unwrap_or(0)
        };
        self.links.admit_only(&view, last).await
    }

    /// Shows that this node is there, for as long as that is heard. Whoever leads needs not.
    async fn show(&self, out: &UnboundedSender<Said>) -> Result<()> {
        if self.leads() {
            return std::future::pending().await;
        }
        let first = self.now();
        loop {
            let _ = out.send(Said::Alive(self.now()));
            tokio::time::sleep(SIGN).await;
            // The first answers may take longer.
            if self.now() > first + 2_000_000 {
                self.check()?;
            }
        }
    }

    /// Says goodbye, when nothing of this node's is under way any more.
    pub(crate) async fn leave(&self) {
        self.locks.leaves_all();
        // Whoever leads ends the conversation when everybody knows.
        let _ = tokio::time::timeout(Duration::from_secs(2), self.ended()).await;
    }
}

async fn pass_on(epoch: u64, mut said: UnboundedReceiver<Said>, outgoing: Outgoing) -> Result<()> {
    while let Some(said) = said.recv().await {
        outgoing.send(wire::encode(epoch, &said)?).await?;
    }
    Ok(())
}
