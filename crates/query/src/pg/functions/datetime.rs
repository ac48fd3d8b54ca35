//! Date and time functions: field extraction, truncation, series and time zones.
//!
//! Invariant: a `timestamptz` is stored as microseconds in UTC, and its fields are those of the session's local time. A
//! `date` or `timestamp` is a local time. As in PostgreSQL, extraction reports the year before 1 as -1.

use super::intervals::{add_interval, interval_length};
use super::scalar::{Call, Scalar, integer, interval, interval_value, text};
use atoll_model::text::{Interval, civil_from_days, days_from_civil};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone};

pub(super) const SECOND: i64 = 1_000_000;
pub(super) const DAY: i64 = 86_400 * SECOND;

/// Splits a value into days since 1970 and microseconds within the day.
pub(super) fn split(ty: &SqlType, value: &Value) -> Option<(i64, i64)> {
    match (ty, value) {
        (_, Value::Date(d)) => Some((i64::from(*d), 0)),
        (_, Value::Timestamp(t) | Value::TimestampTz(t)) => Some((t.div_euclid(DAY), t.rem_euclid(DAY))),
        (_, Value::Time(t)) => Some((0, *t)),
        _ => None,
    }
}

fn unknown_unit(field: &str, ty: &SqlType) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("unit \"{field}\" not recognized for type {ty}"))
}

fn unsupported_unit(field: &str, ty: &SqlType) -> Error {
    Error::new(ErrorKind::NotSupported, format!("unit \"{field}\" not supported for type {ty}"))
}

/// Returns the ISO week number and ISO year of a day.
pub(super) fn iso_week(days: i64) -> (i64, i64) {
    // The week belongs to the year of its Thursday.
    let weekday = (days + 3).rem_euclid(7);
    let thursday = days - weekday + 3;
    let (year, _, _) = civil_from_days(thursday);
    ((thursday - days_from_civil(year, 1, 1)) / 7 + 1, year)
}

fn displayed_year(year: i64) -> i64 {
    if year > 0 { year } else { year - 1 }
}

/// Returns true for time-of-day fields, which do not depend on the date.
fn is_time_of_day_field(field: &str) -> bool {
    matches!(
        field,
        "hour"
            | "hours"
            | "minute"
            | "minutes"
            | "second"
            | "seconds"
            | "millisecond"
            | "milliseconds"
            | "microsecond"
            | "microseconds"
    )
}

/// Extracts a field, scaled by one million.
fn extract_field(
    field: &str,
    ty: &SqlType,
    value: &Value,
    zone: &Zone,
    allow_time_fields_of_date: bool,
) -> Result<i128> {
    let whole = |n: i64| Ok(i128::from(n) * i128::from(SECOND));
    if let (SqlType::Interval, Some(v)) = (ty, interval(value)) {
        let (years, months) = (i64::from(v.months / 12), i64::from(v.months % 12));
        return match field {
            "year" | "years" => whole(years),
            "month" | "months" => whole(months),
            "day" | "days" => whole(i64::from(v.days)),
            "decade" | "decades" => whole(years / 10),
            "century" | "centuries" => whole(years / 100),
            "millennium" => whole(years / 1000),
            "quarter" => whole(months / 3 + 1),
            "hour" | "hours" => whole(v.micros / (3600 * SECOND)),
            "minute" | "minutes" => whole(v.micros / (60 * SECOND) % 60),
            "second" | "seconds" => Ok(i128::from(v.micros % (60 * SECOND))),
            "millisecond" | "milliseconds" => Ok(i128::from(v.micros % (60 * SECOND)) * 1000),
            "microsecond" | "microseconds" => Ok(i128::from(v.micros % (60 * SECOND)) * i128::from(SECOND)),
            // A year counts as 365.25 days, and a month as 30.
            "epoch" => Ok(i128::from(years) * 31_557_600_000_000
                + (i128::from(months) * 30 + i128::from(v.days)) * i128::from(DAY)
                + i128::from(v.micros)),
            _ => Err(unknown_unit(field, ty)),
        };
    }
    let local_value = match value {
        Value::TimestampTz(t) => {
            let utc_offset = zone.offset(*t);
            match field {
                "epoch" => return Ok(i128::from(*t)),
                "timezone" => return whole(utc_offset),
                "timezone_hour" => return whole(utc_offset / 3600),
                "timezone_minute" => return whole(utc_offset / 60 % 60),
                _ => Value::Timestamp(zone.to_local(*t)),
            }
        }
        other => other.clone(),
    };
    let Some((days, tod)) = split(ty, &local_value) else {
        return Err(Error::new(
            ErrorKind::UndefinedFunction,
            format!("function extract({field} from {ty}) does not exist"),
        ));
    };
    let (is_date, is_time) = (*ty == SqlType::Date, matches!(ty, SqlType::Time(_)));
    let is_time_field = is_time_of_day_field(field);
    if is_date && is_time_field && !allow_time_fields_of_date {
        return Err(unsupported_unit(field, ty));
    }
    if is_time && !is_time_field && field != "epoch" {
        return Err(unsupported_unit(field, ty));
    }
    let (y, m, d) = civil_from_days(days);
    let weekday = (days + 4).rem_euclid(7);
    match field {
        "microsecond" | "microseconds" => Ok(i128::from(tod % (60 * SECOND)) * i128::from(SECOND)),
        "millisecond" | "milliseconds" => Ok(i128::from(tod % (60 * SECOND)) * 1000),
        "second" | "seconds" => Ok(i128::from(tod % (60 * SECOND))),
        "minute" | "minutes" => whole(tod / (60 * SECOND) % 60),
        "hour" | "hours" => whole(tod / (3600 * SECOND)),
        "day" | "days" => whole(i64::from(d)),
        "month" | "months" => whole(i64::from(m)),
        "quarter" => whole(i64::from((m - 1) / 3 + 1)),
        "year" | "years" => whole(displayed_year(y)),
        "decade" | "decades" => whole(y.div_euclid(10)),
        "century" | "centuries" => whole(if y > 0 { (y + 99) / 100 } else { -((100 - y) / 100) }),
        "millennium" => whole(if y > 0 { (y + 999) / 1000 } else { -((1000 - y) / 1000) }),
        "week" => whole(iso_week(days).0),
        "isoyear" => whole(displayed_year(iso_week(days).1)),
        "dow" => whole(weekday),
        "isodow" => whole(if weekday == 0 { 7 } else { weekday }),
        "doy" => whole(days - days_from_civil(y, 1, 1) + 1),
        "epoch" => Ok(i128::from(days) * i128::from(DAY) + i128::from(tod)),
        "julian" => Ok((i128::from(days) + 2_440_588) * i128::from(SECOND)
            + i128::from(tod) * i128::from(SECOND) / i128::from(DAY)),
        "timezone" | "timezone_hour" | "timezone_minute" => Err(unsupported_unit(field, ty)),
        _ => Err(unknown_unit(field, ty)),
    }
}

/// Truncates a timestamp to the start of the unit `field`.
fn truncate(field: &str, ty: &SqlType, t: i64) -> Result<i64> {
    let (days, _) = (t.div_euclid(DAY), ());
    let (y, m, _) = civil_from_days(days);
    let floor = |unit: i64| Ok(t.div_euclid(unit) * unit);
    let date = |year: i64, month: u32| Ok(days_from_civil(year, month, 1) * DAY);
    match field {
        "microsecond" | "microseconds" => Ok(t),
        "millisecond" | "milliseconds" => floor(1000),
        "second" | "seconds" => floor(SECOND),
        "minute" | "minutes" => floor(60 * SECOND),
        "hour" | "hours" => floor(3600 * SECOND),
        "day" | "days" => floor(DAY),
        "week" => Ok((days - (days + 3).rem_euclid(7)) * DAY),
        "month" | "months" => date(y, m),
        "quarter" => date(y, (m - 1) / 3 * 3 + 1),
        "year" | "years" => date(y, 1),
        "decade" | "decades" => date(y.div_euclid(10) * 10, 1),
        "century" | "centuries" => date((y - 1).div_euclid(100) * 100 + 1, 1),
        "millennium" => date((y - 1).div_euclid(1000) * 1000 + 1, 1),
        _ => Err(unknown_unit(field, ty)),
    }
}

fn truncate_interval(field: &str, v: Interval) -> Result<Interval> {
    let clock = |unit: i64| Interval { micros: v.micros / unit * unit, ..v };
    let months = |unit: i32| Interval { months: v.months / unit * unit, days: 0, micros: 0 };
    Ok(match field {
        "microsecond" | "microseconds" => v,
        "millisecond" | "milliseconds" => clock(1000),
        "second" | "seconds" => clock(SECOND),
        "minute" | "minutes" => clock(60 * SECOND),
        "hour" | "hours" => clock(3600 * SECOND),
        "day" | "days" => Interval { micros: 0, ..v },
        "month" | "months" => months(1),
        "quarter" => months(3),
        "year" | "years" => months(12),
        "decade" | "decades" => months(120),
        "century" | "centuries" => months(1200),
        "millennium" => months(12_000),
        _ => return Err(unknown_unit(field, &SqlType::Interval)),
    })
}

pub(super) fn days_in_month(year: i64, month: u32) -> i64 {
    let (y, m) = if month == 12 { (year + 1, 1) } else { (year, month + 1) };
    days_from_civil(y, m, 1) - days_from_civil(year, month, 1)
}

pub(super) fn float(value: &Value) -> f64 {
    match value {
        Value::Float4(v) => f64::from(*v),
        Value::Float8(v) => *v,
        Value::Numeric(v, s) => *v as f64 / 10f64.powi(i32::from(*s)),
        other => integer(other) as f64,
    }
}

/// Returns microseconds since 1970: in local time for a date or timestamp, and in UTC for a timestamptz.
pub(super) fn timestamp_micros(ty: &SqlType, value: &Value) -> Result<i64> {
    match split(ty, value) {
        Some((days, tod)) if !matches!(ty, SqlType::Time(_)) => days
            .checked_mul(DAY)
            .and_then(|t| t.checked_add(tod))
            .ok_or_else(|| Error::new(ErrorKind::DatetimeOverflow, "date out of range for timestamp")),
        _ => {
            Err(Error::new(ErrorKind::UndefinedFunction, format!("function does not accept an argument of type {ty}")))
        }
    }
}

/// Converts a date, timestamp or timestamptz to microseconds since 1970 in UTC.
fn utc_micros(ty: &SqlType, value: &Value, zone: &Zone) -> Result<i64> {
    let t = timestamp_micros(ty, value)?;
    Ok(if matches!(ty, SqlType::TimestampTz(_)) { t } else { zone.to_instant(t) })
}

/// Converts the first two arguments to a common time scale: UTC if either is a timestamptz, and local time otherwise.
pub(super) fn comparable_timestamps(call: &Call<'_>, args: &[Value]) -> Result<(i64, i64)> {
    let zone = if call.types.iter().any(|ty| matches!(ty, SqlType::TimestampTz(_))) { call.zone() } else { &Zone::UTC };
    Ok((utc_micros(&call.types[0], &args[0], zone)?, utc_micros(&call.types[1], &args[1], zone)?))
}

pub(super) fn date_of(year: i64, month: i64, day: i64) -> Option<i64> {
    let month = u32::try_from(month).ok().filter(|m| (1..=12).contains(m))?;
    if year == 0 || !(1..=days_in_month(year, month)).contains(&day) {
        return None;
    }
    Some(days_from_civil(if year < 0 { year + 1 } else { year }, month, u32::try_from(day).ok()?))
}

pub(super) fn functions() -> Vec<Scalar> {
    let mut functions = extraction_functions();
    functions.extend(super::intervals::functions());
    functions.extend(super::constructors::functions());
    functions.push(series());
    functions
}

/// Maximum number of values that `generate_series` returns.
const MAX_SERIES: usize = 10_000_000;

/// Implements `generate_series` as a function that returns an array.
fn series() -> Scalar {
    let item = |types: &[SqlType]| -> Result<SqlType> {
        let undefined = || {
            let type_names: Vec<String> = types.iter().map(ToString::to_string).collect();
            Error::new(
                ErrorKind::UndefinedFunction,
                format!("function generate_series({}) does not exist", type_names.join(", ")),
            )
        };
        Ok(match types {
            [SqlType::Int2 | SqlType::Int4, rest @ ..]
                if rest.iter().all(|t| matches!(t, SqlType::Int2 | SqlType::Int4)) =>
            {
                SqlType::Int4
            }
            [SqlType::Timestamp(_), SqlType::Timestamp(_) | SqlType::Text, SqlType::Interval | SqlType::Text] => {
                SqlType::Timestamp(None)
            }
            [SqlType::Date | SqlType::TimestampTz(_), SqlType::Text, SqlType::Interval | SqlType::Text] => {
                SqlType::TimestampTz(None)
            }
            [SqlType::Date | SqlType::TimestampTz(_) | SqlType::Timestamp(_), _, SqlType::Interval] => {
                SqlType::TimestampTz(None)
            }
            types if types.iter().all(|t| matches!(t, SqlType::Int2 | SqlType::Int4 | SqlType::Int8)) => SqlType::Int8,
            types if types.iter().any(|t| matches!(t, SqlType::Numeric(_))) => {
                return Err(Error::unsupported("generate_series over numeric is not supported"));
            }
            _ => return Err(undefined()),
        })
    };
    Scalar::new("atoll_series", 2..=3, SqlType::Array(Box::new(SqlType::Int8)), |call, args| {
        let zero_step_error = || Error::new(ErrorKind::InvalidParameterValue, "step size cannot equal zero");
        let too_many_values = || {
            Error::new(ErrorKind::ProgramLimit, format!("generate_series cannot return more than {MAX_SERIES} values"))
        };
        let mut out = vec![];
        let SqlType::Array(item) = call.result else {
            return Err(Error::internal("result type of generate_series is not an array"));
        };
        let step = match args.get(2) {
            Some(Value::Text(step)) => Some(atoll_model::text::parse_interval(step)?),
            Some(step) if call.types[2] == SqlType::Interval => interval(step),
            _ => None,
        };
        if let Some(step) = step {
            let zone = if matches!(**item, SqlType::TimestampTz(_)) { call.zone() } else { &Zone::UTC };
            let mut t = utc_micros(&call.types[0], &args[0], zone)?;
            let end = match &args[1] {
                Value::Text(end) => atoll_model::text::parse_timestamptz(end, zone)?,
                end => utc_micros(&call.types[1], end, zone)?,
            };
            let step_length = interval_length(step);
            if step_length == 0 {
                return Err(zero_step_error());
            }
            while if step_length > 0 { t <= end } else { t >= end } {
                if out.len() == MAX_SERIES {
                    return Err(too_many_values());
                }
                out.push(if matches!(**item, SqlType::Timestamp(_)) {
                    Value::Timestamp(t)
                } else {
                    Value::TimestampTz(t)
                });
                t = add_interval(t, step, 1, zone)?;
            }
            return Ok(Value::Array(out));
        }
        let (mut n, end, step) = (integer(&args[0]), integer(&args[1]), args.get(2).map_or(1, integer));
        if step == 0 {
            return Err(zero_step_error());
        }
        while if step > 0 { n <= end } else { n >= end } {
            if out.len() == MAX_SERIES {
                return Err(too_many_values());
            }
            out.push(match **item {
                SqlType::Int4 => Value::Int4(i32::try_from(n).unwrap_or(i32::MAX)),
                _ => Value::Int8(n),
            });
            let Some(next) = n.checked_add(step) else { break };
            n = next;
        }
        Ok(Value::Array(out))
    })
    .returning(move |types| Ok(SqlType::Array(Box::new(item(types)?))))
}

fn extraction_functions() -> Vec<Scalar> {
    let extract = |name, scale: i8| {
        Scalar::new(name, 2..=2, SqlType::Numeric(Some((38, scale))), move |call, args| {
            let millionths =
                extract_field(&text(&args[0]).to_lowercase(), &call.types[1], &args[1], call.zone(), false)?;
            let value = atoll_model::text::rescale(millionths, 6, scale)
                .ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, "value out of range"))?;
            Ok(Value::Numeric(value, scale))
        })
    };
    vec![
        extract("atoll_extract", 0),
        extract("atoll_extract_3", 3),
        extract("atoll_extract_6", 6),
        extract("atoll_extract_20", 20),
        Scalar::new("date_part", 2..=2, SqlType::Float8, |call, args| {
            Ok(Value::Float8(
                extract_field(&text(&args[0]).to_lowercase(), &call.types[1], &args[1], call.zone(), true)? as f64
                    / 1e6,
            ))
        }),
        Scalar::new("date_trunc", 2..=3, SqlType::Timestamp(None), |call, args| {
            let field = text(&args[0]).to_lowercase();
            let span = match (&call.types[1], &args[1]) {
                (SqlType::Interval, v) => interval(v),
                // A time is truncated as the interval since midnight.
                (_, Value::Time(t)) => Some(Interval { months: 0, days: 0, micros: *t }),
                _ => None,
            };
            if let Some(span) = span {
                return truncate_interval(&field, span).map(interval_value);
            }
            if matches!(call.types[1], SqlType::Timestamp(_)) {
                return truncate(&field, &call.types[1], timestamp_micros(&call.types[1], &args[1])?)
                    .map(Value::Timestamp);
            }
            let other = args.get(2).map(|name| Zone::named(text(name))).transpose()?;
            let zone = other.as_ref().unwrap_or(call.zone());
            let t = utc_micros(&call.types[1], &args[1], call.zone())?;
            let local = zone.to_local(t);
            let truncated = truncate(&field, &call.types[1], local)?;
            // Keep the original UTC offset, because the truncated local time is ambiguous in the hour that repeats at a
            // DST change.
            Ok(Value::TimestampTz(if is_time_of_day_field(&field) {
                t - (local - truncated)
            } else {
                zone.to_instant(truncated)
            }))
        })
        .returning(|types| match types.get(1) {
            Some(SqlType::Interval | SqlType::Time(_)) => Ok(SqlType::Interval),
            Some(SqlType::Date | SqlType::TimestampTz(_)) => Ok(SqlType::TimestampTz(None)),
            Some(SqlType::Timestamp(_)) => Ok(SqlType::Timestamp(None)),
            Some(other) => Err(Error::new(
                ErrorKind::UndefinedFunction,
                format!("function date_trunc(unknown, {other}) does not exist"),
            )),
            None => Ok(SqlType::Timestamp(None)),
        }),
        Scalar::new("timezone", 2..=2, SqlType::Timestamp(None), |call, args| {
            let local = matches!(call.types[1], SqlType::Timestamp(_));
            let t = if local {
                timestamp_micros(&call.types[1], &args[1])?
            } else {
                utc_micros(&call.types[1], &args[1], call.zone())?
            };
            if let Some(utc_offset) = interval(&args[0]).filter(|_| call.types[0] == SqlType::Interval) {
                if utc_offset.months != 0 || utc_offset.days != 0 {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        "interval time zone must not include months or days",
                    ));
                }
                return Ok(if local {
                    Value::TimestampTz(t - utc_offset.micros)
                } else {
                    Value::Timestamp(t + utc_offset.micros)
                });
            }
            let zone = Zone::named(text(&args[0]))?;
            Ok(if local { Value::TimestampTz(zone.to_instant(t)) } else { Value::Timestamp(zone.to_local(t)) })
        })
        .returning(|types| match types.get(1) {
            Some(SqlType::Timestamp(_)) => Ok(SqlType::TimestampTz(None)),
            Some(SqlType::Time(_)) => Err(Error::unsupported("AT TIME ZONE is not supported for type time")),
            _ => Ok(SqlType::Timestamp(None)),
        }),
        Scalar::new("isfinite", 1..=1, SqlType::Bool, |_, args| {
            Ok(Value::Bool(!matches!(
                args[0],
                Value::Timestamp(i64::MAX | i64::MIN)
                    | Value::TimestampTz(i64::MAX | i64::MIN)
                    | Value::Date(i32::MAX | i32::MIN)
            )))
        }),
    ]
}
