//! Encodes and decodes values in PostgreSQL's binary format (`typsend`, `typreceive`).
//!
//! Invariant: a value that is written with [`encode`] and read with [`decode`] is unchanged. A site's value that
//! Atoll's type cannot represent is an error.

use super::numeric;
use atoll_model::text::{Inet, Interval};
use atoll_model::{Error, ErrorKind, Result, SqlType, UNCONSTRAINED_SCALE, Value, text};
use bytes::{BufMut, Bytes, BytesMut};
use std::error::Error as StdError;
use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, to_sql_checked};

/// The offset of PostgreSQL's epoch (2000-01-01) from the Unix epoch.
const EPOCH_DAYS: i32 = 10_957;
const EPOCH_MICROS: i64 = EPOCH_DAYS as i64 * 86_400_000_000;

/// The version byte that precedes a binary `jsonb` value.
const JSONB_VERSION: u8 = 1;

/// A typed value as a statement parameter.
#[derive(Debug)]
pub(super) struct Param<'a>(pub(super) &'a SqlType, pub(super) &'a Value);

/// A parameter that is already encoded.
#[derive(Debug)]
pub(super) struct Encoded(Option<Bytes>);

impl Encoded {
    /// Encodes a value of the given type.
    ///
    /// # Errors
    /// Fails if the value cannot be represented in the server's type.
    pub(super) fn new(ty: &SqlType, value: &Value) -> Result<Self> {
        if value.is_null() {
            return Ok(Encoded(None));
        }
        let mut out = BytesMut::new();
        encode(ty, value, &mut out)?;
        Ok(Encoded(Some(out.freeze())))
    }
}

/// The values of one column as an array parameter.
#[derive(Debug)]
pub(super) struct ArrayParam<'a>(pub(super) &'a SqlType, pub(super) Vec<&'a Value>);

/// A parameter and its type, as the driver requires.
pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// Returns the driver's type for a parameter.
pub(super) fn param_type(ty: &SqlType) -> Type {
    // All of Atoll's types are built-in PostgreSQL types, which the driver supports.
    Type::from_oid(ty.pg_oid()).unwrap_or(Type::TEXT)
}

/// Like [`param_type`], for an array of such values. Array values are sent as text, because `unnest` would flatten
/// them.
pub(super) fn array_param_type(ty: &SqlType) -> Type {
    match ty {
        SqlType::Array(_) => Type::TEXT_ARRAY,
        ty => param_type(&SqlType::Array(Box::new(ty.clone()))),
    }
}

impl ToSql for Param<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn StdError + Sync + Send>> {
        if self.1.is_null() {
            return Ok(IsNull::Yes);
        }
        encode(self.0, self.1, out)?;
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

impl ToSql for Encoded {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn StdError + Sync + Send>> {
        let Some(bytes) = &self.0 else { return Ok(IsNull::Yes) };
        out.put_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

impl ToSql for ArrayParam<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn StdError + Sync + Send>> {
        let ArrayParam(ty, values) = self;
        let oid = if matches!(ty, SqlType::Array(_)) { Type::TEXT.oid() } else { ty.pg_oid() };
        encode_array(oid, values, out, |value, out| match ty {
            SqlType::Array(_) => {
                out.put_slice(text::to_text(ty, value).as_bytes());
                Ok(())
            }
            ty => encode(ty, value, out),
        })?;
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// Encodes a non-NULL value.
pub(super) fn encode(ty: &SqlType, value: &Value, out: &mut BytesMut) -> Result<()> {
    match (ty, value) {
        (SqlType::Bool, Value::Bool(v)) => out.put_u8(u8::from(*v)),
        (SqlType::Int2, Value::Int2(v)) => out.put_i16(*v),
        (SqlType::Int4, Value::Int4(v)) => out.put_i32(*v),
        (SqlType::Int8, Value::Int8(v)) => out.put_i64(*v),
        (SqlType::Float4, Value::Float4(v)) => out.put_f32(*v),
        (SqlType::Float8, Value::Float8(v)) => out.put_f64(*v),
        (SqlType::Numeric(_), Value::Numeric(unscaled, scale)) => numeric::encode(*unscaled, *scale, out),
        (SqlType::Uuid, Value::Text(v)) => {
            let bytes = text::uuid_bytes(v).ok_or_else(|| text::invalid_text("uuid", v))?;
            out.put_slice(&bytes);
        }
        (SqlType::Inet, Value::Text(v)) => out.put_slice(&Inet::parse(v)?.to_bytes()),
        (SqlType::Interval, Value::Text(v)) => {
            let span = text::parse_interval(v)?;
            out.put_i64(span.micros);
            out.put_i32(span.days);
            out.put_i32(span.months);
        }
        (SqlType::Jsonb, Value::Text(v)) => {
            out.put_u8(JSONB_VERSION);
            out.put_slice(v.as_bytes());
        }
        (SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Json, Value::Text(v)) => {
            out.put_slice(v.as_bytes());
        }
        (SqlType::Bytea, Value::Bytea(v)) => out.put_slice(v),
        (SqlType::Date, Value::Date(v)) => out.put_i32(v.checked_sub(EPOCH_DAYS).ok_or_else(out_of_range_error)?),
        (SqlType::Time(_), Value::Time(v)) => out.put_i64(*v),
        (SqlType::Timestamp(_), Value::Timestamp(v)) | (SqlType::TimestampTz(_), Value::TimestampTz(v)) => {
            out.put_i64(v.checked_sub(EPOCH_MICROS).ok_or_else(out_of_range_error)?);
        }
        (SqlType::Array(item), Value::Array(items)) => {
            encode_array(item.pg_oid(), &items.iter().collect::<Vec<_>>(), out, |value, out| encode(item, value, out))?;
        }
        (ty, value) => return Err(Error::internal(format!("value {value:?} is not of type {ty}"))),
    }
    Ok(())
}

/// Encodes a one-dimensional array.
fn encode_array(
    item: u32,
    values: &[&Value],
    out: &mut BytesMut,
    encode: impl Fn(&Value, &mut BytesMut) -> Result<()>,
) -> Result<()> {
    let too_long = || Error::new(ErrorKind::ProgramLimit, "array is too large to send to a site");
    out.put_i32(i32::from(!values.is_empty()));
    out.put_i32(i32::from(values.iter().any(|v| v.is_null())));
    out.put_u32(item);
    if values.is_empty() {
        return Ok(());
    }
    out.put_i32(i32::try_from(values.len()).map_err(|_| too_long())?);
    out.put_i32(1);
    for value in values {
        if value.is_null() {
            out.put_i32(-1);
            continue;
        }
        let length_offset = out.len();
        out.put_i32(0);
        encode(value, out)?;
        let length = i32::try_from(out.len() - length_offset - 4).map_err(|_| too_long())?;
        out[length_offset..length_offset + 4].copy_from_slice(&length.to_be_bytes());
    }
    Ok(())
}

/// The undecoded bytes of a column, or `None` for NULL.
pub(super) struct Raw<'a>(pub(super) Option<&'a [u8]>);

impl<'a> FromSql<'a> for Raw<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn StdError + Sync + Send>> {
        Ok(Raw(Some(raw)))
    }

    fn from_sql_null(_: &Type) -> Result<Self, Box<dyn StdError + Sync + Send>> {
        Ok(Raw(None))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

/// Decodes a non-NULL value.
pub(super) fn decode(ty: &SqlType, bytes: &[u8]) -> Result<Value> {
    Ok(match ty {
        SqlType::Bool => Value::Bool(decode_boolean(bytes)?),
        SqlType::Int2 => Value::Int2(i16::from_be_bytes(fixed_bytes(bytes)?)),
        SqlType::Int4 => Value::Int4(i32::from_be_bytes(fixed_bytes(bytes)?)),
        SqlType::Int8 => Value::Int8(i64::from_be_bytes(fixed_bytes(bytes)?)),
        SqlType::Float4 => Value::Float4(f32::from_be_bytes(fixed_bytes(bytes)?)),
        SqlType::Float8 => Value::Float8(f64::from_be_bytes(fixed_bytes(bytes)?)),
        SqlType::Numeric(limits) => {
            let scale = limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale);
            Value::Numeric(numeric::decode(bytes, scale)?, scale)
        }
        SqlType::Uuid => Value::Text(text::uuid_text(fixed_bytes(bytes)?)),
        SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Json | SqlType::Jsonb => {
            Value::Text(decode_text(ty, bytes)?.to_owned())
        }
        SqlType::Bytea => Value::Bytea(bytes.to_vec()),
        SqlType::Date => Value::Date(decode_date(bytes)?),
        SqlType::Time(_) => Value::Time(i64::from_be_bytes(fixed_bytes(bytes)?)),
        SqlType::Timestamp(_) => Value::Timestamp(decode_timestamp(bytes)?),
        SqlType::TimestampTz(_) => Value::TimestampTz(decode_timestamp(bytes)?),
        SqlType::Array(item) => Value::Array(
            array_elements(bytes)?
                .into_iter()
                .map(|element| element.map_or(Ok(Value::Null), |bytes| decode(item, bytes)))
                .collect::<Result<_>>()?,
        ),
        SqlType::Inet => Value::Text(decode_inet(bytes)?),
        SqlType::Interval => Value::Text(decode_interval(bytes)?),
    })
}

/// Decodes an `inet` to text.
pub(super) fn decode_inet(bytes: &[u8]) -> Result<String> {
    Inet::from_bytes(bytes).map(|address| address.to_string()).ok_or_else(|| malformed("unknown inet address family"))
}

/// Decodes an `interval` to text.
pub(super) fn decode_interval(bytes: &[u8]) -> Result<String> {
    let [a, b, c, d, e, f, g, h, days @ .., m, n, o, p] = fixed_bytes::<16>(bytes)?;
    let span = Interval {
        months: i32::from_be_bytes([m, n, o, p]),
        days: i32::from_be_bytes(days),
        micros: i64::from_be_bytes([a, b, c, d, e, f, g, h]),
    };
    Ok(span.to_string())
}

/// Checks that a value has exactly `N` bytes and returns them.
pub(super) fn fixed_bytes<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| malformed(&format!("{} bytes instead of {N}", bytes.len())))
}

/// Decodes a `boolean`.
pub(super) fn decode_boolean(bytes: &[u8]) -> Result<bool> {
    Ok(fixed_bytes::<1>(bytes)?[0] != 0)
}

/// Decodes a value of a text type, removing the `jsonb` version byte and `char` padding.
pub(super) fn decode_text<'a>(ty: &SqlType, bytes: &'a [u8]) -> Result<&'a str> {
    let bytes = match (ty, bytes) {
        (SqlType::Jsonb, [JSONB_VERSION, rest @ ..]) => rest,
        (SqlType::Jsonb, _) => return Err(malformed("unknown jsonb version")),
        _ => bytes,
    };
    let characters = std::str::from_utf8(bytes)
        .map_err(|_| Error::new(ErrorKind::InvalidEncoding, "text value from site is not valid UTF-8"))?;
    Ok(if matches!(ty, SqlType::Char(_)) { characters.trim_end_matches(' ') } else { characters })
}

/// Decodes a `date` to days since the Unix epoch.
pub(super) fn decode_date(bytes: &[u8]) -> Result<i32> {
    let days = i32::from_be_bytes(fixed_bytes(bytes)?);
    let shifted = days.checked_add(EPOCH_DAYS).filter(|_| days != i32::MIN);
    shifted.ok_or_else(infinite_value_error)
}

/// Decodes a `timestamp` or `timestamptz` to microseconds since the Unix epoch.
pub(super) fn decode_timestamp(bytes: &[u8]) -> Result<i64> {
    let micros = i64::from_be_bytes(fixed_bytes(bytes)?);
    let shifted = micros.checked_add(EPOCH_MICROS).filter(|_| micros != i64::MIN);
    shifted.ok_or_else(infinite_value_error)
}

/// Splits an array into its undecoded elements.
pub(super) fn array_elements(bytes: &[u8]) -> Result<Vec<Option<&[u8]>>> {
    use fallible_iterator::FallibleIterator as _;
    let array = postgres_protocol::types::array_from_sql(bytes).map_err(|e| malformed(&e.to_string()))?;
    let dimensions: Vec<_> = array.dimensions().collect().map_err(|e| malformed(&e.to_string()))?;
    if dimensions.len() > 1 || dimensions.iter().any(|d| d.lower_bound != 1) {
        return Err(Error::unsupported(
            "arrays with multiple dimensions or a lower bound other than 1 cannot be read from a site",
        ));
    }
    array.values().collect().map_err(|e| malformed(&e.to_string()))
}

fn malformed(reason: &str) -> Error {
    Error::new(ErrorKind::InvalidBinary, format!("malformed value from site: {reason}"))
}

fn infinite_value_error() -> Error {
    Error::new(ErrorKind::DatetimeOverflow, "infinite date or timestamp from site is not supported")
}

fn out_of_range_error() -> Error {
    Error::new(ErrorKind::DatetimeOverflow, "date or timestamp is out of range for a PostgreSQL site")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() -> Result<()> {
        let array = |items: Vec<Value>| Value::Array(items);
        for (ty, value) in [
            (SqlType::Bool, Value::Bool(true)),
            (SqlType::Int2, Value::Int2(-7)),
            (SqlType::Int8, Value::Int8(i64::MIN)),
            (SqlType::Float4, Value::Float4(-0.5)),
            (SqlType::Float8, Value::Float8(f64::INFINITY)),
            (SqlType::Numeric(Some((5, 2))), Value::Numeric(-12345, 2)),
            (SqlType::Numeric(None), Value::Numeric(15 * 10i128.pow(9), 10)),
            (SqlType::Text, Value::Text("ä b ".into())),
            (SqlType::Char(5), Value::Text("ä b".into())),
            (SqlType::Uuid, Value::Text("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11".into())),
            (SqlType::Jsonb, Value::Text("{\"a\": 1}".into())),
            (SqlType::Bytea, Value::Bytea(vec![0, 255])),
            (SqlType::Date, Value::Date(-1)),
            (SqlType::Time(None), Value::Time(86_399_999_999)),
            (SqlType::TimestampTz(None), Value::TimestampTz(1)),
            (SqlType::Array(Box::new(SqlType::Int4)), array(vec![Value::Int4(1), Value::Null])),
            (SqlType::Array(Box::new(SqlType::Text)), array(vec![])),
        ] {
            let mut out = BytesMut::new();
            encode(&ty, &value, &mut out)?;
            assert_eq!(decode(&ty, &out)?, value, "{ty}");
        }
        Ok(())
    }

    #[test]
    fn rejects_unrepresentable_values() {
        for days in [i32::MIN, i32::MAX] {
            assert!(decode(&SqlType::Date, &days.to_be_bytes()).is_err());
        }
        assert!(decode(&SqlType::Timestamp(None), &i64::MAX.to_be_bytes()).is_err());
        assert!(decode(&SqlType::Int4, &[0; 8]).is_err());
        assert!(decode(&SqlType::Text, &[0xff]).is_err());
        assert!(encode(&SqlType::Int4, &Value::Int8(1), &mut BytesMut::new()).is_err());
    }
}
