//! `pg_stat_get_progress_info`, which has the values of the views `pg_stat_progress_…` as numbered parameters.
//!
//! Invariant: a role that may not see a session's activity gets only its process ID and its database.

use super::context::{Call, CallContext};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::progress::{Command, ProgressState};
use atoll_sql::types::Datum;

const COMMANDS: [&str; 6] = ["ANALYZE", "BASEBACKUP", "CLUSTER", "COPY", "CREATE INDEX", "VACUUM"];

/// The position of the column `relid`, which `param1` follows.
const RELATION: usize = 2;

pub(super) async fn info(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let (requested, monitor): (&str, _) = (call.argument(0)?, cx.session.monitor());
    if !COMMANDS.iter().any(|name| name.eq_ignore_ascii_case(requested)) {
        return Err(Error::new(ErrorKind::InvalidParameterValue, format!("invalid command name: \"{requested}\"")));
    }
    let reports = monitor.session_details().await;
    let rows = reports.into_values().flatten().flatten().filter_map(|session| {
        let (command, state) = session.progress?;
        let (name, values) = parameters(command, state);
        let mut row = vec![Datum::Int4(session.process_id), Datum::Oid(session.database.0)];
        row.resize(call.function.outputs.len(), Datum::Null);
        if cx.session.sees_activity_of(&session.user) {
            row[RELATION] = Datum::Oid(state.relation);
            for (number, value) in values {
                row[RELATION + number] = Datum::Int8(value.cast_signed());
            }
        }
        name.eq_ignore_ascii_case(requested).then_some(row)
    });
    Ok(call.records(rows.collect()))
}

/// Returns a command's name, and its parameters with PostgreSQL's numbers.
fn parameters(command: Command, state: ProgressState) -> (&'static str, Vec<(usize, u64)>) {
    let ProgressState { index, phase, bytes, total_bytes, rows, total_rows, excluded_rows, .. } = state;
    match command {
        Command::Analyze => ("ANALYZE", vec![(1, 1)]),
        Command::Copy { is_from, is_file } => {
            let (direction, medium) = (if is_from { 1 } else { 2 }, if is_file { 1 } else { 3 });
            ("COPY", vec![(1, bytes), (2, total_bytes), (3, rows), (4, excluded_rows), (5, direction), (6, medium)])
        }
        Command::Index(kind) => {
            let values =
                vec![(1, kind as u64), (7, u64::from(index)), (10, phase as u64), (12, total_rows), (13, rows)];
            ("CREATE INDEX", values)
        }
    }
}
