//! What a node answers to others of its term.

use super::wire::{self, Opening, Question};
use super::{Asker, over};
use crate::copies;
use crate::node::Node;
use crate::persist;
use atoll_macros::dyn_async;
use atoll_model::{CATALOG_FORMAT, Catalog, NodeId, Result};
use atoll_ports::cluster::{Cluster as _, RebalanceOrder};
use atoll_ports::transport::{Answerer, Conversation};
use bytes::Bytes;

#[dyn_async]
impl Answerer for Node {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        let term = self.term.as_ref().ok_or_else(over)?;
        let epoch = term.links().epoch();
        match wire::decode(epoch, &question)? {
            Question::Catalog { stored, dropped } => {
                let catalog = persist::decode::<Catalog>("catalog", CATALOG_FORMAT, &stored)?;
                self.follow(catalog, dropped);
                wire::encode(epoch, &())
            }
            Question::Purged(done) => {
                self.forget_purged(&done);
                wire::encode(epoch, &())
            }
            Question::Overdue(participants) => {
                term.doubt(Some(&participants));
                wire::encode(epoch, &())
            }
            Question::Fits { others, new, of_late } => {
                wire::encode(epoch, &self.coordinator.fits_of_late(&others, &[new], of_late))
            }
            Question::FitTogether { participants, of_late } => {
                wire::encode(epoch, &self.coordinator.fits_of_late(&participants, &participants, of_late))
            }
            Question::InUse => wire::encode(epoch, &self.oldest_catalog()),
            Question::SetAside(site) => wire::encode(epoch, &self.set_aside(site).await?),
            Question::HeldUp(fragment, site) => wire::encode(epoch, &copies::held_up(self, (fragment, site))),
            Question::Repair(repair) => wire::encode(epoch, &self.repair(repair).await?),
            Question::Moves => wire::encode(epoch, &copies::moves(self)),
            Question::Rebalance { leaving, remove, wait } => {
                wire::encode(epoch, &self.rebalance(RebalanceOrder { leaving, remove, wait }).await?)
            }
            Question::Transactions => wire::encode(epoch, &self.own_transactions()),
            Question::Waits => wire::encode(epoch, &self.own_waits()),
            Question::Shares => wire::encode(epoch, &self.own_shares()),
            Question::Ended => wire::encode(epoch, &self.coordinator.ended()),
            Question::Stamps => wire::encode(epoch, &self.coordinator.stamps()),
            Question::Resolve(name, commit) => wire::encode(epoch, &self.resolve(&name, commit).await?),
            Question::Next(sequence, count) => wire::encode(epoch, &self.next_values(sequence, count).await?),
            Question::Set(sequence, value, called) => {
                wire::encode(epoch, &self.set_sequence(sequence, value, called).await?)
            }
            Question::TakeAdvisory(who, lock) => wire::encode(epoch, &self.take_advisory_of(who, lock)?),
            Question::GiveAdvisory(who, locks) => {
                self.advisory.give(who, &locks);
                wire::encode(epoch, &())
            }
            Question::Loads(tables) => wire::encode(epoch, &self.splits.meters.read(tables.as_deref())),
            Question::ResetLoads => {
                self.splits.meters.reset();
                wire::encode(epoch, &())
            }
            Question::Groups => wire::encode(epoch, &self.groups().await),
            Question::Elect(group, policy) => wire::encode(epoch, &self.elect(&group, policy.as_deref()).await?),
            Question::Position(sequence) => wire::encode(epoch, &self.sequence_position(sequence).await?),
        }
        .inspect_err(|error| tracing::debug!(node = %from, %error, "a question of another node"))
    }

    async fn converse(&self, from: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        let term = self.term.as_ref().ok_or_else(over)?;
        let serving = async {
            match wire::decode(term.links().epoch(), &opening)? {
                Opening::Enter { writer } => match &self.lead {
                    Some(lead) => lead.admit(self, from, writer, conversation).await,
                    None => Err(over()),
                },
                Opening::Read(participants) => {
                    self.coordinator.read_for(participants, Asker::new(term.links().epoch(), conversation)).await
                }
            }
        };
        tokio::select! {
            served = serving => served,
            () = term.ended() => Err(over()),
        }
    }
}
