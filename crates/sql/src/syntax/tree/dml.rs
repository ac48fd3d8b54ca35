//! Statements that read or change rows.

use super::{Expr, FromItem, Identifier, Name, PathStep, Position, QualifiedName, Query, TableReference, Target, With};

/// A statement that the binder translates into algebra.
#[derive(Clone, PartialEq, Debug)]
pub enum Dml {
    Query(Box<Query>),
    Insert(Box<Insert>),
    Update(Box<Update>),
    Delete(Box<Delete>),
    Merge(Box<Merge>),
}

/// The table that a statement changes.
#[derive(Clone, PartialEq, Debug)]
pub struct TargetTable {
    pub table: TableReference,
    pub alias: Option<Name>,
}

/// A column that receives a value, or a part of it such as `a[1]`.
#[derive(Clone, PartialEq, Debug)]
pub struct TargetColumn {
    pub name: Identifier,
    pub path: Vec<PathStep>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Insert {
    pub with: Option<With>,
    pub target: TargetTable,
    pub columns: Vec<TargetColumn>,
    pub overriding: Option<Overriding>,
    /// `None` for DEFAULT VALUES.
    pub source: Option<Query>,
    pub on_conflict: Option<OnConflict>,
    pub row_aliases: RowAliases,
    pub returning: Vec<Target>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overriding {
    SystemValue,
    UserValue,
    /// Has no syntax. DDL copies stored rows with it: they keep the values of their identity and generated columns, and
    /// a value that already has its domain is not checked again.
    StoredValue,
}

#[derive(Clone, PartialEq, Debug)]
pub struct OnConflict {
    pub target: Option<ConflictTarget>,
    pub action: ConflictAction,
    pub position: Position,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ConflictTarget {
    Index { elements: Vec<IndexElement>, filter: Option<Expr> },
    Constraint(Name),
}

/// A key of an index, in CREATE INDEX and ON CONFLICT.
#[derive(Clone, PartialEq, Debug)]
pub struct IndexElement {
    /// A column reference or any other expression.
    pub expr: Expr,
    pub collation: Option<QualifiedName>,
    pub operator_class: Option<QualifiedName>,
    /// The parameters of the operator class.
    pub options: Vec<super::StorageOption>,
    pub descending: Option<bool>,
    pub nulls_first: Option<bool>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ConflictAction {
    Nothing,
    Update { assignments: Vec<Assignment>, filter: Option<Expr> },
}

#[derive(Clone, PartialEq, Debug)]
pub enum Assignment {
    /// `a = value`
    Single(TargetColumn, Expr),
    /// `(a, b) = source`
    Multiple(Vec<TargetColumn>, Expr),
}

/// The WHERE clause of UPDATE and DELETE.
#[derive(Clone, PartialEq, Debug)]
pub enum RowFilter {
    Condition(Expr),
    CurrentOf(Name),
}

#[derive(Clone, PartialEq, Debug)]
pub struct Update {
    pub with: Option<With>,
    pub target: TargetTable,
    pub assignments: Vec<Assignment>,
    pub from: Vec<FromItem>,
    pub filter: Option<RowFilter>,
    pub row_aliases: RowAliases,
    pub returning: Vec<Target>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Delete {
    pub with: Option<With>,
    pub target: TargetTable,
    pub using: Vec<FromItem>,
    pub filter: Option<RowFilter>,
    pub row_aliases: RowAliases,
    pub returning: Vec<Target>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Merge {
    pub with: Option<With>,
    pub target: TargetTable,
    pub source: FromItem,
    pub condition: Expr,
    pub clauses: Vec<MergeClause>,
    pub row_aliases: RowAliases,
    pub returning: Vec<Target>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct MergeClause {
    pub when: MergeMatch,
    pub condition: Option<Expr>,
    pub action: MergeAction,
}

#[derive(Clone, PartialEq, Debug)]
pub enum MergeAction {
    Nothing,
    Delete,
    Update(Vec<Assignment>),
    /// `values` is empty for DEFAULT VALUES.
    Insert {
        columns: Vec<TargetColumn>,
        overriding: Option<Overriding>,
        values: Vec<Expr>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MergeMatch {
    Matched,
    /// `NOT MATCHED [BY TARGET]`
    OnlySource,
    /// `NOT MATCHED BY SOURCE`
    OnlyTarget,
}

/// `RETURNING WITH (OLD AS old, NEW AS new)`
#[derive(Clone, PartialEq, Debug, Default)]
pub struct RowAliases {
    pub old: Option<Name>,
    pub new: Option<Name>,
}
