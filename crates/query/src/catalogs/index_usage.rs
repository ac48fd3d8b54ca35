//! Views of the scans of each index, summed over all nodes.
//!
//! Invariant: a count is NULL unless every node has contributed to it, so an index never looks unused by mistake.

use super::table::{Context, Declaration, async_table, b, o, optional_text, t, time};
use crate::rows::number;
use crate::system::counters::{index_subject, total};
use crate::system::members::TableEntry;
use atoll_model::{Index, Row, Table, Value};
use atoll_ports::counters::{CounterReport, Event, Subject};
use atoll_ports::monitor::NodeReports;
use futures::FutureExt as _;

/// The position of `idx_scan` in `pg_stat_user_indexes`.
const FIRST_COUNTER_COLUMN: usize = 5;

/// Returns the views in the schema `atoll`.
pub(super) fn atoll_views() -> Vec<Declaration> {
    let columns = "table_name:text name:text scans:int8 since:timestamptz is_unused:bool problem:text";
    vec![async_table("index_usage", columns, |cx| usage_rows(cx).boxed())]
}

/// Returns `pg_stat_user_indexes`.
pub(super) fn index_statistics() -> Declaration {
    let columns = "relid:oid indexrelid:oid schemaname:name relname:name indexrelname:name idx_scan:int8 \
        idx_tup_read:int8 idx_tup_fetch:int8";
    async_table("pg_stat_user_indexes", columns, |cx| statistics_rows(cx).boxed())
}

/// The sum of the nodes' counts for an index.
#[derive(Default)]
struct Total {
    /// Only a lower bound if there is a problem.
    scans: u64,
    /// The latest time at which a node began to count.
    since: Option<i64>,
    problem: Option<String>,
}

impl Total {
    fn of(reports: &NodeReports<CounterReport>, table: &Table, index: &Index) -> Total {
        let mut total = Total::default();
        for (node, report) in reports {
            match report.as_ref().map(|usage| usage.get(&Subject::Index(table.id, Some(index.id)))) {
                Ok(Some(entry)) => {
                    total.scans += entry.counts.get(Event::Scan);
                    total.since = total.since.max(entry.since);
                }
                Ok(None) => total.problem = Some("not counted: external, temporary or unfinished".to_owned()),
                Err(reason) => {
                    let node = node.map(|node| format!("node {}: ", node.0)).unwrap_or_default();
                    total.problem = Some(node + reason.name());
                }
            }
        }
        total
    }

    fn exact_scans(&self) -> Value {
        if self.problem.is_none() { number(self.scans) } else { Value::Null }
    }
}

async fn usage_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let (reports, mut rows) = (monitor.counters().await, Vec::new());
    for table in cx.catalog.tables().values() {
        for index in table.declared_indexes() {
            let total = Total::of(&reports, table, index);
            let is_needed = total.scans > 0 || index.constraint || index.declared().unique;
            rows.push(vec![
                t(cx.catalog.display_name(&table.name)),
                t(&index.name),
                total.exact_scans(),
                time(total.since.filter(|_| total.problem.is_none())),
                if is_needed || total.problem.is_none() { b(!is_needed) } else { Value::Null },
                optional_text(total.problem),
            ]);
        }
    }
    rows
}

async fn statistics_rows(cx: Context<'_>) -> Vec<Row> {
    let (monitor, mut rows) = (cx.cluster.monitor(), Vec::new());
    let reads_counters = cx.read.iter().any(|column| *column >= FIRST_COUNTER_COLUMN);
    let reports = if reads_counters { monitor.counters().await } else { NodeReports::new() };
    for entry in cx.reader.entries().flat_map(TableEntry::indexes) {
        let table = entry.owner.table;
        let sum = index_subject(&entry).and_then(|subject| total(&reports, subject));
        let count = |event: Event| sum.map_or(Value::Null, |sum| number(sum.counts.get(event)));
        rows.push(vec![
            o(entry.owner.oid()),
            o(entry.oid),
            t(cx.schema(&table.name)),
            t(entry.owner.name().as_str()),
            t(&entry.name),
            count(Event::Scan),
            count(Event::Read),
            count(Event::Fetch),
        ]);
    }
    rows
}
