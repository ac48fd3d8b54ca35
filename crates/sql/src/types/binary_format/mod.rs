//! PostgreSQL's binary wire format for values of every type.
//!
//! Invariant: decoding validates its input and consumes all of it. A length field alone never causes an allocation.

mod composite;
mod range;
mod size;

use super::modifier::MAX_NAME_BYTES;
use super::{
    Array, Bits, Date, Datum, Extended, Inet, Interval, JsonPath, Jsonb, Numeric, Settings, Time, TimeTz, Timestamp,
    TimestampTz, Type, Uuid,
};
use crate::catalog::TypeId;
use crate::stack;
use atoll_model::binary::{Reader, read_exactly};
use atoll_model::{Error, ErrorKind, Result};

impl Datum {
    /// Reads a value of type `ty`, and applies the type's modifier as an assignment does.
    ///
    /// # Errors
    /// 08P01 if the data is too short, 22P03 if it is otherwise malformed, and 22021 for invalid text. 0A000 as in
    /// [`Datum::parse`].
    pub fn decode(bytes: &[u8], ty: &Type, settings: &Settings) -> Result<Datum> {
        let value = match ty.id {
            TypeId::BOOL => Datum::Bool(u8::from_be_bytes(read_exactly(bytes)?) != 0),
            TypeId::INT2 => Datum::Int2(i16::from_be_bytes(read_exactly(bytes)?)),
            TypeId::INT4 => Datum::Int4(i32::from_be_bytes(read_exactly(bytes)?)),
            TypeId::INT8 | TypeId::XID8 => Datum::Int8(i64::from_be_bytes(read_exactly(bytes)?)),
            TypeId::FLOAT4 => Datum::Float4(f32::from_be_bytes(read_exactly(bytes)?)),
            TypeId::FLOAT8 => Datum::Float8(f64::from_be_bytes(read_exactly(bytes)?)),
            TypeId::NUMERIC => Datum::Numeric(Numeric::decode(bytes)?),
            TypeId::OID | TypeId::XID | TypeId::CID => Datum::Oid(u32::from_be_bytes(read_exactly(bytes)?)),
            TypeId::CHAR => Datum::Char(u8::from_be_bytes(read_exactly(bytes)?)),
            TypeId::NAME => decode_name(bytes)?,
            TypeId::TEXT | TypeId::VARCHAR | TypeId::BPCHAR | TypeId::CSTRING | TypeId::UNKNOWN | TypeId::JSON => {
                return Datum::parse(Datum::validate_utf8(bytes)?, ty, settings);
            }
            TypeId::ACLITEM | TypeId::PG_NODE_TREE | TypeId::REFCURSOR => Datum::from(Datum::validate_utf8(bytes)?),
            TypeId::INT2VECTOR => decode_vector(bytes, TypeId::INT2, settings)?,
            TypeId::OIDVECTOR => decode_vector(bytes, TypeId::OID, settings)?,
            TypeId::BYTEA => Datum::from(bytes),
            TypeId::BIT | TypeId::VARBIT => Datum::Bits(Bits::decode(bytes)?),
            TypeId::DATE => Datum::Date(Date::decode(bytes)?),
            TypeId::TIME => Datum::Time(Time::decode(bytes)?),
            TypeId::TIMETZ => Datum::TimeTz(TimeTz::decode(bytes)?),
            TypeId::TIMESTAMP => Datum::Timestamp(Timestamp::decode(bytes)?),
            TypeId::TIMESTAMPTZ => Datum::TimestampTz(TimestampTz::decode(bytes)?),
            TypeId::INTERVAL => Datum::Interval(Interval::decode(bytes)?),
            TypeId::UUID => Datum::Uuid(Uuid::decode(bytes)?),
            TypeId::INET => Datum::Inet(Inet::decode(bytes, false)?),
            TypeId::CIDR => Datum::Cidr(Inet::decode(bytes, true)?),
            TypeId::JSONB => Datum::Jsonb(Jsonb::decode(bytes)?),
            id if Extended::reads(id) => Extended::decode(bytes, id)?,
            TypeId::JSONPATH => Datum::JsonPath(JsonPath::decode(bytes)?),
            TypeId::RECORD => Datum::Record(stack::grow(|| composite::decode_record(bytes, ty, settings))?),
            // This also reads existing values. A client's value becomes text, and is checked when that is parsed.
            TypeId::XML => Datum::from(Datum::validate_utf8(bytes)?),
            TypeId::ENUM => Datum::parse(Datum::validate_utf8(bytes)?, ty, settings)?,
            id if id.has_ranges() => range::decode(bytes, ty, settings)?,
            TypeId::VOID => Reader::new(bytes).finish().map(|()| Datum::Void)?,
            _ => {
                let element_type = ty.supported_element().ok_or_else(|| ty.unsupported())?;
                return composite::decode_array(bytes, &element_type, settings).map(Datum::Array);
            }
        };
        value.with_modifier(ty, false)
    }

    /// Appends the binary format, without a length. NULL appends nothing.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Datum::Null | Datum::Void => {}
            Datum::Bool(value) => out.push(u8::from(*value)),
            Datum::Int2(value) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Int4(value) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Int8(value) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Float4(value) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Float8(value) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Numeric(value) => value.encode(out),
            Datum::Oid(value) | Datum::NamedOid(value, _) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Char(value) => out.push(*value),
            Datum::Text(text) | Datum::Bpchar(text) | Datum::Json(text) => out.extend_from_slice(text.as_bytes()),
            Datum::Bytea(bytes) => out.extend_from_slice(bytes),
            Datum::Bits(value) => value.encode(out),
            Datum::Date(value) => value.encode(out),
            Datum::Time(value) => value.encode(out),
            Datum::TimeTz(value) => value.encode(out),
            Datum::Timestamp(value) => value.encode(out),
            Datum::TimestampTz(value) => value.encode(out),
            Datum::Interval(value) => value.encode(out),
            Datum::Uuid(value) => value.encode(out),
            Datum::Inet(value) => value.encode(false, out),
            Datum::Cidr(value) => value.encode(true, out),
            Datum::Jsonb(value) => value.encode(out),
            Datum::Extended(value) => value.encode(out),
            Datum::JsonPath(value) => value.encode(out),
            Datum::Enum(value) => out.extend_from_slice(value.label().as_bytes()),
            Datum::Range(value) => range::encode(value, out),
            Datum::Multirange(value) => range::encode_multirange(value, out),
            Datum::Array(value) => composite::encode_array(value, value.element_type().oid(), out),
            Datum::Record(value) => stack::grow(|| composite::encode_record(value, out)),
            Datum::Unread(unread) => unread.reject(),
        }
    }

    /// Like [`Datum::encode`], but an array of a user-defined type has that type's object ID.
    pub fn encode_as(&self, ty: &Type, out: &mut Vec<u8>) {
        match self {
            Datum::Array(array) if let Some(element) = ty.element() => {
                composite::encode_array(array, element.oid(), out)
            }
            _ => self.encode(out),
        }
    }

    /// Checks that `bytes` is UTF-8 without zero bytes.
    ///
    /// # Errors
    /// 22021, with the bytes of the first invalid character.
    pub(crate) fn validate_utf8(bytes: &[u8]) -> Result<&str> {
        let end = memchr::memchr(0, bytes).unwrap_or(bytes.len());
        let invalid = match std::str::from_utf8(&bytes[..end]) {
            Ok(text) if end == bytes.len() => return Ok(text),
            Ok(_) => &bytes[end..],
            Err(error) => &bytes[error.valid_up_to()..],
        };
        let length = match invalid.first().map(|byte| byte.leading_ones()) {
            Some(length @ 2..=4) => length as usize,
            _ => 1,
        };
        let shown: Vec<String> = invalid.iter().take(length).map(|byte| format!("{byte:#04x}")).collect();
        let message = format!("invalid byte sequence for encoding \"UTF8\": {}", shown.join(" "));
        Err(Error::new(ErrorKind::InvalidEncoding, message))
    }
}

/// Reads an `int2vector` or `oidvector`, which has the binary format of an array.
fn decode_vector(bytes: &[u8], element_type: TypeId, settings: &Settings) -> Result<Datum> {
    let array = composite::decode_array(bytes, &element_type.into(), settings)?;
    Ok(Array::vector(element_type, array.elements().to_vec()).into())
}

/// Reads a `name`. Unlike the text format, the binary format does not truncate it.
fn decode_name(bytes: &[u8]) -> Result<Datum> {
    let text = Datum::validate_utf8(bytes)?;
    if text.len() > MAX_NAME_BYTES {
        return Err(Error::new(ErrorKind::NameTooLong, "identifier too long")
            .detail(format!("Identifier must be less than {} characters.", MAX_NAME_BYTES + 1)));
    }
    Ok(Datum::from(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::type_named;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    /// Types, values, and their binary format in PostgreSQL.
    const SAMPLES: [(&str, &str, &str); 7] = [
        ("int2", "-2", "fffe"),
        ("bpchar", "é ", "c3a920"),
        ("varbit", "101", "00000003a0"),
        ("cidr", "10.1/16", "021001040a010000"),
        ("uuid", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "a0eebc999c0b4ef8bb6d6bb9bd380a11"),
        ("_int4", "{}", "000000000000000000000017"),
        ("_int2", "[0:1]={7,NULL}", "0000000100000001000000150000000200000000000000020007ffffffff"),
    ];

    fn sample(index: usize) -> (Type, Datum, Vec<u8>) {
        let (name, text, _) = SAMPLES[index];
        let ty = Type::from(type_named(name).expect("known type"));
        let value = Datum::parse(text, &ty, &Settings::default()).expect(text);
        let mut bytes = Vec::new();
        value.encode(&mut bytes);
        (ty, value, bytes)
    }

    #[test]
    fn formats_match_postgresql() -> Result<()> {
        for (index, (_, _, hex)) in SAMPLES.iter().enumerate() {
            let (ty, value, bytes) = sample(index);
            assert_eq!(Datum::decode(&bytes, &ty, &Settings::default())?, value);
            assert_eq!(Datum::from(bytes), Datum::bytea_from_hex(hex)?);
        }
        Ok(())
    }

    #[test]
    fn invalid_text_is_reported_with_its_bytes() {
        let cases: [(&[u8], &str); 3] = [(b"a\0", "0x00"), (b"\xe2\x28\xa1\xff", "0xe2 0x28 0xa1"), (b"\xff", "0xff")];
        for (bytes, shown) in cases {
            let message = Datum::validate_utf8(bytes).map_err(|error| error.to_string());
            assert_eq!(message, Err(format!("invalid byte sequence for encoding \"UTF8\": {shown}")));
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn damaged_data_never_panics(index in 0..SAMPLES.len(), position in 0..32_usize, byte in any::<u8>()) {
            let (ty, _, mut bytes) = sample(index);
            let position = position % bytes.len();
            let _ = Datum::decode(&bytes[..position], &ty, &Settings::default());
            bytes[position] = byte;
            let _ = Datum::decode(&bytes, &ty, &Settings::default());
        }
    }
}
