//! Defaults and CHECK constraints. They are stored as SQL text and bound again at each use.
//!
//! Invariant: every stored expression has been bound once against the table's columns, so a later use cannot fail on a
//! name or type.

use super::stored;
use crate::ddl::binder::{Binder, expressions};
use atoll_model::{Error, ErrorKind, RelationName, Result, choose_name};
use atoll_query::user_types::ColumnType;
use atoll_query::{datums, schema};
use atoll_sql::algebra::{self, Plan};
use atoll_sql::catalog::Volatility;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Expr, ExprKind, Literal, Name, Query, Select};
use atoll_sql::types::Type;

/// A validated CHECK constraint.
pub(crate) struct BoundCheck {
    /// The text to store.
    pub(crate) expression: String,
    /// The column that the constraint reads, if it reads exactly one.
    pub(crate) only_column: Option<String>,
}

impl BoundCheck {
    /// Returns PostgreSQL's default name for the constraint.
    pub(crate) fn default_name(&self, table: &str, is_taken: impl Fn(&str) -> bool) -> String {
        choose_name(table, self.only_column.as_deref().unwrap_or_default(), "check", is_taken)
    }
}

/// Validates the expression of a CHECK constraint over `columns`.
pub(crate) fn bind_check(
    binder: &Binder<'_>,
    table: &RelationName,
    expr: &Expr,
    columns: &[(&str, Type)],
) -> Result<BoundCheck> {
    let typed = columns.iter().map(|(name, ty)| (Name::from(*name), ty.clone()));
    let mut row = schema::input_table(table, typed);
    std::sync::Arc::make_mut(&mut row).schema = binder.catalog.schemas().name_of(table.schema()).into();
    let plan = binder.plan(|context| context.check(&row, expr))?;
    reject_parameters(&plan)?;

    let read: Vec<usize> = plan.accesses.iter().flat_map(|access| &access.select).flatten().copied().collect();
    let only_column = if let [index] = read[..] { Some(columns[index].0.to_owned()) } else { None };
    Ok(BoundCheck { expression: stored::expression(binder, expr, &[row], None)?, only_column })
}

/// Validates a DEFAULT expression. Returns the text to store, or `None` for NULL.
pub(crate) fn bind_default(binder: &Binder<'_>, column: &str, ty: &ColumnType, expr: &Expr) -> Result<Option<String>> {
    // The constraints of a domain apply only when the default is used.
    let target = ty.ty.base().clone();
    match &expr.kind {
        // NULL overrides the default of a domain.
        ExprKind::Literal(Literal::Null) => return Ok(ty.ty.domain().map(|_| expr.to_string())),
        ExprKind::Literal(Literal::String(_)) if datums::type_of(&ty.stored)? == target => {
            binder.constant(expr, &ty.stored)?;
            return stored::expression(binder, expr, &[], Some(&target)).map(Some);
        }
        _ => {}
    }
    let plan = binder.plan(|context| context.value(expr, &target)).map_err(|error| match error.kind() {
        ErrorKind::UndefinedColumn | ErrorKind::UndefinedTable => {
            Error::unsupported("cannot use column reference in DEFAULT expression")
        }
        ErrorKind::DatatypeMismatch => default_mismatch(binder, column, &ty.ty, expr).unwrap_or(error),
        _ => error,
    })?;
    reject_parameters(&plan)?;
    let is_immutable = |expr: &algebra::Expr| match &expr.kind {
        algebra::ExprKind::Call(call) => call.code.is_some() && call.function.volatility == Volatility::Immutable,
        _ => true,
    };
    if expressions(&plan).into_iter().all(is_immutable) {
        // If the value does not fit the column, fail now rather than at the first INSERT.
        binder.column_constant(expr, &ColumnType { ty: target, ..ty.clone() })?;
    }
    stored::expression(binder, expr, &[], Some(&ty.ty)).map(Some)
}

/// Returns the error for a default that cannot be assigned to its column, or `None` if the default itself is invalid.
fn default_mismatch(binder: &Binder<'_>, column: &str, ty: &Type, expr: &Expr) -> Option<Error> {
    let query = Query::from(Select { targets: build::targets([expr.clone()]), ..Select::default() });
    let given = binder.statement(&query.into()).ok()?.output?.pop()?.ty.name();
    let message = format!("column \"{column}\" is of type {ty} but default expression is of type {given}");
    Some(Error::new(ErrorKind::DatatypeMismatch, message))
}

/// Returns true if a default is volatile, such as `random()` or `nextval(…)`.
pub(crate) fn is_volatile(binder: &Binder<'_>, expr: &Expr, ty: &Type) -> Result<bool> {
    Ok(binder.plan(|context| context.value(expr, ty))?.root.is_volatile())
}

pub(crate) fn reject_parameters(plan: &Plan) -> Result<()> {
    match plan.parameters.len() {
        0 => Ok(()),
        number => Err(Error::new(ErrorKind::UndefinedParameter, format!("there is no parameter ${number}"))),
    }
}
