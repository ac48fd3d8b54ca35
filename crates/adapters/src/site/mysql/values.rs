//! Converts between Atoll's values and the driver's.
//!
//! Invariant: a value that is written with [`encode`] and read with [`decode`] is unchanged. A value that the site's
//! column or Atoll's type cannot represent is an error; it is never rounded or truncated.

use super::numeric::{self, is_exact_numeric};
use crate::site::predicate::Unstorable;
use atoll_model::text::{civil_from_days, days_from_civil};
use atoll_model::{Error, ErrorKind, ExactType, Result, Row, SqlType, UNCONSTRAINED_SCALE, Value, Zone, effort, text};
use mysql_async::Value as Wire;

const DAY: i64 = 86_400_000_000;
const HOUR: i64 = 3_600_000_000;
const MINUTE: i64 = 60_000_000;
const SECOND: i64 = 1_000_000;

/// The maximum wire size of a parameter in bytes, excluding its string data.
const PARAMETER_OVERHEAD: usize = 16;

/// The parameters of a statement.
#[derive(Default)]
pub(super) struct Params(Vec<Wire>);

impl Params {
    /// Returns an empty parameter list.
    pub(super) fn none() -> Self {
        Params::default()
    }

    /// Appends further parameters.
    pub(super) fn followed_by(mut self, rest: Params) -> Self {
        self.0.extend(rest.0);
        self
    }

    /// Returns an upper bound on the parameters' wire size in bytes.
    pub(super) fn size(&self) -> usize {
        let sizes = self.0.iter().map(|value| match value {
            Wire::Bytes(bytes) => bytes.len() + PARAMETER_OVERHEAD,
            _ => PARAMETER_OVERHEAD,
        });
        sizes.sum::<usize>() + PARAMETER_OVERHEAD
    }

    /// Converts the parameters to the driver's type.
    pub(super) fn into_driver(self) -> mysql_async::Params {
        if self.0.is_empty() { mysql_async::Params::Empty } else { mysql_async::Params::Positional(self.0) }
    }
}

impl FromIterator<Wire> for Params {
    fn from_iter<I: IntoIterator<Item = Wire>>(values: I) -> Self {
        Params(values.into_iter().collect())
    }
}

/// Locates a value that the site's column cannot hold. `is_adopted` is true for a column of an adopted table.
pub(super) fn unstorable(ty: &SqlType, value: &Value, is_adopted: bool) -> Option<Unstorable> {
    let days = match value {
        Value::Exact(number) if is_adopted && is_exact_numeric(ty) => return numeric::outside_decimal(number.text()),
        Value::Date(days) => i64::from(*days),
        Value::Timestamp(micros) | Value::TimestampTz(micros) => micros.div_euclid(DAY),
        _ => return None,
    };
    match civil_from_days(days).0 {
        ..=0 => Some(Unstorable::BelowAll),
        1..=9999 => None,
        _ => Some(Unstorable::AboveAll),
    }
}

/// Encodes a value that is compared with a column. An [`unstorable`] value becomes NULL, which equals nothing.
pub(super) fn encode_operand(ty: &SqlType, value: &Value, is_adopted: bool) -> Result<Wire> {
    match value {
        _ if unstorable(ty, value, is_adopted).is_some() => Ok(Wire::NULL),
        Value::Exact(number) if !is_adopted && is_exact_numeric(ty) => Ok(numeric::sort_key(number.text()).into()),
        _ => encode_stored(ty, value, is_adopted),
    }
}

/// Encodes a value that is written to a column.
pub(super) fn encode_stored(ty: &SqlType, value: &Value, is_adopted: bool) -> Result<Wire> {
    match value {
        Value::Exact(number) if is_adopted && is_exact_numeric(ty) => Ok(numeric::decimal(number.text())?.into()),
        _ => encode(ty, value),
    }
}

/// Encodes a value for a column that Atoll has created.
pub(super) fn encode(ty: &SqlType, value: &Value) -> Result<Wire> {
    Ok(match (ty, value) {
        (_, Value::Null) => Wire::NULL,
        (SqlType::Bool, Value::Bool(v)) => Wire::Int(i64::from(*v)),
        (SqlType::Int2, Value::Int2(v)) => Wire::Int(i64::from(*v)),
        (SqlType::Int4, Value::Int4(v)) => Wire::Int(i64::from(*v)),
        (SqlType::Int8, Value::Int8(v)) => Wire::Int(*v),
        (SqlType::Float4, Value::Float4(v)) if v.is_finite() => Wire::Float(*v),
        (SqlType::Float8, Value::Float8(v)) if v.is_finite() => Wire::Double(*v),
        (SqlType::Float4, Value::Float4(_)) | (SqlType::Float8, Value::Float8(_)) => {
            return Err(Error::new(ErrorKind::NumericOutOfRange, "a MySQL site cannot store NaN or infinity"));
        }
        (SqlType::Numeric(_), Value::Numeric(..)) | (SqlType::Array(_), Value::Array(_)) => {
            Wire::Bytes(text::to_text(ty, value).into_bytes())
        }
        (SqlType::Exact(ExactType::Numeric(_)), Value::Exact(v)) => numeric::encode(v.text()).into(),
        (SqlType::Exact(_), Value::Exact(v)) => v.text().into(),
        (ty, Value::Text(v)) if ty.has_text_values() => Wire::Bytes(v.as_bytes().to_vec()),
        (SqlType::Bytea, Value::Bytea(v)) => Wire::Bytes(v.clone()),
        (SqlType::Date, Value::Date(days)) => encode_datetime(i64::from(*days), 0)?,
        (SqlType::Time(_), Value::Time(v)) => {
            let [hours, minutes, seconds, micros] = split_time(*v);
            Wire::Time(false, (hours / 24) as u32, (hours % 24) as u8, minutes as u8, seconds as u8, micros as u32)
        }
        (SqlType::Timestamp(_), Value::Timestamp(v)) | (SqlType::TimestampTz(_), Value::TimestampTz(v)) => {
            encode_datetime(v.div_euclid(DAY), v.rem_euclid(DAY))?
        }
        (ty, value) => return Err(Error::internal(format!("value {value:?} is not of type {ty}"))),
    })
}

/// Encodes a date and time. The server supports only the years 1 to 9999.
fn encode_datetime(days: i64, micros: i64) -> Result<Wire> {
    let (year, month, day) = civil_from_days(days);
    let [hours, minutes, seconds, micros] = split_time(micros);
    let year = u16::try_from(year).ok().filter(|year| (1..=9999).contains(year)).ok_or_else(|| {
        Error::new(ErrorKind::DatetimeOverflow, "a MySQL site cannot store dates before year 1 or after year 9999")
    })?;
    Ok(Wire::Date(year, month as u8, day as u8, hours as u8, minutes as u8, seconds as u8, micros as u32))
}

/// Splits a time of day into hours, minutes, seconds and microseconds.
fn split_time(micros: i64) -> [i64; 4] {
    [micros / HOUR, micros % HOUR / MINUTE, micros % MINUTE / SECOND, micros % SECOND]
}

/// Decodes a stored value from the site.
pub(super) fn decode(ty: &SqlType, wire: Wire) -> Result<Value> {
    let type_mismatch = |wire: &Wire| {
        Error::new(
            ErrorKind::DatatypeMismatch,
            format!("site returned {} for a value of type {ty}", describe_wire_type(wire)),
        )
        .hint("The table may have been altered directly at the site.")
    };
    Ok(match (ty, wire) {
        (_, Wire::NULL) => Value::Null,
        (SqlType::Bool, Wire::Int(v @ (0 | 1))) => Value::Bool(v == 1),
        (SqlType::Bool, Wire::Int(v)) => return Err(out_of_range(format!("{v} is not a valid boolean"))),
        (SqlType::Int2, Wire::Int(v)) => Value::Int2(v.try_into().map_err(|_| type_mismatch(&Wire::Int(v)))?),
        (SqlType::Int4, Wire::Int(v)) => Value::Int4(v.try_into().map_err(|_| type_mismatch(&Wire::Int(v)))?),
        (SqlType::Int8, Wire::Int(v)) => Value::Int8(v),
        (SqlType::Float4, Wire::Float(v)) => Value::Float4(v),
        (SqlType::Float8, Wire::Double(v)) => Value::Float8(v),
        (SqlType::Numeric(limits), Wire::Bytes(bytes)) => {
            let (unscaled, scale) = text::parse_numeric(&utf8_string(bytes)?, *limits)?;
            debug_assert_eq!(scale, limits.map_or(UNCONSTRAINED_SCALE, |(_, s)| s));
            Value::Numeric(unscaled, scale)
        }
        (SqlType::Exact(exact @ ExactType::Numeric(_)), Wire::Bytes(bytes)) => {
            Value::exact(exact, numeric::decode(&utf8_string(bytes)?)?)
        }
        (SqlType::Exact(exact), Wire::Bytes(bytes)) => Value::exact(exact, utf8_string(bytes)?),
        (SqlType::Char(_), Wire::Bytes(bytes)) => {
            let mut text = utf8_string(bytes)?;
            text.truncate(text.trim_end_matches(' ').len());
            Value::Text(text)
        }
        (SqlType::Uuid, Wire::Bytes(bytes)) => Value::Text(text::parse_uuid(&utf8_string(bytes)?)?),
        (
            SqlType::Text | SqlType::Varchar(_) | SqlType::Json | SqlType::Jsonb | SqlType::Inet | SqlType::Interval,
            Wire::Bytes(bytes),
        ) => Value::Text(utf8_string(bytes)?),
        (SqlType::Array(item), Wire::Bytes(bytes)) => {
            Value::Array(text::parse_array(item, &utf8_string(bytes)?, &Zone::UTC)?)
        }
        (SqlType::Bytea, Wire::Bytes(bytes)) => Value::Bytea(bytes),
        (SqlType::Date, Wire::Date(year, month, day, 0, 0, 0, 0)) => Value::Date(
            days_since_epoch(year, month, day)?.try_into().map_err(|_| out_of_range("the date is too large".into()))?,
        ),
        (SqlType::Timestamp(_), Wire::Date(year, month, day, hour, minute, second, micros)) => {
            Value::Timestamp(days_since_epoch(year, month, day)? * DAY + time_to_micros(hour, minute, second, micros))
        }
        (SqlType::TimestampTz(_), Wire::Date(year, month, day, hour, minute, second, micros)) => {
            Value::TimestampTz(days_since_epoch(year, month, day)? * DAY + time_to_micros(hour, minute, second, micros))
        }
        (SqlType::Time(_), Wire::Time(false, days @ 0..=1, hour, minute, second, micros)) => {
            let time = i64::from(days) * DAY + time_to_micros(hour, minute, second, micros);
            if time > DAY {
                return Err(Error::new(ErrorKind::DatetimeOverflow, "time value from site is longer than one day"));
            }
            Value::Time(time)
        }
        (SqlType::Time(_), Wire::Time(..)) => {
            return Err(Error::new(
                ErrorKind::DatetimeOverflow,
                "time value from site is negative or longer than one day",
            ));
        }
        (_, wire) => return Err(type_mismatch(&wire)),
    })
}

/// Decodes a computed value, for which the server may have chosen a different numeric type.
pub(super) fn decode_computed(ty: &SqlType, wire: Wire) -> Result<Value> {
    let overflow = || out_of_range(format!("it does not fit in type {ty}"));
    match (ty, wire) {
        (SqlType::Bool | SqlType::Int2 | SqlType::Int4 | SqlType::Int8, wire @ (Wire::UInt(_) | Wire::Bytes(_))) => {
            let number = match wire {
                Wire::UInt(v) => i64::try_from(v).map_err(|_| overflow())?,
                // A decimal, such as the result of `sum`.
                Wire::Bytes(bytes) => text::parse_i64(&utf8_string(bytes)?)?,
                _ => return Err(overflow()),
            };
            decode_computed(ty, Wire::Int(number))
        }
        (SqlType::Int2, Wire::Int(v)) => v.try_into().map(Value::Int2).map_err(|_| overflow()),
        (SqlType::Int4, Wire::Int(v)) => v.try_into().map(Value::Int4).map_err(|_| overflow()),
        (SqlType::Float4, Wire::Double(v)) => match v as f32 {
            narrow if narrow.is_finite() => Ok(Value::Float4(narrow)),
            _ => Err(overflow()),
        },
        (SqlType::Float8, Wire::Float(v)) => Ok(Value::Float8(f64::from(v))),
        (SqlType::Float8, Wire::Double(v)) if !v.is_finite() => Err(overflow()),
        (SqlType::Numeric(_), Wire::Int(v)) => decode(ty, Wire::Bytes(v.to_string().into_bytes())),
        (ty, wire) => decode(ty, wire),
    }
}

fn time_to_micros(hour: u8, minute: u8, second: u8, micros: u32) -> i64 {
    i64::from(hour) * HOUR + i64::from(minute) * MINUTE + i64::from(second) * SECOND + i64::from(micros)
}

fn days_since_epoch(year: u16, month: u8, day: u8) -> Result<i64> {
    if year == 0 || month == 0 || day == 0 {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "date value from site has a zero year, month or day"));
    }
    Ok(days_from_civil(i64::from(year), u32::from(month), u32::from(day)))
}

fn utf8_string(bytes: Vec<u8>) -> Result<String> {
    String::from_utf8(bytes)
        .map_err(|_| Error::new(ErrorKind::InvalidEncoding, "text value from site is not valid UTF-8"))
}

fn out_of_range(reason: String) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, format!("value from site is out of range: {reason}"))
}

fn describe_wire_type(wire: &Wire) -> &'static str {
    match wire {
        Wire::NULL => "NULL",
        Wire::Bytes(_) => "text",
        Wire::Int(_) | Wire::UInt(_) => "an integer of a different size",
        Wire::Float(_) | Wire::Double(_) => "a floating-point number",
        Wire::Date(..) => "a date or timestamp",
        Wire::Time(..) => "a time",
    }
}

/// Decodes a row whose columns have the given types.
pub(super) fn decode_row<'a>(row: mysql_async::Row, types: impl Iterator<Item = &'a SqlType>) -> Result<Row> {
    effort::add_rows_read(1);
    row.unwrap().into_iter().zip(types).map(|(wire, ty)| decode(ty, wire)).collect()
}

/// Returns a column as an unsigned integer, or 0 if it is not one.
pub(super) fn column_u64(row: &mysql_async::Row, column: usize) -> u64 {
    match row.as_ref(column) {
        Some(Wire::Int(v)) => u64::try_from(*v).unwrap_or_default(),
        Some(Wire::UInt(v)) => *v,
        Some(Wire::Bytes(bytes)) => std::str::from_utf8(bytes).ok().and_then(|t| t.parse().ok()).unwrap_or_default(),
        _ => 0,
    }
}

/// Returns a column as a string, or an empty string if it is not text.
pub(super) fn column_string(row: &mysql_async::Row, column: usize) -> String {
    match row.as_ref(column) {
        Some(Wire::Bytes(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() -> Result<()> {
        for (ty, value) in [
            (SqlType::Bool, Value::Bool(true)),
            (SqlType::Int8, Value::Int8(i64::MIN)),
            (SqlType::Float8, Value::Float8(-0.1)),
            (SqlType::Numeric(Some((5, 2))), Value::Numeric(-12345, 2)),
            (SqlType::Numeric(None), Value::Numeric(15 * 10i128.pow(9), 10)),
            (SqlType::Text, Value::Text("ä b ".into())),
            (SqlType::Uuid, Value::Text("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11".into())),
            (SqlType::Bytea, Value::Bytea(vec![0, 255])),
            (SqlType::Date, Value::Date(-1)),
            (SqlType::Time(None), Value::Time(DAY)),
            (SqlType::Timestamp(None), Value::Timestamp(-1)),
            (SqlType::TimestampTz(None), Value::TimestampTz(1)),
            (SqlType::Array(Box::new(SqlType::Int4)), Value::Array(vec![Value::Int4(1), Value::Null])),
        ] {
            assert_eq!(decode(&ty, encode(&ty, &value)?)?, value, "{ty}");
        }
        Ok(())
    }

    #[test]
    fn decodes_computed_numbers() -> Result<()> {
        let text = |text: &str| Wire::Bytes(text.as_bytes().to_vec());
        for (ty, wire, value) in [
            (SqlType::Bool, Wire::UInt(1), Value::Bool(true)),
            (SqlType::Int2, Wire::Int(-32768), Value::Int2(i16::MIN)),
            (SqlType::Int8, text("-9223372036854775808"), Value::Int8(i64::MIN)),
            (SqlType::Int8, Wire::UInt(7), Value::Int8(7)),
            (SqlType::Float4, Wire::Double(f64::from(0.1f32)), Value::Float4(0.1)),
            (SqlType::Float8, Wire::Float(0.5), Value::Float8(0.5)),
            (SqlType::Numeric(Some((38, 2))), Wire::Int(-5), Value::Numeric(-500, 2)),
            (SqlType::Numeric(Some((38, 2))), text("1.5"), Value::Numeric(150, 2)),
        ] {
            assert_eq!(decode_computed(&ty, wire)?, value, "{ty}");
        }
        for (ty, wire) in [
            (SqlType::Int2, Wire::Int(32768)),
            (SqlType::Int4, Wire::Int(i64::MIN)),
            (SqlType::Int8, text("9223372036854775808")),
            (SqlType::Int8, Wire::UInt(u64::MAX)),
            (SqlType::Float4, Wire::Double(1e300)),
            (SqlType::Float8, Wire::Double(f64::INFINITY)),
            (SqlType::Numeric(Some((3, 0))), text("1000")),
        ] {
            assert_eq!(decode_computed(&ty, wire).err().map(|e| e.kind()), Some(ErrorKind::NumericOutOfRange), "{ty}");
        }
        Ok(())
    }

    #[test]
    fn rejects_unrepresentable_values() {
        let kind = |outcome: Result<Wire>| outcome.err().map(|e| e.kind());
        assert_eq!(kind(encode(&SqlType::Float8, &Value::Float8(f64::NAN))), Some(ErrorKind::NumericOutOfRange));
        assert_eq!(kind(encode(&SqlType::Date, &Value::Date(i32::MAX))), Some(ErrorKind::DatetimeOverflow));
        assert_eq!(
            kind(encode(&SqlType::Timestamp(None), &Value::Timestamp(i64::MIN))),
            Some(ErrorKind::DatetimeOverflow)
        );
        assert!(decode(&SqlType::Date, Wire::Date(0, 0, 0, 0, 0, 0, 0)).is_err());
        assert!(decode(&SqlType::Time(None), Wire::Time(true, 0, 1, 0, 0, 0)).is_err());
        assert!(decode(&SqlType::Bool, Wire::Int(2)).is_err());
        assert!(decode(&SqlType::Int4, Wire::Bytes(b"1".to_vec())).is_err());
    }
}
