//! `pg_shdepend`: the objects that depend on roles.
//!
//! Invariant: as in PostgreSQL, nothing depends on a built-in role, and an owner has no further row for its privileges.

use super::large_objects;
use super::table::{Context, Declaration, RowGenerator};
use crate::system::addresses::{Address, class, object_of};
use atoll_model::{AccessEntry, BOOTSTRAP_ROLE, Catalog, Result, SchemaId, Securable};
use atoll_sql::types::Datum;
use std::collections::BTreeSet;

pub(super) fn table() -> Declaration {
    Declaration {
        name: "pg_shdepend",
        columns: "dbid:oid classid:oid objid:oid objsubid:int4 refclassid:oid refobjid:oid deptype:char",
        rows: RowGenerator::Fallible(|cx| Box::pin(rows(cx))),
    }
}

async fn rows(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let large_objects = large_objects::access_lists(cx).await?;
    let catalog = cx.catalog;
    let current = cx.reader.path.database();
    let mut rows = Vec::new();
    let mut add = |database: u32, object: Address, roles: BTreeSet<(&str, u8)>| {
        for (role, kind) in roles {
            if role != BOOTSTRAP_ROLE && !role.starts_with("pg_") && (kind != b'o' || object.column == 0) {
                let mut row = [database, object.class, object.oid, class::ROLE, cx.role(role)].map(Datum::Oid).to_vec();
                row.insert(3, Datum::Int4(object.column.into()));
                row.push(Datum::Char(kind));
                rows.push(row);
            }
        }
    };
    for object in securables(catalog) {
        let Some(address) = Address::of(catalog, &object_of(catalog, object)) else { continue };
        let database = if address.class == class::DATABASE { 0 } else { catalog.objects().location_of(object).0.0 };
        add(database, address, mentioned(catalog.security().owner(object), &catalog.security().effective_acl(object)));
    }
    for table in catalog.tables().values() {
        for policy in catalog.row_security().policies_of(table.id) {
            let roles = policy.roles.iter().map(|role| (role.as_str(), b'r')).collect();
            add(catalog.schemas().database_of(table.name.schema()).0, Address::new(class::POLICY, policy.id.0), roles);
        }
    }
    let class = cx.catalog_table("pg_default_acl").map_or(0, |table| table.definition().oid);
    for database in catalog.databases().keys() {
        for (oid, own) in (16_384..).zip(catalog.access().defaults.iter().filter(|own| own.database == *database)) {
            add(database.0, Address::new(class, oid), mentioned(&own.role, &own.entries));
        }
    }
    for (oid, access) in &large_objects {
        let roles = mentioned(&access.owner, access.list.as_deref().unwrap_or_default());
        add(current.0, Address::new(large_objects::CLASS, *oid), roles);
    }
    Ok(rows)
}

/// Returns the roles on which an object depends, with the kind of each dependency.
fn mentioned<'a>(owner: &'a str, list: &'a [AccessEntry]) -> BTreeSet<(&'a str, u8)> {
    let roles = list.iter().flat_map(|entry| entry.grantee.as_deref().into_iter().chain([entry.grantor.as_str()]));
    roles.chain([owner]).map(|role| (role, if role == owner { b'o' } else { b'a' })).collect()
}

/// Returns the objects that may have other than the built-in owner and privileges.
fn securables(catalog: &Catalog) -> Vec<Securable> {
    let access = catalog.access();
    let public = Securable::Schema(SchemaId::PUBLIC);
    let ids: BTreeSet<_> = access.owners.keys().chain(access.lists.keys()).chain(catalog.sequences().keys()).collect();
    let objects = ids.into_iter().filter_map(|id| catalog.objects().securable(*id)).filter(|own| *own != public);
    objects.chain([public]).chain(access.columns.keys().flat_map(|id| catalog.access().granted_columns(*id))).collect()
}
