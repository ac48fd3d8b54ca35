//! The code of the built-in functions, operators, casts and aggregates.
//!
//! Invariant: a function depends only on its [`Call`]. It never panics, and its time and memory are bounded by the size
//! of its arguments and its result, unless it checks for interrupts.

mod array;
mod binary;
mod call;
mod case_mapping;
mod collation;
mod contrib;
mod datetime;
mod enums;
mod general;
mod hash;
pub mod index_terms;
mod introspection;
pub(crate) mod json;
pub(crate) mod kernel;
mod network;
mod number;
mod pattern;
mod random;
mod range;
mod registry;
mod string;
pub mod terms;
mod text_search;
mod type_io;
mod xml;

pub use call::{Call, Environment, SearchObjects};
pub use collation::{collated_string, collation_key};
pub(crate) use datetime::bound_of_type;
pub use datetime::{Resolution, list_abbreviations, list_zones};
pub use json::to_jsonb;
pub use pattern::NamePattern;
pub use registry::{Accumulator, Implementation, Rows};
pub(crate) use text_search::listed_definition;
pub use text_search::{configuration_definition, dictionary_definition, token_dictionaries, token_types};

use crate::catalog::Function;
use crate::types::Datum;
use kernel::Kernel;
use registry::Registry;
use std::sync::LazyLock;

static REGISTRY: LazyLock<Registry> = LazyLock::new(|| {
    let mut registry = Registry::default();
    array::register(&mut registry);
    binary::register(&mut registry);
    collation::register(&mut registry);
    contrib::register(&mut registry);
    datetime::register(&mut registry);
    enums::register(&mut registry);
    general::register(&mut registry);
    hash::register(&mut registry);
    introspection::register(&mut registry);
    json::register(&mut registry);
    network::register(&mut registry);
    number::register(&mut registry);
    pattern::register(&mut registry);
    random::register(&mut registry);
    range::register(&mut registry);
    string::register(&mut registry);
    text_search::register(&mut registry);
    type_io::register(&mut registry);
    xml::register(&mut registry);
    registry
});

/// Returns the code of a function, or `None` if it needs the session or is not implemented.
pub fn lookup(function: &Function) -> Option<Implementation> {
    REGISTRY.entries.get(function.implementation).copied()
}

#[cfg(test)]
pub(crate) use pattern::testing;

/// Prepares the function with the given key. `arguments` has the constants, and `None` for each varying argument.
pub(crate) fn prepare_kernel<'a>(
    key: &str,
    arguments: &[Option<&'a Datum>],
    environment: &'a dyn Environment,
) -> Option<Kernel<'a>> {
    match *arguments {
        [None, Some(Datum::Text(text))] => datetime::prepare_format(key, text, environment.settings())
            .or_else(|| pattern::prepare_like(key, text, environment)),
        [Some(Datum::Text(text)), None] => datetime::prepare_extract(key, text, environment.settings())
            .or_else(|| datetime::prepare_truncate(key, text, None, environment.settings()))
            .or_else(|| datetime::prepare_zone(key, text)),
        [Some(Datum::Text(unit)), None, Some(Datum::Text(zone))] => {
            datetime::prepare_truncate(key, unit, Some(zone.as_str()), environment.settings())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{self, FunctionKind};

    #[test]
    fn each_key_is_in_the_catalog_and_registered_once() {
        assert_eq!(REGISTRY.duplicates, [""; 0]);
        let is_unknown = |key: &&&str| catalog::all_functions().all(|function| function.implementation != **key);
        assert_eq!(REGISTRY.entries.keys().filter(is_unknown).collect::<Vec<_>>(), [&""; 0]);
    }

    #[test]
    fn each_implementation_has_the_kind_of_its_function() {
        for function in catalog::all_functions() {
            let matches = match lookup(function) {
                Some(Implementation::Scalar(_)) => function.kind == FunctionKind::Plain && !function.returns_set,
                Some(Implementation::Set(_)) => function.returns_set,
                Some(Implementation::Aggregate { .. }) => function.kind != FunctionKind::Plain,
                None => true,
            };
            assert!(matches, "{function:?}");
        }
    }
}
