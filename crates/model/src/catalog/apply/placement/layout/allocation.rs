//! Chooses the replication protocol and the sites of a target layout.
//!
//! Invariant: the replicas of existing fragments stay where they are, as far as the request allows.

use crate::catalog::apply::errors::invalid;
use crate::catalog::apply::placement::groups::GroupAllocator;
use crate::catalog::apply::placement::repartition_plan;
use crate::catalog::apply::tables::fragments::round_robin_sites;
use crate::{Allocation, Catalog, Fragment, GroupOptions, LayoutRequest, Replication, Result, SiteId, Table};
use std::collections::{BTreeMap, BTreeSet};

/// The number of replicas of a table that becomes replicated.
const DEFAULT_REPLICAS: usize = 3;

/// A layout request whose omitted options have been resolved.
pub(super) struct Allocator<'a> {
    catalog: &'a Catalog,
    table: &'a Table,
    request: &'a LayoutRequest,
    pub(crate) replication: Replication,
    sites: Vec<SiteId>,
    /// True if `sites` are the default sites, so that later fragments may use later sites.
    has_default_sites: bool,
    /// True if the table will be a default table. `sites` are then default groups.
    pub(crate) on_default_groups: bool,
    replicas: usize,
}

impl<'a> Allocator<'a> {
    pub(crate) fn new(
        catalog: &'a Catalog,
        table: &'a Table,
        request: &'a LayoutRequest,
        is_unfragmented: bool,
    ) -> Result<Self> {
        let named = catalog.placement().sites_named(&request.sites)?;
        let used = used_sites(table);
        let is_default = catalog.placement().is_default_table(table)
            && (used.is_empty() || used.iter().any(|site| catalog.sites.is_default_group(*site)));
        if request.on_default_groups || (is_default && agrees_with_default(catalog, request)) {
            return Allocator::for_default_table(catalog, table, request);
        }
        // Other placement options replace the replication that a table has only by default.
        let is_implicit = is_default && table.replication == Replication::All;
        let keeps_quorum = are_groups(catalog, &named)
            || !request.group.is_empty()
            || (named.is_empty() && request.replicas.is_some_and(|replicas| replicas as usize >= DEFAULT_REPLICAS));
        let replication = match &request.replication {
            Some(replication) => replication.clone(),
            None if is_implicit && !keeps_quorum => Replication::All,
            None if table.leaderless().is_none() && (are_groups(catalog, &named) || are_groups(catalog, &used)) => {
                Replication::Quorum
            }
            None => table.replication.clone(),
        };
        let is_quorum = replication == Replication::Quorum;
        let shapes_groups = request.replicas.is_some() || !request.group.is_empty();
        if let Some(option) = request.group.keys().next().filter(|_| !is_quorum) {
            return Err(invalid(format!("option \"{option}\" requires replication = 'quorum'")));
        }
        if is_quorum && shapes_groups && are_groups(catalog, &named) {
            return Err(invalid("cannot specify replicas or options for an existing replica group")
                .hint("Use ALTER SITE to change the group."));
        }
        let current = table.fragments.iter().map(|own| catalog.sites.storage_sites_of(own).len()).max().unwrap_or(1);
        let current = if is_implicit { 1 } else { current };
        let becomes_replicated = current == 1 && request.replication.is_some() && table.leaderless().is_none();
        let mut replicas = match request.replicas {
            Some(replicas) => replicas as usize,
            None if is_unfragmented && !named.is_empty() => named.len(),
            None if is_quorum || becomes_replicated => current.max(DEFAULT_REPLICAS),
            None => current,
        };
        let own_sites = if !named.is_empty() {
            Some(named)
        } else if is_quorum && !shapes_groups && are_groups(catalog, &used) {
            Some(used)
        } else {
            inherited_sites(catalog, table, replicas)
        };
        let has_default_sites = own_sites.is_none();
        let mut sites = own_sites.unwrap_or_else(|| catalog.sites.default_sites(replicas as u32));
        if is_quorum && are_groups(catalog, &sites) {
            replicas = 1;
        } else if becomes_replicated && !is_quorum && request.replicas.is_none() {
            replicas = replicas.min(sites.len());
        }
        let is_up = |site: &SiteId| !request.down_sites.contains(site);
        if request.sites.is_empty() && has_default_sites && sites.iter().copied().filter(is_up).count() >= replicas {
            sites.retain(is_up);
        }
        if !(1..=sites.len()).contains(&replicas) {
            let names: Vec<String> = sites.iter().map(|site| catalog.sites.name_of(*site)).collect();
            return Err(invalid(format!(
                "number of replicas ({replicas}) exceeds the number of sites ({})",
                sites.len()
            ))
            .detail(format!("Table \"{}\" would use these sites: {}.", table.name, names.join(", ")))
            .hint("Specify more \"sites\", or fewer \"replicas\"."));
        }
        Ok(Allocator {
            catalog,
            table,
            request,
            replication,
            sites,
            has_default_sites,
            on_default_groups: false,
            replicas,
        })
    }

    fn for_default_table(catalog: &'a Catalog, table: &'a Table, request: &'a LayoutRequest) -> Result<Self> {
        if !agrees_with_default(catalog, request) {
            return Err(invalid("cannot specify sites, replicas or group options with replication = 'default'"));
        }
        Ok(Allocator {
            catalog,
            table,
            request,
            replication: if request.on_default_groups { Replication::All } else { table.replication.clone() },
            sites: catalog.placement().groups_for_new_fragments()?,
            has_default_sites: true,
            on_default_groups: true,
            replicas: 1,
        })
    }

    pub(crate) fn site_count(&self) -> usize {
        self.sites.len()
    }

    /// Sets the replicas of the target fragments, and returns the allocation for later ones.
    pub(crate) fn allocate(
        &self,
        groups: &mut GroupAllocator,
        targets: &mut [Fragment],
        keeps_bounds: bool,
    ) -> Result<Allocation> {
        let is_quorum = self.replication == Replication::Quorum;
        let in_turn = |position| round_robin_sites(&self.sites, position, self.replicas as u32);
        let mut sets: Vec<Vec<SiteId>> = (0..targets.len()).map(in_turn).collect();
        if keeps_bounds && self.on_default_groups {
            // Only a request for replication moves the fragments that are outside the default groups.
            let LayoutRequest { on_default_groups, replication, replicas, .. } = self.request;
            let moves = *on_default_groups || replication.is_some() || replicas.is_some();
            for (set, old) in sets.iter_mut().zip(&self.table.fragments) {
                if !moves || old.all_replicas().all(|site| self.catalog.sites.is_default_group(site)) {
                    *set = old.all_replicas().collect();
                }
            }
        } else if keeps_bounds && (!is_quorum || are_groups(self.catalog, &self.sites)) {
            sets = self.converge();
        } else if keeps_bounds && self.request.sites.is_empty() {
            // Consecutive sites keep the number of groups small. A declared fragment's site becomes a member.
            for (set, old) in sets.iter_mut().zip(&self.table.fragments) {
                let home = self.catalog.sites.storage_sites_of(old);
                let start = self.sites.iter().position(|site| home.first() == Some(site));
                if let Some(start) =
                    start.filter(|_| repartition_plan::is_declared_fragment(self.catalog, self.table, &old.name))
                {
                    *set = in_turn(start);
                }
            }
        }
        for (set, declared) in sets.iter_mut().zip(&self.request.declared).filter(|(_, new)| !new.sites.is_empty()) {
            *set = self.catalog.placement().sites_named(&declared.sites)?;
        }
        let options = self.group_options();
        for (target, set) in targets.iter_mut().zip(sets) {
            let needs_group = is_quorum && !are_groups(self.catalog, &set);
            target.replicas = if needs_group { vec![groups.group_id(&set, &options)?] } else { set };
        }
        if is_quorum && !self.on_default_groups {
            return Ok(Allocation::new(distinct(targets.iter().flat_map(Fragment::all_replicas)), 1));
        }
        let sites = if self.has_default_sites { vec![] } else { self.sites.clone() };
        Ok(Allocation { on_default_groups: self.on_default_groups, ..Allocation::new(sites, self.replicas as u32) })
    }

    /// Returns the options of the table's current group, overridden by the requested ones.
    fn group_options(&self) -> BTreeMap<String, String> {
        let used = used_sites(self.table);
        let current = self.catalog.sites.groups().find(|group| used.contains(&group.id));
        let mut options = current.map(|group| group.options.clone()).unwrap_or_default();
        options.remove(GroupOptions::MEMBERS);
        let is_about_quorum = |option: &String| option == "quorum" || option == "failures";
        if self.request.group.keys().any(is_about_quorum) {
            options.retain(|option, _| !is_about_quorum(option));
        }
        options.extend(self.request.group.clone());
        options
    }

    /// Returns the sites of each existing fragment, with as few new replicas as possible.
    fn converge(&self) -> Vec<Vec<SiteId>> {
        let names_sites = !self.request.sites.is_empty();
        let on_groups = are_groups(self.catalog, &self.sites);
        let is_down = |site: &SiteId| self.request.down_sites.contains(site);
        let mut kept_counts: BTreeMap<SiteId, usize> = BTreeMap::new();
        let kept = |old: &Fragment| {
            let mut set =
                if on_groups { old.all_replicas().collect() } else { self.catalog.sites.storage_sites_of(old) };
            set.retain(|site| !names_sites || self.sites.contains(site));
            if set.len() > self.replicas {
                // A declared fragment keeps its first sites. The others spread out.
                let spreads = !repartition_plan::is_declared_fragment(self.catalog, self.table, &old.name);
                set.sort_by_key(|site| {
                    let is_pending = old.joining.contains_key(site) || old.stale_replicas.contains_key(site);
                    (is_pending, is_down(site), kept_counts.get(site).copied().filter(|_| spreads))
                });
                set.truncate(self.replicas);
            }
            set.iter().for_each(|site| *kept_counts.entry(*site).or_default() += 1);
            set
        };
        let mut sets: Vec<Vec<SiteId>> = self.table.fragments.iter().map(kept).collect();
        let mut loads: Vec<usize> =
            self.sites.iter().map(|site| sets.iter().filter(|set| set.contains(site)).count()).collect();
        let node = |site: &SiteId| self.catalog.sites.get(site).and_then(|site| site.node());
        let conflicts = |a: &SiteId, b: &SiteId| a == b || (node(a).is_some() && node(a) == node(b));
        for set in &mut sets {
            for _ in set.len()..self.replicas {
                let free = self.sites.iter().zip(&mut loads).filter(|(site, _)| !set.contains(site));
                let best =
                    free.min_by_key(|(site, load)| (set.iter().any(|own| conflicts(own, site)), is_down(site), **load));
                if let Some((site, load)) = best {
                    set.push(*site);
                    *load += 1;
                }
            }
        }
        // Each move narrows the gap between two sites, so the loop ends.
        while names_sites
            && let Some(from) = (0..loads.len()).max_by_key(|index| loads[*index])
            && let Some(to) = (0..loads.len()).min_by_key(|index| loads[*index])
            && loads[from] > loads[to] + 1
        {
            let source = self.sites[from];
            let target = self.sites[to];
            let has_room = |set: &&mut Vec<SiteId>| set.iter().all(|own| *own == source || !conflicts(own, &target));
            let Some(replica) = sets.iter_mut().rev().filter(has_room).flatten().find(|own| **own == source) else {
                break;
            };
            *replica = target;
            loads[from] -= 1;
            loads[to] += 1;
        }
        sets
    }
}

/// Returns true if the default groups provide everything that a request asks for.
pub(super) fn agrees_with_default(catalog: &Catalog, request: &LayoutRequest) -> bool {
    request.sites.is_empty()
        && request.group.is_empty()
        && matches!(request.replication, None | Some(Replication::Quorum))
        && request.replicas.is_none_or(|replicas| replicas == catalog.cluster_settings.default_replicas)
}

/// Returns the sites of a table for a request that names none, or `None` for the default sites. These are the sites
/// that the table was given, unless its fragments have moved elsewhere.
fn inherited_sites(catalog: &Catalog, table: &Table, replicas: usize) -> Option<Vec<SiteId>> {
    let members = |sites: &[SiteId]| distinct(sites.iter().flat_map(|site| catalog.sites.storage_sites(*site)));
    let root = catalog.tables.get(&table.id).map_or(table.id, |table| catalog.tables.root_of(table).id);
    let given = catalog.allocations.get(&root).map_or(&[][..], |allocation| &allocation.sites);
    let used = members(&used_sites(table));
    let allowed = members(given);
    let embedded = catalog.sites.embedded();
    let outgrows_groups = are_groups(catalog, given) && allowed.len() < replicas;
    if (given.is_empty() || outgrows_groups) && used.iter().all(|site| embedded.contains(site)) {
        return None;
    }
    Some(if used.iter().all(|site| allowed.contains(site)) { allowed } else { used })
}

fn used_sites(table: &Table) -> Vec<SiteId> {
    distinct(table.fragments.iter().flat_map(Fragment::all_replicas))
}

fn are_groups(catalog: &Catalog, sites: &[SiteId]) -> bool {
    !sites.is_empty() && sites.iter().all(|site| catalog.sites.is_group(*site))
}

fn distinct(sites: impl Iterator<Item = SiteId>) -> Vec<SiteId> {
    let mut seen = BTreeSet::new();
    sites.filter(|site| seen.insert(*site)).collect()
}
