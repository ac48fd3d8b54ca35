//! The session state that affects how values are read, printed and converted.

use super::calendar::{DAY, split_days};
use super::date::Date;
use super::time::{Time, TimeTz};
use super::{DateStyle, IntervalStyle, TimeZone, TimestampTz};
use crate::Result;

/// The text that the type `xml` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XmlInput {
    /// Well-formed content.
    Content,
    /// A well-formed document.
    Document,
    /// Any text. This is for existing values, which an earlier release may have accepted under laxer rules.
    Unchecked,
}

/// The settings and the transaction time of a session. The defaults are PostgreSQL's, with the time zone UTC.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `TimeZone`
    pub zone: TimeZone,
    /// `DateStyle`
    pub date_style: DateStyle,
    /// `IntervalStyle`
    pub interval_style: IntervalStyle,
    /// `extra_float_digits`
    pub extra_float_digits: i32,
    /// True if `bytea_output` is `escape`.
    pub escape_bytea: bool,
    /// `xmloption`
    pub xml_input: XmlInput,
    /// True for the text in which tables store values. It stays valid when ALTER TYPE renames a label or adds a field.
    pub stored_form: bool,
    /// True for parameters and loaded data. They may use spellings that PostgreSQL rejects, such as `Mar. 4, 2020`,
    /// `23:59:60.5` and `1 day 1 day`, and half a microsecond rounds away from zero. Stored keys and the events in
    /// Kafka topics depend on these rules.
    pub lenient: bool,
    /// The start of the transaction, which `now()` returns and inputs such as `'today'` use. If it is infinite,
    /// such input is rejected.
    pub now: TimestampTz,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            zone: TimeZone::default(),
            date_style: DateStyle::default(),
            interval_style: IntervalStyle::default(),
            extra_float_digits: 1,
            escape_bytea: false,
            xml_input: XmlInput::Content,
            stored_form: false,
            lenient: false,
            now: TimestampTz::from_unix_micros(0),
        }
    }
}

impl Date {
    /// Returns the date on which the transaction started, in the session's time zone.
    ///
    /// # Errors
    /// 22008 if it is out of range.
    pub fn today(settings: &Settings) -> Result<Date> {
        settings.now.to_date(&settings.zone)
    }
}

impl Time {
    /// Attaches the offset that the session's zone has at this time on the current date.
    pub fn to_timetz(self, settings: &Settings) -> TimeTz {
        let (today, _) = split_days(settings.zone.to_local(settings.now.micros()));
        let offset = settings.zone.offset_for_local(today.saturating_mul(DAY).saturating_add(self.0));
        TimeTz { time: self, offset }
    }
}
