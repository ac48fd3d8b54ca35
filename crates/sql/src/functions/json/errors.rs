//! The errors that the JSON functions share.

use atoll_model::{Error, ErrorKind};

/// Returns the error for a JSON argument of the wrong kind, such as "a scalar".
pub(super) fn cannot_call(function: &str, kind: &str) -> Error {
    Error::invalid_value(format!("cannot call {function} on {kind}"))
}

pub(super) fn wrong_dimensions() -> Error {
    Error::new(ErrorKind::ArraySubscript, "wrong number of array subscripts")
}
