//! The `pg_catalog` tables of extensions, collations and text search.
//!
//! Invariant: the members of extensions and the built-in objects have OIDs below 16384, so `pg_dump` skips them.

use super::declare::declare;
use super::table::{Context, Declaration, b, o, optional_text, t, table};
use crate::system::definitions::{self as def, DEFAULT_PARSER, SIMPLE_TEMPLATE, SNOWBALL_TEMPLATE};
use atoll_model::{CollationProvider, RelationId, RelationName, Row, Value};
use atoll_sql::catalog;
use atoll_sql::functions::token_dictionaries;
use atoll_sql::types::{Collation, Language};
use std::iter::once;

/// The number of the encoding.
const UTF8: i32 = 6;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "pg_extension",
            "oid:oid extname:name extowner:oid extnamespace:oid extrelocatable:bool extversion:text extconfig:oid[] \
             extcondition:text[]",
            extensions,
        ),
        table("pg_available_extensions", "name:name default_version:text installed_version:text comment:text", |cx| {
            let rows = catalog::available_extensions().map(|it| {
                let installed = if is_installed(cx, it.name) { t(it.version) } else { Value::Null };
                vec![t(it.name), t(it.version), installed, t(it.description)]
            });
            rows.collect()
        }),
        table(
            "pg_collation",
            "oid:oid collname:name collnamespace:oid collowner:oid collprovider:char collisdeterministic:bool \
             collencoding:int4 collcollate:text collctype:text colliculocale:text collversion:text",
            collations,
        ),
        table("pg_ts_config", "oid:oid cfgname:name cfgnamespace:oid cfgowner:oid cfgparser:oid", |_| {
            Language::all().map(|it| [built_in(it.oid, it.name), vec![o(DEFAULT_PARSER)]].concat()).collect()
        }),
        table(
            "pg_ts_dict",
            "oid:oid dictname:name dictnamespace:oid dictowner:oid dicttemplate:oid dictinitoption:text",
            |_| Language::all().map(dictionary).collect(),
        ),
    ]
}

/// Returns the tables that describe the parts of the text search configurations.
pub(super) fn search_components() -> Vec<Declaration> {
    let parsers = declare! { pg_ts_parser(_) for oid in once(DEFAULT_PARSER) =>
        oid: oid = oid, prsname: name = "default", prsnamespace: oid = def::PG_CATALOG,
        prsstart: regproc = "prsd_start", prstoken: regproc = "prsd_nexttoken", prsend: regproc = "prsd_end",
        prsheadline: regproc = "prsd_headline", prslextype: regproc = "prsd_lextype",
    };
    let templates = declare! { pg_ts_template(_)
        for (oid, name) in [(SIMPLE_TEMPLATE, "simple"), (SNOWBALL_TEMPLATE, "snowball")] =>
        oid: oid = oid, tmplname: name = name, tmplnamespace: oid = def::PG_CATALOG,
        tmplinit: regproc = format!("d{name}_init"), tmpllexize: regproc = format!("d{name}_lexize"),
    };
    let mappings = declare! { pg_ts_config_map(_) for (configuration, (token, dictionary)) in
        Language::all().flat_map(|own| token_dictionaries(own).map(move |mapping| (own.oid, mapping))) =>
        mapcfg: oid = configuration, maptokentype: int4 = token, mapseqno: int4 = 1, mapdict: oid = dictionary,
    };
    vec![parsers, templates, mappings]
}

pub(super) fn extension_versions() -> Declaration {
    declare! { pg_available_extension_versions(cx) for own in catalog::available_extensions() =>
        name: name = own.name, version: text = own.version, installed: bool = is_installed(cx, own.name),
        superuser: bool = false, trusted: bool = true, relocatable: bool = !catalog::is_always_installed(own.name),
        schema: name = catalog::is_always_installed(own.name).then_some(super::table::PG_CATALOG), requires: _name,
        comment: text = own.description,
    }
}

fn is_installed(cx: &Context<'_>, extension: &str) -> bool {
    catalog::is_always_installed(extension) || cx.catalog.extension(cx.reader.path.database(), extension).is_some()
}

/// Returns the OID, name, schema and owner of an object in `pg_catalog`.
fn built_in(oid: u32, name: &str) -> Row {
    vec![o(oid), t(name), o(def::PG_CATALOG), o(def::OWNER)]
}

fn is_in_database(cx: &Context<'_>, name: &RelationName) -> bool {
    cx.catalog.schemas().database_of(name.schema()) == cx.reader.path.database()
}

fn owner(cx: &Context<'_>, id: RelationId) -> u32 {
    def::role_oid(cx.catalog, cx.catalog.security().owner_of(id))
}

fn dictionary(language: &Language) -> Row {
    let template = if language.name == "simple" { SIMPLE_TEMPLATE } else { SNOWBALL_TEMPLATE };
    let options = optional_text(language.dictionary_options());
    [built_in(language.dictionary_oid, &language.dictionary_name()), vec![o(template), options]].concat()
}

fn extensions(cx: &Context<'_>) -> Vec<Row> {
    let row = |oid: u32, name: &str, owner: u32, schema: u32| {
        let version = catalog::extension_named(name).map_or("1.0", |extension| extension.version);
        vec![o(oid), t(name), o(owner), o(schema), b(schema != def::PG_CATALOG), t(version), Value::Null, Value::Null]
    };
    let installed = cx.catalog.extensions().values().filter(|it| is_in_database(cx, &it.name));
    let installed = installed.map(|it| row(it.id.0, it.name.as_str(), owner(cx, it.id), it.name.schema().0));
    [row(def::PLPGSQL_EXTENSION, "plpgsql", def::OWNER, def::PG_CATALOG)].into_iter().chain(installed).collect()
}

fn collations(cx: &Context<'_>) -> Vec<Row> {
    let row = |mut row: Row, provider: &str, locale: &str, deterministic: bool| {
        let encoding = if provider == "b" { UTF8 } else { -1 };
        row.extend([t(provider), b(deterministic), Value::Int4(encoding)]);
        row.extend(["c", "c", "bi"].map(|readers| if readers.contains(provider) { t(locale) } else { Value::Null }));
        row.push(Value::Null);
        row
    };
    let letter = |provider: CollationProvider| match provider {
        CollationProvider::Builtin => "b",
        CollationProvider::Icu => "i",
        CollationProvider::Libc => "c",
    };
    let standard = Collation::built_in().map(|(oid, name)| {
        let (provider, locale) = Collation::origin(name);
        row(built_in(oid, name), if name == "default" { "d" } else { letter(provider) }, locale, true)
    });
    let defined = cx.catalog.collations().values().filter(|it| is_in_database(cx, &it.name)).map(|it| {
        let identity = vec![o(it.id.0), t(it.name.as_str()), o(it.name.schema().0), o(owner(cx, it.id))];
        row(identity, letter(it.provider()), &it.locale, it.deterministic)
    });
    standard.chain(defined).collect()
}
