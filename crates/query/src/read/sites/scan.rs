//! The result of a site query, as a table and as a physical operator.
//!
//! Invariant: the columns are the query's outputs, with the types that the plan expects.

use super::block::QueryBlock;
use super::expr::Reason;
use super::semijoin::{accepts_semijoin, with_semijoin_conditions};
use crate::read::error::external;
use crate::read::filter_display::format_filters;
use crate::read::plan_work::count_partition;
use crate::read::scan::with_canonical_nan;
use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::compute::{CastOptions, SortOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use atoll_model::SiteId;
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::query::{SiteQuery, Source, SourceJoin};
use datafusion_common::config::ConfigOptions;
use datafusion_common::stats::Precision;
use datafusion_common::tree_node::TreeNodeRecursion;
use datafusion_common::{ColumnStatistics, DataFusionError, Result, Statistics};
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_expr::{LogicalPlan, TableScan, TableSource};
use datafusion_physical_expr::expressions::Column;
use datafusion_physical_expr::projection::ProjectionExprs;
use datafusion_physical_expr::{EquivalenceProperties, LexOrdering, PhysicalExpr, PhysicalSortExpr};
use datafusion_physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion_physical_plan::filter_pushdown::{
    ChildPushdownResult, FilterPushdownPhase, FilterPushdownPropagation, PushedDown,
};
use datafusion_physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, StatisticsArgs,
};
use futures::{StreamExt, TryStreamExt, stream};
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

/// The factor by which a filter, join or grouping is assumed to reduce the row count.
const ASSUMED_REDUCTION_FACTOR: u64 = 5;

/// The result of a site query, as a table.
#[derive(Clone)]
pub(in crate::read) struct SiteTable {
    request: Arc<SiteRequest>,
    txn: Arc<dyn Transaction>,
    schema: SchemaRef,
    rows: usize,
    order: Vec<(usize, SortOptions)>,
    replaced: Arc<LogicalPlan>,
}

/// A query and the site that runs it.
struct SiteRequest {
    site: SiteId,
    name: String,
    query: SiteQuery,
    /// The query in the site's dialect.
    statement: String,
    /// The reason why the parent node was not pushed down.
    reason_not_pushed: Option<Reason>,
    cluster: Arc<dyn Cluster>,
}

impl SiteRequest {
    /// Returns the query to send. It includes the current dynamic filters if the site accepts them.
    fn query_with_filters(&self, filters: &[Arc<dyn PhysicalExpr>]) -> SiteQuery {
        let restricted = with_semijoin_conditions(&self.query, filters);
        let accepted = restricted.filter(|query| self.cluster.sites().statement(self.site, query).is_ok());
        accepted.unwrap_or_else(|| self.query.clone())
    }
}

impl SiteTable {
    /// Creates the table for a block that has the columns of the `replaced` plan.
    ///
    /// # Errors
    /// Returns the reason why the site does not accept the query.
    pub(super) fn new(
        block: QueryBlock,
        replaced: &LogicalPlan,
        name: String,
        cluster: &Arc<dyn Cluster>,
        txn: &Arc<dyn Transaction>,
        reason_not_pushed: Option<Reason>,
    ) -> Result<Self, Reason> {
        let site = block.site;
        let plan_schema = replaced.schema();
        let rows = estimate(&block, cluster);
        let order = block.order_columns().unwrap_or_default();
        let order = order
            .into_iter()
            .map(|(column_index, descending, nulls_first)| (column_index, SortOptions { descending, nulls_first }))
            // Arrow and the site order floating-point values differently.
            .take_while(|(column_index, _)| !plan_schema.field(*column_index).data_type().is_floating())
            .collect();
        let query = block.finish(plan_schema)?;
        let statement = cluster.sites().statement(site, &query).map_err(|e| e.message().to_owned())?;
        // Keep the plan's nullability, because DataFusion compares the two schemas.
        let field =
            |(column_index, field): (usize, &Arc<Field>)| field.as_ref().clone().with_name(format!("c{column_index}"));
        let schema = Arc::new(Schema::new(plan_schema.fields().iter().enumerate().map(field).collect::<Vec<_>>()));
        let request =
            Arc::new(SiteRequest { site, name, query, statement, reason_not_pushed, cluster: cluster.clone() });
        Ok(SiteTable { request, txn: txn.clone(), schema, rows, order, replaced: Arc::new(replaced.clone()) })
    }

    /// Returns the plan that the query replaces, and the limit on its rows.
    pub(super) fn replaced_plan(&self) -> (&LogicalPlan, Option<usize>) {
        (&self.replaced, self.request.query.limit.and_then(|limit| usize::try_from(limit).ok()))
    }

    /// Returns the estimated number of result rows.
    pub(super) fn rows(&self) -> u64 {
        self.rows as u64
    }

    /// Returns the operator for a scan of the result.
    pub(in crate::read) fn operator(&self, scan: &TableScan, batch_size: usize) -> Result<Arc<dyn ExecutionPlan>> {
        let plan: Arc<dyn ExecutionPlan> = Arc::new(SiteQueryExec::new(self, batch_size));
        match &scan.projection {
            None => Ok(plan),
            Some(columns) => {
                let columns = ProjectionExprs::from_indices(columns, &self.schema);
                Ok(Arc::new(ProjectionExec::try_new(columns.iter().cloned(), plan)?))
            }
        }
    }
}

/// Estimates the number of result rows of a block.
fn estimate(block: &QueryBlock, cluster: &Arc<dyn Cluster>) -> usize {
    let (sources, filtered, limit, group) = block.estimation_inputs();
    let rows = |source: &Source| -> u64 {
        source.fragments().map(|fragment| cluster.sites().statistics(&source.replica.table, fragment).rows).sum()
    };
    let mut estimated_rows = sources.iter().map(rows).max().unwrap_or(0);
    if filtered || sources.iter().any(|s| matches!(s.join, SourceJoin::Inner(_))) {
        estimated_rows /= ASSUMED_REDUCTION_FACTOR;
    }
    match group.as_deref() {
        Some([]) => estimated_rows = 1,
        Some(_) => estimated_rows /= ASSUMED_REDUCTION_FACTOR,
        None => {}
    }
    usize::try_from(estimated_rows.max(1).min(limit.unwrap_or(u64::MAX))).unwrap_or(usize::MAX)
}

impl TableSource for SiteTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }
}

/// The physical operator that runs a query at a site, once.
#[derive(Clone)]
pub(crate) struct SiteQueryExec {
    request: Arc<SiteRequest>,
    txn: Arc<dyn Transaction>,
    batch_size: usize,
    rows: usize,
    /// Dynamic filters that the joins above update at run time.
    filters: Vec<Arc<dyn PhysicalExpr>>,
    metrics: ExecutionPlanMetricsSet,
    properties: Arc<PlanProperties>,
}

impl fmt::Debug for SiteQueryExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SiteQueryExec").field("statement", &self.request.statement).finish_non_exhaustive()
    }
}

impl SiteQueryExec {
    /// Returns the statement sent to the site.
    pub(crate) fn statement(&self) -> &str {
        &self.request.statement
    }

    fn new(table: &SiteTable, batch_size: usize) -> Self {
        let schema = table.schema.clone();
        let mut equivalence = EquivalenceProperties::new(schema.clone());
        let keys = table.order.iter().map(|(column_index, options)| {
            PhysicalSortExpr::new(Arc::new(Column::new(schema.field(*column_index).name(), *column_index)), *options)
        });
        if let Some(ordering) = LexOrdering::new(keys.collect::<Vec<_>>()) {
            equivalence.add_ordering(ordering);
        }
        SiteQueryExec {
            request: table.request.clone(),
            txn: table.txn.clone(),
            batch_size,
            rows: table.rows,
            filters: vec![],
            metrics: ExecutionPlanMetricsSet::new(),
            properties: Arc::new(PlanProperties::new(
                equivalence,
                Partitioning::UnknownPartitioning(1),
                EmissionType::Incremental,
                Boundedness::Bounded,
            )),
        }
    }

    /// Returns the site that runs the query.
    pub(crate) fn site(&self) -> SiteId {
        self.request.site
    }

    /// Returns the name of that site.
    pub(crate) fn site_name(&self) -> &str {
        &self.request.name
    }

    /// Returns the reason why the parent node was not pushed down.
    pub(crate) fn reason_not_pushed(&self) -> Option<&str> {
        self.request.reason_not_pushed.as_deref()
    }

    /// Returns the dynamic filters.
    pub(crate) fn filters(&self) -> &[Arc<dyn PhysicalExpr>] {
        &self.filters
    }

    /// Returns the names of the fragments that the query reads.
    pub(crate) fn fragments(&self) -> Vec<String> {
        let names = |source: &Source| -> Vec<String> {
            let table = &source.replica.table;
            let name = |id| Some(table.fragments[table.fragment_position(id)?].name.clone());
            source.fragments().filter_map(name).collect()
        };
        self.request.query.sources.iter().flat_map(names).collect()
    }

    /// Returns the rows and bytes received so far.
    pub(crate) fn shipped(&self) -> (usize, usize) {
        let metrics = self.metrics.clone_inner();
        let metric_total = |name: &str| metrics.sum_by_name(name).map_or(0, |v| v.as_usize());
        (metric_total("shipped_rows"), metric_total("shipped_bytes"))
    }
}

impl DisplayAs for SiteQueryExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SiteQuery: {}: {}", self.request.name, self.request.statement)?;
        if let Some(reason_not_pushed) = &self.request.reason_not_pushed {
            write!(f, " (not pushed down: {reason_not_pushed})")?;
        }
        if self.filters.is_empty() { Ok(()) } else { write!(f, ", semijoin=[{}]", format_filters(&self.filters)) }
    }
}

impl ExecutionPlan for SiteQueryExec {
    fn name(&self) -> &'static str {
        "SiteQuery"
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
        let rows = MetricBuilder::new(&self.metrics).counter("shipped_rows", partition);
        let bytes = MetricBuilder::new(&self.metrics).counter("shipped_bytes", partition);
        let schema = self.schema();
        let request = self.request.clone();
        let txn = self.txn.clone();
        let filters = self.filters.clone();
        let batch_size = self.batch_size;
        // Send the query on the first poll, when the join has already read its build side.
        let result = async move {
            let query = SiteQuery { batch_size, ..request.query_with_filters(&filters) };
            txn.query(request.site, query).map(|batches| batches.map_err(external)).map_err(external)
        };
        let expected = schema.clone();
        let stream = stream::once(result).try_flatten().and_then(move |batch| {
            rows.add(batch.num_rows());
            bytes.add(batch.get_array_memory_size());
            futures::future::ready(cast_to_schema(&batch, &expected))
        });
        // The time of this operator is the time for which it waits for the site.
        let time = MetricBuilder::new(&self.metrics).elapsed_compute(partition);
        let mut batches = Box::pin(stream);
        let mut requested_at = None::<Instant>;
        let timed = stream::poll_fn(move |cx| {
            let started_at = *requested_at.get_or_insert_with(Instant::now);
            let next = batches.poll_next_unpin(cx);
            if next.is_ready() {
                time.add_duration(started_at.elapsed());
                requested_at = None;
            }
            next
        });
        count_partition(self, &context, || Ok(Box::pin(RecordBatchStreamAdapter::new(schema, timed))))
    }

    fn handle_child_pushdown_result(
        &self,
        phase: FilterPushdownPhase,
        pushed: ChildPushdownResult,
        _: &ConfigOptions,
    ) -> Result<FilterPushdownPropagation<Arc<dyn ExecutionPlan>>> {
        // Report the filters as not pushed down, so that the operators that own them still check every row.
        let not_pushed =
            FilterPushdownPropagation::with_parent_pushdown_result(vec![PushedDown::No; pushed.parent_filters.len()]);
        if !matches!(phase, FilterPushdownPhase::Post) || !accepts_semijoin(&self.request.query) {
            return Ok(not_pushed);
        }
        let mut filters = self.filters.clone();
        filters.extend(pushed.parent_filters.into_iter().map(|f| f.filter));
        let node = SiteQueryExec { filters, metrics: ExecutionPlanMetricsSet::new(), ..self.clone() };
        Ok(not_pushed.with_updated_node(Arc::new(node)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(&self, _: &[Arc<Statistics>], _: &StatisticsArgs) -> Result<Arc<Statistics>> {
        let columns = self.schema().fields().len();
        Ok(Arc::new(Statistics {
            num_rows: Precision::Inexact(self.rows),
            total_byte_size: Precision::Inexact(self.rows * 16 * columns.max(1)),
            column_statistics: vec![ColumnStatistics::new_unknown(); columns],
        }))
    }
}

/// Casts a batch to the types that the plan expects.
fn cast_to_schema(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let columns = batch.columns().iter().zip(schema.fields()).map(|(column, field)| {
        if column.data_type() == field.data_type() || matches!(field.data_type(), DataType::List(_)) {
            return Ok(with_canonical_nan(column));
        }
        cast_with_options(column, field.data_type(), &CastOptions { safe: false, ..CastOptions::default() })
    });
    let columns = columns
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|e| DataFusionError::ArrowError(Box::new(e), None))?;
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(schema.clone(), columns, &options)
        .map_err(|e| DataFusionError::ArrowError(Box::new(e), None))
}
