//! Encodes and decodes values in PostgreSQL's binary format (`typsend`, `typreceive`).
//!
//! Invariant: a value that is written with [`encode`] and read with [`decode`] is unchanged. A site's value that
//! Atoll's type cannot represent is an error.

use super::types::is_array;
use super::{exact, numeric};
use atoll_model::binary::{NULL_LENGTH, Reader};
use atoll_model::text::{Inet, Interval};
use atoll_model::{Error, ErrorKind, Result, SqlType, UNCONSTRAINED_SCALE, Value, text};
use bytes::{BufMut, Bytes, BytesMut};
use std::error::Error as StdError;
use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, to_sql_checked};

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
    if is_array(ty) { Type::TEXT_ARRAY } else { param_type(&SqlType::Array(Box::new(ty.base()))) }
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
        let as_text = is_array(ty);
        let oid = if as_text { Type::TEXT.oid() } else { ty.pg_oid() };
        encode_array(oid, &one_dimension(values.len())?, values, out, |value, out| {
            if !as_text {
                return encode(ty, value, out);
            }
            out.put_slice(text::to_text(ty, value).as_bytes());
            Ok(())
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
        (SqlType::Interval, Value::Text(v)) => encode_interval(v, out)?,
        (SqlType::Jsonb, Value::Text(v)) => encode_jsonb(v, out),
        (SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Json, Value::Text(v)) => {
            out.put_slice(v.as_bytes());
        }
        (SqlType::Bytea, Value::Bytea(v)) => out.put_slice(v),
        (SqlType::Date, Value::Date(v)) => out.put_i32(text::date_to_postgres(*v)),
        (SqlType::Time(_), Value::Time(v)) => out.put_i64(*v),
        (SqlType::Timestamp(_), Value::Timestamp(v)) | (SqlType::TimestampTz(_), Value::TimestampTz(v)) => {
            out.put_i64(text::timestamp_to_postgres(*v));
        }
        (SqlType::Array(item), Value::Array(items)) => {
            let dimensions = one_dimension(items.len())?;
            let items = items.iter().collect::<Vec<_>>();
            encode_array(item.pg_oid(), &dimensions, &items, out, |value, out| encode(item, value, out))?;
        }
        (SqlType::Exact(ty), Value::Exact(v)) => exact::encode(ty, v.text(), out)?,
        (ty, value) => return Err(Error::internal(format!("value {value:?} is not of type {ty}"))),
    }
    Ok(())
}

pub(super) fn encode_interval(value: &str, out: &mut BytesMut) -> Result<()> {
    let span = text::parse_interval(value)?;
    out.put_i64(span.micros);
    out.put_i32(span.days);
    out.put_i32(span.months);
    Ok(())
}

pub(super) fn encode_jsonb(value: &str, out: &mut BytesMut) {
    out.put_u8(JSONB_VERSION);
    out.put_slice(value.as_bytes());
}

/// Returns the dimensions of a list. An empty array has none.
fn one_dimension(length: usize) -> Result<Vec<(i32, i32)>> {
    Ok(if length == 0 { vec![] } else { vec![(1, i32::try_from(length).map_err(|_| too_long())?)] })
}

/// Encodes an array. Each dimension has a lower bound and a length.
pub(super) fn encode_array(
    item: u32,
    dimensions: &[(i32, i32)],
    values: &[&Value],
    out: &mut BytesMut,
    encode: impl Fn(&Value, &mut BytesMut) -> Result<()>,
) -> Result<()> {
    out.put_i32(dimensions.len() as i32);
    out.put_i32(i32::from(values.iter().any(|v| v.is_null())));
    out.put_u32(item);
    for (lower, length) in dimensions {
        out.put_i32(*length);
        out.put_i32(*lower);
    }
    for value in values {
        if value.is_null() {
            out.put_i32(NULL_LENGTH);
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
        SqlType::Array(item) => Value::Array(decode_elements(item, array_elements(bytes)?)?),
        SqlType::Exact(ty) => Value::exact(ty, exact::decode(ty, bytes)?),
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
    text::date_from_postgres(i32::from_be_bytes(fixed_bytes(bytes)?))
}

/// Decodes a `timestamp` or `timestamptz` to microseconds since the Unix epoch.
pub(super) fn decode_timestamp(bytes: &[u8]) -> Result<i64> {
    text::timestamp_from_postgres(i64::from_be_bytes(fixed_bytes(bytes)?))
}

/// An array whose elements are not decoded yet.
pub(super) struct RawArray<'a> {
    /// The lower bound and the length of each dimension.
    pub(super) dimensions: Vec<(i32, i32)>,
    pub(super) elements: Vec<Option<&'a [u8]>>,
}

impl<'a> RawArray<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self> {
        Self::read(Reader::new(bytes)).map_err(|error| malformed(error.message()))
    }

    fn read(mut reader: Reader<'a>) -> Result<Self> {
        let header = reader.array_header()?;
        let dimensions = reader.dimensions(header)?;
        // No data has enough elements for a negative length.
        let lengths = dimensions.iter().map(|(_, length)| usize::try_from(*length).unwrap_or(usize::MAX));
        let count = lengths.reduce(usize::saturating_mul).unwrap_or(0);
        let elements = (0..count).map(|_| reader.item()).collect::<Result<_>>()?;
        reader.finish()?;
        Ok(RawArray { dimensions, elements })
    }
}

pub(super) fn decode_elements(item: &SqlType, elements: Vec<Option<&[u8]>>) -> Result<Vec<Value>> {
    elements.into_iter().map(|element| element.map_or(Ok(Value::Null), |bytes| decode(item, bytes))).collect()
}

/// Splits a one-dimensional array into its undecoded elements.
pub(super) fn array_elements(bytes: &[u8]) -> Result<Vec<Option<&[u8]>>> {
    let array = RawArray::parse(bytes)?;
    if !matches!(array.dimensions[..], [] | [(1, _)]) {
        return Err(Error::unsupported(
            "arrays with multiple dimensions or a lower bound other than 1 cannot be read from a site",
        ));
    }
    Ok(array.elements)
}

pub(super) fn malformed(reason: &str) -> Error {
    Error::new(ErrorKind::InvalidBinary, format!("malformed value from site: {reason}"))
}

fn too_long() -> Error {
    Error::new(ErrorKind::ProgramLimit, "array is too large to send to a site")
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
            (SqlType::Date, Value::Date(text::DATE_INFINITY)),
            (SqlType::Timestamp(None), Value::Timestamp(text::TIMESTAMP_NEG_INFINITY)),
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
        let _tolerance = atoll_defects::tolerate();
        for days in [i32::MIN + 1, i32::MAX - 1] {
            assert!(decode(&SqlType::Date, &days.to_be_bytes()).is_err());
        }
        assert!(decode(&SqlType::Timestamp(None), &(i64::MAX - 1).to_be_bytes()).is_err());
        assert!(decode(&SqlType::Int4, &[0; 8]).is_err());
        assert!(decode(&SqlType::Text, &[0xff]).is_err());
        assert!(encode(&SqlType::Int4, &Value::Int8(1), &mut BytesMut::new()).is_err());
    }
}
