//! Administrative commands. Those that need the cluster's coordinator are forwarded to it.

use crate::context::NodeContext;
use crate::copies::{self, ReplicaManager};
use crate::term::Question;
use crate::verify;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::cluster::{Maintenance, MoveOrder, RebalanceOrder};
use atoll_ports::group::GroupElection;
use atoll_ports::repair::Repair;
use atoll_ports::verify::Verified;
use futures::stream::BoxStream;
use std::sync::Arc;

/// Dispatches administrative commands to the components that run them.
pub(super) struct Admin {
    pub(super) node: Arc<NodeContext>,
    pub(super) replicas: Arc<ReplicaManager>,
}

#[dyn_async]
impl Maintenance for Admin {
    async fn move_fragment(&self, order: MoveOrder) -> Result<()> {
        copies::move_fragment(&self.replicas, order).await
    }

    async fn cancel_move(&self, table: &str, fragment: &str) -> Result<()> {
        copies::cancel_move(&self.node, table, fragment).await
    }

    async fn repair(&self, repair: Repair) -> Result<Vec<String>> {
        copies::repair(&self.replicas, repair).await
    }

    async fn add_node(&self, address: &str) -> Result<()> {
        let term = self.node.role.term.as_ref().ok_or_else(copies::alone)?;
        term.links().add(address).await
    }

    async fn rebalance(&self, order: RebalanceOrder) -> Result<()> {
        copies::rebalance(&self.replicas, order).await
    }

    async fn set_aside(&self, site: SiteId) -> Result<()> {
        let definitions = self.node.catalog.current.load_full();
        match self.node.role.follows() {
            // The group has only lost its leader, and elects a new one automatically.
            _ if definitions.is_group(site) && !definitions.can_set_behind(site, false) => Ok(()),
            Some(term) => term.ask_lead(&Question::SetAside(site)).await,
            None => copies::set_aside(&self.node, site).await,
        }
    }

    async fn resolve(&self, name: &str, commit: bool) -> Result<u64> {
        self.node.role.check_majority()?;
        match self.node.role.follows() {
            // Only the coordinator has the decisions of all transactions.
            Some(term) => term.ask_lead(&Question::Resolve(name.to_owned(), commit)).await,
            None => self.node.coordinator.resolve(name, commit).await,
        }
    }

    fn verify(&self, tables: Option<Vec<String>>) -> BoxStream<'static, Result<Verified>> {
        verify::verify(self.node.clone(), tables)
    }

    async fn elect(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.node.role.check_majority()?;
        if let Some(term) = self.node.role.follows() {
            return term.ask_lead(&Question::Elect(group.to_owned(), policy.map(str::to_owned))).await;
        }
        let missing = || Error::new(ErrorKind::UndefinedObject, format!("replica group \"{group}\" does not exist"));
        let id = self.node.catalog.current.load().site(group).map(|site| site.id);
        id.and_then(|id| self.node.sites.group(id)).ok_or_else(missing)?.elect(policy).await
    }
}
