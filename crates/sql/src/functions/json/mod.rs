//! The functions, operators and aggregates of `json`, `jsonb` and `jsonpath`.
//!
//! Invariant: a function that returns a part of a `json` value returns it as it was written.

mod aggregate;
mod build;
mod convert;
pub(crate) mod extract;
mod modify;
mod path;
mod populate;
mod validate;
pub(crate) mod value;

pub(super) use convert::scalar_text;
pub use convert::to_jsonb;

use crate::functions::registry::Registry;
use atoll_model::{Error, ErrorKind};
use std::borrow::Cow;

pub(super) fn register(registry: &mut Registry) {
    aggregate::register(registry);
    build::register(registry);
    convert::register(registry);
    extract::register(registry);
    modify::register(registry);
    path::register(registry);
    populate::register(registry);
    validate::register(registry);
}

fn invalid_argument(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}

/// Returns the error for a JSON argument of the wrong kind, such as "a scalar".
fn cannot_call(function: &str, kind: &str) -> Error {
    invalid_argument(format!("cannot call {function} on {kind}"))
}

fn wrong_dimensions() -> Error {
    Error::new(ErrorKind::ArraySubscript, "wrong number of array subscripts")
}

#[cfg(test)]
mod tests;
