//! WITH clauses on DML statements, and data-modifying statements in WITH.
//!
//! Invariant: in PostgreSQL, all parts of such a statement see the same snapshot and communicate only through
//! RETURNING. Atoll runs the parts sequentially, so it accepts a statement only if no part uses a table that another
//! part modifies. The order of execution is then not observable.

use super::{DmlResult, delete, insert, update};
use crate::session::context::StatementContext;
use crate::session::locking::constant_query;
use crate::syntax::{self, fold};
use atoll_model::{Catalog, Error, Fragmentation, NamedObject, ReferentialAction, RelationId, Result};
use atoll_ports::session::ResultColumn;
use datafusion::sql::sqlparser::ast::{
    Cte, FromTable, ObjectName, Query, SetExpr, Statement as Ast, TableFactor, TableObject, With,
};
use futures::future::BoxFuture;
use std::collections::BTreeSet;

/// Returns the DML statement that forms the body of `query`, if there is one.
pub(crate) fn dml_body(query: &Query) -> Option<&Ast> {
    match query.body.as_ref() {
        SetExpr::Insert(s) | SetExpr::Update(s) | SetExpr::Delete(s) | SetExpr::Merge(s) => Some(s),
        _ => None,
    }
}

/// Returns true if the query modifies rows, in its body or in its WITH clause.
pub(crate) fn changes_rows(query: &Query) -> bool {
    dml_body(query).is_some() || query.with.iter().flat_map(|w| &w.cte_tables).any(|cte| changes_rows(&cte.query))
}

/// Runs a DML statement. Returns its command tag and result.
///
/// # Errors
/// Any error from the statement.
pub(crate) async fn run(cx: &StatementContext, ast: &Ast) -> Result<(&'static str, DmlResult)> {
    match ast {
        Ast::Query(query) => {
            check_independent(&cx.txn.catalog(), query)?;
            run_query(cx, query).await
        }
        other => run_one(cx, other, None).await,
    }
}

fn run_one<'a>(
    cx: &'a StatementContext,
    ast: &'a Ast,
    with: Option<&'a With>,
) -> BoxFuture<'a, Result<(&'static str, DmlResult)>> {
    Box::pin(async move {
        Ok(match ast {
            Ast::Insert(statement) => ("INSERT 0", insert(cx, statement, with).await?),
            Ast::Update(statement) => ("UPDATE", update(cx, statement, with).await?),
            Ast::Delete(statement) => ("DELETE", delete(cx, statement, with).await?),
            other => return Err(Error::unsupported(format!("{other} is not supported"))),
        })
    })
}

async fn run_query(cx: &StatementContext, query: &Query) -> Result<(&'static str, DmlResult)> {
    let mut query = query.clone();
    if let Some(with) = query.with.take() {
        let mut resolved = With { cte_tables: vec![], ..with.clone() };
        for mut cte in with.cte_tables {
            let Some(statement) = dml_body(&cte.query) else {
                resolved.cte_tables.push(cte);
                continue;
            };
            let scope = merge_with_clauses(Some(&resolved), cte.query.with.as_ref())?;
            let (_, changed) = run_one(cx, statement, scope.as_ref()).await?;
            // Without RETURNING, the CTE has no result to reference.
            if let Some((columns, rows)) = changed.returning_output {
                *cte.query = returned_query(&columns, &rows)?;
                resolved.cte_tables.push(cte);
            }
        }
        query.with = (!resolved.cte_tables.is_empty()).then_some(resolved);
    }
    match dml_body(&query) {
        Some(statement) => run_one(cx, statement, query.with.as_ref()).await,
        None => {
            let (columns, rows) = cx.result_of_query(query).await?;
            Ok(("SELECT", DmlResult { rows: rows.len() as u64, returning_output: Some((columns, rows)) }))
        }
    }
}

/// Builds a constant query from the output of RETURNING.
///
/// # Errors
/// `Internal` if a type name cannot be parsed back.
pub(crate) fn returned_query(columns: &[ResultColumn], rows: &[atoll_model::Row]) -> Result<Query> {
    let names: Vec<String> = columns.iter().map(|c| c.name.clone()).collect();
    let types: Vec<_> = columns.iter().map(|c| c.ty.clone()).collect();
    constant_query(&names, &types, rows)
}

/// Merges an outer and an inner WITH clause.
///
/// # Errors
/// `NotSupported` if an inner name shadows an outer one, because other parts may still refer to the outer one.
pub(crate) fn merge_with_clauses(outer: Option<&With>, inner: Option<&With>) -> Result<Option<With>> {
    let (outer, inner) = match (outer.filter(|w| !w.cte_tables.is_empty()), inner) {
        (Some(outer), Some(inner)) => (outer, inner),
        (one, other) => return Ok(one.or(other).cloned()),
    };
    let names: BTreeSet<String> = outer.cte_tables.iter().map(|cte| fold(&cte.alias.name)).collect();
    let mut merged = outer.clone();
    merged.recursive |= inner.recursive;
    for cte in &inner.cte_tables {
        let name = fold(&cte.alias.name);
        if names.contains(&name) {
            return Err(Error::unsupported(format!(
                "WITH query name \"{name}\" cannot shadow the same name in an outer WITH clause"
            ))
            .hint("Rename one of the WITH queries."));
        }
        merged.cte_tables.push(cte.clone());
    }
    Ok(Some(merged))
}

/// Rejects a statement in which one part uses a table that another part modifies.
fn check_independent(catalog: &Catalog, query: &Query) -> Result<()> {
    let ctes: Vec<&Cte> = query.with.iter().flat_map(|w| &w.cte_tables).collect();
    for (cte_index, cte) in ctes.iter().enumerate() {
        let Some(statement) = dml_body(&cte.query) else {
            if changes_rows(&cte.query) {
                return Err(Error::unsupported(
                    "WITH clause containing a data-modifying statement must be at the top level",
                )
                .hint("Move the statement to the outermost WITH clause."));
            }
            continue;
        };
        let Some(target) = target_name(statement) else { continue };
        let mut changed = BTreeSet::new();
        collect_modified_tables(catalog, &target, &mut changed);
        let mut seen = BTreeSet::new();
        for (_, other) in ctes.iter().enumerate().filter(|(other, _)| *other != cte_index) {
            collect_referenced_relations(catalog, &other.query, &mut seen);
        }
        let mut main = query.clone();
        main.with = None;
        collect_referenced_relations(catalog, &main, &mut seen);
        if let Some(shared_table) = changed.intersection(&seen).next() {
            let name = catalog.tables.get(shared_table).map_or("", |t| t.name.as_str());
            return Err(Error::unsupported(format!(
                "cannot modify table \"{name}\" in WITH and use it in another part of the same statement"
            ))
            .hint("Run the parts as separate statements in one transaction."));
        }
    }
    Ok(())
}

fn target_name(statement: &Ast) -> Option<ObjectName> {
    let factor = match statement {
        Ast::Insert(insert) => match &insert.table {
            TableObject::TableName(name) => return Some(name.clone()),
            _ => return None,
        },
        Ast::Update(update) => &update.table.relation,
        Ast::Delete(delete) => {
            let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &delete.from;
            &from.first()?.relation
        }
        _ => return None,
    };
    match factor {
        TableFactor::Table { name, .. } => Some(name.clone()),
        _ => None,
    }
}

/// Adds to `changed` a table and the tables that its changes can cascade to: foreign key children and co-located
/// tables.
fn collect_modified_tables(catalog: &Catalog, name: &ObjectName, changed: &mut BTreeSet<RelationId>) {
    let Some(table) = crate::session::names::relation(name).ok().and_then(|n| catalog.table(&n)) else { return };
    let mut todo = vec![table.id];
    while let Some(id) = todo.pop() {
        if !changed.insert(id) {
            continue;
        }
        for child in catalog.tables.values() {
            let cascades = matches!(child.fragmentation, Fragmentation::Derived { parent, .. } if parent == id)
                || child.foreign_keys.iter().any(|k| {
                    k.parent == id
                        && (k.on_delete != ReferentialAction::NoAction || k.on_update != ReferentialAction::NoAction)
                });
            if cascades {
                todo.push(child.id);
            }
        }
    }
}

/// Adds to `seen` all relations that a query references, including through views.
fn collect_referenced_relations(catalog: &Catalog, query: &Query, seen: &mut BTreeSet<RelationId>) {
    let mut todo = vec![];
    let mut add = |name: &ObjectName| {
        if let Ok(name) = crate::session::names::relation(name)
            && let Some(NamedObject::Table(id) | NamedObject::Fragment(id) | NamedObject::View(id)) =
                catalog.names.get(&name)
        {
            todo.push(*id);
        }
    };
    syntax::relations(query, &mut add);
    if let Some(target) = dml_body(query).and_then(target_name) {
        add(&target);
    }
    while let Some(id) = todo.pop() {
        if seen.insert(id)
            && let Some(view) = catalog.views.get(&id)
        {
            todo.extend(&view.depends_on);
        }
    }
}
