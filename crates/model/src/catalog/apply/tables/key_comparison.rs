//! Foreign keys on columns whose equal values can be stored differently, such as `citext`. They compare the sort keys
//! that indexes keep in hidden columns.
//!
//! Invariant: after each command, such a key names the hidden columns of a unique index of its parent, and of indexes
//! of its own table. If it pairs `bpchar` with a plain string, only the `bpchar` column has a sort key.

use crate::{
    Catalog, Column, ColumnId, Error, ForeignKey, HiddenValue, Index, IndexKey, KeyEncoding, Result, Table, Tag,
};
use std::sync::Arc;

impl Index {
    /// Returns the hidden column that has the sort key of `column` in all rows, and NULL for NULL.
    pub fn sort_key_of(&self, column: ColumnId) -> Option<ColumnId> {
        let definition = self.definition.as_ref().filter(|_| !self.invalid);
        let definition = definition.filter(|own| own.predicate.is_none() && !own.nulls_not_distinct)?;
        let has_it = |key: &IndexKey| key.column() == Some(&column) && key.encoding != KeyEncoding::DefaultOrder;
        self.hidden_column(HiddenValue::SortKey(definition.keys.iter().position(has_it)?))
    }
}

/// Brings the compared columns of all foreign keys up to date.
pub(crate) fn link(catalog: &mut Catalog, checked: &Catalog) -> Result<()> {
    let mut changed = vec![];
    for child in catalog.tags().affected_since(checked, Tag::References).iter().filter_map(|id| catalog.tables.get(id))
    {
        for (position, key) in child.foreign_keys.iter().enumerate() {
            let Some(parent) = catalog.tables.get(&key.parent) else { continue };
            let compared = compared_columns(catalog, child, parent, key)?;
            if compared != key.options.compared {
                changed.push((child.id, position, compared));
            }
        }
    }
    for (id, position, compared) in changed {
        if let Some(table) = catalog.tables.get_mut(&id) {
            Arc::make_mut(table).foreign_keys[position].options.compared = compared;
        }
    }
    Ok(())
}

fn compared_columns(
    catalog: &Catalog,
    child: &Table,
    parent: &Table,
    key: &ForeignKey,
) -> Result<Option<[Vec<ColumnId>; 2]>> {
    let mut compared = None;
    for (number, (own, other)) in key.columns.iter().zip(&key.parent_columns).enumerate() {
        let Some((own, other)) = child.position(*own).zip(parent.position(*other)) else { continue };
        let own = &child.columns[own];
        let other = &parent.columns[other];
        if !catalog.objects().needs_sort_key(own) && !catalog.objects().needs_sort_key(other) {
            continue;
        }
        let name = parent.keys_on(&key.parent_columns).next();
        let unique = parent.indexes.iter().find(|index| Some(&index.name) == name);
        let own_key = child.indexes.iter().find_map(|index| index.sort_key_of(own.id));
        let other_key = unique.and_then(|index| index.sort_key_of(other.id));
        let is_bytewise = |column: &Column| catalog.collations.is_deterministic(column.collation.as_ref());
        let are_bytewise = is_bytewise(own) && is_bytewise(other);
        let keys = if are_bytewise && own.is_bpchar() && other.is_plain_string() {
            own_key.zip(Some(other.id))
        } else if are_bytewise && own.is_plain_string() && other.is_bpchar() {
            Some(own.id).zip(other_key)
        } else {
            own_key.zip(other_key).filter(|_| own.collation == other.collation)
        };
        let [columns, parent_columns] =
            compared.get_or_insert_with(|| [key.columns.clone(), key.parent_columns.clone()]);
        (columns[number], parent_columns[number]) = keys.ok_or_else(|| {
            Error::unsupported(format!("foreign key \"{}\" cannot compare column \"{}\"", key.name, own.name))
                .detail("Both columns need the same type and collation, and an index.")
        })?;
    }
    Ok(compared)
}
