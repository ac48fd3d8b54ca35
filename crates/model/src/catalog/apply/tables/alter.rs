//! ALTER TABLE, as far as it leaves the stored rows unchanged.
//!
//! Invariant: stored SQL text is not inspected here. The caller drops or rewrites the definitions that name a column.

use super::create::add_check;
use super::foreign_keys::is_derivation_key;
use super::relatives::Relatives;
use super::{create, foreign_keys, global_indexes, indexes, leaderless, rebuild, widening};
use crate::catalog::apply::errors::{duplicate_constraint_error, take_number};
use crate::catalog::apply::{remove, rename, sequences};
use crate::catalog::objects::names;
use crate::catalog::objects::tables::table::ROW_VERSION_COLUMN;
use crate::{
    Catalog, Column, ColumnId, DeclaredType, Error, ErrorKind, FragmentId, Fragmentation, Generated, NewColumn,
    NewSequence, ObjectId, OnReplicaDown, RelationId, RelationName, Result, SqlType, StoredComparison, Table,
    TableChange, TypeRef, Value, choose_name,
};
use std::sync::Arc;

pub(crate) fn alter_table(catalog: &mut Catalog, name: &RelationName, change: &TableChange) -> Result<()> {
    let stored = catalog.table_named(name)?;
    let mut table = (*stored).clone();
    match change {
        TableChange::AddColumn(column) => alter_add_column(catalog, &mut table, column)?,
        TableChange::DropColumn { name, cascade } => return alter_drop_column(catalog, table, name, *cascade),
        TableChange::Rename(to) => return rename::rename_object(catalog, &ObjectId::Relation(table.id), to),
        TableChange::SetOnReplicaDown(policy) => return set_on_replica_down(catalog, &stored, *policy),
        TableChange::SetAutoSplit(auto) => create::set_auto_split(catalog, &mut table, *auto)?,
        TableChange::SetLeaderless(change) => leaderless::set_options(&mut table, change)?,
        TableChange::SetExpiryColumn(column) => super::expiry::set_column(&mut table, column)?,
        TableChange::SetLifetime(lifetime) => super::expiry::set_lifetime(&mut table, *lifetime)?,
        TableChange::SetCacheTtl(seconds) => {
            create::set_cache_ttl(catalog, table.id, *seconds);
            return Ok(());
        }
        TableChange::SetParameters(parameters) => {
            catalog.annotations.parameters.insert(table.id, parameters.clone());
            return Ok(());
        }
        TableChange::SetProperties(properties) => {
            catalog.annotations.properties.insert(table.id, properties.clone());
            return Ok(());
        }
        TableChange::SetIndexParameters { index, parameters } => {
            for index in table.indexes.iter_mut().filter(|other| other.name == *index) {
                let mut definition = index.declared().into_owned();
                definition.options.clone_from(parameters);
                index.definition = Some(Box::new(definition));
            }
        }
        TableChange::SetDefault { column, default } => {
            let column = column_mut(&mut table, column)?;
            (column.generated, column.default) = (None, default.clone());
        }
        TableChange::SetNotNull { column: name, not_null } => {
            let column = column_mut(&mut table, name)?;
            if !not_null && stored.primary_key_columns().contains(&column.id) {
                let message = format!("column \"{name}\" is in a primary key");
                return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
            }
            column.not_null = *not_null;
            column.not_null_name.take_if(|_| !not_null);
        }
        TableChange::NameNotNull { column, name } => column_mut(&mut table, column)?.not_null_name = Some(name.clone()),
        TableChange::SetExpression { column, expression } => {
            column_mut(&mut table, column)?.expression = Some(expression.clone())
        }
        TableChange::SetType(new) => set_type(&mut table, new)?,
        TableChange::DropExpression(column) => column_mut(&mut table, column)?.expression = None,
        TableChange::AddCheck { name, expression } => add_check(&mut table, name, expression)?,
        TableChange::AddForeignKey(key) => {
            let key = foreign_keys::bind_foreign_key(catalog, &table, key)?;
            table.foreign_keys.push(key);
        }
        TableChange::SetValid { name, valid } => {
            table.checks.iter_mut().filter(|c| c.name == *name).for_each(|c| c.not_valid = !valid);
            table.foreign_keys.iter_mut().filter(|k| k.name == *name).for_each(|k| k.options.not_valid = !valid);
        }
        TableChange::SetDeferral { name, deferral } => {
            table.foreign_keys.iter_mut().filter(|k| k.name == *name).for_each(|k| k.deferral = *deferral);
        }
        TableChange::PromoteIndex(name) if table.has_constraint(name) => {
            return Err(duplicate_constraint_error(&table, name));
        }
        TableChange::PromoteIndex(name) => {
            table.indexes.iter_mut().filter(|i| i.name == *name).for_each(|i| i.constraint = true);
        }
        TableChange::MaintainIndex { index, is_derivable, case_locale } => {
            indexes::maintain_index(catalog, &mut table, *index, *is_derivable, case_locale.as_deref())?;
        }
        TableChange::AdvanceIndex(index) => indexes::advance_index(catalog, &mut table, *index)?,
        TableChange::Preparation(step) => super::preparation::apply(&mut catalog.names, &mut table, step)?,
        TableChange::Shadows(step) => super::shadows::apply(catalog, &mut table, step)?,
        TableChange::Rekey(step) => super::rekey::apply(catalog, &mut table, step)?,
        TableChange::RebuildGlobalIndex(index) => table.global_indexes.retain(|global| global.index != *index),
        TableChange::SetGlobalIndexState(entries, state) => {
            return global_indexes::set_state(catalog, *entries, *state);
        }
        TableChange::SetCollatedOrder { order, concurrently } => {
            indexes::set_collated_order(&mut table, order, *concurrently)?;
            Relatives::of(catalog, &table).renumber_new_index(&stored, &mut table)?;
        }
        TableChange::ReplaceIndex { old, new } => indexes::replace_index(&mut catalog.names, &mut table, *old, *new)?,
        TableChange::RenewIndex(index) => indexes::renew_index(&mut table, index)?,
        TableChange::AddRowVersion(initial) => add_row_version(&mut table, *initial)?,
        TableChange::DetachFragment(fragment) => {
            return remove::remove_fragment(catalog, &name.sibling(fragment), vec![]);
        }
        TableChange::CopyIndex { from, index } => super::numbering::copy_index(catalog, &mut table, from, *index)?,
        TableChange::SkipNumbersOf(other) => {
            super::numbering::skip_numbers_of(&mut table, &*catalog.table_named(other)?)
        }
        TableChange::DeclareIndex(index, new) => super::numbering::declare_index(catalog, &mut table, index, new)?,
        TableChange::AddPartitionMember(member) => table.partition_members.push(member.clone()),
        TableChange::SetPartitionOid { fragment, oid } => {
            let position = table.fragments.position_of(fragment).ok_or_else(|| names::no_relation(fragment))?;
            table.fragments[position].original_id = Some(FragmentId(*oid));
        }
        TableChange::SetColumnOrder { fragment, columns } => set_column_order(&mut table, fragment, columns)?,
        TableChange::DropConstraint { name } => return drop_constraint(catalog, table, name),
        TableChange::OwnSequence { column, sequence } => {
            sequences::sequence_mut(catalog, sequence)?.owned_by =
                Some((stored.id, column_mut(&mut table, column)?.id));
        }
        TableChange::AddIdentity { column, always, sequence } => {
            add_identity(catalog, &stored, column_mut(&mut table, column)?, *always, sequence)?;
        }
        TableChange::SetIdentity { column, always } => {
            let column = column_mut(&mut table, column)?;
            column.generated = catalog.sequences.of_column(column).map(|sequence| generated(sequence.id, *always));
        }
    }
    catalog.tables.insert(table.id, Arc::new(table));
    Ok(())
}

fn set_type(table: &mut Table, new: &NewColumn) -> Result<()> {
    let position = visible_column_position(table, &new.name)?;
    if table.columns[position].ty.is_narrower_integer_than(&new.ty) {
        widening::widen_column(table, position, &new.ty)?;
    }
    rebuild::set_type(&mut table.columns[position], new);
    Ok(())
}

fn set_column_order(table: &mut Table, fragment: &str, columns: &[String]) -> Result<()> {
    let id = |name: &String| visible_column_position(table, name).map(|position| table.columns[position].id);
    let ids = columns.iter().map(id).collect::<Result<Vec<_>>>()?;
    let visible = table.listed_columns(None);
    if ids.len() != visible.len() || visible.iter().any(|column| !ids.contains(&column.id)) {
        let message = format!("the column order of partition \"{fragment}\" must name each column once");
        return Err(Error::invalid_value(message));
    }
    table.set_column_order(fragment, ids);
    Ok(())
}

fn add_identity(
    catalog: &mut Catalog,
    table: &Table,
    column: &mut Column,
    always: bool,
    sequence: &NewSequence,
) -> Result<()> {
    let problem = if !column.not_null {
        "must be declared NOT NULL before identity can be added"
    } else if catalog.sequences.is_identity(column) {
        "is already an identity column"
    } else if column.generated.is_some() || column.default.is_some() || column.expression.is_some() {
        "already has a default value"
    } else {
        column.generated =
            Some(generated(sequences::create_sequence(catalog, sequence, Some((table.id, column.id)))?, always));
        return Ok(());
    };
    let message = format!("column \"{}\" of relation \"{}\" {problem}", column.name, table.name);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message))
}

fn alter_add_column(catalog: &mut Catalog, table: &mut Table, column: &NewColumn) -> Result<()> {
    if table.position_of(&column.name).is_some() {
        return Err(Error::new(
            ErrorKind::DuplicateColumn,
            format!("column \"{}\" of relation \"{}\" already exists", column.name, table.name),
        ));
    }
    Relatives::of(catalog, table).add_column(catalog, table, column)
}

fn alter_drop_column(catalog: &mut Catalog, mut table: Table, name: &str, cascade: bool) -> Result<()> {
    let position = visible_column_position(&table, name)?;
    let id = table.columns[position].id;
    check_not_fragmentation_key(catalog, &table, id)?;
    if table.key.contains(&id) {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, format!("column \"{name}\" is in a primary key")));
    }
    let object = format!("column {name} of table {}", table.name);
    let references: Vec<(RelationId, String)> = catalog
        .tags()
        .references_to(table.id)
        .filter(|(child, key)| child.id != table.id && key.parent_columns.contains(&id))
        .map(|(child, key)| (child.id, key.name.clone()))
        .collect();
    remove::drop_foreign_keys(catalog, &object, references, cascade)?;
    table.remove_orders(|_, order| order.columns.iter().any(|(column, _)| *column == id));
    for index in table.indexes.extract_if(.., |i| i.columns.contains(&id)) {
        catalog.names.remove(&table.name.sibling(&index.name));
    }
    table.foreign_keys.retain(|k| !(k.columns.contains(&id) || k.parent == table.id && k.parent_columns.contains(&id)));
    let owned: Vec<_> =
        catalog.tags().owned_sequences(table.id).filter(|s| s.owned_by == Some((table.id, id))).cloned().collect();
    for sequence in owned {
        remove::remove_sequence_entries(catalog, &sequence);
    }
    table.columns.remove(position);
    catalog.tables.insert(table.id, Arc::new(table));
    Ok(())
}

/// Checks that a column is not in this table's fragmentation key and is not the parent column of a derived table.
fn check_not_fragmentation_key(catalog: &Catalog, table: &Table, id: ColumnId) -> Result<()> {
    let name = table.column_names(&[id]).concat();
    if table.fragmentation.columns().contains(&id) {
        return Err(Error::new(
            ErrorKind::InvalidTableDefinition,
            format!(
                "cannot drop column \"{name}\" because it is part of the partition key of relation \"{}\"",
                table.name
            ),
        ));
    }
    let derived = catalog
        .tags()
        .derived_from(table.id)
        .into_iter()
        .find(|t| matches!(t.fragmentation, Fragmentation::Derived { parent_column, .. } if parent_column == id));
    match derived {
        None => Ok(()),
        Some(child) => Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop column {name} of table {} because other objects depend on it", table.name),
        )
        .detail(format!("table {} is derived from it", child.name))),
    }
}

fn drop_constraint(catalog: &mut Catalog, mut table: Table, name: &str) -> Result<()> {
    table.partition_members.retain(|member| member.name != name);
    if table.indexes.iter().any(|i| i.constraint && i.name == name) {
        return remove::remove_index(catalog, table, name);
    }
    if let Some(position) = table.foreign_keys.iter().position(|k| k.name == name) {
        let key = table.foreign_keys.remove(position);
        let replaced = table.foreign_keys.iter().any(|k| is_derivation_key(&table, k));
        if is_derivation_key(&table, &key) && !replaced {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop constraint {name} on table {} because its fragmentation requires it", table.name),
            )
            .detail("Each row is stored with the parent row that it references, so the parent row must exist."));
        }
    } else if let Some(position) = table.checks.iter().position(|c| c.name == name) {
        table.checks.remove(position);
    } else {
        return Err(Error::new(
            ErrorKind::UndefinedObject,
            format!("constraint \"{name}\" of relation \"{}\" does not exist", table.name),
        ));
    }
    catalog.tables.insert(table.id, Arc::new(table));
    Ok(())
}

fn visible_column_position(table: &Table, name: &str) -> Result<usize> {
    table
        .position_of(name)
        .filter(|position| !table.columns[*position].hidden)
        .ok_or_else(|| names::no_column(table, name))
}

fn column_mut<'t>(table: &'t mut Table, name: &str) -> Result<&'t mut Column> {
    let position = visible_column_position(table, name)?;
    Ok(&mut table.columns[position])
}

fn generated(sequence: RelationId, always: bool) -> Generated {
    if always { Generated::Always(sequence) } else { Generated::ByDefault(sequence) }
}

fn add_row_version(table: &mut Table, initial: u32) -> Result<()> {
    const XID_OID: u32 = 28;
    let id = ColumnId(take_number(&mut table.next_column, "column")?);
    let name = choose_name(ROW_VERSION_COLUMN, "", &id.0.to_string(), |name| table.position_of(name).is_some());
    table.columns.push(Column {
        hidden: true,
        declared: Some(DeclaredType { ty: TypeRef::new(XID_OID), comparison: StoredComparison::Nothing, revision: 0 }),
        missing: Value::Int8(initial.into()),
        ..Column::new(id, name, SqlType::Int8)
    });
    Ok(())
}

fn set_on_replica_down(catalog: &mut Catalog, table: &Table, policy: OnReplicaDown) -> Result<()> {
    if let Fragmentation::Derived { parent, .. } = &table.fragmentation {
        let parent = catalog.tables.get(parent).map_or("", |t| t.name.as_str());
        return Err(Error::unsupported(format!(
            "setting on_replica_down on table \"{}\" is not supported because it is co-located with \"{parent}\"",
            table.name
        ))
        .hint(format!("Use ALTER TABLE {parent} SET (on_replica_down = …), which applies to all co-located tables.")));
    }
    for id in catalog.placement().co_located(table.id) {
        if let Some(table) = catalog.tables.get_mut(&id) {
            Arc::make_mut(table).on_replica_down = policy;
        }
    }
    Ok(())
}
