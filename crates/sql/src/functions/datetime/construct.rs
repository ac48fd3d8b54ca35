//! The `make_*` functions, and `to_timestamp` for Unix times.
//!
//! Invariant: a negative year is a year BC, and seconds round to the nearest microsecond with ties to even.

use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::{CivilDate, Clock, HOUR, MINUTE, SECOND, SECONDS_PER_DAY, UNIX_EPOCH};
use crate::types::datetime::input::{InputError, parse_offset};
use crate::types::datetime::zone::ZoneReference;
use crate::types::datetime::{input_out_of_range, out_of_range};
use crate::types::{Date, Interval, Time, Timestamp, TimestampTz};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "make_date" (year: i64, month: i64, day: i64) => make_date(year, month, day, year + i64::from(year < 0))?;
        "make_time" (hour: i64, minute: i64, seconds: f64) => make_time(hour, minute, seconds)?;
        "make_timestamp" () => make_timestamp(call)?;
        "make_timestamptz" () => make_timestamp(call)?.to_timestamptz(&call.settings().zone)?;
        "make_timestamptz_at_timezone" () => in_named_zone(make_timestamp(call)?, call.argument(6)?)?;
        "make_interval" () => make_interval(call)?;
        "float8_timestamptz" (seconds: f64) => from_unix_seconds(seconds)?;
    }
}

fn overflow(message: String) -> Error {
    Error::new(ErrorKind::DatetimeOverflow, message)
}

/// Builds a date. Errors show `shown_year`, because PostgreSQL's functions differ in how they display a year BC.
fn make_date(year: i64, month: i64, day: i64, shown_year: i64) -> Result<Date> {
    let date = CivilDate { year: year + i64::from(year < 0), month, day };
    let error = |subject: &str| overflow(format!("{subject} out of range: {shown_year}-{month:02}-{day:02}"));
    if year == 0 || !date.is_valid() {
        return Err(error("date field value"));
    }
    Date::from_days(date.to_days()).map_err(|_| error("date"))
}

fn make_time(hour: i64, minute: i64, seconds: f64) -> Result<Time> {
    let error = || overflow(format!("time field value out of range: {}", describe_time(hour, minute, seconds)));
    let micros = (seconds * 1e6).round_ties_even();
    if !(0.0..=60e6).contains(&micros) {
        return Err(error());
    }
    let clock = Clock { hour, minute, second: micros as i64 / SECOND, micro: micros as i64 % SECOND };
    Time::from_micros(clock.to_time_of_day().ok_or_else(error)?)
}

fn make_timestamp(call: &Call<'_>) -> Result<Timestamp> {
    let integer = |index: usize| call.argument::<i64>(index);
    let year = integer(0)?;
    let month = integer(1)?;
    let day = integer(2)?;
    let hour = integer(3)?;
    let minute = integer(4)?;
    let seconds: f64 = call.argument(5)?;
    let date = make_date(year, month, day, year)?;
    let time = make_time(hour, minute, seconds)?;
    TimestampTz::from_local(date.days().into(), time.micros(), |_| 0).map(TimestampTz::without_zone).map_err(|_| {
        overflow(format!("timestamp out of range: {year}-{month:02}-{day:02} {}", describe_time(hour, minute, seconds)))
    })
}

/// Interprets `local` in a zone. Unlike in AT TIME ZONE, a numeric offset counts east of Greenwich.
fn in_named_zone(local: Timestamp, name: &str) -> Result<TimestampTz> {
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        return Err(Error::invalid_value(format!("invalid input syntax for type numeric time zone: \"{name}\""))
            .hint("Numeric time zones must have \"-\" or \"+\" as first character."));
    }
    let offset = match parse_offset(name) {
        Ok(offset) => offset,
        Err(InputError::OffsetRange) => {
            return Err(Error::invalid_value(format!("numeric time zone \"{name}\" out of range")));
        }
        Err(_) => ZoneReference::resolve(name)?.offset_for_local(local.micros()),
    };
    local.at_offset(offset)
}

fn make_interval(call: &Call<'_>) -> Result<Interval> {
    let integer = |index: usize| call.argument::<i64>(index);
    let months = integer(0)? * 12 + integer(1)?;
    let days = integer(2)? * 7 + integer(3)?;
    let whole_minutes = i128::from(integer(4)?) * i128::from(HOUR) + i128::from(integer(5)? * MINUTE);
    let micros = (call.argument::<f64>(6)? * 1e6).round_ties_even();
    if !micros.is_finite() {
        return Err(out_of_range("interval"));
    }
    Interval::from_fields(months, days, whole_minutes.saturating_add(micros as i128))
}

fn from_unix_seconds(seconds: f64) -> Result<TimestampTz> {
    if seconds.is_nan() {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "timestamp cannot be NaN"));
    }
    if seconds.is_infinite() {
        return Ok(if seconds < 0.0 { TimestampTz::NEG_INFINITY } else { TimestampTz::INFINITY });
    }
    let micros = ((seconds + (UNIX_EPOCH * SECONDS_PER_DAY) as f64) * 1e6).round_ties_even();
    TimestampTz::from_micros(micros as i64).map_err(|_| input_out_of_range("timestamp", &describe_float(seconds)))
}

fn describe_time(hour: i64, minute: i64, seconds: f64) -> String {
    format!("{hour}:{minute:02}:{:0>2}", describe_float(seconds))
}

/// Formats a number for an error message with six significant digits, like `%g` in C.
fn describe_float(value: f64) -> String {
    let scientific = format!("{value:.5e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific.replace("inf", "Infinity") };
    let trim = |digits: &str| digits.trim_end_matches('0').trim_end_matches('.').to_owned();
    match exponent.parse::<i32>().unwrap_or_default() {
        5 => format!("{value:.0}"),
        exponent @ -4..5 => trim(&format!("{value:.*}", (5 - exponent) as usize)),
        exponent => format!("{}e{exponent:+03}", trim(mantissa)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_floats_like_postgresql() {
        let texts = [1.0, 1.5, 100_000.0, 1_234_567.8, 1e20, f64::NAN].map(describe_float);
        assert_eq!(texts, ["1", "1.5", "100000", "1.23457e+06", "1e+20", "NaN"]);
    }
}
