//! Tells apart the values of parameters for which different indexes apply, so that each gets its own plan.
//!
//! A parameter can take part in the predicate or the expression of an index, be a pattern without a prefix, or switch a
//! condition off.

use crate::algebra::{self, BoundKind, Expr, ExprKind, Prover, Relation, Scan};
use crate::types::Datum;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns false if the same indexes apply to a bound statement for all values of its parameters.
pub fn needs_proofs(root: &Relation) -> bool {
    algebra::scans(root).into_iter().any(|(scan, conditions)| depends_on_parameters(scan, &conditions))
}

/// Returns a number that is equal for two sets of values if the same indexes apply.
pub fn proofs(root: &Relation, parameters: &[Datum]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (scan, conditions) in algebra::scans(root) {
        for bound in algebra::index_bounds(scan, &conditions, parameters) {
            let pattern = pattern_parameter(&bound.kind).and_then(|index| parameters.get(index));
            (bound.column, pattern.is_none_or(has_prefix)).hash(&mut hasher);
        }
        // An index that serves only an order has no bound.
        let prover = Prover { row: &scan.columns, parameters };
        for index in scan.table.computed.indexes.iter().filter(|index| index.member.is_none()) {
            index.scan_predicate.as_ref().map(|predicate| prover.implies(&conditions, predicate)).hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// Returns false for a LIKE pattern that starts with a wildcard.
pub(super) fn has_prefix(pattern: &Datum) -> bool {
    !matches!(pattern, Datum::Text(text) if algebra::like_prefix(text).is_empty())
}

fn depends_on_parameters(scan: &Scan, conditions: &[&Expr]) -> bool {
    let has_parameter = |expr: &Expr| expr.any(&mut |part| matches!(part.kind, ExprKind::Parameter(_)));
    let mut conjuncts: Vec<&Expr> = conditions.iter().copied().flat_map(Expr::conjuncts).collect();
    conjuncts.retain(|conjunct| has_parameter(conjunct));
    let is_switch = |alternative: &Expr| has_parameter(alternative) && !alternative.reads(|_| true);
    if conjuncts.iter().any(|conjunct| matches!(&conjunct.kind, ExprKind::Or(own) if own.iter().any(is_switch))) {
        return true;
    }
    // The expressions of an index number the columns as its table does.
    let overlaps =
        |indexed: &Expr, expr: &Expr| indexed.reads(|own| expr.reads(|column| column == scan.columns[own.index()]));
    let may_prove = |predicate: &Expr| {
        conjuncts.iter().any(|conjunct| overlaps(predicate, conjunct))
            && !Prover { row: &scan.columns, parameters: &[] }.implies(conditions, predicate)
    };
    let may_match = |key: &Expr| {
        let mut operands = conjuncts.iter().flat_map(|conjunct| conjunct.operands());
        key.as_column().is_none() && operands.any(|operand| has_parameter(operand) && overlaps(key, operand))
    };
    let mut indexes = scan.table.computed.indexes.iter();
    indexes.any(|index| {
        index.scan_predicate.as_ref().is_some_and(may_prove) || index.keys.iter().any(|key| may_match(&key.expr))
    }) || algebra::index_bounds(scan, &conjuncts, &[]).iter().any(|bound| pattern_parameter(&bound.kind).is_some())
}

fn pattern_parameter(kind: &BoundKind<'_>) -> Option<usize> {
    match kind {
        BoundKind::StartsWith(Expr { kind: ExprKind::Parameter(index), .. }) => Some(*index),
        _ => None,
    }
}
