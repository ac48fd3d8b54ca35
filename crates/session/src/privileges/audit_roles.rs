//! Protects the roles whose privileges select what the audit log records.
//!
//! Invariant: only a superuser can separate a stored `pgaudit.role` from its role, or that role from the roles whose
//! privileges it inherits.

use crate::settings::AUDIT_ROLE_SETTING;
use atoll_model::{Catalog, CatalogCommand, Result};
use atoll_query::authorization::insufficient_privilege;

/// Checks a command of a role that is not a superuser.
pub(super) fn check_command(command: &CatalogCommand, catalog: &Catalog) -> Result<()> {
    let (action, name) = match command {
        // Memberships follow a renamed role, but the value of a setting does not.
        CatalogCommand::RenameRole { name, .. } if audit_roles(catalog).any(|role| role == name) => ("rename", name),
        CatalogCommand::DropRole { name } => ("drop", name),
        CatalogCommand::AlterRole { name, attributes } if attributes.inherit.is_some() => ("change INHERIT of", name),
        CatalogCommand::RevokeRole { member, .. } => ("change the memberships of", member),
        CatalogCommand::GrantRole { role, member, .. } if selects_records(catalog, role) => {
            ("change the memberships of", member)
        }
        CatalogCommand::RevokeAll { role, .. } => ("drop the objects and privileges of", role),
        CatalogCommand::ReassignOwned { from, .. } => ("reassign the objects of", from),
        _ => return Ok(()),
    };
    if !selects_records(catalog, name) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("must be superuser to {action} role \"{name}\""))
        .detail(format!("The role's privileges select what is audited, through {AUDIT_ROLE_SETTING}.")))
}

/// Returns the roles that the setting names for any role or database.
fn audit_roles(catalog: &Catalog) -> impl Iterator<Item = &str> {
    let defaults = catalog.session_defaults().iter();
    defaults.filter(|default| default.name == AUDIT_ROLE_SETTING).map(|default| default.value.as_str())
}

/// Returns true for an audit role, and for a role whose privileges an audit role inherits.
fn selects_records(catalog: &Catalog, name: &str) -> bool {
    audit_roles(catalog).any(|role| {
        role == name || (!catalog.roles().is_superuser(role) && catalog.security().has_privileges_of_role(role, name))
    })
}
