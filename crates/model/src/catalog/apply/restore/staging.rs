//! The staging tables of a restore.
//!
//! Invariant: a staging table has the ID, stored columns and indexes of the table that it becomes, and new fragments.
//! It depends on no object outside its schema.

use crate::catalog::apply::remove;
use crate::catalog::apply::tables::partition_oids;
use crate::catalog::objects::limits;
use crate::{
    Catalog, Column, Error, ErrorKind, FragmentBounds, FragmentId, NamedObject, RelationId, RelationName, RestorePlan,
    RestoreScope, Result, SchemaId, Table, derived_values,
};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) fn create(catalog: &mut Catalog, plan: &RestorePlan, schema: SchemaId) -> Result<()> {
    let mut new_ids = BTreeMap::new();
    for fragment in plan.tables().flat_map(|table| &table.fragments) {
        if fragment.replicas.iter().any(|site| !catalog.sites.contains_key(site)) {
            return Err(Error::new(ErrorKind::UndefinedObject, "a site was dropped while the restore started"));
        }
        new_ids.insert(fragment.id, FragmentId(catalog.fresh_id()?));
    }
    // An extension lists its partitions by their OIDs.
    let keeps_oids = plan.scope == RestoreScope::Cluster
        && (partition_oids::are_needed(&plan.source.tables) || !plan.source.extension_members.is_empty());
    let renumber = |id: &mut FragmentId| *id = new_ids.get(id).copied().unwrap_or(*id);
    for source in plan.tables() {
        limits::check("tables", catalog.tables.len(), limits::MAX_RELATIONS)?;
        let id = if plan.scope == RestoreScope::Cluster { source.id } else { RelationId(catalog.fresh_id()?) };
        let mut table = stored_form(source, id, RestorePlan::staging_name(schema, source.id));
        for fragment in &mut table.fragments {
            fragment.original_id = keeps_oids.then_some(FragmentId(fragment.oid()));
            renumber(&mut fragment.id);
            if let FragmentBounds::Derived(parent) = &mut fragment.bounds {
                renumber(parent);
            }
        }
        catalog.names.insert(table.name.clone(), NamedObject::Table(id));
        catalog.names.extend(table.index_names().map(|name| (table.name.sibling(name), NamedObject::Index(id))));
        catalog.tables.insert(id, Arc::new(table));
    }
    Ok(())
}

/// Returns the part of a table's definition that sites need.
fn stored_form(source: &Table, id: RelationId, name: RelationName) -> Table {
    let column = |column: &Column| Column {
        not_null: column.not_null,
        missing: column.missing.clone(),
        hidden: column.hidden,
        widened_from: column.widened_from.clone(),
        ..Column::new(column.id, &column.name, column.ty.clone())
    };
    let mut columns: Vec<Column> = source.columns.iter().map(column).collect();
    if source.indexes.iter().any(|index| !index.hidden.is_empty()) {
        // Sites may have to derive the hidden values.
        for (column, original) in columns.iter_mut().zip(&source.columns) {
            column.declared = original.declared.filter(|_| derived_values::can_be_input(original));
        }
    }
    let (checks, foreign_keys, partition_members, repartitioning) = Default::default();
    let mut table =
        Table { id, name, columns, checks, foreign_keys, partition_members, repartitioning, ..source.clone() };
    // All replicas must have all rows when the table becomes visible.
    if let Some(options) = table.leaderless_mut() {
        options.write_quorum = source.fragments.iter().map(|own| own.replicas.len() as u32).min().unwrap_or(1);
        options.sloppy_quorum = false;
    }
    // The indexes of different schemas can have the same name.
    let indexes = table.indexes.iter_mut().filter(|index| index.collated.is_none()).map(|index| &mut index.name);
    for name in indexes.chain(&mut table.primary_key) {
        let number = source.index_names().position(|other| *other == *name).unwrap_or_default();
        *name = format!("{}_{number}", table.name);
    }
    table
}

/// Returns a table of the backup with the ID and the fragments of its staging table.
pub(super) fn with_loaded_fragments(catalog: &Catalog, schema: SchemaId, source: &Table) -> Result<Table> {
    let staging = catalog.table_named(&RestorePlan::staging_name(schema, source.id))?;
    staging.fragments.iter().try_for_each(|fragment| staging.check_not_lost(fragment))?;
    Ok(Table { id: staging.id, fragments: staging.fragments.clone(), ..source.clone() })
}

pub(super) fn discard(catalog: &mut Catalog, schema: SchemaId) {
    let tables: Vec<_> = catalog.tables.values().filter(|table| table.name.schema() == schema).cloned().collect();
    tables.iter().for_each(|table| remove::remove_table_entries(catalog, table));
    catalog.schemas.remove(&schema);
}
