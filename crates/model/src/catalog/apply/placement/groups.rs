//! Validates replica groups and creates the groups that `replication = 'quorum'` implies.
//!
//! Invariants:
//! - The members of a group use the same engine, and none of them is a group.
//! - No site stores a fragment twice.
//! - A table declared with `replication = 'quorum'` has replicas only on groups.

use crate::catalog::apply::errors::invalid;
use crate::catalog::apply::tables::fragments;
use crate::catalog::apply::tables::fragments::round_robin_sites;
use crate::{
    Allocation, Catalog, CatalogCommand, GroupOptions, Locality, NewFragmentation, NewTable, RegionSource, Replication,
    Result, Site, SiteEngine, SiteId, Survival, Tables, choose_name,
};
use std::collections::{BTreeMap, BTreeSet};

/// The default number of replicas of a quorum table.
const DEFAULT_QUORUM_REPLICAS: u32 = 3;

/// Checks the invariants of this module.
pub(crate) fn check_groups(catalog: &Catalog, before: &Catalog, checked: &Catalog) -> Result<()> {
    // Check only new or altered groups. An existing group may legitimately fail the check: when a standalone server
    // becomes a cluster, the embedded members of its groups are all on one node.
    let is_changed = |group: &&Site| before.sites.get(&group.id).is_none_or(|old| old.options != group.options);
    for group in catalog.sites.groups().filter(is_changed) {
        check_members(catalog, group)?;
        // Embedded members replicate stored bytes, and external ones rows.
        if before.sites.contains_key(&group.id)
            && before.sites.is_stored_embedded(group.id) != catalog.sites.is_stored_embedded(group.id)
        {
            return Err(invalid(format!(
                "replica group \"{}\" cannot change between embedded and external members",
                group.name
            ))
            .hint("Create another group, and move the fragments to it."));
        }
    }
    let group_members: BTreeMap<SiteId, Vec<SiteId>> =
        catalog.sites.groups().map(|g| (g.id, catalog.sites.storage_sites(g.id))).collect();
    let checked_tables = if catalog.sites == checked.sites { checked.tables.clone() } else { Tables::default() };
    // Each copy of a global table is stored under an ID of its own.
    for (_, table) in catalog.tables.updated_since(&checked_tables).filter(|(_, table)| !table.is_global()) {
        for fragment in &table.fragments {
            let non_group_site = fragment.all_replicas().find(|site| !group_members.contains_key(site));
            if let (Replication::Quorum, Some(site)) = (&table.replication, non_group_site) {
                return Err(invalid(format!(
                    "table \"{}\" has replication = 'quorum', but site \"{}\" is not a replica group",
                    table.name,
                    catalog.sites.name_of(site)
                ))
                .hint("Use SELECT name FROM atoll.groups to list the replica groups."));
            }
            let mut seen = BTreeSet::new();
            let mut stores =
                fragment.all_replicas().flat_map(|site| group_members.get(&site).cloned().unwrap_or(vec![site]));
            if let Some(duplicate) = stores.find(|site| !seen.insert(*site)) {
                return Err(invalid(format!(
                    "site \"{}\" would store fragment \"{}\" twice",
                    catalog.sites.name_of(duplicate),
                    fragment.name
                ))
                .detail("The site is a member of a replica group that has a replica of the fragment.")
                .hint(
                    "Move the fragment through an intermediate site that belongs to neither, or change the group's members.",
                ));
            }
        }
    }
    Ok(())
}

fn check_members(catalog: &Catalog, group: &Site) -> Result<()> {
    let mut members: Vec<&Site> = vec![];
    for name in GroupOptions::parse(&group.options)?.members {
        let member = &*catalog.sites[&catalog.placement().site_named(&name)?];
        if member.engine == SiteEngine::Quorum {
            return Err(invalid(format!("site \"{name}\" is a replica group and cannot be a member of another")));
        }
        if let Some(other) = members.iter().find(|other| other.engine != member.engine) {
            return Err(invalid(format!("members \"{}\" and \"{name}\" use different engines", other.name))
                .detail("Every member must apply every commit, but one engine may reject data that another accepts."));
        }
        if let Some(other) = members.iter().find(|other| other.node().is_some() && other.node() == member.node()) {
            return Err(invalid(format!("members \"{}\" and \"{name}\" are on the same node", other.name))
                .hint("Sites on one node fail together. Specify sites on different nodes."));
        }
        members.push(member);
    }
    catalog.sites.check_default_group(group, &members)
}

/// Finds or creates the replica groups that a command needs.
pub(crate) struct GroupAllocator {
    /// The catalog, including the groups created so far.
    pub(crate) catalog: Catalog,
    pub(crate) commands: Vec<CatalogCommand>,
}

impl GroupAllocator {
    pub(crate) fn new(catalog: &Catalog) -> Self {
        GroupAllocator { catalog: catalog.clone(), commands: vec![] }
    }

    /// Like [`GroupAllocator::find_or_create`], but returns the group's ID.
    pub(crate) fn group_id(&mut self, members: &[SiteId], options: &BTreeMap<String, String>) -> Result<SiteId> {
        let name = self.find_or_create(members, options)?;
        self.catalog.placement().site_named(&name)
    }

    /// Creates the groups of a locality that survives its region, unless it has any. The coordinator creates all other
    /// regional groups, and later adapts the members of these.
    pub(crate) fn provide(&mut self, locality: &Locality) -> Result<()> {
        let before = self.catalog.clone();
        let placement = before.placement();
        if !before.sites.groups_of(Some(locality)).is_empty() {
            return Ok(());
        }
        placement.check_locality(locality)?;
        let leaders = |region: &str| -> Result<Vec<(SiteId, SiteId)>> {
            let groups = placement.groups_in(Some(&Locality::new(region, Survival::Zone)))?;
            Ok(groups.into_iter().map(|group| (group, before.sites.preferred_site(group))).collect())
        };
        let other_regions = placement.open_regions().into_iter().filter(|region| *region != locality.region);
        let others = other_regions.map(leaders).collect::<Result<Vec<_>>>()?;
        for (position, (group, leader)) in leaders(&locality.region)?.into_iter().enumerate() {
            let Some(owner) = before.sites[&group].default_for() else { continue };
            let remote = others.iter().cycle().skip(position).take(2).map(|sites| sites[position % sites.len()].1);
            let members: Vec<SiteId> = std::iter::once(leader).chain(remote).collect();
            let command = self.catalog.placement().create_group_in(Some(locality), owner, &members);
            self.catalog = self.catalog.apply(&command)?;
            self.commands.push(command);
        }
        Ok(())
    }

    pub(crate) fn allocate_table(&mut self, table: &mut NewTable) -> Result<()> {
        let regions: Vec<String> = match &table.regions.source {
            Some(RegionSource::Fixed(region)) => vec![region.clone()],
            Some(RegionSource::Column(_)) => {
                self.catalog.placement().open_regions().into_iter().map(str::to_owned).collect()
            }
            Some(RegionSource::None) | None => vec![],
        };
        for region in regions {
            self.provide(&Locality { region, survive: table.regions.survive.unwrap_or_default() })?;
        }
        let specified_sites = self.catalog.placement().sites_named(&table.sites)?;
        let all_sites_are_groups =
            !specified_sites.is_empty() && specified_sites.iter().all(|site| self.catalog.sites.is_group(*site));
        let is_placed = all_sites_are_groups || matches!(table.fragmentation, NewFragmentation::Derived { .. });
        let needs_new_groups = match table.replication {
            Replication::All | Replication::Leaderless(_) | Replication::Global => false,
            Replication::Quorum => !is_placed && !self.catalog.placement().places_on_default_groups(table),
        };
        if !needs_new_groups {
            let Some(option) = table.group.keys().next() else { return Ok(()) };
            return Err(invalid(format!(
                "option \"{option}\" only applies when replication = 'quorum' creates new replica groups"
            ))
            .hint("Use ALTER SITE to change the options of an existing group."));
        }
        let sites = if specified_sites.is_empty() {
            self.catalog.sites.one_site_per_node(self.catalog.sites.embedded())
        } else {
            specified_sites
        };
        let sites = fragments::resolve_allocation(&self.catalog, &Allocation::new(sites, 1))?;
        let replicas = match (&table.fragmentation, table.replicas) {
            (NewFragmentation::Replicated, _) => sites.len() as u32,
            (_, 1) => DEFAULT_QUORUM_REPLICAS,
            (_, replicas) => replicas,
        };
        if sites.len() < replicas.max(DEFAULT_QUORUM_REPLICAS) as usize {
            let needed = replicas.max(DEFAULT_QUORUM_REPLICAS);
            return Err(invalid(format!(
                "replication = 'quorum' requires {needed} sites for this table, but found {}",
                sites.len()
            ))
            .detail("In a cluster, the members of a replica group must be on different nodes.")
            .hint(
                "Start more nodes, create sites with CREATE SITE, or specify sites using WITH (sites = 'm1, m2, m3').",
            ));
        }
        let mut groups = vec![];
        for position in 0..sites.len() {
            let group = self.find_or_create(&round_robin_sites(&sites, position, replicas), &table.group)?;
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        (table.sites, table.replicas) = (groups, 1);
        table.group.clear();
        Ok(())
    }

    /// Returns the name of a group with these members and options, creating the group if none exists.
    pub(crate) fn find_or_create(&mut self, members: &[SiteId], options: &BTreeMap<String, String>) -> Result<String> {
        let names: Vec<String> = members.iter().map(|member| self.catalog.sites.name_of(*member)).collect();
        let mut options = options.clone();
        for managed in [GroupOptions::DEFAULT_FOR, GroupOptions::REGION, GroupOptions::SURVIVE] {
            options.remove(managed);
        }
        options
            .insert(GroupOptions::MEMBERS.to_owned(), GroupOptions::format_members(names.iter().map(String::as_str)));
        let unordered = |mut options: GroupOptions| {
            options.members.sort();
            options
        };
        let requested = Some(unordered(GroupOptions::parse(&options)?));
        if let Some(existing) = self.catalog.sites.groups().find(|group| group.group().map(unordered) == requested) {
            return Ok(existing.name.clone());
        }
        let is_taken =
            |name: &str| self.catalog.sites.named(name).is_some() || self.catalog.services.named(name).is_some();
        let name = choose_name(&names.join("_"), "", "group", is_taken);
        let command = CatalogCommand::CreateSite { name: name.clone(), engine: SiteEngine::Quorum, options };
        self.catalog = self.catalog.apply(&command)?;
        self.commands.push(command);
        Ok(name)
    }
}
