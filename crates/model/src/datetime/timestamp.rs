//! The types `timestamp` and `timestamp with time zone`.
//!
//! Invariant: a timestamp is infinite, or lies between 4714-11-24 BC and the end of the year 294276. As in PostgreSQL,
//! rounding can also produce the first moment of the year 294277.

use super::calendar::{CivilDate, DAY, JULIAN_EPOCH, SECOND, UNIX_EPOCH, join_days, split_days};
use super::input::{self, DateTimeInput};
use super::zone::UTC;
use super::{
    Date, Interval, Time, TimeTz, TimeZone, append_integer_key, exact_bytes, input_out_of_range, out_of_range, output,
    precision,
};
use crate::Result;
use crate::datetime::{NO_MODIFIER, Settings};
use crate::output::Sink;
use std::cmp::Ordering;
use std::ops::Range;

/// The microseconds of finite timestamps.
const FINITE: Range<i64> = JULIAN_EPOCH * DAY..106_751_983 * DAY;

/// A date and a time of day, without a zone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Timestamp(pub(crate) i64);

/// An instant, which is displayed in the session's time zone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TimestampTz(pub(crate) i64);

/// Implements the methods that do not involve a zone. `$suffix` follows the precision in the type's SQL name.
macro_rules! timestamp_methods {
    ($name:ident, $suffix:literal) => {
        impl $name {
            /// `infinity`
            pub const INFINITY: Self = Self(i64::MAX);
            /// `-infinity`
            pub const NEG_INFINITY: Self = Self(i64::MIN);

            /// Returns the finite timestamp that is `micros` after 2000-01-01 00:00:00.
            ///
            /// # Errors
            /// 22008 if it is out of range.
            #[inline]
            pub fn from_micros(micros: i64) -> Result<Self> {
                if FINITE.contains(&micros) { Ok(Self(micros)) } else { Err(out_of_range("timestamp")) }
            }

            /// Returns the microseconds since 2000-01-01 00:00:00. The infinities are the least and the greatest `i64`.
            #[inline]
            pub fn micros(self) -> i64 {
                self.0
            }

            /// Returns the finite timestamp that is `micros` after 1970-01-01 00:00:00.
            ///
            /// # Errors
            /// 22008 if it is out of range.
            #[inline]
            pub fn try_from_unix_micros(micros: i64) -> Result<Self> {
                Self::from_micros(micros.saturating_add(UNIX_EPOCH * DAY))
            }

            /// Returns the microseconds since 1970-01-01 00:00:00. Returns `None` if the timestamp is infinite, or
            /// after 294247-01-10, where the result overflows.
            #[inline]
            pub fn to_unix_micros(self) -> Option<i64> {
                self.0.checked_sub(UNIX_EPOCH * DAY).filter(|_| self.is_finite())
            }

            /// Returns false for `infinity` and `-infinity`.
            #[inline]
            pub fn is_finite(self) -> bool {
                self != Self::INFINITY && self != Self::NEG_INFINITY
            }

            /// Reads the binary format.
            ///
            /// # Errors
            /// 22P03 for a wrong length, 22008 for a value out of range.
            pub fn decode(bytes: &[u8]) -> Result<Self> {
                let value = Self(i64::from_be_bytes(exact_bytes(bytes)?));
                if value.is_finite() { Self::from_micros(value.0) } else { Ok(value) }
            }

            /// Writes the binary format.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.0.to_be_bytes());
            }

            /// Compares in SQL order.
            pub fn compare(&self, other: &Self) -> Ordering {
                self.cmp(other)
            }

            /// Appends the comparison key.
            pub fn append_key(&self, out: &mut Vec<u8>) {
                append_integer_key(self.0, out);
            }

            /// Encodes the precision argument as a type modifier.
            ///
            /// # Errors
            /// 22023 unless there is one argument that is not negative.
            pub fn modifier(arguments: &[i32]) -> Result<i32> {
                precision::modifier(arguments, "TIMESTAMP", $suffix)
            }

            /// Rounds to the precision `modifier`.
            ///
            /// # Errors
            /// 22023 for an invalid precision.
            pub fn with_modifier(&self, modifier: i32) -> Result<Self> {
                if modifier == NO_MODIFIER || !self.is_finite() {
                    return Ok(*self);
                }
                precision::round(self.0, modifier, "timestamp").map(Self)
            }
        }
    };
}

timestamp_methods!(Timestamp, "");
timestamp_methods!(TimestampTz, " WITH TIME ZONE");

impl Timestamp {
    /// Parses the text format. A zone is validated and ignored.
    ///
    /// # Errors
    /// 22007 for invalid syntax, 22008 or 22009 for a value out of range, 22023 for an unknown zone.
    pub fn parse(text: &str, settings: &Settings) -> Result<Timestamp> {
        match input::parse_date_time(text, settings).map_err(|error| error.report("timestamp", text))? {
            DateTimeInput::Infinity => Ok(Timestamp::INFINITY),
            DateTimeInput::NegativeInfinity => Ok(Timestamp::NEG_INFINITY),
            DateTimeInput::Finite { days, time, .. } => TimestampTz::from_local(days, time, |_| 0)
                .map(TimestampTz::without_zone)
                .map_err(|_| input_out_of_range("timestamp", text)),
        }
    }

    /// Writes the text format.
    pub fn write(&self, settings: &Settings, out: &mut impl Sink) {
        if self.is_finite() {
            output::write_timestamp(self.0, None, settings.date_style, out);
        } else {
            output::write_infinity(self.0 < 0, out);
        }
    }

    /// Writes the ISO 8601 form that `to_json` uses, without quotes.
    pub fn write_json(&self, _settings: &Settings, out: &mut String) {
        if self.is_finite() {
            output::write_json_timestamp(self.0, None, out);
        } else {
            output::write_infinity(self.0 < 0, out);
        }
    }

    /// Returns the instant at which clocks in UTC show this timestamp.
    pub fn assume_utc(self) -> TimestampTz {
        TimestampTz(self.0)
    }

    /// Returns the instant at which clocks in `zone` show this timestamp.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn to_timestamptz(self, zone: &TimeZone) -> Result<TimestampTz> {
        self.at_offset(zone.offset_for_local(self.0))
    }

    /// Returns the instant at which clocks with the given offset show this timestamp.
    pub fn at_offset(self, offset: i32) -> Result<TimestampTz> {
        self.assume_utc().add_micros(-i64::from(offset) * SECOND)
    }

    /// Adds an interval: first its months, then its days, then its time.
    ///
    /// # Errors
    /// 22008 if a step is out of range.
    pub fn checked_add(self, interval: Interval) -> Result<Timestamp> {
        self.assume_utc().checked_add(interval, &UTC).map(TimestampTz::without_zone)
    }
}

impl TimestampTz {
    /// Returns the finite instant that is closest to `micros` after 1970-01-01 00:00:00 UTC.
    #[inline]
    pub fn from_unix_micros(micros: i64) -> TimestampTz {
        TimestampTz(micros.saturating_add(UNIX_EPOCH * DAY).max(FINITE.start))
    }

    /// Returns the instant of a local day number and time of day. `offset` receives the local time in microseconds.
    pub fn from_local(days: i64, time: i64, offset: impl FnOnce(i64) -> i32) -> Result<TimestampTz> {
        let instant = join_days(days, time).and_then(|local| local.checked_sub(i64::from(offset(local)) * SECOND));
        TimestampTz::from_micros(instant.ok_or_else(|| out_of_range("timestamp"))?)
    }

    /// Parses the text format. The default zone is the session's.
    ///
    /// # Errors
    /// 22007 for invalid syntax, 22008 or 22009 for a value out of range, 22023 for an unknown zone.
    pub fn parse(text: &str, settings: &Settings) -> Result<TimestampTz> {
        let parsed = input::parse_date_time(text, settings);
        match parsed.map_err(|error| error.report("timestamp with time zone", text))? {
            DateTimeInput::Infinity => Ok(TimestampTz::INFINITY),
            DateTimeInput::NegativeInfinity => Ok(TimestampTz::NEG_INFINITY),
            DateTimeInput::Finite { days, time, zone } => TimestampTz::from_local(days, time, |local| match &zone {
                Some(zone) => zone.offset_for_local(local),
                None => settings.zone.offset_for_local(local),
            })
            .map_err(|_| input_out_of_range("timestamp", text)),
        }
    }

    /// Writes the text format, in the session's time zone.
    pub fn write(&self, settings: &Settings, out: &mut impl Sink) {
        if self.is_finite() {
            output::write_timestamp(self.0, Some(&settings.zone), settings.date_style, out);
        } else {
            output::write_infinity(self.0 < 0, out);
        }
    }

    /// Writes the ISO 8601 form that `to_json` uses, in the session's time zone and without quotes.
    pub fn write_json(&self, settings: &Settings, out: &mut String) {
        self.write_json_at_offset(settings.zone.offset_at(self.0), out);
    }

    /// Writes the form of [`TimestampTz::write_json`] with the given offset, in seconds east of Greenwich.
    pub fn write_json_at_offset(&self, offset: i32, out: &mut String) {
        if self.is_finite() {
            output::write_json_timestamp(self.0.saturating_add(i64::from(offset) * SECOND), Some(offset), out);
        } else {
            output::write_infinity(self.0 < 0, out);
        }
    }

    /// Returns the timestamp that clocks in UTC show at this instant.
    #[inline]
    pub fn without_zone(self) -> Timestamp {
        Timestamp(self.0)
    }

    /// Returns the timestamp that clocks in `zone` show at this instant.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn to_timestamp(self, zone: &TimeZone) -> Result<Timestamp> {
        self.at_offset(zone.offset_at(self.0))
    }

    /// Returns the timestamp that clocks with the given offset show at this instant.
    pub fn at_offset(self, offset: i32) -> Result<Timestamp> {
        self.add_micros(i64::from(offset) * SECOND).map(TimestampTz::without_zone)
    }

    /// Returns the date in `zone` at this instant.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn to_date(self, zone: &TimeZone) -> Result<Date> {
        match self {
            TimestampTz::INFINITY => Ok(Date::INFINITY),
            TimestampTz::NEG_INFINITY => Ok(Date::NEG_INFINITY),
            _ => Date::from_days(self.local_days_and_time(zone).0),
        }
    }

    /// Returns the time of day in `zone` at this instant, or `None` if the instant is infinite.
    pub fn to_timetz(self, zone: &TimeZone) -> Option<TimeTz> {
        let in_utc = TimeTz { time: Time::wrapping_from_micros(self.0), offset: 0 };
        self.is_finite().then(|| in_utc.with_offset(zone.offset_at(self.0)))
    }

    /// Returns the day number and the time of day in `zone` of a finite instant.
    pub fn local_days_and_time(self, zone: &TimeZone) -> (i64, i64) {
        split_days(zone.to_local(self.0))
    }

    /// Adds an interval: first its months, then its days, then its time. Months and days keep the time of day in
    /// `zone`.
    ///
    /// # Errors
    /// 22008 if a step is out of range.
    pub fn checked_add(self, interval: Interval, zone: &TimeZone) -> Result<TimestampTz> {
        let mut result = self;
        if self.is_finite() && interval.months != 0 {
            let (days, time) = result.local_days_and_time(zone);
            let days = CivilDate::from_days(days).add_months(interval.months.into()).to_days();
            result = TimestampTz::from_local(days, time, |local| zone.offset_for_local(local))?;
        }
        if self.is_finite() && interval.days != 0 {
            let (days, time) = result.local_days_and_time(zone);
            let days = days + i64::from(interval.days);
            result = TimestampTz::from_local(days, time, |local| zone.offset_for_local(local))?;
        }
        result.add_micros(interval.micros)
    }

    /// Adds microseconds. An infinite instant stays unchanged.
    pub fn add_micros(self, micros: i64) -> Result<TimestampTz> {
        if self.is_finite() { TimestampTz::from_micros(self.0.saturating_add(micros)) } else { Ok(self) }
    }
}
