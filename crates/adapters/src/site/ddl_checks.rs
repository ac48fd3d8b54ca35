//! Rejects table definitions and schema changes that no external database supports.
//!
//! Invariant: an adopted table (an existing table of the database that is used as a replica) is never altered, and a
//! replica's key and column types never change.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, FragmentId, Index, IndexId, Result, Table, derived_values};

/// Checks that a schema change does not require altering the adopted table `relation`.
pub(super) fn check_adopted_unchanged(relation: &str, before: Option<&Table>, table: &Table) -> Result<()> {
    if before.is_none_or(|before| has_same_schema(before, table)) {
        return Ok(());
    }
    Err(unsupported_on_adopted("altering", relation, table)
        .hint("Alter the adopted table at its site, then drop the table in Atoll and adopt it again."))
}

fn has_same_schema(a: &Table, b: &Table) -> bool {
    let columns =
        |t: &Table| -> Vec<_> { t.columns.iter().map(|c| (c.id, c.name.clone(), c.ty.clone(), c.not_null)).collect() };
    columns(a) == columns(b) && a.key == b.key && b.indexes.iter().all(|i| a.index(i.id).is_some())
}

/// Returns the definition of the index to build. Fails if the replica is an adopted table, in which case `adopted` is
/// its name.
pub(super) fn index_to_build<'a>(table: &'a Table, index: IndexId, adopted: Option<&str>) -> Result<&'a Index> {
    let missing = || Error::internal(format!("table \"{}\" has no such index", table.name));
    let index = table.index(index).ok_or_else(missing)?;
    let Some(relation) = adopted else { return Ok(index) };
    Err(unsupported_on_adopted("creating an index on", relation, table)
        .hint("Create the index at its site, then drop and adopt the table again."))
}

fn unsupported_on_adopted(operation: &str, relation: &str, table: &Table) -> Error {
    Error::unsupported(format!("{operation} table \"{}\" is not supported", table.name))
        .detail(format!("One of its fragments is the adopted table {relation}."))
}

/// Checks that no remaining column changes its type, and that no new one needs values that only an embedded site can
/// derive.
pub(super) fn check_columns(before: &Table, table: &Table) -> Result<()> {
    if derived_values::adds_derived_columns(before, table) {
        let message =
            format!("computing the values of an index of table \"{}\" at a site is not supported", table.name);
        return Err(Error::unsupported(message));
    }
    let changed = table.columns.iter().find(|c| before.columns.iter().any(|old| old.id == c.id && old.ty != c.ty));
    let Some(column) = changed else { return Ok(()) };
    Err(Error::unsupported(format!("changing the type of column \"{}\" at a site is not supported", column.name)))
}

/// Checks that the table's key is unchanged.
pub(super) fn check_key_unchanged(before: &Table, table: &Table) -> Result<()> {
    if before.key == table.key {
        return Ok(());
    }
    Err(Error::unsupported(format!("changing the key of table \"{}\" at a site is not supported", table.name)))
}

/// Returns the error for a new replica whose table already has rows. Such a table belongs to another Atoll database
/// with the same ids.
pub(super) fn table_not_empty(relation: &str, site: &SiteName) -> Error {
    Error::new(ErrorKind::DuplicateTable, format!("table {relation} at site \"{}\" already contains rows", site.0))
        .hint("If several Atoll databases share this site, give each a different value for the site option \"schema\".")
}

/// Returns the error for a relation of a kind that cannot be adopted.
pub(super) fn not_adoptable(relation: &str, site: &SiteName, reason: &str) -> Error {
    Error::new(ErrorKind::WrongObjectType, format!("{relation} at site \"{}\" cannot be adopted", site.0))
        .detail(reason)
}

/// Returns the table comment that names the replica's fragment and table.
pub(super) fn table_comment(table: &Table, fragment: FragmentId) -> String {
    let fragment = table
        .fragments
        .iter()
        .chain(table.target_fragments())
        .find(|f| f.id == fragment)
        .map_or("", |f| f.name.as_str());
    format!("Atoll: fragment {fragment} of table {}", table.name)
}
