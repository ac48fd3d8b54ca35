//! Gives a table the column and index numbers of another, so that [fragments can pass](super::transfer) between them.

use super::indexes::{add_index, register_index_name};
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, Column, ColumnId, Error, Index, IndexId, NewColumn, NewIndex, NewTable, RelationName, Replication, Result,
    SkippedNumbers, Table, Value,
};
use std::sync::Arc;

/// The table whose numbers a new table takes.
pub(super) struct Model(Arc<Table>);

impl Model {
    /// Returns `None` unless the new table has the visible columns of its model.
    pub(super) fn of(catalog: &Catalog, new: &NewTable) -> Option<Model> {
        let model = catalog.table(new.numbered_like.as_ref()?)?;
        let own = || new.columns.iter().filter(|column| !column.hidden);
        let others = || model.columns.iter().filter(|column| !column.hidden);
        let has_equal = |other: &Column| {
            own().any(|own| {
                (&own.name, &own.ty, &own.declared, &own.collation)
                    == (&other.name, &other.ty, &other.declared, &other.collation)
            })
        };
        let has_same_columns = own().count() == others().count() && others().all(has_equal);
        let is_leaderless = model.leaderless().is_some() || matches!(new.replication, Replication::Leaderless(_));
        (has_same_columns && !is_leaderless && new.adopted.is_none()).then(|| Model(model.clone()))
    }

    /// Calls `add`, which appends a column to the new table, and gives that column its number and stored form.
    pub(super) fn number_column(
        &self,
        table: &mut Table,
        new: &NewColumn,
        add: impl FnOnce(&mut Table) -> Result<()>,
    ) -> Result<()> {
        let next = table.next_column.max(self.0.next_column);
        let is_same = |other: &&Column| other.name == new.name && (!new.hidden || other.expression == new.expression);
        let original = self.0.columns.iter().find(is_same);
        table.next_column = original.map_or(next, |original| original.id.0);
        add(table)?;
        table.next_column = table.next_column.max(next);
        if let Some((column, original)) = table.columns.last_mut().zip(original) {
            *column = column.with_stored_form_of(original);
        }
        Ok(())
    }

    /// Makes the indexes that the new table is about to get use other numbers than those of the model.
    pub(super) fn skip_numbers(&self, table: &mut Table) {
        table.next_column = table.next_column.max(self.0.next_column);
        table.next_index = self.0.next_index;
    }

    /// Renumbers the hidden columns and the indexes that the new table shares with the model.
    pub(super) fn number_hidden_parts(&self, table: &mut Table) {
        let model = &*self.0;
        table.numbered_like = Some(model.numbered_like.unwrap_or(model.id));
        if table.has_hidden_key()
            && model.has_hidden_key()
            && let Some(position) = table.position(table.key[0])
        {
            let row_id = table.columns.remove(position);
            table.insert_column(Column { id: model.key[0], ..row_id });
            table.key.clone_from(&model.key);
        }
        if let Some(position) = model.row_version_position() {
            table.insert_column(model.columns[position].clone());
        }
        for own in table.indexes.clone() {
            let is_same = |other: &&Index| {
                other.collated.is_none() && other.declared() == own.declared() && table.index(other.id).is_none()
            };
            let Some(original) = model.valid_indexes().find(is_same) else { continue };
            table.take_index(&own.name);
            table.take_numbers_of(Index { name: own.name, constraint: own.constraint, ..original.clone() }, model);
            copy_order(table, model, Some(original.id));
        }
        if table.key == model.key && !table.has_hidden_key() {
            copy_order(table, model, None);
        }
        table.next_column = table.columns.iter().map(|column| column.id.0 + 1).fold(model.next_column, u16::max);
        table.next_index = table.indexes.iter().map(|index| index.id.0 + 1).fold(model.next_index, u16::max);
        let columns = (1..model.next_column).map(ColumnId);
        let columns = columns.filter(|id| model.position(*id).is_some() || model.has_never_used_column(*id));
        let indexes = (1..model.next_index).map(IndexId);
        let indexes = indexes.filter(|id| model.index(*id).is_some() || model.has_never_used_index(*id));
        table.skipped = SkippedNumbers {
            columns: columns.filter(|id| table.position(*id).is_none()).collect(),
            indexes: indexes.filter(|id| table.index(*id).is_none()).collect(),
        };
    }
}

fn copy_order(table: &mut Table, model: &Table, owner: Option<IndexId>) {
    if let Some(order) = model.valid_indexes().find(|index| index.is_order_of(owner)) {
        table.take_numbers_of(order.clone(), model);
    }
}

/// See [`TableChange::CopyIndex`](crate::TableChange::CopyIndex).
pub(super) fn copy_index(catalog: &mut Catalog, table: &mut Table, from: &RelationName, id: IndexId) -> Result<()> {
    let source = catalog.table_named(from)?;
    let original = source.index(id).filter(|index| table.has_room_for(index));
    let mut index = original.map(Index::completed).ok_or_else(|| unusable_number(table, id))?;
    limits::check("columns in a table", table.columns.len() + index.hidden.len(), limits::MAX_COLUMNS + 1)?;
    if index.collated.is_none() {
        index.name = catalog.names.choose(&table.name, &index.name, "idx");
        register_index_name(&mut catalog.names, table, &index.name)?;
    }
    // The build stores the values, because the table's sites may be unable to derive them.
    let stored: Vec<ColumnId> =
        index.hidden.iter().map(|(id, _)| *id).filter(|id| index.columns.contains(id)).collect();
    table.take_numbers_of(index, &source);
    for column in table.columns.iter_mut().filter(|column| stored.contains(&column.id)) {
        column.missing = Value::Null;
    }
    Ok(())
}

/// See [`TableChange::SkipNumbersOf`](crate::TableChange::SkipNumbersOf).
pub(super) fn skip_numbers_of(table: &mut Table, other: &Table) {
    table.skip_columns_before(other.next_column);
    table.skip_indexes_before(other.next_index);
}

/// See [`TableChange::DeclareIndex`](crate::TableChange::DeclareIndex).
pub(super) fn declare_index(catalog: &mut Catalog, table: &mut Table, original: &str, new: &NewIndex) -> Result<()> {
    let carried = table.indexes.iter().find(|index| index.name == carried_name(original));
    let id = carried.ok_or_else(|| names::no_relation(original))?.id;
    // Only the name and the definition are kept, so the numbers that this takes remain free.
    let mut draft = table.clone();
    draft.indexes.retain(|index| index.id != id);
    add_index(&mut catalog.names, &mut draft, new)?;
    let declared = draft.indexes.pop().ok_or_else(|| names::no_relation(&table.name))?;
    let definition = declared.declared().into_owned();
    let is_carried = |own: &Index| own.id == id && own.invalid && own.declared().has_same_entries(&definition);
    let position = table.indexes.iter().position(is_carried).ok_or_else(|| unusable_number(table, id))?;
    // The draft has the NOT NULL of a primary key.
    for column in &mut table.columns {
        column.not_null |= draft.columns.iter().any(|own| own.id == column.id && own.not_null);
    }
    let index = &mut table.indexes[position];
    index.name = declared.name;
    index.constraint = declared.constraint;
    index.definition = None;
    index.definition = (*index.declared() != definition).then(|| Box::new(definition));
    for own in table.indexes.iter_mut().filter(|own| own.id == id || own.is_order_of(Some(id))) {
        own.invalid = false;
    }
    Ok(())
}

/// Returns the name that an index has between its transfer and its declaration. No other index can have it.
pub(super) fn carried_name(original: &str) -> String {
    format!("{}{original}", crate::SYSTEM_SCHEMA)
}

pub(super) fn unusable_number(table: &Table, id: IndexId) -> Error {
    Error::internal(format!("table \"{}\" cannot take over index {id}", table.name))
}
