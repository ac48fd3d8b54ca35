//! Finds further restrictions for a table whose rows are generated for each statement, such as a system table.
//!
//! Generating a row costs far more than testing its name. The backend therefore also gets any condition on a name, and
//! the alternatives of an OR whose values need the session.
//!
//! Invariant: every row that satisfies the conditions satisfies these restrictions.

use super::backend::{Restriction, ScanRequest};
use super::expression::evaluate;
use super::join::is_data_error;
use super::machine::Machine;
use super::scan;
use crate::algebra::{self, Bound, BoundKind, Expr, ExprKind, Index, IndexKind, Scan};
use crate::catalog::TypeId;
use crate::types::Datum;
use atoll_model::Result;
use std::sync::Arc;

/// Returns true if the table of a scan is generated, and the request has no values of any of its keys.
pub(super) fn applies(scan: &Scan, request: &ScanRequest<'_>) -> bool {
    let has_values =
        |(column, own): &(usize, Restriction)| is_key(scan, *column) && matches!(own, Restriction::OneOf(_));
    scan.table.indexes.first().is_some_and(|index| index.kind != IndexKind::Rows)
        && scan.hashed_rows.is_none()
        && request.alternatives.is_empty()
        && !request.restrictions.iter().any(has_values)
}

/// Adds the restrictions to a request.
pub(super) async fn narrow<'a>(
    m: &mut Machine<'a>,
    scan: &Scan,
    conditions: &[&'a Expr],
    request: &mut ScanRequest<'a>,
) -> Result<()> {
    let conjuncts: Vec<&'a Expr> = conditions.iter().copied().flat_map(Expr::conjuncts).collect();
    request.restrictions.extend(conjuncts.iter().filter_map(|conjunct| name_test(scan, conjunct, m.parameters)));
    let alternatives = conjuncts.into_iter().find_map(|conjunct| keyed_alternatives(scan, conjunct));
    for bound in alternatives.unwrap_or_default() {
        let mut values = Vec::new();
        for value in bound.kind.values() {
            match evaluate(m, value).await {
                Ok(value) => values.push(value),
                // The condition raises this error, unless another one guards against it.
                Err(error) if is_data_error(&error) => {
                    request.alternatives.clear();
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        request.alternatives.push(vec![(bound.column, scan::restriction(&bound.kind, values, m.environment))]);
    }
    Ok(())
}

fn is_key(scan: &Scan, column: usize) -> bool {
    scan.table.indexes.iter().any(|index| index.has_column(column))
}

/// Returns a condition as a restriction, if it reads only a key that is a name.
fn name_test(scan: &Scan, condition: &Expr, parameters: &[Datum]) -> Option<(usize, Restriction)> {
    let mut keys = scan.table.indexes.iter().filter_map(Index::leading_column);
    let key = keys.find(|key| condition.reads(|column| column == scan.columns[*key]))?;
    let is_test = matches!(scan.table.columns[key].ty.id, TypeId::NAME | TypeId::TEXT)
        && !condition.reads(|column| column != scan.columns[key])
        && !condition.may_wait()
        && !condition.is_volatile();
    let mut test = is_test.then(|| condition.clone())?;
    test.walk_mut(&mut |part| match part.kind {
        ExprKind::Parameter(index) => part.kind = ExprKind::Constant(parameters[index].clone()),
        ExprKind::Column(_) => part.kind = ExprKind::Parameter(0),
        _ => {}
    });
    Some((key, Restriction::Passes(Arc::new(test))))
}

/// Returns an equality on a key for each operand of an OR.
fn keyed_alternatives<'a>(scan: &Scan, condition: &'a Expr) -> Option<Vec<Bound<'a>>> {
    let ExprKind::Or(operands) = &condition.kind else { return None };
    let equality = |operand: &'a Expr| {
        let bounds = algebra::bounds(scan, &[operand], &mut |value| !value.any(&mut runs_statement));
        let is_equality = |bound: &Bound<'_>| matches!(bound.kind, BoundKind::OneOf(_) | BoundKind::InArray(_));
        bounds.into_iter().find(|bound| is_equality(bound) && is_key(scan, bound.column))
    };
    operands.iter().map(equality).collect()
}

fn runs_statement(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Call(call) => call.routine.is_some(),
        kind => matches!(kind, ExprKind::Subquery(_)),
    }
}
