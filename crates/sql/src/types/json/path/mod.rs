//! The `jsonpath` type: its syntax tree and its formats. `functions::json` evaluates it.
//!
//! Invariant: the depth of a path is limited, `@` occurs only in filters, and `last` only in subscripts.

mod lexer;
mod parser;
mod printer;
pub(crate) mod tree;

use super::{decode_text, encode_text};
use atoll_model::Result;
use std::fmt;
use std::sync::Arc;
use tree::Tree;

/// A `jsonpath` value.
#[derive(Clone, PartialEq)]
pub struct JsonPath(Arc<Tree>);

impl JsonPath {
    /// Parses the text format. The patterns of `like_regex` are compiled only when the path is evaluated.
    ///
    /// # Errors
    /// 42601 or 22P02 for a malformed path, 22P05 for `\u0000`, 22003 for a number that is out of range, 0A000 for the
    /// flag `x`, 54001 if the path is too deep.
    pub fn parse(text: &str) -> Result<JsonPath> {
        parser::parse(text).map(|tree| JsonPath(Arc::new(tree)))
    }

    /// Writes the canonical text format.
    pub fn write(&self, out: &mut String) {
        printer::write(&self.0, out);
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03 for an unknown version, 22021 for invalid UTF-8, and those of [`JsonPath::parse`].
    pub fn decode(bytes: &[u8]) -> Result<JsonPath> {
        JsonPath::parse(decode_text(bytes, "jsonpath")?)
    }

    /// Appends the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_text(out, |text| self.write(text));
    }

    /// Returns the syntax tree.
    pub(crate) fn tree(&self) -> &Tree {
        &self.0
    }
}

impl fmt::Debug for JsonPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write(&mut text);
        f.write_str(&text)
    }
}
