//! The types `timestamp` and `timestamp with time zone`.
//!
//! Invariant: a timestamp is infinite, or lies between 4714-11-24 BC and the end of the year 294276. As in PostgreSQL,
//! rounding can also produce the first moment of the year 294277.

use super::calendar::{CivilDate, DAY, JULIAN_EPOCH, SECOND, UNIX_EPOCH, join_days, split_days};
use super::zone::UTC;
use super::{Date, Interval, Time, TimeTz, TimeZone, exact_bytes, out_of_range, precision};
use crate::Result;
use crate::compare::append_integer_key;
use crate::datetime::NO_MODIFIER;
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

    /// Returns 1 for `infinity`, -1 for `-infinity`, and otherwise 0.
    pub fn infinite_sign(self) -> i64 {
        if self.is_finite() { 0 } else { self.0.signum() }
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
        if !interval.is_finite() {
            return match (self.infinite_sign() + interval.infinite_sign()).cmp(&0) {
                Ordering::Greater => Ok(TimestampTz::INFINITY),
                Ordering::Less => Ok(TimestampTz::NEG_INFINITY),
                Ordering::Equal => Err(out_of_range("timestamp")),
            };
        }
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

impl Date {
    /// Compares the start of this date with a timestamp. The date may lie beyond the range of timestamps.
    pub fn compare_timestamp(&self, other: &Timestamp) -> Ordering {
        match self.to_timestamp() {
            Ok(timestamp) => timestamp.cmp(other),
            Err(_) if *other == Timestamp::INFINITY => Ordering::Less,
            Err(_) => (i128::from(self.0) * i128::from(DAY)).cmp(&i128::from(other.micros())),
        }
    }

    /// Returns midnight at the start of this date.
    ///
    /// # Errors
    /// 22008 if the date is beyond the range of timestamps.
    pub fn to_timestamp(self) -> Result<Timestamp> {
        match self {
            Date::INFINITY => Ok(Timestamp::INFINITY),
            Date::NEG_INFINITY => Ok(Timestamp::NEG_INFINITY),
            Date(days) => join_days(days.into(), 0)
                .and_then(|micros| Timestamp::from_micros(micros).ok())
                .ok_or_else(Date::beyond_timestamps),
        }
    }

    /// Returns the instant at which this date starts in `zone`.
    ///
    /// # Errors
    /// 22008 if the date is beyond the range of timestamps.
    pub fn to_timestamptz(self, zone: &TimeZone) -> Result<TimestampTz> {
        self.to_timestamp()?.to_timestamptz(zone).map_err(|_| Date::beyond_timestamps())
    }
}
