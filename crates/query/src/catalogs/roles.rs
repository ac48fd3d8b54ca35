//! Roles, memberships and privileges: `pg_roles`, `pg_user`, `pg_auth_members`, and the privilege views of
//! `information_schema`.
//!
//! Invariant: none of these views exposes a password or a verifier.

use super::table::{Context, Declaration, b, o, t, table, time};
use crate::system::definitions as def;
use atoll_model::{Privileges, Row, Securable, Value};

const GRANTS: &str = "grantor:text grantee:text table_catalog:text table_schema:text table_name:text \
    privilege_type:text is_grantable:text with_hierarchy:text";

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "pg_roles",
            "rolname:name rolsuper:bool rolinherit:bool rolcreaterole:bool rolcreatedb:bool rolcanlogin:bool \
             rolreplication:bool rolconnlimit:int4 rolpassword:text rolvaliduntil:timestamptz rolbypassrls:bool \
             rolconfig:text[] oid:oid",
            |s| {
                let role = |r: &atoll_model::Role| {
                    vec![
                        t(&r.name),
                        b(r.superuser),
                        b(r.inherit),
                        b(r.create_role || r.superuser),
                        b(r.create_db || r.superuser),
                        b(r.login),
                        b(r.superuser),
                        Value::Int4(-1),
                        t("********"),
                        time(r.valid_until),
                        b(r.superuser),
                        Value::Null,
                        o(def::role_oid(s.catalog, &r.name)),
                    ]
                };
                s.catalog.roles.values().map(|r| role(r)).collect()
            },
        ),
        table(
            "pg_user",
            "usename:name usesysid:oid usecreatedb:bool usesuper:bool userepl:bool usebypassrls:bool passwd:text \
             valuntil:timestamptz useconfig:text[]",
            |s| {
                let user = |r: &atoll_model::Role| {
                    vec![
                        t(&r.name),
                        o(def::role_oid(s.catalog, &r.name)),
                        b(r.create_db || r.superuser),
                        b(r.superuser),
                        b(r.superuser),
                        b(r.superuser),
                        t("********"),
                        time(r.valid_until),
                        Value::Null,
                    ]
                };
                s.catalog.roles.values().filter(|r| r.login).map(|r| user(r)).collect()
            },
        ),
        table("pg_auth_members", "roleid:oid member:oid grantor:oid admin_option:bool", |s| {
            let oid = |name: &str| o(def::role_oid(s.catalog, name));
            let memberships =
                s.catalog.access.members.iter().flat_map(|(role, members)| {
                    members.iter().map(move |(member, membership)| (role, member, membership))
                });
            memberships.map(|(role, member, m)| vec![oid(role), oid(member), oid(&m.grantor), b(m.admin)]).collect()
        }),
    ]
}

/// Returns the `information_schema` views. PostgreSQL shows only the privileges that the user granted or holds, but
/// here every user sees all of them.
pub(super) fn information_schema_tables() -> Vec<Declaration> {
    vec![
        table("table_privileges", GRANTS, |s| grants(s, true)),
        table("role_table_grants", GRANTS, |s| grants(s, false)),
        table("enabled_roles", "role_name:text", |s| s.catalog.roles.keys().map(|name| vec![t(name)]).collect()),
    ]
}

fn grants(s: &Context<'_>, include_public: bool) -> Vec<Row> {
    let tables = s.user_tables().map(|x| (x.id, &x.name));
    let mut rows = vec![];
    for (id, name) in tables.chain(s.catalog.views.values().map(|v| (v.id, &v.name))) {
        let owner = s.catalog.owner_of(id);
        for entry in s.catalog.effective_acl(Securable::Relation(id)) {
            if entry.grantee.is_none() && !include_public {
                continue;
            }
            // The owner can grant every privilege.
            let is_owner = entry.grantee.as_deref() == Some(owner);
            for (privilege, _, privilege_name) in entry.privileges.iter() {
                let yes = |yes: bool| t(if yes { "YES" } else { "NO" });
                rows.push(vec![
                    t(&entry.grantor),
                    t(entry.grantee.as_deref().unwrap_or("PUBLIC")),
                    t("atoll"),
                    t("public"),
                    t(name),
                    t(privilege_name),
                    yes(is_owner || entry.grantable.contains(privilege)),
                    yes(privilege == Privileges::SELECT),
                ]);
            }
        }
    }
    rows
}
