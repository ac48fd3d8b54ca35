//! The terms that a JSON path requires of a `jsonb` value: those of the scalars that it compares with `==`.
//!
//! The term of a scalar covers the object keys on the way to it, but not the arrays. It is therefore the same in lax
//! and in strict mode.

use super::hash::Hash;
use crate::functions::terms::Terms;
use crate::types::json::path::tree::{Comparison, Expr, Predicate, Step};
use crate::types::{JsonPath, Jsonb};

/// The parts of a path below this depth do not narrow the search.
const MAX_DEPTH: usize = 32;

/// Returns the term of a scalar, given the hash of the object keys on the way to it.
pub(super) fn scalar_term(keys: Hash, scalar: &Jsonb) -> String {
    let mut bytes = Vec::new();
    scalar.append_key(&mut bytes);
    keys.with(&bytes).term()
}

/// Returns the terms for `value @? path`.
pub(super) fn of_existence(path: &JsonPath) -> Terms {
    follow(&path.tree().expr, None, 0).required
}

/// Returns the terms for `value @@ path`.
pub(super) fn of_match(path: &JsonPath) -> Terms {
    match &path.tree().expr {
        Expr::Predicate(predicate) => of_predicate(predicate, None, 0),
        other => follow(other, None, 0).required,
    }
}

/// What is known about the items of an expression.
struct Items {
    /// The hash of the object keys on the way to them, if they are parts of the value and the way is known.
    keys: Option<Hash>,
    /// The terms that the value has if there is an item.
    required: Terms,
}

/// `current` is [`Items::keys`] for `@`.
fn follow(expr: &Expr, current: Option<Hash>, depth: usize) -> Items {
    let (start, steps) = match expr {
        Expr::Access(start, steps) => (&**start, steps.as_slice()),
        other => (other, [].as_slice()),
    };
    let mut keys = match start {
        Expr::Root => Some(Hash::EMPTY),
        Expr::Current => current,
        _ => None,
    };
    let mut required = Vec::new();
    for step in steps {
        match step {
            Step::Member(name) => keys = keys.map(|keys| keys.with(name.as_bytes())),
            Step::Elements(_) | Step::AllElements => {}
            Step::Filter(predicate) => required.push(of_predicate(predicate, keys, depth + 1)),
            _ => keys = None,
        }
    }
    Items { keys, required: Terms::all(required) }
}

/// Returns the terms that the value has if the predicate is true.
fn of_predicate(predicate: &Predicate, current: Option<Hash>, depth: usize) -> Terms {
    let operand = |predicate: &Predicate| of_predicate(predicate, current, depth + 1);
    match predicate {
        _ if depth > MAX_DEPTH => Terms::Everything,
        Predicate::And(left, right) => Terms::all([operand(left), operand(right)]),
        Predicate::Or(left, right) => Terms::any([operand(left), operand(right)]),
        Predicate::Exists(expr) => follow(expr, current, depth).required,
        Predicate::Compare(Comparison::Equal, expr, Expr::Literal(scalar))
        | Predicate::Compare(Comparison::Equal, Expr::Literal(scalar), expr) => {
            let items = follow(expr, current, depth);
            let term = items.keys.map(|keys| Terms::one(scalar_term(keys, scalar)));
            Terms::all(term.into_iter().chain([items.required]))
        }
        _ => Terms::Everything,
    }
}
