//! Stored definitions, such as views and constraints: the objects that they refer to, and their text under other names.
//!
//! Invariant: every rewrite keeps the meaning of the definition and the names of its result columns.

mod columns;
mod explicit;
mod labels;
mod literals;
mod rename;

pub use rename::Names;

use crate::algebra::Table;
use crate::bind::{Annotations, Context};
use crate::syntax::tree::{Dml, Expr};
use crate::syntax::visit::{Visitor, walk_statement};
use crate::syntax::{format_expression, format_query};
use crate::types::Type;
use atoll_model::Result;
use labels::Labels;
use std::fmt;
use std::sync::Arc;

/// The syntax tree of a definition.
#[derive(Clone, PartialEq, Debug)]
pub enum Tree {
    /// An expression.
    Expression(Expr),
    /// A query or a change.
    Statement(Dml),
}

impl Tree {
    fn accept(&mut self, visitor: &mut impl Visitor) {
        match self {
            Tree::Expression(expr) => visitor.expr(expr),
            Tree::Statement(statement) => walk_statement(visitor, statement),
        }
    }

    /// Gives the result columns of a query from [`Resolved::explicit`] the names that its view has for them.
    #[must_use]
    pub fn with_columns(mut self, names: &[&str]) -> Tree {
        if let (Tree::Statement(Dml::Query(query)), false) = (&mut self, names.is_empty()) {
            columns::rename(query, names);
        }
        self
    }

    /// Formats the tree with PostgreSQL's parentheses and line breaks.
    pub fn format(&self, pretty: bool) -> String {
        match self {
            Tree::Expression(expr) => format_expression(expr, pretty),
            Tree::Statement(Dml::Query(query)) => format_query(query, pretty),
            Tree::Statement(change) => format!(" {change}"),
        }
    }
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tree::Expression(expr) => write!(f, "{expr}"),
            Tree::Statement(statement) => write!(f, "{statement}"),
        }
    }
}

/// A definition whose names and types are known.
pub struct Resolved {
    tree: Tree,
    annotations: Annotations,
    labels: Labels,
    /// The number of rows that the definition can read without a FROM clause.
    rows: usize,
}

impl Resolved {
    /// Binds a definition. An expression can read the columns of `rows`, and its value is assigned to `target`.
    ///
    /// # Errors
    /// Those of the binder, without a position.
    pub fn new(context: Context<'_>, mut tree: Tree, rows: &[Arc<Table>], target: Option<&Type>) -> Result<Resolved> {
        let mut labels = Labels::default();
        tree.accept(&mut labels);
        let mut annotations = match &tree {
            Tree::Expression(expr) => Annotations::of_expression(context, expr, rows, target)?,
            Tree::Statement(statement) => Annotations::of_statement(context, statement)?,
        };
        check_implied_operators(context, &annotations, &labels)?;
        tree.accept(&mut labels::Completion { context, annotations: &mut annotations, labels: &mut labels });
        Ok(Resolved { tree, annotations, labels, rows: rows.len() })
    }

    /// Returns the type of an expression.
    pub fn ty(&self) -> Option<&Type> {
        let Tree::Expression(expr) = &self.tree else { return None };
        self.annotations.values.get(&expr.position.0).map(|value| &value.ty)
    }
}

/// Rejects a user-defined operator that needs a qualifier where the syntax, such as IN, has no place for one.
fn check_implied_operators(context: Context<'_>, annotations: &Annotations, labels: &Labels) -> Result<()> {
    let is_implied = |label: u32| !labels.operators.contains(&label);
    let is_used = |oid| annotations.user_operators.iter().any(|used| used.1 == oid && used.0.is_some_and(is_implied));
    let mut all = context.schema.user_operators().into_iter().flat_map(|all| &all.operators);
    let Some(found) = all.find(|own| own.schema != atoll_model::PUBLIC_SCHEMA && is_used(own.oid)) else {
        return Ok(());
    };
    let message =
        format!("implicit use of operator {}.{} is not supported in a definition", found.schema, found.symbol);
    Err(atoll_model::Error::unsupported(message).hint("Write the operator instead of IN, BETWEEN, LIKE or CASE."))
}
