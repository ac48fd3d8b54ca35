//! Casts between the character types, and from other types to `text`.
//!
//! Invariant: a `bpchar` value loses its padding when it is cast to another type.

use super::unpadded;
use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Datum, Settings, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::borrow::Cow;

const MAX_NAME_BYTES: usize = 63;
/// The modifier of `bpchar` and `varchar` is the length plus this constant.
const MODIFIER_OFFSET: i32 = 4;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "bpchar" (value: &Datum, modifier: i32, explicit: bool) => fit(value, TypeId::BPCHAR, modifier, explicit)?;
        "varchar" (value: &Datum, modifier: i32, explicit: bool) => fit(value, TypeId::VARCHAR, modifier, explicit)?;
        "name_text" (name: &str) => name;
        "name_bpchar" (name: &str) => Datum::Bpchar(name.into());
        "text_name" (text: &str) => truncate(text, MAX_NAME_BYTES);
        "bpchar_name" (text: &str) => unpadded(truncate(text, MAX_NAME_BYTES));
        "nameconcatoid" (name: &str, oid: u32) => name_with_oid(name, oid);
        "booltext" | "char_text" (value: &Datum) => to_text(value, call.settings()).into_owned();
        "char_bpchar" (byte: u8) => char_to_bpchar(byte)?;
        "text_char" (text: &str) => Datum::parse(text, &Type::from(TypeId::CHAR), call.settings())?;
        "chartoi4" (byte: u8) => i32::from(byte.cast_signed());
        "i4tochar" (code: i32) => integer_to_char(code)?;
    }
}

/// Returns the result of casting a value to `text`. For three types, it differs from the output format.
pub(super) fn to_text<'a>(value: &'a Datum, settings: &Settings) -> Cow<'a, str> {
    match value {
        Datum::Bool(value) => Cow::Borrowed(if *value { "true" } else { "false" }),
        Datum::Bpchar(text) => Cow::Borrowed(unpadded(text)),
        Datum::Inet(_) => {
            let mut text = value.to_text(settings);
            if !text.contains('/') {
                let mask = if text.contains(':') { "/128" } else { "/32" };
                text.push_str(mask);
            }
            Cow::Owned(text)
        }
        _ => output(value, settings),
    }
}

/// Returns a value in its output format. NULL gives the empty string.
pub(super) fn output<'a>(value: &'a Datum, settings: &Settings) -> Cow<'a, str> {
    match value {
        Datum::Text(text) => Cow::Borrowed(text.as_str()),
        _ => Cow::Owned(value.to_text(settings)),
    }
}

fn fit(value: &Datum, id: TypeId, modifier: i32, explicit: bool) -> Result<Datum> {
    if modifier < MODIFIER_OFFSET {
        return Ok(value.clone());
    }
    value.clone().with_modifier(&Type::with_modifier(id, modifier), explicit)
}

fn truncate(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Appends `_oid` to a name, which is shortened if the result would be too long.
fn name_with_oid(name: &str, oid: u32) -> String {
    let suffix = format!("_{oid}");
    format!("{}{suffix}", truncate(name, MAX_NAME_BYTES - suffix.len()))
}

/// PostgreSQL copies the byte unchecked. Strings here are always valid UTF-8 without NUL characters.
fn char_to_bpchar(byte: u8) -> Result<Datum> {
    match byte {
        0 => Ok(Datum::Bpchar("".into())),
        1..=0x7F => Ok(Datum::Bpchar(char::from(byte).to_string().into())),
        _ => Err(Error::new(
            ErrorKind::InvalidEncoding,
            format!("invalid byte sequence for encoding \"UTF8\": 0x{byte:02x}"),
        )),
    }
}

fn integer_to_char(code: i32) -> Result<Datum> {
    let byte = i8::try_from(code).map_err(|_| Error::new(ErrorKind::NumericOutOfRange, "\"char\" out of range"))?;
    Ok(Datum::Char(byte.cast_unsigned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_truncated_between_characters() {
        assert_eq!(truncate(&"é".repeat(40), MAX_NAME_BYTES), "é".repeat(31));
        assert_eq!(name_with_oid(&"é".repeat(31), 1234), "é".repeat(29) + "_1234");
    }

    #[test]
    fn casts_to_text_differ_from_the_output_format() -> Result<()> {
        let settings = Settings::default();
        let address = Datum::parse("1.2.3.4", &Type::from(TypeId::INET), &settings)?;
        assert_eq!(to_text(&address, &settings), "1.2.3.4/32");
        assert_eq!(to_text(&Datum::Bool(true), &settings), "true");
        assert_eq!(to_text(&Datum::Bpchar("a  ".into()), &settings), "a");
        Ok(())
    }
}
