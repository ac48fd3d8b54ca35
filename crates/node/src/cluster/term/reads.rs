//! The protocol by which a read across several participants checks other nodes for partially applied commits: commits
//! that are visible at some of those participants but not yet at the others.

use super::lease::RETRY_DELAY;
use super::wire::{self, ReadInstruction, StreamRequest, term_ended};
use super::{NodeRequest, RPC_TIMEOUT, Term};
use atoll_model::{ErrorKind, ParticipantId, Result};
use atoll_ports::transport::{Incoming, Outgoing, RpcStream};
use atoll_ports::work::{self, Position};
use atoll_protocol::Incarnation;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A read's registration on another node. Dropping it lets that node's commits proceed.
pub(crate) struct RemoteWatch {
    pub(crate) incarnation: Incarnation,
    epoch: u64,
    stream: RpcStream,
    /// The position of the response to the latest message.
    answered: Position,
}

impl Term {
    /// Returns true if all other nodes confirm a read that began at `since`. `request` receives the read's age.
    pub(crate) async fn confirm_read(&self, since: Instant, request: impl Fn(Duration) -> NodeRequest) -> bool {
        let checks: Vec<_> =
            self.other_members().into_iter().map(|peer| self.confirm_read_on(peer, since, &request)).collect();
        // Commits that recovery applied for a failed node are not in any ledger.
        !join_all(checks).await.contains(&false) && !self.has_member_left_since(since)
    }

    async fn confirm_read_on(
        &self,
        peer: Incarnation,
        since: Instant,
        request: &impl Fn(Duration) -> NodeRequest,
    ) -> bool {
        // The other node measures the age from when it handles the request, so add a margin for the delay.
        let mut margin = Duration::from_millis(5);
        let deadline = Instant::now() + RPC_TIMEOUT;
        loop {
            let sent_at = Instant::now();
            let max_age = since.elapsed() + margin;
            match self.call::<bool>(peer.node, &request(max_age)).await {
                Ok(true) if since.elapsed() > max_age => margin = 2 * sent_at.elapsed(),
                Ok(consistent) => return consistent,
                // The node is joining the term.
                Err(error) if error.kind() == ErrorKind::CannotConnectNow && sent_at < deadline => {
                    sleep(RETRY_DELAY).await
                }
                Err(_) => return false,
            }
        }
    }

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
        let stream = self.links.open_stream(incarnation.node, opening).await?;
        Ok(RemoteWatch { incarnation, epoch, stream, answered: work::send_request() })
    }
}

impl RemoteWatch {
    /// Returns the node's next instruction. Cancellation is safe.
    ///
    /// # Errors
    /// Fails if the stream to the node is lost.
    pub(crate) async fn next_instruction(&mut self) -> Result<ReadInstruction> {
        let instruction = self.stream.incoming.next().await.ok_or_else(term_ended)??;
        self.answered.reach();
        wire::decode(self.epoch, &instruction)
    }

    /// Reports that the snapshots were taken.
    ///
    /// # Errors
    /// Fails if the stream to the node is lost.
    pub(crate) async fn report_opened(&mut self) -> Result<()> {
        self.answered = work::send_request();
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
