//! The statistics views that monitoring tools read, apart from those of sessions and statements.
//!
//! Invariant: a counter that Atoll does not keep is NULL. Zero counts only events that cannot happen in Atoll, such as
//! the archiving of a WAL file.

use super::class::table_size;
use super::declare::{declare, list, nonempty};
use super::table::{Context, Declaration, async_table, o, t, table, time};
use crate::rows::number;
use crate::sample::planner_sample;
use crate::subscriptions;
use crate::system::counters::{event_named, has_entry, milliseconds, total};
use crate::system::definitions::{attnum, is_embedded};
use crate::system::members::TableEntry;
use crate::user_types::column_type;
use atoll_model::{Privileges, Routine, Row, Securable, Table, Value};
use atoll_ports::counters::{Counts, Event, Subject};
use atoll_ports::monitor::NodeReports;
use atoll_sql::planner::{Distribution, TableSample};
use atoll_sql::types::{Datum, Settings, TimestampTz, Type};
use futures::FutureExt as _;
use std::iter::once;
use std::sync::Arc;

const DATABASES: &str = "datid:oid datname:name numbackends:int4 xact_commit:int8 xact_rollback:int8 blks_read:int8 \
    blks_hit:int8 tup_returned:int8 tup_fetched:int8 tup_inserted:int8 tup_updated:int8 tup_deleted:int8 \
    conflicts:int8 temp_files:int8 temp_bytes:int8 deadlocks:int8 checksum_failures:int8 \
    checksum_last_failure:timestamptz blk_read_time:float8 blk_write_time:float8 session_time:float8 \
    active_time:float8 idle_in_transaction_time:float8 sessions:int8 sessions_abandoned:int8 sessions_fatal:int8 \
    sessions_killed:int8 stats_reset:timestamptz";

const TABLES: &str = "relid:oid schemaname:name relname:name seq_scan:int8 seq_tup_read:int8 idx_scan:int8 \
    idx_tup_fetch:int8 n_tup_ins:int8 n_tup_upd:int8 n_tup_del:int8 n_tup_hot_upd:int8 n_live_tup:int8 \
    n_dead_tup:int8 n_mod_since_analyze:int8 n_ins_since_vacuum:int8 last_vacuum:timestamptz \
    last_autovacuum:timestamptz last_analyze:timestamptz last_autoanalyze:timestamptz vacuum_count:int8 \
    autovacuum_count:int8 analyze_count:int8 autoanalyze_count:int8";

const TRANSACTION_TABLES: &str = "relid:oid schemaname:name relname:name seq_scan:int8 seq_tup_read:int8 idx_scan:int8 \
    idx_tup_fetch:int8 n_tup_ins:int8 n_tup_upd:int8 n_tup_del:int8 n_tup_hot_upd:int8";

const FUNCTIONS: &str = "funcid:oid schemaname:name funcname:name calls:int8 total_time:float8 self_time:float8";

const SUBSCRIPTIONS: &str =
    "subid:oid subname:name apply_error_count:int8 sync_error_count:int8 stats_reset:timestamptz";

pub(super) fn tables() -> Vec<Declaration> {
    let databases = async_table("pg_stat_database", DATABASES, |cx| database_rows(cx).boxed());
    let conflicts = declare! { pg_stat_database_conflicts(cx) for database in cx.catalog.databases().values() =>
        datid: oid = database.id.0, datname: name = &database.name, confl_tablespace: int8 = 0, confl_lock: int8 = 0,
        confl_snapshot: int8 = 0, confl_bufferpin: int8 = 0, confl_deadlock: int8 = 0,
    };
    let archiver = declare! { pg_stat_archiver(cx) for _ in once(()) =>
        archived_count: int8 = 0, last_archived_wal: text, last_archived_time: timestamptz, failed_count: int8 = 0,
        last_failed_wal: text, last_failed_time: timestamptz, stats_reset: timestamptz = server_start(cx),
    };
    // Atoll has neither a checkpointer nor shared buffers. postgres_exporter 0.11 fails if a column is NULL.
    let writer = declare! { pg_stat_bgwriter(cx) for _ in once(()) =>
        checkpoints_timed: int8 = 0, checkpoints_req: int8 = 0, checkpoint_write_time: float8 = Datum::Float8(0.0),
        checkpoint_sync_time: float8 = Datum::Float8(0.0), buffers_checkpoint: int8 = 0, buffers_clean: int8 = 0,
        maxwritten_clean: int8 = 0, buffers_backend: int8 = 0, buffers_backend_fsync: int8 = 0, buffers_alloc: int8 = 0,
        stats_reset: timestamptz = server_start(cx),
    };
    let log = declare! { pg_stat_wal(_) for _ in once(()) =>
        wal_records: int8, wal_fpi: int8, wal_bytes: numeric, wal_buffers_full: int8, wal_write: int8, wal_sync: int8,
        wal_write_time: float8, wal_sync_time: float8, stats_reset: timestamptz,
    };
    let others = [
        async_table("pg_stat_user_functions", FUNCTIONS, |cx| function_rows(cx).boxed()),
        table("pg_stat_xact_user_functions", FUNCTIONS, transaction_function_rows),
        async_table("pg_stat_subscription_stats", SUBSCRIPTIONS, |cx| subscription_rows(cx).boxed()),
    ];
    list([databases, conflicts, archiver, writer, log].into_iter().chain(relation_views()).chain(others))
}

fn relation_views() -> Vec<Declaration> {
    let tables = table("pg_stat_xact_user_tables", TRANSACTION_TABLES, transaction_table_rows);
    let indexes = declare! { pg_statio_user_indexes(cx)
        for index in cx.entries().flat_map(TableEntry::indexes) =>
        relid: oid = index.owner.oid(), indexrelid: oid = index.oid,
        schemaname: name = cx.schema(&index.owner.table.name), relname: name = &index.owner.name(),
        indexrelname: name = &index.name, idx_blks_read: int8, idx_blks_hit: int8,
    };
    let sequences = declare! { pg_statio_user_sequences(cx) for sequence in cx.sequences() =>
        relid: oid = sequence.id.0, schemaname: name = cx.schema(&sequence.name), relname: name = &sequence.name,
        blks_read: int8, blks_hit: int8,
    };
    let views = [
        ("pg_stat_xact_all_tables", tables),
        ("pg_statio_all_indexes", indexes),
        ("pg_statio_all_sequences", sequences),
    ];
    list(views.into_iter().flat_map(|(name, view)| [view, Declaration { name, ..view }]))
}

/// Returns `pg_stats`.
pub(super) fn columns() -> Declaration {
    declare! { pg_stats(cx) for column in column_estimates(cx) =>
        schemaname: name = cx.schema(&column.table.name), tablename: name = &column.table.name,
        attname: name = column.name, inherited: bool = TableEntry::of(cx.catalog, column.table).is_partitioned(),
        null_frac: float4 = column.null_share, avg_width: int4 = column.width(), n_distinct: float4 = column.distinct,
        most_common_vals: _text = column.common_values(), most_common_freqs: _float4 = column.common_shares(),
        histogram_bounds: _text = column.histogram(), correlation: float4 = column.correlation(),
        most_common_elems: _text, most_common_elem_freqs: _float4, elem_count_histogram: _float4,
    }
}

/// Returns `pg_statistic`. A slot of kind 0 is unused.
pub(super) fn stored_columns() -> Declaration {
    declare! { pg_statistic(cx) for column in column_estimates(cx) =>
        starelid: oid = column.table.id.0, staattnum: int2 = column.number,
        stainherit: bool = TableEntry::of(cx.catalog, column.table).is_partitioned(),
        stanullfrac: float4 = column.null_share, stawidth: int4 = column.width(), stadistinct: float4 = column.distinct,
        stakind1: int2 = 0, stakind2: int2 = 0, stakind3: int2 = 0, stakind4: int2 = 0, stakind5: int2 = 0,
        staop1: oid = 0, staop2: oid = 0, staop3: oid = 0, staop4: oid = 0, staop5: oid = 0,
        stacoll1: oid = 0, stacoll2: oid = 0, stacoll3: oid = 0, stacoll4: oid = 0, stacoll5: oid = 0,
        stanumbers1: _float4, stanumbers2: _float4, stanumbers3: _float4, stanumbers4: _float4, stanumbers5: _float4,
        stavalues1: _text, stavalues2: _text, stavalues3: _text, stavalues4: _text, stavalues5: _text,
    }
}

struct ColumnEstimate<'a> {
    table: &'a Table,
    number: Option<i16>,
    name: &'a str,
    null_share: f32,
    distinct: f32,
    sample: Arc<TableSample>,
    /// The index among the visible columns.
    index: usize,
    ty: Type,
}

impl ColumnEstimate<'_> {
    fn width(&self) -> Option<i32> {
        let width = self.sample.summary(self.index)?.width;
        // As in PostgreSQL, NULL does not count.
        Some(if self.null_share < 1.0 { (width / f64::from(1.0 - self.null_share)).round() as i32 } else { 0 })
    }

    fn distribution(&self) -> Option<Arc<Distribution>> {
        self.sample.column_distribution(self.index, &self.ty)
    }

    /// Returns the common values with their shares, the most frequent first.
    fn common(&self) -> Vec<(Datum, f64)> {
        let mut common = self.distribution().map(|own| own.common.clone()).unwrap_or_default();
        common.sort_by(|a, b| b.1.total_cmp(&a.1));
        common
    }

    fn common_values(&self) -> Option<Vec<String>> {
        nonempty(self.common().into_iter().map(|(value, _)| value.to_text(&Settings::default())))
    }

    fn common_shares(&self) -> Option<Vec<f32>> {
        nonempty(self.common().into_iter().map(|(_, share)| share as f32))
    }

    fn histogram(&self) -> Option<Vec<String>> {
        let distribution = self.distribution()?;
        nonempty(distribution.bounds.iter().map(|bound| bound.to_text(&Settings::default())))
    }

    fn correlation(&self) -> Option<f32> {
        let distribution = self.distribution().filter(|own| !own.common.is_empty() || !own.bounds.is_empty())?;
        Some(distribution.correlation as f32)
    }
}

/// Returns this node's estimates for the columns of which the role may read all values.
fn column_estimates<'a>(cx: &Context<'a>) -> Vec<ColumnEstimate<'a>> {
    let security = cx.rights.security();
    let mut estimates = Vec::new();
    for table in cx.tables().filter(|table| !security.is_row_security_active(table.id, cx.user)) {
        let Some(table) = cx.catalog.tables().get(&table.id) else { continue };
        let Some(statistics) = cx.cluster.sites().table_statistics(table) else { continue };
        let Some(sample) = planner_sample(table, &statistics) else { continue };
        let visible = table.columns.iter().enumerate().filter(|(_, column)| !column.hidden);
        for (index, (position, column)) in visible.enumerate() {
            if security.privileges_of(cx.user, Securable::Column(table.id, column.id)).contains(Privileges::SELECT)
                && let Some((null_share, distinct)) = statistics.summarize(position)
                && let Ok(ty) = column_type(cx.rights, column)
            {
                let number = attnum(table, column.id);
                let name = &column.name;
                let sample = sample.clone();
                estimates.push(ColumnEstimate { table, number, name, null_share, distinct, sample, index, ty });
            }
        }
    }
    estimates
}

fn server_start(cx: &Context<'_>) -> Datum {
    cx.session.server_start().map(TimestampTz::from_unix_micros).into()
}

/// Returns `pg_stat_user_tables`.
pub(super) fn table_statistics() -> Declaration {
    async_table("pg_stat_user_tables", TABLES, |cx| table_rows(cx).boxed())
}

/// Returns the name of each column, or `None` if the statement does not read it.
fn read_columns(cx: &Context<'_>, columns: &'static str) -> Vec<Option<&'static str>> {
    let columns = columns.split_whitespace().enumerate();
    columns.map(|(position, column)| column.split(':').next().filter(|_| cx.read.contains(&position))).collect()
}

/// Returns NULL if the counts are unknown, or if the column is not a counter that Atoll keeps.
fn counter(counts: Option<Counts>, column: Option<&str>) -> Value {
    let Some((counts, event)) = counts.zip(column.and_then(event_named)) else { return Value::Null };
    if column.is_some_and(|name| name.ends_with("_time")) {
        Value::Float8(milliseconds(&counts, event))
    } else {
        number(counts.get(event))
    }
}

async fn database_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let columns = read_columns(&cx, DATABASES);
    let (sessions, reports) = futures::future::join(monitor.sessions(), monitor.counters()).await;
    list(cx.catalog.databases().values().map(|database| {
        let clients = sessions.iter().filter(|session| session.database == database.id && session.process_id >= 0);
        let clients = i32::try_from(clients.count()).unwrap_or(i32::MAX);
        let sum = total(&reports, Subject::Database(database.id));
        list(columns.iter().map(|column| match *column {
            Some("datid") => o(database.id.0),
            Some("datname") => t(&database.name),
            Some("numbackends") => Value::Int4(clients),
            Some("conflicts") => number(0),
            Some("stats_reset") => time(sum.and_then(|sum| sum.reset_at)),
            other => counter(sum.map(|sum| sum.counts), other),
        }))
    }))
}

async fn table_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let columns = read_columns(&cx, TABLES);
    let reads_counters = columns.iter().flatten().any(|name| event_named(name).is_some() || name.starts_with("last_"));
    let reports = if reads_counters { monitor.counters().await } else { NodeReports::new() };
    list(cx.tables().map(|table| {
        let sum = total(&reports, Subject::Table(table.id));
        list(columns.iter().map(|column| match *column {
            Some("n_live_tup") => Value::Int8(table_size(&cx, table).0),
            Some("n_mod_since_analyze") => Value::Int8(table_size(&cx, table).2),
            Some("last_analyze") => time(sum.and_then(|sum| sum.analyzed_at)),
            Some("last_autoanalyze") => time(sum.and_then(|sum| sum.auto_analyzed_at)),
            other => table_value(&cx, table, other, |subject| Some(total(&reports, subject)?.counts)),
        }))
    }))
}

fn transaction_table_rows(cx: &Context<'_>) -> Vec<Row> {
    let columns = read_columns(cx, TRANSACTION_TABLES);
    let counts = |subject: Subject| Some(cx.session.counters().get(subject).unwrap_or_default());
    list(cx.tables().map(|table| list(columns.iter().map(|column| table_value(cx, table, *column, counts)))))
}

fn table_value(
    cx: &Context<'_>,
    table: &Table,
    column: Option<&str>,
    counts: impl Fn(Subject) -> Option<Counts>,
) -> Value {
    match column {
        Some("relid") => o(table.id.0),
        Some("schemaname") => t(cx.schema(&table.name)),
        Some("relname") => t(table.name.as_str()),
        // An external database chooses its own access paths.
        Some("seq_scan" | "seq_tup_read" | "idx_scan" | "idx_tup_fetch") if !is_embedded(cx.catalog, table) => {
            Value::Null
        }
        Some("idx_scan" | "idx_tup_fetch") => {
            let sum = Subject::indexes_of(table).try_fold(Counts::default(), |mut sum, index| {
                sum.merge(&counts(index)?);
                Some(sum)
            });
            counter(sum.filter(|_| table.primary_key.is_some() || !table.indexes.is_empty()), column)
        }
        _ => counter(counts(Subject::Table(table.id)), column),
    }
}

async fn function_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let reports = monitor.counters().await;
    let called = cx.routines().filter(|routine| has_entry(&reports, Subject::Function(routine.id)));
    list(called.map(|routine| {
        function_row(&cx, routine, total(&reports, Subject::Function(routine.id)).map(|sum| sum.counts))
    }))
}

fn transaction_function_rows(cx: &Context<'_>) -> Vec<Row> {
    list(cx.routines().filter_map(|routine| {
        let counts = cx.session.counters().get(Subject::Function(routine.id))?;
        Some(function_row(cx, routine, Some(counts)))
    }))
}

fn function_row(cx: &Context<'_>, routine: &Routine, counts: Option<Counts>) -> Row {
    let mut row = vec![o(routine.id.0), t(cx.schema(&routine.name)), t(routine.name.as_str())];
    row.extend(["calls", "total_time", "self_time"].map(|column| counter(counts, Some(column))));
    row
}

async fn subscription_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let catalog = cx.cluster.catalog();
    let reports = monitor.counters().await;
    list(subscriptions::list(&catalog).into_iter().map(|(id, name)| {
        let sum = total(&reports, Subject::Subscription(id));
        let count = |event: Event| sum.map_or(Value::Null, |sum| number(sum.counts.get(event)));
        vec![
            o(id.0),
            t(name),
            count(Event::ApplyError),
            count(Event::SyncError),
            time(sum.and_then(|sum| sum.reset_at)),
        ]
    }))
}
