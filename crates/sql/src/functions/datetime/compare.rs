//! Comparisons that the generic operators do not cover: those that depend on the time zone, OVERLAPS and `in_range`.
//!
//! Invariant: comparing a date or timestamp with an instant never fails, even if converting it would overflow.

use super::arithmetic::{add, as_instant, subtract};
use crate::functions::Call;
use crate::functions::number::range::{check_offset, in_range};
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::{DAY, SECOND};
use crate::types::{Date, Datum, Interval, TimeZone, Timestamp, TimestampTz};
use atoll_model::Result;
use std::cmp::Ordering;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "date_eq_timestamptz" | "timestamptz_eq_date" | "timestamp_eq_timestamptz" | "timestamptz_eq_timestamp"
            () => compare_in_zone(call)?.is_eq();
        "date_ne_timestamptz" | "timestamptz_ne_date" | "timestamp_ne_timestamptz" | "timestamptz_ne_timestamp"
            () => compare_in_zone(call)?.is_ne();
        "date_lt_timestamptz" | "timestamptz_lt_date" | "timestamp_lt_timestamptz" | "timestamptz_lt_timestamp"
            () => compare_in_zone(call)?.is_lt();
        "date_le_timestamptz" | "timestamptz_le_date" | "timestamp_le_timestamptz" | "timestamptz_le_timestamp"
            () => compare_in_zone(call)?.is_le();
        "date_gt_timestamptz" | "timestamptz_gt_date" | "timestamp_gt_timestamptz" | "timestamptz_gt_timestamp"
            () => compare_in_zone(call)?.is_gt();
        "date_ge_timestamptz" | "timestamptz_ge_date" | "timestamp_ge_timestamptz" | "timestamptz_ge_timestamp"
            () => compare_in_zone(call)?.is_ge();
        "date_cmp_timestamptz" | "timestamptz_cmp_date" | "timestamp_cmp_timestamptz" | "timestamptz_cmp_timestamp"
            () => compare_in_zone(call)? as i32;

        "date_larger" | "time_larger" | "timetz_larger" | "timestamp_larger" | "interval_larger"
            (a: &Datum, b: &Datum) => Datum::clone(if a.compare(b)?.is_gt() { a } else { b });
        "date_smaller" | "time_smaller" | "timetz_smaller" | "timestamp_smaller" | "interval_smaller"
            (a: &Datum, b: &Datum) => Datum::clone(if a.compare(b)?.is_lt() { a } else { b });

        "date_finite" (date: Date) => date.is_finite();
        "timestamp_finite" (value: &Datum) => as_instant(value)?.is_finite();
        "interval_finite" (span: Interval) => span.is_finite();

        "overlaps_time" | "overlaps_timetz" | "overlaps_timestamp"
            | "overlaps(time,interval,time,interval)"
            | "overlaps(time,time,time,interval)"
            | "overlaps(time,interval,time,time)"
            | "overlaps(timestamp,interval,timestamp,interval)"
            | "overlaps(timestamp,timestamp,timestamp,interval)"
            | "overlaps(timestamp,interval,timestamp,timestamp)"
            | "overlaps(timestamptz,interval,timestamptz,interval)"
            | "overlaps(timestamptz,timestamptz,timestamptz,interval)"
            | "overlaps(timestamptz,interval,timestamptz,timestamptz)"
            () => overlaps(call)?;

        "in_range_date_interval" | "in_range_time_interval" | "in_range_timetz_interval"
            | "in_range_timestamp_interval" | "in_range_timestamptz_interval" | "in_range_interval_interval"
            (value: &Datum, base: &Datum, offset: Interval, precedes: bool, less: bool) =>
            in_range(compare_with_bound(value, base, offset, precedes, &call.settings().zone)?, less);
    }
}

fn compare_in_zone(call: &Call<'_>) -> Result<Ordering> {
    let zone = &call.settings().zone;
    Ok(position(call.argument(0)?, zone)?.cmp(&position(call.argument(1)?, zone)?))
}

/// Returns the microseconds of the instant that a date or timestamp stands for, without a range limit.
fn position(value: &Datum, zone: &TimeZone) -> Result<i128> {
    let local = match value {
        Datum::Date(Date::INFINITY)
        | Datum::Timestamp(Timestamp::INFINITY)
        | Datum::TimestampTz(TimestampTz::INFINITY) => {
            return Ok(i128::MAX);
        }
        Datum::Date(Date::NEG_INFINITY)
        | Datum::Timestamp(Timestamp::NEG_INFINITY)
        | Datum::TimestampTz(TimestampTz::NEG_INFINITY) => return Ok(i128::MIN),
        Datum::Date(date) => match date.to_timestamp() {
            Ok(timestamp) => timestamp.micros(),
            Err(_) => return Ok(i128::from(date.days()) * i128::from(DAY)),
        },
        Datum::Timestamp(timestamp) => timestamp.micros(),
        _ => return Ok(value.get::<TimestampTz>()?.micros().into()),
    };
    Ok(i128::from(local) - i128::from(i64::from(zone.offset_for_local(local)) * SECOND))
}

/// An operand of OVERLAPS. The start is not after the end, and a single known endpoint counts as the start.
struct Span {
    start: Datum,
    end: Option<Datum>,
}

impl Span {
    /// Returns the span from `first` to `second`, which may be a length. Returns `None` if both endpoints are NULL.
    fn new(first: &Datum, second: &Datum, zone: &TimeZone) -> Result<Option<Span>> {
        let second = match second {
            Datum::Interval(_) if first.is_null() => Datum::Null,
            Datum::Interval(length) => add(first, *length, zone)?,
            _ => second.clone(),
        };
        // NULL sorts last.
        let (start, end) =
            if first.compare(&second)?.is_gt() { (second, first.clone()) } else { (first.clone(), second) };
        let end = (!end.is_null()).then_some(end);
        Ok((!start.is_null()).then_some(Span { start, end }))
    }
}

fn overlaps(call: &Call<'_>) -> Result<Option<bool>> {
    let zone = &call.settings().zone;
    let left = Span::new(call.argument(0)?, call.argument(1)?, zone)?;
    let right = Span::new(call.argument(2)?, call.argument(3)?, zone)?;
    let (Some(left), Some(right)) = (left, right) else { return Ok(None) };
    let (earlier, later) = match left.start.compare(&right.start)? {
        Ordering::Less => (left, right),
        Ordering::Greater => (right, left),
        Ordering::Equal => return Ok((left.end.is_some() && right.end.is_some()).then_some(true)),
    };
    let Some(end) = &earlier.end else { return Ok(None) };
    Ok(if later.start.compare(end)?.is_lt() { Some(true) } else { later.end.is_some().then_some(false) })
}

/// Compares `value` with the bound of a window frame, which is `offset` before or after `base`.
fn compare_with_bound(
    value: &Datum,
    base: &Datum,
    offset: Interval,
    precedes: bool,
    zone: &TimeZone,
) -> Result<Ordering> {
    let is_time = matches!(value, Datum::Time(_) | Datum::TimeTz(_));
    let length = if is_time { i128::from(offset.micros) } else { offset.length() };
    check_offset(length < 0)?;
    // Unlike the addition of times, a frame does not wrap around at midnight.
    let distance = if precedes { -length } else { length };
    match (value, base) {
        (Datum::Time(value), Datum::Time(base)) => Ok(i128::from(value.micros() - base.micros()).cmp(&distance)),
        (Datum::TimeTz(value), Datum::TimeTz(base)) => {
            Ok(i128::from(value.utc_micros() - base.utc_micros()).cmp(&distance).then(base.offset.cmp(&value.offset)))
        }
        _ => {
            if let Datum::Date(date) = value {
                date.to_timestamp()?;
            }
            match if precedes { subtract(base, offset, zone) } else { add(base, offset, zone) } {
                // Infinities that cancel out make a bound that admits every value.
                Err(_) if !offset.is_finite() => Ok(Ordering::Equal),
                bound => value.compare(&bound?),
            }
        }
    }
}
