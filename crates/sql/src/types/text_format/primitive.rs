//! The text formats of `boolean`, the integers, `oid` and `"char"`.
//!
//! Invariant: for input that is both malformed and out of range, the error is the one that PostgreSQL finds first.

use super::bytea::write_octal;
use super::is_space;
use crate::catalog::TypeId;
use atoll_model::text::invalid_text;
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn parse_bool(text: &str) -> Result<bool> {
    atoll_model::text::parse_bool(text.trim_matches(is_space)).map_err(|_| invalid_text("boolean", text))
}

/// Parses a signed integer of the type `ty`.
pub(super) fn parse_integer<T: TryFrom<i128>>(text: &str, ty: TypeId) -> Result<T> {
    let (value, rest) = leading_integer(text, ty)?;
    if !rest.is_empty() {
        // The digits alone are an error only if their negation is out of range too.
        return Err(if T::try_from(-value.abs()).is_ok() { invalid(text, ty) } else { out_of_range(text, ty) });
    }
    T::try_from(value).map_err(|_| out_of_range(text, ty))
}

/// Parses an `oid`. Negative numbers in the range of `integer` wrap around.
pub(super) fn parse_oid(text: &str) -> Result<u32> {
    let (value, rest) = leading_integer(text, TypeId::OID)?;
    if !rest.is_empty() {
        return Err(invalid(text, TypeId::OID));
    }
    // PostgreSQL reduces the number to 64 bits before it checks the range.
    let value = value as i64;
    if !(i64::from(i32::MIN)..=i64::from(u32::MAX)).contains(&value) {
        return Err(out_of_range(text, TypeId::OID));
    }
    Ok(value as u32)
}

/// Returns the number at the start of `text`, whose magnitude must fit in 64 bits, and the trimmed text after it.
fn leading_integer(text: &str, ty: TypeId) -> Result<(i128, &str)> {
    let signed = text.trim_matches(is_space);
    let unsigned = signed.strip_prefix(['+', '-']).unwrap_or(signed);
    let (digits, rest) = unsigned.split_at(unsigned.bytes().take_while(u8::is_ascii_digit).count());
    if digits.is_empty() {
        return Err(invalid(text, ty));
    }
    let magnitude = i128::from(digits.parse::<u64>().map_err(|_| out_of_range(text, ty))?);
    Ok((if signed.starts_with('-') { -magnitude } else { magnitude }, rest))
}

fn invalid(text: &str, ty: TypeId) -> Error {
    invalid_text(ty.info().sql_name, text)
}

fn out_of_range(text: &str, ty: TypeId) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, format!("value \"{text}\" is out of range for type {ty}"))
}

/// Parses a `"char"`: an octal escape, or else the first byte.
pub(super) fn parse_char(text: &str) -> u8 {
    match *text.as_bytes() {
        [b'\\', a @ b'0'..=b'7', b @ b'0'..=b'7', c @ b'0'..=b'7'] => ((a & 3) << 6) | ((b & 7) << 3) | (c & 7),
        [first, ..] => first,
        [] => 0,
    }
}

pub(super) fn write_char(byte: u8, out: &mut String) {
    match byte {
        0 => {}
        1..=0x7f => out.push(char::from(byte)),
        _ => write_octal(byte, out),
    }
}

#[cfg(test)]
mod tests {
    use crate::catalog::TypeId;
    use crate::types::{Datum, Settings};

    #[test]
    fn input_and_output_match_postgresql() {
        let settings = Settings::default();
        for (ty, text, expected) in [
            (TypeId::BOOL, "\x0bYe ", "t"),
            (TypeId::INT2, " -32768\x0b", "-32768"),
            (TypeId::INT2, "32768", "22003"),
            (TypeId::INT4, "2147483648x", "22P02"),
            (TypeId::INT4, "99999999999x", "22003"),
            (TypeId::INT8, "- 1", "22P02"),
            (TypeId::OID, "-1", "4294967295"),
            (TypeId::OID, "18446744073709551615", "4294967295"),
            (TypeId::OID, "-2147483649", "22003"),
            (TypeId::CHAR, "\\101", "A"),
            (TypeId::CHAR, "\\777", "\\377"),
            (TypeId::CHAR, "é", "\\303"),
            (TypeId::CHAR, "", ""),
        ] {
            let actual = match Datum::parse(text, &ty.into(), &settings) {
                Ok(value) => value.to_text(&settings),
                Err(error) => error.kind().sqlstate().to_string(),
            };
            assert_eq!(actual, expected, "{text}");
        }
    }
}
