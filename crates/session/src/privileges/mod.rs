//! The privileges for connecting, for roles, for DDL and for administration. Those for using relations and routines
//! are in [`atoll_query::authorization`], because the executors require them.
//!
//! Invariant: DDL is checked per catalog command ([`definitions`]), or by the binder that resolves the command's object.

mod audit_roles;
mod definitions;
mod roles;

pub(crate) use definitions::{check_before_binding, check_like_clauses, check_steps};
pub(crate) use roles::check_set_role;

use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, Privileges, Result, Securable};
use atoll_query::authorization::insufficient_privilege;

/// Resolves the database of a new session, and checks that its user may connect.
///
/// # Errors
/// `InvalidCatalog`, `NotInPrerequisiteState`, `InsufficientPrivilege`.
pub(crate) fn check_connect(catalog: &Catalog, user: &str, name: &str) -> Result<DatabaseId> {
    let Some(database) = catalog.databases().named(catalog.requested_database(name)) else {
        return Err(Error::new(ErrorKind::InvalidCatalog, format!("database \"{name}\" does not exist"))
            .hint("The default database is named \"atoll\"."));
    };
    if !database.allows_connections {
        let message = format!("database \"{name}\" is not currently accepting connections");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    if !catalog.security().privileges_of(user, Securable::Database(database.id)).contains(Privileges::CONNECT) {
        return Err(insufficient_privilege(format!("permission denied for database \"{}\"", database.name))
            .detail("User does not have CONNECT privilege."));
    }
    Ok(database.id)
}

/// Checks that a role is a superuser or has the attribute REPLICATION, which is not inherited.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_replication(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.roles().get(role).is_some_and(|role| role.superuser || role.replication) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("must be superuser or replication role to {action}")))
}

/// Checks that a role may perform cluster administration.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_administrator(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.security().is_administrator(role) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("permission denied to {action}"))
        .hint(format!("Only superusers and members of role {} may perform this operation.", atoll_model::ADMIN_ROLE)))
}

/// Checks that a role is a superuser.
pub(crate) fn check_superuser(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.roles().is_superuser(role) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("permission denied to {action}"))
        .hint("Only superusers may perform this operation."))
}
