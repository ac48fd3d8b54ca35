//! The properties of a join and its inputs that decide how it can run. The planner and the evaluator share them.

use super::column_id::ColumnId;
use super::{Expr, ExprKind, Join, MergeKey, Relation};
use std::collections::HashSet;

impl Join {
    /// Returns the left and the right operands of the equalities between the inputs.
    pub fn hash_keys(&self) -> (Vec<&Expr>, Vec<&Expr>) {
        let left = self.left.columns();
        let right = self.right.columns();
        let is_left = |column: ColumnId| left.contains(&column);
        let is_right = |column: ColumnId| right.contains(&column);
        self.condition.conjuncts().into_iter().filter_map(|part| part.as_join_key(&is_left, &is_right)).unzip()
    }
}

impl MergeKey {
    /// Returns true if a condition is the equality of the two columns.
    pub fn is_compared_by(self, condition: &Expr) -> bool {
        let columns = condition.as_equality().and_then(|(a, b)| a.as_column().zip(b.as_column()));
        columns == Some((self.left, self.right)) || columns == Some((self.right, self.left))
    }
}

impl Expr {
    /// Returns the left and the right operand of an equality by which a join can hash its rows.
    pub(crate) fn as_join_key(
        &self,
        is_left: &dyn Fn(ColumnId) -> bool,
        is_right: &dyn Fn(ColumnId) -> bool,
    ) -> Option<(&Expr, &Expr)> {
        let (first, second) = self.as_equality().filter(|_| !self.is_volatile())?;
        [(first, second), (second, first)].into_iter().find(|(left, right)| {
            left.reads(is_left) && !left.reads(is_right) && right.reads(is_right) && !right.reads(is_left)
        })
    }
}

impl Relation {
    /// Returns true if it matters how often the relation runs, or how many of its rows are read.
    pub(crate) fn has_effects(&self) -> bool {
        let has_effect = |operator: &Relation| match operator {
            Relation::Scan(scan) => scan.sample.is_some(),
            _ => matches!(operator, Relation::Lock(..) | Relation::Modify(..)),
        };
        self.is_volatile() || self.operators().into_iter().any(has_effect)
    }

    /// Returns true if all runs of the relation in a statement have the same rows, with the same values of `keys`.
    pub(crate) fn is_invariant(&self, keys: &[&Expr]) -> bool {
        let operators = self.operators();
        let defined: HashSet<ColumnId> = operators.iter().flat_map(|operator| operator.columns()).collect();
        let mut exprs: Vec<&Expr> = keys.to_vec();
        for operator in operators {
            if matches!(operator, Relation::CommonTableScan { correlated: true, .. }) {
                return false;
            }
            operator.for_each_expr(&mut |expr| exprs.push(expr));
        }
        let varies = |expr: &Expr| {
            expr.reads(|column| !defined.contains(&column))
                || expr.any(&mut |part| match &part.kind {
                    // A function of the session can read a setting that the statement changes.
                    ExprKind::Call(call) => call.code.is_none(),
                    ExprKind::Subquery(subquery) => subquery.correlated,
                    kind => matches!(kind, ExprKind::Operand),
                })
        };
        !self.has_effects() && !exprs.into_iter().any(varies)
    }
}
