//! What a plan knows about the layout of a stored table.
//!
//! Invariant: an *index* counts the columns that statements can name, as the binder does. A *position* counts all
//! columns of a stored row, including the hidden ones.

use super::collated_keys;
use super::index_keys;
use crate::datums;
use crate::interrupt::Interrupt;
use crate::object_names::{self, ObjectNames};
use crate::partition_keys::PartitionKeys;
use atoll_model::{
    Column, ColumnId, ColumnMask, Domain, Fragmentation, Result, Row, RowPlacement, SqlType, Table, Value,
};
use atoll_ports::cluster::{CatalogAccess, FragmentRef};
use atoll_sql::algebra::{self, CollatedKey};
use atoll_sql::types::{Datum, Type};
use std::ops::Range;
use std::sync::Arc;

/// A table, or one of its fragments.
pub(crate) struct StoredTable {
    pub(crate) table: Arc<Table>,
    /// The position for each index.
    pub(crate) visible: Vec<usize>,
    /// The type for each index.
    types: Vec<Type>,
    /// The positions of the key columns.
    pub(crate) key: Vec<usize>,
    /// The offsets in the key of the values that place a row, if the key has them all.
    placement: Option<Vec<usize>>,
    /// Present if the statement names a fragment of a table whose partition keys have expressions.
    partition_keys: Option<PartitionKeys>,
    /// The further values that restrictions and orders can refer to.
    collated_keys: Vec<CollatedKey>,
    /// The fragments that the statement can see.
    fragments: Range<usize>,
    /// True if the statement names a fragment.
    is_fragment: bool,
    /// Set if a column holds object IDs.
    pub(crate) names: Option<ObjectNames>,
}

impl StoredTable {
    pub(crate) fn new(bound: &algebra::Table, table: &Arc<Table>, fragment: Option<usize>) -> Self {
        let types = bound.columns.iter().map(|column| column.ty.clone()).collect();
        let has_expressions = fragment.is_some() && !bound.computed.partition_keys.is_empty();
        let partition_keys = has_expressions.then(|| PartitionKeys::new(table, bound));
        let collated_keys = bound.computed.collated_keys.clone();
        StoredTable { partition_keys, collated_keys, ..StoredTable::with_types(types, table, fragment) }
    }

    /// Returns the table with its [earlier layout](atoll_ports::cluster::CatalogAccess::earlier_layout), if a
    /// transaction needs that. A named fragment may have no counterpart there. The transaction then rejects the read.
    pub(crate) fn earlier_layout(&self, txn: &dyn CatalogAccess) -> Option<Arc<StoredTable>> {
        let table = &self.table;
        let earlier = txn.earlier_layout(&self.table)?;
        let has_same_bounds = earlier.fragmentation == table.fragmentation
            && earlier.fragments.iter().map(|own| &own.bounds).eq(table.fragments.iter().map(|own| &own.bounds));
        let fragment = if !self.is_fragment {
            None
        } else if has_same_bounds {
            Some(self.fragments.start)
        } else {
            Some(earlier.fragment_position(table.fragments[self.fragments.start].id)?)
        };
        Some(Arc::new(StoredTable {
            names: self.names.clone(),
            collated_keys: self.collated_keys.clone(),
            ..StoredTable::with_types(self.types.clone(), &earlier, fragment)
        }))
    }

    /// Returns the positions of the fragments that the statement can see.
    pub(crate) fn positions(&self) -> Range<usize> {
        self.fragments.clone()
    }

    fn with_types(types: Vec<Type>, table: &Arc<Table>, fragment: Option<usize>) -> Self {
        let mut visible = datums::visible_positions(table);
        if types.len() > visible.len() {
            visible.extend(table.row_version_position());
        }
        let key = table.key_positions();
        let placement = match table.fragmentation {
            Fragmentation::Derived { direct: false, .. } => None,
            _ => table.placement_positions().iter().map(|at| key.iter().position(|own| own == at)).collect(),
        };
        let fragments = fragment.map_or(0..table.fragments.len(), |position| table.fragments.subtree(position));
        StoredTable {
            table: table.clone(),
            visible,
            types,
            key,
            placement,
            partition_keys: None,
            collated_keys: Vec::new(),
            fragments,
            is_fragment: fragment.is_some(),
            names: None,
        }
    }

    pub(crate) fn column(&self, index: usize) -> &Column {
        &self.table.columns[self.visible[index]]
    }

    /// Returns true if the column with this index helps to choose among several fragments.
    pub(crate) fn is_placed_by(&self, index: usize) -> bool {
        let is_nested = matches!(self.table.fragmentation, Fragmentation::Nested { .. });
        let places_rows = |position: &usize| is_nested || self.table.fragmentation_positions().contains(position);
        self.table.fragments.len() > 1 && self.visible.get(index).is_some_and(places_rows)
    }

    /// Returns the index of the visible column at a position.
    pub(crate) fn index_at(&self, position: usize) -> usize {
        self.visible.iter().position(|own| *own == position).expect("the column should be visible")
    }

    /// Returns the column that a restriction refers to, which can be a hidden column of an index. For a collated key,
    /// it is the column with the strings.
    pub(crate) fn restricted_column(&self, number: usize) -> &Column {
        &self.table.columns[self.position(number)]
    }

    /// Returns the position of a [restricted column](StoredTable::restricted_column).
    pub(crate) fn position(&self, number: usize) -> usize {
        let number = self.collated_key(number).map_or(number, |key| key.column);
        number.checked_sub(self.visible.len()).unwrap_or_else(|| self.visible[number])
    }

    /// Returns the collated key with this number, if there is one.
    pub(crate) fn collated_key(&self, number: usize) -> Option<&CollatedKey> {
        self.collated_keys.iter().find(|key| key.number == number)
    }

    /// Returns the value of a [restricted column](StoredTable::restricted_column) that equals `value`, if it can hold
    /// one.
    pub(crate) fn key_value(&self, number: usize, value: &Datum) -> Option<Value> {
        if let Some(key) = self.collated_key(number) {
            return collated_keys::of_bound(&key.locale, value);
        }
        let column = self.restricted_column(number);
        match column.ty {
            SqlType::Bytea if column.hidden => index_keys::sort_key(value).ok(),
            _ => datums::equal_stored(value, &column.ty),
        }
    }

    /// Returns true if a [restricted column](StoredTable::restricted_column) can be NULL.
    pub(crate) fn is_nullable(&self, number: usize) -> bool {
        !self.restricted_column(number).not_null && !self.key.contains(&self.position(number))
    }

    /// Converts a stored value of the column with this index.
    pub(crate) fn datum(&self, index: usize, value: Value) -> Result<Datum> {
        if let Value::Unread(unread) = value {
            return Ok(Datum::Unread(unread));
        }
        object_names::from_column(self.names.as_ref(), value, self.column(index), &self.types[index])
    }

    /// Converts the indexes of the columns whose contents are needed to positions.
    pub(crate) fn needed_positions(&self, indexes: ColumnMask) -> ColumnMask {
        if indexes == ColumnMask::ALL {
            return indexes;
        }
        ColumnMask::of(
            (0..self.visible.len()).filter(|index| indexes.contains(*index)).map(|index| self.visible[index]),
        )
    }

    pub(crate) fn fragment(&self, position: usize) -> FragmentRef {
        FragmentRef { table: self.table.clone(), position }
    }

    /// Returns true if each key can be in only one fragment.
    pub(crate) fn is_placed_by_key(&self) -> bool {
        self.placement.is_some() || self.fragments.len() == 1
    }

    /// Returns the fragments that can have the row with a key.
    pub(crate) fn fragments_of(&self, key: &[Value]) -> Range<usize> {
        let position = match self.placement.as_deref() {
            None => return self.fragments.clone(),
            Some([only]) => self.table.place_key(&[&key[*only]]),
            Some(offsets) => self.table.place_key(&offsets.iter().map(|at| &key[*at]).collect::<Vec<_>>()),
        };
        position.filter(|position| self.fragments.contains(position)).map_or(0..0, |position| position..position + 1)
    }

    /// Returns the fragments that can have rows within the domains.
    pub(crate) fn reduce(&self, domains: &[(ColumnId, Domain)]) -> Vec<usize> {
        let mut positions = self.table.reduce(domains);
        positions.retain(|position| self.fragments.contains(position));
        positions
    }

    /// Converts the values of all visible columns to a stored row. Its hidden columns are NULL.
    pub(crate) fn to_row(&self, values: &[Datum]) -> Result<Row> {
        let mut row = vec![Value::Null; self.table.columns.len()];
        for (value, position) in values.iter().zip(&self.visible) {
            row[*position] = datums::to_stored(value, &self.table.columns[*position].ty)?;
        }
        Ok(row)
    }

    /// Checks that a row that is written to a fragment by its name belongs there.
    pub(crate) fn check_bounds(&self, row: &Row, interrupt: &Interrupt) -> Result<()> {
        if !self.is_fragment {
            return Ok(());
        }
        let completed =
            self.partition_keys.as_ref().map(|keys| keys.completed(&self.table, row, interrupt)).transpose()?;
        let belongs = match self.table.place(completed.as_ref().unwrap_or(row)) {
            RowPlacement::Fragment(at) => self.fragments.contains(&at),
            RowPlacement::WithParent => self.fragments.len() == self.table.fragments.len(),
            RowPlacement::Nowhere => false,
        };
        if belongs {
            return Ok(());
        }
        let name = &self.table.fragments[self.fragments.start].name;
        let message = format!("new row for relation \"{name}\" violates partition constraint");
        Err(atoll_model::Error::new(atoll_model::ErrorKind::CheckViolation, message).table(name))
    }

    /// Like [`StoredTable::check_bounds`], for the new values of an updated row.
    pub(crate) fn check_updated(&self, values: &[Datum], interrupt: &Interrupt) -> Result<()> {
        if self.fragments.len() == self.table.fragments.len() {
            return Ok(());
        }
        let read = |value: &Datum| if value.is_unread() { Datum::Null } else { value.clone() };
        self.check_bounds(&self.to_row(&values.iter().map(read).collect::<Vec<_>>())?, interrupt)
    }

    /// Converts all visible columns of a stored row.
    pub(crate) fn to_datums(&self, row: Row) -> Result<Vec<Datum>> {
        self.project(row, 0..self.visible.len())
    }

    /// Converts the columns of a stored row that have these distinct indexes.
    pub(crate) fn project(&self, mut row: Row, indexes: impl ExactSizeIterator<Item = usize>) -> Result<Vec<Datum>> {
        let mut values = Vec::with_capacity(indexes.len());
        for index in indexes {
            let value = std::mem::replace(&mut row[self.visible[index]], Value::Null);
            values.push(self.datum(index, value)?);
        }
        Ok(values)
    }
}
