//! Privilege checks for creating, altering and dropping roles, and for granting membership in them.
//!
//! Invariant: CREATEROLE never suffices to gain REPLICATION, BYPASSRLS, or the privileges of a superuser, a cluster
//! administrator or a predefined role.

use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Result, RoleChange};
use atoll_query::access::Identity;
use atoll_query::authorization::insufficient_privilege;

/// Rejects dropping or renaming the current user or the session user.
pub(super) fn check_not_removing_own_role(command: &CatalogCommand, identity: &Identity) -> Result<()> {
    let (name, kind, verb) = match command {
        CatalogCommand::DropRole { name } => (name, ErrorKind::ObjectInUse, "dropped"),
        CatalogCommand::RenameRole { name, .. } => (name, ErrorKind::NotSupported, "renamed"),
        _ => return Ok(()),
    };
    let in_use = |user_kind: &str| Err(Error::new(kind, format!("{user_kind} user cannot be {verb}")));
    match name.as_str() {
        name if name == &*identity.current_user => in_use("current"),
        name if name == &*identity.session_user => in_use("session"),
        _ => Ok(()),
    }
}

/// Checks that a session's user may switch to a role.
pub(crate) fn check_set_role(catalog: &Catalog, user: &str, role: Option<&str>) -> Result<()> {
    match role {
        Some(role) if catalog.roles().named(role).is_none() => {
            Err(Error::invalid_value(format!("role \"{role}\" does not exist")))
        }
        Some(role) if !catalog.security().can_set_role(user, role) => {
            Err(insufficient_privilege(format!("permission denied to set role \"{role}\"")))
        }
        _ => Ok(()),
    }
}

pub(super) fn check_create_role(name: &str, attributes: &RoleChange, catalog: &Catalog, role: &str) -> Result<()> {
    check_create_role_attribute(catalog, role, "create role")?;
    if attributes.superuser == Some(true) {
        return Err(insufficient_privilege("must be superuser to create superusers"));
    }
    if attributes.bypass_rls == Some(true) {
        return Err(insufficient_privilege("must be superuser to create bypassrls users"));
    }
    if attributes.replication == Some(true) {
        return Err(insufficient_privilege("must be superuser to create replication users"));
    }
    if name == atoll_model::ADMIN_ROLE {
        return Err(insufficient_privilege(format!("must be superuser to create role \"{name}\"")));
    }
    Ok(())
}

pub(super) fn check_remove_role(action: &str, name: &str, catalog: &Catalog, role: &str) -> Result<()> {
    check_create_role_attribute(catalog, role, &format!("{action} role"))?;
    if catalog.roles().is_superuser(name) {
        return Err(insufficient_privilege(format!("must be superuser to {action} superusers")));
    }
    if catalog.security().is_protected_role(name) {
        return Err(superuser_required(action, name));
    }
    Ok(())
}

fn check_create_role_attribute(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.roles().is_superuser(role) || catalog.roles().get(role).is_some_and(|r| r.create_role) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("permission denied to {action}"))
        .hint("The role must have the CREATEROLE attribute."))
}

pub(super) fn check_alter_role(name: &str, attributes: &RoleChange, catalog: &Catalog, role: &str) -> Result<()> {
    let changes_only_own_password =
        name == role && *attributes == RoleChange { password: attributes.password.clone(), ..RoleChange::default() };
    if changes_only_own_password || catalog.roles().is_superuser(role) {
        return Ok(());
    }
    if !catalog.roles().contains_key(name) {
        return Ok(());
    }
    if attributes.replication == Some(true) || catalog.roles().get(name).is_some_and(|own| own.replication) {
        return Err(insufficient_privilege(
            "must be superuser to alter replication roles or change replication attribute",
        ));
    }
    if attributes.bypass_rls.is_some() {
        return Err(insufficient_privilege("must be superuser to change bypassrls attribute"));
    }
    if catalog.roles().is_superuser(name) || attributes.superuser.is_some() {
        return Err(insufficient_privilege("must be superuser to alter superuser roles or change superuser attribute"));
    }
    if catalog.security().is_protected_role(name) {
        return Err(superuser_required("alter", name));
    }
    if catalog.roles().get(role).is_some_and(|r| r.create_role) {
        return Ok(());
    }
    Err(insufficient_privilege("permission denied")
        .hint("The role must have the CREATEROLE attribute. Any role can change its own password."))
}

/// Returns the error for a target role that CREATEROLE is not sufficient to manage. This is stricter than PostgreSQL
/// 15, where CREATEROLE can alter and grant members of superuser roles, and so escalate to superuser.
fn superuser_required(action: &str, role: &str) -> Error {
    insufficient_privilege(format!("must be superuser to {action} role \"{role}\"")).detail(format!(
        "The role is, or is a member of, {}, a predefined role, or a role with SUPERUSER, REPLICATION or BYPASSRLS.",
        atoll_model::ADMIN_ROLE
    ))
}

/// Checks that `role` may grant or revoke membership in `granted`. CREATEROLE is sufficient unless `granted` is
/// [protected](Catalog::is_protected_role), which requires ADMIN OPTION or a superuser.
pub(super) fn check_grant_membership(granted: &str, catalog: &Catalog, role: &str) -> Result<()> {
    if catalog.roles().is_superuser(granted) && !catalog.roles().is_superuser(role) {
        return Err(insufficient_privilege("must be superuser to alter superusers"));
    }
    let may_manage =
        catalog.roles().get(role).is_some_and(|r| r.create_role) && !catalog.security().is_protected_role(granted);
    if may_manage || catalog.roles().named(granted).is_none() || catalog.security().can_grant_membership(role, granted)
    {
        return Ok(());
    }
    Err(insufficient_privilege(format!("must have admin option on role \"{granted}\"")))
}
