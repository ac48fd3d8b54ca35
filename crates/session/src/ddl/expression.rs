//! Defaults and CHECK constraints. They are stored as SQL text and bound again at each use.
//!
//! Invariant: every stored expression has been bound once against the table's columns, so a later use cannot fail on a
//! name or type.

use super::binder::{Binder, expressions};
use atoll_model::{Error, ErrorKind, Result, SqlType, choose_name, text};
use atoll_query::{datums, schema};
use atoll_sql::algebra::{self, Plan};
use atoll_sql::catalog::Volatility;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Expr, ExprKind, Literal, Name, Query, Select};

/// A validated CHECK constraint.
pub(super) struct BoundCheck {
    /// The text to store.
    pub(super) expression: String,
    /// The column that the constraint reads, if it reads exactly one.
    only_column: Option<String>,
}

impl BoundCheck {
    /// Returns PostgreSQL's default name for the constraint.
    pub(super) fn default_name(&self, table: &str, is_taken: impl Fn(&str) -> bool) -> String {
        choose_name(table, self.only_column.as_deref().unwrap_or_default(), "check", is_taken)
    }
}

/// Validates the expression of a CHECK constraint over `columns`.
pub(super) fn bind_check(binder: &Binder<'_>, expr: &Expr, columns: &[(&str, &SqlType)]) -> Result<BoundCheck> {
    let typed = columns.iter().map(|(name, ty)| Ok((Name::from(*name), datums::type_of(ty)?)));
    // The row has no name, because the stored text must remain valid if the table is renamed or copied.
    let row = schema::input_table("", typed.collect::<Result<Vec<_>>>()?);
    let plan = binder.stored_plan(|context| context.check(&row, expr)).map_err(|error| match error.kind() {
        ErrorKind::UndefinedTable => Error::unsupported("cannot use a qualified column name in check constraint"),
        _ => error,
    })?;
    reject_parameters(&plan)?;
    if plan.root.is_volatile() {
        return Err(Error::unsupported("cannot use volatile functions in check constraint"));
    }
    let read: Vec<usize> = plan.accesses.iter().flat_map(|access| &access.select).flatten().copied().collect();
    let only_column = if let [index] = read[..] { Some(columns[index].0.to_owned()) } else { None };
    Ok(BoundCheck { expression: expr.to_string(), only_column })
}

/// Validates a DEFAULT expression. Returns the text to store, or `None` for NULL.
pub(super) fn bind_default(binder: &Binder<'_>, column: &str, ty: &SqlType, expr: &Expr) -> Result<Option<String>> {
    match &expr.kind {
        ExprKind::Literal(Literal::Null) => return Ok(None),
        ExprKind::Literal(Literal::String(input)) => return literal_default(binder, ty, input).map(Some),
        _ => {}
    }
    let target = datums::type_of(ty)?;
    let plan = binder.stored_plan(|context| context.value(expr, &target)).map_err(|error| match error.kind() {
        ErrorKind::UndefinedColumn | ErrorKind::UndefinedTable => {
            Error::unsupported("cannot use column reference in DEFAULT expression")
        }
        ErrorKind::DatatypeMismatch => default_mismatch(binder, column, ty, expr).unwrap_or(error),
        _ => error,
    })?;
    reject_parameters(&plan)?;
    let is_immutable = |expr: &algebra::Expr| match &expr.kind {
        algebra::ExprKind::Call(call) => call.code.is_some() && call.function.volatility == Volatility::Immutable,
        _ => true,
    };
    if expressions(&plan).into_iter().all(is_immutable) {
        // If the value does not fit the column, fail now rather than at the first INSERT.
        binder.constant(expr, ty)?;
    }
    Ok(Some(expr.to_string()))
}

/// Returns the text to store for a string literal. A date or timestamp that depends on the session is normalized.
fn literal_default(binder: &Binder<'_>, ty: &SqlType, input: &str) -> Result<String> {
    let mut literal = build::string(input);
    let value = binder.constant(&literal, ty)?;
    let has_date =
        matches!(datums::element_type(&ty.base()), SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_));
    if has_date && text::parse(ty, input).ok().as_ref() != Some(&value) {
        literal = build::string(&text::to_text(ty, &value));
    }
    Ok(literal.to_string())
}

/// Returns the error for a default that cannot be assigned to its column, or `None` if the default itself is invalid.
fn default_mismatch(binder: &Binder<'_>, column: &str, ty: &SqlType, expr: &Expr) -> Option<Error> {
    let query = Query::from(Select { targets: build::targets([expr.clone()]), ..Select::default() });
    let given = binder.statement(&query.into()).ok()?.output?.pop()?.ty.id;
    let message = format!("column \"{column}\" is of type {ty} but default expression is of type {given}");
    Some(Error::new(ErrorKind::DatatypeMismatch, message))
}

/// Returns true if a default is volatile, such as `random()` or `nextval(…)`.
pub(super) fn is_volatile(binder: &Binder<'_>, expr: &Expr, ty: &SqlType) -> Result<bool> {
    let target = datums::type_of(ty)?;
    Ok(binder.plan(|context| context.value(expr, &target))?.root.is_volatile())
}

fn reject_parameters(plan: &Plan) -> Result<()> {
    match plan.parameters.len() {
        0 => Ok(()),
        number => Err(Error::new(ErrorKind::UndefinedParameter, format!("there is no parameter ${number}"))),
    }
}
