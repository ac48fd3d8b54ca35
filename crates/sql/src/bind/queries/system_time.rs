//! AS OF SYSTEM TIME. The clause applies to all tables that its query names, also through views, subqueries and its own
//! WITH clause.
//!
//! Invariant: such a query neither changes nor locks rows, and calls no routine that would read at another time.

use super::locking::{self, LockRequest};
use crate::algebra::{Expr, ExprKind, Routine, SystemTime, Table};
use crate::bind::binder::{Binder, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::typing::coerce;
use crate::catalog::Volatility;
use crate::syntax::tree::{self, Dml, QueryBody};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// The clauses of a statement.
#[derive(Default)]
pub(crate) struct SystemTimes {
    pub clauses: Vec<SystemTime>,
    /// The index of the innermost clause whose query is being bound.
    current: Option<usize>,
    /// The number of queries that enclose that query.
    outer_levels: usize,
}

impl SystemTimes {
    /// Returns the table for a scan. Under a clause, that is a copy, by which the executor recognizes the scan.
    pub fn scanned(&mut self, table: &Arc<Table>, lock: Option<LockRequest>) -> Result<Arc<Table>> {
        let Some(index) = self.current else { return Ok(Arc::clone(table)) };
        if let Some(lock) = lock {
            return Err(locking::not_allowed(lock.strength, "AS OF SYSTEM TIME"));
        }
        let copy = Arc::new(Table::clone(table));
        self.clauses[index].tables.push(Arc::clone(&copy));
        Ok(copy)
    }

    /// Rejects a common table that is declared at this level of queries, if it reads at another time.
    pub fn check_common_table(&self, level: usize, name: &tree::QualifiedName) -> Result<()> {
        if level > self.outer_levels {
            return Ok(());
        }
        let message = format!("AS OF SYSTEM TIME cannot be applied to WITH query \"{}\" of an outer query", name.name);
        Err(error_at(name.position, ErrorKind::NotSupported, message).hint("Move the clause into the WITH query."))
    }

    /// Rejects a routine that may read tables, unless it runs at the time of the query that calls it.
    pub fn check_call(&self, routine: &Routine) -> Result<()> {
        if self.current.is_none_or(|index| self.clauses[index].covers_statement)
            || routine.stand_in().volatility == Volatility::Immutable
        {
            return Ok(());
        }
        Err(Error::unsupported("user-defined functions in a subquery with AS OF SYSTEM TIME must be IMMUTABLE")
            .hint("Call the function outside the subquery, or copy the rows with CREATE TEMPORARY TABLE AS first."))
    }
}

/// Runs `bind` in the scope of a new query, at that query's time.
pub(super) fn in_query<T>(
    b: &mut Binder<'_>,
    query: &tree::Query,
    bind: impl FnOnce(&mut Binder<'_>) -> Result<T>,
) -> Result<T> {
    let enclosing = (b.system_times.current, b.system_times.outer_levels);
    if let QueryBody::Select(select) = &query.body
        && let Some(time) = &select.system_time
    {
        add_clause(b, query, time)?;
    }
    let result = b.in_query(bind);
    (b.system_times.current, b.system_times.outer_levels) = enclosing;
    result
}

fn add_clause(b: &mut Binder<'_>, query: &tree::Query, syntax: &tree::Expr) -> Result<()> {
    let reject = |message: &str| Err(error_at(syntax.position, ErrorKind::NotSupported, message));
    if query.with.iter().flat_map(|with| &with.tables).any(|table| !matches!(table.statement, Dml::Query(_))) {
        return reject("a query with AS OF SYSTEM TIME must not contain data-modifying statements in WITH");
    }
    if b.scopes.outwards().any(|(_, scope)| scope.clause == Clause::Policy) {
        return reject("AS OF SYSTEM TIME is not allowed in policy expressions");
    }
    let mut time: Expr = b.in_query(|b| clause::bind_in(b, Clause::SystemTime, syntax))?;
    if time.reads(|_| true) {
        let message = "argument of AS OF SYSTEM TIME must not contain variables";
        return Err(error_at(syntax.position, ErrorKind::InvalidColumnReference, message));
    }
    if time.any(&mut |expr| matches!(&expr.kind, ExprKind::Call(call) if call.routine.is_some())) {
        return reject("argument of AS OF SYSTEM TIME must not call user-defined functions");
    }
    coerce::resolve_unknown(b, &mut time)?;
    time.mark_waiting();
    b.system_times.current = Some(b.system_times.clauses.len());
    b.system_times.outer_levels = b.scopes.level();
    b.system_times.clauses.push(SystemTime { time, tables: Vec::new(), covers_statement: b.scopes.level() == 0 });
    Ok(())
}
