//! The errors for invalid input text.

use crate::output::excerpt;
use crate::{Error, ErrorKind};

/// Builds PostgreSQL's error for invalid input text (22P02).
pub fn invalid_text(type_name: &str, text: &str) -> Error {
    Error::new(ErrorKind::InvalidText, format!("invalid input syntax for type {type_name}: \"{}\"", excerpt(text)))
}

/// Converts formatter output to a string. The output should always be valid UTF-8, but invalid bytes are replaced
/// rather than causing a failure.
pub(crate) fn utf8(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned())
}
