//! Integer columns that have been [widened](Column::widened_from) without a rewrite of their table.
//!
//! Rows keep their narrow values, and keys keep their narrow codes. The least and the greatest code then introduce the
//! values that are not strictly between the *limits* of the narrow type. The only stored keys that a widening changes
//! are therefore those that hold a limit.

use crate::{Column, ColumnId, Index, IndexId, SqlType, Table, Value};

impl SqlType {
    /// Returns the least and the greatest value of an integer type.
    pub fn integer_limits(&self) -> Option<[i64; 2]> {
        match self {
            SqlType::Int2 => Some([i16::MIN.into(), i16::MAX.into()]),
            SqlType::Int4 => Some([i32::MIN.into(), i32::MAX.into()]),
            SqlType::Int8 => Some([i64::MIN, i64::MAX]),
            _ => None,
        }
    }

    /// Returns true if both types are integers, and `other` has more values.
    pub fn is_narrower_integer_than(&self, other: &SqlType) -> bool {
        matches!((self, other), (SqlType::Int2, SqlType::Int4 | SqlType::Int8) | (SqlType::Int4, SqlType::Int8))
    }
}

impl Value {
    /// Converts an integer to a wider integer type. Leaves any other value as it is.
    pub fn widen_to(&mut self, ty: &SqlType) {
        *self = match (&*self, ty) {
            (Value::Int2(value), SqlType::Int4) => Value::Int4((*value).into()),
            (Value::Int2(value), SqlType::Int8) => Value::Int8((*value).into()),
            (Value::Int4(value), SqlType::Int8) => Value::Int8((*value).into()),
            _ => return,
        };
    }
}

impl Column {
    /// Returns true if this is a later version of `earlier`, with a wider type for the same stored values.
    pub fn is_widened_version_of(&self, earlier: &Column) -> bool {
        self.id == earlier.id
            && earlier.ty.is_narrower_integer_than(&self.ty)
            && self.widened_from.as_ref() == Some(earlier.widened_from.as_ref().unwrap_or(&earlier.ty))
    }
}

impl Table {
    /// Returns true if a column is part of the keys of rows or index entries.
    pub fn is_in_keys(&self, column: ColumnId) -> bool {
        self.key.contains(&column) || self.indexes.iter().any(|index| index.columns.contains(&column))
    }

    /// Returns true if widening a column changes the keys of the rows that hold a limit of its type.
    pub fn widening_changes_keys(&self, column: &Column) -> bool {
        column.widened_from.is_none() && self.is_in_keys(column.id)
    }

    /// Returns an index that finds all rows with a value in a column. `Some(None)` stands for the primary key.
    pub fn index_starting_with(&self, column: ColumnId) -> Option<Option<IndexId>> {
        if self.key.first() == Some(&column) {
            return Some(None);
        }
        self.valid_indexes().find(|index| index.columns.first() == Some(&column)).map(|index| Some(index.id))
    }

    /// Returns true if giving a column the type `ty` must read all rows to find those whose keys change.
    pub fn widening_needs_scan(&self, column: &str, ty: &SqlType) -> bool {
        let Some(column) = self.position_of(column).map(|position| &self.columns[position]) else { return false };
        // The switch of an online change makes its index valid first.
        let is_prepared = |index: &Index| self.is_hidden_index(index.id) && index.columns.first() == Some(&column.id);
        column.ty.is_narrower_integer_than(ty)
            && self.widening_changes_keys(column)
            && self.index_starting_with(column.id).is_none()
            && !self.indexes.iter().any(is_prepared)
    }

    /// Gives the values of a row that was written before a widening the types of their columns.
    pub fn widen_row(&self, row: &mut [Value]) {
        for (value, column) in row.iter_mut().zip(&self.columns) {
            value.widen_to(&column.ty);
        }
    }
}
