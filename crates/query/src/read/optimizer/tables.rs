//! Estimates the rows of scans from the statistics of their tables.
//!
//! Invariant: missing statistics are replaced by assumptions, and never fail a query.

use super::estimate::{Estimate, Values};
use super::selectivity::{self, Sample};
use crate::read::access::AccessPath;
use crate::read::table::{AtollTable, table_of};
use crate::read::transport::input::StageInput;
use crate::read::{predicate, sites};
use atoll_model::{ColumnId, Fragmentation, Table};
use atoll_ports::cluster::Cluster;
use atoll_ports::work::join_all;
use datafusion::catalog::MemTable;
use datafusion::datasource::DefaultTableSource;
use datafusion::logical_expr::{Expr, LogicalPlan, TableScan};
use std::collections::HashMap;

/// The assumed size of a table that seems empty. It may be remote, or hold uncommitted rows.
const ASSUMED_TABLE_ROWS: f64 = 1000.0;
/// The assumed result size of a function in FROM that is too large to compute during planning.
const ASSUMED_STREAM_ROWS: f64 = 100_000.0;
/// The assumed number of distinct values in a column without statistics, as in PostgreSQL.
const ASSUMED_DISTINCT: f64 = 200.0;
/// The cost of testing one stored row, and of returning one value.
const SCAN_COST: f64 = 0.5;
const DECODE_COST: f64 = 1.5;

/// Whether a statement's conditions may be evaluated on sampled rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SampleUse {
    Allowed,
    /// Policies or a security barrier hide rows, which an estimate or the choice of a plan could reveal.
    Forbidden,
}

/// The source of statistics for one plan.
#[derive(Clone, Copy)]
pub(in crate::read) struct Tables<'a> {
    pub(super) cluster: Option<&'a dyn Cluster>,
    sample_use: SampleUse,
    /// True if joins can run on the nodes that store the tables.
    pub(in crate::read) are_distributable: bool,
}

impl<'a> Tables<'a> {
    /// Uses only the sizes and keys of replicas, for a query from another node.
    pub(in crate::read) fn without_statistics() -> Self {
        Tables { cluster: None, sample_use: SampleUse::Forbidden, are_distributable: false }
    }

    /// Refreshes the statistics of a plan's tables, if at least `min_scans` of its scans are not lookups by unique key.
    pub(in crate::read) async fn load(
        cluster: &'a dyn Cluster,
        plan: &LogicalPlan,
        sample_use: SampleUse,
        min_scans: usize,
    ) -> Self {
        let mut tables = HashMap::new();
        let mut scans = 0;
        let mut pending = vec![plan];
        while let Some(node) = pending.pop() {
            pending.extend(node.inputs());
            if let LogicalPlan::TableScan(scan) = node {
                let table = table_of(scan).map(|stored| &stored.table);
                if !table.is_some_and(|table| access_path(table, scan).unique) {
                    tables.extend(table.map(|table| (table.id, table)));
                    scans += 1;
                }
            }
        }
        if scans >= min_scans {
            let sites = cluster.sites();
            let loads: Vec<_> = tables.into_values().map(|table| sites.load_statistics(table)).collect();
            join_all(loads).await;
        }
        Tables { cluster: Some(cluster), sample_use, are_distributable: false }
    }

    /// Estimates the rows of a scan that satisfy the conditions.
    pub(super) fn scan(self, scan: &TableScan, conditions: &[&Expr]) -> Estimate {
        if let Some((stored, cluster)) = table_of(scan).zip(self.cluster) {
            return self.stored(cluster, stored, scan, conditions);
        }
        match sites::received_table(scan) {
            Some((table, rows)) => filtered(table, scan, whole_table(table, scan, rows, &[]), conditions, None),
            None => {
                let rows = computed_rows(scan).map_or(ASSUMED_STREAM_ROWS, |rows| rows as f64);
                selectivity::filter(Estimate::of_rows(rows), conditions, None)
            }
        }
    }

    /// Estimates the rows within the key ranges of a scan.
    pub(in crate::read) fn read_rows(self, scan: &TableScan) -> f64 {
        let mut conditions: Vec<&Expr> = Vec::new();
        if let Some(AtollTable { table, .. }) = table_of(scan) {
            let keys = access_path(table, scan).bounded_columns(table);
            let is_key = |name: &str| table.position_of(name).is_some_and(|at| keys.contains(&table.columns[at].id));
            let reads_keys = |filter: &&Expr| filter.column_refs().iter().all(|column| is_key(&column.name));
            conditions.extend(scan.filters.iter().filter(reads_keys));
        }
        self.scan(scan, &conditions).rows
    }

    fn stored(self, cluster: &dyn Cluster, stored: &AtollTable, scan: &TableScan, conditions: &[&Expr]) -> Estimate {
        let table = &stored.table;
        let rows_of = |position: usize| cluster.sites().statistics(table, table.fragments[position].id).rows;
        let statistics = cluster.sites().table_statistics(table);
        let statistics = statistics.as_deref().filter(|own| own.rows > 0 && own.distinct.len() == table.columns.len());
        let whole = match statistics {
            Some(statistics) => whole_table(table, scan, statistics.rows, &statistics.distinct),
            None => whole_table(table, scan, (0..table.fragments.len()).map(rows_of).sum(), &[]),
        };
        let sampled = statistics.filter(|own| self.sample_use == SampleUse::Allowed && !own.sample.is_empty());
        let estimate = filtered(table, scan, whole, conditions, sampled.map(|statistics| Sample { table, statistics }));

        let read = stored.bound.as_ref().map(|binding| &binding.fragments).or(stored.fragments.as_ref());
        let Some(read) = read else { return estimate };
        // The selectivity already accounts for the fragments that the conditions exclude.
        let size = |fragments: &[usize]| fragments.iter().map(|position| rows_of(*position) + 1).sum::<u64>() as f64;
        let share = (size(read) / size(&predicate::reduce(table, &scan.filters))).min(1.0);
        let rows = estimate.rows * share;
        let mut estimate = estimate.resize(rows);
        for (column, values) in &mut estimate.columns {
            if table.position_of(&column.name).is_some_and(|at| is_fragmented_by(table, table.columns[at].id)) {
                values.narrow(share);
            }
        }
        estimate
    }
}

fn access_path(table: &Table, scan: &TableScan) -> AccessPath {
    AccessPath::choose(table, &predicate::domains(table, &scan.filters), u64::MAX)
}

/// Describes all rows of a table. `distinct` has an entry for each column, or none.
fn whole_table(table: &Table, scan: &TableScan, rows: u64, distinct: &[u64]) -> Estimate {
    let rows = if rows == 0 { ASSUMED_TABLE_ROWS } else { rows as f64 };
    let columns = scan.projected_schema.columns().into_iter().filter_map(|column| {
        let position = table.position_of(&column.name)?;
        let key = [table.columns[position].id];
        let is_unique = table.key == key || table.indexes.iter().any(|index| index.unique && index.columns == key);
        let known = if is_unique { Some(rows) } else { distinct.get(position).map(|count| (*count).max(1) as f64) };
        // With the largest possible domain, a join treats the column as a foreign key of the smaller table.
        let distinct = known.unwrap_or(ASSUMED_DISTINCT).min(rows);
        let domain = known.unwrap_or(rows);
        Some((column, Values { distinct, domain, source_rows: rows, is_filterable: true }))
    });
    Estimate { rows, work: 0.0, columns: columns.collect() }
}

fn filtered(
    table: &Table,
    scan: &TableScan,
    all: Estimate,
    conditions: &[&Expr],
    sample: Option<Sample<'_>>,
) -> Estimate {
    let access = access_path(table, scan);
    let table_rows = all.rows;
    let estimate = selectivity::filter(all, conditions, sample);
    let limit = if access.unique { Some(access.ranges.len()) } else { scan.fetch };
    let rows = limit.map_or(estimate.rows, |limit| estimate.rows.min(limit as f64));
    let tested = if access.is_bounded() { rows } else { table_rows };
    let work = tested * SCAN_COST + rows * estimate.columns.len() as f64 * DECODE_COST;
    Estimate { work, ..estimate.resize(rows) }
}

fn is_fragmented_by(table: &Table, id: ColumnId) -> bool {
    match &table.fragmentation {
        Fragmentation::Hash(columns) | Fragmentation::Range(columns) => *columns == [id],
        Fragmentation::List(column) | Fragmentation::Derived { column, .. } => *column == id,
        _ => false,
    }
}

/// Returns the size of a relation that was computed during planning, or that another stage computes.
fn computed_rows(scan: &TableScan) -> Option<usize> {
    if let Some(input) = StageInput::of(scan) {
        return usize::try_from(input.rows).ok();
    }
    let provider = &scan.source.downcast_ref::<DefaultTableSource>()?.table_provider;
    let batches = provider.downcast_ref::<MemTable>()?.batches.first()?.try_read().ok()?;
    Some(batches.iter().map(|batch| batch.num_rows()).sum())
}
