//! Evaluates expressions that may have to wait, because they contain a subquery or call the backend.
//!
//! Invariant: this module only decides which operands are evaluated. [`scalar`] computes the results, and evaluates
//! the parts that cannot wait without any future.

use super::machine::Machine;
use super::scalar::{self, Connective};
use super::{routine, subquery};
use crate::algebra::{ColumnId, Expr, ExprKind};
use crate::stack::Growing;
use crate::types::{Array, Datum};
use atoll_model::Result;

pub(super) async fn evaluate<'a>(m: &mut Machine<'a>, expr: &'a Expr) -> Result<Datum> {
    if expr.may_wait() { waiting(m, expr).await } else { scalar::evaluate(m, expr) }
}

pub(super) async fn evaluate_all<'a>(m: &mut Machine<'a>, exprs: &'a [Expr]) -> Result<Vec<Datum>> {
    let mut values = Vec::with_capacity(exprs.len());
    for expr in exprs {
        values.push(evaluate(m, expr).await?);
    }
    Ok(values)
}

/// Returns true if the condition is. As in PostgreSQL's filters, an AND ends at an operand that is false or NULL.
pub(super) async fn is_true<'a>(m: &mut Machine<'a>, condition: &'a Expr) -> Result<bool> {
    for operand in tested_operands(m, condition) {
        if !matches!(evaluate(m, operand).await?, Datum::Bool(true)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Like [`is_true`], for a condition that does not wait.
pub(super) fn is_true_now(m: &mut Machine<'_>, condition: &Expr) -> Result<bool> {
    for operand in tested_operands(m, condition) {
        if !matches!(scalar::evaluate(m, operand)?, Datum::Bool(true)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the operands of an AND, or else the condition, and counts the work for them.
fn tested_operands<'e>(m: &mut Machine<'_>, condition: &'e Expr) -> &'e [Expr] {
    let operands = match &condition.kind {
        ExprKind::And(operands) => operands.as_slice(),
        _ => std::slice::from_ref(condition),
    };
    m.count_operands(operands.len());
    operands
}

/// Returns true if the condition is absent or true.
pub(super) async fn allows<'a>(m: &mut Machine<'a>, condition: Option<&'a Expr>) -> Result<bool> {
    match condition {
        Some(condition) => is_true(m, condition).await,
        None => Ok(true),
    }
}

/// Evaluates each expression into its column.
pub(super) async fn compute<'a>(m: &mut Machine<'a>, columns: &'a [(ColumnId, Expr)]) -> Result<()> {
    for (column, expr) in columns {
        let value = match expr.as_column() {
            Some(source) => m.get(source).clone(),
            None => evaluate(m, expr).await?,
        };
        m.set(*column, value);
    }
    Ok(())
}

/// Like [`compute`], for expressions that do not wait.
pub(super) fn compute_now(m: &mut Machine<'_>, columns: &[(ColumnId, Expr)]) -> Result<()> {
    for (column, expr) in columns {
        let value = scalar::evaluate(m, expr)?;
        m.set(*column, value);
    }
    Ok(())
}

fn waiting<'a, 'm>(m: &'m mut Machine<'a>, expr: &'a Expr) -> Growing<'m, Result<Datum>> {
    Growing(Box::pin(async move {
        match &expr.kind {
            ExprKind::Let(value, body) => {
                let value = evaluate(m, value).await?;
                with_operand(m, value, body).await
            }
            ExprKind::MapArray(array, body) => {
                let Datum::Array(array) = evaluate(m, array).await? else { return Ok(Datum::Null) };
                let mut elements = Vec::new();
                for element in array.elements() {
                    elements.push(with_operand(m, element.clone(), body).await?);
                }
                Ok(Array::new(body.ty.id, array.dimensions().to_vec(), elements)?.into())
            }
            ExprKind::And(operands) | ExprKind::Or(operands) => {
                let mut result = Connective::new(matches!(expr.kind, ExprKind::Or(_)));
                for operand in operands {
                    if result.is_decided_by(&evaluate(m, operand).await?) {
                        break;
                    }
                }
                Ok(result.value())
            }
            ExprKind::Case(branches, otherwise) => {
                for (condition, result) in branches {
                    if is_true(m, condition).await? {
                        return evaluate(m, result).await;
                    }
                }
                evaluate(m, otherwise).await
            }
            ExprKind::Coalesce(operands) => {
                for operand in operands {
                    match evaluate(m, operand).await? {
                        Datum::Null => {}
                        value => return Ok(value),
                    }
                }
                Ok(Datum::Null)
            }
            ExprKind::Subquery(query) => subquery::evaluate(m, query, &expr.ty).await,
            ExprKind::NextIdentity(sequence) => m.calls()?.next_identity(*sequence).await.map(Datum::Int8),
            ExprKind::Call(call) if let Some(defined) = &call.routine => routine::scalar(m, defined, call).await,
            ExprKind::Call(call) if call.code.is_none() => {
                let arguments = evaluate_all(m, &call.arguments).await?;
                if call.function.strict && arguments.iter().any(Datum::is_null) {
                    return Ok(Datum::Null);
                }
                m.calls()?.call_session_function(call.function, &arguments, call.is_implicit).await
            }
            _ => {
                let mut values = Vec::new();
                for operand in expr.operands() {
                    values.push(evaluate(m, operand).await?);
                }
                scalar::combine(m, expr, &values)
            }
        }
    }))
}

async fn with_operand<'a>(m: &mut Machine<'a>, operand: Datum, body: &'a Expr) -> Result<Datum> {
    m.operands.push(operand);
    let result = evaluate(m, body).await;
    m.operands.pop();
    result
}
