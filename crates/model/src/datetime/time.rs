//! The types `time` and `time with time zone`.
//!
//! Invariant: a time lies between 00:00:00 and 24:00:00, inclusive.

use super::calendar::{DAY, MAX_OFFSET_HOURS, SECOND};
use super::{exact_bytes, out_of_range, precision};
use crate::compare::append_integer_key;
use crate::{Error, ErrorKind, Result};
use std::cmp::Ordering;

/// A time of day.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Time(pub(crate) i64);

impl Time {
    /// Returns the time that is `micros` after midnight.
    ///
    /// # Errors
    /// 22008 if it is negative or after 24:00:00.
    pub fn from_micros(micros: i64) -> Result<Time> {
        if (0..=DAY).contains(&micros) { Ok(Time(micros)) } else { Err(out_of_range("time")) }
    }

    /// Returns the time of day that remains after removing whole days from `micros`.
    pub fn wrapping_from_micros(micros: i64) -> Time {
        Time(micros.rem_euclid(DAY))
    }

    /// Returns the microseconds since midnight.
    pub fn micros(self) -> i64 {
        self.0
    }

    /// Adds microseconds, wrapping around at midnight.
    pub fn wrapping_add(self, micros: i64) -> Time {
        Time::wrapping_from_micros(self.0 + micros % DAY)
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03 for a wrong length, 22008 for a value out of range.
    pub fn decode(bytes: &[u8]) -> Result<Time> {
        Time::from_micros(i64::from_be_bytes(exact_bytes(bytes)?))
    }

    /// Writes the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_be_bytes());
    }

    /// Compares in SQL order.
    pub fn compare(&self, other: &Time) -> Ordering {
        self.cmp(other)
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_integer_key(self.0, out);
    }

    /// Encodes the argument of `time(p)` as a type modifier.
    ///
    /// # Errors
    /// 22023 unless there is one argument that is not negative.
    pub fn modifier(arguments: &[i32]) -> Result<i32> {
        precision::modifier(arguments, "TIME", "")
    }

    /// Rounds to the precision `modifier`. A modifier that is not a valid precision changes nothing.
    ///
    /// # Errors
    /// None. The signature matches that of the other types.
    pub fn with_modifier(&self, modifier: i32) -> Result<Time> {
        let is_precision = (0..=precision::MAX_PRECISION).contains(&modifier);
        if is_precision { precision::round(self.0, modifier, "time").map(Time) } else { Ok(*self) }
    }
}

/// A time of day with a zone offset.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct TimeTz {
    /// The local time.
    pub time: Time,
    /// The offset in seconds east of Greenwich.
    pub offset: i32,
}

impl TimeTz {
    /// Returns the microseconds since midnight UTC. The result is not reduced to one day.
    pub fn utc_micros(self) -> i64 {
        self.time.0 - i64::from(self.offset) * SECOND
    }

    /// Returns the same moment as a local time at another offset.
    pub fn with_offset(self, offset: i32) -> TimeTz {
        TimeTz { time: Time::wrapping_from_micros(self.utc_micros() + i64::from(offset) * SECOND), offset }
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03 for a wrong length, 22008 or 22009 for a value out of range.
    pub fn decode(bytes: &[u8]) -> Result<TimeTz> {
        let bytes: [u8; 12] = exact_bytes(bytes)?;
        let time = Time::decode(&bytes[..8])?;
        let west = i32::from_be_bytes(exact_bytes(&bytes[8..])?);
        if i64::from(west).abs() / 3600 > MAX_OFFSET_HOURS {
            return Err(Error::new(ErrorKind::InvalidZoneOffset, "time zone displacement out of range"));
        }
        Ok(TimeTz { time, offset: -west })
    }

    /// Writes the binary format, in which the offset counts west of Greenwich.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.time.encode(out);
        out.extend_from_slice(&self.offset.saturating_neg().to_be_bytes());
    }

    /// Compares in SQL order: by the time in UTC, and then from east to west.
    pub fn compare(&self, other: &TimeTz) -> Ordering {
        self.utc_micros().cmp(&other.utc_micros()).then(other.offset.cmp(&self.offset))
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_integer_key(self.utc_micros(), out);
        append_integer_key(-i64::from(self.offset), out);
    }

    /// Encodes the argument of `time(p) with time zone` as a type modifier.
    ///
    /// # Errors
    /// 22023 unless there is one argument that is not negative.
    pub fn modifier(arguments: &[i32]) -> Result<i32> {
        precision::modifier(arguments, "TIME", " WITH TIME ZONE")
    }

    /// Rounds the time as [`Time::with_modifier`] does.
    ///
    /// # Errors
    /// None. The signature matches that of the other types.
    pub fn with_modifier(&self, modifier: i32) -> Result<TimeTz> {
        Ok(TimeTz { time: self.time.with_modifier(modifier)?, offset: self.offset })
    }
}
