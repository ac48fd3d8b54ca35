//! The hex and escape formats of `bytea`.
//!
//! Invariant: input may use either format, whatever `bytea_output` is.

use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn parse(text: &str) -> Result<Datum> {
    match text.strip_prefix("\\x") {
        Some(digits) => Datum::bytea_from_hex(digits),
        None => Datum::bytea_from_escapes(text),
    }
}

pub(super) fn write(bytes: &[u8], escape: bool, out: &mut String) {
    if escape {
        Datum::write_escaped(bytes, |byte| matches!(byte, b' '..=b'~'), out);
    } else {
        out.push_str("\\x");
        Datum::write_hex(bytes, out);
    }
}

/// Writes a backslash and three octal digits.
pub(super) fn write_octal(byte: u8, out: &mut String) {
    out.push('\\');
    out.extend([byte >> 6, (byte >> 3) & 7, byte & 7].map(|digit| char::from(b'0' + digit)));
}

/// The parts of the formats that the functions `encode` and `decode` share.
impl Datum {
    /// Parses pairs of hexadecimal digits, with optional whitespace between the pairs.
    ///
    /// # Errors
    /// 22023.
    pub(crate) fn bytea_from_hex(text: &str) -> Result<Datum> {
        atoll_model::text::parse_hex(text, |byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).map(Datum::from)
    }

    /// Parses the escape format.
    ///
    /// # Errors
    /// 22P02.
    pub(crate) fn bytea_from_escapes(text: &str) -> Result<Datum> {
        if text.starts_with("\\x") {
            return Err(Error::new(ErrorKind::InvalidText, "invalid input syntax for type bytea"));
        }
        atoll_model::text::parse_bytea(text).map(Datum::from)
    }

    /// Writes two lowercase hexadecimal digits for each byte.
    pub(crate) fn write_hex(bytes: &[u8], out: &mut String) {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        out.reserve(bytes.len() * 2);
        for &byte in bytes {
            out.push(char::from(DIGITS[usize::from(byte >> 4)]));
            out.push(char::from(DIGITS[usize::from(byte & 15)]));
        }
    }

    /// Writes the escape format. `is_literal` selects the ASCII characters that need no octal escape.
    pub(crate) fn write_escaped(bytes: &[u8], is_literal: fn(u8) -> bool, out: &mut String) {
        for &byte in bytes {
            match byte {
                b'\\' => out.push_str("\\\\"),
                _ if is_literal(byte) => out.push(char::from(byte)),
                _ => write_octal(byte, out),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Settings;

    #[test]
    fn both_formats_match_postgresql() -> Result<()> {
        let value = parse("\\x00 5C\n61ff")?;
        assert_eq!(value, parse("\\000\\\\a\\377")?);
        assert_eq!(value.to_text(&Settings::default()), "\\x005c61ff");
        assert_eq!(value.to_text(&Settings { escape_bytea: true, ..Settings::default() }), "\\000\\\\a\\377");
        for (text, state) in [("\\x0", "22023"), ("\\x0 0", "22023"), ("\\xé", "22023"), ("\\8", "22P02")] {
            assert_eq!(parse(text).map_err(|error| error.kind().sqlstate()), Err(state), "{text}");
        }
        Ok(())
    }
}
