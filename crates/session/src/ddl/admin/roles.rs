//! Binds CREATE ROLE, ALTER ROLE, DROP ROLE, and GRANT and REVOKE of membership in roles.
//!
//! Invariant: a catalog command contains a password only as a SCRAM verifier or an MD5 hash.

use crate::ddl::{Binder, BoundDdl, plain_name};
use atoll_model::{
    Catalog, CatalogCommand, DatabaseId, Error, ErrorKind, Grant, GrantObject, MembershipOptions, Privileges, Result,
    RoleChange, Securable, SqlType, Value, is_md5_hash, new_role_key, text,
};
use atoll_ports::scram;
use atoll_query::access::Identity;
use atoll_sql::syntax::tree::{
    GrantChange, MembershipOption, Name, ObjectAction, ObjectKind, RoleAttribute, RoleName, RoleOption, Statement,
};

/// Binds a statement about roles. Returns `None` for any other statement.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        Statement::CreateRole { name, if_not_exists, options } => create_role(name, *if_not_exists, options, binder)?,
        Statement::AlterRole { role, options } => {
            let name = role_name(role, binder.identity)?;
            let attributes = role_change(options)?;
            let bound = BoundDdl::single("ALTER ROLE", CatalogCommand::AlterRole { name: name.clone(), attributes });
            with_memberships(bound, &name, options, binder)?
        }
        Statement::DropRole { roles, if_exists } => drop_roles(roles, *if_exists, binder)?,
        Statement::GrantRole { roles, change } => change_membership(roles, change, binder)?,
        Statement::AlterGroup { group, add, members } => {
            let change = GrantChange { revoke: !add, ..membership(members, false) };
            BoundDdl {
                tag: "ALTER ROLE",
                ..change_membership(&[role_name(group, binder.identity)?.into()], &change, binder)?
            }
        }
        Statement::AlterObject(alter) if alter.object.kind == ObjectKind::Role => {
            let ObjectAction::Rename(to) = &alter.action else { return Ok(None) };
            rename_role(&plain_name(&alter.object.name)?.name, to, binder.catalog)?
        }
        _ => return Ok(None),
    }))
}

/// Resolves a role specification to a role name. Rejects PUBLIC.
pub(crate) fn role_name(role: &RoleName, identity: &Identity) -> Result<String> {
    grantee(role, identity).ok_or_else(|| Error::new(ErrorKind::Syntax, "PUBLIC cannot be used as a role name here"))
}

/// Resolves a role specification to a role name, or to `None` for PUBLIC.
pub(crate) fn grantee(role: &RoleName, identity: &Identity) -> Option<String> {
    match role {
        RoleName::Named(name) => Some(name.to_string()),
        RoleName::CurrentUser => Some(identity.current_user.to_string()),
        RoleName::SessionUser => Some(identity.session_user.to_string()),
        RoleName::Public => None,
    }
}

/// Rejects GRANTED BY with any role but the current one.
pub(crate) fn check_granted_by(granted_by: Option<&RoleName>, identity: &Identity) -> Result<()> {
    if granted_by.is_none_or(|role| grantee(role, identity).as_deref() == Some(&*identity.current_user)) {
        return Ok(());
    }
    Err(Error::unsupported("grantor must be current user").hint("Use SET ROLE first."))
}

fn membership(members: &[RoleName], with_option: bool) -> GrantChange {
    GrantChange {
        revoke: false,
        grantees: members.to_vec(),
        with_option,
        options: vec![],
        granted_by: None,
        cascade: false,
    }
}

fn create_role(name: &str, if_not_exists: bool, options: &[RoleOption], binder: &Binder<'_>) -> Result<BoundDdl> {
    let attributes =
        RoleChange { key: Some(new_role_key(name, uuid::Uuid::new_v4().simple())), ..role_change(options)? };
    if if_not_exists && binder.catalog.roles().contains_key(name) {
        return Ok(BoundDdl::skipped("CREATE ROLE", "42710", format!("role \"{name}\" already exists, skipping")));
    }
    let bound = BoundDdl::single("CREATE ROLE", CatalogCommand::CreateRole { name: name.into(), attributes });
    with_memberships(bound, name, options, binder)
}

fn rename_role(name: &str, to: &str, catalog: &Catalog) -> Result<BoundDdl> {
    let mut bound = BoundDdl::single("ALTER ROLE", CatalogCommand::RenameRole { name: name.into(), to: to.into() });
    if catalog.roles().get(name).is_some_and(|role| role.has_md5_password()) {
        // The hash depends on the name. The role gets a password that no one knows, because any local client could log
        // in to a role without one.
        let unknown = new_verifier(&uuid::Uuid::new_v4().to_string())?;
        let attributes = RoleChange { password: Some(Some(unknown)), ..RoleChange::default() };
        bound.cascade(CatalogCommand::AlterRole { name: to.into(), attributes });
        bound.notice("00000", "MD5 password cleared because of role rename".to_owned());
    }
    Ok(bound)
}

/// Adds the commands for the options IN ROLE, ROLE and ADMIN.
fn with_memberships(mut bound: BoundDdl, name: &str, options: &[RoleOption], binder: &Binder<'_>) -> Result<BoundDdl> {
    for option in options {
        if let RoleOption::Members(members) | RoleOption::Admins(members) = option {
            let change = membership(members, matches!(option, RoleOption::Admins(_)));
            bound.steps.extend(change_membership(&[name.into()], &change, binder)?.steps);
        }
        let RoleOption::InRoles(roles) = option else { continue };
        for role in roles {
            let role = role_name(role, binder.identity)?;
            let grantor = binder.identity.current_user.to_string();
            let options = MembershipOptions::default();
            bound.apply(CatalogCommand::GrantRole { role, member: name.into(), admin: false, options, grantor });
        }
    }
    Ok(bound)
}

fn drop_roles(roles: &[RoleName], if_exists: bool, binder: &Binder<'_>) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty("DROP ROLE");
    for role in roles {
        let RoleName::Named(name) = role else {
            return Err(Error::invalid_value("cannot use special role specifier in DROP ROLE"));
        };
        if if_exists && binder.catalog.roles().named(name).is_none() {
            bound.notice("00000", format!("role \"{name}\" does not exist, skipping"));
        } else {
            revoke_redundant_connect(binder.catalog, name, &mut bound);
            bound.apply(CatalogCommand::DropRole { name: name.to_string() });
        }
    }
    Ok(bound)
}

/// Revokes a role's CONNECT on the default database if PUBLIC has it too, so that it does not prevent DROP ROLE.
fn revoke_redundant_connect(catalog: &Catalog, role: &str, bound: &mut BoundDdl) {
    let database = Securable::Database(DatabaseId::DEFAULT);
    let privileges = Privileges::CONNECT;
    let list = catalog
        .access()
        .stored_acl(database)
        .filter(|_| catalog.security().privileges_of("public", database).contains(privileges));
    for entry in list.into_iter().flatten().filter(|entry| entry.grantee.as_deref() == Some(role)) {
        let grantees = vec![entry.grantee.clone()];
        let grantor = entry.grantor.clone();
        let from = Grant { object: GrantObject::Existing(database), privileges, grantees, grantor, grantable: false };
        bound.cascade(CatalogCommand::Revoke { from, cascade: false });
    }
}

fn change_membership(roles: &[Name], change: &GrantChange, binder: &Binder<'_>) -> Result<BoundDdl> {
    // As in PostgreSQL 15, no membership depends on another, so CASCADE has no effect.
    let GrantChange { revoke, ref grantees, with_option, ref options, ref granted_by, cascade: _ } = *change;
    let catalog = binder.catalog;
    let identity = binder.identity;
    if !catalog.roles().is_superuser(&identity.current_user) {
        check_granted_by(granted_by.as_ref(), identity)?;
    }
    let grantor = role_name(granted_by.as_ref().unwrap_or(&RoleName::CurrentUser), identity)?;
    let value = |name: MembershipOption| options.iter().find(|(own, _)| *own == name).map(|(_, value)| *value);
    let removes_admin = value(MembershipOption::Admin) == Some(false);
    let options = MembershipOptions { inherit: value(MembershipOption::Inherit), set: value(MembershipOption::Set) };
    let mut bound = BoundDdl::empty(if revoke { "REVOKE ROLE" } else { "GRANT ROLE" });
    for role in roles {
        for member in grantees {
            let role = role.to_string();
            let member = role_name(member, identity)?;
            let existing = catalog.access().members.get(&role).and_then(|members| members.get(&member));
            let roles_exist = catalog.roles().named(&role).is_some() && catalog.roles().named(&member).is_some();
            if roles_exist
                && !revoke
                && change.options.is_empty()
                && existing.is_some_and(|m| m.options.are_unset() && (m.admin || !with_option))
            {
                bound.notice("00000", format!("role \"{member}\" is already a member of role \"{role}\""));
            }
            if roles_exist && revoke && existing.is_none() {
                bound.warning("01000", format!("role \"{member}\" is not a member of role \"{role}\""));
            }
            if removes_admin {
                let role = role.clone();
                let member = member.clone();
                let options = MembershipOptions::default();
                bound.apply(CatalogCommand::RevokeRole { role, member, admin_only: true, options });
            }
            bound.apply(if revoke {
                CatalogCommand::RevokeRole { role, member, admin_only: with_option, options }
            } else {
                CatalogCommand::GrantRole { role, member, admin: with_option, options, grantor: grantor.clone() }
            });
        }
    }
    Ok(bound)
}

fn role_change(options: &[RoleOption]) -> Result<RoleChange> {
    let mut change = RoleChange::default();
    for option in options {
        match option {
            &RoleOption::Attribute(attribute, value) => match attribute {
                RoleAttribute::Login => change.login = Some(value),
                RoleAttribute::Superuser => change.superuser = Some(value),
                RoleAttribute::Inherit => change.inherit = Some(value),
                RoleAttribute::CreateRole => change.create_role = Some(value),
                RoleAttribute::CreateDatabase => change.create_db = Some(value),
                RoleAttribute::BypassRowSecurity => change.bypass_rls = Some(value),
                RoleAttribute::Replication => change.replication = Some(value),
            },
            RoleOption::Password(password) => change.password = Some(password.as_ref().map(|text| text.0.to_string())),
            RoleOption::ValidUntil(time) => change.valid_until = Some(expiry_time(time)?),
            RoleOption::ConnectionLimit(limit) => change.connection_limit = Some(connection_limit(*limit)?),
            // Memberships are bound to separate commands.
            RoleOption::InRoles(_) | RoleOption::Members(_) | RoleOption::Admins(_) => {}
            RoleOption::SystemId(_) => return Err(Error::unsupported("role option SYSID is not supported")),
        }
    }
    if let Some(Some(password)) = &mut change.password
        && scram::Verifier::parse(password).is_none()
        && !is_md5_hash(password)
    {
        *password = new_verifier(password)?;
    }
    Ok(change)
}

fn new_verifier(password: &str) -> Result<String> {
    scram::verifier(password).map_err(|_| Error::internal("could not generate random salt"))
}

/// Converts the value of CONNECTION LIMIT, for which -1 means no limit.
pub(super) fn connection_limit(limit: i32) -> Result<Option<u32>> {
    if limit < -1 {
        return Err(Error::invalid_value(format!("invalid connection limit: {limit}")));
    }
    Ok(u32::try_from(limit).ok())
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
