//! Views of this node's statement statistics and result cache, and of lock waits.

use super::table::{Context, Declaration, async_table, b, database_name, o, optional_float, optional_text, t, table};
use crate::access::StatementTotals;
use crate::rows::number;
use crate::system::definitions as def;
use atoll_model::{Row, Value};
use atoll_ports::cluster::NodeTransactionId;
use futures::FutureExt as _;

/// The number of columns after `rows` in `pg_stat_statements`. They count blocks, WAL records and JIT compilations.
const UNKEPT_COUNTERS: usize = 25;

/// Returns the activity views in `pg_catalog`.
pub(super) fn tables() -> Vec<Declaration> {
    vec![table(
        "pg_stat_statements",
        "userid:oid dbid:oid toplevel:bool queryid:int8 query:text plans:int8 total_plan_time:float8 \
         min_plan_time:float8 max_plan_time:float8 mean_plan_time:float8 stddev_plan_time:float8 calls:int8 \
         total_exec_time:float8 min_exec_time:float8 max_exec_time:float8 mean_exec_time:float8 \
         stddev_exec_time:float8 rows:int8 shared_blks_hit:int8 shared_blks_read:int8 shared_blks_dirtied:int8 \
         shared_blks_written:int8 local_blks_hit:int8 local_blks_read:int8 local_blks_dirtied:int8 \
         local_blks_written:int8 temp_blks_read:int8 temp_blks_written:int8 blk_read_time:float8 \
         blk_write_time:float8 temp_blk_read_time:float8 temp_blk_write_time:float8 wal_records:int8 wal_fpi:int8 \
         wal_bytes:numeric jit_functions:int8 jit_generation_time:float8 jit_inlining_count:int8 \
         jit_inlining_time:float8 jit_optimization_count:int8 jit_optimization_time:float8 jit_emission_count:int8 \
         jit_emission_time:float8",
        |s| {
            let row = |StatementTotals { id, database, user, normalized_text, totals, .. }| {
                vec![
                    o(def::role_oid(s.catalog, &user)),
                    o(database.0),
                    b(true),
                    id.map_or(Value::Null, Value::Int8),
                    t(normalized_text),
                    Value::Null,
                    Value::Null,
                    Value::Null,
                    Value::Null,
                    Value::Null,
                    Value::Null,
                    number(totals.calls),
                    Value::Float8(totals.total_ms),
                    Value::Null,
                    Value::Float8(totals.max_ms),
                    optional_float(totals.mean_ms()),
                    Value::Null,
                    number(totals.rows),
                ]
            };
            let with_counters = |known: Row| [known, vec![Value::Null; UNKEPT_COUNTERS]].concat();
            s.session.statements().into_iter().map(row).map(with_counters).collect()
        },
    )]
}

/// Returns the activity views in the schema `atoll`.
pub(super) fn atoll_views() -> Vec<Declaration> {
    const STATEMENTS: &str = "user_name:text query:text calls:int8 failed:int8 rows:int8 total_ms:float8 \
    mean_ms:float8 max_ms:float8 last_call:timestamptz p95_ms:float8 fragments:int8 sites:int8 advice:text \
    database:text query_id:int8 hash_switches:int8 cross_region_calls:int8";
    vec![
        table("cache", "answers:int8 bytes:int8 hits:int8 misses:int8", |s| vec![s.session.cache()]),
        table("cached_answers", "user_name:text query:text bytes:int8 made_at:timestamptz", |s| {
            s.session.cached_results()
        }),
        table("statements", STATEMENTS, |s| {
            s.session.statements().into_iter().map(|entry| statement_row(s, entry)).collect()
        }),
        async_table("waits", "node:int8 transaction_id:int8 blocked_by_node:int8 blocked_by:int8", |context| {
            let transaction_columns =
                |(node, id): NodeTransactionId| [node.map_or(Value::Null, |node| number(node.0.into())), number(id)];
            let row = move |(waiter, holder)| [transaction_columns(waiter), transaction_columns(holder)].concat();
            async move { context.cluster.views().waits().await.into_iter().map(row).collect() }.boxed()
        }),
    ]
}

fn statement_row(
    s: &Context<'_>,
    StatementTotals { id, database, user, normalized_text, totals, filter_columns }: StatementTotals,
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
        optional_float(totals.mean_ms()),
        Value::Float8(totals.max_ms),
        Value::TimestampTz(totals.last),
        optional_float(totals.p95_ms()),
        number(totals.fragments),
        number(totals.sites),
        optional_text(advice),
        database_name(s.catalog, database),
        id.map_or(Value::Null, Value::Int8),
        number(totals.hash_switches),
        number(totals.cross_region_calls),
    ]
}
