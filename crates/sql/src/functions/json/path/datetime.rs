//! The dates and times that `.datetime()` produces in a JSON path.
//!
//! Invariant: only the functions whose names end in `_tz` compare values in a way that depends on the time zone.

use super::state::{Datetime, Flow, Item, Stop, failure};
use crate::functions::json::convert::scalar_text;
use crate::types::datetime::parse_with_template;
use crate::types::{Datum, Settings, TimestampTz};
use atoll_model::{Cause, Error, ErrorKind, Result};
use std::cmp::Ordering;

const DATE_TEMPLATE: &str = "yyyy-mm-dd";
/// What may precede the time if there is no template.
const DATE_PREFIXES: [&str; 3] = ["", "yyyy-mm-dd ", "yyyy-mm-dd\"T\""];
const TIME_TEMPLATES: [&str; 6] =
    ["HH24:MI:SS.USTZH:TZM", "HH24:MI:SS.USTZH", "HH24:MI:SSTZH:TZM", "HH24:MI:SSTZH", "HH24:MI:SS.US", "HH24:MI:SS"];

/// Evaluates `.datetime(template)`.
pub(super) fn parse(item: &Item, template: Option<&str>) -> Flow<Datetime> {
    let text = item.as_str().ok_or_else(|| {
        failure(ErrorKind::InvalidJsonDatetime, "jsonpath item method .datetime() can only be applied to a string")
    })?;
    let read = |template: &str| parse_with_template(text, template).map(|(value, offset)| Datetime { value, offset });
    if let Some(template) = template {
        // An invalid separator is a mistake in the path, not in the data.
        let is_in_path = |error: &Error| error.cause() == Cause::InvalidSeparator;
        return read(template)
            .map_err(|error| if is_in_path(&error) { Stop::Aborted(error) } else { Stop::Failed(error) });
    }
    let with_time = DATE_PREFIXES.into_iter().flat_map(|date| TIME_TEMPLATES.map(|time| format!("{date}{time}")));
    let mut templates = std::iter::once(DATE_TEMPLATE.to_owned()).chain(with_time);
    templates.find_map(|template| read(&template).ok()).ok_or_else(|| {
        let error =
            Error::new(ErrorKind::InvalidJsonDatetime, format!("datetime format is not recognized: \"{text}\""));
        Stop::Failed(error.hint("Use a datetime template argument to specify the input data format."))
    })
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

    /// Compares two values, or returns `None` if only one of them has a date.
    ///
    /// # Errors
    /// 0A000 if only one of them has a time zone and `use_zone` is false.
    pub(super) fn compare(&self, other: &Datetime, use_zone: bool, settings: &Settings) -> Result<Option<Ordering>> {
        let require_zone = |from: &str, to: &str| -> Result<()> {
            if use_zone {
                return Ok(());
            }
            Err(Error::unsupported(format!("cannot convert value from {from} to {to} without time zone usage"))
                .hint("Use *_tz() function for time zone support."))
        };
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
