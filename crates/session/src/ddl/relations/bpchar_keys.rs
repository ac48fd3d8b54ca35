//! Changes `bpchar` columns to `text` where a layout would compare their stored values, which keep trailing spaces.
//!
//! Invariant: each change causes a warning, and an existing table changes only if the current role owns it.

use super::object_names;
use crate::ddl::clauses::types;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, index};
use crate::ddl::{Binder, BoundDdl, object};
use atoll_model::table_options::TableOptions;
use atoll_model::{ColumnId, DeclaredType, NewTable, ObjectId, RelationName, Result, referenced_parent_column};
use atoll_sql::syntax::tree::{PartitionBy, PartitionStrategy};
use std::collections::BTreeSet;

/// Converts the columns of a table that is being created. Appends the steps that convert its parent.
pub(super) fn convert_new(
    binder: &Binder<'_>,
    table: &mut NewTable,
    partition_by: Option<&PartitionBy>,
    options: &TableOptions,
    bound: &mut BoundDdl,
) -> Result<()> {
    let with_bounds = partition_by.filter(|by| by.strategy != PartitionStrategy::Hash);
    let keys = with_bounds.into_iter().flat_map(|by| &by.keys);
    let key: Vec<String> = keys.filter_map(|key| index::key_column(key, "partition keys").ok()).collect();
    let placing = prepare_placement(binder, &table.name, options, bound)?;
    for own in &mut table.columns {
        // Any other partition key keeps its type, because it gets a hidden column.
        let lacks_hidden_column = own.collation.is_some() || own.declared.is_some_and(|declared| declared.ty.array);
        let is_compared = placing.contains(&own.name) || (key.contains(&own.name) && lacks_hidden_column);
        if is_compared && let Some(message) = types::store_as_text(binder, own, DeclaredType::holds_bpchar)? {
            bound.warning("01000", message);
        }
    }
    Ok(())
}

/// Appends the steps that convert a table and its parent before a layout change. `key` has the columns of new bounds.
pub(super) fn convert_existing(
    binder: &Binder<'_>,
    table: &RelationName,
    mut key: Vec<String>,
    options: &TableOptions,
    bound: &mut BoundDdl,
) -> Result<()> {
    key.extend(prepare_placement(binder, table, options, bound)?);
    convert(binder, table, &key, bound)
}

/// Converts the parent's column if co-location needs that. Returns the table's own columns that cannot be `bpchar`.
fn prepare_placement(
    binder: &Binder<'_>,
    table: &RelationName,
    options: &TableOptions,
    bound: &mut BoundDdl,
) -> Result<Vec<String>> {
    let mut names: Vec<String> = options.region_column.iter().flatten().cloned().collect();
    let parent = options.colocate_with.as_deref().and_then(|name| binder.catalog.table(table.sibling(name)));
    let (Some(parent), Some(name)) = (parent, &options.colocate_on) else { return Ok(names) };
    let Some((id, is_direct)) = referenced_parent_column(&parent.without_shards(), name) else { return Ok(names) };
    let Some(referenced) = parent.position(id).map(|position| &parent.columns[position]) else { return Ok(names) };
    // Such a parent hashes its values with their spaces, so its children must keep theirs.
    if is_direct && referenced.holds_bpchar() {
        return Ok(names);
    }
    convert(binder, &parent.name, std::slice::from_ref(&referenced.name), bound)?;
    names.push(name.clone());
    Ok(names)
}

/// Appends the steps that convert those of a table's named columns that hold `bpchar` values.
fn convert(binder: &Binder<'_>, table: &RelationName, names: &[String], bound: &mut BoundDdl) -> Result<()> {
    let mut preview = CatalogPreview::new(binder, &BoundDdl::empty(bound.tag));
    let (binder, table) = preview.table_after(bound, table)?;
    let columns = column::visible(table).filter(|own| own.holds_bpchar() && names.contains(&own.name));
    let columns: BTreeSet<ColumnId> = columns.map(|own| own.id).collect();
    // The query of a materialized view decides the types of its columns.
    if columns.is_empty() || binder.catalog.materialized().contains_key(&table.id) {
        return Ok(());
    }
    object::check_owner(&binder, &ObjectId::Relation(table.id))?;
    object_names::change_to_text(&binder, table, &columns, bound)
}
