//! Privileges on objects, and memberships in roles. The views named `role_…_grants` omit the grants to PUBLIC.

use crate::catalogs::declare::{declare, list};
use crate::catalogs::roles;
use crate::catalogs::table::{Context, Declaration};
use atoll_model::{Privileges, RelationId, RelationName, Securable, TypeKind};

/// One privilege of one role.
#[derive(Clone, PartialEq)]
struct Grant<'a> {
    id: RelationId,
    object: &'a RelationName,
    column: &'a str,
    grantor: String,
    grantee: String,
    privilege: &'static str,
    is_grantable: bool,
}

pub(super) fn tables() -> Vec<Declaration> {
    let tables = declare! { table_privileges(cx) for own in grants(cx, relations(cx)) =>
        grantor: text = own.grantor, grantee: text = own.grantee, table_catalog: text = cx.database(),
        table_schema: text = cx.schema(own.object), table_name: text = own.object, privilege_type: text = own.privilege,
        is_grantable: text = own.is_grantable, with_hierarchy: text = own.privilege == "SELECT",
    };
    let columns = declare! { column_privileges(cx) for own in column_grants(cx) =>
        grantor: text = own.grantor, grantee: text = own.grantee, table_catalog: text = cx.database(),
        table_schema: text = cx.schema(own.object), table_name: text = own.object, column_name: text = own.column,
        privilege_type: text = own.privilege, is_grantable: text = own.is_grantable,
    };
    let routines = declare! { routine_privileges(cx)
        for own in grants(cx, list(cx.routines().map(|routine| (routine.id, &routine.name)))) =>
        grantor: text = own.grantor, grantee: text = own.grantee, specific_catalog: text = cx.database(),
        specific_schema: text = cx.schema(own.object), specific_name: text = format!("{}_{}", own.object, own.id.0),
        routine_catalog: text = cx.database(), routine_schema: text = cx.schema(own.object),
        routine_name: text = own.object, privilege_type: text = own.privilege, is_grantable: text = own.is_grantable,
    };
    let roles = declare! { enabled_roles(cx)
        for role in cx.catalog.roles().all().filter(|role| {
            let database = Securable::Database(cx.reader.path.database());
            cx.catalog.security().has_privileges_of_role(cx.user, cx.catalog.security().resolve_role(&role.name, database))
        }) =>
        role_name: text = &role.name,
    };
    let views = [("role_table_grants", tables), ("role_column_grants", columns), ("role_routine_grants", routines)];
    views.into_iter().flat_map(|(name, view)| [view, Declaration { name, ..view }]).chain([roles]).collect()
}

fn relations<'a>(cx: &Context<'a>) -> Vec<(RelationId, &'a RelationName)> {
    let tables = cx.tables().filter(|table| !cx.catalog.materialized().contains_key(&table.id));
    list(tables.map(|table| (table.id, &table.name)).chain(cx.views().map(|view| (view.id, &view.name))))
}

fn grants<'a>(cx: &Context<'_>, objects: Vec<(RelationId, &'a RelationName)>) -> Vec<Grant<'a>> {
    list(objects.into_iter().flat_map(|(id, name)| grants_on(cx, id, name, Securable::Relation(id))))
}

fn grants_on<'a>(cx: &Context<'_>, id: RelationId, object: &'a RelationName, securable: Securable) -> Vec<Grant<'a>> {
    let omits_public = omits_public(cx);
    let mut all = vec![];
    for entry in
        cx.catalog.security().effective_acl(securable).iter().filter(|entry| entry.grantee.is_some() || !omits_public)
    {
        let is_owner = entry.grantee.as_deref() == Some(cx.catalog.security().owner_of(id));
        all.extend(entry.privileges.iter().map(|(bit, _, privilege)| Grant {
            id,
            object,
            column: "",
            grantor: entry.grantor.clone(),
            grantee: entry.grantee.as_deref().unwrap_or("PUBLIC").to_owned(),
            privilege,
            is_grantable: is_owner || entry.grantable.contains(bit),
        }));
    }
    all
}

/// A privilege on a table applies to each of its columns.
fn column_grants<'a>(cx: &Context<'a>) -> Vec<Grant<'a>> {
    let mut all = vec![];
    for (id, name) in relations(cx) {
        let mut shared = grants_on(cx, id, name, Securable::Relation(id));
        shared.retain(|grant| Privileges::COLUMN.iter().any(|(.., name)| name == grant.privilege));
        for (number, column) in cx.reader.catalog.objects().columns_of(id) {
            let own =
                grants_on(cx, id, name, Securable::Column(id, number)).into_iter().filter(|own| !shared.contains(own));
            all.extend(shared.iter().cloned().chain(own).map(|grant| Grant { column, ..grant }));
        }
    }
    all
}

fn omits_public(cx: &Context<'_>) -> bool {
    cx.system_tables.get(&cx.oid).is_some_and(|view| view.definition().name.starts_with("role_"))
}

/// Returns the views of the privilege USAGE, and of the memberships that apply to the current role.
pub(super) fn type_and_role_tables() -> Vec<Declaration> {
    let types = declare! { udt_privileges(cx) for own in composite_grants(cx) =>
        grantor: text = own.grantor, grantee: text = own.grantee, udt_catalog: text = cx.database(),
        udt_schema: text = cx.schema(own.object), udt_name: text = own.object, privilege_type: text = "TYPE USAGE",
        is_grantable: text = own.is_grantable,
    };
    let usage = declare! { usage_privileges(cx) for (kind, own) in usage_grants(cx) =>
        grantor: text = own.grantor, grantee: text = own.grantee, object_catalog: text = cx.database(),
        object_schema: text = cx.schema(own.object), object_name: text = own.object, object_type: text = kind,
        privilege_type: text = own.privilege, is_grantable: text = own.is_grantable,
    };
    let applicable = declare! { applicable_roles(cx) for (role, member, is_admin) in memberships(cx) =>
        grantee: text = member, role_name: text = role, is_grantable: text = is_admin,
    };
    let administrable = declare! { administrable_role_authorizations(cx)
        for (role, member, is_admin) in memberships(cx).into_iter().filter(|(.., is_admin)| *is_admin) =>
        grantee: text = member, role_name: text = role, is_grantable: text = is_admin,
    };
    let views = [("role_udt_grants", types), ("role_usage_grants", usage)];
    let views = views.into_iter().flat_map(|(name, view)| [view, Declaration { name, ..view }]);
    views.chain([applicable, administrable]).collect()
}

/// Returns each role, its member, and whether that member has the ADMIN OPTION.
fn memberships<'a>(cx: &Context<'a>) -> Vec<(&'a str, &'a str, bool)> {
    let all = roles::memberships(cx.reader.catalog).into_iter();
    let applicable = all.filter(|(_, member, ..)| cx.catalog.security().has_privileges_of_role(cx.user, member));
    list(applicable.map(|(role, member, _, is_admin)| (role, member, is_admin)))
}

/// Returns the USAGE of an object that has no access control list: that of PUBLIC, and optionally that of the owner.
fn implicit_usage<'a>(cx: &Context<'_>, id: RelationId, object: &'a RelationName, lists_owner: bool) -> Vec<Grant<'a>> {
    let owner = cx.catalog.security().owner_of(id);
    let grantees = lists_owner.then_some(owner).into_iter().chain((!omits_public(cx)).then_some("PUBLIC"));
    list(grantees.map(|grantee| Grant {
        id,
        object,
        column: "",
        grantor: owner.to_owned(),
        grantee: grantee.to_owned(),
        privilege: "USAGE",
        is_grantable: grantee == owner,
    }))
}

/// Returns the privileges on composite types, which include the row types of tables and views.
fn composite_grants<'a>(cx: &Context<'a>) -> Vec<Grant<'a>> {
    let composites = cx.types().filter(|ty| matches!(ty.kind, TypeKind::Composite(_)));
    let mut all = grants(cx, list(composites.map(|ty| (ty.id, &ty.name))));
    all.extend(relations(cx).into_iter().flat_map(|(id, name)| implicit_usage(cx, id, name, true)));
    all
}

/// Returns the USAGE of user-defined collations, domains and sequences, each with the kind of its object.
fn usage_grants<'a>(cx: &Context<'a>) -> Vec<(&'static str, Grant<'a>)> {
    let collations = cx.reader.catalog.collations().values().filter(|own| cx.reader.contains(&own.name));
    let domains = cx.types().filter(|ty| matches!(ty.kind, TypeKind::Domain(_)));
    let kinds = [
        ("COLLATION", list(collations.flat_map(|own| implicit_usage(cx, own.id, &own.name, false)))),
        ("DOMAIN", grants(cx, list(domains.map(|ty| (ty.id, &ty.name))))),
        ("SEQUENCE", grants(cx, list(cx.sequences().map(|own| (own.id, &own.name))))),
    ];
    let all = kinds.into_iter().flat_map(|(kind, grants)| grants.into_iter().map(move |grant| (kind, grant)));
    list(all.filter(|(_, grant)| grant.privilege == "USAGE"))
}
