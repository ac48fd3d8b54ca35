//! The `pg_catalog` tables that describe the database and the session: schemas, tablespaces, settings and others.

use super::table::{Declaration, b, datum_table, o, t, table, texts};
use crate::system::definitions as def;
use crate::system::{acl, settings};
use atoll_model::{Securable, Value};

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table("pg_namespace", "oid:oid nspname:name nspowner:oid nspacl:aclitem[]", |s| {
            def::SCHEMAS
                .into_iter()
                .map(|(name, oid)| {
                    let list = acl::format_acl(s.catalog, Securable::Schema).filter(|_| oid == def::PUBLIC);
                    vec![o(oid), t(name), o(def::OWNER), list.map_or(Value::Null, texts)]
                })
                .collect()
        }),
        table(
            "pg_database",
            "oid:oid datname:name datdba:oid encoding:int4 datlocprovider:char datistemplate:bool datallowconn:bool \
             datconnlimit:int4 datfrozenxid:xid datminmxid:xid dattablespace:oid datcollate:text datctype:text \
             daticulocale:text datcollversion:text datacl:aclitem[]",
            |_| {
                vec![vec![
                    o(1),
                    t("atoll"),
                    o(def::OWNER),
                    Value::Int4(6),
                    t("c"),
                    b(false),
                    b(true),
                    Value::Int4(-1),
                    o(0),
                    o(1),
                    o(1663),
                    t("C"),
                    t("C"),
                    Value::Null,
                    Value::Null,
                    Value::Null,
                ]]
            },
        ),
        table("pg_am", "oid:oid amname:name amhandler:regproc amtype:char", |_| {
            vec![vec![o(2), t("heap"), t("-"), t("t")], vec![o(403), t("btree"), t("bthandler"), t("i")]]
        }),
        table(
            "pg_collation",
            "oid:oid collname:name collnamespace:oid collowner:oid collprovider:char collisdeterministic:bool \
             collencoding:int4 collcollate:text collctype:text colliculocale:text collversion:text",
            |_| {
                [(100, "default", "d"), (950, "C", "c"), (951, "POSIX", "c")]
                    .into_iter()
                    .map(|(oid, name, provider)| {
                        vec![
                            o(oid),
                            t(name),
                            o(def::PG_CATALOG),
                            o(def::OWNER),
                            t(provider),
                            b(true),
                            Value::Int4(-1),
                            t("C"),
                            t("C"),
                            Value::Null,
                            Value::Null,
                        ]
                    })
                    .collect()
            },
        ),
        // Sites are listed as tablespaces, because `TABLESPACE` selects a site.
        table("pg_tablespace", "oid:oid spcname:name spcowner:oid spcacl:aclitem[] spcoptions:text[]", |s| {
            let site = |oid: u32, name: &str| vec![o(oid), t(name), o(def::OWNER), Value::Null, Value::Null];
            std::iter::once(site(1663, "pg_default"))
                .chain(s.catalog.sites.values().map(|x| site(x.id.0, &x.name)))
                .collect()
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
            |s| settings::rows(s.session),
        ),
    ]
}
