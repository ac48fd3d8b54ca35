//! Creates extensions and collations, and checks where collations are used.
//!
//! Invariant: fragmentation keys compare bytewise, so their collations must agree with that.

use crate::{
    Catalog, Collation, CollationRef, ColumnId, Error, ErrorKind, Extension, Fragmentation, RelationId, RelationName,
    Result, SqlType, Table, Tag,
};
use std::sync::Arc;

pub(super) fn create_extension(catalog: &mut Catalog, name: &RelationName) -> Result<()> {
    if catalog.extension(catalog.schemas.database_of(name.schema()), name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("extension \"{name}\" already exists")));
    }
    let id = RelationId(catalog.fresh_id()?);
    catalog.extensions.insert(id, Arc::new(Extension { id, name: name.clone() }));
    Ok(())
}

pub(super) fn create_collation(catalog: &mut Catalog, new: &Collation) -> Result<()> {
    if catalog.collations.named(&new.name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("collation \"{}\" already exists", new.name)));
    }
    let id = RelationId(catalog.fresh_id()?);
    catalog.collations.insert(id, Arc::new(Collation { id, ..new.clone() }));
    Ok(())
}

pub(super) fn check_collations(catalog: &Catalog, checked: &Catalog) -> Result<()> {
    let mut affected: Vec<_> = catalog.tables.updated_since(&checked.tables).map(|(_, table)| table).collect();
    if catalog.collations != checked.collations {
        affected.extend(catalog.tags().tables(Tag::Collated));
    }
    for table in affected {
        let has_icu_default =
            catalog.databases.default_order(catalog.schemas.database_of(table.name.schema())).is_some();
        for column in &table.columns {
            let collation = column.collation.as_ref();
            if matches!(collation, Some(CollationRef::Defined(id)) if !catalog.collations.contains_key(id)) {
                let message = format!("collation of column \"{}\" does not exist", column.name);
                return Err(Error::new(ErrorKind::UndefinedObject, message));
            }
            let follows_default = has_icu_default && collation.is_none() && has_strings(&column.ty);
            if (follows_default || !catalog.collations.is_bytewise(collation))
                && let Some(key) = conflicting_key(table, column.id, catalog.collations.is_deterministic(collation))
            {
                return Err(Error::unsupported(format!("column \"{}\" cannot be used in {key}", column.name))
                    .detail("Sites compare strings bytewise, but the column's collation does not.")
                    .hint("Declare the column with COLLATE \"C\"."));
            }
        }
    }
    Ok(())
}

fn has_strings(ty: &SqlType) -> bool {
    match ty.base() {
        SqlType::Array(element) => has_strings(&element),
        other => matches!(other, SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_)),
    }
}

/// Describes a key that would ignore the ICU collation of a column.
fn conflicting_key(table: &Table, column: ColumnId, deterministic: bool) -> Option<&'static str> {
    let places_rows = table.partition_keys().any(|key| match key {
        Fragmentation::None | Fragmentation::Nested { .. } => false,
        Fragmentation::Range(ids) => ids.contains(&column),
        // An index keeps such a primary key unique across all fragments.
        Fragmentation::Hash(ids) => !deterministic && *ids != table.key && ids.contains(&column),
        Fragmentation::List(id) | Fragmentation::Derived { column: id, .. } => !deterministic && *id == column,
    });
    places_rows.then_some("this fragmentation key")
}
