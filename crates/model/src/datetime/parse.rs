//! Parses dates, times, timestamps, intervals and time zones with the settings of a session.

use super::calendar::SECOND;
use super::input::{DateTimeInput, Unit};
use super::interval::{MINUTE_FIELD, SECOND_FIELD, field_mask, qualifier};
use super::timestamp::{Timestamp, TimestampTz};
use super::zone::TimeZone;
use super::{
    Date, Interval, NO_MODIFIER, Settings, Time, TimeTz, input, input_out_of_range, invalid_setting, is_space, output,
    strip_prefix_ignore_case,
};
use crate::{Error, ErrorKind, Result};

impl Date {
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
}

impl Time {
    /// Parses the text format. A zone is validated and ignored.
    ///
    /// # Errors
    /// 22007 for invalid syntax, 22008 or 22009 for a value out of range, 22023 for an unknown zone.
    pub fn parse(text: &str, settings: &Settings) -> Result<Time> {
        if let Some((micros, [])) = input::iso::time_of_day(text.as_bytes()) {
            return Ok(Time(micros));
        }
        let (micros, _) = input::parse_time(text, settings).map_err(|error| error.report("time", text))?;
        Time::from_micros(micros)
    }
}

impl TimeTz {
    /// Parses the text format. The default zone is the session's.
    ///
    /// # Errors
    /// 22007 for invalid syntax, 22008 or 22009 for a value out of range, 22023 for an unknown zone.
    pub fn parse(text: &str, settings: &Settings) -> Result<TimeTz> {
        let (micros, offset) =
            input::parse_time(text, settings).map_err(|error| error.report("time with time zone", text))?;
        Ok(TimeTz { time: Time::from_micros(micros)?, offset })
    }
}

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
}

impl TimestampTz {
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
}

impl Interval {
    /// Parses the text format and applies `modifier`, whose fields also determine the meaning of unlabeled numbers.
    ///
    /// # Errors
    /// 22007 for invalid syntax, 22015 or 22008 for a value out of range.
    pub fn parse(text: &str, modifier: i32, settings: &Settings) -> Result<Interval> {
        let fields = field_mask(modifier);
        let options = input::IntervalOptions {
            default_unit: qualifier(fields).map_or(Unit::Second, |(_, unit)| unit),
            minutes_first: fields == MINUTE_FIELD | SECOND_FIELD,
            style: settings.interval_style,
            lenient: settings.lenient,
        };
        input::parse_interval(text, options)?.with_modifier(modifier)
    }
}

impl TimeZone {
    /// Parses a value of `SET TimeZone`: an IANA name in any case, a POSIX specification, a number of hours east of
    /// Greenwich, or `INTERVAL '…'`.
    ///
    /// # Errors
    /// 22023 for an unknown zone or an invalid offset, and the errors of [`Interval::parse`].
    pub fn parse_setting(text: &str) -> Result<TimeZone> {
        let invalid = || invalid_setting("TimeZone", text);
        let from_offset = |seconds: i64| {
            TimeZone::from_offset(seconds).ok_or_else(|| invalid().detail("UTC timezone offset is out of range."))
        };
        if let Some(quoted) = strip_prefix_ignore_case(text, "interval") {
            let literal =
                quoted.trim_start_matches(is_space).strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
            let interval = Interval::parse(literal.ok_or_else(invalid)?, NO_MODIFIER, &Settings::default())?;
            if interval.months != 0 || interval.days != 0 {
                let field = if interval.months != 0 { "months" } else { "days" };
                return Err(invalid().detail(format!("Cannot specify {field} in time zone interval.")));
            }
            return from_offset(interval.micros / SECOND);
        }
        if let Some(hours) = text.trim_start_matches(is_space).parse::<f64>().ok().filter(|hours| !hours.is_nan()) {
            return from_offset((hours * 3600.0) as i64);
        }
        let zone = TimeZone::lookup(text).ok_or_else(invalid)?;
        if zone.offset_at(0) % 60 != 0 {
            let message = format!("time zone \"{text}\" appears to use leap seconds");
            return Err(Error::new(ErrorKind::InvalidParameterValue, message)
                .detail("PostgreSQL does not support leap seconds."));
        }
        Ok(zone)
    }

    /// Returns the zone with a fixed offset, whose name is a POSIX specification such as `<+05:30>-05:30`.
    pub(super) fn from_offset(seconds: i64) -> Option<TimeZone> {
        let mut east = String::new();
        output::write_offset(i32::try_from(seconds).ok()?, false, &mut east);
        TimeZone::lookup(&format!("<{east}>{}{}", if seconds < 0 { '+' } else { '-' }, &east[1..]))
    }
}
