//! The kinds of JSON values, and the limit on their nesting.

use crate::{Error, ErrorKind, Result};

/// The maximum nesting of arrays and objects.
pub const MAX_DEPTH: usize = 2000;

/// The kind of a JSON value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Kind {
    Null,
    Bool,
    Number,
    String,
    Array,
    Object,
}

impl Kind {
    /// Returns the kind of a valid text without leading whitespace.
    #[inline]
    pub fn of(text: &str) -> Kind {
        match text.as_bytes().first() {
            Some(b'{') => Kind::Object,
            Some(b'[') => Kind::Array,
            Some(b'"') => Kind::String,
            Some(b't' | b'f') => Kind::Bool,
            Some(b'n') => Kind::Null,
            _ => Kind::Number,
        }
    }

    /// Returns the name that `json_typeof` uses.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Null => "null",
            Kind::Bool => "boolean",
            Kind::Number => "number",
            Kind::String => "string",
            Kind::Array => "array",
            Kind::Object => "object",
        }
    }

    /// Returns true unless the value is an array or an object.
    pub fn is_scalar(self) -> bool {
        !matches!(self, Kind::Array | Kind::Object)
    }
}

/// Returns the error for excessive nesting.
pub fn too_deep() -> Error {
    Error::new(ErrorKind::StatementTooComplex, "stack depth limit exceeded")
}

/// Fails with 54001 if `depth` exceeds [`MAX_DEPTH`].
pub fn check_depth(depth: usize) -> Result<()> {
    if depth <= MAX_DEPTH {
        return Ok(());
    }
    Err(too_deep().detail(format!("A JSON value may have at most {MAX_DEPTH} levels.")))
}
