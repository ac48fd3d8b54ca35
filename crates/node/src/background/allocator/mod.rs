//! Decides on which nodes replicas are stored, both automatically and for operators' statements.
//!
//! | Concern | Modules |
//! |---|---|
//! | Decisions, without I/O | [`topology`], [`group_plan`], [`move_plan`] |
//! | Their inputs and catalog commands | [`default_groups`], [`units`], [`families`] |
//! | The coordinator's background task | [`healer`], [`global_tables`], [`regions`] |
//! | Statements | [`moves`], [`rebalance`], [`drain`], [`evacuate`], [`unread_changes`] |
//!
//! There is no durable state besides the catalog and the rosters. IDs order fragments and sites by age, and automatic
//! balancing moves a fragment only to a site with a higher ID. It therefore needs no record of which nodes are new.
//!
//! Invariant: every decision is an ordinary catalog command, which removes a replica only after its replacement is
//! built. A decision that is based on outdated information therefore costs time, but never loses a commit.

mod default_groups;
mod drain;
mod evacuate;
mod families;
mod global_tables;
mod group_plan;
mod healer;
mod move_plan;
mod moves;
mod rebalance;
mod regions;
mod topology;
mod units;
mod unread_changes;

pub(crate) use moves::move_fragment;
pub(crate) use rebalance::{not_clustered_error, rebalance};

use super::replicas::ReplicaManager;
use super::splits::SplitManager;
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{Catalog, CatalogCommand, ErrorKind, GroupOptions, NodeId, OptionChange, Result, Site, SiteId};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, NodeInfo, SchemaChanges as _};
use atoll_ports::site::BranchOptions;
use atoll_protocol::Incarnation;
use move_plan::Trigger;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::Instant;
use topology::{Liveness, NodeState, Outages, Topology};

/// Interval between checks of a change's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The state that the background task and the statements share.
pub(crate) struct Allocator {
    node: Arc<NodeContext>,
    replicas: Arc<ReplicaManager>,
    splits: Arc<SplitManager>,
    started_at: Instant,
    outages: Mutex<Outages>,
    /// Shared by the statements that rebalance. The background task starts a move only with exclusive access.
    statements: RwLock<()>,
    /// Shared by the statements that keep a region closed. The background task opens regions with exclusive access.
    closings: Arc<RwLock<()>>,
}

impl Allocator {
    /// Observes the nodes. A node is up if its heartbeats arrive, and it is in the term and not shutting down.
    fn topology(&self, catalog: &Catalog) -> Topology {
        let mut topology = Topology::default();
        let settings = catalog.cluster_settings();
        let Some(term) = &self.node.role.term else { return topology };
        let view = term.watch_view().borrow().clone();
        for NodeInfo { node, state, zone, region, is_witness, .. } in self.node.sites.nodes() {
            let Some(site) = embedded_sites_of(catalog, node).next() else { continue };
            let stays = |member: &Incarnation| member.node == node && !view.leaving.contains(member);
            let is_up = state == NodeInfo::ALIVE && view.members.iter().any(stays);
            let liveness = if is_up { Liveness::Up } else { Liveness::Down };
            let is_drained = is_witness || settings.drained_nodes.contains(&node);
            topology.nodes.insert(node, NodeState { site: site.id, region, zone, liveness, is_drained });
        }
        self.outages.lock().observe(&mut topology, self.started_at.elapsed(), settings.replace_after);
        topology
    }
}

/// Begins a transaction that has locked the catalog. A statement makes several short attempts, because other DDL queues
/// behind each.
async fn lock_catalog(node: &Arc<NodeContext>, trigger: Trigger) -> Result<Arc<Txn>> {
    let started_at = Instant::now();
    loop {
        let txn = Txn::begin(node, maintenance_options());
        let result = txn.lock_definitions(&[]).await;
        let may_retry = trigger == Trigger::Statement && started_at.elapsed() < BranchOptions::LOCK_TIMEOUT;
        match result {
            Err(error) if may_retry && error.kind() == ErrorKind::LockTimeout => {}
            result => return result.map(|_| txn),
        }
    }
}

/// Commits the commands that `plan` derives from the catalog while that is locked.
async fn change_catalog(
    node: &Arc<NodeContext>,
    trigger: Trigger,
    plan: impl FnOnce(&Catalog) -> Result<Vec<CatalogCommand>> + Send,
) -> Result<()> {
    let txn = lock_catalog(node, trigger).await?;
    let commands = plan(&txn.catalog())?;
    for command in commands {
        txn.apply(command).await?;
    }
    txn.commit().await.map(drop)
}

/// Returns the command that sets the members of a replica group.
fn set_members(catalog: &Catalog, group: SiteId, members: &[SiteId]) -> CatalogCommand {
    let names: Vec<String> = members.iter().map(|member| catalog.sites().name_of(*member)).collect();
    let members = GroupOptions::format_members(names.iter().map(String::as_str));
    let changes = vec![OptionChange::Set(GroupOptions::MEMBERS.to_owned(), members)];
    CatalogCommand::AlterSite { name: catalog.sites().name_of(group), changes }
}

/// Returns a node's embedded sites, oldest first.
fn embedded_sites_of(catalog: &Catalog, node: NodeId) -> impl Iterator<Item = &Arc<Site>> {
    catalog.sites().values().filter(move |site| site.node() == Some(node))
}

fn node_of(catalog: &Catalog, site: SiteId) -> Option<NodeId> {
    catalog.sites().get(&site)?.node()
}
