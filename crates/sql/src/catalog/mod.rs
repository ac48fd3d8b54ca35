//! PostgreSQL's built-in types, casts, operators and functions.
//!
//! Invariant: everything here is read from the files in `data/`, which `scripts/generate-sql-catalog` generates from a
//! running PostgreSQL. Object IDs are therefore PostgreSQL's. The catalog also lists functions and types that Atoll
//! does not implement, so that overload resolution gives the same result as in PostgreSQL.
//!
//! `atoll_functions.tsv` and the files in `vector/` are not generated. They declare what PostgreSQL 15 lacks.

mod cast;
mod extension;
mod function;
mod load;
pub mod reference;
mod setting;
mod tsv;
mod type_id;

pub use atoll_model::{CastContext, Volatility};
pub use cast::{Cast, CastMethod};
pub use extension::{Extension, available_extensions, extension_named, extension_of, extensions, is_always_installed};
pub use function::{Function, FunctionKind, Operator};
pub use setting::{SettingDefinition, setting_named, settings};
use tsv::FIRST_OID;
use type_id::TYPES;
pub use type_id::{Category, TypeId, TypeInfo, extension_type_named, type_named, types};

use std::collections::HashMap;
use std::sync::LazyLock;

static FUNCTIONS: LazyLock<Vec<Function>> = LazyLock::new(load::functions);
static ATOLL_FUNCTIONS: LazyLock<Vec<Function>> = LazyLock::new(load::atoll_functions);
static OPERATORS: LazyLock<Vec<Operator>> = LazyLock::new(|| load::operators(function));
static CASTS: LazyLock<Vec<Cast>> = LazyLock::new(|| load::casts(function));

/// Returns PostgreSQL's functions, ordered by ID.
pub fn functions() -> &'static [Function] {
    &FUNCTIONS[..FUNCTIONS.partition_point(|function| function.oid < FIRST_OID)]
}

/// Returns the functions of PostgreSQL, of its extensions and of Atoll.
pub fn all_functions() -> impl Iterator<Item = &'static Function> {
    FUNCTIONS.iter().chain(ATOLL_FUNCTIONS.iter())
}

/// Returns the operators of `pg_catalog`.
pub fn operators() -> &'static [Operator] {
    &OPERATORS[..OPERATORS.partition_point(|operator| operator.oid < FIRST_OID)]
}

/// Returns the casts between the types of `pg_catalog`, ordered by source and target.
pub fn casts() -> &'static [Cast] {
    static BUILT_IN: LazyLock<Vec<Cast>> =
        LazyLock::new(|| CASTS.iter().copied().filter(|cast| cast.source.max(cast.target).oid() < FIRST_OID).collect());
    &BUILT_IN
}

/// Returns the overloads of a function in all extensions.
pub fn extension_functions_named(name: &str) -> &'static [&'static Function] {
    static BY_NAME: LazyLock<ByName<Function>> =
        LazyLock::new(|| by_name(&FUNCTIONS[functions().len()..], |function| function.name));
    BY_NAME.get(name).map_or(&[], Vec::as_slice)
}

/// Returns the overloads of an operator in all extensions.
pub fn extension_operators_named(name: &str) -> &'static [&'static Operator] {
    static BY_NAME: LazyLock<ByName<Operator>> =
        LazyLock::new(|| by_name(&OPERATORS[operators().len()..], |operator| operator.name));
    BY_NAME.get(name).map_or(&[], Vec::as_slice)
}

/// Returns the function with the given object ID.
pub fn function(oid: u32) -> Option<&'static Function> {
    match FUNCTIONS.binary_search_by_key(&oid, |function| function.oid) {
        Ok(index) => Some(&FUNCTIONS[index]),
        Err(_) => ATOLL_FUNCTIONS.iter().find(|function| function.oid == oid),
    }
}

/// Returns the overloads of a function in all schemas. Those in `pg_catalog` come first.
pub fn functions_named(name: &str) -> &'static [&'static Function] {
    static BY_NAME: LazyLock<ByName<Function>> =
        LazyLock::new(|| by_name(functions().iter().chain(ATOLL_FUNCTIONS.iter()), |function| function.name));
    BY_NAME.get(name).map_or(&[], Vec::as_slice)
}

/// Returns the overloads of an operator.
pub fn operators_named(name: &str) -> &'static [&'static Operator] {
    static BY_NAME: LazyLock<ByName<Operator>> = LazyLock::new(|| by_name(operators(), |operator| operator.name));
    BY_NAME.get(name).map_or(&[], Vec::as_slice)
}

/// Returns the cast between two types, if `pg_cast` has one.
pub fn cast(source: TypeId, target: TypeId) -> Option<&'static Cast> {
    CASTS.binary_search_by_key(&(source, target), |cast| (cast.source, cast.target)).ok().map(|index| &CASTS[index])
}

type ByName<T> = HashMap<&'static str, Vec<&'static T>>;

fn by_name<T: 'static>(items: impl IntoIterator<Item = &'static T>, name: fn(&T) -> &'static str) -> ByName<T> {
    let mut index = ByName::new();
    for item in items {
        index.entry(name(item)).or_default().push(item);
    }
    index
}

impl Extension {
    fn owns(&self, oid: u32) -> bool {
        extension_of(oid) == Some(self)
    }

    /// Returns the extension's types.
    pub fn types(&self) -> impl Iterator<Item = &'static TypeInfo> {
        TYPES.iter().filter(|info| self.owns(info.id.oid()))
    }

    /// Returns the extension's functions.
    pub fn functions(&self) -> impl Iterator<Item = &'static Function> {
        FUNCTIONS.iter().filter(|function| self.owns(function.oid))
    }

    /// Returns the extension's operators.
    pub fn operators(&self) -> impl Iterator<Item = &'static Operator> {
        OPERATORS.iter().filter(|operator| self.owns(operator.oid))
    }

    /// Returns the casts from and to the extension's types.
    pub fn casts(&self) -> impl Iterator<Item = &'static Cast> {
        CASTS.iter().filter(|cast| self.owns(cast.source.max(cast.target).oid()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_find_every_entry() {
        for info in types() {
            assert_eq!(type_named(info.name), Some(info.id));
            assert_eq!(info.id.info().name, info.name);
        }
        for entry in all_functions() {
            assert_eq!(function(entry.oid), Some(entry));
        }
        for entry in casts() {
            assert!(cast(entry.source, entry.target).is_some_and(|found| found.method == entry.method));
        }
    }

    #[test]
    fn function_entries_have_defaults_and_outputs() {
        let make_interval = functions_named("make_interval")[0];
        assert_eq!((make_interval.arguments.len(), make_interval.defaults.len()), (7, 7));
        assert_eq!(functions_named("jsonb_each")[0].outputs, [("key", TypeId::TEXT), ("value", TypeId::JSONB)]);
    }
}
