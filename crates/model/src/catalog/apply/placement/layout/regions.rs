//! Plans the layouts of tables that enter, change or leave their regions, and follows the regions of the cluster.
//!
//! Invariant: rows leave their region only if a statement names another placement for them.

use super::allocation::agrees_with_default;
use crate::catalog::apply::errors::{check_all_serve, check_idle, prerequisite_error};
use crate::catalog::apply::placement::groups::GroupAllocator;
use crate::catalog::apply::tables::{fragments, regions};
use crate::{
    Allocation, Catalog, ColumnId, Fragment, FragmentBounds, FragmentId, Fragmentation, Fragments, LayoutRequest,
    Locality, NewFragmentation, OnReplicaDown, RegionOptions, RegionSource, Replication, Result, Survival, Table,
    TargetLayout,
};
use std::sync::Arc;

/// The regions that a table has after a layout change.
pub(super) struct TargetRegions {
    pub(super) region: Option<String>,
    pub(super) column: Option<ColumnId>,
    survive: Survival,
    /// True if the request decides for all partitions, which otherwise keep their own regions.
    overrides_partitions: bool,
}

impl TargetRegions {
    pub(super) fn resolve(catalog: &Catalog, table: &Table, request: &LayoutRequest) -> Result<Self> {
        let placement = catalog.placement();
        let is_derived = matches!(request.fragmentation, Some(NewFragmentation::Derived { .. }));
        let names_other_placement = request.on_default_groups
            || is_derived
            || !request.sites.is_empty()
            || !matches!(request.replication, None | Some(Replication::Quorum));
        let inherited = placement.locality_of_table(table).map(|own| own.region);
        let (region, column) = match &request.regions.source {
            Some(RegionSource::Fixed(region)) => (Some(region.clone()), None),
            Some(RegionSource::Column(name)) => (None, Some(regions::bind_column(table, name)?)),
            Some(RegionSource::None) => (None, None),
            None if names_other_placement => (None, None),
            None if catalog.tables.get(&table.id).is_some_and(|own| is_derived_by_row(catalog, own)) => {
                return Err(prerequisite_error(format!("table \"{}\" has the regions of its parent", table.name))
                    .hint(
                        "Change the parent, or add colocate_with = none and option \"region\" or \"region_column\".",
                    ));
            }
            None => (inherited, table.region_column()),
        };
        let is_regional = region.is_some() || column.is_some();
        if is_regional && (is_derived || !agrees_with_default(catalog, request)) {
            return Err(regions::conflicting_options_error());
        }
        let overrides_partitions = request.regions.source.is_some() || names_other_placement;
        let has_partitions = match request.fragmentation {
            Some(_) => !request.declared.is_empty(),
            None => !overrides_partitions && placement.has_declared_fragments(table),
        };
        let survive = match request.regions.survive {
            Some(_) if !is_regional && !has_partitions => return Err(regions::survive_without_region_error()),
            Some(survive) => survive,
            None if is_regional || has_partitions => placement.survival_of(table),
            None => Survival::Zone,
        };
        if let Some(region) = region.as_deref().filter(|_| !request.regions.is_empty()) {
            placement.check_locality(&Locality::new(region, survive))?;
        }
        Ok(TargetRegions { region, column, survive, overrides_partitions })
    }

    /// Returns the request from which the fragments of a table without a region column are planned, and whether they
    /// are the single fragment of a table that has yet to spread.
    pub(super) fn base_request(
        &self,
        catalog: &Catalog,
        table: &Table,
        request: &LayoutRequest,
    ) -> (LayoutRequest, bool) {
        let mut base = request.clone();
        let leaves_regions =
            request.regions.source == Some(RegionSource::None) && catalog.placement().is_regional(table);
        base.on_default_groups |=
            agrees_with_default(catalog, request) && (request.regions.is_regional() || leaves_regions);
        base.on_default_groups |= self.region.is_some();
        let mut is_unspread = false;
        if table.region_column().is_some() && request.fragmentation.is_none() {
            base.fragmentation = Some(NewFragmentation::Default);
            is_unspread = base.on_default_groups && table.has_one_fragment_per_region() && request.fragments.is_none();
            base.fragments = if is_unspread { Some(1) } else { request.fragments };
        }
        (base, is_unspread)
    }

    /// Records the regions in a table's next allocation, and moves the planned fragments to the groups that suit it.
    pub(super) fn place(
        &self,
        groups: &mut GroupAllocator,
        table: &Table,
        request: &LayoutRequest,
        layout: &mut TargetLayout,
        targets: &mut [Fragment],
    ) -> Result<()> {
        let allocation = &mut layout.allocation;
        allocation.region.clone_from(&self.region);
        allocation.survive = self.survive;
        let database = groups.catalog.schemas.database_of(table.name.schema());
        let keeps_partitions = layout.keeps_bounds && layout.is_declared && !self.overrides_partitions;
        let survive = RegionOptions { source: None, survive: request.regions.survive };
        for (position, target) in targets.iter_mut().enumerate() {
            let declared = request.declared.get(position);
            if let Some(declared) = declared.filter(|own| !own.sites.is_empty()) {
                if declared.regions.is_regional() {
                    return Err(regions::conflicting_options_error());
                }
                continue;
            }
            let old = table.fragments.get(position).filter(|_| keeps_partitions);
            let wanted = match (declared, old.and_then(|old| groups.catalog.placement().locality_of(old))) {
                (Some(declared), _) => regions::partition_locality(Some(&*allocation), None, &declared.regions)?,
                (None, Some(own)) => regions::partition_locality(Some(&*allocation), Some(own), &survive)?,
                (None, None) => allocation.locality(),
            };
            let is_placed = groups.catalog.placement().locality_of(target) == wanted;
            let needs_home = allocation.may_spread && !layout.keeps_bounds;
            if (is_placed && !needs_home) || (wanted.is_none() && !allocation.on_default_groups) {
                continue;
            }
            wanted.as_ref().map_or(Ok(()), |locality| groups.provide(locality))?;
            let placement = groups.catalog.placement();
            let is_regional_partition = layout.is_declared && wanted.is_some() && !target.bounds.is_shard();
            target.replicas = if allocation.may_spread || is_regional_partition {
                vec![placement.home_group(database, wanted.as_ref())?]
            } else {
                fragments::round_robin_sites(&placement.groups_in(wanted.as_ref())?, position, 1)
            };
        }
        Ok(())
    }

    /// Plans the layout of a table whose `column` names the region of each row.
    pub(super) fn plan_by_row(
        &self,
        catalog: &Catalog,
        groups: &mut GroupAllocator,
        table: &Table,
        request: &LayoutRequest,
        column: ColumnId,
    ) -> Result<(TargetLayout, Vec<Fragment>)> {
        match (&request.fragmentation, &table.fragmentation) {
            (None, Fragmentation::Derived { .. }) => return Err(regions::conflicting_options_error()),
            (None | Some(NewFragmentation::Default), _) => {}
            _ => return Err(regions::partitioned_error()),
        }
        regions::check_has_regions(catalog)?;
        catalog.placement().check_may_be_split(&table.without_shards())?;
        if request.spread.is_some() && !table.has_one_fragment_per_region() {
            return Err(prerequisite_error(format!("the layout of table \"{}\" has already changed", table.name)));
        }
        let keeps_bounds =
            table.region_column() == Some(column) && request.fragments.is_none() && request.spread.is_none();
        let mut target = Table { fragments: Fragments::default(), ..table.clone() };
        if keeps_bounds {
            for (position, old) in table.fragments.iter().enumerate() {
                let locality = Locality::new(old.bounds.region().unwrap_or_default(), self.survive);
                groups.provide(&locality)?;
                let placement = groups.catalog.placement();
                let replicas = if placement.locality_of(old).as_ref() == Some(&locality) {
                    old.replicas.clone()
                } else if table.has_one_fragment_per_region() {
                    vec![placement.home_group(catalog.schemas.database_of(table.name.schema()), Some(&locality))?]
                } else {
                    fragments::round_robin_sites(&placement.groups_in(Some(&locality))?, position, 1)
                };
                target.fragments.push(Fragment::serving(FragmentId(0), old.name.clone(), old.bounds.clone(), replicas));
            }
        } else {
            let is_spread = table.fragmentation.has_halves() && table.fragments.len() > 1;
            let spreads = is_spread || request.spread.is_some() || table.repartitioning.auto;
            let count = request.fragments.unwrap_or_else(|| regions::default_count(catalog, table, column, spreads));
            target.fragmentation = regions::fragmentation(catalog, table, column, count)?;
            // A region whose nodes are drained may still have rows.
            for region in catalog.placement().open_regions().union(&table.regions()) {
                let locality = Locality::new(region, self.survive);
                groups.provide(&locality)?;
                regions::append_fragments(&groups.catalog, &mut target, &locality, count)?;
            }
        }
        let layout = TargetLayout {
            fragmentation: target.fragmentation,
            replication: Replication::All,
            on_replica_down: OnReplicaDown::default(),
            allocation: Allocation { survive: self.survive, ..Allocation::DEFAULT_GROUPS },
            is_declared: false,
            keeps_bounds,
            blocks_writers: table.leaderless().is_some(),
        };
        Ok((layout, target.fragments.to_vec()))
    }
}

/// Returns true for a table that is co-located with one that has a region column.
fn is_derived_by_row(catalog: &Catalog, table: &Arc<Table>) -> bool {
    table.region_column().is_none() && catalog.tables.root_of(table).region_column().is_some()
}

/// Gives a table, and those that are co-located with it, as many fragments in a new region as in their smallest one.
pub(super) fn add_region(catalog: &mut Catalog, old: &Table, region: &str) -> Result<()> {
    if old.region_column().is_none() || old.regions().contains(region) {
        return Err(prerequisite_error(format!("the regions of table \"{}\" have changed concurrently", old.name)));
    }
    check_idle(catalog, old)?;
    check_all_serve(old)?;
    let locality = Locality::new(region, catalog.placement().survival_of(old));
    catalog.placement().check_locality(&locality)?;
    let modulus = |fragment: &Fragment| match fragment.bounds {
        FragmentBounds::Regional { modulus, .. } => modulus,
        _ => 1,
    };
    let mut table = old.clone();
    regions::append_fragments(catalog, &mut table, &locality, old.fragments.iter().map(modulus).min().unwrap_or(1))?;
    for fragment in &mut table.fragments[old.fragments.len()..] {
        fragment.id = FragmentId(catalog.fresh_id()?);
    }
    let table = Arc::new(table);
    catalog.tables.insert(table.id, table.clone());
    let added = &table.fragments[old.fragments.len()..];
    added.iter().try_for_each(|fragment| fragments::add_derived_fragments(catalog, table.id, fragment))
}

/// Drops the fragments that a table, and those that are co-located with it, have in a region.
pub(super) fn drop_region(catalog: &mut Catalog, root: &Table, region: &str) -> Result<()> {
    check_idle(catalog, root)?;
    let is_kept = |position: usize| root.fragments[position].bounds.region() != Some(region);
    if !(0..root.fragments.len()).any(is_kept) {
        return Err(prerequisite_error(format!("region \"{region}\" is the last region of table \"{}\"", root.name))
            .hint("Use ALTER TABLE … SET (region_column = none) first."));
    }
    for mut table in catalog.placement().co_located_tables(root.id).into_iter().map(Arc::unwrap_or_clone) {
        let kept = table.fragments.iter().enumerate().filter(|(position, _)| is_kept(*position));
        table.fragments = kept.map(|(_, fragment)| fragment.clone()).collect();
        catalog.tables.insert(table.id, Arc::new(table));
    }
    Ok(())
}
