//! Places the tables of a backup on the sites of the target.
//!
//! Invariant: each site of the backup maps to one site of the target, so co-located tables stay co-located. A table
//! keeps its fragments, and loses replicas only with a warning.

use crate::catalog::apply::placement::groups::GroupAllocator;
use crate::catalog::apply::site_mapping::{OTHER_SITES, SiteMapping};
use crate::{
    Allocation, Catalog, CatalogCommand, Error, ErrorKind, FragmentBounds, Fragmentation, GroupOptions, Locality,
    Replication, Result, Site, SiteEngine, SiteId, Sites, Table, Tag, Topology,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maps sites, and creates the replica groups that the target lacks.
pub(super) struct Placer<'a> {
    source: &'a Catalog,
    target: GroupAllocator,
    fallback: Option<SiteId>,
    mapped: BTreeMap<SiteId, SiteId>,
}

impl<'a> Placer<'a> {
    pub(super) fn new(source: &'a Catalog, target: &Catalog, mapping: &SiteMapping) -> Result<Self> {
        let is_known = |name: &str| {
            name == OTHER_SITES || source.sites.named(name).is_some() || source.services.named(name).is_some()
        };
        if let Some(name) = mapping.0.keys().find(|name| !is_known(name)) {
            let names: Vec<&str> = source.sites.values().map(|site| site.name.as_str()).collect();
            return Err(Error::new(
                ErrorKind::UndefinedObject,
                format!("site \"{name}\" does not exist in the backup"),
            )
            .detail(format!("The sites of the backup are: {}.", names.join(", "))));
        }
        let named = |name: &str| mapping.target_of(name).map(|to| target.placement().site_named(to)).transpose();
        let mut mapped = BTreeMap::new();
        for site in source.sites.values() {
            let same = target.sites.named(&site.name).filter(|_| site.default_for().is_none());
            let to = named(&site.name)?.or(same.map(|same| same.id));
            mapped.extend(to.map(|to| (site.id, to)));
        }
        let fallback = named(OTHER_SITES)?;
        // The backup's default groups are assigned to the target's in turn, whatever their members are.
        let groups = target.placement().groups_for_new_fragments().unwrap_or_default();
        let mut old_groups: Vec<&Site> = source.sites.default_groups().collect();
        old_groups.sort_by_key(|group| group.default_for());
        for (old, new) in old_groups.into_iter().zip(groups.into_iter().cycle()) {
            mapped.entry(old.id).or_insert(new);
        }
        let mut placer = Placer { source, target: GroupAllocator::new(target), fallback, mapped };
        placer.map_regional_groups();
        Ok(placer)
    }

    /// Assigns the regional groups that store rows to those of the same locality in the target. A target without
    /// regions stores them in its ordinary default groups.
    fn map_regional_groups(&mut self) {
        let source = self.source;
        let has_regions = !self.target.catalog.sites.regions().is_empty();
        let used = source.sites.regional_groups().filter(|group| source.tags().any(Tag::StoredAt(group.id)));
        for locality in used.filter_map(Site::locality).collect::<BTreeSet<_>>() {
            // `map` reports a missing locality, if a restored table needs it.
            if has_regions && self.target.provide(&locality).is_err() {
                continue;
            }
            let groups = self.target.catalog.placement().groups_in(has_regions.then_some(&locality));
            let groups = groups.unwrap_or_default().into_iter().cycle();
            for (old, new) in source.sites.groups_of(Some(&locality)).into_iter().zip(groups) {
                self.mapped.entry(old.id).or_insert(new);
            }
        }
    }

    /// Keeps the regional options of a table if its fragments are where those require. Otherwise it becomes an ordinary
    /// table, and the result is false.
    fn adapt_regions(&self, source: &Table, table: &mut Table, allocation: &mut Allocation) -> bool {
        let target = &self.target.catalog;
        let old = self.source.allocations.get(&source.id);
        let kept = Allocation {
            region: old.and_then(|old| old.region.clone()),
            survive: old.map(|old| old.survive).unwrap_or_default(),
            ..allocation.clone()
        };
        let mut pairs = source.fragments.iter().zip(table.fragments.iter());
        let is_kept = pairs.all(|(old, new)| {
            self.source.placement().locality_of(old).is_none_or(|own| target.placement().locality_of(new) == Some(own))
        });
        if is_kept && kept.region.as_deref().is_none_or(|region| target.sites.regions().contains(region)) {
            *allocation = kept;
            return true;
        }
        if table.region_column().is_some() {
            table.fragmentation = Fragmentation::Hash(table.key.clone());
            let modulus = table.fragments.len() as u32;
            for (fragment, remainder) in table.fragments.iter_mut().zip(0..) {
                fragment.bounds = FragmentBounds::Hash { modulus, remainder };
            }
        }
        false
    }

    pub(super) fn into_new_groups(self) -> Vec<CatalogCommand> {
        self.target.commands
    }

    /// Returns a table with the target's sites and without unfinished moves, and the allocation of its new fragments.
    pub(super) fn place(&mut self, source: &Table, warnings: &mut BTreeSet<String>) -> Result<(Table, Allocation)> {
        let mut table = source.clone();
        let name = self.source.display_name(&source.name);
        (table.repartitioning.in_progress, table.repartitioning.replica_change) = (None, None);
        table.repartitioning.copies.clear();
        if table.is_global() {
            return Ok(self.place_global(table, &name, warnings));
        }
        for fragment in &mut table.fragments {
            let pending = fragment.joining.iter().chain(&fragment.stale_replicas);
            let additional = pending.filter(|(_, replica)| replica.replaces.is_none()).map(|(site, _)| site);
            let old: Vec<SiteId> = fragment.replicas.iter().chain(additional).copied().collect();
            fragment.replicas = self.map_all(&old)?;
            if failure_domains(&self.target.catalog.sites, &fragment.replicas)
                < failure_domains(&self.source.sites, &old)
            {
                warnings.insert(format!("table \"{name}\" has fewer independent replicas than in the backup"));
            }
            if !fragment.adopted.is_empty() {
                warnings.insert(format!("adopted table \"{name}\" is restored as an ordinary table"));
            }
            (fragment.adopted, fragment.joining, fragment.stale_replicas, fragment.lost) = Default::default();
        }
        let mut allocation = self.allocation(source);
        if !self.adapt_regions(source, &mut table, &mut allocation) {
            warnings.insert(format!("table \"{name}\" is restored without its regions"));
        }
        let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas).chain(&allocation.sites);
        let loses_default_groups = self.source.placement().is_default_table(source)
            && self.target.catalog.sites.default_groups().next().is_none();
        if loses_default_groups {
            // Later partitions will be placed on embedded sites.
            table.replication = Replication::All;
        }
        if table.replication == Replication::Quorum && !sites.all(|site| self.target.catalog.sites.is_group(*site)) {
            warnings.insert(format!("table \"{name}\" has replication = 'all' because it has no replica group"));
            table.replication = Replication::All;
        }
        self.adapt_leaderless(&mut table);
        Ok((table, allocation))
    }

    /// Gives a global table a copy in each default group of the target, or else a replica on each of its hosts.
    fn place_global(&self, mut table: Table, name: &str, warnings: &mut BTreeSet<String>) -> (Table, Allocation) {
        let target = &self.target.catalog;
        let groups = target.global_tables().groups().ok();
        if groups.is_none() {
            warnings.insert(format!("table \"{name}\" has replication = 'all' because there is no default group"));
            table.replication = Replication::All;
        }
        let sites = groups.unwrap_or_else(|| hosts(target));
        for fragment in &mut table.fragments {
            fragment.replicas.clone_from(&sites);
            (fragment.joining, fragment.stale_replicas, fragment.lost) = Default::default();
        }
        (table, Allocation::new(vec![], 1))
    }

    fn allocation(&mut self, table: &Table) -> Allocation {
        let source = self.source;
        let Some(old) = source.allocations.get(&table.id) else { return Allocation::new(vec![], 1) };
        if old.on_default_groups && self.target.catalog.sites.default_groups().next().is_some() {
            return Allocation { may_spread: old.may_spread, family: old.family, ..Allocation::DEFAULT_GROUPS };
        }
        // A site that stores no rows need not exist.
        let sites = distinct(old.sites.iter().filter_map(|site| self.map(*site).ok()).collect());
        let available = if sites.is_empty() { self.target.catalog.sites.embedded().len() } else { sites.len() };
        Allocation::new(sites, old.replicas.min(available as u32).max(1))
    }

    fn adapt_leaderless(&self, table: &mut Table) {
        let Replication::Leaderless(options) = &mut table.replication else { return };
        if let Topology::Edges(edges) = &mut options.topology {
            let mapped = edges.iter().filter_map(|(from, to)| Some((*self.mapped.get(from)?, *self.mapped.get(to)?)));
            *edges = mapped.filter(|(from, to)| from != to).collect();
        }
        for fragment in &table.fragments {
            options.write_quorum = options.write_quorum.min(fragment.replicas.len() as u32);
            options.read_quorum = options.read_quorum.min(fragment.replicas.len() as u32);
            if options.topology == Topology::Edges(vec![])
                || options.topology.unreachable_pair(&fragment.replicas).is_some()
            {
                options.topology = Topology::Mesh;
            }
        }
    }

    /// Maps the sites of a fragment's replicas. Omits those that would store the fragment a second time.
    fn map_all(&mut self, sites: &[SiteId]) -> Result<Vec<SiteId>> {
        let mut mapped = sites.iter().map(|site| self.map(*site)).collect::<Result<Vec<_>>>()?;
        let mut stores = BTreeSet::new();
        mapped.retain(|site| {
            self.target.catalog.sites.storage_sites(*site).into_iter().all(|store| stores.insert(store))
        });
        Ok(mapped)
    }

    fn map(&mut self, id: SiteId) -> Result<SiteId> {
        if let Some(mapped) = self.mapped.get(&id) {
            return Ok(*mapped);
        }
        let source = self.source;
        let site = source.sites.get(&id).ok_or_else(|| Error::internal(format!("the backup has no site {id}")))?;
        let mapped = match site.engine {
            SiteEngine::Quorum => match site.locality() {
                // Another region may be in another jurisdiction, so the operator must choose.
                Some(locality) if !self.target.catalog.sites.regions().is_empty() => {
                    Some(self.fallback.ok_or_else(|| missing_locality(&locality))?)
                }
                _ => self.map_group(site)?,
            },
            SiteEngine::Embedded => self.fallback.or_else(|| self.map_embedded(site)),
            _ => self.fallback,
        };
        let mapped = mapped.ok_or_else(|| missing_site(&site.name, site.engine))?;
        self.mapped.insert(id, mapped);
        Ok(mapped)
    }

    /// Assigns the backup's nodes, or the sites of a standalone server, to the target's in turn.
    fn map_embedded(&self, site: &Site) -> Option<SiteId> {
        let source = self.source;
        let target = &self.target.catalog;
        let is_same_host =
            |other: &SiteId| *other == site.id || (site.node().is_some() && source.sites[other].node() == site.node());
        let position = hosts(source).iter().position(is_same_host)?;
        hosts(target).into_iter().cycle().nth(position)
    }

    /// Returns a group of the mapped members, or the first of them if they are too few for a group.
    fn map_group(&mut self, group: &Site) -> Result<Option<SiteId>> {
        let old = self.source.sites.storage_sites(group.id);
        let members = self.map_all(&old)?;
        let members = self.target.catalog.sites.one_site_per_node(members);
        if !GroupOptions::SIZES.contains(&members.len()) {
            return Ok(members.first().copied());
        }
        let mut options = group.options.clone();
        if members.len() < old.len() {
            options.remove("failures");
        }
        self.target.group_id(&members, &options).map(Some)
    }
}

/// Returns one embedded site of each node, in the order of the nodes.
fn hosts(catalog: &Catalog) -> Vec<SiteId> {
    let mut sites = catalog.sites.one_site_per_node(catalog.sites.embedded());
    sites.sort_by_key(|site| catalog.sites[site].node());
    sites
}

/// Counts the stores of these replicas. The sites of one cluster node count once.
fn failure_domains(sites: &Sites, replicas: &[SiteId]) -> usize {
    sites.one_site_per_node(replicas.iter().flat_map(|site| sites.storage_sites(*site)).collect()).len()
}

fn distinct(mut sites: Vec<SiteId>) -> Vec<SiteId> {
    let mut seen = BTreeSet::new();
    sites.retain(|site| seen.insert(*site));
    sites
}

fn missing_locality(Locality { region, survive }: &Locality) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("cannot restore the rows of region \"{region}\""))
        .detail(format!("The target lacks the regions for region = '{region}' and survive = '{}'.", survive.name()))
        .hint("Start nodes with --region, or restore these tables without their regions using WITH (sites = '* = …').")
}

pub(super) fn missing_site(name: &str, engine: SiteEngine) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("site \"{name}\" of the backup does not exist in the target"))
        .detail(format!("The site has engine {}. A backup contains no addresses or credentials.", engine.name()))
        .hint(format!("Create the site with CREATE SITE, or choose another using WITH (sites = '{name} = …')."))
}
