//! Views of transactions: active ones, branches prepared at sites, and the outcomes of recent ones.

use super::table::{AsyncSource, Definition, async_table, b, maybe, t, texts, time};
use atoll_model::Value;
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Definition> {
    vec![
        async_table(
            "transactions",
            "transaction_id:l transaction_name:t state:t participants:T pending:T began:z age_ms:l isolation:t has_writes:b",
            |AsyncSource { cluster, .. }| {
                let row = |x: atoll_ports::cluster::TransactionInfo| {
                    vec![
                        x.id.and_then(|id| i64::try_from(id).ok()).map_or(Value::Null, Value::Int8),
                        maybe(x.name),
                        t(x.state.name()),
                        texts(x.participants),
                        texts(x.pending),
                        time(x.began),
                        age(x.began),
                        maybe(x.isolation.map(|isolation| format!("{isolation:?}"))),
                        b(x.has_writes),
                    ]
                };
                async move { cluster.views().transactions().await.into_iter().map(row).collect() }.boxed()
            },
        ),
        async_table(
            "in_doubt",
            "site:t gid:t transaction_name:t prepared:z age_ms:l owner:t decision:t problem:t",
            |AsyncSource { cluster, .. }| {
                let row = |x: &atoll_ports::cluster::InDoubt| {
                    let since = x.branch.as_ref().and_then(|branch| branch.since);
                    vec![
                        t(&x.site),
                        maybe(x.branch.as_ref().map(|branch| branch.name.to_string())),
                        maybe(x.transaction.clone()),
                        time(since),
                        age(since),
                        maybe(x.owner.map(str::to_owned)),
                        maybe(x.decision.map(str::to_owned)),
                        maybe(x.problem.clone()),
                    ]
                };
                async move { cluster.views().in_doubt().await.iter().map(row).collect() }.boxed()
            },
        ),
        async_table(
            "transactions_log",
            "transaction_name:t outcome:t participants:T created_at:z ended_at:z reason:t commit_timestamp:l",
            |AsyncSource { cluster, .. }| {
                let row = |x: atoll_ports::cluster::EndedTransaction| {
                    vec![
                        t(x.name),
                        t(if x.committed { "committed" } else { "rolled back" }),
                        texts(x.participants),
                        time(Some(x.began.unwrap_or(x.ended))),
                        time(Some(x.ended)),
                        maybe(x.reason),
                        x.timestamp.and_then(|at| i64::try_from(at.0).ok()).map_or(Value::Null, Value::Int8),
                    ]
                };
                async move { cluster.views().transactions_log().await.into_iter().map(row).collect() }.boxed()
            },
        ),
    ]
}

/// Returns the milliseconds elapsed since `since`. Clamped to zero, because site clocks may differ.
fn age(since: Option<i64>) -> Value {
    let now = crate::clock::now();
    since.map_or(Value::Null, |since| Value::Int8(now.saturating_sub(since).max(0) / 1000))
}
