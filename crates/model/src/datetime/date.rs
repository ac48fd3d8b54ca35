//! The type `date`.
//!
//! Invariant: a date is infinite, or lies between 4714-11-24 BC and 5874897-12-31.

use super::calendar::{CivilDate, DAY, JULIAN_EPOCH, UNIX_EPOCH, join_days};
use super::input::{self, DateTimeInput};
use super::style::DateStyle;
use super::{
    TimeZone, Timestamp, TimestampTz, append_integer_key, exact_bytes, input_out_of_range, out_of_range, output,
};
use crate::datetime::Settings;
use crate::output::Sink;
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

    /// Returns the date on which the transaction started, in the session's time zone.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn today(settings: &Settings) -> Result<Date> {
        settings.now.to_date(&settings.zone)
    }

    /// Returns false for `infinity` and `-infinity`.
    pub fn is_finite(self) -> bool {
        self != Date::INFINITY && self != Date::NEG_INFINITY
    }

    /// Parses the text format.
    ///
    /// # Errors
    /// 22007 for invalid syntax, 22008 or 22009 for a value out of range, 22023 for an unknown zone.
    pub fn parse(text: &str, settings: &Settings) -> Result<Date> {
        match input::parse_date_time(text, settings).map_err(|error| error.report("date", text))? {
            DateTimeInput::Infinity => Ok(Date::INFINITY),
            DateTimeInput::NegativeInfinity => Ok(Date::NEG_INFINITY),
            DateTimeInput::Finite { days, .. } => Date::from_days(days).map_err(|_| input_out_of_range("date", text)),
        }
    }

    /// Writes the text format.
    pub fn write(&self, settings: &Settings, out: &mut impl Sink) {
        self.write_in_style(settings.date_style, out);
    }

    /// Writes the ISO 8601 form that `to_json` uses, without quotes.
    pub fn write_json(&self, _settings: &Settings, out: &mut String) {
        self.write_in_style(DateStyle::default(), out);
    }

    fn write_in_style(self, style: DateStyle, out: &mut impl Sink) {
        if self.is_finite() {
            output::write_date(CivilDate::from_days(self.0.into()), style, out);
        } else {
            output::write_infinity(self.0 < 0, out);
        }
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

    /// Compares the start of this date with a timestamp. The date may lie beyond the range of timestamps.
    pub fn compare_timestamp(&self, other: &Timestamp) -> Ordering {
        match self.to_timestamp() {
            Ok(timestamp) => timestamp.cmp(other),
            Err(_) if *other == Timestamp::INFINITY => Ordering::Less,
            Err(_) => (i128::from(self.0) * i128::from(DAY)).cmp(&i128::from(other.micros())),
        }
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_integer_key(self.0.into(), out);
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

    /// Returns the error for a date that has no timestamp.
    pub fn beyond_timestamps() -> Error {
        Error::new(ErrorKind::DatetimeOverflow, "date out of range for timestamp")
    }
}
