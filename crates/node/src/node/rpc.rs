//! Handles requests from the other nodes of a term.

use super::Node;
use crate::copies;
use crate::persist;
use crate::publish;
use crate::term::wire::{self, Opening};
use crate::term::{Asker, Question, over};
use atoll_macros::dyn_async;
use atoll_model::{CATALOG_FORMAT, Catalog, NodeId, Result};
use atoll_ports::cluster::{ClusterViews as _, Maintenance as _, RebalanceOrder, SequenceAllocator as _};
use atoll_ports::transport::{Answerer, Conversation};
use bytes::Bytes;

#[dyn_async]
impl Answerer for Node {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        let node = &self.context;
        let term = node.role.term.as_ref().ok_or_else(over)?;
        let epoch = term.links().epoch();
        match wire::decode(epoch, &question)? {
            Question::Catalog { stored, dropped } => {
                let catalog = persist::decode::<Catalog>("catalog", CATALOG_FORMAT, &stored)?;
                publish::received(node, catalog, dropped);
                wire::encode(epoch, &())
            }
            Question::Purged(done) => {
                node.catalog.forget_purged(&done);
                wire::encode(epoch, &())
            }
            Question::Overdue(participants) => {
                term.doubt(Some(&participants));
                wire::encode(epoch, &())
            }
            Question::Fits { others, new, of_late } => {
                wire::encode(epoch, &node.coordinator.fits_of_late(&others, &[new], of_late))
            }
            Question::FitTogether { participants, of_late } => {
                wire::encode(epoch, &node.coordinator.fits_of_late(&participants, &participants, of_late))
            }
            Question::InUse => wire::encode(epoch, &node.active.oldest_catalog(node.catalog.current.load().version)),
            Question::SetAside(site) => wire::encode(epoch, &self.admin.set_aside(site).await?),
            Question::HeldUp(fragment, site) => {
                let failure =
                    self.splits.given_up(fragment).or_else(|| copies::held_up(&self.replicas, (fragment, site)));
                wire::encode(epoch, &failure)
            }
            Question::Repair(repair) => wire::encode(epoch, &self.admin.repair(repair).await?),
            Question::Moves => wire::encode(epoch, &self.views.local_moves()),
            Question::Rebalance { leaving, remove, wait } => {
                wire::encode(epoch, &self.admin.rebalance(RebalanceOrder { leaving, remove, wait }).await?)
            }
            Question::Transactions => wire::encode(epoch, &self.views.own_transactions()),
            Question::Waits => wire::encode(epoch, &node.deadlocks().own_waits()),
            Question::Shares => wire::encode(epoch, &node.deadlocks().own_shares()),
            Question::Ended => wire::encode(epoch, &node.coordinator.ended()),
            Question::Stamps => wire::encode(epoch, &node.coordinator.stamps()),
            Question::Resolve(name, commit) => wire::encode(epoch, &self.admin.resolve(&name, commit).await?),
            Question::Next(sequence, count) => wire::encode(epoch, &self.sequences.next_values(sequence, count).await?),
            Question::Set(sequence, value, called) => {
                wire::encode(epoch, &self.sequences.set_sequence(sequence, value, called).await?)
            }
            Question::TakeAdvisory(who, lock) => wire::encode(epoch, &self.advisory.take_advisory_of(who, lock)?),
            Question::GiveAdvisory(who, locks) => {
                self.advisory.advisory.give(who, &locks);
                wire::encode(epoch, &())
            }
            Question::Loads(tables) => wire::encode(epoch, &node.meters.read(tables.as_deref())),
            Question::ResetLoads => {
                node.meters.reset();
                wire::encode(epoch, &())
            }
            Question::Groups => wire::encode(epoch, &self.views.groups().await),
            Question::Elect(group, policy) => wire::encode(epoch, &self.admin.elect(&group, policy.as_deref()).await?),
            Question::Position(sequence) => wire::encode(epoch, &self.sequences.sequence_position(sequence).await?),
        }
        .inspect_err(|error| tracing::debug!(node = %from, %error, "could not handle a request from another node"))
    }

    async fn converse(&self, from: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        let node = &self.context;
        let term = node.role.term.as_ref().ok_or_else(over)?;
        let serving = async {
            match wire::decode(term.links().epoch(), &opening)? {
                Opening::Enter { writer } => match &self.lead {
                    Some(lead) => lead.admit(node, from, writer, conversation).await,
                    None => Err(over()),
                },
                Opening::Read(participants) => {
                    node.coordinator.read_for(participants, Asker::new(term.links().epoch(), conversation)).await
                }
            }
        };
        tokio::select! {
            served = serving => served,
            () = term.ended() => Err(over()),
        }
    }
}
