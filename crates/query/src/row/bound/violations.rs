//! Completes constraint violations for the client, and removes the values that its role may not read.
//!
//! Invariant: a detail keeps its values only if the role has SELECT on their columns and no policy applies to it. An
//! error names its table without the schema, so this must hold for every table that the error may concern.

use super::plan::RowPlan;
use crate::access::Identity;
use crate::names;
use atoll_model::{Catalog, ColumnId, DetailValues, Error, ErrorKind, Privileges, RelationId, Securable, Table, Tag};
use atoll_ports::cluster::CatalogAccess;
use std::collections::BTreeSet;
use std::sync::Arc;

impl RowPlan {
    /// Applies [`redact_violation`] to an error of this statement. The server's own statements act for an owner.
    pub(crate) fn redact(&self, error: Error, txn: &dyn CatalogAccess) -> Error {
        if self.summary.rules.is_internal { error } else { redact_violation(error, txn, &self.identity, &self.targets) }
    }
}

/// Returns `error` with all its fields, but without the values that the role may not read. `targets` are the tables
/// that the statement changes, and are empty for deferred constraints.
pub fn redact_violation(error: Error, txn: &dyn CatalogAccess, identity: &Identity, targets: &[Arc<Table>]) -> Error {
    let is_violation = error.kind() == ErrorKind::CheckOptionViolation || error.kind().sqlstate().starts_with("23");
    // The error of a statement in a routine has been checked for the role that ran it.
    if !is_violation || error.context_text().is_some() {
        return error;
    }
    let catalog = txn.latest_catalog();
    let role = &*identity.current_user;
    let error = with_routine(with_table_schema(error, &catalog, identity, targets));
    if error.detail_text().is_none() || catalog.roles().is_superuser(role) {
        return error;
    }
    let may_read = |id: RelationId, columns: &[ColumnId]| {
        let may_select = |column: &ColumnId| {
            catalog.security().privileges_of(role, Securable::Column(id, *column)).contains(Privileges::SELECT)
        };
        columns.iter().all(may_select) && !catalog.security().is_row_security_active(id, role)
    };
    let (is_readable, replacement) = match error.detail_values() {
        DetailValues::None => (true, None),
        DetailValues::Key { table, columns, redacted } => (may_read(*table, columns), Some(redacted.clone())),
        // An external database's own foreign key can show the values of either table.
        DetailValues::Unknown if error.kind() == ErrorKind::ForeignKeyViolation => (false, None),
        DetailValues::Unknown => {
            let tables = possible_tables(&error, &catalog, identity, targets);
            let are_readable = tables.iter().all(|table| may_read(table.id, &shown_columns(&error, table)));
            let is_exclusion = error.kind() == ErrorKind::ExclusionViolation;
            (are_readable && !tables.is_empty(), is_exclusion.then(|| "Key conflicts with existing key.".to_owned()))
        }
    };
    if is_readable {
        return error;
    }
    match replacement {
        Some(detail) => error.detail(detail).showing(DetailValues::None),
        None => error.without_detail(),
    }
}

/// Adds the schema to a violation that names only its table, as those of sites and other nodes do. The schema stays
/// unset if the violation may concern tables of several schemas. `targets` are as for [`redact_violation`].
pub fn with_table_schema(error: Error, catalog: &Catalog, identity: &Identity, targets: &[Arc<Table>]) -> Error {
    let lacks_schema = error.table_name().is_some() && error.schema_name().is_none();
    // The error of a routine does not concern the targets of its caller.
    if !lacks_schema || !error.kind().sqlstate().starts_with("23") || error.context_text().is_some() {
        return error;
    }
    match possible_tables(&error, catalog, identity, targets).as_slice() {
        [table] => error.schema(names::qualified(catalog, &table.name).0),
        _ => error,
    }
}

/// Names the function in which PostgreSQL detects that a changed row violates a constraint.
fn with_routine(error: Error) -> Error {
    match error.kind() {
        ErrorKind::UniqueViolation => error.routine("_bt_check_unique"),
        ErrorKind::ForeignKeyViolation => error.routine("ri_ReportViolation"),
        ErrorKind::ExclusionViolation => error.routine("check_exclusion_or_unique_constraint"),
        _ => error,
    }
}

/// Returns the tables that a violation may concern. The error of an external database may name no table.
fn possible_tables<'a>(
    error: &Error,
    catalog: &'a Catalog,
    identity: &Identity,
    targets: &[Arc<Table>],
) -> Vec<&'a Table> {
    let mut pending: Vec<RelationId> = match error.detail_values() {
        DetailValues::Key { table, .. } => vec![*table],
        _ => targets.iter().map(|table| table.id).collect(),
    };
    if pending.is_empty() {
        pending.extend(catalog.tables().keys());
    }
    // A change can cascade to the tables that reference its target.
    let mut reached = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if reached.insert(id) {
            pending.extend(catalog.tags().ids(Tag::References(id)));
        }
    }
    let mut tables: Vec<&Table> = reached.iter().filter_map(|id| catalog.tables().get(id)).map(Arc::as_ref).collect();
    tables.retain(|table| catalog.schemas().database_of(table.name.schema()) == identity.database);
    if let Some(name) = error.table_name() {
        tables.retain(|table| catalog.names().secured_relation(table.name.sibling(name)) == Some(table.id));
    }
    tables
}

/// Returns the columns whose values a violation on `table` shows.
fn shown_columns(error: &Error, table: &Table) -> Vec<ColumnId> {
    let constraint = error.constraint_name().unwrap_or_default();
    let key = match error.kind() {
        ErrorKind::UniqueViolation if table.primary_key.as_deref() == Some(constraint) => Some(table.key.clone()),
        ErrorKind::UniqueViolation | ErrorKind::ExclusionViolation => {
            let index = table.indexes.iter().find(|index| index.name == constraint);
            index.and_then(|index| index.declared().keys.iter().map(|key| key.column().copied()).collect())
        }
        _ => None,
    };
    let whole_row = || table.columns.iter().filter(|column| !column.hidden).map(|column| column.id).collect();
    key.unwrap_or_else(whole_row)
}
