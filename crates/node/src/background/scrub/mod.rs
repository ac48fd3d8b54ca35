//! The scrub: reads all files and compares all replicas on embedded sites at an interval, and repairs what it can.
//!
//! The work is divided into [subjects](Subject), each with its own schedule on the home site. A node scrubs its own
//! files and the groups that it hosts, so the work grows with a node's share of the data, not with the cluster.
//!
//! Invariant: a replica is overwritten only if a majority contradicts it, and no replica that it could be copied from
//! has been found faulty.

mod compare;
mod record;
mod repair;
mod resets;
mod vote;

use super::replicas::ReplicaManager;
use crate::shared::context::NodeContext;
use atoll_model::{Result, clock};
use atoll_ports::scrub::{Damage, StoreFiles};
use record::{Record, Subject};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use record::{list_damage, list_scrubs};
pub(crate) use resets::list_resets;

/// The scrub of one node.
pub(crate) struct Scrub<'a> {
    pub(crate) node: &'a Arc<NodeContext>,
    pub(crate) replicas: &'a ReplicaManager,
    pub(crate) files: &'a dyn StoreFiles,
    pub(crate) interval: Duration,
}

impl Scrub<'_> {
    /// Scrubs this node's subjects that are due. A failure of one does not keep the others waiting.
    pub(crate) async fn run_due(&self) -> Result<()> {
        let subjects = Subject::all(self.node);
        if self.node.role.is_coordinator() {
            record::remove_others(self.node, &subjects).await?;
        }
        let mut result = Ok(());
        for subject in subjects.into_iter().filter(|subject| subject.belongs_to(self.node)) {
            result = result.and(self.run_if_due(subject).await);
        }
        result
    }

    async fn run_if_due(&self, subject: Subject) -> Result<()> {
        let Some(mut record) = Record::read(self.node, subject).await? else {
            return Record::new(clock::now()).write(self.node, subject).await;
        };
        if !record.is_due(self.interval, clock::now()) {
            return Ok(());
        }
        let found = self.run(subject).await?;
        record.finish(found, clock::now());
        record.write(self.node, subject).await
    }

    async fn run(&self, subject: Subject) -> Result<Vec<Damage>> {
        let differences = match subject {
            Subject::Files(_) => return self.files.scrub().await,
            Subject::Group(group) => compare::members(self.node, group).await?,
            Subject::Tables => compare::write_all_replicas(self.node).await?,
        };
        Ok(repair::repair(self.node, self.replicas, &differences).await)
    }
}
