//! Roles, with their memberships, settings and default privileges.
//!
//! Invariant: none of these tables exposes a password or a verifier.

use super::declare::{declare, list, nonempty};
use super::table::{Context, Declaration};
use crate::system::acl;
use atoll_model::{BOOTSTRAP_ROLE, Catalog, DatabaseId, DefaultKind, PREDEFINED_MEMBERSHIPS, Role, SqlType, Value};
use atoll_sql::types::Datum;
use std::collections::BTreeSet;

pub(super) fn tables() -> Vec<Declaration> {
    let roles = declare! { pg_roles(cx) for role in cx.catalog.roles().all() =>
        rolname: name = &role.name, rolsuper: bool = role.superuser, rolinherit: bool = role.inherit,
        rolcreaterole: bool = role.create_role || role.superuser, rolcreatedb: bool = role.create_db || role.superuser,
        rolcanlogin: bool = role.login, rolreplication: bool = role.replication || role.superuser,
        rolconnlimit: int4 = role.connection_limit.map_or(-1, u32::cast_signed),
        rolpassword: text = "********", rolvaliduntil: timestamptz = expiry(role),
        rolbypassrls: bool = role.bypass_rls || role.superuser, rolconfig: _text = settings(cx, None, Some(&role.name)),
        oid: oid = cx.role(&role.name),
    };
    let users = declare! { pg_user(cx) for role in cx.catalog.roles().values().filter(|role| role.login) =>
        usename: name = &role.name, usesysid: oid = cx.role(&role.name),
        usecreatedb: bool = role.create_db || role.superuser, usesuper: bool = role.superuser,
        userepl: bool = role.replication || role.superuser, usebypassrls: bool = role.bypass_rls || role.superuser,
        passwd: text = "********", valuntil: timestamptz = expiry(role),
        useconfig: _text = settings(cx, None, Some(&role.name)),
    };
    let members = declare! { pg_auth_members(cx) for (role, member, grantor, admin) in memberships(cx.catalog) =>
        roleid: oid = cx.role(role), member: oid = cx.role(member), grantor: oid = cx.role(grantor),
        admin_option: bool = admin,
    };
    let session_defaults = declare! { pg_db_role_setting(cx) for (database, role)
        in cx.catalog.session_defaults().iter().map(|own| (own.database, own.role.as_ref())).collect::<BTreeSet<_>>() =>
        setdatabase: oid = database.map_or(0, |database| database.0),
        setrole: oid = role.map_or(0, |role| cx.role(role)), setconfig: _text = settings(cx, database, role),
    };
    let default_privileges = declare! { pg_default_acl(cx) for (oid, own)
        in (16_384..).zip(cx.catalog.access().defaults.iter().filter(|own| own.database == cx.reader.path.database())) =>
        oid: oid = oid, defaclrole: oid = cx.role(&own.role), defaclnamespace: oid = own.schema.map_or(0, |id| id.0),
        defaclobjtype: char = match own.kind {
            DefaultKind::Tables => 'r',
            DefaultKind::Sequences => 'S',
            DefaultKind::Routines => 'f',
            DefaultKind::Types => 'T',
            DefaultKind::Schemas => 'n',
        },
        defaclacl: _aclitem = list(own.entries.iter().map(acl::format_entry)),
    };
    vec![roles, users, members, session_defaults, default_privileges]
}

/// Returns the role, the member, the grantor and the ADMIN OPTION of each membership.
pub(super) fn memberships(catalog: &Catalog) -> Vec<(&str, &str, &str, bool)> {
    let mut all = PREDEFINED_MEMBERSHIPS.map(|(role, member)| (role, member, BOOTSTRAP_ROLE, false)).to_vec();
    for (role, members) in &catalog.access().members {
        all.extend(
            members.iter().map(|(member, own)| (role.as_str(), member.as_str(), own.grantor.as_str(), own.admin)),
        );
    }
    all
}

fn expiry(role: &Role) -> Option<Datum> {
    crate::datums::from_stored(Value::TimestampTz(role.valid_until?), &SqlType::TimestampTz(None)).ok()
}

fn settings(cx: &Context<'_>, database: Option<DatabaseId>, role: Option<&String>) -> Option<Vec<String>> {
    let all = cx.catalog.session_defaults().iter().filter(|own| own.database == database && own.role.as_ref() == role);
    nonempty(all.map(|own| format!("{}={}", own.name, own.value)))
}
