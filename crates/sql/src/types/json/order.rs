//! The order, the comparison key and containment of `jsonb` values.
//!
//! Invariant: [`append_key`] encodes exactly the fields that [`compare`] examines, in the same order.

use super::{Jsonb, Member};
use crate::stack::grow;
use atoll_model::Result;
use std::cmp::Ordering;

/// Returns the position of a value's kind in the order.
fn rank(value: &Jsonb) -> u8 {
    match value {
        Jsonb::Null => 1,
        Jsonb::String(_) => 2,
        Jsonb::Number(_) => 3,
        Jsonb::Bool(_) => 4,
        Jsonb::Array(_) => 5,
        Jsonb::Object(_) => 6,
    }
}

/// PostgreSQL stores a top-level scalar as an array with one element, so a top-level empty array sorts before it.
fn is_empty_array(value: &Jsonb) -> bool {
    matches!(value, Jsonb::Array(elements) if elements.is_empty())
}

pub(super) fn compare(a: &Jsonb, b: &Jsonb) -> Ordering {
    is_empty_array(b).cmp(&is_empty_array(a)).then_with(|| compare_nested(a, b))
}

fn compare_nested(a: &Jsonb, b: &Jsonb) -> Ordering {
    match (a, b) {
        (Jsonb::String(a), Jsonb::String(b)) => a.cmp(b),
        (Jsonb::Number(a), Jsonb::Number(b)) => a.compare(b),
        (Jsonb::Bool(a), Jsonb::Bool(b)) => a.cmp(b),
        (Jsonb::Array(_), Jsonb::Array(_)) => compare_items(a.as_elements(), b.as_elements(), compare_nested),
        (Jsonb::Object(_), Jsonb::Object(_)) => compare_items(a.members(), b.members(), compare_members),
        _ => rank(a).cmp(&rank(b)),
    }
}

fn compare_members(a: &Member, b: &Member) -> Ordering {
    a.0.cmp(&b.0).then_with(|| compare_nested(&a.1, &b.1))
}

fn compare_items<T>(a: &[T], b: &[T], compare_item: fn(&T, &T) -> Ordering) -> Ordering {
    let first_difference = || a.iter().zip(b).map(|(a, b)| compare_item(a, b)).find(|order| order.is_ne());
    a.len().cmp(&b.len()).then_with(|| grow(first_difference).unwrap_or(Ordering::Equal))
}

pub(super) fn append_key(value: &Jsonb, out: &mut Vec<u8>) {
    if is_empty_array(value) { out.push(0) } else { append_nested_key(value, out) }
}

fn append_nested_key(value: &Jsonb, out: &mut Vec<u8>) {
    out.push(rank(value));
    match value {
        Jsonb::Null => {}
        Jsonb::String(text) => append_string_key(text, out),
        Jsonb::Number(number) => number.append_key(out),
        Jsonb::Bool(value) => out.push(u8::from(*value)),
        Jsonb::Array(elements) => grow(|| {
            out.extend_from_slice(&(elements.len() as u32).to_be_bytes());
            for element in elements.iter() {
                append_nested_key(element, out);
            }
        }),
        Jsonb::Object(members) => grow(|| {
            out.extend_from_slice(&(members.len() as u32).to_be_bytes());
            for (key, value) in members.iter() {
                append_string_key(key, out);
                append_nested_key(value, out);
            }
        }),
    }
}

/// A string contains no zero byte, so one can terminate it.
fn append_string_key(text: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(text.as_bytes());
    out.push(0);
}

/// Returns `outer @> inner`. Arrays take quadratic time, so this calls `check_interrupt` for each element of `inner`.
///
/// # Errors
/// Those of `check_interrupt`.
pub(crate) fn contains(outer: &Jsonb, inner: &Jsonb, check_interrupt: &dyn Fn() -> Result<()>) -> Result<bool> {
    match outer {
        // Only at the top level does an array contain a bare scalar.
        Jsonb::Array(_) if inner.kind().is_scalar() => any_contains(outer.as_elements(), inner, check_interrupt),
        _ => contains_nested(outer, inner, check_interrupt),
    }
}

fn contains_nested(outer: &Jsonb, inner: &Jsonb, check_interrupt: &dyn Fn() -> Result<()>) -> Result<bool> {
    match (outer, inner) {
        (Jsonb::Array(_), Jsonb::Array(elements)) => grow(|| {
            for element in elements.iter() {
                check_interrupt()?;
                if !any_contains(outer.as_elements(), element, check_interrupt)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }),
        (Jsonb::Object(_), Jsonb::Object(members)) => grow(|| {
            for (key, value) in members.iter() {
                let Some(candidate) = outer.field(key) else { return Ok(false) };
                if !contains_nested(candidate, value, check_interrupt)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }),
        _ => Ok(compare_nested(outer, inner).is_eq()),
    }
}

fn any_contains(candidates: &[Jsonb], inner: &Jsonb, check_interrupt: &dyn Fn() -> Result<()>) -> Result<bool> {
    for candidate in candidates {
        if contains_nested(candidate, inner, check_interrupt)? {
            return Ok(true);
        }
    }
    Ok(false)
}
