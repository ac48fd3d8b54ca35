//! Views of the nodes' resource usage and recent activity.
//!
//! Invariant: a node that does not respond has no rows, and a value that was not measured is NULL.

use super::table::{Context, Declaration, async_table, b, optional_float, optional_node, t, table, time};
use crate::rows::number;
use atoll_model::{NodeId, Row, Value};
use atoll_ports::monitor::{HistoryPeriod, Resources};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        async_table(
            "node_resources",
            "node:int8 version:text started:timestamptz cpus:int8 cpu_percent:float8 memory_bytes:int8 \
             memory_total_bytes:int8 data_bytes:int8 disk_free_bytes:int8 disk_total_bytes:int8 refuses_writes:bool",
            |Context { cluster, .. }| {
                async move { cluster.monitor().resources().await.into_iter().map(resources_row).collect() }.boxed()
            },
        ),
        table(
            "history",
            "began:timestamptz seconds:float8 statements:int8 failed:int8 rows:int8 mean_ms:float8 p95_ms:float8 \
             lag_seconds:float8",
            |cx| cx.session.history().iter().map(period_row).collect(),
        ),
        async_table(
            "cluster_history",
            "node:int8 began:timestamptz seconds:float8 statements:int8 failed:int8 rows:int8 mean_ms:float8 \
             p95_ms:float8 lag_seconds:float8 cpu_percent:float8 memory_bytes:int8",
            |Context { cluster, .. }| {
                async move { cluster.monitor().history().await.into_iter().flat_map(history_rows).collect() }.boxed()
            },
        ),
    ]
}

fn optional_number(value: Option<u64>) -> Value {
    value.map_or(Value::Null, number)
}

fn resources_row((node, resources): (Option<NodeId>, Resources)) -> Row {
    vec![
        optional_node(node),
        t(resources.version),
        time(resources.started_at),
        optional_number(resources.cpus),
        optional_float(resources.cpu_percent),
        optional_number(resources.memory_bytes),
        optional_number(resources.memory_total_bytes),
        optional_number(resources.data_bytes),
        optional_number(resources.disk_free_bytes),
        optional_number(resources.disk_total_bytes),
        b(resources.refuses_writes),
    ]
}

fn period_row(period: &HistoryPeriod) -> Row {
    vec![
        Value::TimestampTz(period.started_at),
        Value::Float8(period.seconds),
        number(period.statements),
        number(period.failed),
        number(period.rows),
        optional_float((period.statements > 0).then(|| period.total_ms / period.statements as f64)),
        optional_float(period.p95_ms),
        optional_float(period.lag_seconds),
    ]
}

fn history_rows((node, periods): (Option<NodeId>, Vec<HistoryPeriod>)) -> Vec<Row> {
    let row = |period: &HistoryPeriod| {
        let usage = [optional_float(period.cpu_percent), optional_number(period.memory_bytes)];
        [optional_node(node)].into_iter().chain(period_row(period)).chain(usage).collect::<Row>()
    };
    periods.iter().map(row).collect()
}
