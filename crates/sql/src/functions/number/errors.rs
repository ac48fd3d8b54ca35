//! The errors that the numeric functions share.

use atoll_model::{Error, ErrorKind};
use std::borrow::Cow;

pub(super) fn out_of_range(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, message)
}
