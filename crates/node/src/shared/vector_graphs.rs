//! Tells this node's store which of its replicas have vector indexes. The followers of a replica group read no
//! definitions, but need their graphs before a failover.

use super::context::NodeContext;
use super::private_storage;
use atoll_model::{Catalog, SiteId, Table};
use atoll_ports::site::Replica;

/// Returns false if two catalogs need the same graphs.
pub(super) fn may_differ(previous: &Catalog, next: &Catalog) -> bool {
    let mut tables = next.tables().changes_since(previous.tables());
    tables.any(|(_, old, new)| old.into_iter().chain(new).any(|table| has_graphs(table)))
        || next.sites().values().ne(previous.sites().values())
}

/// Declares the graphs of a committed catalog. In minority mode, the catalog lacks replicas whose graphs must stay.
pub(super) fn declare(node: &NodeContext, catalog: &Catalog) {
    let site = private_storage::site(node, catalog).filter(|_| node.role.minority.is_none());
    let Some(open) = site.and_then(|id| node.sites.get(id).ok()) else { return };
    let Some(store) = open.site.local_store() else { return };
    let is_local = |site: &SiteId| node.sites.get(*site).is_ok_and(|open| open.site.local_store().is_some());
    let mut replicas = Vec::new();
    for table in catalog.tables().values().filter(|table| has_graphs(table)) {
        for fragment in &table.fragments {
            for owner in fragment.all_replicas() {
                let replica = |site| Replica::new(site, table.stored_id(fragment.id, owner), table.clone());
                replicas.extend(catalog.sites().storage_sites(owner).into_iter().filter(is_local).map(replica));
            }
        }
    }
    if let Err(error) = store.keep_graphs(&replicas) {
        tracing::warn!(%error, "could not start to build vector indexes; searches read all rows instead");
    }
}

fn has_graphs(table: &Table) -> bool {
    table.vector_indexes().next().is_some()
}
