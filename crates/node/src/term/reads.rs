//! The protocol by which a read across several participants checks other nodes for partially applied commits: commits
//! that are visible at some of those participants but not yet at the others.

use super::wire::{self, ReadInstruction, StreamRequest};
use super::{Term, term_ended};
use atoll_model::{ParticipantId, Result};
use atoll_ports::transport::{Incoming, Outgoing, RpcStream};
use atoll_protocol::Incarnation;

/// A read's registration on another node. Dropping it lets that node's commits proceed.
pub(crate) struct RemoteWatch {
    pub(crate) incarnation: Incarnation,
    epoch: u64,
    stream: RpcStream,
}

impl Term {
    /// Registers a read on another node.
    ///
    /// # Errors
    /// A transport error.
    pub(crate) async fn watch_commits_on(
        &self,
        incarnation: Incarnation,
        participants: &[ParticipantId],
    ) -> Result<RemoteWatch> {
        let epoch = self.links.epoch();
        let opening = wire::encode(epoch, &StreamRequest::Read(participants.to_vec()))?;
        Ok(RemoteWatch { incarnation, epoch, stream: self.links.open_stream(incarnation.node, opening).await? })
    }
}

impl RemoteWatch {
    /// Returns the node's next instruction. Cancellation is safe.
    ///
    /// # Errors
    /// Fails if the stream to the node is lost.
    pub(crate) async fn next_instruction(&mut self) -> Result<ReadInstruction> {
        wire::decode(self.epoch, &self.stream.incoming.next().await.ok_or_else(term_ended)??)
    }

    /// Reports that the snapshots were taken.
    ///
    /// # Errors
    /// Fails if the stream to the node is lost.
    pub(crate) async fn report_opened(&self) -> Result<()> {
        self.stream.outgoing.send(wire::encode(self.epoch, &())?).await
    }
}

/// The serving end of a read registered by another node.
pub(crate) struct RemoteReader {
    epoch: u64,
    outgoing: Outgoing,
    incoming: Incoming,
}

impl RemoteReader {
    pub(crate) fn new(epoch: u64, RpcStream { outgoing, incoming }: RpcStream) -> RemoteReader {
        RemoteReader { epoch, outgoing, incoming }
    }

    /// Sends an instruction to the reader.
    ///
    /// # Errors
    /// Fails if the reader has disconnected.
    pub(crate) async fn send(&self, instruction: &ReadInstruction) -> Result<()> {
        self.outgoing.send(wire::encode(self.epoch, instruction)?).await
    }

    /// Waits until the reader has taken its snapshots.
    ///
    /// # Errors
    /// Fails if the reader has disconnected.
    pub(crate) async fn wait_until_opened(&mut self) -> Result<()> {
        wire::decode(self.epoch, &self.incoming.next().await.ok_or_else(term_ended)??)
    }
}
