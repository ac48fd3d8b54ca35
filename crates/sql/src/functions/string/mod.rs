//! Functions, operators and casts on `text`, `varchar`, `bpchar`, `name` and `"char"`.
//!
//! Invariant: positions and lengths count characters, not bytes. No result exceeds [`atoll_model::MAX_VALUE_BYTES`].

pub(super) mod build;
mod cast;
mod compare;
mod concat;
pub(super) mod ctype;
pub(super) mod edit;
mod format;
mod quote;
mod slice;
mod split;
mod unicode;

use super::registry::Registry;
use crate::types::unpadded;

pub(super) fn register(registry: &mut Registry) {
    cast::register(registry);
    compare::register(registry);
    concat::register(registry);
    edit::register(registry);
    format::register(registry);
    quote::register(registry);
    slice::register(registry);
    split::register(registry);
    unicode::register(registry);
}

/// Returns the value, or the SQLSTATE of the error.
#[cfg(test)]
pub(super) fn outcome(result: atoll_model::Result<impl ToString>) -> String {
    result.map_or_else(|error| error.kind().sqlstate().to_owned(), |value| value.to_string())
}
