//! The protocol by which a read across participants checks other nodes for partially applied commits.

use super::wire::{self, Opening, Turn};
use super::{Term, over};
use atoll_model::{ParticipantId, Result};
use atoll_ports::transport::{Conversation, Incoming, Outgoing};
use atoll_protocol::Incarnation;

/// A read's registration on another node. Dropping it lets that node's commits proceed.
pub(crate) struct Elsewhere {
    pub(crate) who: Incarnation,
    epoch: u64,
    conversation: Conversation,
}

impl Term {
    /// Registers a read on another node.
    ///
    /// # Errors
    /// A transport error.
    pub(crate) async fn read_at(&self, who: Incarnation, participants: &[ParticipantId]) -> Result<Elsewhere> {
        let epoch = self.links.epoch();
        let opening = wire::encode(epoch, &Opening::Read(participants.to_vec()))?;
        Ok(Elsewhere { who, epoch, conversation: self.links.converse(who.node, opening).await? })
    }
}

impl Elsewhere {
    /// Returns the node's next instruction. Cancellation is safe.
    ///
    /// # Errors
    /// Fails if the stream to the node is lost.
    pub(crate) async fn turn(&mut self) -> Result<Turn> {
        wire::decode(self.epoch, &self.conversation.incoming.next().await.ok_or_else(over)??)
    }

    /// Reports that the snapshots were taken.
    ///
    /// # Errors
    /// Fails if the stream to the node is lost.
    pub(crate) async fn opened(&self) -> Result<()> {
        self.conversation.outgoing.send(wire::encode(self.epoch, &())?).await
    }
}

/// The serving end of a read registered by another node.
pub(crate) struct Asker {
    epoch: u64,
    outgoing: Outgoing,
    incoming: Incoming,
}

impl Asker {
    pub(crate) fn new(epoch: u64, Conversation { outgoing, incoming }: Conversation) -> Asker {
        Asker { epoch, outgoing, incoming }
    }

    /// Sends an instruction to the reader.
    ///
    /// # Errors
    /// Fails if the reader has disconnected.
    pub(crate) async fn tell(&self, turn: &Turn) -> Result<()> {
        self.outgoing.send(wire::encode(self.epoch, turn)?).await
    }

    /// Waits until the reader has taken its snapshots.
    ///
    /// # Errors
    /// Fails if the reader has disconnected.
    pub(crate) async fn has_opened(&mut self) -> Result<()> {
        wire::decode(self.epoch, &self.incoming.next().await.ok_or_else(over)??)
    }
}
