//! The `pg_catalog` tables of extensions.
//!
//! Invariant: they tell `pg_dump` what the scripts do not restore: the rows of configuration tables, and later changes
//! of privileges.

use super::declare::{declare, list, nonempty};
use super::rows::Cell;
use super::table::{Context, Declaration, RowGenerator};
use crate::packages::Package;
use crate::system::acl::format_entry;
use crate::system::addresses::Address;
use crate::system::definitions as def;
use atoll_model::{AccessEntry, Extension, ObjectId, RelationId, Result, Roles};
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::types::Datum;

pub(super) fn tables() -> Vec<Declaration> {
    let installed = declare! { pg_extension(cx) for own in entries(cx) =>
        oid: oid = own.oid, extname: name = own.name, extowner: oid = own.owner, extnamespace: oid = own.schema,
        extrelocatable: bool = own.is_relocatable, extversion: text = own.version,
        extconfig: _oid = nonempty(configuration(cx, own.oid).into_iter().map(|(oid, _)| oid)),
        extcondition: _text = nonempty(configuration(cx, own.oid).into_iter().map(|(_, condition)| condition)),
    };
    let available = Declaration {
        name: "pg_available_extensions",
        columns: "name:name default_version:text installed_version:text comment:text",
        rows: RowGenerator::Fallible(|cx| Box::pin(available_rows(cx))),
    };
    vec![installed, available]
}

pub(super) fn versions() -> Declaration {
    Declaration {
        name: "pg_available_extension_versions",
        columns: "name:name version:text installed:bool superuser:bool trusted:bool relocatable:bool schema:name \
                  requires:name[] comment:text",
        rows: RowGenerator::Fallible(|cx| Box::pin(version_rows(cx))),
    }
}

pub(super) fn initial_privileges() -> Declaration {
    declare! { pg_init_privs(cx) for (object, entries) in initial_lists(cx) =>
        objoid: oid = object.oid, classoid: oid = object.class, objsubid: int4 = object.column, privtype: char = 'e',
        initprivs: _aclitem = entries,
    }
}

/// A row of `pg_extension`.
struct Entry<'a> {
    oid: u32,
    name: &'a str,
    owner: u32,
    schema: u32,
    is_relocatable: bool,
    version: &'a str,
}

fn entries<'a>(cx: &Context<'a>) -> Vec<Entry<'a>> {
    let mut all = vec![Entry {
        oid: def::PLPGSQL_EXTENSION,
        name: "plpgsql",
        owner: def::OWNER,
        schema: def::PG_CATALOG,
        is_relocatable: false,
        version: "1.0",
    }];
    let catalog = cx.reader.catalog;
    all.extend(catalog.extensions().values().filter(|own| cx.reader.contains(&own.name)).map(|own| Entry {
        oid: own.id.0,
        name: own.name.as_str(),
        owner: cx.owner(own.id),
        schema: own.name.schema().0,
        is_relocatable: own.version.as_ref().is_none_or(|version| version.relocatable),
        version: version_of(own),
    }));
    all
}

fn version_of(extension: &Extension) -> &str {
    match &extension.version {
        Some(version) => &version.name,
        None => catalog::extension_named(&extension.name).map_or("1.0", |built_in| built_in.version),
    }
}

/// Returns the OIDs and the conditions of an extension's configuration tables.
fn configuration(cx: &Context<'_>, extension: u32) -> Vec<(u32, String)> {
    let members = cx.catalog.objects().members_of(RelationId(extension)).into_iter();
    let mut tables = list(members.filter_map(|(id, member)| Some((id.0, member.configuration.as_ref()?))));
    tables.sort_by_key(|(_, table)| table.position);
    list(tables.into_iter().map(|(oid, table)| (oid, table.condition.clone())))
}

fn installed_version(cx: &Context<'_>, package: &Package) -> Option<String> {
    if catalog::is_always_installed(&package.name) {
        return package.control.default_version.clone();
    }
    cx.catalog.extension(cx.reader.path.database(), &package.name).map(|own| version_of(own).to_owned())
}

fn text(value: Option<String>) -> Datum {
    value.datum(TypeId::TEXT)
}

async fn available_rows(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let packages = Package::all(&*cx.cluster.monitor()).await;
    Ok(list(packages.into_iter().map(|package| {
        let installed = installed_version(&cx, &package);
        [Some(package.name), package.control.default_version, installed, package.control.comment].map(text).to_vec()
    })))
}

async fn version_rows(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let packages = Package::all(&*cx.cluster.monitor()).await;
    let mut rows = vec![];
    for package in &packages {
        rows.extend(package.versions.all().into_iter().filter_map(|version| version_row(&cx, package, version)));
    }
    Ok(rows)
}

/// Returns `None` if the version cannot be installed.
fn version_row(cx: &Context<'_>, package: &Package, version: &str) -> Option<Vec<Datum>> {
    // The first script of an installation decides the schema and the comment.
    let first = package.control_of(package.versions.installation_path(version)?.first()?).ok()?;
    let own = package.control_of(version).ok()?;
    Some(vec![
        package.name.as_str().into(),
        version.into(),
        Datum::Bool(installed_version(cx, package).as_deref() == Some(version)),
        Datum::Bool(own.superuser),
        Datum::Bool(own.trusted),
        Datum::Bool(own.relocatable),
        text(first.schema),
        nonempty(own.requires).datum(TypeId::NAME.array()?),
        text(first.comment),
    ])
}

fn initial_lists(cx: &Context<'_>) -> Vec<(Address, Vec<String>)> {
    let catalog = cx.reader.catalog;
    let is_local = |id: RelationId| catalog.extensions().get(&id).is_some_and(|own| cx.reader.contains(&own.name));
    let mut all = vec![];
    for (id, member) in catalog.extension_members().iter().filter(|(_, member)| is_local(member.extension)) {
        for (column, entries) in &member.initial_privileges {
            let object = column.map(|column| ObjectId::Column(*id, column)).or_else(|| catalog.objects().member(*id));
            let Some(address) = object.and_then(|object| Address::of(catalog, &object)) else { continue };
            all.push((address, list(entries.iter().filter_map(|entry| with_names(catalog.roles(), entry)))));
        }
    }
    all
}

/// Formats an entry that has the keys of roles, unless one of them has been dropped.
fn with_names(roles: &Roles, entry: &AccessEntry) -> Option<String> {
    let name = |key: &str| roles.with_key(key).map(|role| role.name.clone());
    let grantee = match &entry.grantee {
        Some(key) => Some(name(key)?),
        None => None,
    };
    Some(format_entry(&AccessEntry { grantee, grantor: name(&entry.grantor)?, ..entry.clone() }))
}
