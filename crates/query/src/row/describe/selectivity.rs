//! Estimates the conditions of the row executor that cannot be evaluated on the sample of one table.
//!
//! Invariant: the assumptions are those of the batch executor's optimizer: values are uniform and independent.

use crate::explain::UNKNOWN_SELECTIVITY;
use atoll_sql::algebra::{ColumnId, Expr, ExprKind, Test};
use atoll_sql::stack;
use std::collections::HashMap;

/// The assumed number of distinct values in a column without statistics.
const ASSUMED_DISTINCT: f64 = 200.0;
/// The assumed number of values in an array or a subquery that a column is compared with.
const ASSUMED_LIST_LENGTH: f64 = 10.0;
/// The assumed selectivity of IS NULL, and the least one of a negation.
const RARE: f64 = 0.1;

/// The number of distinct values in each column of a statement.
#[derive(Default)]
pub(super) struct DistinctValues(pub HashMap<ColumnId, f64>);

impl DistinctValues {
    pub(super) fn of_column(&self, column: ColumnId) -> f64 {
        self.0.get(&column).copied().unwrap_or(ASSUMED_DISTINCT)
    }

    /// Assumes that an expression has as many values as the most varied column that it reads.
    pub(super) fn of(&self, expr: &Expr) -> f64 {
        let mut most = 1.0_f64;
        expr.for_each_column(&mut |column| most = most.max(self.of_column(column)));
        most
    }

    /// Estimates the share of rows that satisfy a condition.
    pub(super) fn selectivity(&self, condition: &Expr) -> f64 {
        let share = |operand: &Expr| stack::grow(|| self.selectivity(operand));
        let in_list = |value: &Expr| (ASSUMED_LIST_LENGTH / self.of(value)).min(1.0);
        match &condition.kind {
            ExprKind::And(operands) => operands.iter().map(share).product(),
            ExprKind::Or(operands) => 1.0 - operands.iter().map(|operand| 1.0 - share(operand)).product::<f64>(),
            ExprKind::Not(operand) => (1.0 - share(operand)).max(RARE),
            ExprKind::Test(Test::Null, _) => RARE,
            ExprKind::Any(call) if call.comparison() == Some("=") => in_list(&call.arguments[0]),
            ExprKind::Subquery(subquery) if let Some((outer, _)) = subquery.as_membership() => in_list(outer),
            _ => match condition.as_equality() {
                Some((left, right)) => 1.0 / self.of(left).max(self.of(right)),
                None => UNKNOWN_SELECTIVITY,
            },
        }
    }
}
