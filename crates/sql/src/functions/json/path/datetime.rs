//! The dates and times that `.datetime()` and the related methods produce in a JSON path.
//!
//! Invariant: only the functions whose names end in `_tz` depend on the time zone. As in PostgreSQL, `.time_tz()` of a
//! timestamp is an exception.

use super::state::{Context, Datetime, Flow, Item, Stop, failure};
use crate::functions::json::convert::scalar_text;
use crate::types::datetime::parse_with_template;
use crate::types::datetime::zone::UTC;
use crate::types::json::path::tree::DatetimeType;
use crate::types::{Datum, Settings, Time, TimeZone, TimestampTz};
use atoll_model::{Cause, Error, ErrorKind, Result};
use std::cmp::Ordering;

const DATE_TEMPLATE: &str = "yyyy-mm-dd";
/// What may precede the time if there is no template.
const DATE_PREFIXES: [&str; 3] = ["", "yyyy-mm-dd ", "yyyy-mm-dd\"T\""];
const TIME_TEMPLATES: [&str; 6] =
    ["HH24:MI:SS.USTZH:TZM", "HH24:MI:SS.USTZH", "HH24:MI:SSTZH:TZM", "HH24:MI:SSTZH", "HH24:MI:SS.US", "HH24:MI:SS"];

/// Evaluates `.datetime(template)`.
pub(super) fn parse(item: &Item, template: Option<&str>) -> Flow<Datetime> {
    let text = input(item, "datetime")?;
    let Some(template) = template else {
        let hint = "Use a datetime template argument to specify the input data format.";
        return read_iso(text).ok_or_else(|| Stop::Failed(unrecognized(text, "datetime").hint(hint)));
    };
    // An invalid separator is a mistake in the path, not in the data.
    let is_in_path = |error: &Error| error.cause() == Cause::InvalidSeparator;
    read(text, template).map_err(|error| if is_in_path(&error) { Stop::Aborted(error) } else { Stop::Failed(error) })
}

/// Evaluates a method such as `.time(precision)`.
pub(super) fn convert(
    context: &Context<'_>,
    item: &Item,
    target: DatetimeType,
    precision: Option<i64>,
) -> Flow<Datetime> {
    let method = target.name();
    let text = input(item, method)?;
    let precision = precision.map(i32::try_from).transpose().map_err(|_| {
        let message = format!("time precision of jsonpath item method .{method}() is out of range for type integer");
        failure(ErrorKind::InvalidJsonDatetime, message)
    })?;
    let mismatch = || Stop::Failed(unrecognized(text, method));
    let source = read_iso(text).ok_or_else(mismatch)?;
    let mut result = source.cast(target, context)?.ok_or_else(mismatch)?;
    if let Some(precision) = precision {
        let modifier = Time::modifier(&[precision])?;
        result.value = match result.value {
            Datum::Time(value) => Datum::Time(value.with_modifier(modifier)?),
            Datum::TimeTz(value) => Datum::TimeTz(value.with_modifier(modifier)?),
            Datum::Timestamp(value) => Datum::Timestamp(value.with_modifier(modifier)?),
            Datum::TimestampTz(value) => Datum::TimestampTz(value.with_modifier(modifier)?),
            other => other,
        };
    }
    Ok(result)
}

fn input<'i>(item: &'i Item, method: &str) -> Flow<&'i str> {
    item.as_str().ok_or_else(|| {
        let message = format!("jsonpath item method .{method}() can only be applied to a string");
        failure(ErrorKind::InvalidJsonDatetime, message)
    })
}

fn read(text: &str, template: &str) -> Result<Datetime> {
    parse_with_template(text, template).map(|(value, offset)| Datetime { value, offset })
}

fn read_iso(text: &str) -> Option<Datetime> {
    let with_time = DATE_PREFIXES.into_iter().flat_map(|date| TIME_TEMPLATES.map(|time| format!("{date}{time}")));
    std::iter::once(DATE_TEMPLATE.to_owned()).chain(with_time).find_map(|template| read(text, &template).ok())
}

fn unrecognized(text: &str, method: &str) -> Error {
    Error::new(ErrorKind::InvalidJsonDatetime, format!("{method} format is not recognized: \"{text}\""))
}

/// Rejects a conversion between two types that needs the time zone, unless `use_zone` is true.
fn check_zone_usage(use_zone: bool, from: &str, to: &str) -> Result<()> {
    if use_zone {
        return Ok(());
    }
    Err(Error::unsupported(format!("cannot convert value from {from} to {to} without time zone usage"))
        .hint("Use *_tz() function for time zone support."))
}

impl Datetime {
    /// Returns the result of `.type()`.
    pub(super) fn type_name(&self) -> &'static str {
        match self.value {
            Datum::Date(_) => "date",
            Datum::Time(_) => "time without time zone",
            Datum::TimeTz(_) => "time with time zone",
            Datum::Timestamp(_) => "timestamp without time zone",
            _ => "timestamp with time zone",
        }
    }

    /// Returns the string that represents the value in a result.
    pub(super) fn to_text(&self, settings: &Settings) -> String {
        let mut out = String::new();
        match (&self.value, self.offset) {
            (Datum::TimestampTz(timestamp), Some(offset)) => timestamp.write_json_at_offset(offset, &mut out),
            (Datum::TimeTz(time), Some(offset)) => {
                time.write(settings, &mut out);
                // Unlike the text format, this one shows the minutes of every offset.
                out.push_str(if offset % 3600 == 0 { ":00" } else { "" });
            }
            (value, _) => out = scalar_text(value, settings),
        }
        out
    }

    /// Converts the value, or returns `None` if it lacks the date or the time that `target` needs.
    fn cast(&self, target: DatetimeType, context: &Context<'_>) -> Result<Option<Datetime>> {
        use DatetimeType as To;
        let settings = context.environment.settings();
        let zone = |from: &str, to: &str| check_zone_usage(context.use_zone, from, to).map(|()| &settings.zone);
        let time_of = |instant: TimestampTz, zone: &TimeZone| Datum::from(instant.to_timetz(zone).map(|own| own.time));
        let value: Datum = match (&self.value, target) {
            (Datum::Date(_), To::Date)
            | (Datum::Time(_), To::Time)
            | (Datum::TimeTz(_), To::TimeTz)
            | (Datum::Timestamp(_), To::Timestamp)
            | (Datum::TimestampTz(_), To::TimestampTz) => return Ok(Some(self.clone())),
            (Datum::Date(date), To::Timestamp) => date.to_timestamp()?.into(),
            (Datum::Date(date), To::TimestampTz) => date.to_timestamptz(zone("date", "timestamptz")?)?.into(),
            (Datum::Time(time), To::TimeTz) => zone("time", "timetz").map(|_| time.to_timetz(settings))?.into(),
            (Datum::TimeTz(zoned), To::Time) => zone("timetz", "time").map(|_| zoned.time)?.into(),
            (Datum::Timestamp(local), To::Date) => local.assume_utc().to_date(&UTC)?.into(),
            (Datum::Timestamp(local), To::Time) => time_of(local.assume_utc(), &UTC),
            (Datum::Timestamp(local), To::TimestampTz) => {
                local.to_timestamptz(zone("timestamp", "timestamptz")?)?.into()
            }
            (Datum::TimestampTz(instant), To::Date) => instant.to_date(zone("timestamptz", "date")?)?.into(),
            (Datum::TimestampTz(instant), To::Time) => time_of(*instant, zone("timestamptz", "time")?),
            (Datum::TimestampTz(instant), To::TimeTz) => instant.to_timetz(&settings.zone).into(),
            (Datum::TimestampTz(instant), To::Timestamp) => {
                instant.to_timestamp(zone("timestamptz", "timestamp")?)?.into()
            }
            _ => return Ok(None),
        };
        let offset = match &value {
            Datum::TimeTz(zoned) => Some(zoned.offset),
            Datum::TimestampTz(instant) => Some(settings.zone.offset_at(instant.micros())),
            _ => None,
        };
        Ok(Some(Datetime { value, offset }))
    }

    /// Compares two values, or returns `None` if only one of them has a date.
    ///
    /// # Errors
    /// 0A000 if only one of them has a time zone and `use_zone` is false.
    pub(super) fn compare(&self, other: &Datetime, use_zone: bool, settings: &Settings) -> Result<Option<Ordering>> {
        let require_zone = |from: &str, to: &str| check_zone_usage(use_zone, from, to);
        let order = match (&self.value, &other.value) {
            (Datum::Date(a), Datum::Date(b)) => a.compare(b),
            (Datum::Time(a), Datum::Time(b)) => a.compare(b),
            (Datum::TimeTz(a), Datum::TimeTz(b)) => a.compare(b),
            (Datum::Timestamp(a), Datum::Timestamp(b)) => a.compare(b),
            (Datum::TimestampTz(a), Datum::TimestampTz(b)) => a.compare(b),
            (Datum::Date(a), Datum::Timestamp(b)) => a.compare_timestamp(b),
            (Datum::Date(a), Datum::TimestampTz(b)) => {
                require_zone("date", "timestamptz")?;
                compare_converted(a.to_timestamptz(&settings.zone), a.days() > 0, b)
            }
            (Datum::Timestamp(a), Datum::TimestampTz(b)) => {
                require_zone("timestamp", "timestamptz")?;
                compare_converted(a.to_timestamptz(&settings.zone), a.micros() > 0, b)
            }
            (Datum::Time(a), Datum::TimeTz(b)) => {
                require_zone("time", "timetz")?;
                a.to_timetz(settings).compare(b)
            }
            (Datum::Timestamp(_), Datum::Date(_))
            | (Datum::TimestampTz(_), Datum::Date(_) | Datum::Timestamp(_))
            | (Datum::TimeTz(_), Datum::Time(_)) => {
                return Ok(other.compare(self, use_zone, settings)?.map(Ordering::reverse));
            }
            _ => return Ok(None),
        };
        Ok(Some(order))
    }
}

/// A value that is out of range for the conversion is after all timestamps if `is_late`, and otherwise before them.
fn compare_converted(converted: Result<TimestampTz>, is_late: bool, other: &TimestampTz) -> Ordering {
    match converted {
        Ok(timestamp) => timestamp.compare(other),
        Err(_) if is_late => Ordering::Greater,
        Err(_) => Ordering::Less,
    }
}
