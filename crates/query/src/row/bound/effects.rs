//! Decides whether an INSERT may compute its values in another order than row by row.
//!
//! Invariant: a volatile function sees the rows and the sequence values of all earlier rows, and none of a later one.

use atoll_sql::algebra::{Action, Expr, ExprKind, FunctionCall, Relation};
use atoll_sql::catalog::Volatility;

/// Returns true for a call that changes something or waits. It may also read what earlier calls have changed.
pub(super) fn has_effects(call: &FunctionCall) -> bool {
    match call.function.name {
        "setseed" => true,
        "uuidv7" => false,
        _ => call.code.is_none() && call.function.volatility == Volatility::Volatile,
    }
}

/// Returns true if the result or the effect of a call can depend on the rows that precede it. Any order of the calls of
/// `nextval` gives valid values.
fn depends_on_order(call: &FunctionCall) -> bool {
    if call.routine.is_some() {
        return call.function.volatility == Volatility::Volatile;
    }
    has_effects(call) && call.function.name != "nextval"
}

/// Returns true if a default must be evaluated together with the rest of its row, after the earlier rows are inserted.
pub(crate) fn needs_row_order(default: &Expr) -> bool {
    default.any(&mut |expr| matches!(&expr.kind, ExprKind::Call(call) if depends_on_order(call)))
}

/// Returns true if a change may read further rows of its input before it has applied the earlier ones.
/// `runs_other_code` is true if routines or triggers run between the rows.
///
/// This covers the whole statement, because the input also evaluates the WITH queries that it reads.
pub(super) fn can_read_ahead(root: &Relation, runs_other_code: bool) -> bool {
    let operators = root.operators();
    // A lock skips the rows that the statement has already changed.
    let locks_rows = operators.iter().any(|operator| matches!(operator, Relation::Lock(..)));
    if locks_rows && (runs_other_code || operators.iter().any(|operator| is_upsert(operator))) {
        return false;
    }
    operators.into_iter().all(|operator| {
        // The change evaluates its own expressions in their turn.
        let is_input = !matches!(operator, Relation::Modify(..));
        let mut is_obstacle = |expr: &Expr| {
            let ExprKind::Call(call) = &expr.kind else { return false };
            match call.function.name {
                "currval" | "lastval" | "setval" => true,
                // The other code may call `currval`.
                "nextval" => is_input && runs_other_code,
                _ => is_input && depends_on_order(call),
            }
        };
        let mut has_obstacle = false;
        operator.for_each_expr(&mut |expr| has_obstacle = has_obstacle || expr.any(&mut is_obstacle));
        !has_obstacle
    })
}

fn is_upsert(operator: &Relation) -> bool {
    let Relation::Modify(_, modify) = operator else { return false };
    modify.actions.iter().any(|(_, action)| matches!(action, Action::Insert(_, Some(_))))
}
