//! The sizes of tables in `/metrics`.
//!
//! Invariant: the series are rendered for each request and never registered with the metrics recorder, so a dropped
//! table leaves no series behind.

use super::groups::{Metric, label, write_series};
use super::process::TableMetrics;

const METRICS: [Metric<TableMetrics>; 5] = [
    ("atoll_table_rows", "Estimated number of rows in a table, counting each fragment once", |table| {
        Some(table.rows as f64)
    }),
    ("atoll_table_bytes", "Estimated size of a table in bytes, counting each fragment once", |table| {
        Some(table.bytes as f64)
    }),
    ("atoll_table_fragments", "Fragments of a table", |table| Some(table.fragments as f64)),
    ("atoll_table_lost_fragments", "Fragments without an up-to-date replica", |t| Some(t.lost_fragments as f64)),
    ("atoll_table_under_replicated_fragments", "Fragments with too few available replicas", |table| {
        Some(table.under_replicated_fragments as f64)
    }),
];

/// Appends the series in Prometheus' text format.
pub(super) fn write_metrics(tables: &[TableMetrics], out: &mut String) {
    let labelled: Vec<_> = tables.iter().map(|table| (label("table", &table.name), table)).collect();
    write_series(&METRICS, &labelled, out);
}
