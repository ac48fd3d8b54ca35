//! The type `date`.
//!
//! Invariant: a date is infinite, or lies between 4714-11-24 BC and 5874897-12-31.

use super::calendar::{JULIAN_EPOCH, UNIX_EPOCH};
use super::{exact_bytes, out_of_range};
use crate::compare::append_integer_key;
use crate::{Error, ErrorKind, Result};
use std::cmp::Ordering;

/// The day after the last finite date.
const END_DAY: i64 = 2_145_031_949;

/// A calendar date.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Date(pub(crate) i32);

impl Date {
    /// `infinity`
    pub const INFINITY: Date = Date(i32::MAX);
    /// `-infinity`
    pub const NEG_INFINITY: Date = Date(i32::MIN);

    /// Returns the finite date that is `days` after 2000-01-01.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn from_days(days: i64) -> Result<Date> {
        if (JULIAN_EPOCH..END_DAY).contains(&days) { Ok(Date(days as i32)) } else { Err(out_of_range("date")) }
    }

    /// Returns the days since 2000-01-01. The infinities are the least and the greatest `i32`.
    pub fn days(self) -> i32 {
        self.0
    }

    /// Returns the finite date that is `days` after 1970-01-01.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn from_unix_days(days: i32) -> Result<Date> {
        Date::from_days(i64::from(days) + UNIX_EPOCH)
    }

    /// Returns the days since 1970-01-01, or `None` if the date is infinite.
    pub fn to_unix_days(self) -> Option<i32> {
        self.is_finite().then(|| self.0 - UNIX_EPOCH as i32)
    }

    /// Returns false for `infinity` and `-infinity`.
    pub fn is_finite(self) -> bool {
        self != Date::INFINITY && self != Date::NEG_INFINITY
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03 for a wrong length, 22008 for a value out of range.
    pub fn decode(bytes: &[u8]) -> Result<Date> {
        let date = Date(i32::from_be_bytes(exact_bytes(bytes)?));
        if date.is_finite() { Date::from_days(date.0.into()) } else { Ok(date) }
    }

    /// Writes the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_be_bytes());
    }

    /// Compares in SQL order.
    pub fn compare(&self, other: &Date) -> Ordering {
        self.cmp(other)
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_integer_key(self.0.into(), out);
    }

    /// Returns the error for a date that has no timestamp.
    pub fn beyond_timestamps() -> Error {
        Error::new(ErrorKind::DatetimeOverflow, "date out of range for timestamp")
    }
}
