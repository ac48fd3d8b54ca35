//! `encode` and `decode`, which convert between bytes and the formats `base64`, `escape` and `hex`.
//!
//! Invariant: the size of an encoded result is checked before it is built.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;
use atoll_model::{Error, Result, check_value_size};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The number of bytes in a full line of base64, which has 76 characters and ends with a newline.
const BASE64_LINE_BYTES: usize = 57;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "binary_encode" (bytes: &[u8], format: &str) => encode(bytes, format)?;
        "binary_decode" (text: &str, format: &str) => decode(text, format)?;
    }
}

fn encode(bytes: &[u8], format: &str) -> Result<String> {
    let mut text = String::new();
    match format.to_ascii_lowercase().as_str() {
        "base64" => encode_base64(bytes, &mut text)?,
        "escape" => encode_escapes(bytes, &mut text)?,
        "hex" => {
            check_value_size(bytes.len() * 2)?;
            Datum::write_hex(bytes, &mut text);
        }
        _ => return Err(unrecognized(format)),
    }
    Ok(text)
}

fn decode(text: &str, format: &str) -> Result<Datum> {
    match format.to_ascii_lowercase().as_str() {
        "base64" => decode_base64(text).map(Datum::from),
        "escape" => Datum::bytea_from_escapes(text),
        "hex" => Datum::bytea_from_hex(text),
        _ => Err(unrecognized(format)),
    }
}

/// Unlike the output of `bytea`, this format leaves control characters unescaped.
fn encode_escapes(bytes: &[u8], out: &mut String) -> Result<()> {
    let is_literal = |byte: u8| matches!(byte, 1..=0x7f);
    let length = |&byte: &u8| if is_literal(byte) { 1 + usize::from(byte == b'\\') } else { 4 };
    check_value_size(bytes.iter().map(length).sum())?;
    Datum::write_escaped(bytes, is_literal, out);
    Ok(())
}

pub(crate) fn encode_base64(bytes: &[u8], out: &mut String) -> Result<()> {
    check_value_size(bytes.len().div_ceil(3) * 4 + bytes.len() / BASE64_LINE_BYTES)?;
    for line in bytes.chunks(BASE64_LINE_BYTES) {
        STANDARD.encode_string(line, out);
        if line.len() == BASE64_LINE_BYTES {
            out.push('\n');
        }
    }
    Ok(())
}

/// Decodes groups of four symbols. As in PostgreSQL, data may follow the padding, and all later groups are shortened
/// like the padded one.
fn decode_base64(text: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len() / 4 * 3);
    let mut group = 0_u32;
    let mut symbols = 0_usize;
    let mut bytes_per_group = 3_usize;
    for symbol in text.chars().filter(|c| !matches!(c, ' ' | '\t' | '\n' | '\r')) {
        if symbol == '=' && bytes_per_group == 3 {
            if symbols < 2 {
                return Err(Error::invalid_value("unexpected \"=\" while decoding base64 sequence"));
            }
            bytes_per_group = symbols - 1;
        }
        group = (group << 6) | base64_value(symbol)?;
        symbols += 1;
        if symbols == 4 {
            bytes.extend_from_slice(&group.to_be_bytes()[1..=bytes_per_group]);
            (group, symbols) = (0, 0);
        }
    }
    if symbols != 0 {
        return Err(Error::invalid_value("invalid base64 end sequence")
            .hint("Input data is missing padding, is truncated, or is otherwise corrupted."));
    }
    Ok(bytes)
}

fn base64_value(symbol: char) -> Result<u32> {
    let distance_from = |first: char| u32::from(symbol) - u32::from(first);
    Ok(match symbol {
        'A'..='Z' => distance_from('A'),
        'a'..='z' => distance_from('a') + 26,
        '0'..='9' => distance_from('0') + 52,
        '+' => 62,
        '/' => 63,
        '=' => 0,
        _ => {
            return Err(Error::invalid_value(format!(
                "invalid symbol \"{symbol}\" found while decoding base64 sequence"
            )));
        }
    })
}

fn unrecognized(format: &str) -> Error {
    Error::invalid_value(format!("unrecognized encoding: \"{format}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_formats_round_trip() -> Result<()> {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        for format in ["base64", "Escape", "HEX"] {
            assert_eq!(decode(&encode(&bytes, format)?, format)?, Datum::from(bytes.clone()));
        }
        Ok(())
    }

    #[test]
    fn edge_cases_match_postgresql() -> Result<()> {
        assert_eq!((encode(&[0; 56], "base64")?.len(), encode(&[0; 57], "base64")?.len()), (76, 77));
        assert_eq!(encode(b"\0\x01\\\x80", "escape")?, "\\000\x01\\\\\\200");
        assert_eq!(decode_base64("YWI=YWJj")?, b"abab");
        assert_eq!(decode_base64("YQ======")?, b"a\0");
        for text in ["=", "Y", "YQ=", "é"] {
            assert!(decode_base64(text).is_err(), "{text}");
        }
        assert!(decode("\\x", "escape").is_err());
        Ok(())
    }
}
