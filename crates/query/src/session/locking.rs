//! SELECT … FOR UPDATE / FOR SHARE, at the top level and in subqueries.
//!
//! A locking query is run with the keys of its rows as extra columns. The rows are locked in result order until LIMIT
//! is reached. In READ COMMITTED, if a row changed before it was locked, the query runs again on a newer snapshot and
//! keeps its locks, so it returns current rows. A locking subquery is run first and replaced by its result.
//!
//! Invariant: every returned row is locked in every table that the clause applies to.

use super::context::StatementContext;
use super::wildcards::expand_wildcards;
use crate::dml::{self, params};
use crate::syntax::{self, fold};
use atoll_model::{Catalog, Error, ErrorKind, Fragmentation, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::site::{LockMode, LockWait};
use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, LimitClause, LockClause, LockType, NonBlock, Query, SelectItem, SetExpr,
    Statement as Ast, TableFactor, TableWithJoins, Value as Literal, Visit, Visitor, VisitorMut,
};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Number of attempts after concurrent row changes before a statement fails with SQLSTATE 40001.
const MAX_RETRIES: u32 = 100;

/// Number of extra rows initially read beyond LIMIT with SKIP LOCKED.
const SKIP_LOCKED_EXTRA_ROWS: u64 = 32;

/// Returns true if a statement or one of its subqueries locks rows.
pub(crate) fn has_locking_clause(ast: &Ast) -> bool {
    struct Finder;
    impl Visitor for Finder {
        type Break = ();
        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            if query.locks.is_empty() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        }
    }
    syntax::visit(ast, &mut Finder).is_break()
}

/// Removes all locking clauses, which the planner does not support.
pub(crate) fn without_locks(mut ast: Ast) -> Ast {
    struct Stripper;
    impl VisitorMut for Stripper {
        type Break = ();
        fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
            query.locks.clear();
            ControlFlow::Continue(())
        }
    }
    let _ = syntax::visit_mut(&mut ast, &mut Stripper);
    ast
}

/// Runs every locking subquery and replaces it with its rows. The top-level locking clause of a query is left in place.
///
/// # Errors
/// Returns lock errors and errors from the subqueries.
pub(crate) async fn materialize_locking_subqueries(cx: &StatementContext, ast: &mut Ast) -> Result<()> {
    let top_level_locks = match ast {
        Ast::Query(query) => std::mem::take(&mut query.locks),
        _ => vec![],
    };
    while let Some(query) = next_locking_subquery(ast) {
        if let Some(name) = outer_cte_reference(ast, &query) {
            return Err(Error::unsupported(format!(
                "FOR UPDATE in a subquery that references outer WITH query \"{name}\" is not supported"
            ))
            .hint("Move the WITH query into the subquery."));
        }
        let names = output_names(cx, &query).await?;
        let (types, rows) = match run(cx, &query).await {
            Err(e) if e.kind() == ErrorKind::UndefinedColumn => {
                return Err(Error::unsupported("FOR UPDATE in a correlated subquery is not supported")
                    .detail(e.message().to_owned()));
            }
            other => other?,
        };
        let materialized = constant_query(&names, &types, &rows)?;
        replace_locking_subquery(ast, materialized);
    }
    if let Ast::Query(query) = ast {
        query.locks = top_level_locks;
    }
    Ok(())
}

/// Returns the first innermost subquery that has a locking clause.
fn next_locking_subquery(ast: &Ast) -> Option<Query> {
    struct Finder(Option<Query>);
    impl Visitor for Finder {
        type Break = ();
        fn post_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            if query.locks.is_empty() {
                return ControlFlow::Continue(());
            }
            self.0 = Some(query.clone());
            ControlFlow::Break(())
        }
    }
    let mut finder = Finder(None);
    let _ = syntax::visit(ast, &mut finder);
    finder.0
}

/// Returns the name of an outer WITH query that `query` references. If `query` ran on its own, that name would resolve
/// to a table.
fn outer_cte_reference(ast: &Ast, query: &Query) -> Option<String> {
    let mut outer_names = cte_names(ast);
    for name in cte_names(query) {
        // `ast` contains `query`, so remove the names that `query` defines itself.
        outer_names.iter().position(|other| *other == name).map(|position| outer_names.swap_remove(position));
    }
    let mut referenced_name = None;
    syntax::relations(query, |relation| {
        if let [identifier] = relation.0.as_slice()
            && let Some(name) = identifier.as_ident().map(fold).filter(|name| outer_names.contains(name))
        {
            referenced_name = Some(name);
        }
    });
    referenced_name
}

/// Returns the names of all WITH queries in a syntax tree.
fn cte_names(tree: &impl Visit) -> Vec<String> {
    struct Finder(Vec<String>);
    impl Visitor for Finder {
        type Break = ();
        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            self.0.extend(query.with.iter().flat_map(|with| &with.cte_tables).map(|cte| fold(&cte.alias.name)));
            ControlFlow::Continue(())
        }
    }
    let mut finder = Finder(vec![]);
    let _ = syntax::visit(tree, &mut finder);
    finder.0
}

fn replace_locking_subquery(ast: &mut Ast, replacement: Query) {
    struct Replacer(Option<Query>);
    impl VisitorMut for Replacer {
        type Break = ();
        fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
            if !query.locks.is_empty()
                && let Some(replacement) = self.0.take()
            {
                *query = replacement;
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        }
    }
    let _ = syntax::visit_mut(ast, &mut Replacer(Some(replacement)));
}

async fn output_names(cx: &StatementContext, query: &Query) -> Result<Vec<String>> {
    let ast = without_locks(Ast::Query(Box::new(query.clone())));
    let plan = super::context::plan(&cx.state, ast).await?;
    Ok(plan.schema().fields().iter().map(|f| f.name().clone()).collect())
}

/// Builds a query that returns the given rows.
///
/// # Errors
/// `Internal` if a type name cannot be parsed back.
pub(crate) fn constant_query(names: &[String], types: &[SqlType], rows: &[Row]) -> Result<Query> {
    let literal = |ty: &SqlType, value: &Value| params::literal(ty, value).map(|e| e.to_string());
    let sql = if rows.is_empty() {
        let items: Result<Vec<String>> = names
            .iter()
            .zip(types)
            .map(|(n, ty)| Ok(format!("{} AS {}", literal(ty, &Value::Null)?, dml::quote(n))))
            .collect();
        format!("SELECT {} WHERE false", items?.join(", "))
    } else {
        let lists: Result<Vec<String>> = rows
            .iter()
            .map(|row| {
                let items: Result<Vec<String>> = row.iter().zip(types).map(|(v, ty)| literal(ty, v)).collect();
                Ok(format!("({})", items?.join(", ")))
            })
            .collect();
        let names: Vec<String> = names.iter().map(|n| dml::quote(n)).collect();
        format!("SELECT * FROM (VALUES {}) AS \"*VALUES*\"({})", lists?.join(", "), names.join(", "))
    };
    match super::sql::parse_one(&sql)? {
        Ast::Query(query) => Ok(*query),
        other => Err(Error::internal(format!("statement is not a query: {other}"))),
    }
}

/// A table in FROM whose rows must be locked.
struct LockTarget {
    table: Arc<Table>,
    alias: String,
    mode: LockMode,
    wait: LockWait,
    /// The columns that locate and identify a row. `column_offset` is their offset among the columns added to the
    /// query.
    columns: Vec<usize>,
    column_offset: usize,
}

/// Checks that a query's top-level locking clause is supported, so that errors are reported at prepare time.
///
/// # Errors
/// `NotSupported`, or `UndefinedTable` for an unknown name after OF.
pub(crate) fn check(catalog: &Catalog, query: &Query) -> Result<()> {
    lock_targets(catalog, query).map(|_| ())
}

fn lock_targets(catalog: &Catalog, query: &Query) -> Result<Vec<LockTarget>> {
    let not_allowed_with =
        |clause_name: &str| Err(Error::unsupported(format!("FOR UPDATE is not allowed with {clause_name}")));
    let select = match query.body.as_ref() {
        SetExpr::Select(select) => select,
        SetExpr::Values(_) => return Err(Error::unsupported("FOR UPDATE cannot be applied to VALUES")),
        _ => return not_allowed_with("UNION/INTERSECT/EXCEPT"),
    };
    if select.distinct.is_some() {
        return not_allowed_with("DISTINCT clause");
    }
    if !matches!(&select.group_by, GroupByExpr::Expressions(e, _) if e.is_empty()) {
        return not_allowed_with("GROUP BY clause");
    }
    if select.having.is_some() {
        return not_allowed_with("HAVING clause");
    }
    let ctes: Vec<String> = query.with.iter().flat_map(|w| &w.cte_tables).map(|cte| fold(&cte.alias.name)).collect();
    let mut factors = vec![];
    select.from.iter().for_each(|from| collect_from_items(from, &mut factors));
    let mut resolved_targets: Vec<LockTarget> = vec![];
    for clause in &query.locks {
        let of = clause.of.as_ref().map(super::names::relation).transpose()?;
        let mut matched = false;
        for factor in &factors {
            let alias = alias_of(factor);
            if of.as_ref().is_some_and(|of| Some(of) != alias.as_ref()) {
                continue;
            }
            matched = true;
            match lockable_table(catalog, factor, &ctes)? {
                Some(table) if table.leaderless().is_some() => {
                    return Err(super::leaderless::row_locks_unsupported(&table));
                }
                Some(table) => add_target(&mut resolved_targets, table, alias.unwrap_or_default(), clause),
                None if of.is_some() => {
                    return Err(Error::unsupported(format!(
                        "FOR UPDATE cannot be applied to {}",
                        alias.unwrap_or_default()
                    )));
                }
                None => {}
            }
        }
        if let (Some(of), false) = (of, matched) {
            return Err(Error::new(
                ErrorKind::UndefinedTable,
                format!("relation \"{of}\" in FOR UPDATE clause not found in FROM clause"),
            ));
        }
    }
    Ok(resolved_targets)
}

/// Collects the items of a FROM clause, including those in parenthesized joins.
pub(crate) fn collect_from_items<'q>(from: &'q TableWithJoins, factors: &mut Vec<&'q TableFactor>) {
    for factor in std::iter::once(&from.relation).chain(from.joins.iter().map(|j| &j.relation)) {
        match factor {
            TableFactor::NestedJoin { table_with_joins, .. } => collect_from_items(table_with_joins, factors),
            other => factors.push(other),
        }
    }
}

/// Returns the alias or name of a FROM item.
pub(crate) fn alias_of(factor: &TableFactor) -> Option<String> {
    match factor {
        TableFactor::Table { alias: Some(a), .. }
        | TableFactor::Derived { alias: Some(a), .. }
        | TableFactor::Function { alias: Some(a), .. } => Some(fold(&a.name)),
        TableFactor::Table { name, .. } => name.0.last().and_then(|p| p.as_ident()).map(fold),
        _ => None,
    }
}

/// Returns the table behind a FROM item, or `None` for an item such as a function or CTE.
fn lockable_table(catalog: &Catalog, factor: &TableFactor, ctes: &[String]) -> Result<Option<Arc<Table>>> {
    match factor {
        TableFactor::Table { name, args: None, .. } => {
            if let [identifier] = name.0.as_slice()
                && identifier.as_ident().is_some_and(|i| ctes.contains(&fold(i)))
            {
                return Ok(None);
            }
            let Ok(name) = super::names::relation(name) else { return Ok(None) };
            if let Some((table, _)) = catalog.fragment(&name) {
                return Ok(Some(table.clone()));
            }
            if catalog.view(&name).is_some() {
                return Err(Error::unsupported(format!("FOR UPDATE on view \"{name}\" is not supported"))
                    .hint("Lock the rows of the view's underlying tables instead."));
            }
            if catalog.table(&name).is_some_and(|table| catalog.broker_topic(table.id).is_some()) {
                return Err(Error::unsupported(format!(
                    "cannot lock events of topic \"{name}\" because they are stored on a broker"
                )));
            }
            Ok(catalog.table(&name).cloned())
        }
        TableFactor::Derived { .. } => Err(Error::unsupported("FOR UPDATE on a subquery in FROM is not supported")
            .hint("Move FOR UPDATE into the subquery, or list the tables to lock after OF.")),
        _ => Ok(None),
    }
}

fn add_target(resolved_targets: &mut Vec<LockTarget>, table: Arc<Table>, alias: String, clause: &LockClause) {
    let mode = match clause.lock_type {
        LockType::Share => LockMode::Shared,
        LockType::Update => LockMode::Exclusive,
    };
    let wait = match clause.nonblock {
        None => LockWait::Wait,
        Some(NonBlock::Nowait) => LockWait::NoWait,
        Some(NonBlock::SkipLocked) => LockWait::SkipLocked,
    };
    if let Some(existing) = resolved_targets.iter_mut().find(|t| t.alias == alias) {
        if mode == LockMode::Exclusive {
            existing.mode = mode;
        }
        if existing.wait == LockWait::Wait || wait == LockWait::NoWait {
            existing.wait = wait;
        }
        return;
    }
    let mut columns = table.key_positions();
    columns.extend(table.fragmentation_positions());
    if let Fragmentation::Derived { column, .. } = table.fragmentation {
        columns.extend(table.position(column));
    }
    columns.sort_unstable();
    columns.dedup();
    resolved_targets.push(LockTarget { table, alias, mode, wait, columns, column_offset: 0 });
}

/// Runs a query and locks its rows. Its parameters must already be substituted.
///
/// # Errors
/// Returns query errors and lock errors.
pub(crate) async fn run(cx: &StatementContext, query: &Query) -> Result<(Vec<SqlType>, Vec<Row>)> {
    for _ in 0..MAX_RETRIES {
        let catalog = cx.txn.catalog();
        if let Some(result) = try_run(cx, &catalog, query).await? {
            return Ok(result);
        }
        cx.txn.begin_statement().await?;
    }
    Err(Error::new(ErrorKind::SerializationFailure, "could not complete statement due to repeated concurrent updates")
        .hint("Retry the statement."))
}

/// Runs the query and locks its rows once. Returns `None` if a row changed after the query read it.
async fn try_run(cx: &StatementContext, catalog: &Catalog, query: &Query) -> Result<Option<(Vec<SqlType>, Vec<Row>)>> {
    let mut targets = lock_targets(catalog, query)?;
    let mut keyed = query.clone();
    keyed.locks.clear();
    let has_hidden_key = targets.iter().any(|t| t.table.has_hidden_key());
    let SetExpr::Select(select) = keyed.body.as_mut() else {
        return Err(Error::internal("locking query is not a SELECT"));
    };
    if has_hidden_key {
        expand_wildcards(catalog, select)?;
    }
    let mut added = 0;
    for target in &mut targets {
        target.column_offset = added;
        for position in &target.columns {
            let column = Ident::with_quote('"', &target.table.columns[*position].name);
            select.projection.push(SelectItem::ExprWithAlias {
                expr: Expr::CompoundIdentifier(vec![Ident::with_quote('"', &target.alias), column]),
                alias: Ident::with_quote('"', format!("lock key {added}")),
            });
            added += 1;
        }
    }
    let skipping = targets.iter().any(|t| t.wait == LockWait::SkipLocked);
    let window = if skipping { Some(LimitOffset::take(cx, &mut keyed).await?) } else { None };
    let mut read_limit =
        window.as_ref().and_then(LimitOffset::end).map(|end| end.saturating_add(SKIP_LOCKED_EXTRA_ROWS));
    loop {
        if let Some(read_limit) = read_limit {
            keyed.limit_clause = Some(limit_clause(read_limit));
        }
        let (types, rows) = cx.rows_of_query(keyed.clone(), has_hidden_key).await.map_err(|e| match e.kind() {
            ErrorKind::Grouping => Error::unsupported("FOR UPDATE is not allowed with aggregate functions"),
            _ => e,
        })?;
        let width = types.len().checked_sub(added).ok_or_else(|| Error::internal("lock keys are missing"))?;
        let read_count = rows.len() as u64;
        let end = window.as_ref().and_then(LimitOffset::end);
        let Some(mut locked_rows) = lock(cx, &targets, width, rows, end).await? else { return Ok(None) };
        if let (Some(limit), Some(end)) = (read_limit, end)
            && read_count == limit
            && (locked_rows.len() as u64) < end
        {
            // Other transactions have locked too many of these rows, so read more.
            read_limit = Some(limit.saturating_mul(8));
            continue;
        }
        if let Some(window) = window {
            window.apply(&mut locked_rows);
        }
        locked_rows.iter_mut().for_each(|row| row.truncate(width));
        return Ok(Some((types[..width].to_vec(), locked_rows)));
    }
}

/// Locks rows and returns those that were locked. Returns `None` if one of them has changed.
async fn lock(
    cx: &StatementContext,
    targets: &[LockTarget],
    width: usize,
    rows: Vec<Row>,
    end: Option<u64>,
) -> Result<Option<Vec<Row>>> {
    let mut changed = false;
    let mut keep = vec![true; rows.len()];
    for target in targets.iter().filter(|t| t.wait != LockWait::SkipLocked) {
        let mut keys: BTreeMap<usize, Vec<Vec<Value>>> = BTreeMap::new();
        for row in &rows {
            if let Some((fragment_index, key)) = target.locate_row(cx, width, row).await? {
                keys.entry(fragment_index).or_default().push(key);
            }
        }
        for (fragment_index, keys) in keys {
            let locked = cx.txn.lock(&target.fragment(fragment_index), &keys, target.mode, target.wait).await?;
            changed |= locked.iter().any(|l| l.changed);
        }
    }
    let skipping: Vec<&LockTarget> = targets.iter().filter(|t| t.wait == LockWait::SkipLocked).collect();
    if !skipping.is_empty() {
        let mut locked_count = 0;
        for (row, keep) in rows.iter().zip(&mut keep) {
            if end.is_some_and(|end| locked_count >= end) {
                *keep = false;
                continue;
            }
            for target in &skipping {
                if let Some((fragment_index, key)) = target.locate_row(cx, width, row).await? {
                    let locked =
                        cx.txn.lock(&target.fragment(fragment_index), &[key], target.mode, target.wait).await?;
                    *keep &= locked.iter().all(|l| l.locked);
                    changed |= locked.iter().any(|l| l.locked && l.changed);
                }
                if !*keep {
                    break;
                }
            }
            locked_count += u64::from(*keep);
        }
    }
    if changed {
        return Ok(None);
    }
    let mut keep = keep.into_iter();
    Ok(Some(rows.into_iter().filter(|_| keep.next().unwrap_or(true)).collect()))
}

impl LockTarget {
    fn fragment(&self, fragment_index: usize) -> FragmentRef {
        FragmentRef { table: self.table.clone(), position: fragment_index }
    }

    /// Returns the fragment and key of the table row behind a result row. Returns `None` for the NULL-extended side of
    /// an outer join.
    async fn locate_row(&self, cx: &StatementContext, width: usize, row: &Row) -> Result<Option<(usize, Vec<Value>)>> {
        let mut table_row = vec![Value::Null; self.table.columns.len()];
        for (value, position) in row[width + self.column_offset..].iter().zip(&self.columns) {
            table_row[*position] = value.clone();
        }
        let key = self.table.key_of(&table_row);
        if key.iter().any(Value::is_null) {
            return Ok(None);
        }
        Ok(Some((cx.txn.place(&self.table, &table_row).await?, key)))
    }
}

/// LIMIT and OFFSET, applied after locking.
struct LimitOffset {
    limit: Option<u64>,
    offset: u64,
}

impl LimitOffset {
    /// Removes LIMIT and OFFSET from a query and evaluates them.
    async fn take(cx: &StatementContext, query: &mut Query) -> Result<LimitOffset> {
        let (mut limit, mut offset) = match query.limit_clause.take() {
            None => (None, None),
            Some(LimitClause::LimitOffset { limit, offset, .. }) => (limit, offset.map(|o| o.value)),
            Some(LimitClause::OffsetCommaLimit { offset, limit }) => (Some(limit), Some(offset)),
        };
        if let Some(fetch) = query.fetch.take() {
            if fetch.with_ties || fetch.percent {
                return Err(Error::unsupported("SKIP LOCKED and WITH TIES options cannot be used together"));
            }
            limit = limit.or(fetch.quantity).or_else(|| Some(Expr::Value(Literal::Number("1".into(), false).into())));
        }
        let mut number = [None, None];
        for (out, expr) in number.iter_mut().zip([limit.take(), offset.take()]) {
            let Some(expr) = expr else { continue };
            let with = query.with.as_ref().filter(|_| syntax::has_query(&expr));
            let (types, mut rows) = match with {
                Some(with) => cx.query_rows(&format!("{with} SELECT ({expr})")).await?,
                None => cx.evaluate_constant(&format!("({expr})"), 1).await?,
            };
            let value = rows.pop().and_then(|mut r| r.pop()).unwrap_or(Value::Null);
            let value = dml::assign::convert(value, &types[0], &SqlType::Int8, cx.zone())?;
            *out = match value.as_i64() {
                None => None,
                Some(n) => Some(
                    u64::try_from(n).map_err(|_| Error::new(ErrorKind::InvalidLimit, "LIMIT must not be negative"))?,
                ),
            };
        }
        Ok(LimitOffset { limit: number[0], offset: number[1].unwrap_or(0) })
    }

    fn end(&self) -> Option<u64> {
        self.limit.map(|limit| limit.saturating_add(self.offset))
    }

    fn apply(&self, rows: &mut Vec<Row>) {
        rows.drain(..rows.len().min(usize::try_from(self.offset).unwrap_or(usize::MAX)));
        if let Some(limit) = self.limit {
            rows.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        }
    }
}

fn limit_clause(limit: u64) -> LimitClause {
    let limit = Some(Expr::Value(Literal::Number(limit.to_string(), false).into()));
    LimitClause::LimitOffset { limit, offset: None, limit_by: vec![] }
}
