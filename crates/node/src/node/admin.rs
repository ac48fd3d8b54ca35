//! Administrative commands. Those that need the cluster's coordinator are forwarded to it.

use crate::background::allocator::{self, Allocator};
use crate::background::replicas::{self, ReplicaManager};
use crate::background::verify;
use crate::cluster::term::NodeRequest;
use crate::metadata::prepared_registry;
use crate::shared::change_log::ChangeLog;
use crate::shared::context::NodeContext;
use crate::shared::private_storage;
use crate::transaction::prepared;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, DatabaseId, Error, ErrorKind, RelationName, Result, SiteId};
use atoll_ports::cluster::{
    FenceCheck, Maintenance, MoveRequest, PreparedTransaction, RebalanceRequest, Release, awaits_upgrade,
};
use atoll_ports::group::GroupElection;
use atoll_ports::repair::Repair;
use atoll_ports::verify::VerifyEvent;
use futures::stream::BoxStream;
use std::sync::Arc;

/// Dispatches administrative commands to the components that run them.
pub(super) struct Admin {
    pub(super) node: Arc<NodeContext>,
    pub(super) replicas: Arc<ReplicaManager>,
    pub(super) allocator: Arc<Allocator>,
    pub(super) change_log: Arc<ChangeLog>,
}

#[dyn_async]
impl Maintenance for Admin {
    async fn move_fragment(&self, request: MoveRequest) -> Result<()> {
        allocator::move_fragment(&self.allocator, request).await
    }

    async fn prepared_transactions(&self) -> Result<Vec<PreparedTransaction>> {
        self.node.role.check_majority_to("list prepared transactions")?;
        let records = prepared_registry::list(&*self.node.home.branch().await?)?;
        Ok(records.into_iter().map(|record| record.info).collect())
    }

    async fn transaction_status(&self, id: u64) -> Result<Option<&'static str>> {
        self.node.role.check_majority_to("look up the status of a transaction")?;
        self.node.statuses.look_up(&self.node.home, id).await
    }

    async fn finish_prepared(&self, gid: &str, role: &str, database: DatabaseId, commit: bool) -> Result<()> {
        prepared::finish(&self.node, gid, role, database, commit).await
    }

    fn check_majority(&self) -> Result<()> {
        self.node.role.check_majority()
    }

    fn all_nodes_run(&self, release: Release) -> bool {
        self.node.role.all_nodes_run(release)
    }

    fn report_fence(&self, check: FenceCheck) {
        self.node.fence.report(check);
    }

    async fn stop_commits(&self, by: ClusterId) {
        self.node.fence.report(FenceCheck::Superseded(by));
        if let Some(term) = self.node.role.term.as_ref().filter(|_| self.node.role.all_nodes_run(Release::V0_6)) {
            term.broadcast(&NodeRequest::Superseded(by)).await;
        }
    }

    async fn purge_private(&self, is_open: Box<dyn Fn(u64) -> bool + Send + Sync>) -> Result<()> {
        private_storage::purge(&self.node, &*is_open).await
    }

    async fn cancel_move(&self, table: &RelationName, fragment: &str) -> Result<()> {
        replicas::cancel_move(&self.node, table, fragment).await
    }

    async fn repair(&self, repair: Repair) -> Result<Vec<String>> {
        let accepts_loss = matches!(repair, Repair::AcceptLoss(_) | Repair::Reopen { accepts_loss: true, .. });
        let repaired = Box::pin(replicas::repair(&self.replicas, repair));
        if accepts_loss { self.change_log.current().accept_loss(repaired).await } else { repaired.await }
    }

    async fn add_node(&self, address: &str) -> Result<()> {
        let term = self.node.role.term.as_ref().ok_or_else(allocator::not_clustered_error)?;
        term.links().add_node(address).await
    }

    async fn rebalance(&self, request: RebalanceRequest) -> Result<()> {
        allocator::rebalance(&self.allocator, request).await
    }

    async fn wait_until_marked_stale(&self, site: SiteId) -> Result<()> {
        let catalog = self.node.catalog.current.load_full();
        match self.node.role.follower_term() {
            // If the site is a replica group, the failure means only that the group lost its leader. It elects a new
            // one automatically.
            _ if catalog.sites().is_group(site) && !catalog.placement().can_mark_site_stale(site, false) => Ok(()),
            Some(term) => term.call_coordinator(&NodeRequest::MarkStale(site)).await,
            None => replicas::mark_replicas_stale(&self.node, site).await,
        }
    }

    async fn cancel_rebuild(&self, group: &str, member: &str, is_cancelled: bool) -> Result<bool> {
        let catalog = self.node.catalog.latest();
        let sites = catalog.sites();
        let missing = |kind: &str, name: &str| {
            Error::new(ErrorKind::UndefinedObject, format!("{kind} \"{name}\" does not exist"))
        };
        let group_id = sites.named(group).map(|site| site.id).filter(|id| sites.is_group(*id));
        let group_id = group_id.ok_or_else(|| missing("replica group", group))?;
        let member_id = sites.named(member).map(|site| site.id).ok_or_else(|| missing("site", member))?;
        if !self.node.role.all_nodes_run(Release::V0_6) {
            return Err(awaits_upgrade());
        }
        self.node.sites.hosts.cancel_rebuild(group_id, member_id, is_cancelled).await
    }

    async fn resolve(&self, name: &str, commit: bool) -> Result<u64> {
        self.node.role.check_majority()?;
        match self.node.role.follower_term() {
            // Only the coordinator has the decisions of all transactions.
            Some(term) => term.call_coordinator(&NodeRequest::Resolve(name.to_owned(), commit)).await,
            None => self.node.coordinator.resolve(name, commit).await,
        }
    }

    fn verify(&self, tables: Option<Vec<RelationName>>) -> BoxStream<'static, Result<VerifyEvent>> {
        verify::verify(self.node.clone(), tables)
    }

    async fn elect(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.node.role.check_majority()?;
        let missing = || Error::new(ErrorKind::UndefinedObject, format!("replica group \"{group}\" does not exist"));
        let id = self.node.catalog.latest().sites().groups().find(|site| site.name == group).map(|site| site.id);
        self.node.sites.hosts.elect(id.ok_or_else(missing)?, policy).await
    }
}
