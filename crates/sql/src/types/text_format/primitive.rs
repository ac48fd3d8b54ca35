//! The text formats of `boolean` and `"char"`.

use super::bytea::write_octal;
use crate::types::float::is_space;
use atoll_model::Result;
use atoll_model::text::invalid_text;

pub(super) fn parse_bool(text: &str) -> Result<bool> {
    atoll_model::text::parse_bool(text.trim_matches(is_space)).map_err(|_| invalid_text("boolean", text))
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
