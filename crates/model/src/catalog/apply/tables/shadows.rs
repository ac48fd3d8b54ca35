//! Declares and publishes the [`Shadows`] of a table.
//!
//! A shadow column keeps its ID, under which rows, backups and the change log have its values. It takes the position of
//! the column that it replaces, and all references to that column.

use super::indexes::{add_index, register_index_name};
use super::{columns, foreign_keys, rebuild};
use crate::catalog::apply::errors::take_number;
use crate::catalog::objects::limits;
use crate::{
    AuxiliaryDefinition, Catalog, Column, ColumnId, Error, HiddenValue, Index, IndexId, NewColumn, NewIndex,
    NewShadows, PreparedPart, RelationId, Result, ShadowStep, Shadows, SqlType, Table, Trigger, Value, choose_name,
};
use std::sync::Arc;

impl Catalog {
    /// Returns a catalog in which the shadow columns of a table are visible, and their indexes are its only ones. It
    /// serves to bind expressions, and must not be stored.
    pub fn with_visible_shadows(&self, table: RelationId) -> Catalog {
        let mut catalog = self.clone();
        if let Some(own) = self.tables.get(&table) {
            catalog.tables.insert(table, Arc::new(own.with_visible_shadows()));
        }
        catalog
    }
}

pub(super) fn apply(catalog: &mut Catalog, table: &mut Table, step: &ShadowStep) -> Result<()> {
    match step {
        ShadowStep::Declare(new) => declare(catalog, table, new),
        ShadowStep::Track => {
            let id = shadows_of(table)?.outdated_index;
            table.indexes.iter_mut().filter(|index| index.id == id).for_each(|index| index.invalid = false);
            Ok(())
        }
        ShadowStep::Publish { columns, indexes, .. } => {
            indexes.iter().try_for_each(|name| replace_index(table, name))?;
            columns.iter().try_for_each(|column| publish_column(catalog, table, column))?;
            finish_if_all_published(table)
        }
    }
}

fn shadows_of(table: &Table) -> Result<&Shadows> {
    table.shadows.as_deref().ok_or_else(|| Error::internal(format!("table \"{}\" has no shadow columns", table.name)))
}

fn declare(catalog: &mut Catalog, table: &mut Table, new: &NewShadows) -> Result<()> {
    if table.shadows.is_some() {
        return Err(Error::internal(format!("table \"{}\" already has shadow columns", table.name)));
    }
    let inputs =
        table.columns.iter().filter(|column| new.inputs.contains(&column.name)).map(|column| column.id).collect();
    let mut columns = vec![];
    for column in &new.columns {
        let id = add_hidden_column(table, column)?;
        columns.push((id, column.name.clone()));
    }
    let outdated = add_hidden_column(table, &NewColumn::new("", SqlType::Bool))?;
    let outdated_index = IndexId(take_number(&mut table.next_index, "index")?);
    let name = hidden_index_name(catalog, table, outdated_index);
    register_index_name(&mut catalog.names, table, &name)?;
    let keys = [&[outdated][..], table.key.as_slice()].concat();
    let hidden = vec![(outdated, HiddenValue::Member)];
    table.indexes.push(Index { hidden, invalid: true, ..Index::new(outdated_index, name, keys) });
    let mut shadows = Shadows { columns, indexes: vec![], inputs, outdated, outdated_index };
    table.shadows = Some(Box::new(shadows.clone()));

    let mut future = table.with_visible_shadows();
    for index in &new.indexes {
        let id = IndexId(future.next_index);
        let mut definition = index.declared();
        // The replaced index passes this property on.
        definition.primary = false;
        let hidden = NewIndex::declare(Some(hidden_index_name(catalog, table, id)), definition, false);
        add_index(&mut catalog.names, &mut future, &NewIndex { concurrently: true, ..hidden })?;
        shadows.indexes.push((id, index.name.clone().unwrap_or_default()));
    }
    for key in &new.foreign_keys {
        let mut key = foreign_keys::bind_foreign_key(catalog, &future, key)?;
        key.options.not_valid = true;
        table.foreign_keys.push(key);
    }
    let known = table.columns.len();
    table.columns.extend(future.columns.drain(known..));
    table.indexes.append(&mut future.indexes);
    table.next_column = future.next_column;
    table.next_index = future.next_index;
    table.shadows = Some(Box::new(shadows));
    Ok(())
}

/// Adds a hidden, nullable column with the type of `new`.
fn add_hidden_column(table: &mut Table, new: &NewColumn) -> Result<ColumnId> {
    limits::check("columns in a table", table.columns.len(), limits::MAX_COLUMNS)?;
    let id = ColumnId(take_number(&mut table.next_column, "column")?);
    let name = choose_name("atoll", "shadow", &id.0.to_string(), |name| table.position_of(name).is_some());
    let mut column = Column { hidden: true, ..Column::new(id, name, new.ty.clone()) };
    rebuild::set_type(&mut column, new);
    table.columns.push(column);
    Ok(id)
}

fn hidden_index_name(catalog: &Catalog, table: &Table, id: IndexId) -> String {
    let is_taken = |name: &str| catalog.names.contains_key(&table.name.sibling(name)) || table.has_constraint(name);
    choose_name("atoll", "shadow", &id.0.to_string(), is_taken)
}

/// Removes the visible index with this name, and lets its hidden counterpart take its place.
fn replace_index(table: &mut Table, name: &str) -> Result<()> {
    let id = shadows_of(table)?.indexes.iter().find(|(_, own)| own == name).map(|(id, _)| *id);
    let old = table.take_index(name);
    let new = table.indexes.iter_mut().find(|index| Some(index.id) == id && !index.invalid);
    let (Some(old), Some(new)) = (old, new) else {
        return Err(Error::internal(format!("index \"{name}\" has no prepared replacement")));
    };
    if old.declared().primary {
        new.declare_primary();
    }
    new.name = old.name;
    new.constraint = old.constraint;
    let part = PreparedPart::Index(new.id);
    table.forget_part(&part);
    Ok(())
}

fn publish_column(catalog: &mut Catalog, table: &mut Table, new: &NewColumn) -> Result<()> {
    let id = shadows_of(table)?.columns.iter().find(|(_, name)| *name == new.name).map(|(id, _)| *id);
    let position = id.and_then(|id| table.position(id)).filter(|position| table.columns[*position].ty == new.ty);
    let Some(position) = position else {
        return Err(Error::internal(format!("column \"{}\" has no shadow column", new.name)));
    };
    let id = table.columns.remove(position).id;
    table.shadows.iter_mut().for_each(|shadows| shadows.columns.retain(|(own, _)| *own != id));
    let position = match table.position_of(&new.name) {
        Some(position) => position,
        None => {
            // This checks the definition and creates its sequence. The ID that it assigns is not needed.
            let next_column = table.next_column;
            columns::add_column(catalog, table, new)?;
            table.next_column = next_column;
            table.columns.len() - 1
        }
    };
    if table.key.contains(&table.columns[position].id) {
        return Err(Error::internal(format!("a shadow column cannot replace key column \"{}\"", new.name)));
    }
    let column = &mut table.columns[position];
    let old = std::mem::replace(&mut column.id, id);
    rebuild::set_type(column, new);
    column.missing = Value::Null;
    column.widened_from = None;
    column.is_backfilled = true;
    redirect_in_table(table, old, id);
    redirect_in_catalog(catalog, table.id, old, id);
    Ok(())
}

fn redirect(ids: &mut [ColumnId], old: ColumnId, new: ColumnId) {
    ids.iter_mut().filter(|id| **id == old).for_each(|id| *id = new);
}

fn redirect_in_table(table: &mut Table, old: ColumnId, new: ColumnId) {
    for key in &mut table.foreign_keys {
        redirect(&mut key.columns, old, new);
        if key.parent == table.id {
            redirect(&mut key.parent_columns, old, new);
        }
    }
    table.column_orders.iter_mut().for_each(|order| redirect(&mut order.columns, old, new));
}

/// Views, policies and routines know a column by its name. No publication can name one that is replaced.
fn redirect_in_catalog(catalog: &mut Catalog, table: RelationId, old: ColumnId, new: ColumnId) {
    let references = catalog.tags().references_to(table).filter(|(_, key)| key.parent_columns.contains(&old));
    let children: Vec<RelationId> = references.map(|(child, _)| child.id).filter(|child| *child != table).collect();
    for child in children {
        let Some(child) = catalog.tables.get_mut(&child) else { continue };
        for key in Arc::make_mut(child).foreign_keys.iter_mut().filter(|key| key.parent == table) {
            redirect(&mut key.parent_columns, old, new);
        }
    }
    let owned = catalog.tags().owned_sequences(table).filter(|sequence| sequence.owned_by == Some((table, old)));
    for id in owned.map(|sequence| sequence.id).collect::<Vec<_>>() {
        if let Some(sequence) = catalog.sequences.get_mut(&id) {
            Arc::make_mut(sequence).owned_by = Some((table, new));
        }
    }
    let names_column = |trigger: &Trigger| trigger.columns.contains(&old);
    if catalog.triggers.of(table).iter().any(|trigger| names_column(trigger)) {
        for trigger in catalog.triggers.get_or_default(table).iter_mut().filter(|trigger| names_column(trigger)) {
            redirect(&mut Arc::make_mut(trigger).columns, old, new);
        }
    }
    let mut statistics = vec![];
    for object in catalog.auxiliaries.values() {
        if object.statistics().is_some_and(|own| own.table == table && own.columns.contains(&old)) {
            statistics.push(object.id);
        }
    }
    for id in statistics {
        if let Some(object) = catalog.auxiliaries.get_mut(&id)
            && let AuxiliaryDefinition::Statistics(own) = &mut Arc::make_mut(object).definition
        {
            redirect(&mut own.columns, old, new);
        }
    }
    if let Some(privileges) = catalog.access.columns.get_mut(&table)
        && let Some(entries) = privileges.remove(&old)
    {
        privileges.insert(new, entries);
    }
    if let Some(comments) = catalog.comments.get_mut(&table)
        && let Some(text) = comments.remove(&u32::from(old.0))
    {
        comments.insert(u32::from(new.0), text);
    }
}

/// Stops the tracking of outdated rows with the last shadow column.
fn finish_if_all_published(table: &mut Table) -> Result<()> {
    let shadows = shadows_of(table)?;
    if !shadows.columns.is_empty() {
        return Ok(());
    }
    let index = shadows.outdated_index;
    table.indexes.retain(|own| own.id != index);
    table.discard_shadows();
    table.forget_part(&PreparedPart::Index(index));
    table.forget_part(&PreparedPart::Shadows);
    Ok(())
}
