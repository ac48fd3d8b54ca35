//! Presents the sample of a stored table to the planner, in the types of the `sql` crate.

use crate::datums;
use atoll_model::{Row, Table, Value};
use atoll_ports::statistics::TableStatistics;
use atoll_sql::planner::{ColumnSummary, SampledRows, TableSample};
use atoll_sql::types::{Datum, Type};
use std::cmp::Ordering;
use std::sync::Arc;

/// The number of rows from which the widths of the columns are computed.
const MEASURED_ROWS: usize = 256;

/// Returns the planner's form of a table's sample. All statements share it.
pub(crate) fn planner_sample(table: &Arc<Table>, statistics: &TableStatistics) -> Option<Arc<TableSample>> {
    if statistics.sample.is_empty() || statistics.distinct.len() != table.columns.len() {
        return None;
    }
    let shared = statistics.derived.get_or_init(|| Arc::new(describe(table, statistics)));
    shared.clone().downcast().ok()
}

fn describe(table: &Arc<Table>, statistics: &TableStatistics) -> TableSample {
    let visible = datums::visible_positions(table);
    let measured = &statistics.sample[..statistics.sample.len().min(MEASURED_ROWS)];
    let summary = |position: &usize| {
        let bytes: usize = measured.iter().filter_map(|row| row.get(*position)).map(width).sum();
        let distinct = Some(statistics.distinct[*position] as f64);
        ColumnSummary { distinct, width: bytes as f64 / measured.len() as f64 }
    };
    let columns = visible.iter().map(summary).collect();
    let rows = StoredSample { table: table.clone(), visible, rows: statistics.sample.clone() };
    TableSample::new(Box::new(rows), statistics.described_rows as f64, columns)
}

fn width(value: &Value) -> usize {
    match value {
        Value::Null => 0,
        Value::Bool(_) => 1,
        Value::Int2(_) => 2,
        Value::Int4(_) | Value::Float4(_) | Value::Date(_) => 4,
        Value::Text(text) => text.len() + 1,
        Value::Bytea(bytes) => bytes.len() + 1,
        Value::Exact(exact) => exact.text().len() + 1,
        Value::Array(elements) => elements.iter().map(width).sum(),
        _ => 8,
    }
}

struct StoredSample {
    table: Arc<Table>,
    /// The position in a row of each column that statements can name.
    visible: Vec<usize>,
    rows: Arc<[Row]>,
}

impl SampledRows for StoredSample {
    fn count(&self) -> usize {
        self.rows.len()
    }

    fn column(&self, index: usize, ty: &Type, rows: usize) -> Option<Vec<Datum>> {
        let position = *self.visible.get(index)?;
        let column = &self.table.columns[position];
        let values = self.rows.iter().take(rows).map(|row| row.get(position).cloned());
        values.map(|value| datums::from_column(value?, column, ty).ok()).collect()
    }

    fn key_ranks(&self) -> Vec<usize> {
        let mut key = self.table.key_positions();
        // Values of these kinds need not be comparable.
        let is_ordered = |value: &Value| !matches!(value, Value::Null | Value::Array(_) | Value::Exact(_));
        key.retain(|position| self.rows.iter().all(|row| row.get(*position).is_some_and(is_ordered)));
        let mut sorted: Vec<usize> = (0..self.rows.len()).collect();
        sorted.sort_by(|a, b| {
            let mut orders = key.iter().filter_map(|at| self.rows[*a][*at].compare(&self.rows[*b][*at]));
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
        let mut ranks = vec![0; sorted.len()];
        for (rank, row) in sorted.into_iter().enumerate() {
            ranks[row] = rank;
        }
        ranks
    }
}
