//! Implements `Links` between the nodes of one term, using the cluster's transport and consensus state.

use std::sync::Arc;
use std::time::Duration;

use atoll_adapters::site::remote::Runs;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_node::Links;
use atoll_peers::coordinator::Role;
use atoll_ports::transport::{Conversation, Failure, Service};
use atoll_protocol::Incarnation;
use bytes::Bytes;

use super::term::Terms;

/// This node's connections to the other nodes in a term.
pub struct TermLinks {
    pub(super) here: Arc<Terms>,
    pub(super) lead: NodeId,
    pub(super) epoch: u64,
    /// The writer ID under which this node commits to the consensus state. It changes each time the node joins a term.
    pub(super) writer: u64,
}

impl TermLinks {
    fn address(&self, node: NodeId) -> Result<String> {
        let unknown = || Error::new(ErrorKind::SiteUnavailable, format!("node {node} is not a member of the cluster"));
        self.here.consensus.address(node).ok_or_else(unknown)
    }
}

#[dyn_async]
impl Links for TermLinks {
    fn me(&self) -> NodeId {
        self.here.me
    }

    fn lead(&self) -> NodeId {
        self.lead
    }

    fn epoch(&self) -> u64 {
        self.epoch
    }

    async fn ask(&self, node: NodeId, question: Bytes, within: Duration) -> Result<Bytes> {
        let asked = self.here.transport.ask(&self.address(node)?, Service::Transactions, question, within).await;
        asked.map_err(Failure::error)
    }

    async fn converse(&self, node: NodeId, opening: Bytes) -> Result<Conversation> {
        let begun = self.here.transport.converse(&self.address(node)?, Service::Transactions, opening).await;
        begun.map_err(Failure::error)
    }

    fn tenure(&self) -> Duration {
        match self.here.coordination.holds() {
            Some(epoch) if epoch == self.epoch => self.here.coordination.tenure(),
            _ => Duration::ZERO,
        }
    }

    fn grace(&self) -> Duration {
        self.here.coordination.grace()
    }

    async fn outlived(&self) {
        let mut role = self.here.coordination.role();
        let is_later = |role: &Role| match *role {
            Role::Coordinator { epoch } | Role::Follows { epoch, .. } => epoch > self.epoch,
            Role::Vacant => false,
        };
        if role.wait_for(is_later).await.is_err() {
            // The process is shutting down.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(self.here.coordination.grace()).await;
    }

    async fn caught_up(&self) -> Result<()> {
        self.here.consensus.caught_up().await
    }

    fn writer(&self) -> u64 {
        self.writer
    }

    async fn timestamp(&self) -> Result<Timestamp> {
        self.here.timestamps.next().await
    }

    async fn fence(&self, writer: u64) -> Result<()> {
        self.here.consensus.fence(self.epoch, writer).await
    }

    async fn admit_only(&self, runs: &[Incarnation], up_to: u32) -> Result<()> {
        let runs = Runs::new(up_to, runs.iter().map(|who| who.run));
        self.here.group_sites.learn(&runs, self.epoch).await?;
        self.here.sites.learn(&runs, self.epoch).await
    }

    async fn add(&self, address: &str) -> Result<()> {
        self.here.take_in(address).await
    }

    async fn remove(&self, node: NodeId) -> Result<()> {
        self.here.consensus.remove(node).await
    }
}
