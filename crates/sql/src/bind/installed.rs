//! Resolves the names of the types, functions and operators that belong to extensions.
//!
//! Invariant: such a name is found only in a database in which its extension is installed.

use super::Schema;
use crate::catalog::{self, Function, Operator, TypeId};
use crate::syntax::tree::QualifiedName;

/// Returns the schema of an extension's object.
fn home(schema: &dyn Schema, oid: u32) -> Option<&str> {
    schema.extension_schema(catalog::extension_of(oid)?.name)
}

fn is_visible(schema: &dyn Schema, name: &QualifiedName, oid: u32) -> bool {
    home(schema, oid).is_some_and(|home| match name.qualifiers.last() {
        Some(qualifier) => qualifier == home,
        None => schema.search_path().iter().any(|entry| entry == home),
    })
}

pub(super) fn type_named(schema: &dyn Schema, name: &QualifiedName) -> Option<TypeId> {
    catalog::extension_type_named(&name.name).filter(|id| is_visible(schema, name, id.oid()))
}

/// An unqualified operator is found whatever the search path is. Stored definitions rely on this, because they cannot
/// qualify the operators that IN, CASE and USING imply.
pub(super) fn operators(schema: &dyn Schema, name: &QualifiedName) -> impl Iterator<Item = &'static Operator> + Clone {
    let overloads = catalog::extension_operators_named(&name.name).iter().copied();
    overloads.filter(move |operator| {
        home(schema, operator.oid).is_some_and(|home| name.qualifiers.last().is_none_or(|last| last == home))
    })
}

/// Omits the functions that the same name finds without the extension, such as `gen_random_uuid`.
pub(super) fn functions(schema: &dyn Schema, name: &QualifiedName) -> impl Iterator<Item = &'static Function> + Clone {
    let is_hidden = move |function: &Function| {
        catalog::functions_named(function.name).iter().any(|other| {
            other.arguments == function.arguments && name.qualifiers.last().is_none_or(|last| last == other.schema)
        })
    };
    let overloads = catalog::extension_functions_named(&name.name).iter().copied();
    overloads.filter(move |function| is_visible(schema, name, function.oid) && !is_hidden(function))
}
