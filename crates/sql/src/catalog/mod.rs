//! PostgreSQL's built-in types, casts, operators and functions.
//!
//! Invariant: everything here is read from the files in `data/`, which `scripts/generate-sql-catalog` generates from a
//! running PostgreSQL. Object IDs are therefore PostgreSQL's. The catalog also lists functions and types that Atoll
//! does not implement, so that overload resolution gives the same result as in PostgreSQL.
//!
//! `atoll_functions.tsv` and the files in `vector/` are not generated. They declare what PostgreSQL 15 lacks.

mod extension;
mod function;
mod load;
mod type_id;

pub use extension::{Extension, available_extensions, extension_named, extension_of, is_always_installed};
pub use function::{Function, FunctionKind, Operator, Volatility};
pub use type_id::{Category, TypeId, TypeInfo};

use std::collections::HashMap;
use std::sync::LazyLock;

/// Where a cast is applied without being written. Each context includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CastContext {
    /// In any expression.
    Implicit,
    /// When a value is stored in a column.
    Assignment,
    /// Only with CAST.
    Explicit,
}

/// How a cast converts its operand.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum CastMethod {
    /// The function converts it. A second and third argument receive the modifier and whether the cast is explicit.
    Function(&'static Function),
    /// The value stays the same.
    Relabel,
    /// The value is printed and then parsed.
    ViaText,
}

/// An entry of `pg_cast`.
#[derive(Clone, Copy, Debug)]
pub struct Cast {
    /// The type of the operand.
    pub source: TypeId,
    /// The type of the result.
    pub target: TypeId,
    /// The weakest context in which the cast applies.
    pub context: CastContext,
    /// The conversion.
    pub method: CastMethod,
}

static TYPES: LazyLock<Vec<TypeInfo>> = LazyLock::new(load::types);
static FUNCTIONS: LazyLock<Vec<Function>> = LazyLock::new(load::functions);
static ATOLL_FUNCTIONS: LazyLock<Vec<Function>> = LazyLock::new(load::atoll_functions);
static OPERATORS: LazyLock<Vec<Operator>> = LazyLock::new(load::operators);
static CASTS: LazyLock<Vec<Cast>> = LazyLock::new(load::casts);

/// Returns the extensions, in the order of their object IDs.
pub fn extensions() -> &'static [Extension] {
    static EXTENSIONS: LazyLock<Vec<Extension>> = LazyLock::new(load::extensions);
    &EXTENSIONS
}

/// Returns the types of `pg_catalog`, ordered by ID.
pub fn types() -> &'static [TypeInfo] {
    &TYPES[..TYPES.partition_point(|info| info.id.oid() < extension::FIRST_OID)]
}

/// Returns PostgreSQL's functions, ordered by ID.
pub fn functions() -> &'static [Function] {
    &FUNCTIONS[..FUNCTIONS.partition_point(|function| function.oid < extension::FIRST_OID)]
}

/// Returns the functions of PostgreSQL, of its extensions and of Atoll.
#[cfg(test)]
pub(crate) fn all_functions() -> impl Iterator<Item = &'static Function> {
    FUNCTIONS.iter().chain(ATOLL_FUNCTIONS.iter())
}

/// Returns the operators of `pg_catalog`.
pub fn operators() -> &'static [Operator] {
    &OPERATORS[..OPERATORS.partition_point(|operator| operator.oid < extension::FIRST_OID)]
}

/// Returns the casts between the types of `pg_catalog`, ordered by source and target.
pub fn casts() -> &'static [Cast] {
    static BUILT_IN: LazyLock<Vec<Cast>> = LazyLock::new(|| {
        CASTS.iter().copied().filter(|cast| cast.source.max(cast.target).oid() < extension::FIRST_OID).collect()
    });
    &BUILT_IN
}

/// Returns the type with the given name in any extension.
pub fn extension_type_named(name: &str) -> Option<TypeId> {
    TYPES[types().len()..].iter().find(|info| info.name == name).map(|info| info.id)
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

/// Returns the type with the given internal name, such as `int4`.
pub fn type_named(name: &str) -> Option<TypeId> {
    static BY_NAME: LazyLock<HashMap<&str, TypeId>> =
        LazyLock::new(|| types().iter().map(|info| (info.name, info.id)).collect());
    BY_NAME.get(name).copied()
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
