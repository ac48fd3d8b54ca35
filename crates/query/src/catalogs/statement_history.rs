//! The view `atoll.statement_history`.
//!
//! Invariants:
//! - A statement's ID, text and plan are shown only to roles that may monitor its user.
//! - A time for which a node has no statistics is covered by a row with a `problem`, so that it does not look idle.

use super::table::{Context, Declaration, async_table, database_name, optional_node, t};
use crate::access::HIDDEN_TEXT;
use crate::rows::number;
use atoll_model::{Row, Value, clock};
use atoll_ports::monitor::{CallTotals, StatementHistory, StatementKey};
use futures::FutureExt as _;

const COLUMNS: &str = "node:int8 began:timestamptz ended:timestamptz database:text user_name:text query_id:int8 \
    query:text calls:int8 failed:int8 rows:int8 fragments:int8 total_ms:float8 mean_ms:float8 max_ms:float8 \
    lock_waits:int8 lock_wait_ms:float8 slowest_at:timestamptz plan:text problem:text";

pub(super) fn tables() -> Vec<Declaration> {
    vec![async_table("statement_history", COLUMNS, |cx| rows(cx).boxed())]
}

async fn rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let reports = monitor.statement_history().await;
    let now = clock::now();
    let mut rows = Vec::new();
    let oldest = now - StatementHistory::RETENTION_MICROS;
    for (node, report) in reports {
        let start =
            |began: i64, ended: i64| vec![optional_node(node), Value::TimestampTz(began), Value::TimestampTz(ended)];
        let history = match report {
            Ok(Some(history)) => history,
            missing => {
                let problem = missing.map_or_else(|reason| reason.name(), |_| "statistics off");
                rows.push(gap_row(start(oldest, now), problem));
                continue;
            }
        };
        if history.since > oldest {
            rows.push(gap_row(start(oldest, history.since), "before start"));
        }
        for interval in &history.intervals {
            for (statement, totals) in &interval.statements {
                rows.push(calls_row(&cx, start(interval.began, interval.ended), Some(&**statement), totals));
            }
            if interval.rest.calls > 0 {
                rows.push(calls_row(&cx, start(interval.began, interval.ended), None, &interval.rest));
            }
        }
    }
    rows
}

/// Completes a row that has a node and a time span.
fn gap_row(mut row: Row, problem: &str) -> Row {
    row.resize(COLUMNS.split_whitespace().count() - 1, Value::Null);
    row.push(t(problem));
    row
}

/// Like [`gap_row`], for the calls of a statement or for the rest of an interval.
fn calls_row(cx: &Context<'_>, mut row: Row, statement: Option<&StatementKey>, totals: &CallTotals) -> Row {
    let user = statement.map(|statement| cx.rights.roles().name_of(&statement.user));
    let visible = statement.filter(|_| user.is_some_and(|user| cx.session.sees_activity_of(user)));
    let millis = |micros: u64| Value::Float8(micros as f64 / 1e3);
    row.extend([
        statement.map_or(Value::Null, |statement| database_name(cx.catalog, statement.database)),
        user.map_or(Value::Null, t),
        visible.map_or(Value::Null, |statement| Value::Int8(statement.id)),
        statement.map_or(Value::Null, |_| t(visible.map_or(HIDDEN_TEXT, |statement| statement.text.as_str()))),
        number(totals.calls),
        number(totals.failed),
        number(totals.rows),
        number(totals.fragments),
        millis(totals.total_micros),
        Value::Float8(totals.total_micros as f64 / 1e3 / totals.calls as f64),
        millis(totals.max_micros),
        number(totals.lock_waits),
        millis(totals.lock_wait_micros),
        Value::TimestampTz(totals.slowest_at),
        visible.and(totals.plan.as_deref()).map_or(Value::Null, t),
        Value::Null,
    ]);
    row
}
