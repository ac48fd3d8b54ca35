//! Helpers that the input functions of the extended types share.

use atoll_model::{Error, ErrorKind, unicode};

/// Returns the characters of `lower(text)`.
pub(crate) fn lowercase(text: &str) -> impl Iterator<Item = char> {
    text.chars().map(unicode::lowercase_char)
}

pub(super) fn invalid_text(type_name: &str, text: &str) -> Error {
    Error::new(ErrorKind::InvalidText, format!("invalid input syntax for type {type_name}: \"{text}\""))
}

pub(super) fn invalid_binary() -> Error {
    Error::new(ErrorKind::InvalidBinary, "incorrect binary data format")
}
