//! Queries: SELECT, VALUES, set operations and WITH.
//!
//! Invariant: parentheses around a query leave no node. Clauses outside the parentheses are merged into the query, and
//! the parser rejects a clause that appears on both sides.

use super::{Dml, Expr, Identifier, Name, Position, QualifiedName, SortKey, TypeName, Window};

#[derive(Clone, PartialEq, Debug)]
pub struct Query {
    pub with: Option<With>,
    pub body: QueryBody,
    pub order_by: Vec<SortKey>,
    /// LIMIT or FETCH FIRST. `LIMIT ALL` is a NULL literal, and FETCH without a count is the literal 1.
    pub limit: Option<Expr>,
    pub with_ties: bool,
    pub offset: Option<Expr>,
    pub locking: Vec<LockingClause>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum QueryBody {
    /// SELECT. `TABLE t` is stored as `SELECT * FROM t`.
    Select(Box<Select>),
    Values(Vec<Vec<Expr>>),
    SetOperation {
        operator: SetOperator,
        all: bool,
        /// UNION BY NAME, which matches columns by their names. Only in the lenient grammar.
        by_name: bool,
        left: Box<Query>,
        right: Box<Query>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetOperator {
    Union,
    Intersect,
    Except,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Select {
    /// `Some` with no expressions for DISTINCT, and with expressions for DISTINCT ON.
    pub distinct: Option<Vec<Expr>>,
    pub targets: Vec<Target>,
    pub into: Option<SelectInto>,
    pub from: Vec<FromItem>,
    /// AS OF SYSTEM TIME, which applies to the whole query that this is the body of.
    pub system_time: Option<Box<Expr>>,
    pub filter: Option<Expr>,
    pub group_by: Vec<GroupItem>,
    /// GROUP BY DISTINCT
    pub group_distinct: bool,
    pub having: Option<Expr>,
    pub windows: Vec<(Identifier, Window)>,
    /// A condition on the results of window functions. Only in the lenient grammar.
    pub qualify: Option<Expr>,
}

/// An item of a select list or of RETURNING.
#[derive(Clone, PartialEq, Debug)]
pub struct Target {
    pub expr: Expr,
    pub alias: Option<Name>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct SelectInto {
    pub table: QualifiedName,
    pub persistence: Persistence,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Persistence {
    Permanent,
    Unlogged,
    Temporary,
}

#[derive(Clone, PartialEq, Debug)]
pub enum GroupItem {
    /// An expression. An implicit row, `(a, b)`, stands for its fields.
    Expr(Expr),
    /// `()`
    Empty,
    Rollup(Vec<Expr>),
    Cube(Vec<Expr>),
    /// GROUPING SETS
    Sets(Vec<GroupItem>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum FromItem {
    Table {
        table: TableReference,
        alias: Option<Alias>,
        sample: Option<Box<TableSample>>,
    },
    /// A subquery. The alias is optional, as in PostgreSQL 16.
    Subquery {
        query: Box<Query>,
        alias: Option<Alias>,
        lateral: bool,
    },
    Functions(Box<FromFunctions>),
    Join(Box<Join>),
}

#[derive(Clone, PartialEq, Debug)]
pub struct TableReference {
    pub name: QualifiedName,
    pub only: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Alias {
    pub name: Name,
    pub columns: Vec<Name>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct TableSample {
    pub method: QualifiedName,
    pub arguments: Vec<Expr>,
    pub repeatable: Option<Expr>,
}

/// A function call in FROM, or several in ROWS FROM.
#[derive(Clone, PartialEq, Debug)]
pub struct FromFunctions {
    /// Each call with the column definitions that follow it inside ROWS FROM.
    pub calls: Vec<(Expr, Vec<ColumnType>)>,
    pub rows_from: bool,
    pub lateral: bool,
    pub ordinality: bool,
    pub alias: Option<Alias>,
    /// The column definitions after the alias.
    pub column_types: Vec<ColumnType>,
}

/// An entry of a column definition list.
#[derive(Clone, PartialEq, Debug)]
pub struct ColumnType {
    pub name: Identifier,
    pub ty: TypeName,
    pub collation: Option<QualifiedName>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Join {
    pub kind: JoinKind,
    pub left: FromItem,
    pub right: FromItem,
    pub condition: JoinCondition,
    /// The alias of a join in parentheses.
    pub alias: Option<Alias>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JoinKind {
    Inner,
    Left,
    Right,
    Full,
}

#[derive(Clone, PartialEq, Debug)]
pub enum JoinCondition {
    Cross,
    Natural,
    On(Expr),
    Using { columns: Vec<Name>, alias: Option<Name> },
}

#[derive(Clone, PartialEq, Debug)]
pub struct With {
    pub recursive: bool,
    pub tables: Vec<CommonTable>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CommonTable {
    pub name: Identifier,
    pub columns: Vec<Name>,
    pub materialized: Option<bool>,
    pub statement: Dml,
    pub search: Option<SearchClause>,
    pub cycle: Option<Box<CycleClause>>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct SearchClause {
    pub breadth_first: bool,
    pub columns: Vec<Name>,
    pub sequence_column: Name,
    pub position: Position,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CycleClause {
    pub columns: Vec<Name>,
    pub mark_column: Name,
    /// The values after TO and DEFAULT.
    pub marks: Option<(Expr, Expr)>,
    pub path_column: Name,
    pub position: Position,
}

#[derive(Clone, PartialEq, Debug)]
pub struct LockingClause {
    pub strength: LockStrength,
    /// The names after OF. If there are none, the clause applies to all tables.
    pub tables: Vec<QualifiedName>,
    pub wait: LockWait,
}

/// The strength of a row lock, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockStrength {
    KeyShare,
    Share,
    NoKeyUpdate,
    Update,
}

/// What happens if a row is locked. If several clauses apply to a table, the greatest value wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockWait {
    Block,
    SkipLocked,
    NoWait,
}
