//! The order, the comparison key and containment of `jsonb` values.
//!
//! Invariant: [`append_key`] encodes exactly the fields that [`compare`] examines, in the same order.

use super::{Cursor, INTACT, Jsonb, Kind, Member};
use crate::stack::grow;
use atoll_model::Result;
use std::cmp::Ordering;

/// The maximum number of elements that containment looks for in a binary array. Each search reads its numbers again.
const MAX_BINARY_SEARCHES: usize = 8;

/// Returns the position of a kind in the order.
fn rank(kind: Kind) -> u8 {
    match kind {
        Kind::Null => 1,
        Kind::String => 2,
        Kind::Number => 3,
        Kind::Bool => 4,
        Kind::Array => 5,
        Kind::Object => 6,
    }
}

/// PostgreSQL stores a top-level scalar as an array with one element, so a top-level empty array sorts before it.
fn is_empty_array(value: &Jsonb) -> bool {
    value.kind() == Kind::Array && value.text_size() == "[]".len()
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
        _ => rank(a.kind()).cmp(&rank(b.kind())),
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
    if is_empty_array(value) { out.push(0) } else { append_nested_key(Cursor::new(value), out).expect(INTACT) }
}

fn append_nested_key(value: Cursor<'_>, out: &mut Vec<u8>) -> Result<()> {
    let kind = value.kind();
    out.push(rank(kind));
    match kind {
        Kind::String => append_string_key(&value.unquoted()?, out),
        Kind::Array | Kind::Object => grow(|| append_items_key(value, out))?,
        Kind::Null | Kind::Bool | Kind::Number => match value.to_jsonb()? {
            Jsonb::Number(number) => number.append_key(out),
            Jsonb::Bool(value) => out.push(u8::from(value)),
            _ => {}
        },
    }
    Ok(())
}

/// Appends the number of items, and then the items.
fn append_items_key(value: Cursor<'_>, out: &mut Vec<u8>) -> Result<()> {
    let count = value.item_count()?;
    out.extend_from_slice(&(count as u32).to_be_bytes());
    for position in 0..count {
        if value.kind() == Kind::Object {
            append_string_key(value.key(position)?, out);
        }
        append_nested_key(value.item(position)?, out)?;
    }
    Ok(())
}

/// A string contains no zero byte, so one can terminate it.
fn append_string_key(text: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(text.as_bytes());
    out.push(0);
}

/// Returns `outer @> inner`. Arrays take quadratic time, so this calls `check_interrupt` for each element of `inner`.
///
/// # Errors
/// Those of `check_interrupt`, and `DataCorrupted`.
pub(crate) fn contains(outer: Cursor<'_>, inner: &Jsonb, check_interrupt: &dyn Fn() -> Result<()>) -> Result<bool> {
    match outer.kind() {
        // Only at the top level does an array contain a bare scalar.
        Kind::Array if inner.kind().is_scalar() => any_contains(outer, inner, check_interrupt),
        _ => contains_nested(outer, inner, check_interrupt),
    }
}

fn contains_nested(outer: Cursor<'_>, inner: &Jsonb, check_interrupt: &dyn Fn() -> Result<()>) -> Result<bool> {
    if outer.kind() != inner.kind() {
        return Ok(false);
    }
    if let Cursor::Binary(array) = outer
        && inner.as_elements().len() > MAX_BINARY_SEARCHES
    {
        return contains_nested(Cursor::Tree(&Jsonb::parse(array.text())?), inner, check_interrupt);
    }
    match inner {
        Jsonb::Array(elements) => grow(|| {
            for element in elements.iter() {
                check_interrupt()?;
                if !any_contains(outer, element, check_interrupt)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }),
        Jsonb::Object(members) => grow(|| {
            for (key, value) in members.iter() {
                let Some(candidate) = outer.field(key)? else { return Ok(false) };
                if !contains_nested(candidate, value, check_interrupt)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }),
        Jsonb::String(text) => outer.is_string(text),
        _ => Ok(compare_nested(&outer.to_jsonb()?, inner).is_eq()),
    }
}

fn any_contains(array: Cursor<'_>, inner: &Jsonb, check_interrupt: &dyn Fn() -> Result<()>) -> Result<bool> {
    array.any_item(|candidate| contains_nested(candidate, inner, check_interrupt))
}

impl Jsonb {
    /// Compares two values in SQL's order.
    pub fn compare(&self, other: &Jsonb) -> Ordering {
        compare(self, other)
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_key(self, out);
    }
}
