//! What the binder and the evaluator know about a table or view.

use crate::syntax::tree::{self, Name};
use crate::types::{Datum, Field, RowType, Settings, Type, UserKind, UserType};
use atoll_model::{Error, ErrorKind};
use std::sync::Arc;

/// The definition of a table or view.
#[derive(Clone, Debug)]
pub struct Table {
    /// The object ID.
    pub oid: u32,
    /// The object ID of the row type. The default is `oid`.
    pub row_type_oid: Option<u32>,
    /// The schema.
    pub schema: Name,
    /// The name within the schema.
    pub name: Name,
    /// The columns that have not been dropped.
    pub columns: Vec<Column>,
    /// For a partition that lists its columns in another order, their indexes in that order. Otherwise empty. The order
    /// applies to `*`, to INSERT without a column list and to the row type, but not to the rows of a plan.
    pub column_order: Vec<usize>,
    /// The primary key, unique constraints and unique indexes.
    pub unique_keys: Vec<UniqueKey>,
    /// The indexes that a scan can read, including the primary key.
    pub indexes: Vec<super::Index>,
    /// The columns that determine a row's fragment.
    pub fragment_key: FragmentKey,
    /// The generated columns, and the expressions of the indexes.
    pub computed: super::Computed,
    /// The CHECK constraints by name, in the order in which they are tested.
    pub checks: Vec<(Name, tree::Expr)>,
    /// Those CHECK constraints that stand in for a NOT NULL which is being added, each with the index of its column.
    pub pending_not_null: Vec<(Name, usize)>,
    /// The query of a view.
    pub view: Option<tree::Query>,
}

impl Table {
    /// Returns true if the last column is `xmin`, as it is only in a statement that reads it.
    pub fn has_row_version(&self) -> bool {
        matches!(self.columns.last(), Some(Column { default: Some(ColumnDefault::RowVersion), .. }))
    }

    /// Returns a row of the table, or its columns, without `xmin`.
    pub fn without_version<'a, T>(&self, row: &'a [T]) -> &'a [T] {
        &row[..row.len() - usize::from(self.has_row_version())]
    }

    /// Returns the `xmin` of a row of the table, if it has one.
    pub fn version_of(&self, row: &[Datum]) -> Option<u32> {
        match row.last() {
            Some(Datum::Oid(version)) if self.has_row_version() => Some(*version),
            _ => None,
        }
    }

    /// Returns the index of the column with the given name.
    pub fn column_index(&self, name: &str) -> Option<usize> {
        self.without_version(&self.columns).iter().position(|column| column.name == name)
    }

    /// Returns the index of the column that statements see at a position.
    pub fn listed_index(&self, position: usize) -> usize {
        self.column_order.get(position).copied().unwrap_or(position)
    }

    /// The inverse of [`Table::listed_index`].
    pub fn listed_position(&self, index: usize) -> usize {
        self.column_order.iter().position(|own| *own == index).unwrap_or(index)
    }

    /// Returns a row of the table, or its columns, in the order in which statements see them.
    pub fn listed<'a, T>(&'a self, row: &'a [T]) -> impl Iterator<Item = &'a T> {
        (0..row.len()).map(move |position| &row[self.listed_index(position)])
    }

    /// Returns the type of the table's rows.
    pub fn row_type(&self) -> Type {
        let columns = self.listed(self.without_version(&self.columns));
        let fields = columns.map(|column| Field { name: column.name.clone(), ty: column.ty.clone() });
        let partition_of = (!self.column_order.is_empty()).then_some(self.oid);
        let row = Arc::new(RowType { partition_of, ..RowType::new(fields.collect()) });
        let schema = self.schema.clone();
        let name = self.name.clone();
        match self.row_type_oid.unwrap_or(self.oid) {
            // The table is not in the catalog.
            0 => Type::record(row),
            oid => Type::defined(UserType { oid, schema, name, kind: UserKind::Composite(row) }),
        }
    }

    /// Returns the error for a row that has NULL in the NOT NULL column at `index`.
    pub fn not_null_violation(&self, index: usize, row: &[Datum], settings: &Settings) -> Error {
        let column = &self.columns[index].name;
        let table = &self.name;
        let message = format!("null value in column \"{column}\" of relation \"{table}\" violates not-null constraint");
        let error = Error::new(ErrorKind::NotNullViolation, message).column(column.as_str());
        self.with_violating_row(error, row, settings)
    }

    /// Returns the error for a row that violates a CHECK constraint.
    pub fn check_violation(&self, name: &str, row: &[Datum], settings: &Settings) -> Error {
        if let Some((_, index)) = self.pending_not_null.iter().find(|(own, _)| own.as_str() == name) {
            return self.not_null_violation(*index, row, settings);
        }
        let message = format!("new row for relation \"{}\" violates check constraint \"{name}\"", self.name);
        self.with_violating_row(Error::new(ErrorKind::CheckViolation, message).constraint(name), row, settings)
    }

    fn with_violating_row(&self, error: Error, row: &[Datum], settings: &Settings) -> Error {
        self.with_failing_row(error, row, settings).routine("ExecConstraints")
    }

    pub(crate) fn with_failing_row(&self, error: Error, row: &[Datum], settings: &Settings) -> Error {
        let text = |value: &Datum| match value {
            Datum::Null => "null".into(),
            Datum::Unread(_) => "...".into(),
            value => value.to_text(settings),
        };
        let values = self.listed(self.without_version(row)).map(text);
        let detail = format!("Failing row contains ({}).", values.collect::<Vec<_>>().join(", "));
        error.detail(detail).schema(self.schema.as_str()).table(self.name.as_str())
    }
}

/// The columns by whose bounds a scan can skip fragments.
#[derive(Clone, Debug, Default)]
pub struct FragmentKey {
    /// The indexes of the columns. Empty if no bound skips a fragment.
    pub columns: Vec<usize>,
    /// True if a range of the first column skips fragments too.
    pub is_ordered: bool,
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
    /// The collation, unless it is the default.
    pub collation: Option<crate::types::Collation>,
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
    /// The system column `xmin`, which the backend sets in each new row.
    RowVersion,
}

/// A set of columns whose values are unique.
#[derive(Clone, Debug)]
pub struct UniqueKey {
    /// The name of the constraint or index.
    pub name: Name,
    /// The indexes of the columns. Empty for a [computed index](super::ComputedIndex).
    pub columns: Vec<usize>,
    /// True for the primary key.
    pub primary: bool,
}
