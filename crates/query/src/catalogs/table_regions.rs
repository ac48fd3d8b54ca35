//! `atoll.table_regions`: where each table is stored, which failure it survives, and whether that is what it asks for.
//!
//! The view judges the members that the catalog lists. `atoll.under_replicated` shows those that are down or unbuilt.

use super::table::{Context, Declaration, async_table, optional_text, t, texts};
use crate::rows::number;
use atoll_model::{Catalog, Fragment, NodeId, Row, SiteId, Table};
use atoll_ports::cluster::{Cluster, NodeInfo};
use futures::FutureExt as _;
use std::collections::{BTreeMap, BTreeSet};

/// The widest failure after which a fragment is still available.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    Nothing,
    Node,
    Zone,
    Region,
}

impl Failure {
    fn name(self) -> &'static str {
        match self {
            Failure::Nothing => "nothing",
            Failure::Node => "node",
            Failure::Zone => "zone",
            Failure::Region => "region",
        }
    }
}

pub(super) fn table() -> Declaration {
    async_table(
        "table_regions",
        "table_name:text kind:text region:text fragments:int8 stored_in:text[] survives:text violation:text",
        |Context { cluster, catalog, .. }| rows(&**cluster, catalog).boxed(),
    )
}

async fn rows(cluster: &dyn Cluster, catalog: &Catalog) -> Vec<Row> {
    let groups = cluster.views().groups().await;
    let leaders =
        groups.iter().filter_map(|group| Some((group.site, catalog.sites().named(group.leader.as_deref()?)?.node()?)));
    let nodes = cluster.nodes().into_iter().map(|info| (info.node, info)).collect();
    let judge = Judge { catalog, nodes, leaders: leaders.collect() };
    catalog.tables().values().flat_map(|table| judge.rows(table)).collect()
}

struct Judge<'a> {
    catalog: &'a Catalog,
    nodes: BTreeMap<NodeId, NodeInfo>,
    leaders: BTreeMap<SiteId, NodeId>,
}

impl Judge<'_> {
    /// Returns a row for each region of a table, and one for the fragments that have none.
    fn rows(&self, table: &Table) -> Vec<Row> {
        let placement = self.catalog.placement();
        let mut by_region: BTreeMap<Option<&str>, Vec<&Fragment>> = BTreeMap::new();
        for fragment in &table.fragments {
            by_region.entry(placement.region_of(fragment).filter(|_| !table.is_global())).or_default().push(fragment);
        }
        let mut rows = vec![];
        for (region, fragments) in by_region {
            let members = fragments.iter().flat_map(|own| &own.replicas).flat_map(|site| self.members(*site));
            let stored_in: BTreeSet<String> = members.filter_map(|node| node.region.clone()).collect();
            let survives = fragments.iter().map(|own| self.survived_failure(table, own)).min();
            rows.push(vec![
                t(self.catalog.display_name(&table.name)),
                t(self.kind(table, region.is_some())),
                optional_text(region.map(str::to_owned)),
                number(fragments.len() as u64),
                texts(stored_in),
                optional_text(survives.flatten().map(|failure| failure.name().to_owned())),
                optional_text(fragments.iter().find_map(|own| self.violation(table, own))),
            ]);
        }
        rows
    }

    fn kind(&self, table: &Table, has_region: bool) -> &'static str {
        let root = self.catalog.tables().get(&table.id).map(|table| self.catalog.tables().root_of(table));
        match () {
            () if table.is_global() => "global",
            () if table.leaderless().is_some() => "leaderless",
            () if root.is_some_and(|root| root.region_column().is_some()) => "regional by row",
            () if has_region => "regional",
            () if self.catalog.placement().is_default_table(table) => "default",
            () => "manual",
        }
    }

    /// Returns the nodes that store the rows of a site.
    fn members(&self, site: SiteId) -> Vec<&NodeInfo> {
        let sites = self.catalog.sites();
        let stores = sites.storage_sites(site).into_iter();
        stores.filter_map(|member| self.nodes.get(&sites.get(&member)?.node()?)).collect()
    }

    /// Returns `None` if a replica is not on a node of the cluster.
    fn survived_failure(&self, table: &Table, fragment: &Fragment) -> Option<Failure> {
        let mut replicas = vec![];
        for site in &fragment.replicas {
            let members = self.members(*site);
            let size = self.catalog.sites().storage_sites(*site).len();
            if members.len() < size {
                return None;
            }
            // A new leader needs all members but one less than a commit quorum.
            let quorum = self.catalog.sites().get(site)?.group().map_or(1, |group| group.quorum.size(size));
            replicas.push((members, quorum.max(size + 1 - quorum)));
        }
        let needs_all = table.leaderless().is_none() && table.on_replica_down == atoll_model::OnReplicaDown::Refuse;
        // A node without a region or a zone may share it with any other.
        let survives = |are_apart: fn(&NodeInfo, &NodeInfo) -> bool| {
            replicas.iter().flat_map(|(members, _)| members).all(|failed| {
                let mut available = replicas.iter().map(|(members, needed)| {
                    members.iter().filter(|member| are_apart(failed, member)).count() >= *needed
                });
                if needs_all { available.all(|own| own) } else { available.any(|own| own) }
            })
        };
        Some(match () {
            () if survives(in_other_regions) => Failure::Region,
            () if survives(|a, b| in_other_regions(a, b) || differ(a.zone.as_deref(), b.zone.as_deref())) => {
                Failure::Zone
            }
            () if survives(|a, b| a.node != b.node) => Failure::Node,
            () => Failure::Nothing,
        })
    }

    /// Describes how a fragment in a default group falls short of its table's options.
    fn violation(&self, table: &Table, fragment: &Fragment) -> Option<String> {
        let sites = self.catalog.sites();
        let [group] = fragment.replicas[..] else { return None };
        if !sites.is_default_group(group) || table.is_global() {
            return None;
        }
        let name = sites.name_of(group);
        let members = self.members(group);
        let survived = self.survived_failure(table, fragment)?;
        let region = sites.region_of(group);
        if sites.is_confined(group) {
            if let Some(outside) = members.iter().find(|member| member.region.as_deref() != region) {
                return Some(format!("group {name} has a replica outside its region, on node {}", outside.node));
            }
            return (survived < Failure::Zone).then(|| format!("group {name} does not survive the loss of a zone"));
        }
        let regions: BTreeSet<&str> = self.nodes.values().filter_map(|node| node.region.as_deref()).collect();
        if survived < Failure::Region && (region.is_some() || regions.len() > 1) {
            return Some(format!("group {name} does not survive the loss of a region"));
        }
        let wanted = region.or(self.catalog.cluster_settings().primary_region.as_deref())?;
        let leader = self.nodes.get(self.leaders.get(&group)?)?;
        (leader.region.as_deref() != Some(wanted))
            .then(|| format!("the leader of group {name} is outside region {wanted}, on node {}", leader.node))
    }
}

fn in_other_regions(a: &NodeInfo, b: &NodeInfo) -> bool {
    differ(a.region.as_deref(), b.region.as_deref())
}

fn differ(a: Option<&str>, b: Option<&str>) -> bool {
    a.zip(b).is_some_and(|(a, b)| a != b)
}
