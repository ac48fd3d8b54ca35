//! Interval arithmetic with intervals, numbers and timestamps.
//!
//! Invariant: as in PostgreSQL, months, days and time are separate fields. Months and days are added to a timestamp in
//! the local calendar of its time zone.

use super::datetime::{DAY, comparable_timestamps, days_in_month, float, timestamp_micros};
use super::scalar::{Call, Scalar, interval, interval_value, map_elements, text};
use crate::pg::zones;
use atoll_model::text::{Interval, civil_from_days, days_from_civil, parse_interval};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone};

/// The SQL type of an interval's length in microseconds, by which intervals are compared.
const LENGTH: SqlType = SqlType::Numeric(Some((38, 0)));

pub(super) fn functions() -> Vec<Scalar> {
    let unary_function = |name: &'static str, f: fn(Interval) -> Result<Interval>| {
        Scalar::new(name, 1..=1, SqlType::Interval, move |_, args| f(interval_or_zero(&args[0])).map(interval_value))
    };
    vec![
        Scalar::new("age", 2..=2, SqlType::Interval, |call, args| {
            let (a, b) = comparable_timestamps(call, args)?;
            let to_local =
                |t: i64| if call.types.iter().any(zones::is_zone_dependent) { call.zone().to_local(t) } else { t };
            Ok(interval_value(age(to_local(a), to_local(b))))
        }),
        unary_function("justify_hours", justify_hours),
        unary_function("justify_days", justify_days),
        unary_function("justify_interval", |v| {
            let mut v = justify_days(justify_hours(v)?)?;
            if v.months > 0 && (v.days < 0 || v.days == 0 && v.micros < 0) {
                v.days += 30;
                v.months -= 1;
            } else if v.months < 0 && (v.days > 0 || v.days == 0 && v.micros > 0) {
                v.days -= 30;
                v.months += 1;
            }
            justify_hours(v)
        }),
        // Implements `timestamp - timestamp`, which yields days and time.
        Scalar::new("atoll_timestamp_diff", 2..=2, SqlType::Interval, |call, args| {
            let (a, b) = comparable_timestamps(call, args)?;
            let micros = a.checked_sub(b).ok_or_else(too_large)?;
            justify_hours(Interval { months: 0, days: 0, micros }).map(interval_value)
        }),
        Scalar::new("atoll_time_diff", 2..=2, SqlType::Interval, |_, args| match (&args[0], &args[1]) {
            (Value::Time(a), Value::Time(b)) => Ok(interval_value(Interval { months: 0, days: 0, micros: a - b })),
            _ => Err(Error::internal("expected two time values")),
        }),
        Scalar::new("atoll_time_add", 2..=2, SqlType::Time(None), |_, args| match &args[0] {
            Value::Time(t) => Ok(Value::Time((t + interval_or_zero(&args[1]).micros % DAY).rem_euclid(DAY))),
            _ => Err(Error::internal("expected a time value")),
        }),
        Scalar::new("atoll_time_sub", 2..=2, SqlType::Time(None), |_, args| match &args[0] {
            Value::Time(t) => Ok(Value::Time((t - interval_or_zero(&args[1]).micros % DAY).rem_euclid(DAY))),
            _ => Err(Error::internal("expected a time value")),
        }),
        Scalar::new("atoll_date_time", 2..=2, SqlType::Timestamp(None), |call, args| match &args[1] {
            Value::Time(t) => Ok(Value::Timestamp(timestamp_micros(&call.types[0], &args[0])? + t)),
            _ => Err(Error::internal("expected a time value")),
        }),
        Scalar::new("atoll_interval_mul", 2..=2, SqlType::Interval, |_, args| {
            scale(interval_or_zero(&args[0]), float(&args[1])).map(interval_value)
        }),
        Scalar::new("atoll_interval_div", 2..=2, SqlType::Interval, |_, args| {
            let by = float(&args[1]);
            if by == 0.0 {
                return Err(Error::new(ErrorKind::DivisionByZero, "division by zero"));
            }
            scale(interval_or_zero(&args[0]), 1.0 / by).map(interval_value)
        }),
        Scalar::new("atoll_interval_add", 2..=2, SqlType::Interval, |_, args| combine(&args[0], &args[1], 1)),
        Scalar::new("atoll_interval_sub", 2..=2, SqlType::Interval, |_, args| combine(&args[0], &args[1], -1)),
        Scalar::new("atoll_interval_length", 1..=1, LENGTH, |_, args| {
            Ok(Value::Numeric(interval_length(interval_or_zero(&args[0])), 0))
        }),
        // Intervals inside arrays are represented as text.
        Scalar::new("atoll_interval_lengths", 1..=1, SqlType::Array(Box::new(LENGTH)), |_, args| {
            map_elements(&args[0], |span| {
                parse_interval(text(span)).map(|span| Value::Numeric(interval_length(span), 0))
            })
        }),
        Scalar::new("atoll_moment_add", 2..=2, SqlType::Timestamp(None), |call, args| shift(call, args, 1))
            .returning(shifted_type),
        Scalar::new("atoll_moment_sub", 2..=2, SqlType::Timestamp(None), |call, args| shift(call, args, -1))
            .returning(shifted_type),
    ]
}

fn shifted_type(types: &[SqlType]) -> Result<SqlType> {
    Ok(match types.first() {
        Some(SqlType::TimestampTz(_)) => SqlType::TimestampTz(None),
        _ => SqlType::Timestamp(None),
    })
}

fn combine(a: &Value, b: &Value, sign: i32) -> Result<Value> {
    let (a, b) = (interval_or_zero(a), interval_or_zero(b));
    let months = b.months.checked_mul(sign).and_then(|m| a.months.checked_add(m)).ok_or_else(too_large)?;
    let days = b.days.checked_mul(sign).and_then(|d| a.days.checked_add(d)).ok_or_else(too_large)?;
    let micros = b.micros.checked_mul(i64::from(sign)).and_then(|t| a.micros.checked_add(t)).ok_or_else(too_large)?;
    Ok(interval_value(Interval { months, days, micros }))
}

/// Adds an interval to a timestamp, or subtracts it if `sign` is negative.
fn shift(call: &Call<'_>, args: &[Value], sign: i64) -> Result<Value> {
    let (t, by) = (timestamp_micros(&call.types[0], &args[0])?, interval_or_zero(&args[1]));
    Ok(match call.types[0] {
        SqlType::TimestampTz(_) => Value::TimestampTz(add_interval(t, by, sign, call.zone())?),
        _ => Value::Timestamp(add_interval(t, by, sign, &Zone::UTC)?),
    })
}

/// Adds an interval to a timestamp in three steps: the months (clamping the day to the month's length), the days, and
/// the time part. Months and days are added in local time.
pub(super) fn add_interval(mut t: i64, by: Interval, sign: i64, zone: &Zone) -> Result<i64> {
    let out_of_range = || Error::new(ErrorKind::DatetimeOverflow, "timestamp out of range");
    let on_day = |days: i64, local: i64| days.checked_mul(DAY).and_then(|t| t.checked_add(local.rem_euclid(DAY)));
    if by.months != 0 {
        let local = zone.to_local(t);
        let (y, m, d) = civil_from_days(local.div_euclid(DAY));
        let months = y * 12 + i64::from(m) - 1 + sign * i64::from(by.months);
        // The remainder is below 12, so the cast is lossless.
        let (y, m) = (months.div_euclid(12), months.rem_euclid(12) as u32 + 1);
        let day = days_from_civil(y, m, 1) + i64::from(d).min(days_in_month(y, m)) - 1;
        t = zone.to_instant(on_day(day, local).ok_or_else(out_of_range)?);
    }
    if by.days != 0 {
        let local = zone.to_local(t);
        t = zone.to_instant(on_day(local.div_euclid(DAY) + sign * i64::from(by.days), local).ok_or_else(out_of_range)?);
    }
    by.micros.checked_mul(sign).and_then(|micros| t.checked_add(micros)).ok_or_else(out_of_range)
}

/// Implements `age(a, b)`: the calendar difference in years, months and days.
fn age(a: i64, b: i64) -> Interval {
    let (later, earlier, sign) = if a < b { (b, a, -1) } else { (a, b, 1) };
    let fields = |t: i64| {
        let (y, m, d) = civil_from_days(t.div_euclid(DAY));
        (y, m, i64::from(d), t.rem_euclid(DAY))
    };
    let (y1, m1, d1, t1) = fields(later);
    let (y0, m0, d0, t0) = fields(earlier);
    let (mut months, mut days, mut micros) = ((y1 - y0) * 12 + i64::from(m1) - i64::from(m0), d1 - d0, t1 - t0);
    if micros < 0 {
        micros += DAY;
        days -= 1;
    }
    while days < 0 {
        // As in PostgreSQL, borrow from the month of the earlier timestamp.
        days += days_in_month(y0, m0);
        months -= 1;
    }
    Interval {
        months: i32::try_from(months * sign).unwrap_or(i32::MAX),
        days: i32::try_from(days * sign).unwrap_or(i32::MAX),
        micros: micros * sign,
    }
}

/// Converts whole 24-hour periods to days.
fn justify_hours(v: Interval) -> Result<Interval> {
    let days = i32::try_from(v.micros / DAY).ok().and_then(|d| d.checked_add(v.days)).ok_or_else(too_large)?;
    let mut out = Interval { months: v.months, days, micros: v.micros % DAY };
    if out.days > 0 && out.micros < 0 {
        out.days -= 1;
        out.micros += DAY;
    } else if out.days < 0 && out.micros > 0 {
        out.days += 1;
        out.micros -= DAY;
    }
    Ok(out)
}

fn justify_days(v: Interval) -> Result<Interval> {
    let months = v.months.checked_add(v.days / 30).ok_or_else(too_large)?;
    let mut out = Interval { months, days: v.days % 30, micros: v.micros };
    if out.months > 0 && out.days < 0 {
        out.months -= 1;
        out.days += 30;
    } else if out.months < 0 && out.days > 0 {
        out.months += 1;
        out.days -= 30;
    }
    Ok(out)
}

fn too_large() -> Error {
    Error::new(ErrorKind::DatetimeOverflow, "interval out of range")
}

/// Implements `interval * factor`. Fractional months cascade to days, and fractional days to time.
fn scale(v: Interval, factor: f64) -> Result<Interval> {
    let round = |x: f64| (x * 1e6).round() / 1e6;
    let months = f64::from(v.months) * factor;
    let days = f64::from(v.days) * factor;
    if !months.is_finite()
        || !days.is_finite()
        || months.abs() > f64::from(i32::MAX)
        || days.abs() > f64::from(i32::MAX)
    {
        return Err(too_large());
    }
    let month_days = round((months - months.trunc()) * 30.0);
    let mut seconds = round((days - days.trunc() + month_days - month_days.trunc()) * 86_400.0);
    let mut out = Interval { months: months.trunc() as i32, days: days.trunc() as i32, micros: 0 };
    if seconds.abs() >= 86_400.0 {
        out.days = out.days.checked_add((seconds / 86_400.0) as i32).ok_or_else(too_large)?;
        seconds -= (seconds / 86_400.0).trunc() * 86_400.0;
    }
    out.days = out.days.checked_add(month_days as i32).ok_or_else(too_large)?;
    let micros = (v.micros as f64 * factor + seconds * 1e6).round_ties_even();
    if !micros.is_finite() || micros.abs() >= 9.2e18 {
        return Err(too_large());
    }
    out.micros = micros as i64;
    Ok(out)
}

/// Returns the length used to compare intervals, counting a month as 30 days and a day as 24 hours.
pub(super) fn interval_length(v: Interval) -> i128 {
    (i128::from(v.months) * 30 + i128::from(v.days)) * i128::from(DAY) + i128::from(v.micros)
}

fn interval_or_zero(value: &Value) -> Interval {
    interval(value).unwrap_or_default()
}
