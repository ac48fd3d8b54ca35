//! The text formats of stored dates and times, which are those of [`crate::datetime`].
//!
//! Invariant: stored values count from 1970-01-01, as days in an `i32` or microseconds in an `i64`.

use crate::datetime::calendar::{CivilDate, DAY, UNIX_EPOCH};
use crate::datetime::{Date, Interval, NO_MODIFIER, Time, Timestamp, TimestampTz};
use crate::{Result, Zone};

mod infinity;

pub use crate::value::{TIMESTAMP_INFINITY, TIMESTAMP_NEG_INFINITY};
pub use infinity::{
    DATE_INFINITY, DATE_NEG_INFINITY, DATES, TIMESTAMPS, date_from_postgres, date_to_postgres, timestamp_from_postgres,
    timestamp_to_postgres,
};

/// Converts a civil date to days since 1970-01-01. Years before 1 are numbered 0, -1 and so on.
pub fn days_from_civil(year: i64, month: u32, day: u32) -> i64 {
    CivilDate { year, month: month.into(), day: day.into() }.to_days() - UNIX_EPOCH
}

/// The inverse of [`days_from_civil`].
pub fn civil_from_days(days: i64) -> (i64, u32, u32) {
    let CivilDate { year, month, day } = CivilDate::from_days(days + UNIX_EPOCH);
    (year, month as u32, day as u32)
}

/// Parses a `date`.
///
/// # Errors
/// Those of [`Date::parse`].
pub fn parse_date(text: &str, zone: &Zone) -> Result<i32> {
    date_from_postgres(Date::parse(text, zone.settings())?.days())
}

/// Parses a `time` into microseconds since midnight.
///
/// # Errors
/// Those of [`Time::parse`].
pub fn parse_time(text: &str, zone: &Zone) -> Result<i64> {
    Time::parse(text, zone.settings()).map(Time::micros)
}

/// Parses a `timestamp`.
///
/// # Errors
/// Those of [`Timestamp::parse`].
pub fn parse_timestamp(text: &str, zone: &Zone) -> Result<i64> {
    timestamp_from_postgres(Timestamp::parse(text, zone.settings())?.micros())
}

/// Parses a `timestamptz`.
///
/// # Errors
/// Those of [`TimestampTz::parse`].
pub fn parse_timestamptz(text: &str, zone: &Zone) -> Result<i64> {
    timestamp_from_postgres(TimestampTz::parse(text, zone.settings())?.micros())
}

/// Parses an `interval` with the default settings.
///
/// # Errors
/// Those of [`Interval::parse`].
pub fn parse_interval(text: &str) -> Result<Interval> {
    parse_interval_in(text, &Zone::UTC)
}

pub(crate) fn parse_interval_in(text: &str, zone: &Zone) -> Result<Interval> {
    Interval::parse(text, NO_MODIFIER, zone.settings())
}

/// Writes a `date` in the session's style.
pub fn write_date(days: i32, zone: &Zone, out: &mut Vec<u8>) {
    Date(date_to_postgres(days)).write(zone.settings(), out);
}

/// Writes a `time`.
pub fn write_time(micros: i64, out: &mut Vec<u8>) {
    Time(micros.clamp(0, DAY)).write(Zone::UTC.settings(), out);
}

/// Writes a `timestamp` in the session's style.
pub fn write_timestamp(micros: i64, zone: &Zone, out: &mut Vec<u8>) {
    Timestamp(timestamp_to_postgres(micros)).write(zone.settings(), out);
}

/// Writes a `timestamptz` in the session's style and time zone.
pub fn write_timestamptz(micros: i64, zone: &Zone, out: &mut Vec<u8>) {
    TimestampTz(timestamp_to_postgres(micros)).write(zone.settings(), out);
}

/// Writes the canonical text of an `interval`.
pub fn write_interval(interval: Interval, out: &mut Vec<u8>) {
    interval.write(Zone::UTC.settings(), out);
}

#[cfg(test)]
mod tests;
