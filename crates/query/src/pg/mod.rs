//! PostgreSQL compatibility on top of DataFusion: grammar, functions and system catalogs.
//!
//! Invariant: everything here either returns PostgreSQL's result or fails with PostgreSQL's SQLSTATE. It never guesses.

pub(crate) mod casts;
pub mod catalogs;
pub mod functions;
pub(crate) mod in_lists;
mod introspect;
pub(crate) mod origins;
pub mod parse;
mod reals;
pub mod rewrite;
pub(crate) mod unknown;
pub(crate) mod uuids;
pub(crate) mod zones;

pub use catalogs::schemas;
pub(crate) use functions::definitions::unqualified_name;
pub(crate) use functions::{ADVISORY_FUNCTIONS, VERSION};
pub(crate) use functions::{AdvisoryCall, AdvisoryScope, OID, VECTOR, VectorArrays, vectors_as_text};
pub use functions::{
    SessionAccess, SessionHooks, expression_depends_on_session, operators, plan_depends_on_session, register,
};
pub use parse::Statement;

use atoll_model::{Catalog, Error, ErrorKind, Result};
use datafusion::sql::sqlparser::ast;

/// Parses exactly one statement in sqlparser's grammar.
///
/// # Errors
/// 42601.
pub fn parse_one(sql: &str) -> Result<ast::Statement> {
    let mut items = parse::parse(sql)?;
    match (items.pop().map(|item| item.statement), items.is_empty()) {
        (Some(Statement::Sql(statement)), true) => Ok(*statement),
        _ => Err(Error::new(ErrorKind::Syntax, "expected a single query")),
    }
}

/// Parses one expression and rewrites it for the planner.
///
/// # Errors
/// 42601, or any error from [`rewrite::expression`].
pub fn parse_expression(sql: &str) -> Result<ast::ExprWithAlias> {
    let mut expr = parse::parse_expression(sql)?;
    rewrite::expression(&mut expr)?;
    Ok(ast::ExprWithAlias { expr, alias: None })
}

/// Rewrites a statement for the planner. `catalog` provides the keys of the referenced tables. `relations` provides
/// their columns, and is needed if [`rewrite::scopes::concerns`] is true for the statement.
///
/// # Errors
/// `NotSupported` for constructs that the planner would misinterpret.
pub fn rewrite(
    mut statement: ast::Statement,
    catalog: &Catalog,
    relations: Option<&rewrite::scopes::Relations>,
) -> Result<ast::Statement> {
    if let Some(relations) = relations {
        rewrite::scopes::statement(&mut statement, relations)?;
    }
    rewrite::grouping::statement(&mut statement, catalog);
    rewrite::outer::statement(&mut statement);
    rewrite::statement(&mut statement)?;
    Ok(statement)
}
