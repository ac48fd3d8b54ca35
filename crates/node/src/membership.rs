//! From a process by itself to a node of a cluster.
//!
//! In a cluster the node's own values (the catalog, decisions, positions of sequences) are replicated among all nodes, and no longer kept with the
//! embedded sites. Whoever founds a cluster takes them along; whoever joins one brings none.
//!
//! Invariant: a data directory that belongs to a cluster has a mark, durable before it founds or joins it, and [`crate::Node::open`] refuses to
//! serve it as a database by itself: its catalog would be that of the day on which the cluster was founded.

use crate::persist::{self, CATALOG, CLUSTER, MEMBER};
use atoll_model::{
    CATALOG_FORMAT, Catalog, ClusterId, Error, ErrorKind, NodeId, Result, Site as Definition, SiteEngine,
};
use atoll_ports::site::{Branch, BranchOptions, Site};
use std::sync::Arc;

const FORMAT: u32 = 1;

/// What a cluster begins with.
#[derive(Clone, Debug)]
pub struct Founding {
    /// Its id: the one that the process has had until now, which names of prepared transactions at other servers carry.
    pub cluster: ClusterId,
    /// Keys and values that are to be replicated.
    pub values: Vec<(Vec<u8>, Vec<u8>)>,
}

/// What a process by itself, or a fresh one, takes along when it founds a cluster as this node. Its embedded sites are at this node from then on.
/// Changes nothing.
///
/// # Errors
/// Those of reading.
pub async fn founding(own: &dyn Site, node: NodeId) -> Result<Founding> {
    let branch = own.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    let cluster =
        persist::read(&*branch, "id of the cluster", CLUSTER, 1)?.unwrap_or_else(|| ClusterId(rand::random()));
    let catalog = placed(persist::catalog(&*branch)?.unwrap_or_else(Catalog::initial), node);
    let mut values = persist::all(&*branch)?;
    values.retain(|(key, _)| ![CATALOG, CLUSTER, MEMBER].contains(&key.as_slice()));
    values.push((CATALOG.to_vec(), persist::encode(catalog.written_format(), &catalog)?));
    values.push((CLUSTER.to_vec(), persist::encode(1, &cluster)?));
    Ok(Founding { cluster, values })
}

/// Reads the catalog from the replicated values, which `value` looks up by key.
///
/// # Errors
/// `DataCorrupted` or `NotSupported`: the catalog cannot be decoded.
pub fn catalog(value: impl FnOnce(&[u8]) -> Option<Vec<u8>>) -> Result<Option<Catalog>> {
    value(CATALOG).map(|stored| persist::decode("catalog", CATALOG_FORMAT, &stored)).transpose()
}

/// Makes sure that a directory has no database of its own that joining a cluster would hide.
///
/// # Errors
/// `NotInPrerequisiteState`: it has one; those of reading.
pub async fn check_fresh(own: &dyn Site) -> Result<()> {
    let branch = own.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    if persist::catalog(&*branch)?.is_none() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::NotInPrerequisiteState, "the data directory has a database of its own, which cannot join a cluster")
        .hint("Start with an empty --data directory, or found the cluster from this one: start it without --join and --spare, and have the others join it."))
}

/// Marks a directory as that of a node of a cluster, which is about to found it, or to join it, or `has_entered`.
///
/// # Errors
/// Those of writing.
pub async fn mark(own: &dyn Site, has_entered: bool) -> Result<()> {
    let branch = own.begin(BranchOptions::default()).await?;
    persist::write(&*branch, MEMBER, FORMAT, &has_entered)?;
    persist::require_durable(&*branch)?;
    branch.commit().await.map(|_| ())
}

/// Whether nothing is left to do for a node to be a full member. It can be stopped after it has got the catalog, and before it gets its vote.
///
/// # Errors
/// Those of reading.
pub async fn has_entered(own: &dyn Site) -> Result<bool> {
    let branch = own.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    Ok(persist::read(&*branch, "mark of a node", MEMBER, FORMAT)?.unwrap_or(true))
}

pub(crate) fn refuse_member(branch: &dyn Branch) -> Result<()> {
    if persist::read::<bool>(branch, "mark of a node", MEMBER, FORMAT)?.is_none() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::NotInPrerequisiteState, "the data directory belongs to a node of a cluster")
        .hint("Start it with the --node-id and the --cluster-addr that it had."))
}

/// A catalog whose embedded sites are at a node.
fn placed(mut catalog: Catalog, node: NodeId) -> Catalog {
    for site in catalog.sites.values_mut().filter(|site| site.engine == SiteEngine::Embedded && site.node().is_none()) {
        Arc::make_mut(site).options.insert(Definition::NODE.to_owned(), node.to_string());
    }
    catalog
}
