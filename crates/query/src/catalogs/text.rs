//! The `pg_catalog` tables of collations and text search.
//!
//! Invariant: the built-in objects have OIDs below 16384, so `pg_dump` skips them.

use super::declare::declare;
use super::table::{Context, Declaration, b, o, optional_text, t, table};
use crate::system::auxiliaries;
use crate::system::definitions::{self as def, DEFAULT_PARSER, SIMPLE_TEMPLATE, SNOWBALL_TEMPLATE, UNACCENT_TEMPLATE};
use atoll_model::{
    Auxiliary, CollationProvider, DictionaryTemplate, RelationId, RelationName, Row, SearchDictionary, Value,
};
use atoll_sql::functions::token_dictionaries;
use atoll_sql::types::{Collation, Language, UNACCENT};
use std::iter::once;

/// The number of the encoding.
const UTF8: i32 = 6;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "pg_collation",
            "oid:oid collname:name collnamespace:oid collowner:oid collprovider:char collisdeterministic:bool \
             collencoding:int4 collcollate:text collctype:text colliculocale:text collversion:text",
            collations,
        ),
        table("pg_ts_config", "oid:oid cfgname:name cfgnamespace:oid cfgowner:oid cfgparser:oid", |cx| {
            let standard = Language::all().map(|it| built_in(it.oid, it.name));
            let own = auxiliaries::all(cx.reader).filter(|it| it.mappings().is_some()).map(|it| defined(cx, it));
            standard.chain(own).map(|row| [row, vec![o(DEFAULT_PARSER)]].concat()).collect()
        }),
        table(
            "pg_ts_dict",
            "oid:oid dictname:name dictnamespace:oid dictowner:oid dicttemplate:oid dictinitoption:text",
            dictionaries,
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
    let templates = declare! { pg_ts_template(cx) for (template, schema, prefix) in available_templates(cx) =>
        oid: oid = template_oid(template), tmplname: name = template.name(), tmplnamespace: oid = schema,
        tmplinit: regproc = format!("{prefix}_init"), tmpllexize: regproc = format!("{prefix}_lexize"),
    };
    let mappings = declare! { pg_ts_config_map(cx) for (configuration, token, position, dictionary) in all_mappings(cx) =>
        mapcfg: oid = configuration, maptokentype: int4 = token, mapseqno: int4 = position, mapdict: oid = dictionary,
    };
    vec![parsers, templates, mappings]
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

/// Returns the OID, name, schema and owner of a user-defined object.
fn defined(cx: &Context<'_>, object: &Auxiliary) -> Row {
    vec![o(object.id.0), t(&object.name), o(object.schema.map_or(0, |schema| schema.0)), o(owner(cx, object.id))]
}

fn template_oid(template: DictionaryTemplate) -> u32 {
    match template {
        DictionaryTemplate::Simple => SIMPLE_TEMPLATE,
        DictionaryTemplate::Snowball => SNOWBALL_TEMPLATE,
        DictionaryTemplate::Unaccent => UNACCENT_TEMPLATE,
    }
}

/// Returns each template with its schema and the prefix of its functions' names.
fn available_templates(cx: &Context<'_>) -> Vec<(DictionaryTemplate, u32, &'static str)> {
    let mut all = vec![
        (DictionaryTemplate::Simple, def::PG_CATALOG, "dsimple"),
        (DictionaryTemplate::Snowball, def::PG_CATALOG, "dsnowball"),
    ];
    all.extend(
        auxiliaries::unaccent_name(cx.reader).map(|it| (DictionaryTemplate::Unaccent, it.schema().0, "unaccent")),
    );
    all
}

fn dictionaries(cx: &Context<'_>) -> Vec<Row> {
    let row = |mut row: Row, dictionary: &SearchDictionary| {
        row.extend([o(template_oid(dictionary.template)), optional_text(auxiliaries::dictionary_options(dictionary))]);
        row
    };
    let standard =
        Language::all().map(|it| row(built_in(it.dictionary_oid, &it.dictionary_name()), &it.dictionary_definition()));
    let unaccent = cx.catalog.extension(cx.reader.path.database(), "unaccent").map(|it| {
        row(vec![o(UNACCENT), t("unaccent"), o(it.name.schema().0), o(owner(cx, it.id))], &auxiliaries::unaccent())
    });
    let own = auxiliaries::all(cx.reader).filter_map(|it| Some(row(defined(cx, it), it.dictionary()?)));
    standard.chain(unaccent).chain(own).collect()
}

/// Returns the rows of `pg_ts_config_map`.
fn all_mappings(cx: &Context<'_>) -> Vec<(u32, i32, i32, u32)> {
    let mut all = vec![];
    for language in Language::all() {
        all.extend(token_dictionaries(language).map(|(token, dictionary)| (language.oid, token, 1, dictionary)));
    }
    for object in auxiliaries::all(cx.reader) {
        for (token, dictionaries) in object.mappings().into_iter().flatten() {
            all.extend(dictionaries.iter().zip(1..).map(|(own, position)| (object.id.0, *token, position, *own)));
        }
    }
    all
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
