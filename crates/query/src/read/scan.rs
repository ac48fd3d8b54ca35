//! The physical scan of a table's fragments, with one partition per fragment.
//!
//! Invariants: a partition returns the rows of one fragment that are within the access path's ranges, in index order
//! (or reverse order), up to `limit`. Rows rejected by a dynamic filter are omitted, which is safe because the operator
//! that built the filter would discard them anyway. All returned rows are counted as shipped from the fragment's site.

use super::access::AccessPath;
use super::error::external;
use super::lookup;
use super::predicate::Domains;
use atoll_model::{IndexId, SiteId, SqlType};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, FragmentStatistics, KeyRange, Replica, ScanRequest};
use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions};
use datafusion::arrow::compute::{SortOptions, filter_record_batch};
use datafusion::arrow::datatypes::{Float32Type, Float64Type, SchemaRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{ColumnStatistics, DataFusionError, Result, Statistics};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{EquivalenceProperties, LexOrdering, PhysicalExpr, PhysicalSortExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::filter_pushdown::{
    ChildPushdownResult, FilterPushdownPhase, FilterPushdownPropagation, PushedDown,
};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, StatisticsArgs,
};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use std::fmt;
use std::sync::{Arc, OnceLock};

/// One fragment to scan.
#[derive(Clone, Debug)]
pub(crate) struct ScanPart {
    /// The fragment.
    pub(crate) fragment: FragmentRef,
    /// The site whose replica is read.
    pub(crate) site: SiteId,
    /// The fragment's size statistics.
    pub(crate) statistics: FragmentStatistics,
}

/// The handle through which a scan reads rows.
#[derive(Clone)]
pub(crate) enum ScanReader {
    /// A transaction, which chooses the replicas to read.
    Transaction(Arc<dyn Transaction>),
    /// A transaction's branch at one site, with the replica to read for each scan part.
    Branch(Arc<dyn Branch>, Arc<[Replica]>),
}

impl ScanReader {
    fn scan(&self, partition: usize, part: &ScanPart, request: ScanRequest) -> atoll_model::Result<BatchStream> {
        match self {
            ScanReader::Transaction(txn) => txn.scan(&part.fragment, request).map(|(_, batches)| batches),
            ScanReader::Branch(branch, replicas) => branch.scan(&replicas[partition], request),
        }
    }
}

/// Scans fragments of one table.
#[derive(Clone)]
pub(crate) struct FragmentScanExec {
    reader: ScanReader,
    parts: Arc<[ScanPart]>,
    columns: Vec<usize>,
    /// An upper bound on the number of distinct values in each column, where known. Empty if none is known.
    distinct: Arc<[Option<u64>]>,
    /// The column domains derived from the query's predicates.
    domains: Arc<Domains>,
    access: AccessPath,
    reverse: bool,
    limit: Option<usize>,
    batch_size: usize,
    filters: Vec<Arc<dyn PhysicalExpr>>,
    /// The access path chosen for dynamic filter lookups, once one has been used.
    lookup_path: Arc<OnceLock<AccessPath>>,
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
        let properties = properties(&parts, &columns, schema, &access, false);
        FragmentScanExec {
            reader,
            parts,
            columns,
            distinct: Arc::new([]),
            domains: Arc::default(),
            access,
            reverse: false,
            limit,
            batch_size,
            filters: vec![],
            lookup_path: Arc::default(),
            metrics: ExecutionPlanMetricsSet::new(),
            properties,
        }
    }

    /// Sets the upper bound on the number of distinct values in each column.
    pub(crate) fn with_distinct(self, distinct: Arc<[Option<u64>]>) -> Self {
        FragmentScanExec { distinct, ..self }
    }

    /// Sets the column domains from the query's predicates, which help choose an access path for join lookups.
    pub(crate) fn with_domains(self, domains: Domains) -> Self {
        FragmentScanExec { domains: Arc::new(domains), ..self }
    }

    /// Returns the fragments to scan.
    pub(crate) fn parts(&self) -> &[ScanPart] {
        &self.parts
    }

    /// Returns the rows and bytes that a partition has shipped so far.
    pub(crate) fn shipped(&self, partition: usize) -> (usize, usize) {
        let metrics = self.metrics.clone_inner();
        let metric_total = |name: &str| {
            metrics
                .iter()
                .filter(|m| m.partition() == Some(partition) && m.value().name() == name)
                .map(|m| m.value().as_usize())
                .sum()
        };
        (metric_total("shipped_rows"), metric_total("shipped_bytes"))
    }

    /// Returns the rows and bytes that all partitions have shipped so far.
    pub(crate) fn total_shipped(&self) -> (usize, usize) {
        (0..self.parts.len()).map(|p| self.shipped(p)).fold((0, 0), |(a, b), (c, d)| (a + c, b + d))
    }

    /// Describes the index or key that the scan uses, for EXPLAIN.
    pub(crate) fn path(&self) -> Option<String> {
        self.path_of(&self.access)
    }

    fn path_of(&self, access: &AccessPath) -> Option<String> {
        let table = &self.parts[0].fragment.table;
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

    fn request(&self, index: Option<IndexId>, range: KeyRange, limit: Option<usize>) -> ScanRequest {
        let (columns, reverse) = (self.columns.clone(), self.reverse);
        let batch_size = limit.map_or(self.batch_size, |l| l.clamp(1, self.batch_size));
        ScanRequest { columns, index, range, reverse, limit, batch_size }
    }

    /// Scans a partition using the planned access path.
    fn scan_planned(&self, partition: usize) -> Result<BoxStream<'static, Result<RecordBatch>>> {
        let part = &self.parts[partition];
        let forward = self.access.ranges.iter();
        let ranges: Vec<_> = if self.reverse { forward.rev().collect() } else { forward.collect() };
        let scan = |range: &KeyRange| {
            self.reader.scan(partition, part, self.request(self.access.index, range.clone(), self.limit))
        };
        let mut streams = ranges.into_iter().map(scan).collect::<Result<Vec<_>, _>>().map_err(external)?;
        let batches = if streams.len() == 1 { streams.remove(0) } else { stream::iter(streams).flatten().boxed() };
        Ok(batches.map_err(external).boxed())
    }

    /// Looks up the rows that the dynamic filters select if there are few. Otherwise uses the planned access path.
    async fn scan_with_lookup(&self, partition: usize) -> Result<BoxStream<'static, Result<RecordBatch>>> {
        let part = &self.parts[partition];
        let (table, rows) = (&part.fragment.table, part.statistics.rows);
        let access = lookup::choose_access_path(table, &self.columns, &self.domains, &self.access, &self.filters, rows);
        let Some(access) = access else { return self.scan_planned(partition) };
        let scan =
            |range| self.reader.scan(partition, part, self.request(access.index, range, Some(lookup::TOO_MANY_ROWS)));
        let batches = lookup::fetch(access.ranges.clone(), scan, rows, self.properties.output_ordering()).await?;
        let Some(batches) = batches else { return self.scan_planned(partition) };
        self.lookup_path.get_or_init(|| access);
        Ok(stream::iter(batches.into_iter().map(Ok)).boxed())
    }

    fn statistics(&self, partition: Option<usize>) -> Statistics {
        let parts = match partition {
            Some(index) => &self.parts[index..=index],
            None => &self.parts,
        };
        let sum = |f: fn(&FragmentStatistics) -> u64| parts.iter().map(|p| f(&p.statistics)).sum::<u64>();
        let (mut rows, bytes) = (sum(|s| s.rows) as usize, sum(|s| s.bytes) as usize);
        let column_count = self.parts[0].fragment.table.columns.len().max(1);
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
            column_statistics: (0..self.columns.len())
                .map(|index| column_statistics(self.distinct.get(index).copied().flatten()))
                .collect(),
        }
    }
}

fn column_statistics(distinct: Option<u64>) -> ColumnStatistics {
    let unknown = ColumnStatistics::new_unknown();
    match distinct {
        Some(count) => unknown.with_distinct_count(Precision::Inexact(usize::try_from(count).unwrap_or(usize::MAX))),
        None => unknown,
    }
}

fn properties(
    parts: &[ScanPart],
    columns: &[usize],
    schema: SchemaRef,
    access: &AccessPath,
    reverse: bool,
) -> Arc<PlanProperties> {
    let table = &parts[0].fragment.table;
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
        let options = SortOptions { descending: reverse, nulls_first: reverse };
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
        Partitioning::UnknownPartitioning(parts.len()),
        EmissionType::Incremental,
        Boundedness::Bounded,
    ))
}

impl DisplayAs for FragmentScanExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = &self.parts[0].fragment.table;
        let fragments: Vec<&str> =
            self.parts.iter().filter_map(|p| Some(table.fragments.get(p.fragment.position)?.name.as_str())).collect();
        write!(f, "FragmentScan: {} [{}]", table.name, fragments.join(", "))?;
        if let Some(path) = self.path() {
            write!(f, " by {path}")?;
            if self.access.ranges.len() > 1 {
                write!(f, " ({} ranges)", self.access.ranges.len())?;
            }
        }
        if self.reverse {
            write!(f, " backwards")?;
        }
        let columns: Vec<&str> = self.columns.iter().map(|c| table.columns[*c].name.as_str()).collect();
        write!(f, ", columns=[{}]", columns.join(", "))?;
        if let Some(limit) = self.limit {
            write!(f, ", limit={limit}")?;
        }
        if !self.filters.is_empty() {
            write!(f, ", semijoin=[{}]", super::sites::format_filters(&self.filters))?;
        }
        if let Some(path) = self.lookup_path.get().and_then(|access| self.path_of(access)) {
            write!(f, ", looked up by {path}")?;
        }
        Ok(())
    }
}

impl ExecutionPlan for FragmentScanExec {
    fn name(&self) -> &'static str {
        "FragmentScan"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![]
    }

    fn with_new_children(self: Arc<Self>, _: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        datafusion::physical_plan::execution_plan::apply_expression_roots(&self.filters, f)
    }

    fn execute(&self, partition: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let rows = MetricBuilder::new(&self.metrics).counter("shipped_rows", partition);
        let bytes = MetricBuilder::new(&self.metrics).counter("shipped_bytes", partition);
        let schema = self.schema();
        let batches = if self.filters.is_empty() {
            self.scan_planned(partition)?
        } else {
            // Start the scan on the first poll, when the join has already read its build side.
            let scan = self.clone();
            stream::once(async move { scan.scan_with_lookup(partition).await }).try_flatten().boxed()
        };
        let (filters, out_schema) = (self.filters.clone(), schema.clone());
        let mut remaining = self.limit.unwrap_or(usize::MAX);
        let stream = batches
            .and_then(move |batch| {
                let result = apply_filters(&batch, &out_schema, &filters).map(|mut batch| {
                    if batch.num_rows() > remaining {
                        batch = batch.slice(0, remaining);
                    }
                    remaining -= batch.num_rows();
                    rows.add(batch.num_rows());
                    bytes.add(batch.get_array_memory_size());
                    batch
                });
                futures::future::ready(result)
            })
            .try_filter(|batch| futures::future::ready(batch.num_rows() > 0));
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, stream)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(&self, _: &[Arc<Statistics>], args: &StatisticsArgs) -> Result<Arc<Statistics>> {
        Ok(Arc::new(self.statistics(args.partition())))
    }

    fn supports_limit_pushdown(&self) -> bool {
        false
    }

    fn with_fetch(&self, limit: Option<usize>) -> Option<Arc<dyn ExecutionPlan>> {
        // A dynamic filter could discard rows that already counted toward the limit.
        if !self.filters.is_empty() {
            return None;
        }
        Some(Arc::new(FragmentScanExec { limit, metrics: ExecutionPlanMetricsSet::new(), ..self.clone() }))
    }

    fn fetch(&self) -> Option<usize> {
        self.limit
    }

    fn handle_child_pushdown_result(
        &self,
        phase: FilterPushdownPhase,
        pushed: ChildPushdownResult,
        _: &ConfigOptions,
    ) -> Result<FilterPushdownPropagation<Arc<dyn ExecutionPlan>>> {
        let count = pushed.parent_filters.len();
        // Static predicates stay above the scan, because they were already used for reduction and key ranges. Dynamic
        // filters are applied here, before rows are shipped. A scan with a limit rejects them, because they would
        // change which rows count toward the limit.
        if !matches!(phase, FilterPushdownPhase::Post) || self.limit.is_some() {
            return Ok(FilterPushdownPropagation::with_parent_pushdown_result(vec![PushedDown::No; count]));
        }
        let mut filters = self.filters.clone();
        filters.extend(pushed.parent_filters.into_iter().map(|f| f.filter));
        let node = FragmentScanExec { filters, metrics: ExecutionPlanMetricsSet::new(), ..self.clone() };
        Ok(FilterPushdownPropagation::with_parent_pushdown_result(vec![PushedDown::Yes; count])
            .with_updated_node(Arc::new(node)))
    }
}

/// Gives every NaN of a column the same bits. Arrow compares them by their bits, and sorts a negative one first.
pub(super) fn with_canonical_nan(column: &ArrayRef) -> ArrayRef {
    if let Some(floats) = column.as_primitive_opt::<Float64Type>()
        && floats.values().iter().any(|value| value.is_nan())
    {
        return Arc::new(floats.unary::<_, Float64Type>(|value| if value.is_nan() { f64::NAN } else { value }));
    }
    if let Some(floats) = column.as_primitive_opt::<Float32Type>()
        && floats.values().iter().any(|value| value.is_nan())
    {
        return Arc::new(floats.unary::<_, Float32Type>(|value| if value.is_nan() { f32::NAN } else { value }));
    }
    column.clone()
}

/// Applies the plan's schema and the dynamic filters to a batch.
fn apply_filters(batch: &RecordBatch, schema: &SchemaRef, filters: &[Arc<dyn PhysicalExpr>]) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    let columns = batch.columns().iter().map(with_canonical_nan).collect();
    let mut batch = RecordBatch::try_new_with_options(schema.clone(), columns, &options)
        .map_err(|e| DataFusionError::ArrowError(Box::new(e), None))?;
    for filter in filters {
        if batch.num_rows() == 0 {
            break;
        }
        let mask = filter.evaluate(&batch)?.into_array(batch.num_rows())?;
        let mask = mask
            .as_boolean_opt()
            .ok_or_else(|| DataFusionError::Internal("dynamic filter did not return a boolean".to_owned()))?;
        if mask.true_count() < batch.num_rows() {
            batch = filter_record_batch(&batch, mask)?;
        }
    }
    Ok(batch)
}
