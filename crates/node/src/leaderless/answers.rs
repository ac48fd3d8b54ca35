//! Handles other nodes' requests about local replicas.

use super::Replicator;
use super::wire::{Question, decode, encode};
use crate::time::wall_clock;
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_ports::transport::{Answerer, Conversation};
use bytes::Bytes;

#[dyn_async]
impl Answerer for Replicator {
    async fn answer(&self, _: NodeId, question: Bytes) -> Result<Bytes> {
        let layout = self.layout.load_full();
        match decode(&question)? {
            Question::Tell(standings) => {
                self.hear(standings);
                encode(&wall_clock())
            }
            Question::Standing(copy) => {
                layout.local(copy)?;
                // This request follows every commit that another node makes on this replica.
                self.wrote();
                encode(&self.standing_of(copy).await?)
            }
            Question::Reach(reach) => {
                layout.local(reach.copy)?;
                encode(&self.reach(reach).await?)
            }
            Question::Copies => encode(&self.own_copies(&layout)),
            Question::Losses(table, site, skip) => encode(&self.own_losses(&layout, table, site, skip)?),
            Question::Salvage(copy, stale) => encode(&self.salvage(copy, stale).await?),
            Question::Invalidate(copy) => {
                layout.local(copy)?;
                encode(&self.invalidate(copy).await?)
            }
            Question::Requests(copy, after) => {
                layout.local(copy)?;
                encode(&self.requests(copy, after).await?)
            }
            Question::InheritRequests(copy, heir, records) => {
                layout.local(copy)?;
                encode(&self.inherit_requests(copy, heir, records).await?)
            }
        }
    }

    async fn converse(&self, _: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        self.serve(decode(&opening)?, &conversation.outgoing).await
    }
}
