//! The statements of a schedule. They have as much structure as their analysis and reduction need.
//!
//! A statement calls its main table `t`, and the joined ones `s` and `r`.

use super::columns::{Column, Index};
use super::schema::{Row, TableId};

/// The aliases of joined tables.
pub const JOIN_ALIASES: [&str; 2] = ["s", "r"];

#[derive(Clone, Debug)]
pub enum Statement {
    Begin(Isolation),
    Commit,
    Rollback,
    Savepoint,
    RollbackToSavepoint,
    ReleaseSavepoint,
    Select(Select),
    Change(Change),
    Insert(Insert),
    Merge(Merge),
    Ddl(TableId, Ddl),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

/// A condition of a `WHERE` clause.
#[derive(Clone, Debug)]
pub enum Condition {
    /// The row has this `id`.
    Key(i64),
    /// A condition on the values of the row, or of the joined rows.
    Values(String),
    /// A condition whose subquery reads a table.
    Subquery(TableId, String),
}

/// Another input of a statement.
#[derive(Clone, Debug)]
pub struct Join {
    pub alias: &'static str,
    pub table: TableId,
    pub form: Input,
    /// True for a left join. Only a query can have one.
    pub is_outer: bool,
    pub on: String,
    /// True if at most one row of the input satisfies the condition.
    pub matches_one_row: bool,
}

/// The way in which a join reads its table. Each has at least the columns `id`, `u`, `p` and `v`, and `id` is unique.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    Table,
    /// A subquery with this condition.
    Subquery(String),
    /// A `WITH` query with this modifier.
    With(&'static str),
    /// A subquery with `GROUP BY`.
    Grouped,
    /// A `LATERAL` subquery, which reads `t.v`.
    Lateral,
    /// Constants for `id` and `v`, instead of the table.
    Values(Vec<(i64, i64)>),
}

#[derive(Clone, Debug)]
pub struct Select {
    pub table: TableId,
    pub output: String,
    pub joins: Vec<Join>,
    pub filter: Vec<Condition>,
    /// The first sort key. The keys of all inputs follow it, so that the order is total.
    pub order: Option<&'static str>,
    /// Needs an order.
    pub limit: Option<i64>,
    pub lock: Option<Lock>,
    pub nesting: Nesting,
}

/// A locking clause.
#[derive(Clone, Debug)]
pub struct Lock {
    pub strength: &'static str,
    /// True if it applies to each join that allows it, and not only to `t`.
    pub covers_joins: bool,
    pub wait: Wait,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Wait {
    Block,
    Nowait,
    SkipLocked,
}

/// The place of a query or a change in its statement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Nesting {
    TopLevel,
    /// In a `WITH` query whose rows the statement returns.
    With,
    /// In a `WITH` query whose rows the statement appends to the log.
    Logged,
}

/// An `UPDATE` or a `DELETE`.
#[derive(Clone, Debug)]
pub struct Change {
    pub table: TableId,
    /// Empty for a `DELETE`.
    pub assignments: Vec<Assignment>,
    pub targets: Targets,
    pub returns_rows: bool,
    pub nesting: Nesting,
}

/// How a change finds its rows.
#[derive(Clone, Debug)]
pub enum Targets {
    Matching(Option<Join>, Vec<Condition>),
    /// By a subquery that locks rows of the same table and returns their keys.
    LockedBySubquery(Select),
    /// The same with a `WITH` query.
    LockedByWith(Select),
}

#[derive(Clone, Debug)]
pub struct Assignment {
    pub column: &'static str,
    pub value: String,
    /// The table that a subquery in the value reads.
    pub reads: Option<TableId>,
}

#[derive(Clone, Debug)]
pub struct Insert {
    pub table: TableId,
    pub rows: NewRows,
    pub on_conflict: Option<OnConflict>,
    pub returns_rows: bool,
}

#[derive(Clone, Debug)]
pub enum NewRows {
    /// At least one row.
    Values(Vec<Row>),
    /// An ordered query that returns `id`, `u` and `v`.
    Query(Select),
}

#[derive(Clone, Debug)]
pub struct OnConflict {
    pub target: &'static str,
    /// Empty for `DO NOTHING`.
    pub assignments: Vec<Assignment>,
    pub filter: Vec<Condition>,
}

#[derive(Clone, Debug)]
pub struct Merge {
    pub table: TableId,
    pub source: Join,
    /// What follows each `WHEN`.
    pub clauses: Vec<String>,
}

/// A statement that locks a whole table.
#[derive(Clone, Debug)]
pub enum Ddl {
    CreateIndex(&'static Column, &'static Index),
    /// Drops the first index of the schema's table.
    DropIndex,
    /// A subcommand of `ALTER TABLE`.
    Alter(&'static str),
    Truncate,
    /// `LOCK TABLE` in this mode.
    Lock(&'static str),
}

impl Statement {
    /// Returns the name of the command.
    pub fn command(&self) -> &'static str {
        match self {
            Statement::Begin(_) => "BEGIN",
            Statement::Commit => "COMMIT",
            Statement::Rollback => "ROLLBACK",
            Statement::Savepoint => "SAVEPOINT",
            Statement::RollbackToSavepoint => "ROLLBACK TO",
            Statement::ReleaseSavepoint => "RELEASE",
            Statement::Select(_) => "SELECT",
            Statement::Change(change) if change.assignments.is_empty() => "DELETE",
            Statement::Change(_) => "UPDATE",
            Statement::Insert(Insert { on_conflict: Some(_), .. }) => "upsert",
            Statement::Insert(_) => "INSERT",
            Statement::Merge(_) => "MERGE",
            Statement::Ddl(..) => "DDL",
        }
    }

    /// Returns the query that is the statement or finds its rows.
    pub fn query(&self) -> Option<&Select> {
        match self {
            Statement::Select(select)
            | Statement::Insert(Insert { rows: NewRows::Query(select), .. })
            | Statement::Change(Change {
                targets: Targets::LockedBySubquery(select) | Targets::LockedByWith(select),
                ..
            }) => Some(select),
            _ => None,
        }
    }

    /// Returns the other inputs of the statement or of its query.
    pub fn joins(&self) -> &[Join] {
        match self {
            Statement::Change(Change { targets: Targets::Matching(source, _), .. }) => source.as_slice(),
            Statement::Merge(merge) => std::slice::from_ref(&merge.source),
            _ => self.query().map(|select| select.joins.as_slice()).unwrap_or_default(),
        }
    }

    /// Returns the conditions with which the statement finds its rows.
    pub fn filter(&self) -> &[Condition] {
        match self {
            Statement::Change(Change { targets: Targets::Matching(_, filter), .. }) => filter.as_slice(),
            _ => self.query().map(|select| select.filter.as_slice()).unwrap_or_default(),
        }
    }

    /// Returns true if the statement has a `WITH` clause.
    pub fn has_with_clause(&self) -> bool {
        let is_nested = match self {
            Statement::Change(Change { targets: Targets::LockedByWith(_), .. }) => true,
            Statement::Select(Select { nesting, .. }) | Statement::Change(Change { nesting, .. }) => {
                *nesting != Nesting::TopLevel
            }
            _ => false,
        };
        is_nested || self.joins().iter().any(|join| matches!(join.form, Input::With(_)))
    }

    /// Returns the locking clause.
    pub fn lock(&self) -> Option<&Lock> {
        self.query()?.lock.as_ref()
    }

    /// Returns the table whose rows the statement changes.
    pub fn target(&self) -> Option<TableId> {
        match self {
            Statement::Change(Change { table, .. })
            | Statement::Insert(Insert { table, .. })
            | Statement::Merge(Merge { table, .. }) => Some(*table),
            _ => None,
        }
    }

    pub fn on_conflict(&self) -> Option<&OnConflict> {
        match self {
            Statement::Insert(insert) => insert.on_conflict.as_ref(),
            _ => None,
        }
    }

    /// Returns true for `DELETE`, and for `MERGE` with such an action.
    pub fn may_delete(&self) -> bool {
        match self {
            Statement::Merge(merge) => merge.clauses.iter().any(|clause| clause.ends_with("DELETE")),
            statement => statement.command() == "DELETE",
        }
    }

    /// Returns true if an `UPDATE` or an upsert sets a column.
    pub fn assigns(&self, column: &str) -> bool {
        let assignments = match self {
            Statement::Change(change) => Some(&change.assignments),
            _ => self.on_conflict().map(|conflict| &conflict.assignments),
        };
        assignments.into_iter().flatten().any(|assignment| assignment.column == column)
    }

    /// Returns true if the order of the returned rows is determined.
    pub fn is_ordered(&self) -> bool {
        matches!(self, Statement::Select(Select { order: Some(_), nesting: Nesting::TopLevel, .. }))
    }
}

impl Join {
    /// Returns true if a locking clause can name the input.
    pub fn is_lockable(&self) -> bool {
        !self.is_outer && matches!(self.form, Input::Table | Input::Subquery(_) | Input::Lateral)
    }
}
