//! `generate_series` for timestamps.
//!
//! Invariant: each value is the previous one plus the step, so a day that was clamped to a month's end stays clamped.

use super::truncate::zone_named;
use crate::functions::registry::{Registry, Rows, set_functions};
use crate::types::datetime::zone::UTC;
use crate::types::{Datum, Interval, TimeZone, Timestamp, TimestampTz};
use atoll_model::{Error, Result};

pub(super) fn register(registry: &mut Registry) {
    set_functions! { registry, call;
        "generate_series_timestamp" (start: Timestamp, stop: Timestamp, step: Interval) =>
            series(start.assume_utc(), stop.assume_utc(), step, &UTC, |value| Datum::Timestamp(value.without_zone()))?;
        "generate_series_timestamptz" (start: TimestampTz, stop: TimestampTz, step: Interval) =>
            series(start, stop, step, &call.settings().zone, Datum::TimestampTz)?;
        "generate_series_timestamptz_at_zone" (start: TimestampTz, stop: TimestampTz, step: Interval, zone: &str) =>
            series(start, stop, step, &zone_named(zone)?, Datum::TimestampTz)?;
    }
}

fn series(
    start: TimestampTz,
    stop: TimestampTz,
    step: Interval,
    zone: &TimeZone,
    to_datum: fn(TimestampTz) -> Datum,
) -> Result<Rows> {
    let direction = step.length().cmp(&0);
    if direction.is_eq() {
        return Err(Error::invalid_value("step size cannot equal zero"));
    }
    if !step.is_finite() {
        return Err(Error::invalid_value("step size cannot be infinite"));
    }
    let zone = zone.clone();
    let mut next = Some(start);
    Ok(Box::new(std::iter::from_fn(move || {
        let current = next.take().filter(|current| Ord::cmp(current, &stop) != direction)?;
        let following = current.checked_add(step, &zone);
        next = following.as_ref().ok().copied();
        Some(following.map(|_| vec![to_datum(current)]))
    })))
}
