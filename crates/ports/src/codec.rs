//! The types of parameters and result columns that have no [`SqlType`].
//!
//! Invariant: such a value passes between a listener and a session as text. Only the session knows its type, so it
//! supplies the conversions.

use atoll_model::{Result, SqlType, Value, Zone};
use std::fmt;

/// The type that a client has declared for a parameter.
#[derive(Clone, PartialEq, Eq, Hash, Debug, serde::Serialize, serde::Deserialize)]
pub enum ParameterType {
    /// A type whose values the listener decodes itself.
    Stored(SqlType),
    /// The object ID of any other type. If the session does not support it, the parameter's type is inferred.
    Oid(u32),
}

/// Converts the values of one type between their formats.
#[allow(clippy::missing_errors_doc, reason = "the errors are those of the type's input")]
pub trait TypeCodec: fmt::Debug + Send + Sync {
    /// Returns the object ID that clients see.
    fn oid(&self) -> u32;

    /// Returns true for an array type.
    fn is_array(&self) -> bool;

    /// Returns the size and the modifier that clients see.
    fn length_and_modifier(&self) -> (i16, i32);

    /// Appends the binary format of a value that is given as text.
    fn write_binary(&self, text: &str, zone: &Zone, out: &mut Vec<u8>) -> Result<()>;

    /// Converts the binary format to text that has the same meaning in any session.
    fn read_binary(&self, bytes: &[u8]) -> Result<String>;

    /// Converts text to a value for a column with the stored type `ty`.
    fn to_stored(&self, text: &str, ty: &SqlType, zone: &Zone) -> Result<Value>;
}

impl PartialEq for dyn TypeCodec {
    fn eq(&self, other: &Self) -> bool {
        self.oid() == other.oid()
    }
}

impl Eq for dyn TypeCodec {}
