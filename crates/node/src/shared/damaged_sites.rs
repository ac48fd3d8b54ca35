//! Finds the replicas on a damaged site that statements can do without. Replica groups decide that themselves.
//!
//! Invariant: a replica counts as dispensable only if another serving one is neither down nor damaged.

use super::context::NodeContext;
use atoll_model::{Catalog, Fragment, SiteId, Table};
use std::sync::Arc;

/// Returns true if a site is in a store that is known to be damaged.
pub(crate) fn is_damaged(node: &NodeContext, catalog: &Catalog, site: SiteId) -> bool {
    catalog.sites().get(&site).and_then(|site| site.node()).is_some_and(|owner| node.role.is_damaged(owner))
}

/// Returns the fragments of write-all tables that can give up their serving replica on a node's embedded site. A
/// fragment stands for those that are co-located with it.
pub(crate) fn dispensable_replicas<'a>(
    node: &NodeContext,
    catalog: &'a Catalog,
    site: SiteId,
) -> Vec<(&'a Arc<Table>, &'a Fragment)> {
    let owner_of = |site: SiteId| catalog.sites().get(&site).and_then(|site| site.node());
    let can_stand_in = |other: &SiteId| {
        owner_of(*other) != owner_of(site)
            && !is_damaged(node, catalog, *other)
            && node.sites.get(*other).is_ok_and(|open| !open.site.is_down())
    };
    let is_write_all_root =
        |table: &&Arc<Table>| table.leaderless().is_none() && catalog.tables().root_of(table).id == table.id;
    let tables = catalog.tables().values().filter(is_write_all_root);
    let fragments = tables.flat_map(|table| table.fragments.iter().map(move |fragment| (table, fragment)));
    fragments
        .filter(|(_, fragment)| fragment.replicas.contains(&site) && fragment.replicas.iter().any(can_stand_in))
        .collect()
}

/// Returns true if writes also go to a replica on the site that is being backfilled.
pub(crate) fn has_joining_replica(catalog: &Catalog, site: SiteId) -> bool {
    let tables = catalog.tables().values().filter(|table| table.leaderless().is_none());
    tables.flat_map(|table| &table.fragments).any(|fragment| fragment.joining.contains_key(&site))
}
