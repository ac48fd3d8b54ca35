//! Finds the expressions whose meaning depends on the type of a column. A new type can select other functions, even if
//! the column keeps its stored values.
//!
//! Invariant: an expression that cannot be bound counts as dependent.

use crate::ddl::Binder;
use crate::ddl::clauses::validation;
use atoll_model::{RelationId, Result, Table};
use atoll_query::schema::{self, CatalogSchema};
use atoll_sql::algebra::{Expr, ExprKind};
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::{build, parse_expression, tree};

/// Identifies the function of a call.
#[derive(PartialEq)]
struct Callee {
    name: &'static str,
    arguments: Vec<TypeId>,
    routine: Option<RelationId>,
}

/// Returns false if an expression of the statement certainly does not read a column of `table`.
pub(super) fn may_read(binder: &Binder<'_>, table: &Table, syntax: &tree::Expr, column: &str) -> bool {
    let position = table.columns.iter().filter(|own| !own.hidden).position(|own| own.name == column);
    let Ok(expr) = bind(binder, table, syntax) else { return true };
    expr.reads(|read| Some(read.index()) == position)
}

/// Returns true if a stored expression calls the same functions in two versions of its table.
pub(super) fn calls_same_functions(binder: &Binder<'_>, old: &Table, new: &Table, text: &str) -> bool {
    let is_same = validation::with_stored_path(binder, |binder| {
        let syntax = parse_expression(text)?;
        Ok(callees(&bind(binder, old, &syntax)?) == callees(&bind(binder, new, &syntax)?))
    });
    is_same.unwrap_or(false)
}

/// Binds a test of an expression, which may have any type, over a row of `table`.
fn bind(binder: &Binder<'_>, table: &Table, syntax: &tree::Expr) -> Result<Expr> {
    let row = schema::row_of(binder.catalog, table)?;
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    let context = Context { schema: &schema, settings: &binder.settings()?, text: "" };
    let (expr, _) = row_expression(context, &row, &build::is_null(syntax.clone()), RowUsage::IndexPredicate)?;
    Ok(expr)
}

fn callees(expr: &Expr) -> Vec<Callee> {
    let mut found = vec![];
    expr.walk(&mut |part| {
        let calls = match &part.kind {
            ExprKind::Call(call)
            | ExprKind::Distinct(call)
            | ExprKind::NullIf(call)
            | ExprKind::Any(call)
            | ExprKind::All(call) => vec![call],
            ExprKind::CompareRows(calls) => calls.iter().collect(),
            _ => vec![],
        };
        for call in calls {
            found.push(Callee {
                name: call.function.name,
                arguments: call.function.arguments.clone(),
                routine: call.routine.as_ref().map(|called| RelationId(called.routine.oid)),
            });
        }
    });
    found
}
