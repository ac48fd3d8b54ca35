//! Keeps the numbers of related tables compatible while they are altered separately. The *relatives* of a table are
//! the one that it was [numbered like](Table::numbered_like), and all others that were.
//!
//! A new column or index takes the number of its equal in a relative, or else one that no relative has used.
//!
//! Invariant: nothing depends on this for correctness. A transfer compares the numbers again.

use super::columns;
use crate::catalog::apply::errors::take_number;
use crate::{Catalog, Column, ColumnId, Index, IndexId, NewColumn, Result, Table, Tag};
use std::sync::Arc;

pub(super) struct Relatives(Vec<Arc<Table>>);

impl Relatives {
    pub(super) fn of(catalog: &Catalog, table: &Table) -> Relatives {
        let first = table.numbered_like.unwrap_or(table.id);
        let all = catalog.tags().tables(Tag::NumberedLike(first)).chain(catalog.tables.get(&first));
        Relatives(all.filter(|other| other.id != table.id).cloned().collect())
    }

    /// Returns true if a relative has an index with this number.
    pub(super) fn have_index(&self, id: IndexId) -> bool {
        self.0.iter().any(|other| other.index(id).is_some())
    }

    /// Makes the table's next column take a number that no relative has used.
    pub(super) fn skip_columns(&self, table: &mut Table) {
        self.0.iter().for_each(|other| table.skip_columns_before(other.next_column));
    }

    /// Makes the table's next index take a number that no relative has used.
    pub(super) fn skip_indexes(&self, table: &mut Table) {
        self.0.iter().for_each(|other| table.skip_indexes_before(other.next_index));
    }

    /// Appends a column to the table.
    pub(super) fn add_column(&self, catalog: &mut Catalog, table: &mut Table, new: &NewColumn) -> Result<()> {
        // A row that has later columns reads a skipped number as NULL.
        let is_free =
            |id: ColumnId| id.0 >= table.next_column || (new.missing.is_null() && table.has_never_used_column(id));
        let is_equal = |other: &&Column| !other.hidden && !new.hidden && other.name == new.name && other.ty == new.ty;
        let equal = self.0.iter().flat_map(|other| &other.columns).filter(is_equal).map(|other| other.id);
        let Some(id) = equal.filter(|id| is_free(*id)).max() else {
            self.skip_columns(table);
            return columns::add_column(catalog, table, new);
        };
        table.skip_columns_before(id.0);
        let next = std::mem::replace(&mut table.next_column, id.0);
        columns::add_column(catalog, table, new)?;
        table.next_column = table.next_column.max(next);
        table.skipped.columns.remove(&id);
        Ok(())
    }

    /// Renumbers the last index of a table, which `before` lacks. It has no entries yet, and remains the last.
    pub(super) fn renumber_new_index(&self, before: &Table, table: &mut Table) -> Result<()> {
        let Some(mut index) = table.indexes.pop_if(|_| !self.0.is_empty()) else { return Ok(()) };
        let is_own = |column: &mut Column| index.hidden.iter().any(|(id, _)| *id == column.id);
        let hidden: Vec<Column> = table.columns.extract_if(.., is_own).collect();
        table.next_column = before.next_column;
        table.next_index = before.next_index;
        let contents = |own: &Index| Vec::from_iter(own.hidden.iter().map(|(_, content)| *content));
        let is_equal = |other: &&Index| {
            other.declared() == index.declared()
                && other.collated == index.collated
                && contents(other) == contents(&index)
                && before.has_room_for(other)
        };
        let mut numbers = vec![];
        if let Some(equal) = self.0.iter().flat_map(|other| &other.indexes).filter(is_equal).max_by_key(|own| own.id) {
            index.id = equal.id;
            // Rows can change their table without being copied only if the indexes of both are equal.
            index.case_locale.clone_from(&equal.case_locale);
            numbers.extend(equal.hidden.iter().map(|(id, _)| *id));
            table.skip_indexes_before(equal.id.0 + 1);
            table.skipped.indexes.remove(&equal.id);
        } else {
            self.skip_indexes(table);
            index.id = IndexId(take_number(&mut table.next_index, "index")?);
            for _ in &hidden {
                self.skip_columns(table);
                numbers.push(ColumnId(take_number(&mut table.next_column, "column")?));
            }
        }
        let renumber = |id: &mut ColumnId| {
            *id = hidden.iter().position(|column| column.id == *id).map_or(*id, |nth| numbers[nth]);
        };
        index.columns.iter_mut().for_each(renumber);
        index.hidden.iter_mut().for_each(|(id, _)| renumber(id));
        for (column, id) in hidden.into_iter().zip(numbers) {
            table.insert_column(Column { id, name: format!("atoll_index_{id}"), ..column });
        }
        table.indexes.push(index);
        Ok(())
    }
}
