//! Finds the conditions that require terms of the keys of an inverted index.

use super::implication::{Prover, as_text};
use super::{ComputedIndex, ComputedKey, Conversion, Expr, ExprKind, KeySearch};
use crate::catalog::TypeId;
use crate::functions::index_terms::TermOperator;

/// A conjunct that applies an operator to a key and a value.
pub(super) struct TermCondition<'a> {
    pub(super) condition: &'a Expr,
    /// The position of the key in its index.
    pub(super) key: usize,
    pub(super) operator: TermOperator,
    pub(super) value: &'a Expr,
}

/// Returns the conjuncts by which an index can be searched. `is_value` accepts what is known before the scan.
pub(super) fn term_conditions<'a>(
    index: &ComputedIndex,
    prover: Prover<'_>,
    conjuncts: impl Iterator<Item = &'a Expr>,
    is_value: &mut dyn FnMut(&Expr) -> bool,
) -> Vec<TermCondition<'a>> {
    let mut found = Vec::new();
    for condition in conjuncts {
        for (position, key) in index.keys.iter().enumerate() {
            let matched = [0, 1].into_iter().filter_map(|side| on_side(key, prover, condition, side));
            let matched = matched.filter(|(_, value)| is_value(value));
            found.extend(matched.map(|(operator, value)| TermCondition { condition, key: position, operator, value }));
        }
    }
    // The B-tree of an exclusion constraint serves its scalars better.
    if !found.iter().any(|own| matches!(index.keys[own.key].search, KeySearch::Terms(_))) {
        found.clear();
    }
    found
}

/// Returns the operator and its other operand, if the operand at the position `side` is the key.
fn on_side<'a>(
    key: &ComputedKey,
    prover: Prover<'_>,
    condition: &'a Expr,
    side: usize,
) -> Option<(TermOperator, &'a Expr)> {
    let (call, is_any) = match &condition.kind {
        ExprKind::Call(call) => (call, false),
        ExprKind::Any(call) if side == 0 => (call, true),
        _ => return None,
    };
    let implementation = call.function.implementation;
    let is_comparison = implementation.starts_with(['<', '=', '>']);
    if call.arguments.len() != 2 || call.routine.is_some() || (is_comparison && call.comparison().is_none()) {
        return None;
    }
    let operator = TermOperator::find(key.terms?, &key.expr.ty, implementation, side)?;
    let mut sources = std::iter::successors(Some(&call.arguments[side]), |operand| with_same_terms(operand, operator));
    let is_key = sources.any(|source| prover.is_same(&key.expr, source));
    is_key.then(|| (if is_any { operator.for_any() } else { operator }, &call.arguments[1 - side]))
}

/// Returns the input of a conversion that does not affect the terms which an operator requires.
fn with_same_terms(operand: &Expr, operator: TermOperator) -> Option<&Expr> {
    let operand = as_text(operand);
    match &operand.kind {
        ExprKind::Convert(Conversion::Relabel | Conversion::ViaText, input) => match (input.ty.id, operand.ty.id) {
            (TypeId::CIDR, TypeId::INET) => Some(&**input),
            (TypeId::CITEXT, TypeId::TEXT) if operator.has_trigrams() => Some(&**input),
            _ => None,
        },
        // Under a locale, the binder gives ILIKE its operands in lower case.
        ExprKind::Call(call) if call.function.implementation == "change_case" && operator.ignores_case() => {
            let [input, _, function] = call.arguments.as_slice() else { return None };
            (function.as_constant()?.try_get::<&str>()? == "lower").then_some(input)
        }
        _ => None,
    }
}
