//! Views of the indexes that queries cannot fully use, and of the scans of each index, summed over all nodes.
//!
//! Invariant: a count is NULL unless every node has contributed to it, so an index never looks unused by mistake.

use super::table::{Context, Declaration, async_table, b, o, optional_text, t, table, time};
use crate::access::OutdatedIndex;
use crate::rows::number;
use crate::system::counters::{index_subject, total};
use crate::system::members::TableEntry;
use atoll_model::{Row, Value};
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

/// Returns `atoll.outdated_indexes`.
pub(super) fn outdated_indexes() -> Declaration {
    table("outdated_indexes", "table_name:text name:text reason:text is_upgradable:bool", |cx| {
        let row = |index: OutdatedIndex| {
            let table_name = cx.catalog.display_name(&cx.catalog.tables().get(&index.table)?.name);
            Some(vec![t(table_name), t(index.name), t(index.reason), b(index.is_upgradable)])
        };
        cx.session.outdated_indexes().into_iter().filter_map(row).collect()
    })
}

/// Returns `pg_stat_user_indexes`.
pub(super) fn index_statistics() -> Declaration {
    let columns = "relid:oid indexrelid:oid schemaname:name relname:name indexrelname:name idx_scan:int8 \
        idx_tup_read:int8 idx_tup_fetch:int8";
    async_table("pg_stat_user_indexes", columns, |cx| statistics_rows(cx).boxed())
}

/// Returns the reason why an index has no total.
fn problem(reports: &NodeReports<CounterReport>) -> String {
    match reports.iter().find_map(|(node, report)| Some((node, report.as_ref().err()?))) {
        Some((node, reason)) => node.map(|node| format!("node {}: ", node.0)).unwrap_or_default() + reason.name(),
        None => "not counted: external, temporary or unfinished".to_owned(),
    }
}

async fn usage_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let reports = monitor.counters().await;
    let mut rows = Vec::new();
    for table in cx.catalog.tables().values() {
        for index in table.declared_indexes() {
            let subject = Subject::Index(table.id, Some(index.id));
            let sum = total(&reports, subject);
            let mut entries = reports.values().flatten().filter_map(|report| report.get(&subject));
            let is_scanned = entries.any(|entry| entry.counts.get(Event::Scan) > 0);
            let is_needed = is_scanned || index.constraint || index.declared().unique;
            rows.push(vec![
                t(cx.catalog.display_name(&table.name)),
                t(&index.name),
                sum.map_or(Value::Null, |sum| number(sum.counts.get(Event::Scan))),
                time(sum.and_then(|sum| sum.since)),
                if is_needed || sum.is_some() { b(!is_needed) } else { Value::Null },
                optional_text(sum.is_none().then(|| problem(&reports))),
            ]);
        }
    }
    rows
}

async fn statistics_rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let mut rows = Vec::new();
    let reads_counters = cx.read.iter().any(|column| *column >= FIRST_COUNTER_COLUMN);
    let reports = if reads_counters { monitor.counters().await } else { NodeReports::new() };
    for entry in cx.entries().flat_map(TableEntry::indexes) {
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
