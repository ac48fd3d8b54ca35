//! The errors that the JSON functions share.

use atoll_model::{Error, ErrorKind};
use std::borrow::Cow;

pub(super) fn invalid_argument(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}

/// Returns the error for a JSON argument of the wrong kind, such as "a scalar".
pub(super) fn cannot_call(function: &str, kind: &str) -> Error {
    invalid_argument(format!("cannot call {function} on {kind}"))
}

pub(super) fn wrong_dimensions() -> Error {
    Error::new(ErrorKind::ArraySubscript, "wrong number of array subscripts")
}
