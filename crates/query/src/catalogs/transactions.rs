//! Views of transactions: active ones, branches prepared at sites, and the outcomes of recent ones.

use super::table::{Context, Declaration, RowGenerator, async_table, b, o, optional_text, t, texts, time};
use atoll_model::{Error, Result, Value};
use atoll_sql::types::Datum;
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        async_table(
            "transactions",
            "transaction_id:int8 transaction_name:text state:text participants:text[] pending:text[] \
             began:timestamptz age_ms:int8 isolation:text has_writes:bool",
            |Context { cluster, .. }| {
                let row = |x: atoll_ports::cluster::TransactionInfo| {
                    vec![
                        x.id.and_then(|id| i64::try_from(id).ok()).map_or(Value::Null, Value::Int8),
                        optional_text(x.name),
                        t(x.state.name()),
                        texts(x.participants),
                        texts(x.pending),
                        time(x.started_at),
                        age(x.started_at),
                        optional_text(x.isolation.map(|isolation| format!("{isolation:?}"))),
                        b(x.has_writes),
                    ]
                };
                async move { cluster.views().transactions().await.into_iter().map(row).collect() }.boxed()
            },
        ),
        async_table(
            "in_doubt",
            "site:text gid:text transaction_name:text prepared:timestamptz age_ms:int8 owner:text decision:text \
             problem:text",
            |Context { cluster, .. }| {
                let row = |x: &atoll_ports::cluster::InDoubt| {
                    let since = x.branch.as_ref().and_then(|branch| branch.prepared_at);
                    vec![
                        t(&x.site),
                        optional_text(x.branch.as_ref().map(|branch| branch.name.to_string())),
                        optional_text(x.transaction.clone()),
                        time(since),
                        age(since),
                        optional_text(x.owner.map(str::to_owned)),
                        optional_text(x.decision.map(str::to_owned)),
                        optional_text(x.problem.clone()),
                    ]
                };
                async move { cluster.views().in_doubt().await.iter().map(row).collect() }.boxed()
            },
        ),
        async_table(
            "transactions_log",
            "transaction_name:text outcome:text participants:text[] created_at:timestamptz ended_at:timestamptz \
             reason:text commit_timestamp:int8",
            |Context { cluster, .. }| {
                let row = |x: atoll_ports::cluster::EndedTransaction| {
                    vec![
                        t(x.name),
                        t(if x.committed { "committed" } else { "rolled back" }),
                        texts(x.participants),
                        time(Some(x.started_at.unwrap_or(x.ended_at))),
                        time(Some(x.ended_at)),
                        optional_text(x.reason),
                        x.timestamp
                            .and_then(|timestamp| i64::try_from(timestamp.0).ok())
                            .map_or(Value::Null, Value::Int8),
                    ]
                };
                async move { cluster.views().transactions_log().await.into_iter().map(row).collect() }.boxed()
            },
        ),
    ]
}

pub(super) fn prepared() -> Declaration {
    Declaration {
        name: "pg_prepared_xacts",
        columns: "transaction:xid gid:text prepared:timestamptz owner:name database:name",
        rows: RowGenerator::Fallible(|cx| prepared_rows(cx).boxed()),
    }
}

async fn prepared_rows(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let prepared = cx.cluster.maintenance().prepared_transactions().await?;
    let view = cx.system_tables.get(&cx.oid).ok_or_else(|| Error::internal("pg_prepared_xacts is not declared"))?;
    let rows = prepared.into_iter().map(|x| {
        let database =
            cx.catalog.databases().get(&x.database).map(|_| cx.catalog.databases().name_of(x.database).to_owned());
        view.convert_row(vec![
            o(x.transaction as u32),
            t(x.gid),
            time(Some(x.prepared_at)),
            optional_text(cx.rights.roles().with_key(&x.owner).map(|role| role.name.clone())),
            optional_text(database),
        ])
    });
    rows.collect()
}

/// Returns the milliseconds elapsed since `since`. Clamped to zero, because site clocks may differ.
fn age(since: Option<i64>) -> Value {
    let now = atoll_model::clock::now();
    since.map_or(Value::Null, |since| Value::Int8(now.saturating_sub(since).max(0) / 1000))
}
