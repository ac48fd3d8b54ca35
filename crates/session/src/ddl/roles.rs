//! Binds CREATE ROLE, ALTER ROLE, DROP ROLE, and GRANT and REVOKE of membership in roles.
//!
//! Invariant: a catalog command contains a password only as a SCRAM verifier.

use super::{Binder, BoundDdl};
use atoll_model::{CatalogCommand, Error, ErrorKind, Result, RoleChange, SqlType, Value, text};
use atoll_ports::scram;
use atoll_query::access::Identity;
use atoll_sql::syntax::tree::{GrantChange, Name, ObjectKind, Phrase, RoleAttribute, RoleName, RoleOption, Statement};

/// Binds a statement about roles. Returns `None` for any other statement.
pub(super) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        Statement::CreateRole { name, if_not_exists, options } => create_role(name, *if_not_exists, options, binder)?,
        Statement::AlterRole { role, options } => {
            let (name, attributes) = (role_name(role, binder.identity)?, role_change(options)?);
            BoundDdl::single("ALTER ROLE", CatalogCommand::AlterRole { name, attributes })
        }
        Statement::DropRole { roles, if_exists } => drop_roles(roles, *if_exists, binder)?,
        Statement::GrantRole { roles, change } => change_membership(roles, change, binder)?,
        Statement::AlterRoleSetting { .. } => {
            return Err(
                Error::unsupported("ALTER ROLE ... SET and RESET are not supported").hint("Use SET in the session.")
            );
        }
        Statement::AlterObject(alter) if alter.object.kind == ObjectKind::Role => {
            return Err(Error::unsupported("ALTER ROLE ... RENAME is not supported").hint("Create a new role."));
        }
        _ => return Ok(None),
    }))
}

/// Resolves a role specification to a role name. Rejects PUBLIC.
pub(super) fn role_name(role: &RoleName, identity: &Identity) -> Result<String> {
    grantee(role, identity).ok_or_else(|| Error::new(ErrorKind::Syntax, "PUBLIC cannot be used as a role name here"))
}

/// Resolves a role specification to a role name, or to `None` for PUBLIC.
pub(super) fn grantee(role: &RoleName, identity: &Identity) -> Option<String> {
    match role {
        RoleName::Named(name) => Some(name.to_string()),
        RoleName::CurrentUser => Some(identity.current_user.to_string()),
        RoleName::SessionUser => Some(identity.session_user.to_string()),
        RoleName::Public => None,
    }
}

/// Rejects GRANTED BY with anything but CURRENT_USER.
pub(super) fn check_granted_by(granted_by: Option<&RoleName>) -> Result<()> {
    match granted_by {
        None | Some(RoleName::CurrentUser) => Ok(()),
        Some(_) => {
            Err(Error::unsupported("GRANTED BY is supported only with CURRENT_USER").hint("Use SET ROLE first."))
        }
    }
}

fn create_role(name: &str, if_not_exists: bool, options: &[RoleOption], binder: &Binder<'_>) -> Result<BoundDdl> {
    let attributes = role_change(options)?;
    if if_not_exists && binder.catalog.roles.contains_key(name) {
        return Ok(BoundDdl::skipped("CREATE ROLE", "42710", format!("role \"{name}\" already exists, skipping")));
    }
    let mut bound = BoundDdl::single("CREATE ROLE", CatalogCommand::CreateRole { name: name.into(), attributes });
    for option in options {
        let RoleOption::InRoles(roles) = option else { continue };
        for role in roles {
            let (role, grantor) = (role_name(role, binder.identity)?, binder.identity.current_user.to_string());
            bound.apply(CatalogCommand::GrantRole { role, member: name.into(), admin: false, grantor });
        }
    }
    Ok(bound)
}

fn drop_roles(roles: &[RoleName], if_exists: bool, binder: &Binder<'_>) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty("DROP ROLE");
    for role in roles {
        let RoleName::Named(name) = role else {
            return Err(Error::new(ErrorKind::InvalidParameterValue, "cannot use special role specifier in DROP ROLE"));
        };
        if if_exists && !binder.catalog.roles.contains_key(name.as_str()) {
            bound.notice("00000", format!("role \"{name}\" does not exist, skipping"));
        } else {
            bound.apply(CatalogCommand::DropRole { name: name.to_string() });
        }
    }
    Ok(bound)
}

fn change_membership(roles: &[Name], change: &GrantChange, binder: &Binder<'_>) -> Result<BoundDdl> {
    // As in PostgreSQL 15, no membership depends on another, so CASCADE has no effect.
    let GrantChange { revoke, ref grantees, with_option, ref granted_by, cascade: _ } = *change;
    check_granted_by(granted_by.as_ref())?;
    let (catalog, identity) = (binder.catalog, binder.identity);
    let mut bound = BoundDdl::empty(if revoke { "REVOKE ROLE" } else { "GRANT ROLE" });
    for role in roles {
        for member in grantees {
            let (role, member) = (role.to_string(), role_name(member, identity)?);
            let existing = catalog.access.members.get(&role).and_then(|members| members.get(&member));
            let roles_exist = catalog.roles.contains_key(&role) && catalog.roles.contains_key(&member);
            if roles_exist && !revoke && existing.is_some_and(|m| m.admin || !with_option) {
                bound.notice("00000", format!("role \"{member}\" is already a member of role \"{role}\""));
            }
            if roles_exist && revoke && existing.is_none() {
                bound.warning("01000", format!("role \"{member}\" is not a member of role \"{role}\""));
            }
            bound.apply(if revoke {
                CatalogCommand::RevokeRole { role, member, admin_only: with_option }
            } else {
                CatalogCommand::GrantRole {
                    role,
                    member,
                    admin: with_option,
                    grantor: identity.current_user.to_string(),
                }
            });
        }
    }
    Ok(bound)
}

fn role_change(options: &[RoleOption]) -> Result<RoleChange> {
    let unsupported = |option: &str| Err(Error::unsupported(format!("role option {option} is not supported")));
    let mut change = RoleChange::default();
    for option in options {
        match option {
            &RoleOption::Attribute(attribute, value) => match attribute {
                RoleAttribute::Login => change.login = Some(value),
                RoleAttribute::Superuser => change.superuser = Some(value),
                RoleAttribute::Inherit => change.inherit = Some(value),
                RoleAttribute::CreateRole => change.create_role = Some(value),
                RoleAttribute::CreateDatabase => change.create_db = Some(value),
                RoleAttribute::Replication | RoleAttribute::BypassRowSecurity if !value => {}
                RoleAttribute::Replication | RoleAttribute::BypassRowSecurity => {
                    return unsupported(attribute.keywords());
                }
            },
            RoleOption::Password(password) => change.password = Some(password.as_ref().map(|text| text.0.to_string())),
            RoleOption::ValidUntil(time) => change.valid_until = Some(expiry_time(time)?),
            // Only CREATE ROLE has this option, and binds it to separate commands.
            RoleOption::InRoles(_) => {}
            RoleOption::ConnectionLimit(_) => return unsupported("CONNECTION LIMIT"),
            RoleOption::Members(_) => return unsupported("ROLE"),
            RoleOption::Admins(_) => return unsupported("ADMIN"),
            RoleOption::SystemId(_) => return unsupported("SYSID"),
        }
    }
    if let Some(Some(password)) = &mut change.password
        && scram::Verifier::parse(password).is_none()
    {
        *password = scram::verifier(password).map_err(|_| Error::internal("could not generate random salt"))?;
    }
    Ok(change)
}

fn expiry_time(time: &str) -> Result<Option<i64>> {
    if time == "infinity" {
        return Ok(None);
    }
    match text::parse(&SqlType::TimestampTz(None), time)? {
        Value::TimestampTz(micros) => Ok(Some(micros)),
        _ => Err(Error::internal("VALID UNTIL did not parse to a timestamp")),
    }
}
