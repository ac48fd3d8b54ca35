//! Applies the steps of a repartition (a split or merge) to all co-located tables.
//!
//! Invariant: the target fragments (the new fragments that will replace the source fragments) are built from the table
//! definitions as of the start of the repartition. Any other change to one of these tables aborts the repartition.

use super::repartition_plan::RepartitionPlan;
use super::{layout, repartition_plan};
use crate::catalog::apply::errors;
use crate::catalog::apply::errors::prerequisite_error;
use crate::catalog::objects::limits;
use crate::{
    Catalog, Error, Fragment, FragmentBounds, FragmentId, Fragmentation, NamedObject, RelationId, RelationName,
    Repartition, RepartitionOp, RepartitionStep, Result, SiteId, Table, Tag,
};
use std::sync::Arc;

/// The reason for a repartition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Request,
    Load,
    Size,
}

pub(crate) fn apply_repartition_step(
    catalog: &mut Catalog,
    table: &RelationName,
    step: &RepartitionStep,
) -> Result<()> {
    let named_table = catalog.table_named(table)?;
    let root = catalog.tables.root_of(&named_table).clone();
    let changing = catalog.placement().changing_tables(root.id);
    match (step, changing.first().and_then(|head| head.repartitioning.in_progress.as_ref())) {
        (RepartitionStep::Begin { operation, by_load, down_sites }, _) => {
            let plan = checked_plan(catalog, &root, operation, down_sites)?;
            begin_repartition(catalog, root.id, &plan, if *by_load { Cause::Load } else { Cause::Request })
        }
        (RepartitionStep::BeginBySize { operation, down_sites }, _) => {
            let plan = checked_plan(catalog, &root, operation, down_sites)?;
            begin_repartition(catalog, root.id, &plan, Cause::Size)
        }
        (_, None) => Err(prerequisite_error(format!("no fragment of table \"{table}\" is being split or merged"))),
        (RepartitionStep::Switch, Some(_)) => changing.iter().try_for_each(|table| match table.target_layout() {
            Some(target) => layout::switch(catalog, table, target),
            None => switch_to_targets(catalog, table.id, &root),
        }),
        (RepartitionStep::Abort, Some(_)) => {
            repartition_plan::abort_repartition(catalog, &catalog.placement().co_located(root.id));
            Ok(())
        }
    }
}

fn checked_plan(
    catalog: &Catalog,
    root: &Table,
    operation: &RepartitionOp,
    down_sites: &[SiteId],
) -> Result<RepartitionPlan> {
    errors::check_idle(catalog, root)?;
    let is_shard = |name: &str| root.fragments.iter().any(|own| own.name == name && own.bounds.is_shard());
    match operation {
        RepartitionOp::Move { .. } => {}
        RepartitionOp::Spread(_) => catalog.placement().check_may_have_shards(root)?,
        RepartitionOp::Split { fragment, .. } if is_shard(fragment) => {
            catalog.placement().check_may_have_shards(root)?
        }
        _ => catalog.placement().check_may_be_split(root)?,
    }
    errors::check_all_serve(root)?;
    repartition_plan::plan_repartition(catalog, root, operation, down_sites)
}

fn begin_repartition(catalog: &mut Catalog, root: RelationId, plan: &RepartitionPlan, cause: Cause) -> Result<()> {
    let by_load = cause == Cause::Load;
    let by_size = cause == Cause::Size;
    for table in catalog.placement().co_located_tables(root) {
        let parents: Vec<FragmentId> = match table.fragmentation {
            Fragmentation::Derived { parent, direct: false, .. } => catalog
                .tables
                .get(&parent)
                .iter()
                .flat_map(|parent| parent.target_fragments())
                .map(|target| target.id)
                .collect(),
            _ => vec![],
        };
        let mut targets = vec![];
        let mut names = vec![];
        for (position, target) in plan.targets.iter().enumerate() {
            let name = repartition_plan::choose_target_name(&catalog.names, &table, &plan.sources, target.name, &names);
            names.push(name.clone());
            targets.push(Fragment {
                id: FragmentId(catalog.fresh_id()?),
                name,
                bounds: parents.get(position).map_or_else(|| target.bounds.clone(), |id| FragmentBounds::Derived(*id)),
                replicas: target.sites.clone(),
                adopted: Default::default(),
                joining: Default::default(),
                stale_replicas: Default::default(),
                lost: false,
                original_id: None,
            });
        }
        let sources = plan.sources.iter().map(|position| table.fragments[*position].id).collect();
        let mut table = Arc::unwrap_or_clone(table);
        table.repartitioning.in_progress =
            Some(Repartition { sources, targets: targets.into(), by_load, by_size, layout: None, rekey: None });
        catalog.tables.insert(table.id, Arc::new(table));
    }
    Ok(())
}

/// Replaces a table's sources. `root` is the root of its co-located tables before the switch.
fn switch_to_targets(catalog: &mut Catalog, id: RelationId, root: &Table) -> Result<()> {
    let Some(old) = catalog.tables.get(&id).cloned() else { return Ok(()) };
    let mut table = (*old).clone();
    let (Some(Repartition { sources, targets, by_load, .. }), Some(&first)) =
        (table.repartitioning.in_progress.take(), old.source_positions().first())
    else {
        return Err(Error::internal(format!(
            "table \"{}\" has no target fragments although its parent is being repartitioned",
            table.name
        )));
    };
    if repartition_plan::is_declared_fragment(catalog, &old, &old.fragments[first].name) {
        for source in old.fragments.partitions().filter(|f| sources.contains(&f.id)) {
            catalog.names.remove(&old.name.sibling(&source.name));
        }
        for target in targets.partitions() {
            catalog.names.check_unused(&old.name.sibling(&target.name))?;
            catalog.names.insert(old.name.sibling(&target.name), NamedObject::Fragment(id));
        }
    }
    // The parts of a split partition, and a merged one, have the order of columns of the first source.
    let listed: Vec<_> = old.listed_columns(Some(first)).into_iter().map(|column| column.id).collect();
    table
        .column_orders
        .retain(|order| old.fragments.iter().any(|f| f.name == order.fragment && !sources.contains(&f.id)));
    targets.partitions().for_each(|target| table.set_column_order(&target.name, listed.clone()));
    table.fragments[first] = targets[0].clone();
    table.fragments.retain(|f| !sources.contains(&f.id));
    // The fragments of a partition or a region stay adjacent.
    let are_shards = root.has_target_shards();
    let count = table.fragments.len();
    let next = if are_shards || root.region_column().is_some() { count.min(first + 1) } else { count };
    table.fragments.splice(next..next, targets[1..].iter().cloned());
    if old.has_target_shards() {
        table.normalize_nesting();
    }
    table.repartitioning.generation += 1;
    let undoable = &mut table.repartitioning.by_load;
    undoable.retain(|bounds| targets.iter().all(|target| target.bounds != *bounds));
    let is_split = sources.len() == 1 && targets.len() > 1;
    if by_load && is_split && !are_shards && !matches!(table.fragmentation, Fragmentation::Derived { .. }) {
        undoable.push(old.fragments[first].bounds.clone());
        undoable.drain(..undoable.len().saturating_sub(limits::MAX_FRAGMENTS));
    }
    catalog.tables.insert(id, Arc::new(table));
    Ok(())
}

/// Aborts every repartition whose tables, or whose set of co-located tables, have changed since `before`, and
/// every move whose target site was dropped.
pub(crate) fn abort_invalidated_repartitions(catalog: &mut Catalog, before: &Catalog) {
    for table in before.tags().tables(Tag::Changing).filter(|table| table.repartitioning.in_progress.is_some()) {
        if catalog.tables.get(&table.id).is_some_and(|own| own.has_sealed_rekey()) {
            continue;
        }
        let co_located = before.placement().co_located(table.id);
        let is_same = |id| catalog.tables.get(id).zip(before.tables.get(id)).is_some_and(|(a, b)| Arc::ptr_eq(a, b));
        let mut sites = table.target_fragments().iter().flat_map(|target| &target.replicas);
        let lacks_site = table.is_moving_by_repartition() && sites.any(|site| !catalog.sites.contains_key(site));
        if lacks_site || !co_located.iter().all(is_same) || catalog.placement().co_located(table.id) != co_located {
            repartition_plan::abort_repartition(catalog, &co_located);
        }
    }
}
