//! Prints dates, times, timestamps and intervals with the settings of a session.

use std::fmt;

use super::calendar::{CivilDate, SECOND};
use super::interval::Interval;
use super::style::DateStyle;
use super::timestamp::{Timestamp, TimestampTz};
use super::{Date, IntervalStyle, Settings, Time, TimeTz, interval_output, output};
use crate::output::Sink;

impl Date {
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
}

impl Time {
    /// Writes the text format, which is the same in all date styles.
    pub fn write(&self, _settings: &Settings, out: &mut impl Sink) {
        output::write_time(self.0, out);
    }
}

impl TimeTz {
    /// Writes the text format, which is the same in all date styles.
    pub fn write(&self, _settings: &Settings, out: &mut impl Sink) {
        output::write_time(self.time.0, out);
        output::write_offset(self.offset, false, out);
    }
}

impl Timestamp {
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
}

impl TimestampTz {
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
}

impl Interval {
    /// Writes the text format.
    pub fn write(&self, settings: &Settings, out: &mut impl Sink) {
        interval_output::write(*self, settings.interval_style, out);
    }
}

/// Writes the canonical text, which has the style `postgres`.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        interval_output::write(*self, IntervalStyle::Postgres, &mut text);
        f.write_str(&text)
    }
}
