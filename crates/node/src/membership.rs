//! Conversion of a standalone server to a cluster node.
//!
//! In a cluster, the node's metadata (the catalog, commit decisions and sequence positions) is replicated among all
//! nodes instead of being stored with the embedded sites. The node that creates a cluster contributes its metadata. A
//! node that joins contributes none.
//!
//! Invariant: a data directory is durably marked as a cluster member before it creates or joins a cluster.
//! [`crate::Node::open`] does not serve a marked directory as a standalone server, because its local catalog dates from
//! the creation of the cluster.

use crate::metadata::persist::{self, CATALOG, CLUSTER, MEMBER};
use crate::metadata::prepared_registry;
use crate::sites::groups::Roster;
use atoll_model::{
    Catalog, ClusterId, DefaultReplication, Error, ErrorKind, NodeId, Result, Site as Definition, SiteEngine,
};
use atoll_ports::site::{Branch, BranchOptions, Site};
use std::collections::BTreeSet;
use std::sync::Arc;

const FORMAT: u32 = 1;

/// The initial state of a new cluster.
#[derive(Clone, Debug)]
pub struct BootstrapState {
    /// The cluster ID. The server keeps its existing ID, because the names of its prepared transactions on external
    /// databases contain it.
    pub cluster: ClusterId,
    /// The metadata to replicate, as keys and values.
    pub values: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Returns the initial state of a cluster that this server creates as `node`. The server's embedded sites are assigned
/// to that node. Writes nothing.
///
/// # Errors
/// `NotInPrerequisiteState` if a client's transaction is prepared, or any error from reading the metadata.
pub async fn bootstrap_state(home: &dyn Site, node: NodeId, default: DefaultReplication) -> Result<BootstrapState> {
    let branch = home.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    if prepared_registry::count(&*branch)? > 0 {
        let message = "cannot create a cluster from a server that has prepared transactions";
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("Start it as a standalone server, and end the transactions in pg_prepared_xacts."));
    }
    let cluster = persist::read(&*branch, "cluster ID", CLUSTER, 1)?.unwrap_or_else(|| ClusterId(rand::random()));
    let catalog = assign_sites_to_node(persist::catalog(&*branch)?.unwrap_or_else(Catalog::initial), node);
    let catalog = match default {
        DefaultReplication::Quorum => catalog.replicated_by_default(node)?,
        DefaultReplication::None => catalog,
    };
    let mut values = persist::all(&*branch)?;
    values.retain(|(key, _)| ![CATALOG, CLUSTER, MEMBER].contains(&key.as_slice()));
    values.retain(|(key, _)| !key.starts_with(persist::CATALOG_DELTAS));
    values.push((CATALOG.to_vec(), persist::encode(catalog.written_format(), &catalog)?));
    values.push((CLUSTER.to_vec(), persist::encode(1, &cluster)?));
    Ok(BootstrapState { cluster, values })
}

/// Reads the catalog from the replicated values, which `value` looks up by key.
///
/// # Errors
/// `DataCorrupted` or `NotSupported`: the catalog cannot be decoded.
pub fn catalog(value: impl Fn(&[u8]) -> Option<Vec<u8>>) -> Result<Option<Catalog>> {
    persist::assemble_catalog(&|key| Ok(value(key)))
}

/// Returns true if every node that needs a default group has one, and all its members count toward its quorum.
/// `value` looks up the replicated values by key.
pub fn default_groups_are_built(catalog: &Catalog, value: impl Fn(&[u8]) -> Option<Vec<u8>>) -> bool {
    let nodes: BTreeSet<NodeId> = catalog.sites().values().filter_map(|site| site.node()).collect();
    let is_built = |group: &Definition| {
        let roster = value(&persist::roster_key(group.id)).and_then(|stored| Roster::decode(&stored).ok());
        roster.is_some_and(|roster| {
            roster.quorum_config.members == BTreeSet::from_iter(catalog.sites().storage_sites(group.id))
        })
    };
    catalog.placement().default_groups_are_complete(&Vec::from_iter(nodes))
        && catalog.sites().default_groups().chain(catalog.sites().regional_groups()).all(is_built)
}

/// Checks that a data directory has no database that joining a cluster would hide.
///
/// # Errors
/// `NotInPrerequisiteState` if it has one, or any error from reading the metadata.
pub async fn check_fresh(home: &dyn Site) -> Result<()> {
    let branch = home.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    if persist::catalog(&*branch)?.is_none() {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::NotInPrerequisiteState,
        "cannot join a cluster with a data directory that already contains a database",
    )
    .hint(
        "Start with an empty --data directory. Or create the cluster from this one: start it without --join and \
--spare, and let the other nodes join it.",
    ))
}

/// Marks a data directory as belonging to a cluster node. `has_joined` is false while the node is still creating or
/// joining the cluster.
///
/// # Errors
/// Any error from writing the marker.
pub async fn mark_as_member(home: &dyn Site, has_joined: bool) -> Result<()> {
    let branch = home.begin(BranchOptions::default()).await?;
    persist::write(&*branch, MEMBER, FORMAT, &has_joined)?;
    persist::require_durable(&*branch)?;
    branch.commit().await.map(|_| ())
}

/// Returns true if the node has finished joining the cluster, or was never marked as a member. A joining node can be
/// stopped after it has received the catalog and before it becomes a voter.
///
/// # Errors
/// Any error from reading the marker.
pub async fn has_joined(home: &dyn Site) -> Result<bool> {
    let branch = home.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    Ok(persist::read(&*branch, "cluster membership marker", MEMBER, FORMAT)?.unwrap_or(true))
}

pub(crate) fn reject_cluster_member(branch: &dyn Branch) -> Result<()> {
    if persist::read::<bool>(branch, "cluster membership marker", MEMBER, FORMAT)?.is_none() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::NotInPrerequisiteState, "the data directory belongs to a node of a cluster")
        .hint("Start it with the same --node-id and --cluster-addr as before."))
}

/// Assigns the catalog's embedded sites to `node`, unless they already have a node.
fn assign_sites_to_node(catalog: Catalog, node: NodeId) -> Catalog {
    let mut sites = catalog.sites().clone();
    for site in sites.values_mut().filter(|site| site.engine == SiteEngine::Embedded && site.node().is_none()) {
        Arc::make_mut(site).options.insert(Definition::NODE.to_owned(), node.to_string());
    }
    catalog.with_sites(sites)
}
