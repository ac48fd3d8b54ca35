//! The errors that the numeric functions share.

use atoll_model::{Error, ErrorKind};
use std::borrow::Cow;

pub(super) fn out_of_range(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, message)
}

pub(super) fn invalid_parameter(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}
