//! Finds the expressions that could reveal a row behind a [barrier](super::TableAccess::is_barrier), through an error
//! or a user-defined function.
//!
//! Invariant: an operation that is not known to be safe counts as leaking.

use super::{ComputedIndex, Conversion, Expr, ExprKind, Relation, Subquery, SubqueryKind};
use crate::stack;

/// Returns true if an expression passes the values of columns only to operations that cannot reveal them.
pub(crate) fn is_leakproof(expr: &Expr) -> bool {
    is_leakproof_with(expr, |subquery| !subquery.correlated)
}

impl ComputedIndex {
    /// Returns false if the keys and the predicate can be computed for any row.
    pub fn may_fail(&self) -> bool {
        let mut expressions = self.keys.iter().map(|key| &key.expr).chain(&self.predicate);
        self.terms_number().is_some() || !expressions.all(is_leakproof)
    }
}

fn is_leakproof_with(expr: &Expr, is_safe_subquery: fn(&Subquery) -> bool) -> bool {
    let is_safe = match &expr.kind {
        ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) | ExprKind::Distinct(call) => {
            call.comparison().is_some() || (call.function.implementation == "<>" && call.has_comparable_keys())
        }
        ExprKind::Subquery(subquery) => is_safe_subquery(subquery),
        ExprKind::Column(_)
        | ExprKind::Convert(Conversion::Relabel, _)
        | ExprKind::And(_)
        | ExprKind::Or(_)
        | ExprKind::Not(_)
        | ExprKind::Test(..)
        | ExprKind::Case(..)
        | ExprKind::Coalesce(_) => true,
        _ => false,
    };
    if is_safe {
        stack::grow(|| expr.operands().into_iter().all(|operand| is_leakproof_with(operand, is_safe_subquery)))
    } else {
        !expr.reads(|_| true)
    }
}

/// Returns true if no order of a relation's filters and joins can reveal a row that one of them rejects.
pub(super) fn can_reorder(mut relation: &Relation) -> bool {
    let mut unchecked = Vec::new();
    // The operators above all filters receive only the rows that have passed them.
    while let Relation::Project(input, _)
    | Relation::Map(input, _)
    | Relation::Sort(input, _)
    | Relation::Limit(input, _)
    | Relation::Distinct(input, _)
    | Relation::Aggregate(input, _)
    | Relation::Window(input, _)
    | Relation::Modify(input, _) = relation
    {
        relation.for_each_subquery(&mut |subquery| unchecked.extend(subquery.relation.operators()));
        relation = input;
    }
    let mut is_safe = true;
    for operator in unchecked.into_iter().chain(relation.operators()) {
        operator.for_each_expr(&mut |expr| is_safe = is_safe && is_leakproof_with(expr, has_safe_operators));
    }
    is_safe
}

/// Returns true if only the expressions within a subquery could reveal the enclosing row. A scalar subquery can fail on
/// its second row, and operators such as LIMIT and aggregates can fail on a value.
fn has_safe_operators(subquery: &Subquery) -> bool {
    let is_safe = |operator: &Relation| match operator {
        Relation::Scan(scan) => scan.sample.is_none(),
        Relation::Unit | Relation::Filter(..) | Relation::Map(..) | Relation::Project(..) | Relation::Join(_) => true,
        _ => false,
    };
    let is_test = matches!(subquery.kind, SubqueryKind::Exists | SubqueryKind::Any | SubqueryKind::All);
    !subquery.correlated
        || (is_test && !subquery.relation.is_volatile() && subquery.relation.operators().into_iter().all(is_safe))
}
