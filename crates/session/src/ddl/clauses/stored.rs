//! The text in which DDL stores a query or an expression.
//!
//! Invariant: the text means the same with the path `pg_catalog, public` as the statement does with the session's.
//! Its literals have the same values in every session.

use crate::ddl::Binder;
use atoll_model::Result;
use atoll_query::references;
use atoll_query::schema::CatalogSchema;
use atoll_sql::algebra::Table;
use atoll_sql::bind::Context;
use atoll_sql::definition::{Resolved, Tree};
use atoll_sql::syntax::tree::{Expr, Query};
use atoll_sql::types::Type;
use std::sync::Arc;

/// Returns the text of an expression over `rows`, whose value is assigned to the type `ty`.
pub(crate) fn expression(binder: &Binder<'_>, expr: &Expr, rows: &[Arc<Table>], ty: Option<&Type>) -> Result<String> {
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    Ok(qualify(binder, &schema, Tree::Expression(expr.clone()), rows, ty)?.to_string())
}

/// Returns the text of a query, with `*` expanded.
pub(crate) fn query(binder: &Binder<'_>, query: &Query) -> Result<String> {
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    Ok(qualify(binder, &schema, Tree::Statement(query.clone().into()), &[], None)?.to_string())
}

/// Returns a tree whose names do not depend on the path of `schema`, and whose literals do not depend on the session.
pub(crate) fn qualify(
    binder: &Binder<'_>,
    schema: &CatalogSchema<'_>,
    tree: Tree,
    rows: &[Arc<Table>],
    ty: Option<&Type>,
) -> Result<Tree> {
    let settings = &binder.settings()?;
    let resolved = Resolved::new(Context { schema, settings, text: binder.text }, tree, rows, ty)?;
    Ok(references::qualify(binder.definitions, schema.path().clone(), resolved.with_fixed_literals(settings)?))
}
