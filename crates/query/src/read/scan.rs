//! The physical scan of a table's fragments.
//!
//! Invariants: the partitions of a fragment together return each of its rows that is within the access path's ranges
//! and satisfies the predicate. Each returns its rows in index order, up to `limit`. Rows rejected by a dynamic filter
//! may be omitted, because the operator that built the filter would discard them anyway. All returned rows are counted
//! as shipped from the fragment's site.

mod conditions;
mod execute;
mod rule;

pub(super) use conditions::with_canonical_nan;
pub(super) use rule::ScanPushdown;

use super::access::AccessPath;
use super::predicate::Domains;
use arrow::array::RecordBatch;
use arrow::compute::SortOptions;
use arrow::datatypes::SchemaRef;
use atoll_model::{SiteId, SqlType, Table};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::exchange::ReplicaView;
use atoll_ports::site::{Branch, Condition, FragmentStatistics, KeyRange, Replica, ScanAdvisor};
use datafusion_common::stats::Precision;
use datafusion_common::{ColumnStatistics, Statistics};
use datafusion_physical_expr::expressions::Column;
use datafusion_physical_expr::{EquivalenceProperties, LexOrdering, PhysicalExpr, PhysicalSortExpr};
use datafusion_physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion_physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion_physical_plan::{DisplayAs, DisplayFormatType, Partitioning, PlanProperties};
use std::fmt;
use std::sync::{Arc, OnceLock};
use tokio::sync::OnceCell;

/// The number of values in segments that cost as much in a selective scan as one stored row.
const VALUES_PER_ROW: u64 = 2048;
/// The fixed cost of scanning segments, in stored rows.
const SEGMENT_SCAN_COST: u64 = 2048;
/// Segments do not change the access paths of scans over fewer rows.
const MIN_DISCOUNTED_ROWS: u64 = 1 << 15;

/// One fragment to scan.
#[derive(Clone, Debug)]
pub(crate) struct ScanPart {
    /// The fragment.
    pub(crate) fragment: FragmentRef,
    /// The site whose replica is read.
    pub(crate) site: SiteId,
    /// The fragment's size statistics.
    pub(crate) statistics: FragmentStatistics,
    /// Present if the replica has column segments in this process.
    pub(crate) advisor: Option<Arc<dyn ScanAdvisor>>,
}

/// The rows that one task reads. The partitions of a fragment are adjacent.
#[derive(Clone)]
struct Partition {
    /// The index of the [`ScanPart`].
    part: usize,
    /// The share of the access path's only range, if the fragment is divided.
    range: Option<KeyRange>,
}

/// The rows of a divided fragment that a lookup has found, or `None` if the fragment is scanned instead.
type SharedLookup = OnceCell<Option<Vec<RecordBatch>>>;

/// The handle through which a scan reads rows.
#[derive(Clone)]
pub(crate) enum ScanReader {
    /// A transaction, which chooses the replicas to read.
    Transaction(Arc<dyn Transaction>),
    /// A transaction's branch at one site, with the replica to read for each scan part.
    Branch(Arc<dyn Branch>, Arc<[Replica]>),
    /// The view of each scan part, in a task of a distributed plan.
    Views(Arc<[Arc<dyn ReplicaView>]>),
}

/// Scans fragments of one table.
#[derive(Clone)]
pub(crate) struct FragmentScanExec {
    reader: ScanReader,
    parts: Arc<[ScanPart]>,
    partitions: Arc<[Partition]>,
    columns: Vec<usize>,
    /// The column domains derived from the query's predicates.
    domains: Arc<Domains>,
    pub(super) access: AccessPath,
    limit: Option<usize>,
    batch_size: usize,
    /// The predicate that `conditions` evaluate, for EXPLAIN.
    pub(super) predicate: Option<Arc<dyn PhysicalExpr>>,
    conditions: Vec<Condition>,
    /// The dynamic filters.
    pub(super) filters: Vec<Arc<dyn PhysicalExpr>>,
    /// The conditions of `filters`, or `None` if they reject every row. The first partition to start converts them.
    dynamic_conditions: Arc<OnceCell<Option<Vec<Condition>>>>,
    /// One entry for each part, once the scan has dynamic filters.
    lookups: Arc<[SharedLookup]>,
    /// The access path chosen for dynamic filter lookups, once one has been used.
    pub(super) lookup_path: Arc<OnceLock<AccessPath>>,
    metrics: ExecutionPlanMetricsSet,
    properties: Arc<PlanProperties>,
}

impl fmt::Debug for FragmentScanExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FragmentScanExec").field("parts", &self.parts).finish_non_exhaustive()
    }
}

impl FragmentScanExec {
    /// Creates a scan. `parts` must not be empty.
    pub(crate) fn new(
        reader: ScanReader,
        parts: Arc<[ScanPart]>,
        columns: Vec<usize>,
        schema: SchemaRef,
        access: AccessPath,
        limit: Option<usize>,
        batch_size: usize,
    ) -> Self {
        let properties = properties(&parts[0].fragment.table, &columns, schema, &access, parts.len());
        FragmentScanExec {
            reader,
            partitions: (0..parts.len()).map(|part| Partition { part, range: None }).collect(),
            parts,
            columns,
            domains: Arc::default(),
            access,
            limit,
            batch_size,
            predicate: None,
            conditions: vec![],
            filters: vec![],
            dynamic_conditions: Arc::default(),
            lookups: Arc::new([]),
            lookup_path: Arc::default(),
            metrics: ExecutionPlanMetricsSet::new(),
            properties,
        }
    }

    /// Sets the column domains from the query's predicates, which help choose an access path for join lookups.
    pub(crate) fn with_domains(self, domains: Domains) -> Self {
        FragmentScanExec { domains: Arc::new(domains), ..self }
    }

    /// Returns the fragments to scan.
    pub(crate) fn parts(&self) -> &[ScanPart] {
        &self.parts
    }

    /// Returns the rows and bytes that a part has shipped so far.
    pub(crate) fn shipped(&self, part: usize) -> (usize, usize) {
        let metrics = self.metrics.clone_inner();
        let metric_total = |name: &str| {
            metrics
                .iter()
                .filter(|m| m.partition() == Some(part) && m.value().name() == name)
                .map(|m| m.value().as_usize())
                .sum()
        };
        (metric_total("shipped_rows"), metric_total("shipped_bytes"))
    }

    /// Returns the rows and bytes that all parts have shipped so far.
    pub(crate) fn total_shipped(&self) -> (usize, usize) {
        (0..self.parts.len()).map(|p| self.shipped(p)).fold((0, 0), |(a, b), (c, d)| (a + c, b + d))
    }

    /// Describes the index or key that the scan uses, for EXPLAIN.
    pub(crate) fn path(&self) -> Option<String> {
        self.path_of(&self.access)
    }

    fn path_of(&self, access: &AccessPath) -> Option<String> {
        let table = self.table();
        let bounded = access
            .ranges
            .iter()
            .any(|r| !matches!((&r.lower, &r.upper), (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded)));
        match access.index.and_then(|id| table.index(id)) {
            Some(index) => Some(format!("index {}", index.name)),
            None if bounded => Some(table.primary_key.as_ref().map_or("key".to_owned(), |k| format!("key {k}"))),
            None => None,
        }
    }

    pub(super) fn table(&self) -> &Table {
        &self.parts[0].fragment.table
    }

    /// Returns the cost of a full scan of one part, in sequentially read stored rows.
    fn scan_cost(&self, part: &ScanPart) -> u64 {
        let rows = part.statistics.rows;
        let is_large = rows.saturating_mul(self.parts.len() as u64) >= MIN_DISCOUNTED_ROWS;
        let Some(advisor) = part.advisor.as_ref().filter(|_| is_large) else { return rows };
        let covered = advisor.segment_rows().min(rows);
        rows.min(rows - covered + SEGMENT_SCAN_COST + covered * self.columns.len() as u64 / VALUES_PER_ROW)
    }

    fn refresh_properties(&mut self, schema: SchemaRef) {
        self.properties = properties(self.table(), &self.columns, schema, &self.access, self.partitions.len());
    }

    /// Returns a copy that has not run yet.
    fn unexecuted(&self) -> Self {
        let lookups = self.parts.iter().map(|_| SharedLookup::new()).collect();
        let metrics = ExecutionPlanMetricsSet::new();
        FragmentScanExec { dynamic_conditions: Arc::default(), lookups, metrics, ..self.clone() }
    }

    fn statistics(&self, partition: Option<usize>) -> Statistics {
        let (parts, shares) = match partition.map(|index| self.partitions[index].part) {
            Some(part) => (&self.parts[part..=part], self.partitions.iter().filter(|other| other.part == part).count()),
            None => (&self.parts[..], 1),
        };
        let sum =
            |f: fn(&FragmentStatistics) -> u64| parts.iter().map(|p| f(&p.statistics)).sum::<u64>() / shares as u64;
        let mut rows = sum(|s| s.rows) as usize;
        let bytes = sum(|s| s.bytes) as usize;
        let column_count = self.table().columns.len().max(1);
        // Scale by the fraction of columns that are read.
        let mut bytes = bytes * self.columns.len() / column_count;
        if self.access.equality_columns > 0 {
            // With an equality on a leading column, assume few rows for each value.
            let estimated_rows = self.access.ranges.len() * (rows / 100).max(1);
            bytes = bytes.checked_div(rows).unwrap_or(0) * estimated_rows.min(rows);
            rows = rows.min(estimated_rows);
        }
        if let Some(limit) = self.limit {
            rows = rows.min(limit * parts.len());
        }
        Statistics {
            num_rows: Precision::Inexact(rows),
            total_byte_size: Precision::Inexact(bytes),
            column_statistics: vec![ColumnStatistics::new_unknown(); self.columns.len()],
        }
    }
}

fn properties(
    table: &Table,
    columns: &[usize],
    schema: SchemaRef,
    access: &AccessPath,
    partitions: usize,
) -> Arc<PlanProperties> {
    let key_columns = match access.index.and_then(|id| table.index(id)) {
        Some(index) => &index.columns,
        None => &table.key,
    };
    // The ordering covers the leading key columns that are read and that Arrow sorts in the same order as the storage
    // engine. That excludes floats (-0 and NaN differ), arrays and exact types.
    let ordering = key_columns.iter().map_while(|id| {
        let position = table.position(*id)?;
        let column_index = columns.iter().position(|c| *c == position)?;
        let sorted = !matches!(
            table.columns[position].ty,
            SqlType::Float4 | SqlType::Float8 | SqlType::Array(_) | SqlType::Exact(_)
        );
        let options = SortOptions { descending: false, nulls_first: false };
        sorted.then(|| {
            PhysicalSortExpr::new(Arc::new(Column::new(schema.field(column_index).name(), column_index)), options)
        })
    });
    let mut equivalence = EquivalenceProperties::new(schema.clone());
    if let Some(ordering) = LexOrdering::new(ordering.collect::<Vec<_>>()) {
        equivalence.add_ordering(ordering);
    }
    Arc::new(PlanProperties::new(
        equivalence,
        Partitioning::UnknownPartitioning(partitions),
        EmissionType::Incremental,
        Boundedness::Bounded,
    ))
}

impl DisplayAs for FragmentScanExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = self.table();
        let fragments: Vec<&str> =
            self.parts.iter().filter_map(|p| Some(table.fragments.get(p.fragment.position)?.name.as_str())).collect();
        write!(f, "FragmentScan: {}", table.name)?;
        // A view may not know the name of its fragment.
        if !matches!(self.reader, ScanReader::Views(_)) {
            write!(f, " [{}]", fragments.join(", "))?;
        }
        if let Some(path) = self.path() {
            write!(f, " by {path}")?;
            if self.access.ranges.len() > 1 {
                write!(f, " ({} ranges)", self.access.ranges.len())?;
            }
        }
        let columns: Vec<&str> = self.columns.iter().map(|c| table.columns[*c].name.as_str()).collect();
        write!(f, ", columns=[{}]", columns.join(", "))?;
        if let Some(predicate) = &self.predicate {
            write!(f, ", filter={predicate}")?;
        }
        if self.partitions.len() > self.parts.len() {
            write!(f, ", partitions={}", self.partitions.len())?;
        }
        if let Some(limit) = self.limit {
            write!(f, ", limit={limit}")?;
        }
        if !self.filters.is_empty() {
            write!(f, ", semijoin=[{}]", super::filter_display::format_filters(&self.filters))?;
        }
        if let Some(path) = self.lookup_path.get().and_then(|access| self.path_of(access)) {
            write!(f, ", looked up by {path}")?;
        }
        Ok(())
    }
}
