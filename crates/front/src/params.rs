//! Decodes parameter values from PostgreSQL's text and binary formats.
//!
//! Invariant: the input is untrusted. Every length is checked, no input causes a panic, and a decoded value has the
//! requested type. A parameter that its type cannot store, such as a `numeric` NaN, is passed on as text.

use crate::cells::item_type;
use crate::encode::Format;
use atoll_model::binary::{RawNumeric, Reader};
use atoll_model::text::{self, ArrayValue, Inet, Interval};
use atoll_model::{Error, ErrorKind, ExactType, Result, SqlType, TextBudget, Value, Zone};
use atoll_ports::session::{ParameterType, TypeCodec};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Settings, Type};

/// The bytes of a binary array that hold the lower bound of its first dimension.
const FIRST_LOWER_BOUND: std::ops::Range<usize> = 16..20;

/// Returns the type for a parameter OID. Returns `None` if the OID is unspecified, in which case the type is inferred.
pub(crate) fn declared_type(oid: u32) -> Option<ParameterType> {
    stored_type(oid).map(ParameterType::Stored).or(needs_codec(oid).then_some(ParameterType::Oid(oid)))
}

fn stored_type(oid: u32) -> Option<SqlType> {
    match oid {
        0 => None,
        // `oid` and its alias types are decoded as integers, and `"char"` as text.
        26 | 24 | 28 | 29 | 2202..=2204 | 2206 => Some(SqlType::Int8),
        1028 => Some(SqlType::Array(Box::new(SqlType::Int8))),
        18 => Some(SqlType::Text),
        // A parameter declared `unknown` has no type yet: libpq sends it for untyped literals.
        705 => None,
        oid => SqlType::from_pg_oid(oid),
    }
}

/// Returns true if only a [`TypeCodec`] can read the binary format of a type. That of `xml` is text.
pub(crate) fn needs_codec(oid: u32) -> bool {
    !matches!(oid, 0 | 142 | 705) && stored_type(oid).is_none()
}

/// Decodes a parameter that is passed to the session as text.
pub(crate) fn decode_with(codec: &dyn TypeCodec, format: Format, bytes: Option<&[u8]>) -> Result<Value> {
    match (format, bytes) {
        (Format::Binary, Some(bytes)) => codec.read_binary(bytes).map(Value::Text),
        _ => decode(&SqlType::Text, Format::Text, bytes, &Zone::UTC),
    }
}

/// Decodes a statement parameter, which can have any value that its type has in PostgreSQL.
///
/// # Errors
/// See [`decode`].
pub(crate) fn decode_parameter(ty: &SqlType, format: Format, bytes: Option<&[u8]>, zone: &Zone) -> Result<Value> {
    let Some(bytes) = bytes else { return Ok(Value::Null) };
    match format {
        Format::Text => parse_parameter(ty, utf8(bytes)?, zone),
        Format::Binary => {
            let stored = decode_binary(ty, bytes);
            let has_bounds = matches!(ty, SqlType::Array(_))
                && bytes.get(FIRST_LOWER_BOUND).is_some_and(|bound| bound != 1_i32.to_be_bytes());
            let Some(ty) = wider_type(ty).filter(|_| has_bounds || may_be_inexact(ty, &stored)) else { return stored };
            let settings = Settings::default();
            match Datum::decode(bytes, &ty, &settings) {
                Ok(value) => value.try_to_text(&settings).map(Value::Text),
                Err(error) => stored.and(Err(error)),
            }
        }
    }
}

/// Like [`decode_parameter`], for the text format.
pub(crate) fn parse_parameter(ty: &SqlType, input: &str, zone: &Zone) -> Result<Value> {
    let stored = text::parse_parameter(ty, input, zone);
    let has_bounds = matches!(ty, SqlType::Array(_)) && input.trim_ascii_start().starts_with('[');
    let Some(ty) = wider_type(ty).filter(|_| has_bounds || may_be_inexact(ty, &stored)) else { return stored };
    if stored.is_err() {
        Datum::parse(text::check_text(input)?, &ty, &Settings::with_zone(zone))?;
    }
    // The session parses the text again, because a word such as `now` depends on its transaction.
    Ok(Value::Text(input.to_owned()))
}

/// Returns the binder's form of a type, if that has values or spellings that the stored form lacks.
fn wider_type(ty: &SqlType) -> Option<Type> {
    use SqlType::{Array, Date, Interval, Numeric, Time, Timestamp, TimestampTz};
    let is_wider = matches!(ty, Numeric(None) | Date | Time(_) | Timestamp(_) | TimestampTz(_) | Interval | Array(_));
    is_wider.then(|| TypeId::from_oid(ty.pg_oid()))?.map(Type::from)
}

/// Returns true if the stored form may have rejected or rounded a valid value.
fn may_be_inexact(ty: &SqlType, stored: &Result<Value>) -> bool {
    match stored {
        Ok(_) => matches!(item_type(ty), SqlType::Numeric(None) | SqlType::Interval),
        Err(error) => error.kind() != ErrorKind::ProgramLimit,
    }
}

/// Decodes a column value, interpreting timestamps in `zone`. `None` is NULL.
///
/// # Errors
/// 22021, 22P02, 22P03, or another parse error of the type.
pub(crate) fn decode(ty: &SqlType, format: Format, bytes: Option<&[u8]>, zone: &Zone) -> Result<Value> {
    let Some(bytes) = bytes else { return Ok(Value::Null) };
    match format {
        Format::Text => text::parse_in(ty, utf8(bytes)?, zone),
        Format::Binary => decode_binary(ty, bytes),
    }
}

/// Validates client text as UTF-8.
///
/// # Errors
/// 22021, with the first invalid byte.
pub(crate) fn utf8(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|e| {
        let bad = bytes.get(e.valid_up_to()).copied().unwrap_or_default();
        Error::new(ErrorKind::InvalidEncoding, format!("invalid byte sequence for encoding \"UTF8\": 0x{bad:02x}"))
    })
}

fn invalid_binary(ty: &SqlType) -> Error {
    Error::new(ErrorKind::InvalidBinary, format!("incorrect binary data format for type {ty}"))
}

fn fixed_bytes<const N: usize>(ty: &SqlType, bytes: &[u8]) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| invalid_binary(ty))
}

/// Decodes an integer of any width. Drivers send `oid` as four bytes, and may infer a narrower type than the
/// statement's.
fn decode_integer(ty: &SqlType, bytes: &[u8]) -> Result<i64> {
    Ok(match bytes.len() {
        2 => i64::from(i16::from_be_bytes(fixed_bytes(ty, bytes)?)),
        4 => i64::from(i32::from_be_bytes(fixed_bytes(ty, bytes)?)),
        8 => i64::from_be_bytes(fixed_bytes(ty, bytes)?),
        _ => return Err(invalid_binary(ty)),
    })
}

fn decode_binary(ty: &SqlType, bytes: &[u8]) -> Result<Value> {
    let out_of_range = |_| Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range"));
    let datetime_out_of_range = || Error::new(ErrorKind::DatetimeOverflow, format!("{ty} out of range"));
    Ok(match ty {
        SqlType::Bool => Value::Bool(fixed_bytes::<1>(ty, bytes)?[0] != 0),
        SqlType::Int2 => Value::Int2(i16::try_from(decode_integer(ty, bytes)?).map_err(out_of_range)?),
        SqlType::Int4 => Value::Int4(i32::try_from(decode_integer(ty, bytes)?).map_err(out_of_range)?),
        SqlType::Int8 => Value::Int8(decode_integer(ty, bytes)?),
        SqlType::Float4 => Value::Float4(f32::from_be_bytes(fixed_bytes(ty, bytes)?)),
        SqlType::Float8 if bytes.len() == 4 => Value::Float8(f64::from(f32::from_be_bytes(fixed_bytes(ty, bytes)?))),
        SqlType::Float8 => Value::Float8(f64::from_be_bytes(fixed_bytes(ty, bytes)?)),
        SqlType::Numeric(limits) => {
            let (unscaled, scale) = decode_numeric(ty, bytes, *limits)?;
            Value::Numeric(unscaled, scale)
        }
        SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Json => text::parse(ty, utf8(bytes)?)?,
        SqlType::Bytea => Value::Bytea(bytes.to_vec()),
        SqlType::Date => Value::Date(text::date_from_postgres(i32::from_be_bytes(fixed_bytes(ty, bytes)?))?),
        SqlType::Time(_) => {
            let micros = i64::from_be_bytes(fixed_bytes(ty, bytes)?);
            if !(0..=86_400_000_000).contains(&micros) {
                return Err(datetime_out_of_range());
            }
            Value::Time(micros)
        }
        SqlType::Timestamp(_) | SqlType::TimestampTz(_) => {
            let micros = text::timestamp_from_postgres(i64::from_be_bytes(fixed_bytes(ty, bytes)?))?;
            if matches!(ty, SqlType::Timestamp(_)) { Value::Timestamp(micros) } else { Value::TimestampTz(micros) }
        }
        SqlType::Interval => {
            let [m, d, n] = [bytes.get(0..8), bytes.get(8..12), bytes.get(12..16)];
            let (Some(micros), Some(days), Some(months), 16) = (m, d, n, bytes.len()) else {
                return Err(invalid_binary(ty));
            };
            let interval = Interval {
                micros: i64::from_be_bytes(fixed_bytes(ty, micros)?),
                days: i32::from_be_bytes(fixed_bytes(ty, days)?),
                months: i32::from_be_bytes(fixed_bytes(ty, months)?),
            };
            let mut out = Vec::new();
            text::write_interval(interval, &mut out);
            Value::Text(utf8(&out)?.to_string())
        }
        SqlType::Uuid => Value::Text(text::uuid_text(fixed_bytes(ty, bytes)?)),
        SqlType::Inet => Value::Text(Inet::from_bytes(bytes).ok_or_else(|| invalid_binary(ty))?.to_string()),
        SqlType::Jsonb => match bytes.split_first() {
            Some((1, body)) => text::parse(ty, utf8(body)?)?,
            _ => return Err(invalid_binary(ty)),
        },
        SqlType::Array(_) => decode_array(ty, bytes)?,
        SqlType::Exact(exact) => text::parse(ty, &exact_text(ty, exact, bytes)?)?,
    })
}

/// Converts the binary format of an exact type to its text format.
fn exact_text(ty: &SqlType, exact: &ExactType, bytes: &[u8]) -> Result<String> {
    match exact {
        ExactType::Numeric(_) => {
            let settings = Settings::default();
            Datum::decode(bytes, &TypeId::NUMERIC.into(), &settings)?.try_to_text(&settings)
        }
        ExactType::Interval | ExactType::Jsonb => {
            let base = ty.base();
            Ok(text::to_text(&base, &decode_binary(&base, bytes)?))
        }
        ExactType::Array(item) => {
            let mut reader = Reader::new(bytes);
            let dimensions = read_dimensions(ty, &mut reader)?;
            let mut elements = Vec::new();
            let mut budget = TextBudget::default();
            while reader.remaining() > 0 {
                elements.push(budget.admit(read_element(ty, item, &mut reader)?)?);
            }
            let array = ArrayValue::new(dimensions, elements).map_err(|_| invalid_binary(ty))?;
            Ok(array.to_text(item, &Zone::UTC))
        }
    }
}

/// Decodes a binary `numeric` to the scale of the type.
fn decode_numeric(ty: &SqlType, bytes: &[u8], limits: Option<(u8, i8)>) -> Result<(i128, i8)> {
    let raw = RawNumeric::parse(bytes).map_err(|_| invalid_binary(ty))?;
    if !raw.sign.is_finite() {
        return Err(Error::unsupported("numeric cannot hold NaN or Infinity").hint("Use double precision."));
    }
    // Format as a decimal literal, so that rounding and limit checks are shared with the text parser.
    let mut literal = String::with_capacity(raw.groups().len() * 4 + 12);
    literal.push_str(if raw.is_negative() { "-0" } else { "0" });
    literal.extend(raw.digits().map(|digit| char::from(b'0' + digit)));
    literal.push_str(&format!("e{}", raw.exponent()));
    text::parse_numeric(&literal, limits)
}

/// Reads an array up to its elements. Returns the lower bound and the length of each dimension.
fn read_dimensions(ty: &SqlType, reader: &mut Reader<'_>) -> Result<Vec<(i32, i32)>> {
    reader.array_header().and_then(|header| reader.dimensions(header)).map_err(|_| invalid_binary(ty))
}

fn read_element(ty: &SqlType, item: &SqlType, reader: &mut Reader<'_>) -> Result<Value> {
    let bytes = reader.item().map_err(|_| invalid_binary(ty))?;
    bytes.map_or(Ok(Value::Null), |bytes| decode_binary(item, bytes))
}

fn decode_array(ty: &SqlType, bytes: &[u8]) -> Result<Value> {
    let mut reader = Reader::new(bytes);
    let lengths = read_dimensions(ty, &mut reader)?.into_iter().map(|(_, length)| usize::try_from(length).ok());
    let shape = lengths.collect::<Option<Vec<_>>>().ok_or_else(|| invalid_binary(ty))?;
    let value = if shape.is_empty() { Value::Array(Vec::new()) } else { decode_elements(ty, ty, &shape, &mut reader)? };
    if reader.remaining() == 0 { Ok(value) } else { Err(invalid_binary(ty)) }
}

/// Decodes one `level` of an array whose type is `ty`.
fn decode_elements(ty: &SqlType, level: &SqlType, shape: &[usize], reader: &mut Reader<'_>) -> Result<Value> {
    let (SqlType::Array(item), Some((&len, inner))) = (level, shape.split_first()) else {
        return Err(invalid_binary(level));
    };
    // Each element takes at least four bytes. An empty inner dimension would evade that bound, so it is rejected.
    if inner.is_empty() && len > reader.remaining() / 4 || inner.contains(&0) {
        return Err(invalid_binary(level));
    }
    let mut values = Vec::with_capacity(len.min(reader.remaining() / 4 + 1));
    let mut budget = TextBudget::default();
    for _ in 0..len {
        let value =
            if inner.is_empty() { read_element(ty, item, reader)? } else { decode_elements(ty, item, inner, reader)? };
        values.push(budget.admit(value)?);
    }
    Ok(Value::Array(values))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cells::Cell;
    use crate::encode::{write_binary, write_text};
    use atoll_model::UNCONSTRAINED_SCALE;
    use proptest::prelude::*;

    fn scalar() -> impl Strategy<Value = (SqlType, Value)> {
        prop_oneof![
            any::<bool>().prop_map(|v| (SqlType::Bool, Value::Bool(v))),
            any::<i16>().prop_map(|v| (SqlType::Int2, Value::Int2(v))),
            any::<i32>().prop_map(|v| (SqlType::Int4, Value::Int4(v))),
            any::<i64>().prop_map(|v| (SqlType::Int8, Value::Int8(v))),
            (-1e30f32..1e30).prop_map(|v| (SqlType::Float4, Value::Float4(v))),
            (-1e300f64..1e300).prop_map(|v| (SqlType::Float8, Value::Float8(v))),
            (-(10i128.pow(38) - 1)..10i128.pow(38), 0i8..=38)
                .prop_map(|(v, s)| (SqlType::Numeric(Some((38, s))), Value::Numeric(v, s))),
            (-(10i128.pow(10))..10i128.pow(10), -8i8..0)
                .prop_map(|(v, s)| (SqlType::Numeric(Some((38, s))), Value::Numeric(v, s))),
            (-(10i128.pow(38) - 1)..10i128.pow(38))
                .prop_map(|v| (SqlType::Numeric(None), Value::Numeric(v, UNCONSTRAINED_SCALE))),
            "[^\0]{0,20}".prop_map(|v| (SqlType::Text, Value::Text(v))),
            any::<[u8; 16]>().prop_map(|v| (SqlType::Uuid, Value::Text(text::uuid_text(v)))),
            prop::collection::vec(any::<u8>(), 0..20).prop_map(|v| (SqlType::Bytea, Value::Bytea(v))),
            (-2_000_000i32..2_000_000).prop_map(|v| (SqlType::Date, Value::Date(v))),
            (0i64..86_400_000_000).prop_map(|v| (SqlType::Time(None), Value::Time(v))),
            (-60_000_000_000_000_000i64..200_000_000_000_000_000).prop_flat_map(|v| prop_oneof![
                Just((SqlType::Timestamp(None), Value::Timestamp(v))),
                Just((SqlType::TimestampTz(None), Value::TimestampTz(v)))
            ]),
            Just((SqlType::Date, Value::Date(text::DATE_INFINITY))),
            Just((SqlType::Timestamp(None), Value::Timestamp(text::TIMESTAMP_NEG_INFINITY))),
            Just((SqlType::Jsonb, Value::Text("{\"a\": [1, 2.50]}".into()))),
            Just((SqlType::Interval, Value::Text("1 year 2 mons -3 days +04:05:06.7".into()))),
        ]
    }

    proptest! {
        #[test]
        fn text_and_binary_formats_round_trip((ty, value) in scalar()) {
            let mut binary = Vec::new();
            write_binary(&ty, Cell::from(&value), &Zone::UTC, &mut binary).map_err(|e| TestCaseError::fail(e.to_string()))?;
            let mut text = Vec::new();
            write_text(&ty, Cell::from(&value), &Zone::UTC, &mut text);
            prop_assert_eq!(decode(&ty, Format::Binary, Some(&binary), &Zone::UTC).ok(), Some(value.clone()));
            prop_assert_eq!(decode(&ty, Format::Text, Some(&text), &Zone::UTC).ok(), Some(value.clone()));
            // Also round-trip the value in an array that contains a NULL.
            let array_type = SqlType::Array(Box::new(ty));
            let array = Value::Array(vec![value.clone(), Value::Null, value]);
            let mut binary = Vec::new();
            write_binary(&array_type, Cell::from(&array), &Zone::UTC, &mut binary).map_err(|e| TestCaseError::fail(e.to_string()))?;
            let mut text = Vec::new();
            write_text(&array_type, Cell::from(&array), &Zone::UTC, &mut text);
            prop_assert_eq!(decode(&array_type, Format::Binary, Some(&binary), &Zone::UTC).ok(), Some(array.clone()));
            prop_assert_eq!(decode(&array_type, Format::Text, Some(&text), &Zone::UTC).ok(), Some(array));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic((ty, _) in scalar(), bytes in prop::collection::vec(any::<u8>(), 0..64), depth in 0usize..3) {
            let ty = (0..depth).fold(ty, |t, _| SqlType::Array(Box::new(t)));
            let _ = (decode(&ty, Format::Binary, Some(&bytes), &Zone::UTC), decode(&ty, Format::Text, Some(&bytes), &Zone::UTC));
        }

        #[test]
        fn malformed_arrays_do_not_panic(head in prop::collection::vec(-2i32..7, 3..12), tail in prop::collection::vec(any::<u8>(), 0..32)) {
            let mut bytes: Vec<u8> = head.iter().flat_map(|n| n.to_be_bytes()).collect();
            bytes.extend(tail);
            let ty = SqlType::Array(Box::new(SqlType::Array(Box::new(SqlType::Int4))));
            let _ = decode(&ty, Format::Binary, Some(&bytes), &Zone::UTC);
            let _ = decode(&ty.exact(), Format::Binary, Some(&bytes), &Zone::UTC);
        }
    }

    #[test]
    fn detects_the_types_that_need_a_codec() {
        // With a codec: timetz, int4range and cidr. Without: unspecified, xml, unknown, jsonb and `oid[]`.
        assert!([1266, 3904, 650].into_iter().all(needs_codec));
        assert!(![0, 142, 705, 3802, 1028].into_iter().any(needs_codec));
    }

    /// The expected bytes come from PostgreSQL 15's `numeric_send`.
    #[test]
    fn encodes_numeric_as_base_10000_digits() {
        for (literal, expected) in [
            ("12345.678", "0003000100000003000109291a7c"),
            ("0.0001", "0001ffff000000040001"),
            ("-10000", "000100014000000000 01"),
            ("0", "0000000000000000"),
        ] {
            let expected = expected.replace(' ', "");
            let scale = literal.split_once('.').map_or(0, |(_, f)| f.len() as i8);
            let (v, s) = text::parse_numeric(literal, Some((38, scale))).expect("valid numeric literal");
            let mut out = Vec::new();
            write_binary(&SqlType::Numeric(Some((38, scale))), Cell::Numeric(v, s), &Zone::UTC, &mut out)
                .expect("encodes");
            let hex: String = out.iter().map(|b| format!("{b:02x}")).collect();
            assert_eq!(hex, expected, "{literal}");
        }
    }
}
