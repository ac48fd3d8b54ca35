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

/// Returns the position and the size of a table's largest fragment.
pub(super) fn largest_fragment(node: &NodeContext, catalog: &Catalog, table: &Table) -> Option<(usize, u64)> {
    let sizes =
        (0..table.fragments.len()).map(|position| (position, fragment_size(node, catalog, table, position).bytes));
    sizes.max_by_key(|(_, bytes)| *bytes)
}
