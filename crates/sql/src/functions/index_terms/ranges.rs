//! Places ranges of any subtype in the [grid]. A multirange is placed as the range that contains it.
//!
//! Invariant: coordinates never decrease as values grow. Different values can have the same coordinate.

use super::grid::{self, Extent, Limits, UNPLACED};
use crate::functions::terms::Terms;
use crate::types::float::order_key;
use crate::types::{Datum, Numeric, Ranges};

pub(super) fn term(value: &Ranges) -> Vec<u8> {
    extent(value).map_or(UNPLACED.to_vec(), |extent| grid::term(&[extent]))
}

/// Returns `None` for an empty range.
fn extent(value: &Ranges) -> Option<Extent> {
    let (lower, upper) = value.extent()?;
    let start = if lower.value.is_null() { 0 } else { coordinate(&lower.value) };
    if upper.value.is_null() {
        return Some([start, u64::MAX]);
    }
    // Otherwise adjacent ranges, such as those of consecutive days, would seem to overlap.
    let is_before = has_own_coordinate(&upper.value) && !value.spans().last()?.includes_upper();
    Some([start, coordinate(&upper.value).saturating_sub(u64::from(is_before)).max(start)])
}

/// Returns true if no other value of the type has the same coordinate.
fn has_own_coordinate(value: &Datum) -> bool {
    matches!(value, Datum::Int2(_) | Datum::Int4(_) | Datum::Int8(_) | Datum::Float4(_) | Datum::Float8(_))
        || matches!(value, Datum::Date(_) | Datum::Time(_) | Datum::Timestamp(_) | Datum::TimestampTz(_))
}

/// For most types, this is the start of the sort key.
fn coordinate(value: &Datum) -> u64 {
    if let Datum::Numeric(number) = value {
        return order_key(nearest_float(number));
    }
    let mut key = Vec::with_capacity(24);
    // The key was computed when the range was. That of an element fails only if the operator does too.
    let _ = value.append_key(&mut key);
    key.resize(17, 0);
    let number = key[1..].iter().fold(0_u128, |number, byte| (number << 8) | u128::from(*byte));
    match value {
        // Its key is a number of microseconds with 128 bits.
        Datum::Interval(_) => u64::try_from(number.saturating_sub((1 << 127) - (1 << 63))).unwrap_or(u64::MAX),
        _ => (number >> 64) as u64,
    }
}

fn nearest_float(number: &Numeric) -> f64 {
    number.to_f64().unwrap_or_else(|_| {
        let is_huge = number.abs().compare(&Numeric::ONE).is_gt();
        let magnitude = if is_huge { f64::INFINITY } else { 0.0 };
        if number.is_negative() { -magnitude } else { magnitude }
    })
}

/// How the indexed range must relate to the operand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Test {
    Equal,
    Overlaps,
    Contains,
    ContainsElement,
    Within,
    Adjacent,
    Before,
    After,
    EndsNoLater,
    EndsNoEarlier,
    StartsNoEarlier,
    StartsNoLater,
}

impl Test {
    pub(super) fn find(implementation: &str, side: usize) -> Option<Test> {
        let name = implementation.strip_prefix("multirange_").or(implementation.strip_prefix("range_"));
        let name = name.map(|name| name.trim_end_matches("_multirange").trim_end_matches("_range"));
        let (on_left, on_right) = match name.unwrap_or(implementation) {
            "=" => (Test::Equal, Test::Equal),
            "overlaps" => (Test::Overlaps, Test::Overlaps),
            "contains" => (Test::Contains, Test::Within),
            "contained_by" => (Test::Within, Test::Contains),
            "adjacent" => (Test::Adjacent, Test::Adjacent),
            "before" => (Test::Before, Test::After),
            "after" => (Test::After, Test::Before),
            "overleft" => (Test::EndsNoLater, Test::EndsNoEarlier),
            "overright" => (Test::StartsNoEarlier, Test::StartsNoLater),
            "contains_elem" => return (side == 0).then_some(Test::ContainsElement),
            "elem_contained_by_range" | "elem_contained_by_multirange" => {
                return (side == 1).then_some(Test::ContainsElement);
            }
            _ => return None,
        };
        Some(if side == 0 { on_left } else { on_right })
    }

    pub(super) fn terms(self, operand: &Datum) -> Terms {
        let extent = match operand {
            _ if self == Test::ContainsElement => Some([coordinate(operand); 2]),
            Datum::Range(ranges) | Datum::Multirange(ranges) => extent(ranges),
            _ => return Terms::Everything,
        };
        let Some([start, end]) = extent else {
            return match self {
                Test::Contains => Terms::Everything,
                Test::Equal | Test::Within => Terms::one(UNPLACED),
                _ => Terms::NOTHING,
            };
        };
        let any = Limits::NONE;
        let within = |limits: Limits| grid::within(&[limits]);
        match self {
            Test::Equal => Terms::one(grid::term(&[[start, end]])),
            Test::Overlaps => within(any.start_up_to(end).end_from(start)),
            Test::Contains | Test::ContainsElement => within(any.start_up_to(start).end_from(end)),
            Test::Within => Terms::any([within(any.start_from(start).end_up_to(end)), Terms::one(UNPLACED)]),
            Test::Adjacent => Terms::any([
                within(any.end_from(start.saturating_sub(1)).end_up_to(start)),
                within(any.start_from(end).start_up_to(end.saturating_add(1))),
            ]),
            Test::Before => within(any.end_up_to(start)),
            Test::After => within(any.start_from(end)),
            Test::EndsNoLater => within(any.end_up_to(end)),
            Test::EndsNoEarlier => within(any.end_from(end)),
            Test::StartsNoEarlier => within(any.start_from(start)),
            Test::StartsNoLater => within(any.start_up_to(start)),
        }
    }
}
