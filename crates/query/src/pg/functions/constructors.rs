//! Functions that construct dates and times from numbers and text, and format them as text.
//!
//! Invariant: a nonexistent date or time raises 22008. It is never normalized to another one.

use super::datetime::{DAY, SECOND, date_of, float, timestamp_micros};
use super::scalar::{Scalar, format_value, integer, interval, text};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone};

pub(super) fn functions() -> Vec<Scalar> {
    let out_of_range = |type_name: &str, args: &[Value]| {
        let field_values: Vec<String> = args.iter().map(|a| integer(a).to_string()).collect();
        Error::new(
            ErrorKind::DatetimeOverflow,
            format!("{type_name} field value out of range: {}", field_values.join("-")),
        )
    };
    vec![
        Scalar::new("make_date", 3..=3, SqlType::Date, move |_, args| {
            date_of(integer(&args[0]), integer(&args[1]), integer(&args[2]))
                .and_then(|d| i32::try_from(d).ok())
                .map(Value::Date)
                .ok_or_else(|| out_of_range("date", args))
        }),
        Scalar::new("make_time", 3..=3, SqlType::Time(None), |_, args| {
            time_of_day(&args[0], &args[1], &args[2]).map(Value::Time)
        }),
        Scalar::new("make_timestamp", 6..=6, SqlType::Timestamp(None), move |_, args| {
            let day = date_of(integer(&args[0]), integer(&args[1]), integer(&args[2]))
                .ok_or_else(|| out_of_range("date", &args[..3]))?;
            Ok(Value::Timestamp(day * DAY + time_of_day(&args[3], &args[4], &args[5])?))
        }),
        Scalar::new("make_timestamptz", 6..=7, SqlType::TimestampTz(None), move |call, args| {
            let day = date_of(integer(&args[0]), integer(&args[1]), integer(&args[2]))
                .ok_or_else(|| out_of_range("date", &args[..3]))?;
            let local = day * DAY + time_of_day(&args[3], &args[4], &args[5])?;
            Ok(Value::TimestampTz(match args.get(6) {
                // Unlike in POSIX-style zone names, a positive offset here is east of UTC.
                Some(zone) => match text(zone).split_at_checked(1) {
                    Some(("+", rest)) => Zone::named(&format!("-{rest}"))?.to_instant(local),
                    Some(("-", rest)) => Zone::named(&format!("+{rest}"))?.to_instant(local),
                    _ => Zone::named(text(zone))?.to_instant(local),
                },
                None => call.zone().to_instant(local),
            }))
        }),
        Scalar::new("to_timestamp", 1..=2, SqlType::TimestampTz(None), |call, args| match args.get(1) {
            Some(pattern) => {
                let local = super::format::parse_formatted_timestamp(text(&args[0]), text(pattern))?;
                Ok(Value::TimestampTz(call.zone().to_instant(local)))
            }
            None if call.types[0] == SqlType::Text => {
                Err(Error::new(ErrorKind::UndefinedFunction, "function to_timestamp(text) does not exist"))
            }
            None => {
                let micros = float(&args[0]) * 1e6;
                if !micros.is_finite() || micros.abs() >= 9.2e18 {
                    return Err(Error::new(ErrorKind::DatetimeOverflow, "timestamp out of range"));
                }
                Ok(Value::TimestampTz(micros.round_ties_even() as i64))
            }
        }),
        Scalar::new("to_date", 2..=2, SqlType::Date, |_, args| {
            let t = super::format::parse_formatted_timestamp(text(&args[0]), text(&args[1]))?;
            i32::try_from(t.div_euclid(DAY))
                .map(Value::Date)
                .map_err(|_| Error::new(ErrorKind::DatetimeOverflow, "date out of range"))
        }),
        Scalar::new("to_char", 2..=2, SqlType::Text, |call, args| {
            let pattern = text(&args[1]);
            match (&call.types[0], &args[0]) {
                (SqlType::Interval, interval_arg) => {
                    super::format::format_interval(interval(interval_arg).unwrap_or_default(), pattern).map(Value::Text)
                }
                (SqlType::TimestampTz(_), Value::TimestampTz(t)) => {
                    super::format::format_timestamp(*t, Some(call.zone()), pattern).map(Value::Text)
                }
                (SqlType::Date | SqlType::Timestamp(_), _) => {
                    super::format::format_timestamp(timestamp_micros(&call.types[0], &args[0])?, None, pattern)
                        .map(Value::Text)
                }
                (
                    SqlType::Int2
                    | SqlType::Int4
                    | SqlType::Int8
                    | SqlType::Numeric(_)
                    | SqlType::Float4
                    | SqlType::Float8,
                    _,
                ) => super::format::format_number(&format_value(&call.types[0], &args[0], call.zone()), pattern)
                    .map(Value::Text),
                (other, _) => Err(Error::new(
                    ErrorKind::UndefinedFunction,
                    format!("function to_char({other}, unknown) does not exist"),
                )),
            }
        }),
    ]
}

fn time_of_day(hour: &Value, minute: &Value, second: &Value) -> Result<i64> {
    let (h, m, s) = (integer(hour), integer(minute), float(second));
    let fits = (0..=24).contains(&h) && (0..60).contains(&m) && (0.0..=60.0).contains(&s);
    let t = h * 3600 * SECOND + m * 60 * SECOND + (s * 1e6).round() as i64;
    if !fits || t > DAY {
        return Err(Error::new(ErrorKind::DatetimeOverflow, format!("time field value out of range: {h}:{m:02}:{s}")));
    }
    Ok(t)
}
