//! The binary encoding of values in chunks.
//!
//! Each value starts with an unsigned LEB128 number, which is 0 for NULL and otherwise one more than:
//!
//! | Type | Number | Followed by |
//! |---|---|---|
//! | Booleans, integers, decimals, dates, times | The zigzag code of the stored integer | |
//! | Floating-point numbers | The IEEE 754 bits, with the bytes reversed | |
//! | Text, `bytea`, exact types | The length | The bytes |
//! | Arrays | The number of elements | The elements |
//!
//! Invariant: every value round-trips exactly, and this encoding never changes.

use atoll_model::{SqlType, UNCONSTRAINED_SCALE, Value};

pub(crate) fn write(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Null => out.push(0),
        Value::Bool(value) => write_signed(*value, out),
        Value::Int2(value) => write_signed(*value, out),
        Value::Int4(value) | Value::Date(value) => write_signed(*value, out),
        Value::Int8(value) | Value::Time(value) | Value::Timestamp(value) | Value::TimestampTz(value) => {
            write_signed(*value, out)
        }
        Value::Numeric(unscaled, _) => write_signed(*unscaled, out),
        Value::Float4(value) => write_number(value.to_bits().swap_bytes().into(), out),
        Value::Float8(value) => write_number(value.to_bits().swap_bytes().into(), out),
        Value::Text(text) => write_bytes(text.as_bytes(), out),
        Value::Exact(exact) => write_bytes(exact.text().as_bytes(), out),
        Value::Bytea(bytes) => write_bytes(bytes, out),
        Value::Unread(unread) => unread.reject(),
        Value::Array(items) => {
            write_number(items.len() as u128, out);
            items.iter().for_each(|item| write(item, out));
        }
    }
}

fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_number(bytes.len() as u128, out);
    out.extend_from_slice(bytes);
}

fn write_signed(value: impl Into<i128>, out: &mut Vec<u8>) {
    let value: i128 = value.into();
    write_number(((value << 1) ^ (value >> 127)) as u128, out);
}

/// Writes the number of a value that is not NULL. It cannot overflow, because a decimal has at most 38 digits.
fn write_number(number: u128, out: &mut Vec<u8>) {
    let mut rest = number + 1;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Consumes one value. Returns `None` if the input is invalid.
pub(crate) fn read(ty: &SqlType, input: &mut &[u8]) -> Option<Value> {
    let Some(number) = read_number(input)?.checked_sub(1) else { return Some(Value::Null) };
    let signed = (number >> 1) as i128 ^ -((number & 1) as i128);
    Some(match ty {
        SqlType::Bool => Value::Bool(signed != 0),
        SqlType::Int2 => Value::Int2(signed.try_into().ok()?),
        SqlType::Int4 => Value::Int4(signed.try_into().ok()?),
        SqlType::Int8 => Value::Int8(signed.try_into().ok()?),
        SqlType::Date => Value::Date(signed.try_into().ok()?),
        SqlType::Time(_) => Value::Time(signed.try_into().ok()?),
        SqlType::Timestamp(_) => Value::Timestamp(signed.try_into().ok()?),
        SqlType::TimestampTz(_) => Value::TimestampTz(signed.try_into().ok()?),
        SqlType::Numeric(limits) => Value::Numeric(signed, limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale)),
        SqlType::Float4 => Value::Float4(f32::from_bits(u32::try_from(number).ok()?.swap_bytes())),
        SqlType::Float8 => Value::Float8(f64::from_bits(u64::try_from(number).ok()?.swap_bytes())),
        SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Char(_)
        | SqlType::Uuid
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Inet
        | SqlType::Interval => Value::Text(String::from_utf8(read_bytes(number, input)?).ok()?),
        SqlType::Exact(exact) => Value::exact(exact, String::from_utf8(read_bytes(number, input)?).ok()?),
        SqlType::Bytea => Value::Bytea(read_bytes(number, input)?),
        SqlType::Array(item) => Value::Array((0..number).map(|_| read(item, input)).collect::<Option<_>>()?),
    })
}

fn read_bytes(length: u128, input: &mut &[u8]) -> Option<Vec<u8>> {
    input.split_off(..usize::try_from(length).ok()?).map(<[u8]>::to_vec)
}

fn read_number(input: &mut &[u8]) -> Option<u128> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *input.split_off_first()?;
        number |= u128::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::ExactType;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    fn examples() -> Vec<(SqlType, Value)> {
        let texts = Value::Array(vec![Value::Null, Value::Text(String::new()), Value::Text("ä".repeat(100))]);
        vec![
            (SqlType::Bool, Value::Bool(false)),
            (SqlType::Int2, Value::Int2(i16::MIN)),
            (SqlType::Date, Value::Date(i32::MAX)),
            (SqlType::TimestampTz(None), Value::TimestampTz(i64::MIN)),
            (SqlType::Numeric(Some((38, 2))), Value::Numeric(1 - 10_i128.pow(38), 2)),
            (SqlType::Float4, Value::Float4(f32::NAN)),
            (SqlType::Float8, Value::Float8(-0.0)),
            (SqlType::Bytea, Value::Bytea(vec![0, 0xff])),
            (SqlType::Exact(ExactType::Numeric(None)), Value::exact(&ExactType::Numeric(None), "1.50".into())),
            (SqlType::Array(Box::new(SqlType::Text)), texts),
        ]
    }

    #[test]
    fn values_round_trip_and_damaged_ones_do_not_panic() {
        let mut random = StdRng::seed_from_u64(1);
        for (ty, value) in examples() {
            let mut bytes = vec![];
            write(&value, &mut bytes);
            assert_eq!(format!("{:?}", read(&ty, &mut &bytes[..])), format!("{:?}", Some(value)));
            assert!((0..bytes.len()).all(|length| read(&ty, &mut &bytes[..length]).is_none()), "{ty}");
            for _ in 0..500 {
                bytes.insert(random.random_range(0..bytes.len().min(20)), random.random_range(0x70..=0xff));
                read(&ty, &mut &bytes[..]);
            }
        }
    }

    #[test]
    fn encoding_is_stable() {
        let mut bytes = vec![];
        write(&Value::Array(vec![Value::Null, Value::Int4(-1), Value::Int4(64), Value::Text("a".into())]), &mut bytes);
        assert_eq!(bytes, [5, 0, 2, 0x81, 1, 2, b'a']);
    }
}
