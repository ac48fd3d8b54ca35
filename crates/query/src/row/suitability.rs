//! Decides which statements may be large, and which still go through DataFusion's SQL planner.
//!
//! Invariant: the decision depends only on the statement and the definitions of its tables. It does not change with
//! their size, their sites or the node.

use super::plan::RowPlan;
use crate::datums;
use atoll_model::{SqlType, UNCONSTRAINED_SCALE};
use atoll_sql::algebra::{self, Aggregate, BoundKind, Command, Conversion, Expr, ExprKind, Reach, Relation};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;

/// Maximum number of values in an IN list that are looked up one by one.
const MAX_LOOKUPS: usize = 32;
/// Maximum product of the lengths of a statement's `generate_series` calls.
const MAX_GENERATED_ROWS: u64 = 10_000;

pub(super) fn is_preferred(plan: &RowPlan) -> bool {
    if relies_on_rounding(plan) {
        return false;
    }
    let (command, operators) = (plan.algebra.command, plan.algebra.root.operators());

    if plan.locks_rows || writes_in_with(plan) || command == Command::Merge {
        return true;
    }
    if command != Command::Insert {
        // The planner's versions of these know the system catalogs.
        let names_relation = plan.any_call(|call| call.function.name.starts_with("regclass"));
        return !names_relation || (plan.writes() && !plan.may_be_large);
    }
    if operators
        .iter()
        .any(|operator| matches!(operator, Relation::Aggregate(_, aggregate) if is_wrong_in_planner(aggregate)))
    {
        return true;
    }
    if plan.any_expr(depends_on_padding) {
        return true;
    }
    // The planner allocates identity values in one request, and has no limit on the size of the new rows.
    reach(plan, MAX_LOOKUPS) <= Reach::Prefix
}

fn writes_in_with(plan: &RowPlan) -> bool {
    let changes = plan.algebra.root.operators().into_iter().filter(|operator| matches!(operator, Relation::Modify(..)));
    changes.count() > usize::from(plan.algebra.command != Command::Select)
}

/// Returns true if a statement can read more than a few rows, and may read them in batches.
pub(super) fn may_be_large(plan: &RowPlan) -> bool {
    // A statement with effects cannot start again, so it is judged by its form alone.
    let is_small = if plan.has_effects || plan.writes() {
        reach(plan, MAX_LOOKUPS) <= Reach::Prefix
    } else {
        algebra::scans(&plan.algebra.root).len() <= 1 && reach(plan, 1) == Reach::Key
    };
    // The two executors give a row different IDs, so two changes would not recognize it.
    !plan.locks_rows && !is_small && !writes_in_with(plan)
}

/// Returns the greatest reach of a statement's scans, if each may look up this many values.
fn reach(plan: &RowPlan, max_lookups: usize) -> Reach {
    if generated_rows(&plan.algebra.root.operators()).is_none_or(|rows| rows > MAX_GENERATED_ROWS) {
        return Reach::Table;
    }
    let reaches = algebra::scans(&plan.algebra.root).into_iter().map(|(scan, conditions)| {
        let mut bounds = algebra::bounds(scan, &conditions, &mut |_| true);
        bounds.retain(|bound| lookups(&bound.kind).is_some_and(|count| count <= max_lookups));
        Reach::of(&scan.table, &bounds)
    });
    reaches.max().unwrap_or(Reach::Key)
}

/// Returns true for aggregates that the planner accepts but computes differently from PostgreSQL.
fn is_wrong_in_planner(aggregate: &Aggregate) -> bool {
    let calls = || aggregate.calls.iter().map(|(_, call)| call);
    calls().filter(|call| call.distinct && !call.order_by.is_empty()).count() > 1
        || calls().any(|call| call.call.function.name == "string_agg" && call.ty.id == TypeId::BYTEA)
}

/// Returns true for a comparison whose result depends on the padding of `char(n)`, which the planner does not model.
fn depends_on_padding(expr: &Expr) -> bool {
    let (ExprKind::Call(call) | ExprKind::Distinct(call)) = &expr.kind else { return false };
    let is_varchar = |expr: &Expr| matches!(&expr.kind, ExprKind::Convert(_, from) if from.ty.id == TypeId::VARCHAR);
    // Padding cannot match a part of a pattern such as `ab%`.
    let ignores_padding = |pattern: &Expr| {
        matches!(&pattern.kind, ExprKind::Constant(Datum::Text(text))
            if call.function.name.ends_with("like") && text.ends_with('%') && !text.contains([' ', '_', '\\']))
    };
    match *call.argument_types {
        [TypeId::BPCHAR, TypeId::BPCHAR] => call.arguments.iter().any(is_varchar),
        [TypeId::BPCHAR, TypeId::TEXT] => {
            call.function.name.starts_with("bpchar") && !ignores_padding(&call.arguments[1])
        }
        _ => false,
    }
}

/// Returns the number of index lookups for a bound, or `None` if that depends on data.
fn lookups(kind: &BoundKind<'_>) -> Option<usize> {
    match kind {
        BoundKind::OneOf(values) => Some(values.len()),
        BoundKind::InArray(Expr { kind: ExprKind::Array(elements), .. }) => Some(elements.len()),
        BoundKind::InArray(_) | BoundKind::InSubquery(..) => None,
        BoundKind::Is(_) | BoundKind::Above(..) | BoundKind::Below(..) => Some(1),
    }
}

/// Returns an upper bound on the rows that `generate_series` calls produce together, if there is one.
fn generated_rows(operators: &[&Relation]) -> Option<u64> {
    let functions = operators.iter().flat_map(|operator| match operator {
        Relation::Functions { calls, .. } => calls.as_slice(),
        _ => &[],
    });
    let integer = |expr: &Expr| match &expr.kind {
        ExprKind::Constant(value @ (Datum::Int4(_) | Datum::Int8(_))) => value.get::<i64>().ok(),
        _ => None,
    };
    functions.into_iter().try_fold(1_u64, |rows, function| match &function.expr.kind {
        ExprKind::Call(call) if call.function.name == "generate_series" => {
            rows.checked_mul(integer(&call.arguments[0])?.abs_diff(integer(&call.arguments[1])?).checked_add(1)?)
        }
        _ => Some(rows),
    })
}

/// Returns true if the statement may assign a float or a quoted number to a `numeric` column without a declared scale.
/// The planner rounds these to the stored scale, which programs rely on. The row executor would reject them.
fn relies_on_rounding(plan: &RowPlan) -> bool {
    let is_unconstrained = |ty: &SqlType| *datums::element_type(ty) == SqlType::Numeric(None);
    let is_long = |value: &Datum| matches!(value, Datum::Numeric(value) if value.scale() > UNCONSTRAINED_SCALE as u16);
    let is_inexact = |expr: &Expr| match &expr.kind {
        ExprKind::Constant(Datum::Array(array)) => array.elements().iter().any(is_long),
        ExprKind::Constant(value) => is_long(value),
        ExprKind::Convert(Conversion::ViaText, _) => expr.ty.id == TypeId::NUMERIC,
        ExprKind::Call(call) => {
            expr.ty.id == TypeId::NUMERIC && matches!(*call.argument_types, [TypeId::FLOAT4 | TypeId::FLOAT8])
        }
        _ => false,
    };
    plan.targets.iter().flat_map(|table| &table.columns).any(|column| is_unconstrained(&column.ty))
        && plan.any_expr(is_inexact)
}
