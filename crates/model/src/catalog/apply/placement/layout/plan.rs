//! Turns a layout request into the settings and fragments that a table will have.
//!
//! Invariant: a table keeps the names and bounds of its fragments unless the request asks for other fragments. An
//! unspread table that leaves the default groups gets those of a spread table.

use super::allocation::Allocator;
use super::colocation;
use super::regions::TargetRegions;
use crate::catalog::apply::errors::{check_all_serve, check_idle, invalid};
use crate::catalog::apply::placement::groups::GroupAllocator;
use crate::catalog::apply::placement::repartition_plan;
use crate::catalog::apply::tables::fragments::{check_bounds, check_partition_key};
use crate::catalog::objects::{limits, names};
use crate::{
    Allocation, Catalog, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, Fragmentation, Fragments,
    LayoutRequest, NewFragmentation, OnReplicaDown, Replication, Result, SpreadCause, SpreadPlan, Table, Tables,
    TargetLayout,
};

/// Returns the target layout and its fragments, which have no IDs yet.
pub(crate) fn plan(
    catalog: &Catalog,
    groups: &mut GroupAllocator,
    table: &Table,
    request: &LayoutRequest,
) -> Result<(TargetLayout, Vec<Fragment>)> {
    check_can_change(catalog, table)?;
    let stays_global = table.is_global() && request.replication.is_none() && !places_rows(request);
    if stays_global || request.replication == Some(Replication::Global) {
        return plan_global(catalog, table, request);
    }
    if table.is_global() {
        return plan_leaving_global(catalog, groups, table, request);
    }
    if let Some(chosen) = &request.plan {
        return plan_chosen(catalog, table, chosen);
    }
    let regions = TargetRegions::resolve(catalog, table, request)?;
    if let Some(column) = regions.column {
        return regions.plan_by_row(catalog, groups, table, request, column);
    }
    let (base, is_unspread) = regions.base_request(catalog, table, request);
    let (mut layout, mut fragments) = plan_without_regions(catalog, groups, table, &base)?;
    layout.allocation.may_spread |= is_unspread;
    if layout.keeps_bounds && layout.allocation.on_default_groups && !request.regions.is_empty() {
        // A table that only changes its region keeps a shard key that Atoll has chosen, and keeps splitting.
        layout.allocation.family = catalog.allocations.get(&table.id).and_then(|own| own.family);
    }
    regions.place(groups, table, request, &mut layout, &mut fragments)?;
    Ok((layout, fragments))
}

fn plan_without_regions(
    catalog: &Catalog,
    groups: &mut GroupAllocator,
    table: &Table,
    request: &LayoutRequest,
) -> Result<(TargetLayout, Vec<Fragment>)> {
    let spread_count = catalog.sites.spread_fragment_count().filter(|_| catalog.placement().is_unspread(table));
    if request.spread.is_some() && spread_count.is_none() {
        return Err(already_changed_error(table));
    }
    if let Some(NewFragmentation::Derived { parent, column }) = &request.fragmentation {
        catalog.placement().check_may_be_split(&table.without_shards())?;
        return colocation::attach(catalog, table, parent, column);
    }
    let was_declared =
        table.fragments.iter().any(|fragment| repartition_plan::is_declared_fragment(catalog, table, &fragment.name));
    let fragmentation = fragmentation(&catalog.tables, table, request, was_declared)?;
    let allocator = Allocator::new(catalog, table, request, fragmentation == Fragmentation::None)?;
    let mut target = Table { fragmentation, fragments: Fragments::default(), ..table.clone() };
    let mut keeps_bounds = request.fragmentation.is_none() && request.fragments.is_none();
    let stays_unspread =
        spread_count.is_some() && keeps_bounds && allocator.on_default_groups && request.spread.is_none();
    if let Some(count) = spread_count.filter(|_| keeps_bounds && !stays_unspread) {
        add_hash_fragments(&mut target.fragments, table.spread_prefix(), count)?;
        keeps_bounds = false;
    } else if !keeps_bounds {
        let default_count = table.fragments.partitions().count().max(allocator.site_count());
        add_fragments(&mut target, request, spread_count.unwrap_or(default_count as u32))?;
        keeps_bounds = !was_declared
            && request.declared.is_empty()
            && target.fragmentation == table.fragmentation
            && target.fragments.iter().map(|new| &new.bounds).eq(table.fragments.iter().map(|old| &old.bounds));
    }
    let mut fragments = if keeps_bounds {
        table.fragments.iter().map(|old| unplaced(old.name.clone(), old.bounds.clone())).collect()
    } else {
        catalog.placement().check_may_be_split(&table.without_shards())?;
        target.fragments.to_vec()
    };
    if fragments.is_empty() {
        let message = format!("table \"{}\" has no fragments", table.name);
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("Declare them with CREATE TABLE … PARTITION OF, or with ALTER TABLE … PARTITION BY."));
    }
    let mut allocation = allocator.allocate(groups, &mut fragments, keeps_bounds)?;
    allocation.may_spread = stays_unspread;
    allocation.family = (request.spread == Some(SpreadCause::Automatic)).then_some(table.id);
    let on_replica_down = match allocator.replication {
        Replication::All => table.on_replica_down,
        Replication::Quorum | Replication::Leaderless(_) | Replication::Global => OnReplicaDown::Refuse,
    };
    let layout = TargetLayout {
        fragmentation: target.fragmentation,
        replication: allocator.replication,
        on_replica_down: request.on_replica_down.unwrap_or(on_replica_down),
        allocation,
        is_declared: if keeps_bounds { was_declared } else { !request.declared.is_empty() },
        keeps_bounds,
        // The replicas of a leaderless table receive rows from each other rather than from writers.
        blocks_writers: table.leaderless().is_some(),
    };
    Ok((layout, fragments))
}

/// Returns true if a request asks for fragments or sites, of which a global table leaves no choice.
fn places_rows(request: &LayoutRequest) -> bool {
    let plain = LayoutRequest {
        fragmentation: request.fragmentation.clone().filter(|scheme| *scheme == NewFragmentation::Replicated),
        replication: request.replication.clone(),
        on_replica_down: request.on_replica_down,
        down_sites: request.down_sites.clone(),
        ..LayoutRequest::default()
    };
    *request != plain
}

/// Plans a copy in each default group. The copies of a table that is already global stay where they are.
fn plan_global(catalog: &Catalog, table: &Table, request: &LayoutRequest) -> Result<(TargetLayout, Vec<Fragment>)> {
    if places_rows(request) {
        return Err(invalid("cannot specify a layout with replication = 'global'")
            .detail("A global table has one fragment, with a copy in every default replica group."));
    }
    let keeps_bounds = table.fragmentation == Fragmentation::None;
    if !keeps_bounds {
        catalog.placement().check_may_be_split(&table.without_shards())?;
    }
    let name = table.fragments.first().filter(|_| keeps_bounds).map_or(table.name.as_str(), |only| only.name.as_str());
    let copies = catalog.global_tables().groups()?;
    let current = table.is_global().then_some(table.on_replica_down);
    let layout = TargetLayout {
        fragmentation: Fragmentation::None,
        replication: Replication::Global,
        on_replica_down: request.on_replica_down.or(current).unwrap_or(Replication::Global.default_on_replica_down()),
        allocation: Allocation::new(vec![], 1),
        is_declared: false,
        keeps_bounds,
        blocks_writers: table.leaderless().is_some(),
    };
    Ok((layout, vec![Fragment::serving(FragmentId(0), name.to_owned(), FragmentBounds::All, copies)]))
}

/// Plans another layout for a global table, as if it were a default table with one fragment.
fn plan_leaving_global(
    catalog: &Catalog,
    groups: &mut GroupAllocator,
    table: &Table,
    request: &LayoutRequest,
) -> Result<(TargetLayout, Vec<Fragment>)> {
    let mut plain = Table { replication: Replication::All, on_replica_down: OnReplicaDown::Refuse, ..table.clone() };
    let default_groups = catalog.placement().groups_for_new_fragments().ok();
    let has_default_groups = default_groups.is_some();
    let mut home = default_groups.map_or_else(|| catalog.global_tables().groups(), Ok)?;
    home.truncate(1);
    for fragment in &mut plain.fragments {
        *fragment = Fragment::serving(fragment.id, fragment.name.clone(), fragment.bounds.clone(), home.clone());
    }
    let is_default = has_default_groups
        && request.sites.is_empty()
        && request.group.is_empty()
        && request.replicas.is_none()
        && matches!(request.replication, None | Some(Replication::Quorum));
    let request = LayoutRequest { on_default_groups: request.on_default_groups || is_default, ..request.clone() };
    plan(catalog, groups, &plain, &request)
}

/// Plans the layout that Atoll has chosen, unless a concurrent change has ruled it out.
fn plan_chosen(catalog: &Catalog, table: &Table, chosen: &SpreadPlan) -> Result<(TargetLayout, Vec<Fragment>)> {
    if catalog.shard_keys().candidates(table).iter().all(|key| key.columns != chosen.key) {
        return Err(already_changed_error(table));
    }
    let locality = catalog.placement().locality_of_table(table);
    let fragmentation = Fragmentation::Hash(chosen.key.clone());
    let keeps_bounds = fragmentation == table.fragmentation
        && chosen.fragments.iter().map(|(bounds, _)| bounds).eq(table.fragments.iter().map(|old| &old.bounds));
    let mut fragments = vec![];
    for (position, (bounds, group)) in chosen.fragments.iter().enumerate() {
        let name = match bounds {
            _ if !catalog.sites.is_default_group(*group) || catalog.sites.locality_of(*group) != locality => {
                return Err(already_changed_error(table));
            }
            _ if keeps_bounds => table.fragments[position].name.clone(),
            FragmentBounds::Hash { remainder, .. } => format!("{}_{remainder}", table.spread_prefix()),
            _ => return Err(Error::internal("a table spreads only to hash fragments")),
        };
        fragments.push(Fragment::serving(FragmentId(0), name, bounds.clone(), vec![*group]));
    }
    let layout = TargetLayout {
        fragmentation,
        replication: table.replication.clone(),
        on_replica_down: table.on_replica_down,
        allocation: Allocation { family: Some(chosen.family), ..Allocation::in_locality(locality) },
        is_declared: false,
        keeps_bounds,
        blocks_writers: false,
    };
    Ok((layout, fragments))
}

fn already_changed_error(table: &Table) -> Error {
    super::prerequisite_error(format!("the layout of table \"{}\" has already changed", table.name))
}

fn check_can_change(catalog: &Catalog, table: &Table) -> Result<()> {
    if catalog.topics.broker_topic(table.id).is_some() {
        return Err(Error::unsupported(format!("cannot change the layout of topic \"{}\"", table.name))
            .detail("A broker stores its events."));
    }
    check_idle(catalog, table)?;
    table.fragments.iter().try_for_each(|fragment| table.check_not_lost(fragment))?;
    if table.fragments.iter().any(Fragment::is_moving) { check_all_serve(table) } else { Ok(()) }
}

fn fragmentation(tables: &Tables, table: &Table, request: &LayoutRequest, was_declared: bool) -> Result<Fragmentation> {
    let bind = |columns: &[String]| {
        table.bind(columns, |name: &str| {
            Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in partition key does not exist"))
        })
    };
    let scheme = match (&request.fragmentation, &table.fragmentation) {
        (Some(NewFragmentation::Default), _) => Fragmentation::Hash(table.key.clone()),
        (Some(NewFragmentation::Replicated), _) => Fragmentation::None,
        (Some(NewFragmentation::Hash(columns)), _) => Fragmentation::Hash(bind(columns)?),
        (Some(NewFragmentation::Range(columns)), _) => Fragmentation::Range(bind(columns)?),
        (Some(NewFragmentation::List(column)), _) => Fragmentation::List(bind(std::slice::from_ref(column))?[0]),
        (_, Fragmentation::Derived { parent, .. }) => {
            let root = tables.get(parent).map_or("", |parent| tables.root_of(parent).name.as_str());
            return Err(invalid(format!("table \"{}\" has the layout of table \"{root}\"", table.name))
                .hint(format!("Change the layout of \"{root}\", or add the option colocate_with = none.")));
        }
        (_, Fragmentation::None) if request.fragments.is_some() => Fragmentation::Hash(table.key.clone()),
        (_, current) => current.clone(),
    };
    let is_declared = if request.fragmentation.is_some() { !request.declared.is_empty() } else { was_declared };
    if request.fragments.is_some() && (is_declared || !matches!(scheme, Fragmentation::Hash(_))) {
        return Err(invalid("option \"fragments\" is only valid for hash fragments that are not declared by name")
            .hint("Use ALTER TABLE … PARTITION BY HASH (…) WITH (fragments = …)."));
    }
    Ok(scheme)
}

fn add_fragments(target: &mut Table, request: &LayoutRequest, default_count: u32) -> Result<()> {
    check_partition_key(target)?;
    for new in &request.declared {
        names::check(&new.name)?;
        limits::check("fragments in a table", target.fragments.len(), limits::MAX_FRAGMENTS)?;
        check_bounds(target, &new.name, &new.bounds)?;
        target.fragments.push(unplaced(new.name.clone(), new.bounds.clone()));
    }
    match target.fragmentation {
        _ if !request.declared.is_empty() => {}
        Fragmentation::None => target.fragments.push(unplaced(target.name.to_string(), FragmentBounds::All)),
        Fragmentation::Hash(_) => {
            add_hash_fragments(&mut target.fragments, &target.name, request.fragments.unwrap_or(default_count))?;
        }
        _ => {
            let message = "list and range partitioning of an existing table require a list of partitions";
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message)
                .hint("Add (PARTITION a FOR VALUES …, PARTITION b DEFAULT) after the partition key."));
        }
    }
    Ok(())
}

fn add_hash_fragments(fragments: &mut Fragments, prefix: &str, modulus: u32) -> Result<()> {
    for remainder in 0..modulus {
        limits::check("fragments in a table", fragments.len(), limits::MAX_FRAGMENTS)?;
        fragments.push(unplaced(format!("{prefix}_{remainder}"), FragmentBounds::Hash { modulus, remainder }));
    }
    Ok(())
}

fn unplaced(name: String, bounds: FragmentBounds) -> Fragment {
    Fragment::serving(FragmentId(0), name, bounds, vec![])
}
