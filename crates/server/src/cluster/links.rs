//! Implements `Links` between the nodes of one term, using the cluster's transport and consensus state.

use std::sync::Arc;
use std::time::Duration;

use atoll_adapters::site::remote::Incarnations;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_node::{ElectedCoordinator, Links};
use atoll_peers::consensus::Registry as _;
use atoll_ports::cluster::Release;
use atoll_ports::site::Site;
use atoll_ports::transport::{RpcError, RpcStream, Service};
use atoll_protocol::Incarnation;
use atoll_protocol::reset::{Ledger, ResetState};
use bytes::Bytes;

use super::term::TermManager;

/// This node's connections to the other nodes in a term.
pub struct TermLinks {
    pub(super) terms: Arc<TermManager>,
    pub(super) begins_term: bool,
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

    fn all_nodes_run(&self, release: Release) -> bool {
        self.terms.consensus.all_nodes_run(release)
    }

    fn is_distant(&self) -> bool {
        self.terms.consensus.is_distant()
    }

    fn is_disk_degraded(&self) -> bool {
        self.terms.disk.is_degraded() || self.is_damaged(self.terms.me)
    }

    fn is_damaged(&self, node: NodeId) -> bool {
        if node == self.terms.me {
            self.terms.engine.store().damage().is_some()
        } else {
            self.resets().is_damaged(node)
        }
    }

    fn resets(&self) -> Arc<Ledger> {
        self.terms.consensus.resets()
    }

    fn is_store_busy(&self) -> bool {
        self.terms.consensus.is_store_busy() && !self.is_disk_degraded()
    }

    fn begins_term(&self) -> bool {
        self.begins_term
    }

    fn coordinator(&self) -> ElectedCoordinator {
        let register = *self.terms.consensus.register().borrow();
        let register = register.expect("a term begins only after an election");
        ElectedCoordinator {
            node: register.holder.node,
            epoch: register.epoch,
            is_failover: register.renewal == 0 && register.proposed_by == register.holder,
        }
    }

    async fn wait_until_replaced(&self, epoch: u64) {
        let mut register = self.terms.consensus.register();
        let is_replaced =
            register.wait_for(|register| register.is_some_and(|register| register.epoch > epoch)).await.is_ok();
        if !is_replaced {
            std::future::pending::<()>().await;
        }
    }

    fn coordinator_home(&self, epoch: u64) -> Arc<dyn Site> {
        self.terms.consensus.metadata_site(self.epoch, epoch)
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
        // Read the lease first. It proves that the state which is read afterwards lacks no completed revocation.
        let remaining = self.terms.consensus.remaining_lease();
        if self.is_fenced() { Duration::ZERO } else { remaining }
    }

    async fn wait_for_lease(&self) {
        self.terms.consensus.wait_for_lease().await;
    }

    async fn revoke_lease(&self, node: NodeId) -> Result<()> {
        self.terms.consensus.revoke_leases(Some(node)).await
    }

    fn is_fenced(&self) -> bool {
        self.terms.consensus.is_fenced(self.epoch, self.writer)
    }

    async fn wait_until_stopped(&self, node: NodeId) {
        self.terms.consensus.wait_until_stopped(node).await;
    }

    async fn wait_until_superseded(&self) {
        // A node is admitted again only after all members have acknowledged the removal of its last incarnation.
        let _ = self.terms.joined_as.subscribe().wait_for(|writer| *writer != self.writer).await;
    }

    async fn wait_until_caught_up(&self) -> Result<()> {
        self.terms.consensus.wait_until_caught_up().await
    }

    fn writer_id(&self) -> u64 {
        self.writer
    }

    fn cluster_time(&self) -> u64 {
        self.terms.members.cluster_time()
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
        if let Err(error) = self.terms.timestamps.prepare_removal(node).await {
            tracing::info!(%error, "could not replace a timestamp server before its removal");
        }
        self.terms.consensus.close_reset(node, ResetState::Removed).await?;
        self.terms.consensus.remove(node).await?;
        // Until a removed timestamp server is replaced, the service survives one failure fewer.
        if node != self.terms.me
            && let Err(error) = self.terms.timestamps.update_servers().await
        {
            tracing::info!(%error, "could not replace the removed timestamp server yet; retrying");
        }
        Ok(())
    }
}
