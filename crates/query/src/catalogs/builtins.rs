//! The `pg_catalog` tables that describe the database and the session: schemas, tablespaces, settings and others.

use super::declare::{declare, list};
use super::table::{Context, Declaration, datum_table, table};
use crate::system::operator_classes::{CLASSES, METHODS, method_oid};
use crate::system::{acl, definitions as def, settings};
use atoll_model::{RelationId, SchemaId, Securable};
use atoll_sql::catalog::extension_of;
use atoll_sql::functions::{list_abbreviations, list_zones};
use atoll_sql::types::TimestampTz;

const UTF8: i32 = 6;

pub(super) fn tables() -> Vec<Declaration> {
    let schemas = declare! { pg_namespace(cx) for (name, oid) in schemas(cx) =>
        oid: oid = oid, nspname: name = name, nspowner: oid = cx.owner(RelationId(oid)),
        nspacl: _aclitem = schema_acl(cx, SchemaId(oid)),
    };
    let databases = declare! { pg_database(cx) for database in cx.catalog.databases().values() =>
        oid: oid = database.id.0, datname: name = &database.name,
        datdba: oid = cx.role(cx.catalog.security().owner(Securable::Database(database.id))), encoding: int4 = UTF8,
        datlocprovider: char = if database.icu_locale().is_some() { 'i' } else { 'c' },
        datistemplate: bool = database.is_template, datallowconn: bool = database.allows_connections,
        datconnlimit: int4 = database.connection_limit.map_or(-1, u32::cast_signed),
        datfrozenxid: xid = 0, datminmxid: xid = 1, dattablespace: oid = def::DEFAULT_TABLESPACE,
        datcollate: text = database.locale_names()[0], datctype: text = database.locale_names()[1],
        daticulocale: text = database.icu_locale(), datcollversion: text,
        datacl: _aclitem = cx.acl(Securable::Database(database.id)),
    };
    let methods = declare! { pg_am(_) for (name, oid) in [("heap", 2)].into_iter().chain(METHODS) =>
        oid: oid = oid, amname: name = name, amhandler: regproc = "-",
        amtype: char = if name == "heap" { 't' } else { 'i' },
    };
    let classes = declare! { pg_opclass(cx) for class in CLASSES.iter().filter(|class| has_type(cx, class.input.oid())) =>
        oid: oid = class.oid, opcmethod: oid = method_oid(class.method), opcname: name = &class.name,
        opcnamespace: oid = def::PG_CATALOG, opcowner: oid = def::OWNER, opcfamily: oid = class.family(),
        opcintype: oid = class.input.oid(), opcdefault: bool = class.is_default, opckeytype: oid = 0,
    };
    let tablespaces = declare! { pg_tablespace(cx) for (name, oid) in def::tablespaces(cx.reader.catalog) =>
        oid: oid = oid, spcname: name = name, spcowner: oid = def::OWNER, spcacl: _aclitem, spcoptions: _text,
    };
    [schemas, databases, methods, classes, tablespaces].into_iter().chain(session_tables()).collect()
}

/// Returns false for the type of an extension that the current database lacks.
fn has_type(cx: &Context<'_>, oid: u32) -> bool {
    extension_of(oid).is_none() || cx.reader.extension_schema(oid).is_some()
}

/// Returns the names and OIDs of the schemas in the current database.
pub(super) fn schemas<'a>(cx: &Context<'a>) -> Vec<(&'a str, u32)> {
    let mut all: Vec<(&str, u32)> = def::SCHEMAS.to_vec();
    all.extend(
        cx.reader.catalog.schemas().in_database(cx.reader.path.database()).map(|own| (own.name.as_str(), own.id.0)),
    );
    all.retain(|(_, oid)| cx.scope.has_schema(*oid));
    all.sort_by_key(|(_, oid)| *oid);
    all
}

/// NULL would mean that only the owner has privileges, which is not the default for `public`.
fn schema_acl(cx: &Context<'_>, schema: SchemaId) -> Option<Vec<String>> {
    let object = Securable::Schema(schema);
    let initial = || list(cx.catalog.security().effective_acl(object).iter().rev().map(acl::format_entry));
    cx.acl(object).or_else(|| (schema == SchemaId::PUBLIC).then(initial))
}

fn session_tables() -> Vec<Declaration> {
    vec![
        datum_table("pg_timezone_names", "name:text abbrev:text utc_offset:interval is_dst:bool", |s| {
            list(list_zones(TimestampTz::from_unix_micros(s.session.transaction_start())).flatten())
        }),
        datum_table("pg_timezone_abbrevs", "abbrev:text utc_offset:interval is_dst:bool", |s| {
            list(list_abbreviations(TimestampTz::from_unix_micros(s.session.transaction_start())).flatten())
        }),
        table(
            "pg_prepared_statements",
            "name:text statement:text prepare_time:timestamptz parameter_types:text[] from_sql:bool \
             generic_plans:int8 custom_plans:int8",
            |s| s.session.prepared_statements(),
        ),
        table(
            "pg_cursors",
            "name:text statement:text is_holdable:bool is_binary:bool is_scrollable:bool creation_time:timestamptz",
            |s| s.session.cursors(),
        ),
        datum_table(
            "pg_settings",
            "name:text setting:text unit:text category:text short_desc:text extra_desc:text context:text vartype:text \
             source:text min_val:text max_val:text enumvals:text[] boot_val:text reset_val:text sourcefile:text \
             sourceline:int4 pending_restart:bool",
            |s| settings::rows(s.session, s.user),
        ),
    ]
}
