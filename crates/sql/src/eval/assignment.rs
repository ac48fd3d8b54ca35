//! Assignments that change the array in a variable without copying it, so that a loop fills it in linear time.
//!
//! Invariant: an assignment has the result of its expression, and leaves the variable unchanged if it fails.

use super::scalar;
use super::values::Parameters;
use crate::algebra::{Expr, ExprKind, Subscripts};
use crate::functions::Environment;
use crate::types::{Array, Datum};
use atoll_model::{Error, Result};

/// The change that an assignment makes to its variable.
pub struct Assignment(Change);

enum Change {
    Replace(Datum),
    /// Adds elements to the end of a list.
    Extend(Vec<Datum>),
    /// Replaces the element of a list at an offset.
    Set(usize, Datum),
}

impl Assignment {
    /// Like [`evaluate_in_place`](super::evaluate_in_place), for the new value of a variable. `is_target` returns true
    /// for a parameter that is this variable.
    ///
    /// # Errors
    /// Those of the expression.
    pub fn evaluate<'v>(
        expr: &Expr,
        is_target: &dyn Fn(usize) -> bool,
        parameter: &dyn Fn(usize) -> &'v Datum,
        environment: &dyn Environment,
    ) -> Result<Assignment> {
        let mut m = Parameters::new(parameter, environment);
        if !changed_parameter(expr).is_some_and(is_target) {
            return scalar::evaluate(&mut m, expr).map(|value| Assignment(Change::Replace(value)));
        }
        let values = expr.operands().into_iter().map(|operand| scalar::evaluate(&mut m, operand));
        let values = values.collect::<Result<Vec<Datum>>>()?;
        Ok(Assignment(match change_of_list(expr, &values) {
            Some(change) => change,
            None => Change::Replace(scalar::combine(&m, expr, &values)?),
        }))
    }

    /// Changes the variable, which must still have the value that the expression has read.
    ///
    /// # Errors
    /// 54000 if the array would become too large.
    pub fn apply(self, variable: &mut Datum) -> Result<()> {
        match (self.0, variable) {
            (Change::Replace(value), variable) => {
                *variable = value;
                Ok(())
            }
            (Change::Extend(elements), Datum::Array(list)) => list.extend_list(elements),
            (Change::Set(offset, element), Datum::Array(list)) => list.replace_element(offset, element),
            _ => Err(Error::internal("the variable no longer has an array")),
        }
    }
}

/// Returns the parameter that an expression appends to, or in which it replaces an element.
fn changed_parameter(expr: &Expr) -> Option<usize> {
    let base: &Expr = match &expr.kind {
        ExprKind::Call(call)
            if call.routine.is_none() && matches!(call.function.implementation, "array_append" | "array_cat") =>
        {
            call.arguments.first()?
        }
        ExprKind::Assign(base, Subscripts::Element(_), _) => base,
        _ => return None,
    };
    if let ExprKind::Parameter(index) = &base.kind { Some(*index) } else { None }
}

/// Describes such an expression as a change of its first operand, unless that is not a list or would get a gap.
fn change_of_list(expr: &Expr, values: &[Datum]) -> Option<Change> {
    let is_list = |array: &Array| array.is_list() && Some(array.element_type()) == expr.ty.id.element();
    let [Datum::Array(list), operands @ ..] = values else { return None };
    if !is_list(list) {
        return None;
    }
    match (&expr.kind, operands) {
        (ExprKind::Call(call), [element]) if call.function.implementation == "array_append" => {
            Some(Change::Extend(vec![element.clone()]))
        }
        (ExprKind::Call(_), [Datum::Array(other)]) if is_list(other) => Some(Change::Extend(other.elements().to_vec())),
        (ExprKind::Assign(..), [element, Datum::Int4(index)]) => {
            let offset = usize::try_from(index.checked_sub(list.dimensions()[0].lower)?).ok()?;
            if offset == list.elements().len() {
                Some(Change::Extend(vec![element.clone()]))
            } else {
                (offset < list.elements().len()).then(|| Change::Set(offset, element.clone()))
            }
        }
        _ => None,
    }
}
