//! What the binder and the evaluator know about a table or view.

use crate::syntax::tree::{self, Name};
use crate::types::{Field, RowType, Type};
use std::sync::Arc;

/// The definition of a table or view.
#[derive(Clone, Debug)]
pub struct Table {
    /// The object ID.
    pub oid: u32,
    /// The schema.
    pub schema: Name,
    /// The name within the schema.
    pub name: Name,
    /// The columns that have not been dropped.
    pub columns: Vec<Column>,
    /// The primary key, unique constraints and unique indexes.
    pub unique_keys: Vec<UniqueKey>,
    /// The columns of each index, including those of the unique keys.
    pub indexes: Vec<Vec<usize>>,
    /// The CHECK constraints by name, in the order in which they are tested.
    pub checks: Vec<(Name, tree::Expr)>,
    /// The query of a view.
    pub view: Option<tree::Query>,
}

impl Table {
    /// Returns the index of the column with the given name.
    pub fn column_index(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    /// Returns the type of the table's rows.
    pub fn row_type(&self) -> Type {
        let fields = self.columns.iter().map(|column| Field { name: column.name.clone(), ty: column.ty.clone() });
        Type::record(Arc::new(RowType { fields: fields.collect() }))
    }
}

/// A column of a table or view.
#[derive(Clone, Debug)]
pub struct Column {
    /// The name.
    pub name: Name,
    /// The type.
    pub ty: Type,
    /// True if the column rejects NULL.
    pub not_null: bool,
    /// The source of the value if a statement gives none.
    pub default: Option<ColumnDefault>,
}

/// The source of a column's value if a statement gives none.
#[derive(Clone, Debug)]
pub enum ColumnDefault {
    /// A DEFAULT expression.
    Expression(tree::Expr),
    /// An identity column.
    Identity {
        /// The object ID of the column's sequence.
        sequence: u32,
        /// True for GENERATED ALWAYS.
        always: bool,
    },
    /// A stored generated column, which is computed from the other columns.
    Generated(tree::Expr),
}

/// A set of columns whose values are unique.
#[derive(Clone, Debug)]
pub struct UniqueKey {
    /// The name of the constraint or index.
    pub name: Name,
    /// The indexes of the columns.
    pub columns: Vec<usize>,
    /// True for the primary key.
    pub primary: bool,
}
