//! Prints statements as SQL.
//!
//! DDL and `MERGE` qualify their table, so that it is never a view. `MERGE` into a view needs PostgreSQL 17.

use super::columns::fill;
use super::statement::{
    Assignment, Change, Condition, Ddl, Input, Insert, Isolation, Join, Lock, Merge, Nesting, NewRows, OnConflict,
    Select, Statement, Targets, Wait,
};
use std::fmt::{self, Display, Formatter};

impl Join {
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
                // PostgreSQL would replace a single row with constants, for which a recheck can find a new match.
                let barrier = if self.is_outer { " OFFSET 0" } else { "" };
                format!("(VALUES {rows}{barrier}) {alias} (id, u, p, v)")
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

impl Statement {
    /// With some locking clauses, a documented difference can change the rows that a query passes on to a write. The
    /// statement then returns them, because nothing could explain a difference in the final rows.
    fn added_returning(&self) -> &'static str {
        let hides_rows = match self {
            Statement::Select(select) => select.nesting == Nesting::Logged,
            Statement::Change(change) if change.nesting == Nesting::TopLevel => !change.returns_rows,
            Statement::Change(change) => change.nesting == Nesting::Logged,
            Statement::Insert(insert) => !insert.returns_rows,
            _ => false,
        };
        let may_differ = self.lock().is_some_and(|lock| lock.strength == "KEY SHARE" || lock.wait == Wait::SkipLocked);
        if hides_rows && may_differ { " RETURNING *" } else { "" }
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
            Statement::Select(select) => write!(f, "{select}{}", self.added_returning()),
            Statement::Change(change) => write!(f, "{change}{}", self.added_returning()),
            Statement::Insert(insert) => write!(f, "{insert}{}", self.added_returning()),
            Statement::Merge(Merge { table, source, clauses }) => {
                write!(
                    f,
                    "{}MERGE INTO public.{table} t USING {} ON {}",
                    with_clause([source]),
                    source.input_sql(),
                    source.on
                )?;
                clauses.iter().try_for_each(|clause| write!(f, " WHEN {clause}"))
            }
            Statement::Ddl(table, Ddl::CreateIndex(column, index)) => {
                write!(f, "CREATE INDEX {table}_new ON public.{table} {}", fill(index.definition, column.name, ""))
            }
            Statement::Ddl(table, Ddl::DropIndex) => write!(f, "DROP INDEX {table}_0"),
            Statement::Ddl(table, Ddl::Alter(subcommand)) => write!(f, "ALTER TABLE public.{table} {subcommand}"),
            Statement::Ddl(table, Ddl::Truncate) => write!(f, "TRUNCATE public.{table}"),
            Statement::Ddl(table, Ddl::Lock(mode)) => write!(f, "LOCK TABLE public.{table} IN {mode} MODE"),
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
