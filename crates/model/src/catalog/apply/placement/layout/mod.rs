//! Applies the steps of a layout change.
//!
//! Invariants:
//! - A change starts only if the catalog at its end would be valid.
//! - A replica change drops a serving replica only when its replacement serves, or all requested replicas do.

mod allocation;
mod colocation;
mod lost_region;
pub(super) mod plan;
mod regions;

use super::groups::GroupAllocator;
use super::{repartition_plan, replica_moves};
use crate::catalog::apply::errors::{check_all_serve, prerequisite_error};
use crate::catalog::apply::tables::{create, indexes, leaderless};
use crate::{
    Allocation, Catalog, CatalogCommand, Error, ErrorKind, Fragment, FragmentId, Fragmentation, LayoutRequest,
    LayoutStep, NamedObject, PendingReplica, RelationName, Repartition, RepartitionStep, ReplicaChange, Replication,
    Result, SIBLINGS_COLUMN, SiteId, Sites, SpreadCause, Table, Tag, TargetLayout,
};
use plan::plan;
use std::sync::Arc;

pub(crate) fn apply(catalog: &mut Catalog, name: &RelationName, step: &LayoutStep) -> Result<()> {
    let table = catalog.table_named(name)?;
    let change = table.repartitioning.replica_change.as_deref();
    match (step, change.filter(|change| change.next_step(&table).as_ref() == Some(step))) {
        (LayoutStep::Begin(request), _) => begin(catalog, &table, request),
        (LayoutStep::Cancel, _) => cancel(catalog, &table),
        (LayoutStep::AddRegion(region), _) => regions::add_region(catalog, &table, region),
        (LayoutStep::DropRegion(region), _) => regions::drop_region(catalog, &table, region),
        (LayoutStep::AbandonRegion(region), _) => lost_region::abandon_region(catalog, &table, region),
        (LayoutStep::AddReplicas, Some(change)) => add_replicas(catalog, &table, change),
        (LayoutStep::Finish, Some(change)) => finish(catalog, &table, change),
        (_, None) => Err(prerequisite_error(format!("the replicas of table \"{name}\" have changed concurrently"))),
    }
}

fn begin(catalog: &mut Catalog, table: &Table, request: &LayoutRequest) -> Result<()> {
    let (layout, targets) = plan(catalog, &mut GroupAllocator::new(catalog), table, request)?;
    let mut trial = catalog.clone();
    let name = table.name.clone();
    if needs_new_fragments(&catalog.sites, table, &layout, &targets) {
        check_all_serve(table)?;
        begin_repartition(catalog, table, layout, targets, request.spread == Some(SpreadCause::Automatic))?;
        return catalog.apply(&CatalogCommand::Repartition { table: name, step: RepartitionStep::Switch }).map(drop);
    }
    let change = ReplicaChange {
        id: FragmentId(catalog.fresh_id()?),
        layout,
        previous: table.fragments.iter().map(|fragment| fragment.all_replicas().collect()).collect(),
        sites: targets.into_iter().map(|target| target.replicas).collect(),
    };
    // A background job adds the replicas, and would retry for as long as a failed build leaves its index.
    if change.added_replicas().next().is_some() {
        catalog.placement().co_located_tables(table.id).iter().try_for_each(|own| indexes::check_may_copy_rows(own))?;
    }
    let mut changing = table.clone();
    changing.repartitioning.replica_change = Some(Box::new(change));
    // Validate the result like a new table, because existing fragments are exempt from the checks of quorums.
    catalog.tables.remove(&table.id);
    trial.tables.insert(table.id, Arc::new(changing.with_target_layout()));
    leaderless::check_leaderless(&trial, catalog)?;
    catalog.tables.insert(table.id, Arc::new(changing));
    Ok(())
}

/// Returns true unless adding, moving and dropping replicas is enough. An adopted table cannot have a second replica,
/// and a site cannot store a fragment for two replica groups.
fn needs_new_fragments(sites: &Sites, table: &Table, layout: &TargetLayout, targets: &[Fragment]) -> bool {
    let conflict = match &layout.replication {
        Replication::Global => return !table.is_global(),
        _ if table.is_global() => return true,
        Replication::Leaderless(options) => Some(options.conflict),
        Replication::All | Replication::Quorum => None,
    };
    let is_rigid = |(old, new): (&Fragment, &Fragment)| {
        let has_group = old.all_replicas().chain(new.all_replicas()).any(|site| sites.is_group(site));
        old.replicas != new.replicas && (has_group || !old.adopted.is_empty())
    };
    !layout.keeps_bounds
        || conflict != table.leaderless().map(|options| options.conflict)
        || table.fragments.iter().zip(targets).any(is_rigid)
}

/// Gives a table and the tables that are derived from it their target fragments.
fn begin_repartition(
    catalog: &mut Catalog,
    head: &Table,
    layout: TargetLayout,
    targets: Vec<Fragment>,
    by_load: bool,
) -> Result<()> {
    let mut pending = vec![(head.clone(), layout, targets)];
    let mut tables = vec![];
    while let Some((mut table, layout, mut targets)) = pending.pop() {
        if table.preparation.is_some() {
            let message = format!("a schema change of table \"{}\" is in progress", table.name);
            return Err(prerequisite_error(message).hint("Wait until it has finished, or cancel it."));
        }
        if let Some(index) = table.indexes.iter().find(|index| index.invalid) {
            let name = table.declared_index_name(Some(index.id)).unwrap_or_default();
            let hint = if index.collated.is_some() {
                "Wait until REINDEX has finished, or run it again."
            } else {
                "Wait until the index is built, or drop it."
            };
            return Err(
                prerequisite_error(format!("index \"{name}\" of table \"{}\" is not valid", table.name)).hint(hint)
            );
        }
        for target in &mut targets {
            target.id = FragmentId(catalog.fresh_id()?);
        }
        let sources = table.fragments.iter().map(|source| source.id).collect();
        let keeps_bounds = layout.keeps_bounds;
        table.repartitioning.in_progress = Some(Repartition {
            sources,
            targets: targets.into(),
            by_load,
            by_size: false,
            layout: Some(Box::new(layout)),
            rekey: None,
        });
        let parent = table.with_target_layout();
        for child in catalog.tags().derived_from(table.id) {
            let (layout, targets) = colocation::follow(&child, &parent, keeps_bounds)?;
            pending.push((Arc::unwrap_or_clone(child), layout, targets));
        }
        tables.push(table);
    }
    for table in &tables {
        catalog.tables.insert(table.id, Arc::new(table.clone()));
    }
    let blocks_writers = tables.iter().any(|table| {
        table.target_layout().is_some_and(|layout| layout.blocks_writers)
            || catalog.placement().fills_targets_under_lock(table)
    });
    for mut table in tables {
        if let Some(Repartition { layout: Some(layout), .. }) = &mut table.repartitioning.in_progress {
            layout.blocks_writers = blocks_writers;
        }
        catalog.tables.insert(table.id, Arc::new(table));
    }
    Ok(())
}

/// Replaces all fragments of a table with its targets, and installs the layout.
pub(super) fn switch(catalog: &mut Catalog, old: &Table, layout: &TargetLayout) -> Result<()> {
    let mut table = old.with_target_layout();
    if table.leaderless().is_some() && catalog.tags().references_to(table.id).next().is_some() {
        return Err(leaderless::foreign_key_error(&table));
    }
    if table.position_of(SIBLINGS_COLUMN).is_none() {
        create::add_siblings_column(catalog, &mut table)?;
    }
    catalog.names.retain(|_, object| *object != NamedObject::Fragment(old.id));
    for fragment in table.fragments.partitions().filter(|_| layout.is_declared) {
        catalog.names.check_unused(&old.name.sibling(&fragment.name))?;
        catalog.names.insert(old.name.sibling(&fragment.name), NamedObject::Fragment(old.id));
    }
    table.column_orders.retain(|order| layout.is_declared && table.fragments.position_of(&order.fragment).is_some());
    table.repartitioning.generation += 1;
    table.repartitioning.auto &= table.fragmentation.has_halves() || table.region_column().is_some();
    if !layout.keeps_bounds {
        table.repartitioning.by_load.clear();
    }
    set_allocation(catalog, old, layout.allocation.clone());
    catalog.tables.insert(old.id, Arc::new(table));
    Ok(())
}

/// Stores an allocation, without the unused sites that were dropped during the change.
fn set_allocation(catalog: &mut Catalog, table: &Table, mut allocation: Allocation) {
    allocation.sites.retain(|site| catalog.sites.contains_key(site));
    catalog.allocations.insert(table.id, allocation);
}

fn add_replicas(catalog: &mut Catalog, root: &Table, change: &ReplicaChange) -> Result<()> {
    for (position, site) in change.next_replicas(root) {
        // Stale replicas come last, so they are replaced first.
        let replaces =
            root.fragments[position].all_replicas().filter(|own| !change.sites[position].contains(own)).last();
        let pending = PendingReplica { replaces, stale: false, since: replica_moves::next_version(catalog) };
        replica_moves::update_co_located_fragments(catalog, root.id, position, |fragment| {
            fragment.joining.insert(site, pending);
            Ok(())
        })?;
    }
    Ok(())
}

fn finish(catalog: &mut Catalog, root: &Table, change: &ReplicaChange) -> Result<()> {
    for mut table in catalog.placement().co_located_tables(root.id).into_iter().map(Arc::unwrap_or_clone) {
        for (fragment, sites) in table.fragments.iter_mut().zip(&change.sites) {
            fragment.replicas.retain(|site| sites.contains(site));
            fragment.joining.clear();
            fragment.stale_replicas.clear();
        }
        (table.replication, table.on_replica_down) = (change.layout.replication.clone(), change.layout.on_replica_down);
        table.repartitioning.replica_change = None;
        catalog.tables.insert(table.id, Arc::new(table));
    }
    set_allocation(catalog, root, change.layout.allocation.clone());
    Ok(())
}

fn cancel(catalog: &mut Catalog, table: &Table) -> Result<()> {
    let Some(head) =
        catalog.placement().changing_tables(table.id).into_iter().find(|head| head.target_layout().is_some())
    else {
        return Err(prerequisite_error(format!("the layout of table \"{}\" is not being changed", table.name)));
    };
    if let Some(change) = &head.repartitioning.replica_change {
        for (position, site) in change.added_replicas() {
            replica_moves::update_co_located_fragments(catalog, head.id, position, |fragment| {
                remove_pending_replica(fragment, site, change.previous[position].len());
                Ok(())
            })?;
        }
    }
    abandon(catalog, &head);
    Ok(())
}

/// Removes a replica that does not serve, unless it has replaced another and is needed to keep `count` replicas.
fn remove_pending_replica(fragment: &mut Fragment, site: SiteId, count: usize) {
    let pending = || fragment.joining.iter().chain(&fragment.stale_replicas);
    let others = pending().filter(|(other, replica)| **other != site && replica.replaces.is_none());
    let is_replacing = pending().any(|(own, replica)| *own == site && replica.replaces.is_some());
    if !is_replacing && fragment.replicas.len() + others.count() < count {
        return;
    }
    fragment.joining.remove(&site);
    // An operator may yet choose any replica of a lost fragment.
    if !fragment.lost {
        fragment.stale_replicas.remove(&site);
    }
}

fn abandon(catalog: &mut Catalog, table: &Table) {
    repartition_plan::abort_repartition(catalog, &catalog.placement().co_located(table.id));
    if let Some(table) = catalog.tables.get_mut(&table.id) {
        Arc::make_mut(table).repartitioning.replica_change = None;
    }
}

/// Abandons the layout changes whose plan `command` has invalidated, and protects the sites of the others.
pub(crate) fn reconcile(catalog: &mut Catalog, before: &Catalog, command: &CatalogCommand) -> Result<()> {
    for old in before.tags().tables(Tag::Changing) {
        let Some(layout) = old.target_layout() else { continue };
        let Some(table) = catalog.tables.get(&old.id).filter(|new| new.change_id().is_some()).cloned() else {
            continue;
        };
        let is_same = |id| catalog.tables.get(id).zip(before.tables.get(id)).is_some_and(|(a, b)| Arc::ptr_eq(a, b));
        let is_move = matches!(command, CatalogCommand::BeginMove { .. } | CatalogCommand::CancelMove { .. });
        let is_invalid = (is_move && !is_same(&old.id))
            || matches!(&layout.fragmentation, Fragmentation::Derived { parent, .. } if !is_same(parent))
            || (table.fragments.len(), table.on_replica_down) != (old.fragments.len(), old.on_replica_down)
            || (&table.fragmentation, &table.replication) != (&old.fragmentation, &old.replication);
        if is_invalid {
            abandon(catalog, &table);
        } else if let CatalogCommand::DropSite { name } = command {
            let is_dropped = |site: &SiteId| !catalog.sites.contains_key(site);
            if table.with_target_layout().fragments.iter().flat_map(|target| &target.replicas).any(is_dropped) {
                let message = format!("cannot drop site \"{name}\" because table \"{}\" is moving to it", table.name);
                return Err(Error::new(ErrorKind::DependentObjects, message).hint("Use CANCEL LAYOUT CHANGE first."));
            }
        }
    }
    Ok(())
}
