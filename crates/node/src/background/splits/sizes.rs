//! Estimates the sizes of fragments for the jobs that spread and split tables.

use crate::shared::context::NodeContext;
use atoll_model::{Catalog, SiteId, Table};
use atoll_ports::cluster::SiteInfo as _;
use atoll_ports::site::FragmentStatistics;

/// Returns the size of a fragment. A copy on this node tells it without a request.
pub(super) fn fragment_size(
    node: &NodeContext,
    catalog: &Catalog,
    table: &Table,
    position: usize,
) -> FragmentStatistics {
    let Some(fragment) = table.fragments.get(position) else { return FragmentStatistics::default() };
    let me = node.coordinator.me().node;
    let is_local = |id: &SiteId| catalog.sites().get(id).is_some_and(|site| site.node() == Some(me));
    let local = fragment.replicas.iter().flat_map(|site| catalog.sites().storage_sites(*site)).find(is_local);
    match local.and_then(|site| node.sites.get(site).ok()) {
        Some(open) => open.site.statistics(fragment.id),
        None => node.sites.statistics(table, fragment.id),
    }
}

/// Returns the size of the rows in a fragment, and in the fragments that are co-located with it.
pub(super) fn combined_bytes(node: &NodeContext, catalog: &Catalog, root: &Table, position: usize) -> u64 {
    let tables = catalog.placement().co_located_tables(root.id);
    tables.iter().map(|table| fragment_size(node, catalog, table, position).bytes).sum()
}

/// Returns the positions of a table's fragments that have yet to spread.
pub(super) fn unspread_fragments(catalog: &Catalog, table: &Table) -> Vec<usize> {
    if catalog.placement().is_unspread(table) || table.has_one_fragment_per_region() {
        return (0..table.fragments.len()).collect();
    }
    catalog.placement().unspread_partitions(table)
}

/// Returns the position and the size of the largest of the [`unspread_fragments`].
pub(super) fn largest_unspread_fragment(node: &NodeContext, catalog: &Catalog, table: &Table) -> Option<(usize, u64)> {
    let positions = unspread_fragments(catalog, table).into_iter();
    positions.map(|position| (position, combined_bytes(node, catalog, table, position))).max_by_key(|(_, bytes)| *bytes)
}
