//! Privilege checks for reading, changing and locking relations, and for calling routines.
//!
//! Invariant: a fragment has the privileges of its table, and the events that a consumer receives have those of their
//! topic. Only the computed system tables need no privilege, because they hide what the role may not see.

use super::context::AuthorizationContext;
use super::stale::{RelationUse, check_not_dropped, check_still_reachable};
use crate::schema::{Definitions, Source};
use atoll_model::{
    Catalog, Error, ErrorKind, NamedObject, Privileges, RelationId, RelationName, Result, Routine, Securable, Sequence,
};
use atoll_sql::algebra::{self, TableAccess};
use atoll_sql::syntax::tree::TableLockMode;
use std::sync::Arc;

/// Checks that a role may call a routine.
///
/// # Errors
/// `InsufficientPrivilege`, or `SerializationFailure` if the routine is out of reach in the latest catalog.
pub fn check_execute(context: &AuthorizationContext, role: &str, routine: &Routine) -> Result<()> {
    if context.privileges_of(role, routine.id).contains(Privileges::EXECUTE) {
        return check_still_reachable(context, role, routine.id);
    }
    Err(insufficient_privilege(format!("permission denied for {} {}", routine.kind.noun(), routine.name)))
}

/// Checks that a role may use tables and views as a plan does.
pub(crate) fn check_accesses(
    accesses: &[TableAccess],
    definitions: &Definitions,
    context: &AuthorizationContext,
    role: &str,
) -> Result<()> {
    let mut uses = Vec::new();
    let mut needs_new_grant = false;
    for access in accesses {
        let Some((relation, name)) = secured_relation(&access.table, definitions)? else { continue };
        let view = access.view.as_ref().map(|view| RelationId(view.oid));
        let is_allowed = |catalog: &Catalog, role: &str| {
            let missing = required_privileges(access)
                .without(catalog.security().privileges_of(role, Securable::Relation(relation)));
            missing.iter().all(|(privilege, ..)| has_on_columns(context, catalog, role, relation, access, privilege))
        };
        let current_role = view.map_or(role, |view| context.catalog_for(view).security().owner_of(view));
        if !is_allowed(context.catalog_for(relation), current_role) {
            return Err(permission_denied(&context.snapshot, &name));
        }
        if !Arc::ptr_eq(&context.snapshot, &context.current) {
            check_not_dropped(context, role, relation)?;
            let bound_role = view.map_or(role, |view| context.snapshot.security().owner_of(view));
            needs_new_grant |= !is_allowed(&context.snapshot, bound_role);
            uses.push(RelationUse { relation, bound_role, current_role });
        }
    }
    uses.iter().try_for_each(|used| used.check_current(context, definitions, needs_new_grant))
}

/// Returns true if a role has a privilege on all columns that need it. If none does, any column suffices.
fn has_on_columns(
    context: &AuthorizationContext,
    catalog: &Catalog,
    role: &str,
    relation: RelationId,
    access: &TableAccess,
    privilege: Privileges,
) -> bool {
    let used = match privilege {
        Privileges::SELECT => &access.select,
        Privileges::INSERT => &access.insert,
        Privileges::UPDATE => &access.update,
        _ => return false,
    };
    let columns = context.snapshot.objects().securable_columns(relation);
    let is_granted = |column| catalog.security().privileges_of(role, column).contains(privilege);
    let is_allowed =
        |index: &usize| columns.get(*index).is_some_and(|(id, _)| is_granted(Securable::Column(relation, *id)));
    catalog.access().granted_columns(relation).any(is_granted) && used.iter().flatten().all(is_allowed)
}

/// Returns the relation whose privileges apply to `table`, and the name to report.
pub(crate) fn secured_relation(
    table: &algebra::Table,
    definitions: &Definitions,
) -> Result<Option<(RelationId, RelationName)>> {
    let name = definitions.name_of(table).unwrap_or_else(|| RelationName::public(&table.name));
    let with_name = |relation| (relation, name.clone());
    if table.view.is_some() {
        return Ok(Some(with_name(RelationId(table.oid))));
    }
    Ok(match definitions.source(table)? {
        Source::Table(stored) | Source::Broker(stored) => Some((stored.id, stored.name.clone())),
        Source::Fragment(stored, _) => Some(with_name(stored.id)),
        // A transition table has no schema, and is unrelated to a table of the same name.
        Source::Input if table.schema.is_empty() => None,
        Source::Input => definitions.catalog().names().secured_relation(&name).map(with_name),
        Source::System(_) => None,
    })
}

pub(crate) fn required_privileges(access: &TableAccess) -> Privileges {
    let uses = [
        (access.select.is_some(), Privileges::SELECT),
        (access.insert.is_some(), Privileges::INSERT),
        (access.update.is_some(), Privileges::UPDATE),
        (access.delete, Privileges::DELETE),
    ];
    uses.into_iter().filter(|(is_used, _)| *is_used).fold(Privileges::NONE, |all, (_, privilege)| all.union(privilege))
}

/// Checks that a role has at least one of the privileges `any_of` on the named relation, if that exists. The tables
/// that a view reads are not checked.
///
/// # Errors
/// `InsufficientPrivilege`.
pub fn check_relation(
    context: &AuthorizationContext,
    role: &str,
    name: &RelationName,
    any_of: Privileges,
) -> Result<()> {
    match context.snapshot.names().secured_relation(name) {
        Some(relation) if context.privileges_of(role, relation).intersection(any_of).is_empty() => {
            Err(permission_denied(&context.snapshot, name))
        }
        Some(relation) => check_still_reachable(context, role, relation),
        None => Ok(()),
    }
}

/// Checks LOCK TABLE. Each mode requires the privilege for a statement that takes such a lock.
///
/// # Errors
/// `InsufficientPrivilege`.
pub fn check_lock(context: &AuthorizationContext, role: &str, name: &RelationName, mode: TableLockMode) -> Result<()> {
    let changes = Privileges::UPDATE.union(Privileges::DELETE).union(Privileges::TRUNCATE);
    let any_of = match mode {
        TableLockMode::AccessShare => changes.union(Privileges::INSERT).union(Privileges::SELECT),
        TableLockMode::RowShare | TableLockMode::RowExclusive => changes.union(Privileges::INSERT),
        _ => changes,
    };
    check_relation(context, role, name, any_of.union(Privileges::MAINTAIN))
}

/// Checks that a role has at least one of the privileges `any_of` on a sequence.
///
/// # Errors
/// `InsufficientPrivilege`.
pub fn check_sequence_access(
    context: &AuthorizationContext,
    role: &str,
    sequence: &Sequence,
    any_of: Privileges,
) -> Result<()> {
    if context.privileges_of(role, sequence.id).intersection(any_of).is_empty() {
        return Err(permission_denied(context.catalog_for(sequence.id), &sequence.name));
    }
    check_still_reachable(context, role, sequence.id)
}

/// Returns PostgreSQL's name for the kind of a relation, for use in messages.
pub fn relation_kind(catalog: &Catalog, relation: &RelationName) -> &'static str {
    match catalog.names().get(relation) {
        Some(NamedObject::View(_)) => "view",
        Some(NamedObject::Sequence(_)) => "sequence",
        Some(NamedObject::Index(_)) => "index",
        Some(NamedObject::Endpoint(_)) => "endpoint",
        _ if catalog.materialized_view(relation).is_some() => "materialized view",
        _ => "table",
    }
}

/// Builds an error such as `permission denied for table t`.
pub fn permission_denied(catalog: &Catalog, relation: &RelationName) -> Error {
    insufficient_privilege(format!("permission denied for {} {relation}", relation_kind(catalog, relation)))
        .table(relation)
}

/// Builds an error with SQLSTATE 42501.
pub fn insufficient_privilege(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, message.into())
}
