//! The arithmetic operators, and `age`.
//!
//! Invariant: a result is infinite if an operand is. Infinities that cancel out, and the difference of infinite dates,
//! are errors.

use super::justify::justify_hours;
use super::truncate::zone_named;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::{CivilDate, DAY};
use crate::types::datetime::out_of_range;
use crate::types::datetime::zone::UTC;
use crate::types::{Date, Datum, Interval, Settings, Time, TimeTz, TimeZone, Timestamp, TimestampTz};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "date_pli" (date: Date, days: i64) => add_days(date, days)?;
        "integer_pl_date(int4,date)" (days: i64, date: Date) => add_days(date, days)?;
        "date_mii" (date: Date, days: i64) => add_days(date, -days)?;
        "date_mi" (a: Date, b: Date) => days_between(a, b)?;
        "time_mi_time" (a: Time, b: Time) => Interval::from_micros(a.micros() - b.micros());
        "timestamp_mi" (a: &Datum, b: &Datum) => difference(as_instant(a)?, as_instant(b)?)?;

        "datetime_timestamp" (date: Date, time: Time) => at_time(date, time)?;
        "timedate_pl(time,date)" (time: Time, date: Date) => at_time(date, time)?;
        "timestamptz(date,time)" (date: Date, time: Time) =>
            at_time(date, time)?.to_timestamptz(&call.settings().zone)?;
        "datetimetz_timestamptz" (date: Date, time: TimeTz) => at_zoned_time(date, time)?;
        "timetzdate_pl(timetz,date)" (time: TimeTz, date: Date) => at_zoned_time(date, time)?;

        "date_pl_interval" | "time_pl_interval" | "timetz_pl_interval" | "timestamp_pl_interval"
            | "timestamptz_pl_interval" | "interval_pl"
            (value: &Datum, span: Interval) => add(value, span, &call.settings().zone)?;
        "interval_pl_date(interval,date)" | "interval_pl_time(interval,time)" | "interval_pl_timetz(interval,timetz)"
            | "interval_pl_timestamp(interval,timestamp)" | "interval_pl_timestamptz(interval,timestamptz)"
            (span: Interval, value: &Datum) => add(value, span, &call.settings().zone)?;
        "date_mi_interval" | "time_mi_interval" | "timetz_mi_interval" | "timestamp_mi_interval"
            | "timestamptz_mi_interval" | "interval_mi"
            (value: &Datum, span: Interval) => subtract(value, span, &call.settings().zone)?;
        "timestamptz_pl_interval_at_zone" (value: &Datum, span: Interval, zone: &str) =>
            add(value, span, &zone_named(zone)?)?;
        "timestamptz_mi_interval_at_zone" (value: &Datum, span: Interval, zone: &str) =>
            subtract(value, span, &zone_named(zone)?)?;

        "interval_um" (span: Interval) => span.checked_neg()?;
        "interval_mul" (span: Interval, factor: f64) => span.multiply(factor)?;
        "mul_d_interval" (factor: f64, span: Interval) => span.multiply(factor)?;
        "interval_div" (span: Interval, divisor: f64) => span.divide(divisor)?;

        "date_dist" (a: Date, b: Date) => days_between(a.max(b), a.min(b))?;
        "time_dist" (a: Time, b: Time) => Interval::from_micros((a.micros() - b.micros()).abs());
        "ts_dist" | "tstz_dist" (a: &Datum, b: &Datum) => distance(as_instant(a)?, as_instant(b)?)?;
        "interval_dist" (a: Interval, b: Interval) =>
            if a.compare(&b).is_lt() { b.checked_sub(a)? } else { a.checked_sub(b)? };

        "timestamp_age" (a: Timestamp, b: Timestamp) => age(a.assume_utc(), b.assume_utc(), &UTC)?;
        "timestamptz_age" (a: TimestampTz, b: TimestampTz) => age(a, b, &call.settings().zone)?;
        "age(timestamp)" (start: Timestamp) => age_today(start.assume_utc(), &UTC, call.settings())?;
        "age(timestamptz)" (start: TimestampTz) => age_today(start, &call.settings().zone, call.settings())?;
    }
}

/// Reads a timestamp of either type, for the functions that both types share. One without a zone is taken as UTC.
pub(super) fn as_instant(value: &Datum) -> Result<TimestampTz> {
    match value {
        Datum::Timestamp(timestamp) => Ok(timestamp.assume_utc()),
        _ => value.get(),
    }
}

/// Adds an interval to a value of any date or time type. The result for a date is a timestamp.
pub(super) fn add(value: &Datum, span: Interval, zone: &TimeZone) -> Result<Datum> {
    Ok(match value {
        Datum::Date(date) => Datum::Timestamp(date.to_timestamp()?.checked_add(span)?),
        Datum::Time(_) | Datum::TimeTz(_) if !span.is_finite() => {
            return Err(Error::new(ErrorKind::DatetimeOverflow, "cannot add infinite interval to time"));
        }
        Datum::Time(time) => Datum::Time(time.wrapping_add(span.micros)),
        Datum::TimeTz(zoned) => Datum::TimeTz(TimeTz { time: zoned.time.wrapping_add(span.micros), ..*zoned }),
        Datum::Timestamp(timestamp) => Datum::Timestamp(timestamp.checked_add(span)?),
        Datum::TimestampTz(instant) => Datum::TimestampTz(instant.checked_add(span, zone)?),
        _ => Datum::Interval(value.get::<Interval>()?.checked_add(span)?),
    })
}

/// Subtracts an interval from a value, like [`add`].
pub(super) fn subtract(value: &Datum, span: Interval, zone: &TimeZone) -> Result<Datum> {
    match value {
        Datum::Interval(interval) => interval.checked_sub(span).map(Datum::Interval),
        Datum::Time(_) | Datum::TimeTz(_) if !span.is_finite() => {
            Err(Error::new(ErrorKind::DatetimeOverflow, "cannot subtract infinite interval from time"))
        }
        Datum::Time(_) | Datum::TimeTz(_) => add(value, Interval::from_micros(-(span.micros % DAY)), zone),
        _ if !span.is_finite() => add(value, span.checked_neg()?, zone),
        _ => {
            // A field at its minimum has no negation. The nearest value is also beyond the range of timestamps.
            let negated = Interval {
                months: span.months.saturating_neg(),
                days: span.days.saturating_neg(),
                micros: span.micros.saturating_neg(),
            };
            add(value, negated, zone)
        }
    }
}

fn add_days(date: Date, days: i64) -> Result<Date> {
    if date.is_finite() { Date::from_days(i64::from(date.days()) + days) } else { Ok(date) }
}

fn days_between(end: Date, start: Date) -> Result<i32> {
    if !end.is_finite() || !start.is_finite() {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "cannot subtract infinite dates"));
    }
    end.days().checked_sub(start.days()).ok_or_else(|| out_of_range("date"))
}

fn difference(end: TimestampTz, start: TimestampTz) -> Result<Interval> {
    if !end.is_finite() || !start.is_finite() {
        return Interval::infinity(end.infinite_sign() - start.infinite_sign());
    }
    let micros = end.micros().checked_sub(start.micros()).ok_or_else(|| out_of_range("interval"))?;
    justify_hours(Interval::from_micros(micros))
}

/// Implements `<->` of the extension `btree_gist`.
fn distance(a: TimestampTz, b: TimestampTz) -> Result<Interval> {
    if a.is_finite() && b.is_finite() {
        return difference(a.max(b), a.min(b));
    }
    Ok(Interval::INFINITY)
}

fn at_time(date: Date, time: Time) -> Result<Timestamp> {
    date.to_timestamp()?.checked_add(Interval::from_micros(time.micros()))
}

fn at_zoned_time(date: Date, time: TimeTz) -> Result<TimestampTz> {
    date.to_timestamp()?.assume_utc().add_micros(time.utc_micros()).map_err(|_| Date::beyond_timestamps())
}

/// Subtracts the local dates and times field by field. A borrowed month has the length of the earlier date's month.
fn age(end: TimestampTz, start: TimestampTz, zone: &TimeZone) -> Result<Interval> {
    if !end.is_finite() || !start.is_finite() {
        return difference(end, start);
    }
    if end < start {
        return age(start, end, zone)?.checked_neg();
    }
    let (end_day, end_time) = end.local_days_and_time(zone);
    let (start_day, start_time) = start.local_days_and_time(zone);
    let later = CivilDate::from_days(end_day);
    let earlier = CivilDate::from_days(start_day);
    let time = end_time - start_time;
    let days = later.day - earlier.day + time.div_euclid(DAY);
    let month_length = earlier.days_in_month();
    let months = (later.year - earlier.year) * 12 + later.month - earlier.month - i64::from(days < 0);
    Interval::from_fields(months, if days < 0 { days + month_length } else { days }, time.rem_euclid(DAY).into())
}

/// Returns the age at the start of the current date in `zone`.
fn age_today(start: TimestampTz, zone: &TimeZone, settings: &Settings) -> Result<Interval> {
    age(Date::today(settings)?.to_timestamptz(zone)?, start, zone)
}
