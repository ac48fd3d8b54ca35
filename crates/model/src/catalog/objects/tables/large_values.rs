//! Decides which values of a table the embedded engine stores apart from their rows.
//!
//! Invariant: routing a row, checking its keys and maintaining its B-trees need no value of a separable column.

use crate::{CHANGE_STREAM_TABLE, ColumnId, ExactType, OUTBOX_NAME, SqlType, Table};

/// The size of the largest value that is always stored in its row.
pub const MAX_INLINE_BYTES: usize = 4096;

const MAX_BYTES_PER_CHARACTER: usize = 4;

impl SqlType {
    /// Returns false if values of this type are never stored apart. A type that [widens](SqlType::widens_to) to another
    /// does not lose this property.
    pub fn may_be_large(&self) -> bool {
        match self {
            SqlType::Varchar(Some(length)) | SqlType::Char(length) => {
                *length as usize > MAX_INLINE_BYTES / MAX_BYTES_PER_CHARACTER
            }
            SqlType::Text | SqlType::Varchar(None) | SqlType::Bytea | SqlType::Json | SqlType::Jsonb => true,
            SqlType::Array(_) | SqlType::Exact(ExactType::Jsonb | ExactType::Array(_)) => true,
            _ => false,
        }
    }
}

impl Table {
    /// Returns the positions of the columns whose large values are stored apart, and can be left
    /// [unread](crate::UnreadValue). The values of any other column are always read, even if they were stored apart
    /// under an earlier definition.
    pub fn separable_positions(&self) -> Vec<usize> {
        // The rows of the change log are always read whole. Only their table's name is the same in a replica group.
        if self.leaderless().is_some() || [OUTBOX_NAME, CHANGE_STREAM_TABLE].contains(&self.name.as_str()) {
            return Vec::new();
        }
        let examined = self.examined_columns();
        let is_separable = |position: &usize| {
            let column = &self.columns[*position];
            column.ty.may_be_large() && !examined.contains(&column.id)
        };
        (0..self.columns.len()).filter(is_separable).collect()
    }

    /// Returns the columns that any write may have to compare or to copy.
    fn examined_columns(&self) -> Vec<ColumnId> {
        let mut columns = [self.key.as_slice(), self.fragmentation.columns()].concat();
        for key in &self.foreign_keys {
            columns.extend(key.columns.iter().chain(key.compared_columns()));
        }
        for index in &self.indexes {
            let declared = index.declared();
            let is_constraint = index.unique || declared.is_declared_unique() || declared.is_exclusion();
            columns.extend(&index.columns);
            columns.extend(index.collated.iter().flat_map(|order| &order.columns).map(|(column, _)| *column));
            if is_constraint || index.covering {
                columns.extend(declared.columns());
            }
            if is_constraint {
                columns.extend(index.hidden.iter().map(|(column, _)| *column));
            }
        }
        columns
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Column, Deferral, ForeignKey, ForeignKeyOptions, Fragmentation, HiddenValue, Index, IndexId, ReferentialAction,
        RelationId,
    };

    #[test]
    fn only_columns_that_no_write_examines_are_separable() {
        let mut columns: Vec<Column> =
            (1..=8).map(|id| Column::new(ColumnId(id), format!("c{id}"), SqlType::Text)).collect();
        columns[4].ty = SqlType::Varchar(Some(1024));
        columns[5].ty = SqlType::Varchar(Some(1025));
        let terms = vec![(ColumnId(8), HiddenValue::Terms)];
        let foreign_key = ForeignKey {
            name: "f".into(),
            columns: vec![ColumnId(3)],
            parent: RelationId(2),
            parent_columns: vec![ColumnId(1)],
            on_delete: ReferentialAction::NoAction,
            on_update: ReferentialAction::NoAction,
            options: ForeignKeyOptions::default(),
            deferral: Deferral::Never,
        };
        let table = Table {
            key: vec![ColumnId(1)],
            fragmentation: Fragmentation::List(ColumnId(2)),
            foreign_keys: vec![foreign_key],
            indexes: vec![
                Index::new(IndexId(1), "btree", vec![ColumnId(4)]),
                Index { hidden: terms, ..Index::new(IndexId(2), "inverted", vec![]) },
            ],
            ..Table::new(RelationId(1), "t".into(), columns)
        };
        assert_eq!(table.separable_positions(), [5, 6, 7]);
        assert!(Table { name: crate::RelationName::public(OUTBOX_NAME), ..table }.separable_positions().is_empty());
    }
}
