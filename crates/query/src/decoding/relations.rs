//! The tables and partitions of changes, with their columns and replica identities.

use super::plugin::{LeafChange, Truncation};
use crate::access::Identity;
use crate::names::{self, SearchPath};
use crate::object_names::{self, ObjectNames};
use crate::schema::Definitions;
use crate::system::Reader;
use crate::system::members::TableEntry;
use crate::user_types;
use atoll_model::{Column, ColumnId, RelationId, ReplicaIdentity, Result, Table, Value};
use atoll_ports::site::RowChange;
use atoll_ports::slots::ChangedTable;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Type};
use std::collections::HashMap;
use std::sync::Arc;

/// The types whose values the text formats print without quotes.
pub(super) const NUMBERS: [TypeId; 7] =
    [TypeId::INT2, TypeId::INT4, TypeId::INT8, TypeId::OID, TypeId::FLOAT4, TypeId::FLOAT8, TypeId::NUMERIC];

/// Calls `visit` with a change and its leaf. As in PostgreSQL, a row that changes its leaf is deleted and inserted.
pub(super) fn by_leaf<'a>(
    changed: &ChangedTable,
    change: &'a RowChange,
    mut visit: impl FnMut(Option<usize>, LeafChange<'a>) -> Result<()>,
) -> Result<()> {
    let leaf_of = |row: &[Value]| changed.catalog.publishing().leaf_of_row(&changed.table, row);
    match change {
        RowChange::Insert(new) => visit(leaf_of(new), LeafChange::Insert(new)),
        RowChange::Delete(old) => visit(leaf_of(old), LeafChange::Delete(old)),
        RowChange::Update { old, new } => match (leaf_of(old), leaf_of(new)) {
            (from, to) if from == to => visit(to, LeafChange::Update { old, new }),
            (from, to) => {
                visit(from, LeafChange::Delete(old))?;
                visit(to, LeafChange::Insert(new))
            }
        },
    }
}

/// Returns true for the tables that the plugins without publications describe.
pub(super) fn is_publishable(changed: &ChangedTable) -> bool {
    changed.catalog.publishing().obstacle(&changed.table).is_none()
}

/// Returns the publishable relations that a TRUNCATE has emptied, each followed by its partitions.
pub(super) fn truncated(truncation: &Truncation) -> Vec<(&ChangedTable, Option<usize>)> {
    let mut relations = Vec::new();
    for (changed, partition) in truncation.relations.iter().filter(|(changed, _)| is_publishable(changed)) {
        let mut top = TableEntry::of(&changed.catalog, &changed.table);
        top.partition = partition.map(|position| &changed.table.fragments[position]);
        relations.extend(top.with_partitions().into_iter().map(|entry| (changed, entry.position())));
    }
    relations
}

/// Returns the schema and the name of a table, or of its partition at a position.
pub(super) fn name_of(changed: &ChangedTable, relation: Option<usize>) -> (&str, &str) {
    let (schema, name) = names::qualified(&changed.catalog, &changed.table.name);
    (schema, relation.map_or(name, |position| changed.table.fragments[position].name.as_str()))
}

/// Returns a reader that names types as the session would.
pub(super) fn reader<'a>(definitions: &'a Definitions, identity: &Identity) -> Reader<'a> {
    Reader::new(definitions, SearchPath::new(definitions.catalog(), identity))
}

type CacheKey = (RelationId, Option<usize>);

/// What a plugin has derived for each leaf from the latest catalog that it has met.
pub(super) struct LeafCache<T> {
    definitions: Option<Arc<Definitions>>,
    entries: HashMap<CacheKey, (Arc<Table>, T)>,
}

impl<T: Clone> LeafCache<T> {
    pub(super) fn new() -> Self {
        LeafCache { definitions: None, entries: HashMap::new() }
    }

    pub(super) fn get(
        &mut self,
        changed: &ChangedTable,
        leaf: Option<usize>,
        derive: impl FnOnce(&Arc<Definitions>) -> Result<T>,
    ) -> Result<T> {
        if self.definitions.take_if(|own| !Arc::ptr_eq(own.catalog(), &changed.catalog)).is_some() {
            self.entries.clear();
        }
        let key = (changed.table.id, leaf);
        if let Some((_, value)) = self.entries.get(&key).filter(|(table, _)| Arc::ptr_eq(table, &changed.table)) {
            return Ok(value.clone());
        }
        let definitions = self.definitions.get_or_insert_with(|| Arc::new(Definitions::new(changed.catalog.clone())));
        let value = derive(definitions)?;
        self.entries.insert(key, (changed.table.clone(), value.clone()));
        Ok(value)
    }
}

/// A column that a plugin sends.
pub(super) struct Field {
    pub(super) column: Column,
    pub(super) ty: Type,
    /// True if it is part of the replica identity.
    pub(super) is_key: bool,
    position: usize,
}

/// The columns that a plugin sends for a leaf.
pub(super) struct Layout {
    pub(super) fields: Vec<Field>,
    /// True if the replica identity is the whole row.
    is_full: bool,
    names: Option<ObjectNames>,
}

impl Layout {
    /// Describes some columns. They have the order of the first of `relations`, and their replica identity covers that
    /// of each.
    pub(super) fn new(
        definitions: &Arc<Definitions>,
        identity: &Identity,
        table: &Table,
        columns: &[ColumnId],
        relations: &[Option<usize>],
    ) -> Result<Self> {
        let catalog = definitions.catalog();
        let publishing = catalog.publishing();
        let keys = relations.iter().filter_map(|relation| publishing.identity_columns(table, *relation));
        let key: Vec<ColumnId> = keys.flatten().collect();
        let mut fields = Vec::with_capacity(columns.len());
        let listed = table.listed_positions(relations.first().copied().flatten());
        for position in listed.into_iter().filter(|position| columns.contains(&table.columns[*position].id)) {
            let column = &table.columns[position];
            let ty = user_types::column_type(catalog, column)?;
            fields.push(Field { column: column.clone(), ty, is_key: key.contains(&column.id), position });
        }
        Ok(Layout {
            fields,
            is_full: relations.iter().any(|relation| publishing.identity(table, *relation) == ReplicaIdentity::Full),
            names: ObjectNames::for_columns(&table.columns, definitions, identity),
        })
    }

    /// Describes all visible columns of a leaf.
    pub(super) fn whole(
        definitions: &Arc<Definitions>,
        identity: &Identity,
        table: &Table,
        leaf: Option<usize>,
    ) -> Result<Self> {
        let visible = table.columns.iter().filter(|column| !column.hidden);
        let columns: Vec<ColumnId> = visible.map(|column| column.id).collect();
        Layout::new(definitions, identity, table, &columns, &[leaf])
    }

    pub(super) fn value(&self, field: &Field, row: &[Value]) -> Result<Datum> {
        object_names::from_column(self.names.as_ref(), row[field.position].clone(), &field.column, &field.ty)
    }

    /// Returns true if the new version of a row does not suffice to find the old one.
    pub(super) fn needs_old_row(&self, old: &[Value], new: &[Value]) -> bool {
        self.is_full || self.fields.iter().any(|field| field.is_key && old[field.position] != new[field.position])
    }
}
