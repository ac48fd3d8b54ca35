//! Views of this node's sessions and statement statistics.

use super::table::{RowContext, SystemTableDefinition, async_table, b, o, optional_text, t, table};
use crate::pg::functions::definitions as def;
use crate::rows::number;
use crate::session::StatementTotals;
use atoll_model::{Row, Value};
use atoll_ports::cluster::NodeTransactionId;
use futures::FutureExt as _;

fn statements(source: &RowContext<'_>) -> Vec<StatementTotals> {
    source.session.map(|session| session.statements()).unwrap_or_default()
}

/// Returns the activity views in `pg_catalog`.
pub(super) fn tables() -> Vec<SystemTableDefinition> {
    vec![
        table(
            "pg_stat_activity",
            "datid:o datname:t pid:i leader_pid:i usesysid:o usename:t application_name:t client_addr:t client_hostname:t client_port:i \
             backend_start:z xact_start:z query_start:z state_change:z wait_event_type:t wait_event:t state:t backend_xid:l \
             backend_xmin:l query_id:l query:t backend_type:t",
            |s| {
                let row = |entry: Row| {
                    let [
                        pid,
                        user,
                        application,
                        backend_start,
                        transaction,
                        query_start,
                        state_change,
                        state,
                        xid,
                        query,
                    ] = <[Value; 10]>::try_from(entry).ok()?;
                    let oid = match &user {
                        Value::Text(name) => o(def::role_oid(s.catalog, name)),
                        _ => Value::Null,
                    };
                    let null = || Value::Null;
                    Some(vec![
                        o(def::DATABASE),
                        t("atoll"),
                        pid,
                        null(),
                        oid,
                        user,
                        application,
                        null(),
                        null(),
                        null(),
                        backend_start,
                        transaction,
                        query_start,
                        state_change,
                        null(),
                        null(),
                        state,
                        xid,
                        null(),
                        null(),
                        query,
                        t("client backend"),
                    ])
                };
                s.session.map(|session| session.sessions()).unwrap_or_default().into_iter().filter_map(row).collect()
            },
        ),
        table(
            "pg_stat_statements",
            "userid:o dbid:o toplevel:b queryid:l query:t plans:l total_plan_time:d calls:l total_exec_time:d min_exec_time:d \
             max_exec_time:d mean_exec_time:d stddev_exec_time:d rows:l",
            |s| {
                let row = |StatementTotals { user, normalized_text, totals, .. }| {
                    let id = Value::Int8(atoll_model::hash_values(&[&t(&user), &t(&normalized_text)]).cast_signed());
                    vec![
                        o(def::role_oid(s.catalog, &user)),
                        o(def::DATABASE),
                        b(true),
                        id,
                        t(normalized_text),
                        Value::Null,
                        Value::Null,
                        number(totals.calls),
                        Value::Float8(totals.total_ms),
                        Value::Null,
                        Value::Float8(totals.max_ms),
                        totals.mean_ms(),
                        Value::Null,
                        number(totals.rows),
                    ]
                };
                statements(s).into_iter().map(row).collect()
            },
        ),
    ]
}

/// Returns the activity views in the schema `atoll`.
pub(super) fn atoll_views() -> Vec<SystemTableDefinition> {
    const STATEMENTS: &str = "user_name:t query:t calls:l failed:l rows:l total_ms:d mean_ms:d max_ms:d last_call:z \
                              p95_ms:d fragments:l sites:l advice:t";
    vec![
        table("cache", "answers:l bytes:l hits:l misses:l", |s| {
            s.session.map(|session| session.cache()).into_iter().collect()
        }),
        table("cached_answers", "user_name:t query:t bytes:l made_at:z", |s| {
            s.session.map(|session| session.cached_results()).unwrap_or_default()
        }),
        table("statements", STATEMENTS, |s| statements(s).into_iter().map(|entry| statement_row(s, entry)).collect()),
        table("history", "began:z seconds:d statements:l failed:l rows:l mean_ms:d p95_ms:d lag_seconds:d", |s| {
            s.session.map(|session| session.history()).unwrap_or_default()
        }),
        async_table("waits", "node:l transaction_id:l blocked_by_node:l blocked_by:l", |context| {
            let transaction_columns =
                |(node, id): NodeTransactionId| [node.map_or(Value::Null, |node| number(node.0.into())), number(id)];
            let row = move |(waiter, holder)| [transaction_columns(waiter), transaction_columns(holder)].concat();
            async move { context.cluster.views().waits().await.into_iter().map(row).collect() }.boxed()
        }),
    ]
}

fn statement_row(
    s: &RowContext<'_>,
    StatementTotals { user, normalized_text, totals, filter_columns }: StatementTotals,
) -> Row {
    let advice = filter_columns
        .iter()
        .find_map(|search| search.suggest_index(totals.rows / totals.calls, s.catalog, &**s.cluster));
    vec![
        t(user),
        t(normalized_text),
        number(totals.calls),
        number(totals.failed),
        number(totals.rows),
        Value::Float8(totals.total_ms),
        totals.mean_ms(),
        Value::Float8(totals.max_ms),
        Value::TimestampTz(totals.last),
        totals.p95_ms(),
        number(totals.fragments),
        number(totals.sites),
        optional_text(advice),
    ]
}
