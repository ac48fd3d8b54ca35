//! Assignment casts: converts a value to a column's type and enforces the column's limits.
//!
//! Invariant: a stored value has the column's type and is within its limits, or the statement fails. Values are
//! truncated or rounded only where PostgreSQL's assignment casts do so: numerics round to the column's scale, and times
//! to its precision.

use atoll_model::text;
use atoll_model::{
    Column, Error, ErrorKind, Result, SqlType, UNCONSTRAINED_SCALE, Value, Zone, round_seconds, round_time,
    round_timestamp,
};

const MICROS_PER_DAY: i64 = 86_400_000_000;

/// Converts a value of type `from` for storage in `column`, using the session time zone `zone`.
///
/// # Errors
/// `InvalidText`, `NumericOutOfRange`, `StringTooLong` or `DatatypeMismatch`, as for PostgreSQL's assignment casts.
pub(crate) fn assign(value: Value, from: &SqlType, column: &Column, zone: &Zone) -> Result<Value> {
    convert(value, from, &column.ty, zone).map_err(|e| match e.kind() {
        ErrorKind::DatatypeMismatch => Error::new(
            ErrorKind::DatatypeMismatch,
            format!("column \"{}\" is of type {} but expression is of type {from}", column.name, column.ty),
        )
        .hint("You will need to rewrite or cast the expression."),
        _ => e,
    })
}

/// Converts an argument of EXECUTE to its parameter's type. See [`text::parse_parameter`].
///
/// # Errors
/// See [`convert`].
pub(crate) fn convert_parameter(value: Value, from: &SqlType, to: &SqlType, zone: &Zone) -> Result<Value> {
    match (to, from, value) {
        (SqlType::Array(to), SqlType::Array(from), Value::Array(items)) => items
            .into_iter()
            .map(|item| convert_parameter(item, from, to, zone))
            .collect::<Result<_>>()
            .map(Value::Array),
        (SqlType::Array(_), _, Value::Text(input)) => text::parse_parameter(to, &input, zone),
        // A literal has its own scale. The planner pads a computed number.
        (SqlType::Numeric(None), SqlType::Numeric(None), value @ Value::Numeric(_, scale))
            if scale != UNCONSTRAINED_SCALE =>
        {
            Ok(value)
        }
        (SqlType::Numeric(None), _, value @ (Value::Text(_) | Value::Numeric(..))) => {
            text::parse_parameter(to, &text::to_text(from, &value), zone)
        }
        (SqlType::Numeric(None), _, value) if !value.is_null() => {
            text::parse_parameter(to, &text::to_text(to, &convert(value, from, to, zone)?), zone)
        }
        (_, _, value) => convert(value, from, to, zone),
    }
}

/// Converts `value` to type `to` without loss. Returns `None` if it would have to be rounded or truncated.
///
/// # Errors
/// See [`convert`]. Fails if the types are not comparable.
pub(crate) fn convert_exact(value: &Value, from: &SqlType, to: &SqlType, zone: &Zone) -> Result<Option<Value>> {
    let unmodified_type;
    let (value, from) = match (value, to) {
        (Value::Text(text), SqlType::Char(_)) => (Value::Text(text.trim_end_matches(' ').to_owned()), from),
        (Value::Text(_), SqlType::Text | SqlType::Varchar(_)) => (value.clone(), from),
        // Parse without the type's modifiers, because the text may be more precise than the type.
        (Value::Text(_), _) => {
            unmodified_type = to.parameter_type();
            (convert(value.clone(), from, &unmodified_type, zone)?, &unmodified_type)
        }
        _ => (value.clone(), from),
    };
    if from == to {
        return Ok(Some(value));
    }
    match convert(value.clone(), from, to, zone) {
        Ok(converted) => Ok(convert(converted.clone(), to, from, zone)?.matches(&value).then_some(converted)),
        Err(error) if matches!(error.kind(), ErrorKind::NumericOutOfRange | ErrorKind::StringTooLong) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Converts a value between types like an assignment cast.
///
/// # Errors
/// See [`assign`].
pub(crate) fn convert(value: Value, from: &SqlType, to: &SqlType, zone: &Zone) -> Result<Value> {
    if value.is_null() {
        return Ok(Value::Null);
    }
    Ok(match (to, value) {
        (SqlType::Bool, v @ Value::Bool(_))
        | (SqlType::Int2, v @ Value::Int2(_))
        | (SqlType::Int4, v @ Value::Int4(_))
        | (SqlType::Int8, v @ Value::Int8(_))
        | (SqlType::Float4, v @ Value::Float4(_))
        | (SqlType::Float8, v @ Value::Float8(_))
        | (SqlType::Text | SqlType::Varchar(None), v @ Value::Text(_))
        | (SqlType::Bytea, v @ Value::Bytea(_))
        | (SqlType::Date, v @ Value::Date(_)) => v,
        (SqlType::Time(_), v @ Value::Time(_))
        | (SqlType::Timestamp(_), v @ Value::Timestamp(_))
        | (SqlType::TimestampTz(_), v @ Value::TimestampTz(_)) => round_seconds(to, v)?,
        (SqlType::Varchar(Some(n)), Value::Text(t)) => {
            Value::Text(text::fit_varchar(&t, *n, "character varying")?.to_owned())
        }
        (SqlType::Char(n), Value::Text(t)) => Value::Text(text::fit_char(&t, *n)?.trim_end_matches(' ').to_owned()),
        (SqlType::Array(item), Value::Array(items)) => {
            let from = match from {
                SqlType::Array(item) => item,
                _ => item,
            };
            Value::Array(items.into_iter().map(|v| convert(v, from, item, zone)).collect::<Result<_>>()?)
        }
        (SqlType::Numeric(limits), Value::Numeric(n, scale)) => numeric(n, scale, *limits)?,
        (SqlType::Numeric(limits), v @ (Value::Int2(_) | Value::Int4(_) | Value::Int8(_))) => {
            numeric(i128::from(v.as_i64().unwrap_or_default()), 0, *limits)?
        }
        (SqlType::Int2 | SqlType::Int4 | SqlType::Int8, v) if v.as_i64().is_some() => {
            integer(i128::from(v.as_i64().unwrap_or_default()), to)?
        }
        (SqlType::Int2 | SqlType::Int4 | SqlType::Int8, Value::Numeric(n, scale)) => {
            // Round half away from zero, as PostgreSQL's numeric does.
            integer(text::rescale(n, scale, 0).ok_or_else(|| out_of_range(to))?, to)?
        }
        (SqlType::Int2 | SqlType::Int4 | SqlType::Int8, Value::Float4(f)) => float_to_integer(f64::from(f), to)?,
        (SqlType::Int2 | SqlType::Int4 | SqlType::Int8, Value::Float8(f)) => float_to_integer(f, to)?,
        (SqlType::Float8, v) if v.as_i64().is_some() => Value::Float8(v.as_i64().unwrap_or_default() as f64),
        (SqlType::Float4, v) if v.as_i64().is_some() => Value::Float4(v.as_i64().unwrap_or_default() as f32),
        (SqlType::Float8, Value::Float4(f)) => Value::Float8(f64::from(f)),
        (SqlType::Float4, Value::Float8(f)) => {
            let narrow = f as f32;
            if narrow.is_infinite() && f.is_finite() {
                return Err(out_of_range(to));
            }
            Value::Float4(narrow)
        }
        // Convert to local time in the session time zone.
        (SqlType::Date | SqlType::Timestamp(_) | SqlType::Time(_), Value::TimestampTz(t)) => {
            convert(Value::Timestamp(zone.to_local(t)), &SqlType::Timestamp(None), to, zone)?
        }
        (SqlType::Date, Value::Timestamp(t)) => {
            Value::Date(i32::try_from(t.div_euclid(MICROS_PER_DAY)).map_err(|_| out_of_range(to))?)
        }
        (SqlType::TimestampTz(digits), Value::Timestamp(t)) => {
            Value::TimestampTz(round_timestamp(zone.to_instant(t), *digits)?)
        }
        (SqlType::Timestamp(_), Value::Date(d)) => Value::Timestamp(midnight(d)?),
        (SqlType::TimestampTz(_), Value::Date(d)) => Value::TimestampTz(zone.to_instant(midnight(d)?)),
        (SqlType::Time(digits), Value::Timestamp(t)) => Value::Time(round_time(t.rem_euclid(MICROS_PER_DAY), *digits)),
        // Text can come from an untyped literal or parameter, so parse it as the target type.
        (_, Value::Text(t)) => match text::parse_in(to, &t, zone)? {
            Value::Text(t) => convert(Value::Text(t), &SqlType::Text, &without_length_limit(to), zone)?,
            v => v,
        },
        (SqlType::Float4 | SqlType::Float8, v @ Value::Numeric(..)) => text::parse(to, &text::to_text(from, &v))?,
        (SqlType::Numeric(_), v @ (Value::Float4(_) | Value::Float8(_))) => text::parse(to, &text::to_text(from, &v))?,
        (SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_), v) => {
            convert(Value::Text(text::to_text_in(from, &v, zone)), &SqlType::Text, to, zone)?
        }
        _ => return Err(Error::new(ErrorKind::DatatypeMismatch, format!("cannot cast type {from} to {to}"))),
    })
}

/// Returns the timestamp of the start of a day.
fn midnight(day: i32) -> Result<i64> {
    i64::from(day)
        .checked_mul(MICROS_PER_DAY)
        .ok_or_else(|| Error::new(ErrorKind::DatetimeOverflow, "date out of range for timestamp"))
}

/// Maps text-valued types to `text`, for values whose limits `text::parse` has already applied.
fn without_length_limit(ty: &SqlType) -> SqlType {
    if ty.has_text_values() { SqlType::Text } else { ty.clone() }
}

fn numeric(n: i128, scale: i8, limits: Option<(u8, i8)>) -> Result<Value> {
    let to = SqlType::Numeric(limits);
    let (precision, target_scale) = limits.unwrap_or((38, UNCONSTRAINED_SCALE));
    if limits.is_none()
        && scale > target_scale
        && text::rescale(n, scale, target_scale).and_then(|r| text::rescale(r, target_scale, scale)) != Some(n)
    {
        return Err(too_many_digits());
    }
    let n = text::rescale(n, scale, target_scale).ok_or_else(|| out_of_range(&to))?;
    if !text::fits_precision(n, precision) {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "numeric field overflow").detail(format!(
            "A field with precision {precision}, scale {target_scale} must round to an absolute value less than 10^{}.",
            i16::from(precision) - i16::from(target_scale)
        )));
    }
    Ok(Value::Numeric(n, target_scale))
}

/// Returns the error for a value with more fractional digits than a `numeric` column without a scale stores.
pub(crate) fn too_many_digits() -> Error {
    Error::new(
        ErrorKind::NumericOutOfRange,
        format!("unconstrained numeric supports at most {UNCONSTRAINED_SCALE} digits after the decimal point"),
    )
    .hint("Declare the column as numeric(precision, scale), or round the value.")
}

fn float_to_integer(f: f64, to: &SqlType) -> Result<Value> {
    let rounded = f.round_ties_even();
    if !rounded.is_finite() || rounded.abs() > 1e19 {
        return Err(out_of_range(to));
    }
    integer(rounded as i128, to)
}

fn integer(n: i128, to: &SqlType) -> Result<Value> {
    let value = match to {
        SqlType::Int2 => i16::try_from(n).ok().map(Value::Int2),
        SqlType::Int4 => i32::try_from(n).ok().map(Value::Int4),
        _ => i64::try_from(n).ok().map(Value::Int8),
    };
    value.ok_or_else(|| out_of_range(to))
}

fn out_of_range(ty: &SqlType) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(value: Value, from: &SqlType, to: &SqlType) -> Result<Value> {
        super::convert(value, from, to, &Zone::UTC)
    }

    #[test]
    fn rejects_integers_out_of_range() {
        assert_eq!(convert(Value::Int8(7), &SqlType::Int8, &SqlType::Int4).ok(), Some(Value::Int4(7)));
        let error = convert(Value::Int8(1 << 40), &SqlType::Int8, &SqlType::Int4)
            .expect_err("the value does not fit in an integer");
        assert_eq!(error.kind(), ErrorKind::NumericOutOfRange);
    }

    #[test]
    fn rounds_numerics_to_scale_and_rejects_overflow() {
        let ty = SqlType::Numeric(Some((5, 2)));
        assert_eq!(convert(Value::Numeric(12345, 3), &ty, &ty).ok(), Some(Value::Numeric(1235, 2)));
        let error = convert(Value::Int4(1000), &SqlType::Int4, &ty)
            .expect_err("numeric(5, 2) allows only three digits before the decimal point");
        assert_eq!(error.kind(), ErrorKind::NumericOutOfRange);
    }

    #[test]
    fn varchar_rejects_excess_length_except_trailing_spaces() {
        let ty = SqlType::Varchar(Some(3));
        assert_eq!(convert(Value::Text("abc  ".into()), &SqlType::Text, &ty).ok(), Some(Value::Text("abc".into())));
        let error = convert(Value::Text("abcd".into()), &SqlType::Text, &ty)
            .expect_err("four characters do not fit in varchar(3)");
        assert_eq!(error.kind(), ErrorKind::StringTooLong);
    }

    #[test]
    fn rounds_times_to_column_precision() {
        let to = |value: &Value, from: &SqlType, to: &SqlType| convert(value.clone(), from, to).ok();
        let (default_precision, whole_seconds) = (SqlType::Timestamp(None), SqlType::Timestamp(Some(0)));
        let value = Value::Timestamp(1_700_000_000_500_000);
        assert_eq!(to(&value, &default_precision, &whole_seconds), Some(Value::Timestamp(1_700_000_001_000_000)));
        assert_eq!(
            to(&value, &default_precision, &SqlType::TimestampTz(Some(0))),
            Some(Value::TimestampTz(1_700_000_001_000_000))
        );
        assert_eq!(to(&value, &default_precision, &SqlType::Timestamp(Some(1))), Some(value.clone()));
        assert_eq!(to(&value, &default_precision, &default_precision), Some(value.clone()));
        assert_eq!(
            to(&Value::Text("1999-12-31 23:59:59.5".into()), &SqlType::Text, &whole_seconds),
            to(&Value::Text("1999-12-31 23:59:59".into()), &SqlType::Text, &default_precision),
        );
        // The last microsecond of a day rounds up to 24:00:00.
        let last = Value::Timestamp(MICROS_PER_DAY - 1);
        assert_eq!(to(&last, &default_precision, &SqlType::Time(Some(3))), Some(Value::Time(MICROS_PER_DAY)));
        let list = SqlType::Array(Box::new(SqlType::Time(Some(2))));
        assert_eq!(
            to(&Value::Text("{00:00:00.005,NULL}".into()), &SqlType::Text, &list),
            Some(Value::Array(vec![Value::Time(10_000), Value::Null]))
        );
    }

    #[test]
    fn parses_text_as_column_type() {
        assert_eq!(
            convert(Value::Text("1970-01-02".into()), &SqlType::Text, &SqlType::Date).ok(),
            Some(Value::Date(1))
        );
        let error = convert(Value::Text("x".into()), &SqlType::Text, &SqlType::Int4).expect_err("not a number");
        assert_eq!(error.kind(), ErrorKind::InvalidText);
    }
}
