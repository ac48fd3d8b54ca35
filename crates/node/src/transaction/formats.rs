//! Keeps new formats out of the catalog and the rows during a rolling upgrade.
//!
//! Invariant: until all nodes run a release, a transaction stores nothing that the previous one would misread or
//! discard.

use crate::cluster::role::ClusterRole;
use atoll_model::{CLUSTER_SETTINGS_FORMAT, Catalog, Column, Error, Result, Table, TypeRef, Value};
use atoll_ports::cluster::Release;
use std::sync::Arc;

/// The newest catalog format that release 0.3.0 reads.
const PREVIOUS_CATALOG_FORMAT: u32 = CLUSTER_SETTINGS_FORMAT;

/// The newest catalog format that release 0.4.0 reads.
const CATALOG_FORMAT_OF_0_4: u32 = 11;

const TID_OID: u32 = 27;
/// `lseg`, `path`, `box`, `polygon`, `line` and `circle`.
const SHAPE_OIDS: [u32; 6] = [601, 602, 603, 604, 628, 718];

/// Returns the successor of `base` in a form that all nodes preserve. A format that `base` has is always allowed,
/// because another node may have learned of the upgrade first.
///
/// # Errors
/// `NotSupported` if there is no such form.
pub(super) fn restrict_catalog(role: &ClusterRole, base: &Catalog, mut next: Catalog) -> Result<Catalog> {
    if role.all_nodes_run(Release::V0_5) {
        return Ok(next);
    }
    if next.format() > base.format().max(CATALOG_FORMAT_OF_0_4) {
        let detail = format!("The statement needs catalog format {}, which release 0.4.0 cannot read.", next.format());
        return Err(incomplete_upgrade().detail(detail));
    }
    if !base.roles().have_keys() {
        next = next.without_role_keys();
    }
    if role.all_nodes_run(Release::V0_4) {
        return Ok(next);
    }
    if next.format() > base.format().max(PREVIOUS_CATALOG_FORMAT) {
        let detail = format!("The statement needs catalog format {}, which release 0.3.0 cannot read.", next.format());
        return Err(incomplete_upgrade().detail(detail));
    }
    for column in next.tables().values().flat_map(|table| &table.columns) {
        check_value(&next, column, &column.missing)?;
    }
    if has_shapes(&next) && !has_shapes(base) {
        return Err(incomplete_upgrade().detail("Release 0.3.0 cannot read geometric types other than point."));
    }
    // Without ranks, foreign keys apply in the order of their tables, like those that release 0.3.0 creates.
    let has_ranks = |table: &Table| table.foreign_keys.iter().any(|key| key.options.rank > 0);
    if !base.tables().values().any(|table| has_ranks(table)) {
        let mut tables = next.tables().clone();
        for table in tables.values_mut().filter(|table| has_ranks(table)) {
            Arc::make_mut(table).foreign_keys.iter_mut().for_each(|key| key.options.rank = 0);
        }
        next = next.with_tables(tables);
    }
    Ok(next)
}

/// Returns true if the new rows of a table must pass [`check_row`].
pub(super) fn restricts_rows(role: &ClusterRole, table: &Table) -> bool {
    table.columns.iter().any(|column| column.declared.is_some()) && !role.all_nodes_run(Release::V0_4)
}

/// Checks that release 0.3.0 can read a row.
///
/// # Errors
/// `NotSupported` if the row has a `tid` with a fraction.
pub(super) fn check_row(catalog: &Catalog, table: &Table, row: &[Value]) -> Result<()> {
    table.columns.iter().zip(row).try_for_each(|(column, value)| check_value(catalog, column, value))
}

fn check_value(catalog: &Catalog, column: &Column, value: &Value) -> Result<()> {
    let Value::Text(text) = value else { return Ok(()) };
    if column.declared.is_some_and(|declared| contains_type(catalog, declared.ty, &[TID_OID])) && has_fraction(text) {
        let detail = format!("Release 0.3.0 cannot read the tid with a fraction in column \"{}\".", column.name);
        return Err(incomplete_upgrade().detail(detail));
    }
    Ok(())
}

fn has_shapes(catalog: &Catalog) -> bool {
    let columns = catalog.tables().values().flat_map(|table| &table.columns);
    columns.filter_map(|column| column.declared).any(|declared| contains_type(catalog, declared.ty, &SHAPE_OIDS))
}

fn contains_type(catalog: &Catalog, ty: TypeRef, oids: &[u32]) -> bool {
    match ty.object() {
        Some(id) => catalog.objects().type_components(id).into_iter().any(|part| contains_type(catalog, part, oids)),
        None => oids.contains(&ty.oid),
    }
}

/// Returns true if the stored text of a value contains `(BLOCK,OFFSET.FRACTION)`.
fn has_fraction(text: &str) -> bool {
    text.split('(').skip(1).any(|rest| rest.bytes().filter(|byte| !byte.is_ascii_digit()).take(3).eq(*b",.)"))
}

fn incomplete_upgrade() -> Error {
    Error::unsupported("this statement is not supported until the upgrade of the cluster is complete")
        .hint("Upgrade and start all nodes first.")
}

#[cfg(test)]
mod tests {
    use super::has_fraction;

    #[test]
    fn finds_fractions_in_arrays_and_records() {
        assert!(["(0,1.5)", r#"{"(0,1)","(10,21.007)"}"#, r#"(a,"(0,1.5)")"#].into_iter().all(has_fraction));
        assert!(!["(0,1)", r#"("(0,1)",1.5)"#, "{}"].into_iter().any(has_fraction));
    }
}
