//! The functions, operators and aggregates of `json`, `jsonb` and `jsonpath`.
//!
//! Invariant: a function that returns a part of a `json` value returns it as it was written.

mod aggregate;
mod build;
mod convert;
mod errors;
pub(crate) mod extract;
mod modify;
mod path;
mod populate;
mod validate;
pub(crate) mod value;

pub(super) use convert::scalar_text;
pub use convert::to_jsonb;

use crate::functions::registry::Registry;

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

#[cfg(test)]
mod tests;
