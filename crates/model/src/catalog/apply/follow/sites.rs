//! Chooses the sites of a standby's new fragments.
//!
//! Invariant: only sites that the standby's operator has created are used. The primary's catalog has no addresses.

use crate::catalog::apply::tables::fragments::{resolve_allocation, round_robin_sites};
use crate::{
    Allocation, Catalog, DefaultReplication, Error, ErrorKind, Follow, Fragment, FragmentBounds, Fragmentation,
    Locality, Replication, Result, SiteEngine, SiteId, SiteMapping, Survival, Table, Topology,
};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the standby's counterparts of the primary's sites: those that the mapping names, and the external databases
/// of the same name.
pub(super) fn map_sites(source: &Catalog, own: &Catalog, mapping: &SiteMapping) -> Result<BTreeMap<SiteId, SiteId>> {
    let named = |name: Option<&str>| name.map(|name| own.placement().site_named(name)).transpose();
    let fallback = named(mapping.target_of_others())?;
    let mut mapped = BTreeMap::new();
    for site in source.sites.values() {
        let is_external = matches!(site.engine, SiteEngine::Postgres | SiteEngine::Mysql);
        let same = own.sites.named(&site.name).filter(|_| is_external).map(|same| same.id);
        let others = fallback.filter(|_| site.default_for().is_none());
        mapped.extend(named(mapping.target_of(&site.name))?.or(same).or(others).map(|to| (site.id, to)));
    }
    Ok(mapped)
}

/// Points the topics that are stored on brokers to the standby's sites.
pub(super) fn map_brokers(source: &mut Catalog, own: &Catalog, mapping: &SiteMapping) -> Result<()> {
    for topic in source.topics.values_mut().filter_map(|topic| topic.broker.as_mut()) {
        let name = mapping.target_of(&topic.site).unwrap_or(&topic.site).to_owned();
        if own.services.named(&name).is_none_or(|site| site.engine != SiteEngine::Kafka) {
            return Err(Error::new(ErrorKind::UndefinedObject, format!("standby has no Kafka site \"{name}\""))
                .detail("The primary has a topic that is stored on a broker.")
                .hint("Create the site on the standby with CREATE SITE."));
        }
        topic.site = name;
    }
    Ok(())
}

/// Places the fragments of one table of the primary.
pub(super) struct SiteChooser<'a> {
    pub(super) own: &'a Catalog,
    pub(super) follow: &'a Follow,
    pub(super) source: &'a Table,
}

impl SiteChooser<'_> {
    /// Returns the counterparts of some sites, if all have one that can store the table.
    fn counterparts(&self, sites: &[SiteId]) -> Option<Vec<SiteId>> {
        let mut mapped: Vec<SiteId> =
            sites.iter().map(|site| self.follow.sites.get(site).copied()).collect::<Option<_>>()?;
        let mut stores = BTreeSet::new();
        mapped.retain(|site| self.own.sites.storage_sites(*site).into_iter().all(|store| stores.insert(store)));
        let is_embedded =
            |site: &SiteId| self.own.sites.get(site).is_some_and(|own| own.engine == SiteEngine::Embedded);
        let is_suitable = self.source.leaderless().is_none() || mapped.iter().all(is_embedded);
        (is_suitable && !mapped.is_empty()).then_some(mapped)
    }

    /// Returns true if the standby stores the table as a global one. A primary without default groups has none, so a
    /// former primary then keeps its own.
    pub(super) fn is_global(&self) -> bool {
        let was_global = || {
            self.own.tables.get(&self.source.id).is_some_and(|own| own.is_global())
                && self.source.fragmentation == Fragmentation::None
                && self.source.leaderless().is_none()
                && self.follow.source.sites.default_groups().next().is_none()
        };
        (self.source.is_global() || was_global()) && self.own.global_tables().groups().is_ok()
    }

    /// Returns the standby's locality for rows that the primary stores in `theirs`, if it has their region.
    fn locality(&self, theirs: Locality) -> Option<Locality> {
        let in_zones = Locality::new(&theirs.region, Survival::Zone);
        [theirs, in_zones].into_iter().find(|own| !self.own.sites.groups_of(Some(own)).is_empty())
    }

    /// Returns false if the primary stores a partition in a region that the standby has, but does not use for it.
    pub(super) fn keeps_region(&self, theirs: &Fragment, own: &Fragment) -> bool {
        let wanted = self.follow.source.placement().locality_of(theirs).and_then(|theirs| self.locality(theirs));
        self.counterparts(&theirs.replicas).is_some()
            || wanted.is_none_or(|wanted| self.own.placement().region_of(own) == Some(wanted.region.as_str()))
    }

    /// Returns what a table with a region column survives on the standby, or `None` if that lacks one of its regions.
    fn survival(&self) -> Option<Survival> {
        let regions = self.source.regions();
        let has_groups = |survive: &Survival| {
            regions.iter().all(|region| !self.own.sites.groups_of(Some(&Locality::new(region, *survive))).is_empty())
        };
        [self.follow.source.placement().survival_of(self.source), Survival::Zone].into_iter().find(has_groups)
    }

    /// Returns the table sharded by its key, if it has a region column and the standby lacks one of its regions.
    pub(super) fn without_regions(&self) -> Option<Table> {
        self.source.region_column()?;
        if self.survival().is_some() || !self.follow.source.tags().derived_from(self.source.id).is_empty() {
            return None;
        }
        let mut table = Table { fragmentation: Fragmentation::Hash(self.source.key.clone()), ..self.source.clone() };
        let modulus = table.fragments.len() as u32;
        for (fragment, remainder) in table.fragments.iter_mut().zip(0..) {
            fragment.bounds = FragmentBounds::Hash { modulus, remainder };
        }
        Some(table)
    }

    /// Returns the allocation of a table that is new to the standby, or has a new layout.
    pub(super) fn allocation(&self) -> Allocation {
        let Follow { source: primary, .. } = self.follow;
        let table = self.source;
        if self.is_global() {
            return Allocation::new(vec![], 1);
        }
        let theirs = primary.allocations.get(&table.id).cloned().unwrap_or(Allocation::new(vec![], 1));
        if let Some(sites) = self.counterparts(&theirs.sites) {
            let replicas = theirs.replicas.min(sites.len() as u32);
            return Allocation::new(sites, replicas);
        }
        if self.own.cluster_settings.default_replication == DefaultReplication::Quorum && table.leaderless().is_none() {
            let has_default_layout = table.fragments.len() == 1
                && table.fragmentation == Fragmentation::Hash(table.key.clone())
                && !primary.placement().has_declared_fragments(table);
            // A standalone server does not record that a table was created without options.
            let is_plain = theirs == Allocation::new(vec![], 1)
                && table.name.system_name().is_none()
                && !primary.topics.contains_key(&table.id);
            let may_spread = has_default_layout && (theirs.may_spread || is_plain);
            let mut allocation = Allocation::in_locality(theirs.locality().and_then(|theirs| self.locality(theirs)));
            if table.region_column().is_some() {
                allocation.survive = self.survival().unwrap_or_default();
            }
            return Allocation { may_spread, family: theirs.family, ..allocation };
        }
        let nodes = self.own.sites.one_site_per_node(self.own.sites.embedded()).len() as u32;
        let replicas = table.fragments.first().map_or(theirs.replicas, |first| first.replicas.len() as u32);
        Allocation::new(vec![], replicas.min(nodes).max(1))
    }

    /// Returns the sites for the fragment at `position`, which corresponds to `theirs` on the primary.
    pub(super) fn replicas(&self, allocation: &Allocation, position: usize, theirs: &Fragment) -> Result<Vec<SiteId>> {
        if self.is_global() {
            return self.own.global_tables().groups();
        }
        if let Some(sites) = self.counterparts(&theirs.replicas) {
            return Ok(sites);
        }
        let primary = self.follow.source.placement();
        let locality = match theirs.bounds.region() {
            Some(region) => Some(Locality::new(region, allocation.survive)),
            None => primary.locality_of(theirs).filter(|_| primary.has_declared_fragments(self.source)),
        };
        if let Some(locality) = locality.and_then(|theirs| self.locality(theirs)) {
            return Ok(round_robin_sites(&self.own.placement().groups_in(Some(&locality))?, position, 1));
        }
        if allocation.may_spread {
            let database = self.follow.source.schemas.database_of(self.source.name.schema());
            return Ok(vec![self.own.placement().home_group(database, allocation.locality().as_ref())?]);
        }
        Ok(round_robin_sites(&resolve_allocation(self.own, allocation)?, position, allocation.replicas))
    }

    /// Returns the replication that the fragments of `placed` allow. `earlier` is the table that it continues.
    pub(super) fn replication(&self, placed: &Table, earlier: Option<&Table>) -> Replication {
        if self.is_global() {
            return Replication::Global;
        }
        let Some(theirs) = self.source.leaderless() else {
            let mut sites = placed.fragments.iter().flat_map(|fragment| fragment.all_replicas());
            let is_on_groups = !placed.fragments.is_empty() && sites.all(|site| self.own.sites.is_group(site));
            let is_quorum = is_on_groups && earlier.unwrap_or(self.source).replication == Replication::Quorum;
            return if is_quorum { Replication::Quorum } else { Replication::All };
        };
        let mut options = theirs.clone();
        if matches!(options.topology, Topology::Edges(_)) {
            options.topology = earlier.and_then(Table::leaderless).map_or(Topology::Mesh, |own| own.topology.clone());
        }
        for fragment in &placed.fragments {
            let replicas = (fragment.replicas.len() + fragment.stale_replicas.len()) as u32;
            options.write_quorum = options.write_quorum.min(replicas);
            options.read_quorum = options.read_quorum.min(replicas);
        }
        Replication::Leaderless(Box::new(options))
    }
}
