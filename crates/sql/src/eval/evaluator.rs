//! Evaluation of single expressions, for an executor that reads and writes the rows itself.
//!
//! Invariant: a column is NULL until the caller sets it.

use super::backend::{Backend, Restriction};
use super::machine::Machine;
use super::values::Parameters;
use super::{expression, modify, scalar, scan};
use crate::algebra::{BoundKind, ColumnId, Expr, Modify, Plan};
use crate::functions::Environment;
use crate::types::Datum;
use atoll_model::Result;

/// Evaluates the expressions of a plan over columns that the caller sets.
pub struct Evaluator<'a>(Machine<'a>);

impl<'a> Evaluator<'a> {
    /// Creates an evaluator, with one value for each parameter of the plan.
    pub fn new(
        plan: &Plan,
        parameters: &'a [Datum],
        backend: &'a mut dyn Backend,
        environment: &'a dyn Environment,
    ) -> Self {
        Evaluator(Machine::new(plan.column_types.len(), parameters, backend, environment))
    }

    /// Creates an evaluator for the [expressions of a table](crate::algebra::Computed) that has this many columns.
    pub fn of_table(columns: usize, backend: &'a mut dyn Backend, environment: &'a dyn Environment) -> Self {
        Evaluator(Machine::new(columns, &[], backend, environment))
    }

    /// Returns the settings and the clock.
    pub fn environment(&self) -> &'a dyn Environment {
        self.0.environment
    }

    /// Sets the value of a column.
    pub fn set(&mut self, column: ColumnId, value: Datum) {
        self.0.set(column, value);
    }

    /// Computes the generated columns of an updated row, and checks its constraints.
    ///
    /// # Errors
    /// Those of the expressions and the constraints.
    pub async fn complete(&mut self, change: &'a Modify, old: &[Datum], row: Vec<Datum>) -> Result<Vec<Datum>> {
        modify::complete(&mut self.0, change, row, Some((old, &[]))).await
    }

    /// Applies a change that reads no input column. Returns true if it has passed a row to the backend.
    ///
    /// # Errors
    /// Those of the expressions, the constraints and the backend.
    pub async fn apply(&mut self, change: &'a Modify) -> Result<bool> {
        modify::apply(&mut self.0, change).await
    }

    /// Evaluates an expression.
    ///
    /// # Errors
    /// Those of the expression and the backend.
    pub async fn evaluate(&mut self, expr: &'a Expr) -> Result<Datum> {
        expression::evaluate(&mut self.0, expr).await
    }

    /// Tests a condition as a filter does: an AND ends at an operand that is false or NULL.
    ///
    /// # Errors
    /// Those of the condition and the backend.
    pub async fn is_true(&mut self, condition: &'a Expr) -> Result<bool> {
        expression::is_true(&mut self.0, condition).await
    }
}

/// Evaluates an expression that reads no column and does not [wait](Expr::may_wait).
///
/// # Errors
/// Those of the expression.
pub fn evaluate_constant(expr: &Expr, parameters: &[Datum], environment: &dyn Environment) -> Result<Datum> {
    evaluate_in_place(expr, &|index| &parameters[index], environment)
}

/// Like [`evaluate_constant`], but reads each parameter where the caller keeps it.
///
/// # Errors
/// Those of the expression.
pub fn evaluate_in_place<'v>(
    expr: &Expr,
    parameter: &dyn Fn(usize) -> &'v Datum,
    environment: &dyn Environment,
) -> Result<Datum> {
    scalar::evaluate(&mut Parameters::new(parameter, environment), expr)
}

/// Returns the restriction that a bound has throughout a statement, if its values can be computed before it runs.
pub fn constant_restriction(
    kind: &BoundKind<'_>,
    parameters: &[Datum],
    environment: &dyn Environment,
) -> Option<Restriction> {
    if matches!(kind, BoundKind::InSubquery(..)) || !kind.values().iter().all(|value| value.is_constant()) {
        return None;
    }
    let values = kind.values().iter().map(|value| evaluate_constant(value, parameters, environment).ok());
    Some(scan::restriction(kind, values.collect::<Option<_>>()?, environment))
}
