//! Translates the catalog's collations for the binder and for the system catalogs.
//!
//! Invariant: to the binder, a column with the default collation has none.

use atoll_model::{Catalog, CollationRef, Column};
use atoll_sql::types::Collation;

/// Returns the object ID of a collation.
pub fn oid(collation: &CollationRef) -> u32 {
    match collation {
        CollationRef::BuiltIn(name) => Collation::built_in().find(|(_, other)| other == name).map_or(0, |(oid, _)| oid),
        CollationRef::Defined(id) => id.0,
    }
}

/// Returns the declared collation of a column.
pub fn of_column(catalog: &Catalog, column: &Column) -> Option<Collation> {
    match column.collation.as_ref()? {
        CollationRef::BuiltIn(name) => Collation::named(name),
        CollationRef::Defined(id) => Some(Collation::defined(catalog.collations().get(id)?)),
    }
}
