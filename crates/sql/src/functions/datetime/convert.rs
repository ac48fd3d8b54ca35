//! Casts between the date and time types, their length casts, and AT TIME ZONE.
//!
//! Invariant: infinity converts to infinity, where the target type has it. An infinite timestamp has no time of day.

use crate::functions::kernel::Kernel;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::SECOND;
use crate::types::datetime::out_of_range;
use crate::types::datetime::zone::{UTC, ZoneReference};
use crate::types::{Date, Datum, Interval, Settings, Time, TimeTz, Timestamp, TimestampTz};
use atoll_model::{Error, ErrorKind, Result};
use std::borrow::Borrow;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "date_timestamp" (date: Date) => date.to_timestamp()?;
        "date_timestamptz" (date: Date) => date.to_timestamptz(&call.settings().zone)?;
        "time_timetz" (time: Time) => time.to_timetz(call.settings());
        "time_interval" (time: Time) => Interval::from_micros(time.micros());
        "timetz_time" (zoned: TimeTz) => zoned.time;
        "interval_time" (span: Interval) => time_of_day(span)?;
        "timestamp_date" (local: Timestamp) => local.assume_utc().to_date(&UTC)?;
        "timestamp_time" (local: Timestamp) => local.assume_utc().to_timetz(&UTC).map(|zoned| zoned.time);
        "timestamp_timestamptz" (local: Timestamp) => local.to_timestamptz(&call.settings().zone)?;
        "timestamptz_date" (instant: TimestampTz) => instant.to_date(&call.settings().zone)?;
        "timestamptz_time" (instant: TimestampTz) => instant.to_timetz(&call.settings().zone).map(|zoned| zoned.time);
        "timestamptz_timetz" (instant: TimestampTz) => instant.to_timetz(&call.settings().zone);
        "timestamptz_timestamp" (instant: TimestampTz) => instant.to_timestamp(&call.settings().zone)?;

        "time_scale" (value: Time, modifier: i32) => value.with_modifier(modifier)?;
        "timetz_scale" (value: TimeTz, modifier: i32) => value.with_modifier(modifier)?;
        "timestamp_scale" (value: Timestamp, modifier: i32) => value.with_modifier(modifier)?;
        "timestamptz_scale" (value: TimestampTz, modifier: i32) => value.with_modifier(modifier)?;
        "interval_scale" (value: Interval, modifier: i32) => value.with_modifier(modifier)?;

        "timestamp_zone" | "timestamp_izone" (zone: &Datum, local: Timestamp) =>
            to_instant(local, || resolve_zone(zone, call.settings()))?;
        "timestamptz_zone" | "timestamptz_izone"
            (zone: &Datum, instant: TimestampTz) => to_local(instant, || resolve_zone(zone, call.settings()))?;
        "timetz_zone" | "timetz_izone" (zone: &Datum, time: TimeTz) => move_to_zone(time, zone, call.settings())?;
    }
}

/// Prepares AT TIME ZONE for timestamps and the name of a zone.
pub(in crate::functions) fn prepare<'a>(key: &str, zone: &str) -> Option<Kernel<'a>> {
    if !matches!(key, "timestamp_zone" | "timestamptz_zone") {
        return None;
    }
    let zone = ZoneReference::resolve(zone).ok()?;
    Some(Box::new(move |value: &Datum| -> Result<Datum> {
        match value {
            Datum::Timestamp(local) => to_instant(*local, || Ok(&zone)).map(Datum::from),
            _ => to_local(value.get()?, || Ok(&zone)).map(Datum::from),
        }
    }))
}

fn time_of_day(span: Interval) -> Result<Time> {
    if !span.is_finite() {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "cannot convert infinite interval to time"));
    }
    Ok(Time::wrapping_from_micros(span.micros))
}

/// Resolves the operand of AT TIME ZONE, which is a name or an interval east of Greenwich.
fn resolve_zone(zone: &Datum, settings: &Settings) -> Result<ZoneReference> {
    let Datum::Interval(span) = zone else { return ZoneReference::resolve(zone.get()?) };
    if span.months != 0 || span.days != 0 {
        let rule = if span.is_finite() { "must not include months or days" } else { "must be finite" };
        let message = format!("interval time zone \"{}\" {rule}", zone.to_text(settings));
        return Err(Error::invalid_value(message));
    }
    i32::try_from(span.micros / SECOND).map(ZoneReference::Offset).map_err(|_| out_of_range("interval"))
}

fn to_instant<Z: Borrow<ZoneReference>>(local: Timestamp, zone: impl FnOnce() -> Result<Z>) -> Result<TimestampTz> {
    if !local.is_finite() {
        return Ok(local.assume_utc());
    }
    local.at_offset(ZoneReference::offset_for_local(zone()?.borrow(), local.micros()))
}

fn to_local<Z: Borrow<ZoneReference>>(instant: TimestampTz, zone: impl FnOnce() -> Result<Z>) -> Result<Timestamp> {
    if !instant.is_finite() {
        return Ok(instant.without_zone());
    }
    instant.at_offset(ZoneReference::offset_at(zone()?.borrow(), instant.micros()))
}

/// Converts a time to the offset that the zone has at the start of the transaction.
fn move_to_zone(time: TimeTz, zone: &Datum, settings: &Settings) -> Result<TimeTz> {
    Ok(time.with_offset(resolve_zone(zone, settings)?.offset_at(settings.now.micros())))
}
