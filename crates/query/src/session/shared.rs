//! Queries of WITH that are read more than once and would not give the same rows each time, as they call `random()` or `nextval()`.
//!
//! PostgreSQL runs a query of WITH once. The planner puts it in the place of each name, which is the same only where nobody can tell. Where
//! somebody can, the query is run first, and its rows are put in its place.
//!
//! Invariant: after [`settle`], no query of WITH that calls a volatile function is read more than once.

use super::bound::columns_of;
use super::context::{self, StatementContext};
use crate::syntax::{self, fold};
use crate::{dml, rows};
use atoll_model::{Catalog, Error, ErrorKind, MAX_VALUE_BYTES, Result, Row, Value};
use atoll_ports::session::ResultColumn;
use datafusion::execution::SessionState;
use datafusion::logical_expr::Volatility;
use datafusion::sql::sqlparser::ast::{
    Cte, Expr, Ident, Insert, ObjectName, Query, Statement as Ast, Visit, Visitor, With,
};
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Rows of such a query, at most.
const MAX_ROWS: usize = 100_000;

/// Whether a statement has such queries.
///
/// # Errors
/// `NotSupported` where one stands in a subquery.
pub(crate) fn occurs(state: &SessionState, catalog: &Catalog, ast: &Ast) -> Result<bool> {
    struct Finder<'a> {
        state: &'a SessionState,
        catalog: &'a Catalog,
        found: usize,
    }
    impl Visitor for Finder<'_> {
        type Break = ();
        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            self.found += usize::from(!to_settle(self.state, self.catalog, query).is_empty());
            ControlFlow::Continue(())
        }
    }
    let mut finder = Finder { state, catalog, found: 0 };
    let _ = syntax::visit(ast, &mut finder);
    if finder.found == 0 {
        return Ok(false);
    }
    let first = match ast {
        Ast::Query(query) => Some(query),
        Ast::Insert(Insert { source, .. }) => source.as_ref(),
        _ => None,
    };
    if finder.found > usize::from(first.is_some_and(|query| !to_settle(state, catalog, query).is_empty())) {
        return Err(Error::unsupported(
            "a query of WITH in a subquery that calls a volatile function and is read more than once is not supported",
        )
        .hint("Put the WITH in front of the whole statement."));
    }
    Ok(true)
}

/// Runs them, and puts their rows in their place.
///
/// # Errors
/// Those of the queries; `ProgramLimit` for more than [`MAX_ROWS`] rows or [`MAX_VALUE_BYTES`] bytes.
pub(crate) async fn settle(cx: &StatementContext, ast: &mut Ast) -> Result<()> {
    let (Ast::Query(query) | Ast::Insert(Insert { source: Some(query), .. })) = ast else { return Ok(()) };
    for at in to_settle(&cx.state, &cx.txn.catalog(), query) {
        let Some(with) = &mut query.with else { continue };
        let name = fold(&with.cte_tables[at].alias.name);
        let Ast::Query(mut all) = super::sql::parse_one(&format!("SELECT * FROM {}", dml::quote(&name)))? else {
            continue;
        };
        all.with = Some(With { cte_tables: with.cte_tables[..=at].to_vec(), ..with.clone() });
        let (columns, rows) = collect(cx, &name, all).await?;
        *with.cte_tables[at].query = dml::with::returned_query(&columns, &rows)?;
    }
    Ok(())
}

/// Runs the WITH query `name`, and stops at the first batch that exceeds a limit.
async fn collect(cx: &StatementContext, name: &str, query: Box<Query>) -> Result<(Vec<ResultColumn>, Vec<Row>)> {
    let plan = context::plan(&cx.state, Ast::Query(query)).await?;
    let (schema, mut stream) = cx.execute(&cx.engine.optimize(&cx.state, &plan)?).await?;
    let types = context::types_of(&schema)?;
    let (mut collected, mut bytes) = (vec![], 0);
    while let Some(batch) = stream.try_next().await? {
        cx.check_cancelled()?;
        let mut next = rows::from_batch(&batch, &types)?;
        bytes += next.iter().flatten().map(Value::size).sum::<usize>();
        collected.append(&mut next);
        if collected.len() > MAX_ROWS || bytes > MAX_VALUE_BYTES {
            let limit = if collected.len() > MAX_ROWS {
                format!("{MAX_ROWS} rows")
            } else {
                format!("{MAX_VALUE_BYTES} bytes")
            };
            let message =
                format!("WITH \"{name}\" calls a volatile function, is read more than once and has more than {limit}");
            return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Put its rows into a table first."));
        }
    }
    Ok((columns_of(&schema)?, collected))
}

/// Which queries of a WITH have to run first, in their order.
fn to_settle(state: &SessionState, catalog: &Catalog, query: &Query) -> Vec<usize> {
    let Some(with) = &query.with else { return vec![] };
    let mut volatile: BTreeSet<String> = BTreeSet::new();
    let mut found = vec![];
    for (at, cte) in with.cte_tables.iter().enumerate() {
        let name = fold(&cte.alias.name);
        // What changes rows runs once anyway.
        if dml::changing(&cte.query).is_some() || !is_volatile(state, catalog, cte.query.as_ref(), &volatile, 0) {
            continue;
        }
        let later =
            with.cte_tables[at + 1..].iter().map(|cte: &Cte| readings(cte.query.as_ref(), &name)).sum::<usize>();
        if later + readings(query.body.as_ref(), &name) > 1 {
            found.push(at);
        } else {
            volatile.insert(name);
        }
    }
    found
}

/// How often a name is read. What stands in an expression may run for each row.
fn readings(tree: &impl Visit, name: &str) -> usize {
    struct Counter<'a> {
        name: &'a str,
        within: usize,
        count: usize,
    }
    impl Visitor for Counter<'_> {
        type Break = ();
        fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
            self.within += usize::from(has_query(expr));
            ControlFlow::Continue(())
        }
        fn post_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
            self.within -= usize::from(has_query(expr));
            ControlFlow::Continue(())
        }
        fn pre_visit_relation(&mut self, relation: &ObjectName) -> ControlFlow<()> {
            if names(relation).is_some_and(|one| fold(one) == self.name) {
                self.count += if self.within > 0 { 2 } else { 1 };
            }
            ControlFlow::Continue(())
        }
    }
    let mut counter = Counter { name, within: 0, count: 0 };
    let _ = syntax::visit(tree, &mut counter);
    counter.count
}

fn has_query(expr: &Expr) -> bool {
    matches!(expr, Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. })
}

/// The one part of a name without a schema.
fn names(relation: &ObjectName) -> Option<&Ident> {
    match relation.0.as_slice() {
        [one] => one.as_ident(),
        _ => None,
    }
}

/// Views within views that are looked through; the catalog allows no more.
const MAX_VIEWS: usize = 32;

/// Whether a query calls a volatile function, itself or by what it reads.
fn is_volatile(
    state: &SessionState,
    catalog: &Catalog,
    tree: &impl Visit,
    others: &BTreeSet<String>,
    views: usize,
) -> bool {
    let calls = syntax::any_expression(tree, |e| {
        let Expr::Function(function) = e else { return false };
        let name = function.name.0.last().and_then(|part| part.as_ident()).map(fold).unwrap_or_default();
        state.scalar_functions().get(&name).is_some_and(|f| f.signature().volatility == Volatility::Volatile)
    });
    if calls {
        return true;
    }
    let mut read: Vec<String> = vec![];
    syntax::relations(tree, |name| read.extend(name.0.last().and_then(|part| part.as_ident()).map(fold)));
    read.iter().any(|name| {
        others.contains(name)
            || views < MAX_VIEWS
                && catalog.view(name).is_some_and(|view| {
                    let parsed = crate::pg::parse_one(&view.query);
                    parsed.is_ok_and(|query| is_volatile(state, catalog, &query, &BTreeSet::new(), views + 1))
                })
    })
}
