//! The convenience views of `pg_catalog`: `pg_tables`, `pg_views`, `pg_indexes` and others.

use super::relations::{sequence_type, table_size, tables_with_triggers};
use super::table::{Declaration, b, o, t, table};
use crate::system::definitions as def;
use atoll_model::{Row, Value};

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "pg_tables",
            "schemaname:name tablename:name tableowner:name tablespace:name hasindexes:bool hasrules:bool \
             hastriggers:bool rowsecurity:bool",
            |s| {
                let with_triggers = tables_with_triggers(s);
                s.user_tables()
                    .filter(|x| !s.catalog.materialized.contains_key(&x.id))
                    .map(|x| {
                        let indexed = x.primary_key.is_some() || !x.indexes.is_empty();
                        vec![
                            t("public"),
                            t(&x.name),
                            t(s.catalog.owner_of(x.id)),
                            Value::Null,
                            b(indexed),
                            b(false),
                            b(with_triggers.contains(&x.id)),
                            b(false),
                        ]
                    })
                    .collect()
            },
        ),
        table("pg_views", "schemaname:name viewname:name viewowner:name definition:text", |s| {
            s.catalog
                .views
                .values()
                .map(|v| vec![t("public"), t(&v.name), t(s.catalog.owner_of(v.id)), t(format!(" {};", v.query))])
                .collect()
        }),
        table(
            "pg_matviews",
            "schemaname:name matviewname:name matviewowner:name tablespace:name hasindexes:bool ispopulated:bool \
             definition:text",
            |s| {
                let views =
                    s.catalog.materialized.iter().filter_map(|(id, view)| Some((s.catalog.tables.get(id)?, view)));
                views
                    .map(|(table, view)| {
                        vec![
                            t("public"),
                            t(&table.name),
                            t(s.catalog.owner_of(table.id)),
                            Value::Null,
                            b(!table.indexes.is_empty()),
                            b(view.as_of.is_some()),
                            t(format!(" {};", view.query)),
                        ]
                    })
                    .collect()
            },
        ),
        table("pg_indexes", "schemaname:name tablename:name indexname:name tablespace:name indexdef:text", |s| {
            let mut rows: Vec<Row> = vec![];
            for x in s.user_tables() {
                let key = x.primary_key.as_ref().map(|name| (name.clone(), None));
                for (name, index) in key.into_iter().chain(x.indexes.iter().map(|i| (i.name.clone(), Some(i)))) {
                    rows.push(vec![
                        t("public"),
                        t(&x.name),
                        t(name),
                        Value::Null,
                        t(def::index_definition(x, index, false)),
                    ]);
                }
            }
            rows
        }),
        table(
            "pg_sequences",
            "schemaname:name sequencename:name sequenceowner:name data_type:text start_value:int8 min_value:int8 \
             max_value:int8 increment_by:int8 cycle:bool cache_size:int8 last_value:int8",
            |s| {
                s.catalog
                    .sequences
                    .values()
                    .map(|q| {
                        vec![
                            t("public"),
                            t(&q.name),
                            t(s.catalog.owner_of(q.id)),
                            t(sequence_type(s, q).sql_name),
                            Value::Int8(q.start),
                            Value::Int8(q.min),
                            Value::Int8(q.max),
                            Value::Int8(q.increment),
                            b(q.cycle),
                            Value::Int8(1),
                            Value::Null,
                        ]
                    })
                    .collect()
            },
        ),
        table(
            "pg_stat_user_tables",
            "relid:oid schemaname:name relname:name seq_scan:int8 seq_tup_read:int8 idx_scan:int8 idx_tup_fetch:int8 \
             n_tup_ins:int8 n_tup_upd:int8 n_tup_del:int8 n_live_tup:int8 n_dead_tup:int8 n_mod_since_analyze:int8 \
             last_vacuum:timestamptz last_autovacuum:timestamptz last_analyze:timestamptz \
             last_autoanalyze:timestamptz",
            |s| {
                s.user_tables()
                    .map(|x| {
                        let (rows, _, modified) = table_size(s, x);
                        let mut row = vec![o(x.id.0), t("public"), t(&x.name)];
                        row.extend(std::iter::repeat_n(Value::Null, 7));
                        row.extend([Value::Int8(rows), Value::Null, Value::Int8(modified)]);
                        row.extend(std::iter::repeat_n(Value::Null, 4));
                        row
                    })
                    .collect()
            },
        ),
    ]
}
