//! Translates the catalog's collations for the binder and for the system catalogs.
//!
//! Invariant: to the binder, a column whose collation compares bytewise has none.

use atoll_model::{Catalog, CollationRef, Column, Tag};
use atoll_sql::bind::ColumnCollations;
use atoll_sql::types::Collation;

/// Returns the object ID of a collation.
pub fn oid(collation: &CollationRef) -> u32 {
    match collation {
        CollationRef::BuiltIn(name) => Collation::built_in().find(|(_, other)| other == name).map_or(0, |(oid, _)| oid),
        CollationRef::Defined(id) => id.0,
    }
}

/// Returns the rules of a user-defined collation.
pub(crate) fn defined(collation: &atoll_model::Collation) -> Collation {
    let locale = collation.icu.then(|| collation.locale.as_str().into());
    let reference = CollationRef::Defined(collation.id);
    Collation { reference, name: collation.name.as_str().into(), locale, deterministic: collation.deterministic }
}

/// Returns the ICU collation of a column.
pub fn of_column(catalog: &Catalog, column: &Column) -> Option<Collation> {
    let collation = match column.collation.as_ref()? {
        CollationRef::BuiltIn(name) => Collation::named(name)?,
        CollationRef::Defined(id) => defined(catalog.collations.get(id)?),
    };
    collation.locale.is_some().then_some(collation)
}

/// Returns the ICU collations of all table columns.
pub(crate) fn of_all_columns(catalog: &Catalog) -> ColumnCollations {
    let all = catalog.tables_tagged(Tag::Collated).flat_map(|table| {
        let visible = table.columns.iter().filter(|column| !column.hidden).enumerate();
        visible.filter_map(move |(index, column)| Some(((table.id.0, index), of_column(catalog, column)?)))
    });
    all.collect()
}
