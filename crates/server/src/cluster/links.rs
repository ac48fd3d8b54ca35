//! Implements `Links` between the nodes of one term, using the cluster's transport and consensus state.

use std::sync::Arc;
use std::time::Duration;

use atoll_adapters::site::remote::Incarnations;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_node::Links;
use atoll_peers::coordinator::Role;
use atoll_ports::transport::{RpcError, RpcStream, Service};
use atoll_protocol::Incarnation;
use bytes::Bytes;

use super::term::TermManager;

/// This node's connections to the other nodes in a term.
pub struct TermLinks {
    pub(super) terms: Arc<TermManager>,
    pub(super) coordinator: NodeId,
    pub(super) epoch: u64,
    /// The writer ID under which this node commits to the consensus state. It changes each time the node joins a term.
    pub(super) writer: u64,
}

impl TermLinks {
    fn address(&self, node: NodeId) -> Result<String> {
        let unknown = || Error::new(ErrorKind::SiteUnavailable, format!("node {node} is not a member of the cluster"));
        self.terms.consensus.address(node).ok_or_else(unknown)
    }
}

#[dyn_async]
impl Links for TermLinks {
    fn me(&self) -> NodeId {
        self.terms.me
    }

    fn coordinator_node(&self) -> NodeId {
        self.coordinator
    }

    fn epoch(&self) -> u64 {
        self.epoch
    }

    async fn call(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes> {
        let response = self.terms.transport.call(&self.address(node)?, Service::Transactions, request, timeout).await;
        response.map_err(RpcError::error)
    }

    async fn open_stream(&self, node: NodeId, opening: Bytes) -> Result<RpcStream> {
        let stream = self.terms.transport.open_stream(&self.address(node)?, Service::Transactions, opening).await;
        stream.map_err(RpcError::error)
    }

    fn remaining_lease(&self) -> Duration {
        match self.terms.coordination.held_epoch() {
            Some(epoch) if epoch == self.epoch => self.terms.coordination.remaining_lease(),
            _ => Duration::ZERO,
        }
    }

    fn remaining_grace(&self) -> Duration {
        self.terms.coordination.remaining_grace()
    }

    async fn wait_until_superseded(&self) {
        let mut role = self.terms.coordination.role();
        let is_later = |role: &Role| match *role {
            Role::Coordinator { epoch } | Role::Follower { epoch, .. } => epoch > self.epoch,
            Role::Vacant => false,
        };
        if role.wait_for(is_later).await.is_err() {
            // The process is shutting down.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(self.terms.coordination.remaining_grace()).await;
    }

    async fn wait_until_caught_up(&self) -> Result<()> {
        self.terms.consensus.wait_until_caught_up().await
    }

    fn writer_id(&self) -> u64 {
        self.writer
    }

    async fn timestamp(&self) -> Result<Timestamp> {
        self.terms.timestamps.next().await
    }

    async fn fence(&self, writer: u64) -> Result<()> {
        self.terms.consensus.fence(self.epoch, writer).await
    }

    async fn admit_only(&self, incarnations: &[Incarnation], up_to: u32) -> Result<()> {
        let incarnations = Incarnations::new(up_to, incarnations.iter().map(|incarnation| incarnation.number));
        self.terms.group_sites.fence_incarnations(&incarnations, self.epoch).await?;
        self.terms.sites.fence_incarnations(&incarnations, self.epoch).await
    }

    async fn add_node(&self, address: &str) -> Result<()> {
        self.terms.add_spare_node(address).await
    }

    async fn remove_node(&self, node: NodeId) -> Result<()> {
        self.terms.consensus.remove(node).await
    }
}
