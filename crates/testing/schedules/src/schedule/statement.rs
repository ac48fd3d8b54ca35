//! The statements of a schedule. They have as much structure as their analysis and reduction need.
//!
//! A statement calls its main table `t`, and the joined ones `s` and `r`.

use super::columns::{Column, Index, fill};
use super::schema::{Row, TableId};
use std::fmt::{self, Display, Formatter};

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

    fn input_sql(&self) -> String {
        let Join { alias, table, .. } = self;
        match &self.form {
            Input::Table => format!("{table} {alias}"),
            Input::Subquery(condition) => format!("(SELECT * FROM {table} x WHERE {condition}) {alias}"),
            Input::With(_) => alias.to_string(),
            Input::Grouped => {
                format!("(SELECT p AS id, min(u) u, min(id) p, max(v) v FROM {table} WHERE p > 0 GROUP BY p) {alias}")
            }
            Input::Lateral => format!("LATERAL (SELECT * FROM {table} x WHERE x.v <= t.v) {alias}"),
            Input::Values(rows) => {
                let rows = join(rows.iter().map(|(id, v)| format!("({id}, {id}, {id}, {v})")), ", ");
                format!("(VALUES {rows}) {alias} (id, u, p, v)")
            }
        }
    }
}

fn join(parts: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    parts.into_iter().map(|part| part.to_string()).collect::<Vec<_>>().join(separator)
}

/// Returns a clause, or nothing if it has no parts.
fn clause(keyword: &str, parts: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let parts = join(parts, separator);
    if parts.is_empty() { parts } else { format!(" {keyword} {parts}") }
}

/// Returns the `WITH` clause that some joins need, with a space after it.
fn with_clause<'a>(joins: impl IntoIterator<Item = &'a Join>) -> String {
    let queries = joins.into_iter().filter_map(|Join { alias, table, form, .. }| match form {
        Input::With(modifier) => Some(format!("{alias} AS {modifier}(SELECT * FROM {table})")),
        _ => None,
    });
    let queries = join(queries, ", ");
    if queries.is_empty() { queries } else { format!("WITH {queries} ") }
}

fn returning(returns_rows: bool) -> &'static str {
    if returns_rows { " RETURNING t.*" } else { "" }
}

fn write_nested(f: &mut Formatter<'_>, nesting: Nesting, sql: &str) -> fmt::Result {
    match nesting {
        Nesting::TopLevel => f.write_str(sql),
        Nesting::With => write!(f, "WITH w AS ({sql}) SELECT * FROM w"),
        Nesting::Logged => write!(f, "WITH w AS ({sql}) INSERT INTO log SELECT w::text FROM w"),
    }
}

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Statement::Begin(Isolation::ReadCommitted) => f.write_str("BEGIN"),
            Statement::Begin(Isolation::RepeatableRead) => f.write_str("BEGIN ISOLATION LEVEL REPEATABLE READ"),
            Statement::Begin(Isolation::Serializable) => f.write_str("BEGIN ISOLATION LEVEL SERIALIZABLE"),
            Statement::Commit | Statement::Rollback => f.write_str(self.command()),
            Statement::Savepoint | Statement::RollbackToSavepoint | Statement::ReleaseSavepoint => {
                write!(f, "{} point", self.command())
            }
            Statement::Select(select) => select.fmt(f),
            Statement::Change(change) => change.fmt(f),
            Statement::Insert(insert) => insert.fmt(f),
            Statement::Merge(Merge { table, source, clauses }) => {
                write!(
                    f,
                    "{}MERGE INTO {table} t USING {} ON {}",
                    with_clause([source]),
                    source.input_sql(),
                    source.on
                )?;
                clauses.iter().try_for_each(|clause| write!(f, " WHEN {clause}"))
            }
            Statement::Ddl(table, Ddl::CreateIndex(column, index)) => {
                write!(f, "CREATE INDEX {table}_new ON {table} {}", fill(index.definition, column.name, ""))
            }
            Statement::Ddl(table, Ddl::DropIndex) => write!(f, "DROP INDEX {table}_0"),
            Statement::Ddl(table, Ddl::Alter(subcommand)) => write!(f, "ALTER TABLE {table} {subcommand}"),
            Statement::Ddl(table, Ddl::Truncate) => write!(f, "TRUNCATE {table}"),
            Statement::Ddl(table, Ddl::Lock(mode)) => write!(f, "LOCK TABLE {table} IN {mode} MODE"),
        }
    }
}

impl Display for Condition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Key(id) => write!(f, "t.id = {id}"),
            Condition::Values(sql) | Condition::Subquery(_, sql) => f.write_str(sql),
        }
    }
}

impl Display for Assignment {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.column, self.value)
    }
}

impl Display for Select {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut sql = format!("{}SELECT {}", with_clause(&self.joins), self.output);
        for Join { alias, .. } in &self.joins {
            sql += &format!(", {alias}.id {alias}_id, {alias}.v {alias}_v");
        }
        sql += &format!(" FROM {} t", self.table);
        for input in &self.joins {
            let kind = if input.is_outer { "LEFT JOIN" } else { "JOIN" };
            sql += &format!(" {kind} {} ON {}", input.input_sql(), input.on);
        }
        sql += &clause("WHERE", &self.filter, " AND ");
        if let Some(first) = self.order {
            let own_key = (!first.starts_with("t.id")).then(|| "t.id".to_owned());
            let keys = own_key.into_iter().chain(self.joins.iter().map(|input| format!("{}.id", input.alias)));
            sql += &clause("ORDER BY", [first.to_owned()].into_iter().chain(keys), ", ");
            sql += &clause("LIMIT", self.limit, "");
        }
        if let Some(Lock { strength, covers_joins, wait }) = &self.lock {
            sql += &format!(" FOR {strength}");
            let locked = self.joins.iter().filter(|input| *covers_joins && input.is_lockable());
            if locked.clone().count() < self.joins.len() {
                sql += &clause("OF", ["t"].into_iter().chain(locked.map(|input| input.alias)), ", ");
            }
            sql += match wait {
                Wait::Block => "",
                Wait::Nowait => " NOWAIT",
                Wait::SkipLocked => " SKIP LOCKED",
            };
        }
        write_nested(f, self.nesting, &sql)
    }
}

impl Display for Change {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (command, keyword) = match self.assignments.as_slice() {
            [] => (format!("DELETE FROM {} t", self.table), "USING"),
            assignments => (format!("UPDATE {} t SET {}", self.table, join(assignments, ", ")), "FROM"),
        };
        let sql = match &self.targets {
            Targets::Matching(source, filter) => {
                let input = clause(keyword, source.iter().map(Join::input_sql), "");
                let conditions = source.iter().map(|source| source.on.clone());
                let filter = clause("WHERE", conditions.chain(filter.iter().map(ToString::to_string)), " AND ");
                format!("{}{command}{input}{filter}", with_clause(source))
            }
            Targets::LockedBySubquery(select) if select.limit == Some(1) => {
                format!("{command} WHERE t.id = ({select})")
            }
            // PostgreSQL can run the subquery of `IN` several times, and then locks more rows.
            Targets::LockedBySubquery(select) => format!("{command} WHERE t.id = ANY (ARRAY({select}))"),
            Targets::LockedByWith(select) => format!("WITH s AS ({select}) {command} {keyword} s WHERE t.id = s.id"),
        };
        write_nested(f, self.nesting, &(sql + returning(self.returns_rows || self.nesting != Nesting::TopLevel)))
    }
}

impl Display for Insert {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "INSERT INTO {} AS t ", self.table)?;
        match &self.rows {
            NewRows::Values(rows) => write!(f, "{} VALUES {}", rows[0].columns_sql(), join(rows, ", "))?,
            NewRows::Query(select) => write!(f, "(id, u, v) {select}")?,
        }
        if let Some(OnConflict { target, assignments, filter }) = &self.on_conflict {
            write!(f, " ON CONFLICT {target} DO ")?;
            match assignments.as_slice() {
                [] => f.write_str("NOTHING")?,
                _ => write!(f, "UPDATE SET {}{}", join(assignments, ", "), clause("WHERE", filter, " AND "))?,
            }
        }
        f.write_str(returning(self.returns_rows))
    }
}
