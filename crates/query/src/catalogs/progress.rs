//! The views of the progress of commands on all nodes.
//!
//! Invariant: a role that may not see a session's activity gets only its process ID and its database.

use super::table::{Context, Declaration, async_table, database_name, o, t};
use crate::rows::number;
use atoll_model::{Row, Value};
use atoll_ports::progress::{Command, IndexCommand, IndexPhase, ProgressState};
use futures::FutureExt as _;

const ANALYZE: &str = "pid:int4 datid:oid datname:name relid:oid phase:text sample_blks_total:int8 \
    sample_blks_scanned:int8 ext_stats_total:int8 ext_stats_computed:int8 child_tables_total:int8 \
    child_tables_done:int8 current_child_table_relid:oid";

const COPY: &str = "pid:int4 datid:oid datname:name relid:oid command:text type:text bytes_processed:int8 \
    bytes_total:int8 tuples_processed:int8 tuples_excluded:int8";

const CREATE_INDEX: &str = "pid:int4 datid:oid datname:name relid:oid index_relid:oid command:text phase:text \
    lockers_total:int8 lockers_done:int8 current_locker_pid:int8 blocks_total:int8 blocks_done:int8 tuples_total:int8 \
    tuples_done:int8 partitions_total:int8 partitions_done:int8";

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        async_table("pg_stat_progress_analyze", ANALYZE, |cx| rows(cx, ANALYZE, analyze).boxed()),
        async_table("pg_stat_progress_copy", COPY, |cx| rows(cx, COPY, copy).boxed()),
        async_table("pg_stat_progress_create_index", CREATE_INDEX, |cx| rows(cx, CREATE_INDEX, create_index).boxed()),
    ]
}

/// `values_of` returns the values that follow `relid`, without trailing NULLs, if a command belongs to the view.
async fn rows(
    cx: Context<'_>,
    columns: &'static str,
    values_of: fn(Command, ProgressState) -> Option<Row>,
) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let reports = monitor.session_details().await;
    let rows = reports.into_values().flatten().flatten().filter_map(|session| {
        let (command, state) = session.progress?;
        let values = values_of(command, state)?;
        let database = session.database;
        let mut row = vec![Value::Int4(session.process_id), o(database.0), database_name(cx.catalog, database)];
        if cx.session.sees_activity_of(&session.user) {
            row.push(o(state.relation));
            row.extend(values);
        }
        row.resize(columns.split_whitespace().count(), Value::Null);
        Some(row)
    });
    rows.collect()
}

fn analyze(command: Command, _: ProgressState) -> Option<Row> {
    matches!(command, Command::Analyze).then(|| vec![t("acquiring sample rows")])
}

fn copy(command: Command, state: ProgressState) -> Option<Row> {
    let Command::Copy { is_from, is_file } = command else { return None };
    let mut row = vec![t(if is_from { "COPY FROM" } else { "COPY TO" }), t(if is_file { "FILE" } else { "PIPE" })];
    row.extend([state.bytes, state.total_bytes, state.rows, state.excluded_rows].map(number));
    Some(row)
}

fn create_index(command: Command, state: ProgressState) -> Option<Row> {
    let Command::Index(command) = command else { return None };
    let command = match command {
        IndexCommand::Create => "CREATE INDEX",
        IndexCommand::CreateConcurrently => "CREATE INDEX CONCURRENTLY",
        IndexCommand::Reindex => "REINDEX",
        IndexCommand::ReindexConcurrently => "REINDEX CONCURRENTLY",
    };
    let phase = match state.phase {
        IndexPhase::WaitingToBuild => "waiting for writers before build",
        IndexPhase::Building => "building index",
        IndexPhase::WaitingToValidate => "waiting for writers before validation",
        IndexPhase::Validating => "index validation: scanning table",
    };
    let mut row = vec![o(state.index), t(command), t(phase)];
    // The lockers and the blocks.
    row.extend(std::iter::repeat_n(Value::Null, 5));
    row.extend([state.total_rows, state.rows].map(number));
    Some(row)
}
