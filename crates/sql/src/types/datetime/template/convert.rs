//! Converts text to a value according to a template.
//!
//! Invariant: fields that the template lacks default to 0001-01-01 BC at midnight.

use super::scanner::scan;
use super::values::Resolved;
use super::{Field, Node, Template, invalid};
use crate::types::Datum;
use crate::types::datetime::{Date, Time, TimeTz, TimeZone, TimestampTz, input_out_of_range, out_of_range};
use atoll_model::{Cause, Result};

/// The characters that a strict template allows outside patterns and quotes.
const STRICT_SEPARATORS: &str = "-./,':; ";

/// Implements `to_date`.
pub(crate) fn parse_date(text: &str, template: &str) -> Result<Date> {
    date(scan(text, template, false)?.resolve(text)?.days, text)
}

/// Implements `to_timestamp`. `zone` applies unless the text has an offset.
pub(crate) fn parse_timestamptz(text: &str, template: &str, zone: &TimeZone) -> Result<TimestampTz> {
    let Resolved { days, time, offset, modifier } = scan(text, template, false)?.resolve(text)?;
    TimestampTz::from_local(days, time, |local| offset.unwrap_or_else(|| zone.offset_for_local(local)))?
        .with_modifier(modifier)
}

/// Parses `text` by the strict rules of the SQL standard. The template's fields determine whether the result is a date,
/// a time or a timestamp, and whether it has a zone. Also returns the text's offset in seconds east of Greenwich.
///
/// # Errors
/// 22007 if the template is invalid or the text does not match it, 22008 or 22009 for a value out of range, and 0A000
/// for the patterns `TZ` and `OF`.
pub fn parse_with_template(text: &str, template: &str) -> Result<(Datum, Option<i32>)> {
    let (has_date, has_time) = inspect_strict_template(template)?;
    let Resolved { days, time, offset, modifier } = scan(text, template, true)?.resolve(text)?;
    let instant = |offset: i32| TimestampTz::from_local(days, time, |_| offset)?.with_modifier(modifier);
    let time_of_day = || Time::from_micros(time)?.with_modifier(modifier);
    let value = match (has_date, has_time, offset) {
        (true, true, Some(offset)) => Datum::TimestampTz(instant(offset).map_err(|_| out_of_range("timestamptz"))?),
        (true, true, None) => Datum::Timestamp(instant(0)?.without_zone()),
        (true, false, Some(_)) => return Err(invalid("datetime format is zoned but not timed")),
        (true, false, None) => Datum::Date(date(days, text)?),
        (false, true, Some(offset)) => Datum::TimeTz(TimeTz { time: time_of_day()?, offset }),
        (false, true, None) => Datum::Time(time_of_day()?),
        (false, false, _) => return Err(invalid("datetime format is not dated and not timed")),
    };
    Ok((value, offset))
}

/// Validates the separators of a strict template. Returns whether it has date fields and whether it has time fields.
fn inspect_strict_template(template: &str) -> Result<(bool, bool)> {
    let mut has_date = false;
    let mut has_time = false;
    for node in Template::new(template) {
        match node {
            Node::Separator(c) | Node::Literal(c) if !STRICT_SEPARATORS.contains(c) => {
                let message = format!("invalid datetime format separator: \"{c}\"");
                return Err(invalid(message).because(Cause::InvalidSeparator));
            }
            Node::Pattern(pattern) => match pattern.field {
                Field::Hour12
                | Field::Hour24
                | Field::Minute
                | Field::Second
                | Field::Millisecond
                | Field::Microsecond
                | Field::Fraction(_)
                | Field::SecondOfDay
                | Field::Meridiem(_) => has_time = true,
                Field::ZoneAbbreviation
                | Field::ZoneHour
                | Field::ZoneMinute
                | Field::ZoneOffset
                | Field::FixedFormat => {}
                _ => has_date = true,
            },
            _ => {}
        }
    }
    Ok((has_date, has_time))
}

fn date(days: i64, text: &str) -> Result<Date> {
    Date::from_days(days).map_err(|_| input_out_of_range("date", text))
}
