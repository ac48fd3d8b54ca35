//! What other nodes say of a read over several participants: whether commits of theirs were half done meanwhile.

use super::wire::{self, Opening, Turn};
use super::{Term, over};
use atoll_model::{ParticipantId, Result};
use atoll_ports::transport::{Conversation, Incoming, Outgoing};
use atoll_protocol::Incarnation;

/// Another node's part in a read. Dropping it lets that node's commits go on.
pub(crate) struct Elsewhere {
    pub(crate) who: Incarnation,
    epoch: u64,
    conversation: Conversation,
}

impl Term {
    /// Has another node look after a read.
    ///
    /// # Errors
    /// Those of the way.
    pub(crate) async fn read_at(&self, who: Incarnation, participants: &[ParticipantId]) -> Result<Elsewhere> {
        let epoch = self.links.epoch();
        let opening = wire::encode(epoch, &Opening::Read(participants.to_vec()))?;
        Ok(Elsewhere { who, epoch, conversation: self.links.converse(who.node, opening).await? })
    }
}

impl Elsewhere {
    /// What the node says next. Whoever gives up waiting loses nothing.
    ///
    /// # Errors
    /// It is lost.
    pub(crate) async fn turn(&mut self) -> Result<Turn> {
        wire::decode(self.epoch, &self.conversation.incoming.next().await.ok_or_else(over)??)
    }

    /// Tells it that the snapshots are taken.
    ///
    /// # Errors
    /// It is lost.
    pub(crate) async fn opened(&self) -> Result<()> {
        self.conversation.outgoing.send(wire::encode(self.epoch, &())?).await
    }
}

/// The other end: a read of another node's.
pub(crate) struct Asker {
    epoch: u64,
    outgoing: Outgoing,
    incoming: Incoming,
}

impl Asker {
    pub(crate) fn new(epoch: u64, Conversation { outgoing, incoming }: Conversation) -> Asker {
        Asker { epoch, outgoing, incoming }
    }

    /// Says what the reader may do.
    ///
    /// # Errors
    /// It is gone.
    pub(crate) async fn tell(&self, turn: &Turn) -> Result<()> {
        self.outgoing.send(wire::encode(self.epoch, turn)?).await
    }

    /// Waits until its snapshots are taken.
    ///
    /// # Errors
    /// It is gone.
    pub(crate) async fn has_opened(&mut self) -> Result<()> {
        wire::decode(self.epoch, &self.incoming.next().await.ok_or_else(over)??)
    }
}
