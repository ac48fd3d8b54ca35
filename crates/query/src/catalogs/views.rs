//! The convenience views of `pg_catalog`: `pg_tables`, `pg_views`, `pg_indexes` and others.

use super::class::classes_of;
use super::declare::declare;
use super::table::Declaration;
use crate::system::members::TableEntry;
use crate::system::print;

pub(super) fn tables() -> Vec<Declaration> {
    let tables = declare! { pg_tables(cx) for table in classes_of(cx, "rp") =>
        schemaname: name = cx.schema(&table.name), tablename: name = &table.name,
        tableowner: name = cx.catalog.security().owner_of(table.id), tablespace: name, hasindexes: bool = table.has_indexes(),
        hasrules: bool = false, hastriggers: bool = table.has_triggers(cx.catalog),
        rowsecurity: bool = cx.catalog.row_security().get(&table.id).is_some_and(|security| security.enabled),
    };
    let views = declare! { pg_views(cx) for view in cx.views() =>
        schemaname: name = cx.schema(&view.name), viewname: name = &view.name,
        viewowner: name = cx.catalog.security().owner_of(view.id), definition: text = print::view(cx.reader, view.id, false),
    };
    let materialized = declare! { pg_matviews(cx) for view in classes_of(cx, "m") =>
        schemaname: name = cx.schema(&view.name), matviewname: name = &view.name,
        matviewowner: name = cx.catalog.security().owner_of(view.id), tablespace: name, hasindexes: bool = view.has_indexes(),
        ispopulated: bool = view.is_populated(cx.catalog), definition: text = print::view(cx.reader, view.id, false),
    };
    let indexes = declare! { pg_indexes(cx) for index in cx.entries().flat_map(TableEntry::indexes) =>
        schemaname: name = cx.schema(&index.owner.table.name), tablename: name = &index.owner.name(),
        indexname: name = &index.name, tablespace: name, indexdef: text = print::index(cx.reader, &index, false, true),
    };
    let table_statistics = super::statistics::table_statistics();
    let index_statistics = super::index_usage::index_statistics();
    let block_statistics = declare! { pg_statio_user_tables(cx) for table in cx.tables() =>
        relid: oid = table.id.0, schemaname: name = cx.schema(&table.name), relname: name = &table.name,
        heap_blks_read: int8, heap_blks_hit: int8, idx_blks_read: int8, idx_blks_hit: int8, toast_blks_read: int8,
        toast_blks_hit: int8, tidx_blks_read: int8, tidx_blks_hit: int8,
    };
    let statistics = [
        ("pg_stat_all_tables", table_statistics),
        ("pg_stat_all_indexes", index_statistics),
        ("pg_statio_all_tables", block_statistics),
    ];
    let statistics = statistics.into_iter().flat_map(|(name, view)| [view, Declaration { name, ..view }]);
    [tables, views, materialized, indexes].into_iter().chain(statistics).collect()
}
