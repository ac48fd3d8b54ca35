//! Which definitions, and which changes of them, no database takes, whatever the engine.
//!
//! Invariant: an adopted table is never changed, and no copy changes its key or the type of a column.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, FragmentId, Index, IndexId, Result, Table};

/// Makes sure that a change of the definition asks for none of the adopted table `relation`.
pub(super) fn keep_adopted(relation: &str, before: Option<&Table>, table: &Table) -> Result<()> {
    if before.is_none_or(|before| same_shape(before, table)) {
        return Ok(());
    }
    Err(of_adopted("a change of", relation, table).hint("Change that table at its site, then drop and adopt it again."))
}

fn same_shape(a: &Table, b: &Table) -> bool {
    let columns =
        |t: &Table| -> Vec<_> { t.columns.iter().map(|c| (c.id, c.name.clone(), c.ty.clone(), c.not_null)).collect() };
    columns(a) == columns(b) && a.key == b.key && b.indexes.iter().all(|i| a.index(i.id).is_some())
}

/// The index that is to be built, unless the copy is this `adopted` table.
pub(super) fn new_index<'a>(table: &'a Table, index: IndexId, adopted: Option<&str>) -> Result<&'a Index> {
    let missing = || Error::internal(format!("table \"{}\" has no such index", table.name));
    let index = table.index(index).ok_or_else(missing)?;
    let Some(relation) = adopted else { return Ok(index) };
    Err(of_adopted("a new index on", relation, table)
        .hint("Create the index at its site, then drop and adopt the table again."))
}

fn of_adopted(what: &str, relation: &str, table: &Table) -> Error {
    Error::unsupported(format!("{what} table \"{}\" is not supported", table.name))
        .detail(format!("A fragment of it is the adopted table {relation}."))
}

/// Makes sure that the columns that stay keep their types.
pub(super) fn keep_types(before: &Table, table: &Table) -> Result<()> {
    let changed = table.columns.iter().find(|c| before.columns.iter().any(|old| old.id == c.id && old.ty != c.ty));
    let Some(column) = changed else { return Ok(()) };
    Err(Error::unsupported(format!("changing the type of column \"{}\" at a site is not supported", column.name)))
}

/// Makes sure that the key stays.
pub(super) fn keep_key(before: &Table, table: &Table) -> Result<()> {
    if before.key == table.key {
        return Ok(());
    }
    Err(Error::unsupported(format!("changing the key of table \"{}\" at a site is not supported", table.name)))
}

/// A new copy has no rows: a table that has some is another one's, of another Atoll with the same ids.
pub(super) fn holds_rows(relation: &str, site: &SiteName) -> Error {
    Error::new(ErrorKind::DuplicateTable, format!("table {relation} at site \"{}\" holds rows already", site.0))
        .hint("Is it used by another Atoll? Give each its own with the site's option \"schema\".")
}

/// It is not the kind of table that can be adopted.
pub(super) fn not_adoptable(relation: &str, site: &SiteName, why: &str) -> Error {
    Error::new(ErrorKind::WrongObjectType, format!("{relation} at site \"{}\" cannot be adopted", site.0)).detail(why)
}

/// The comment that tells whose copy a table is.
pub(super) fn comment(table: &Table, fragment: FragmentId) -> String {
    let fragment =
        table.fragments.iter().chain(table.heirs()).find(|f| f.id == fragment).map_or("", |f| f.name.as_str());
    format!("Atoll: fragment {fragment} of table {}", table.name)
}
