//! Rebuilds a table whose key or stored values change. The rows are copied to a staging table, whose fragments the
//! table then takes over.
//!
//! Invariant: the table keeps its ID and the IDs of its visible columns, so all references to it remain valid. Each new
//! fragment has the name, bounds and sites of the one that it replaces. A staging table is never committed.

use super::columns::{check_indexable, hashes_alike};
use super::foreign_keys::check_key_types;
use super::{columns, create, fragments, indexes};
use crate::catalog::apply::errors;
use crate::{
    Allocation, Catalog, Column, ColumnId, Error, ErrorKind, FragmentBounds, FragmentId, Fragmentation, NamedObject,
    NewColumn, NewLayout, RelationId, RelationName, Replication, Result, SIBLINGS_COLUMN, ShardKey, Table, Value,
};
use std::sync::Arc;

/// Checks that a table's rows can be copied to new fragments.
///
/// # Errors
/// `NotSupported`, with the reason.
pub fn check_can_rebuild(catalog: &Catalog, table: &Table) -> Result<()> {
    let reason = if table.fragments.iter().any(|fragment| !fragment.adopted.is_empty()) {
        "it is adopted from an external database"
    } else if catalog.topics.broker_topic(table.id).is_some() {
        "it is stored on a broker"
    } else {
        return Ok(());
    };
    Err(cannot_rebuild(table, reason))
}

pub(crate) fn begin_rebuild(
    catalog: &mut Catalog,
    name: &RelationName,
    staging: &RelationName,
    layout: &NewLayout,
) -> Result<()> {
    let mut old = catalog.table_named(name)?;
    // Co-located tables keep a fragment beside each shard.
    if catalog.tags().derived_from(old.id).is_empty() {
        old = Arc::new(old.without_shards());
    }
    check_can_rebuild(catalog, &old)?;
    catalog.names.check_unused(staging)?;
    errors::check_all_serve(&old)?;
    if let Some(column) = layout.columns.iter().find(|column| is_merged(&old, column)) {
        return Err(cannot_rebuild(&old, &format!("its replicas merge the values of column \"{}\"", column.name)));
    }
    // The copy has the table's ID and name until it is complete, so new indexes and sequences belong to the table.
    let mut new = Table { primary_key: None, indexes: vec![], global_indexes: vec![], ..(*old).clone() };
    new.columns.retain(|column| !column.hidden || column.key_expression().is_some());
    let mut changed = vec![];
    for column in &layout.columns {
        match new.position_of(&column.name) {
            Some(position) => {
                set_type(&mut new.columns[position], column);
                changed.push(new.columns[position].id);
            }
            None => columns::add_column(catalog, &mut new, column)?,
        }
    }
    for column in &mut new.columns {
        column.missing = Value::Null;
        column.widened_from = None;
        column.is_backfilled = false;
    }
    for index in old.index_names() {
        catalog.names.remove(&name.sibling(index));
    }
    create::add_key(catalog, &mut new, layout.primary_key.as_ref())?;
    layout.indexes.iter().try_for_each(|index| indexes::add_index(&mut catalog.names, &mut new, index))?;
    if catalog.families().has_chosen_key(&old) && (layout.resets_shard_key || !suits_shard_key(catalog, &new)) {
        replace_chosen_key(catalog, &old, &mut new);
    }
    adapt_fragmentation(catalog, &old, &mut new, &changed)?;
    for fragment in &mut new.fragments {
        fragment.id = FragmentId(catalog.fresh_id()?);
    }
    if new.leaderless().is_some() {
        // As in a split, all replicas receive the same unversioned rows.
        new.replication = Replication::All;
    }
    let id = RelationId(catalog.fresh_id()?);
    let (checks, foreign_keys, partition_members, repartitioning) = Default::default();
    let new = Table { id, name: staging.clone(), checks, foreign_keys, partition_members, repartitioning, ..new };
    catalog.names.insert(staging.clone(), NamedObject::Table(id));
    catalog.tables.insert(id, Arc::new(new));
    Ok(())
}

/// Returns true if Atoll could have chosen the shard key of a rebuilt table.
fn suits_shard_key(catalog: &Catalog, table: &Table) -> bool {
    let columns = table.fragmentation.columns();
    catalog.shard_keys().is_usable(ShardKey { table, columns })
        && (table.has_hidden_key() || table.key.starts_with(columns))
}

/// Shards a table by its whole key again. A shard key on which a statement has relied stays, like a declared one.
fn replace_chosen_key(catalog: &Catalog, old: &Table, new: &mut Table) {
    if !old.fragments.are_salted() && catalog.tags().derived_from(old.id).is_empty() {
        new.fragmentation = Fragmentation::Hash(new.key.clone());
    }
}

/// Lets default fragmentation follow the key. Rejects changes that would invalidate bounds or co-location.
/// The caller must keep the values that place rows, if other rows are stored with them.
fn adapt_fragmentation(catalog: &Catalog, old: &Table, new: &mut Table, changed: &[ColumnId]) -> Result<()> {
    let is_new_key = new.key != old.key || old.key.iter().any(|column| changed.contains(column));
    if is_new_key && catalog.topics.contains_key(&old.id) {
        return Err(cannot_rebuild(old, "its key identifies the events of a topic"));
    }
    let children = catalog.tags().derived_from(old.id);
    let is_declared = |name: &str| catalog.names.get(&old.name.sibling(name)) == Some(&NamedObject::Fragment(old.id));
    let is_sharded = matches!(old.fragmentation, Fragmentation::Hash(_))
        && !old.fragments.is_empty()
        && !old.fragments.iter().any(|fragment| is_declared(&fragment.name));
    if is_sharded && children.is_empty() && old.fragmentation == Fragmentation::Hash(old.key.clone()) {
        new.fragmentation = Fragmentation::Hash(new.key.clone());
    }
    if let Some(column) = old.region_column().filter(|_| old.fragmentation.has_halves() && children.is_empty()) {
        new.fragmentation = super::regions::fragmentation(catalog, new, column, 2)?;
    }
    let is_sharded = is_sharded || (old.region_column().is_some() && children.is_empty());
    let mut placing = old.fragmentation_positions().into_iter().map(|position| &old.columns[position]);
    let placing = placing.find(|column| changed.contains(&column.id));
    if old.fragments.are_salted() && (is_new_key || placing.is_some()) {
        return Err(cannot_rebuild(old, "it has a salted key").hint("Use ALTER TABLE … UNSALT KEY first."));
    }
    let is_affected = |child: &&Arc<Table>| match child.fragmentation {
        Fragmentation::Derived { direct, .. } => new.key != old.key && !direct,
        _ => false,
    };
    if let Some(child) = children.iter().find(is_affected) {
        return Err(cannot_rebuild(old, &format!("table \"{}\" is co-located by its key", child.name)));
    }
    let is_derived =
        matches!(old.fragmentation, Fragmentation::Derived { .. }) && !fragments::has_typed_bounds(catalog, old);
    let declared = old.without_shards();
    let only_selects_shard = |column: &Column| {
        let is_kept = |position: usize| hashes_alike(&new.columns[position].ty, &column.ty);
        let is_declared = |id: &ColumnId| declared.fragmentation.columns().contains(id);
        !changed.iter().any(is_declared) && new.position(column.id).is_some_and(is_kept)
    };
    match placing {
        Some(column) if !is_sharded && !is_derived && !only_selects_shard(column) => Err(Error::new(
            ErrorKind::InvalidTableDefinition,
            format!(
                "cannot alter column \"{}\" because it is part of the partition key of relation \"{}\"",
                column.name, old.name
            ),
        )),
        Some(column) => check_indexable(new, column.id),
        None => Ok(()),
    }
}

/// Ends the co-location of a table whose values no longer hash like its parent's. No row has to move.
fn detach_if_incompatible(catalog: &mut Catalog, table: &Arc<Table>) {
    let Fragmentation::Derived { parent, column, parent_column, direct: true } = table.fragmentation else {
        return;
    };
    let ty = |table: &Table, id| Some(table.columns[table.position(id)?].ty.clone());
    let referenced = catalog.tables.get(&parent).and_then(|parent| ty(parent, parent_column));
    if ty(table, column).zip(referenced).is_none_or(|(own, referenced)| hashes_alike(&own, &referenced)) {
        return;
    }
    let root = catalog.tables.root_of(table).clone();
    let fragmentation = match root.fragmentation {
        Fragmentation::None => Fragmentation::None,
        _ => Fragmentation::Hash(vec![column]),
    };
    catalog.tables.insert(table.id, Arc::new(Table { fragmentation, ..(**table).clone() }));
    if let Some(allocation) = catalog.allocations.get(&root.id).cloned() {
        catalog.allocations.insert(table.id, allocation);
    }
}

pub(crate) fn finish_rebuild(catalog: &mut Catalog, name: &RelationName, staging: &RelationName) -> Result<()> {
    let old = catalog.table_named(name)?;
    let staging = catalog.table_named(staging)?;
    catalog.names.remove(&staging.name);
    catalog.tables.remove(&staging.id);
    let Table { id, name, checks, foreign_keys, partition_members, mut repartitioning, replication, .. } =
        (*old).clone();
    // A leaderless replica looks for unversioned rows only after the first generation.
    repartitioning.generation += u64::from(old.leaderless().is_some());
    let new = Arc::new(Table {
        id,
        name,
        checks,
        foreign_keys,
        partition_members,
        repartitioning,
        replication,
        global_indexes: vec![],
        preparation: old.preparation.clone(),
        ..(*staging).clone()
    });
    catalog.tables.insert(id, new.clone());
    let allocation = catalog.allocations.get(&id).filter(|own| own.family.is_some()).cloned();
    if let Some(allocation) = allocation.filter(|_| new.fragmentation != old.fragmentation) {
        catalog.allocations.insert(id, Allocation { family: Some(id), ..allocation });
    }
    redirect_children(catalog, &old, &new);
    for table in catalog.tags().derived_from(id).iter().chain([&new]) {
        detach_if_incompatible(catalog, table);
    }
    catalog.tags().references_to(id).try_for_each(|(child, key)| check_key_types(child, &new, key))?;
    let mut parents = new.foreign_keys.iter().filter_map(|key| Some((catalog.tables.get(&key.parent)?, key)));
    parents.try_for_each(|(parent, key)| check_key_types(&new, parent, key))
}

/// Makes the fragments of co-located tables refer to those that have replaced the fragments of their parent.
pub(crate) fn redirect_children(catalog: &mut Catalog, old: &Table, new: &Table) {
    for child in catalog.tags().derived_from(old.id) {
        let mut child = (*child).clone();
        for fragment in &mut child.fragments {
            if let FragmentBounds::Derived(parent) = &mut fragment.bounds
                && let Some(position) = old.fragment_position(*parent)
            {
                *parent = new.fragments[position].id;
            }
        }
        catalog.tables.insert(child.id, Arc::new(child));
    }
}

/// Gives a column the type and the collation of `new`.
pub(super) fn set_type(column: &mut Column, new: &NewColumn) {
    (column.ty, column.declared, column.collation) = (new.ty.clone(), new.declared, new.collation.clone());
}

/// Returns true for a counter, a set or the siblings of a leaderless table.
fn is_merged(table: &Table, column: &NewColumn) -> bool {
    let Some(options) = table.leaderless() else { return false };
    let merge = table.position_of(&column.name).and_then(|position| options.merge_of(table.columns[position].id));
    merge.or(column.merge).is_some() || column.name == SIBLINGS_COLUMN
}

fn cannot_rebuild(table: &Table, reason: &str) -> Error {
    Error::unsupported(format!("cannot rewrite table \"{}\" because {reason}", table.name))
        .hint("Create a new table, and copy the rows with INSERT … SELECT.")
}
