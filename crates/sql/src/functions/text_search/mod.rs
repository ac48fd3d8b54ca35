//! Full-text search.
//!
//! Invariant: a function whose first argument is not a `regconfig` uses `default_text_search_config`.

mod arguments;
mod dictionaries;
mod document;
mod headline;
mod matching;
mod query;
mod rank;
mod recognize;
mod rewrite;
mod tokens;
mod vector;

pub(crate) use dictionaries::listed_definition;
pub use dictionaries::{configuration_definition, dictionary_definition, token_dictionaries, token_types};

use super::registry::Registry;

pub(super) fn register(registry: &mut Registry) {
    document::register(registry);
    headline::register(registry);
    matching::register(registry);
    query::register(registry);
    rank::register(registry);
    rewrite::register(registry);
    vector::register(registry);
}
