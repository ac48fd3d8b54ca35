//! Materializes WITH queries that are referenced more than once and call a volatile function, such as `random()` or
//! `nextval()`.
//!
//! PostgreSQL evaluates a WITH query once. The planner inlines it at each reference, which is equivalent only if the
//! query is deterministic. Otherwise the query is run first and replaced by its rows.
//!
//! Invariant: after [`materialize_volatile_ctes`], no WITH query that calls a volatile function is read more than once.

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

/// Maximum number of rows in a materialized WITH query.
const MAX_ROWS: usize = 100_000;

/// Returns true if a statement has WITH queries that must be materialized.
///
/// # Errors
/// `NotSupported` if one of them is in a subquery.
pub(crate) fn needs_materialization(state: &SessionState, catalog: &Catalog, ast: &Ast) -> Result<bool> {
    struct Finder<'a> {
        state: &'a SessionState,
        catalog: &'a Catalog,
        count: usize,
    }
    impl Visitor for Finder<'_> {
        type Break = ();
        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            self.count += usize::from(!ctes_to_materialize(self.state, self.catalog, query).is_empty());
            ControlFlow::Continue(())
        }
    }
    let mut finder = Finder { state, catalog, count: 0 };
    let _ = syntax::visit(ast, &mut finder);
    if finder.count == 0 {
        return Ok(false);
    }
    let first = match ast {
        Ast::Query(query) => Some(query),
        Ast::Insert(Insert { source, .. }) => source.as_ref(),
        _ => None,
    };
    if finder.count > usize::from(first.is_some_and(|query| !ctes_to_materialize(state, catalog, query).is_empty())) {
        return Err(Error::unsupported(
            "volatile WITH query that is referenced more than once is not supported in a subquery",
        )
        .hint("Move the WITH clause to the top level of the statement."));
    }
    Ok(true)
}

/// Runs the WITH queries that must be materialized, and replaces them with their rows.
///
/// # Errors
/// Returns errors from the queries, and `ProgramLimit` for more than [`MAX_ROWS`] rows or [`MAX_VALUE_BYTES`] bytes.
pub(crate) async fn materialize_volatile_ctes(cx: &StatementContext, ast: &mut Ast) -> Result<()> {
    let (Ast::Query(query) | Ast::Insert(Insert { source: Some(query), .. })) = ast else { return Ok(()) };
    for cte_index in ctes_to_materialize(&cx.state, &cx.txn.catalog(), query) {
        let Some(with) = &mut query.with else { continue };
        let name = fold(&with.cte_tables[cte_index].alias.name);
        let Ast::Query(mut select_all) = super::sql::parse_one(&format!("SELECT * FROM {}", dml::quote(&name)))? else {
            continue;
        };
        select_all.with = Some(With { cte_tables: with.cte_tables[..=cte_index].to_vec(), ..with.clone() });
        let (columns, rows) = collect(cx, &name, select_all).await?;
        *with.cte_tables[cte_index].query = dml::with::returned_query(&columns, &rows)?;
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
                format!("volatile WITH query \"{name}\" is referenced more than once and returns more than {limit}");
            return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Store its rows in a table first."));
        }
    }
    Ok((columns_of(&schema)?, collected))
}

/// Returns the positions of the WITH queries that must be materialized, in order.
fn ctes_to_materialize(state: &SessionState, catalog: &Catalog, query: &Query) -> Vec<usize> {
    let Some(with) = &query.with else { return vec![] };
    let mut volatile: BTreeSet<String> = BTreeSet::new();
    let mut cte_indexes = vec![];
    for (cte_index, cte) in with.cte_tables.iter().enumerate() {
        let name = fold(&cte.alias.name);
        // A data-modifying WITH query already runs only once.
        if dml::dml_body(&cte.query).is_some() || !is_volatile(state, catalog, cte.query.as_ref(), &volatile, 0) {
            continue;
        }
        let later_references = with.cte_tables[cte_index + 1..]
            .iter()
            .map(|cte: &Cte| count_references(cte.query.as_ref(), &name))
            .sum::<usize>();
        if later_references + count_references(query.body.as_ref(), &name) > 1 {
            cte_indexes.push(cte_index);
        } else {
            volatile.insert(name);
        }
    }
    cte_indexes
}

/// Counts the references to a name. A reference inside an expression counts twice, because it may run for each row.
fn count_references(tree: &impl Visit, name: &str) -> usize {
    struct Counter<'a> {
        name: &'a str,
        subquery_depth: usize,
        count: usize,
    }
    impl Visitor for Counter<'_> {
        type Break = ();
        fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
            self.subquery_depth += usize::from(has_query(expr));
            ControlFlow::Continue(())
        }
        fn post_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
            self.subquery_depth -= usize::from(has_query(expr));
            ControlFlow::Continue(())
        }
        fn pre_visit_relation(&mut self, relation: &ObjectName) -> ControlFlow<()> {
            if unqualified_name(relation).is_some_and(|identifier| fold(identifier) == self.name) {
                self.count += if self.subquery_depth > 0 { 2 } else { 1 };
            }
            ControlFlow::Continue(())
        }
    }
    let mut counter = Counter { name, subquery_depth: 0, count: 0 };
    let _ = syntax::visit(tree, &mut counter);
    counter.count
}

fn has_query(expr: &Expr) -> bool {
    matches!(expr, Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. })
}

/// Returns the identifier of an unqualified name.
fn unqualified_name(relation: &ObjectName) -> Option<&Ident> {
    match relation.0.as_slice() {
        [identifier] => identifier.as_ident(),
        _ => None,
    }
}

/// Maximum depth of nested views to follow. The catalog allows no more.
const MAX_VIEW_DEPTH: usize = 32;

/// Returns true if a query calls a volatile function, directly or through a WITH query or view.
fn is_volatile(
    state: &SessionState,
    catalog: &Catalog,
    tree: &impl Visit,
    volatile_ctes: &BTreeSet<String>,
    view_depth: usize,
) -> bool {
    let calls_volatile = syntax::any_expression(tree, |e| {
        let Expr::Function(function) = e else { return false };
        let name = function.name.0.last().and_then(|part| part.as_ident()).map(fold).unwrap_or_default();
        state.scalar_functions().get(&name).is_some_and(|f| f.signature().volatility == Volatility::Volatile)
    });
    if calls_volatile {
        return true;
    }
    let mut relation_names: Vec<String> = vec![];
    syntax::relations(tree, |name| relation_names.extend(name.0.last().and_then(|part| part.as_ident()).map(fold)));
    relation_names.iter().any(|name| {
        volatile_ctes.contains(name)
            || view_depth < MAX_VIEW_DEPTH
                && catalog.view(name).is_some_and(|view| {
                    let parsed = crate::pg::parse_one(&view.query);
                    parsed.is_ok_and(|query| is_volatile(state, catalog, &query, &BTreeSet::new(), view_depth + 1))
                })
    })
}
