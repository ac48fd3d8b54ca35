//! Lists the fragments that [`MovePlanner`](super::move_plan::MovePlanner) may move.
//!
//! Invariant: a fragment moves automatically only if Atoll chose its sites. A leaderless fragment never does, because a
//! replica that is down may hold writes that no other replica has.

use super::move_plan::{MoveUnit, Trigger};
use super::topology::Topology;
use super::{families, node_of};
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, Fragment, Fragmentation, Locality, NodeId, RelationId, SiteId, Table};
use atoll_ports::cluster::SiteInfo as _;
use std::collections::BTreeMap;

/// Bytes added to the size of each fragment, so that empty fragments are spread as well.
const FRAGMENT_OVERHEAD_BYTES: u64 = 64 << 10;

/// Returns the fragments of default tables that are stored in the default groups of a locality.
pub(super) fn in_default_groups(node: &NodeContext, catalog: &Catalog, locality: Option<&Locality>) -> Vec<MoveUnit> {
    let mut units = vec![];
    let homes = catalog.placement().home_groups(locality).unwrap_or_default();
    for set in co_located_sets(catalog).iter().filter(|set| catalog.placement().is_default_table(set.root)) {
        let database = catalog.schemas().database_of(set.root.name.schema());
        let home = homes
            .get(&database)
            .copied()
            .filter(|_| catalog.placement().is_unspread(set.root) || set.root.has_one_fragment_per_region());
        let is_serving = |fragment: &Fragment| fragment.joining.is_empty() && fragment.stale_replicas.is_empty();
        let is_idle = set.is_idle() && set.root.fragments.iter().all(is_serving);
        for (position, fragment) in set.root.fragments.iter().enumerate() {
            let [group] = fragment.replicas[..] else { continue };
            let site = catalog.sites().get(&group).filter(|site| site.has_locality(locality));
            let Some(owner) = site.and_then(|site| site.default_for()) else { continue };
            let unit = set.unit(node, position, [(owner, group)].into(), is_idle && !node.sites.is_down(group));
            let is_hashed = unit.is_hashed || (locality.is_some() && fragment.bounds.is_shard());
            units.push(MoveUnit { is_hashed, home, ..unit });
        }
    }
    families::combine_units(catalog, &mut units);
    units
}

/// Returns the fragments with replicas on embedded sites. Omits those that are already being moved, and those with a
/// stale replica on a node that is not lost.
pub(super) fn on_embedded_sites(
    node: &NodeContext,
    catalog: &Catalog,
    trigger: Trigger,
    is_lost: impl Fn(NodeId) -> bool,
) -> Vec<MoveUnit> {
    let is_site_lost = |site: &SiteId| node_of(catalog, *site).is_some_and(&is_lost);
    let mut units = vec![];
    for set in co_located_sets(catalog) {
        let root = set.root;
        let is_automatic = !set.is_changing()
            && root.leaderless().is_none()
            && !catalog.schemas().is_temporary(root.name.schema())
            && catalog.allocations().get(&root.id).is_some_and(|own| own.sites.is_empty() && !own.on_default_groups);
        for (position, fragment) in root.fragments.iter().enumerate() {
            let replicas: BTreeMap<NodeId, SiteId> =
                fragment.all_replicas().filter_map(|site| Some((node_of(catalog, site)?, site))).collect();
            if replicas.is_empty() || !fragment.joining.is_empty() || !fragment.stale_replicas.keys().all(is_site_lost)
            {
                continue;
            }
            // A declared partition may have named its own sites.
            let is_declared = catalog.fragment(root.name.sibling(&fragment.name)).is_some();
            let has_source = !fragment.lost && !fragment.replicas.iter().all(is_site_lost);
            // A stale replica prevents all DDL, also that which would remove the unfinished parts.
            let may_start = set.is_idle() || fragment.all_replicas().any(|site| is_site_lost(&site));
            let is_movable = trigger == Trigger::Statement || (is_automatic && !is_declared && has_source && may_start);
            units.push(set.unit(node, position, replicas, is_movable));
        }
    }
    units
}

/// Returns the embedded sites that may receive replicas, by node.
pub(super) fn target_sites(topology: &Topology) -> BTreeMap<NodeId, SiteId> {
    topology.eligible_nodes().map(|node| (node, topology.nodes[&node].site)).collect()
}

/// A set of co-located tables.
struct CoLocatedTables<'a> {
    root: &'a Table,
    tables: Vec<&'a Table>,
}

fn co_located_sets(catalog: &Catalog) -> Vec<CoLocatedTables<'_>> {
    let mut sets: BTreeMap<RelationId, CoLocatedTables<'_>> = BTreeMap::new();
    for table in catalog.tables().values() {
        let root: &Table = catalog.tables().root_of(table);
        sets.entry(root.id).or_insert_with(|| CoLocatedTables { root, tables: vec![] }).tables.push(table);
    }
    sets.into_values().collect()
}

impl CoLocatedTables<'_> {
    /// Returns true unless a move would interrupt a repartition, a layout change or an index build.
    fn is_idle(&self) -> bool {
        !self.is_changing() && !self.tables.iter().any(|table| table.has_unfinished_parts())
    }

    fn is_changing(&self) -> bool {
        self.tables.iter().any(|table| table.change_id().is_some())
    }

    fn unit(
        &self,
        node: &NodeContext,
        position: usize,
        replicas: BTreeMap<NodeId, SiteId>,
        is_movable: bool,
    ) -> MoveUnit {
        let bytes = |table: &&Table| Some(node.sites.statistics(table, table.fragments.get(position)?.id).bytes);
        let fragment = &self.root.fragments[position];
        MoveUnit {
            table: self.root.name.clone(),
            fragment: fragment.name.clone(),
            id: fragment.id,
            replicas,
            is_movable,
            is_hashed: matches!(self.root.fragmentation, Fragmentation::Hash(_) | Fragmentation::Regional(_)),
            bytes: self.tables.iter().filter_map(bytes).map(|bytes| bytes + FRAGMENT_OVERHEAD_BYTES).sum(),
            home: None,
        }
    }
}
