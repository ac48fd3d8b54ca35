//! Reads one partition of a scan.
//!
//! Invariant: the partitions of a fragment agree on whether its rows are looked up. If they are, the first partition
//! returns all of them.

use super::conditions::{ConditionBuilder, with_canonical_nan};
use super::{FragmentScanExec, Partition, ScanReader};
use crate::read::error::{external, map_error};
use crate::read::lookup;
use crate::read::plan_work::count_partition;
use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use atoll_model::{IndexId, SchemaId};
use atoll_ports::counters::{self, Subject};
use atoll_ports::scheduler;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{KeyRange, ScanFilter, ScanRequest};
use datafusion_common::config::ConfigOptions;
use datafusion_common::tree_node::TreeNodeRecursion;
use datafusion_common::{Result, Statistics};
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_physical_expr::PhysicalExpr;
use datafusion_physical_plan::filter_pushdown::{
    ChildPushdownResult, FilterPushdownPhase, FilterPushdownPropagation, PushedDown,
};
use datafusion_physical_plan::metrics::{Count, MetricBuilder, MetricsSet, Time};
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_physical_plan::{ExecutionPlan, PlanProperties, StatisticsArgs};
use futures::future::{poll_fn, ready};
use futures::stream::{BoxStream, Fuse};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Filtered batches are combined until they reach one of these sizes, because each batch has a cost in every operator.
/// The number of rows starts at 1 and doubles, so that a LIMIT gets its first rows early.
const MIN_BATCH_ROWS: usize = 1024;
const MIN_BATCH_BYTES: usize = 1 << 20;
/// How long a scan runs before it yields, so that other work runs even if it rejects all rows.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

type Batches = BoxStream<'static, Result<RecordBatch>>;

fn start(scan: &FragmentScanExec, partition: usize) -> Result<SendableRecordBatchStream> {
    let input = if scan.filters.is_empty() {
        scan_ranges(scan, &scan.partitions[partition], &ScanFilter::new(scan.conditions.clone()))?
    } else {
        // Start the scan on the first poll, when the join has already read its build side.
        stream::once(with_dynamic_filters(scan.clone(), partition)).try_flatten().boxed()
    };
    let part = scan.partitions[partition].part;
    let output = Output {
        input: input.fuse(),
        schema: scan.schema(),
        min_rows: 1,
        yielded_at: Instant::now(),
        remaining: scan.limit.unwrap_or(usize::MAX),
        rows: MetricBuilder::new(&scan.metrics).counter("shipped_rows", part),
        bytes: MetricBuilder::new(&scan.metrics).counter("shipped_bytes", part),
        time: MetricBuilder::new(&scan.metrics).elapsed_compute(part),
    };
    Ok(Box::pin(RecordBatchStreamAdapter::new(scan.schema(), stream::try_unfold(output, Output::next))))
}

fn request(scan: &FragmentScanExec, index: Option<IndexId>, range: KeyRange, limit: Option<usize>) -> ScanRequest {
    let batch_size = limit.map_or(scan.batch_size, |limit| limit.clamp(1, scan.batch_size));
    ScanRequest { columns: scan.columns.clone(), index, range, reverse: false, limit, batch_size }
}

fn count(reader: &ScanReader, schema: SchemaId, subject: Subject, scans: u64, rows: u64) {
    match reader {
        ScanReader::Transaction(txn) => txn.counters().add_scans(subject, scans, rows),
        ScanReader::Branch(..) | ScanReader::Views(_) => counters::add_scans(schema, subject, scans, rows),
    }
}

/// Starts reading one range, and counts it for a table or an index.
fn open(
    scan: &FragmentScanExec,
    part: usize,
    subject: Subject,
    request: ScanRequest,
    filter: ScanFilter,
) -> atoll_model::Result<BatchStream> {
    let reader = scan.reader.clone();
    let schema = scan.table().name.schema();
    let rows = filter.rows_read.clone();
    if matches!(subject, Subject::Index(..)) {
        count(&reader, schema, subject, 1, 0);
    }
    let batches = read(scan, part, request, filter)?;
    Ok(batches.inspect(move |_| count(&reader, schema, subject, 0, rows.swap(0, Ordering::Relaxed))).boxed())
}

fn read(
    scan: &FragmentScanExec,
    part: usize,
    request: ScanRequest,
    filter: ScanFilter,
) -> atoll_model::Result<BatchStream> {
    match &scan.reader {
        ScanReader::Transaction(txn) => txn.scan_filtered(&scan.parts[part].fragment, request, filter),
        ScanReader::Branch(branch, replicas) => {
            // The node that pushed the query down may not know the binary form of `jsonb`.
            let is_jsonb: Vec<bool> =
                request.columns.iter().map(|at| scan.table().columns[*at].ty.is_jsonb()).collect();
            let batches = branch.scan_filtered(&replicas[part], request, filter)?;
            Ok(batches.map(move |batch| with_jsonb_texts(batch?, &is_jsonb)).boxed())
        }
        ScanReader::Views(views) => views[part].scan_filtered(request, filter),
    }
}

fn with_jsonb_texts(batch: RecordBatch, is_jsonb: &[bool]) -> atoll_model::Result<RecordBatch> {
    if !is_jsonb.contains(&true) {
        return Ok(batch);
    }
    let (schema, mut columns, _) = batch.into_parts();
    for (column, _) in columns.iter_mut().zip(is_jsonb).filter(|(_, is_jsonb)| **is_jsonb) {
        *column = crate::rows::jsonb_texts(column)?;
    }
    RecordBatch::try_new(schema, columns).map_err(|error| map_error(error.into()))
}

/// Scans a partition using the planned access path.
fn scan_ranges(scan: &FragmentScanExec, partition: &Partition, filter: &ScanFilter) -> Result<Batches> {
    let subject = Subject::of_scan(scan.table().id, scan.access.index, scan.access.is_bounded());
    if matches!(subject, Subject::Table(_)) && std::ptr::eq(partition, &scan.partitions[0]) {
        count(&scan.reader, scan.table().name.schema(), subject, 1, 0);
    }
    let ranges = partition.range.as_ref().map_or(scan.access.ranges.as_slice(), std::slice::from_ref);
    let requests = ranges.iter().map(|range| request(scan, scan.access.index, range.clone(), scan.limit));
    let streams =
        requests.map(|request| open(scan, partition.part, subject, request, filter.clone()).map_err(external));
    Ok(stream::iter(streams.collect::<Result<Vec<_>>>()?).flatten().map_err(external).boxed())
}

/// Looks up the rows that the dynamic filters select if there are few. Otherwise scans with those filters.
async fn with_dynamic_filters(scan: FragmentScanExec, index: usize) -> Result<Batches> {
    let builder = ConditionBuilder { table: scan.table(), columns: &scan.columns };
    let dynamic = scan.dynamic_conditions.get_or_try_init(|| ready(builder.dynamic(&scan.filters))).await?;
    let Some(dynamic) = dynamic else { return Ok(stream::empty().boxed()) };
    // The filters of joins come first, because they cost less than most predicates that need decoded values.
    let filter = ScanFilter::new([dynamic.as_slice(), scan.conditions.as_slice()].concat());
    let partition = &scan.partitions[index];
    let lookup = || look_up(&scan, partition.part, &filter);
    let found = match partition.range {
        Some(_) => scan.lookups[partition.part].get_or_try_init(lookup).await?.clone(),
        None => lookup().await?,
    };
    match found {
        None => scan_ranges(&scan, partition, &filter),
        Some(_) if index > 0 && scan.partitions[index - 1].part == partition.part => Ok(stream::empty().boxed()),
        Some(batches) => Ok(stream::iter(batches.into_iter().map(Ok)).boxed()),
    }
}

/// Returns the rows of a whole fragment that pass the filter, or `None` if a scan is cheaper.
async fn look_up(scan: &FragmentScanExec, part: usize, filter: &ScanFilter) -> Result<Option<Vec<RecordBatch>>> {
    let table = scan.table();
    let cost = scan.scan_cost(&scan.parts[part]);
    let access = lookup::choose_access_path(table, &scan.columns, &scan.domains, &scan.access, &scan.filters, cost);
    let Some(access) = access else { return Ok(None) };
    // The filter is applied afterwards, because rejected rows also count toward the cost.
    let fetch = |range, limit| {
        let request = request(scan, access.index, range, Some(limit));
        let request = ScanRequest { columns: filter.input_columns(&scan.columns), ..request };
        open(scan, part, Subject::Index(table.id, access.index), request, ScanFilter::default())
    };
    let batches = lookup::fetch(access.ranges.clone(), fetch, cost, scan.properties.output_ordering()).await?;
    let Some(batches) = batches else { return Ok(None) };
    scan.lookup_path.get_or_init(|| access);
    batches.into_iter().map(|batch| filter.apply(batch, &scan.columns).map(Some).map_err(external)).collect()
}

/// Gives a site's batches the plan's schema and a useful size, and counts them.
struct Output {
    input: Fuse<Batches>,
    schema: SchemaRef,
    min_rows: usize,
    yielded_at: Instant,
    remaining: usize,
    rows: Count,
    bytes: Count,
    time: Time,
}

impl Output {
    async fn next(mut self) -> Result<Option<(RecordBatch, Self)>> {
        let mut pending = vec![];
        let mut rows = 0;
        let mut bytes = 0;
        while rows < self.min_rows.min(self.remaining) && bytes < MIN_BATCH_BYTES {
            if self.yielded_at.elapsed() > YIELD_INTERVAL {
                scheduler::yield_now().await;
                self.yielded_at = Instant::now();
            }
            let next = poll_fn(|cx| {
                let _timer = self.time.timer();
                self.input.poll_next_unpin(cx)
            });
            let Some(batch) = next.await.transpose()? else { break };
            if batch.num_rows() > 0 {
                (rows, bytes) = (rows + batch.num_rows(), bytes + batch.get_array_memory_size());
                let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
                let columns = batch.columns().iter().map(with_canonical_nan).collect();
                pending.push(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?);
            }
        }
        let batch = match pending.len() {
            0 => return Ok(None),
            1 => pending.remove(0),
            _ => concat_batches(&self.schema, &pending)?,
        };
        let batch = if rows > self.remaining { batch.slice(0, self.remaining) } else { batch };
        self.remaining -= batch.num_rows();
        self.min_rows = (2 * self.min_rows).min(MIN_BATCH_ROWS);
        self.rows.add(batch.num_rows());
        self.bytes.add(bytes);
        Ok(Some((batch, self)))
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
        datafusion_physical_plan::execution_plan::apply_expression_roots(&self.filters, f)
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        count_partition(self, &context, || start(self, partition))
    }

    fn reset_state(self: Arc<Self>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::new(self.unexecuted()))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(&self, _: &[Arc<Statistics>], args: &StatisticsArgs) -> Result<Arc<Statistics>> {
        Ok(Arc::new(self.statistics(args.partition())))
    }

    fn with_fetch(&self, limit: Option<usize>) -> Option<Arc<dyn ExecutionPlan>> {
        // A filter could discard rows that already counted toward the limit.
        if !self.filters.is_empty() || !self.conditions.is_empty() {
            return None;
        }
        Some(Arc::new(FragmentScanExec { limit, ..self.unexecuted() }))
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
        // Accept only dynamic filters; `ScanPushdown` handles predicates. A scan with a limit rejects them, because they
        // would change which rows count toward the limit.
        if !matches!(phase, FilterPushdownPhase::Post) || self.limit.is_some() {
            return Ok(FilterPushdownPropagation::with_parent_pushdown_result(vec![PushedDown::No; count]));
        }
        let mut filters = self.filters.clone();
        filters.extend(pushed.parent_filters.into_iter().map(|f| f.filter));
        let node = FragmentScanExec { filters, ..self.unexecuted() };
        Ok(FilterPushdownPropagation::with_parent_pushdown_result(vec![PushedDown::Yes; count])
            .with_updated_node(Arc::new(node)))
    }
}
