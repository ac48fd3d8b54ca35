//! What all queries of a process share: memory, space to spill, rules and functions.
//!
//! Invariant: memory of all queries together is bounded by one pool, beyond which sorts, joins and aggregates spill to disk or fail with 53200.

use super::apply::{self, ApplySubqueries};
use super::asked_below::AskedBelow;
use super::catalog::{DATABASE, PUBLIC};
use super::equality::EqualByKey;
use super::error::map_error;
use super::guards::GuardedBranches;
use super::overflow::CheckedArithmetic;
use super::pushdown::ReadsMuch;
use super::sites::{SEMIJOIN_BYTES, SEMIJOIN_VALUES};
use super::size::reads_little;
use crate::pg;
use atoll_model::Result;
use atoll_ports::session::BatchStream;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::memory_pool::FairSpillPool;
use datafusion::execution::runtime_env::{RuntimeEnv, RuntimeEnvBuilder};
use datafusion::execution::{FunctionRegistry, SessionState, SessionStateBuilder, TaskContext};
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use datafusion::prelude::SessionConfig;
use futures::{StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// Filters and joins gather rows to batches of the wanted size before they pass them on. For so few rows in all, they gather less: what comes after the
/// last row wanted is read in vain.
const FEW_ROWS: usize = 256;
const BATCH_FOR_FEW: usize = 1024;

/// Limits of query execution.
#[derive(Clone, Debug)]
pub struct WorkspaceOptions {
    /// Bytes that all queries together may hold in sorts, joins and aggregates.
    pub memory_limit: usize,
    /// Where they spill; `None`: the system's directory for temporary files.
    pub spill_dir: Option<PathBuf>,
    /// Bytes that spilling may take on disk.
    pub spill_size: u64,
    /// Tasks that one query runs side by side; 0: one for each core.
    pub parallelism: usize,
    /// Rows per batch.
    pub batch_size: usize,
}

impl Default for WorkspaceOptions {
    fn default() -> Self {
        WorkspaceOptions {
            memory_limit: 1 << 30,
            spill_dir: None,
            spill_size: 16 << 30,
            parallelism: 0,
            batch_size: 8192,
        }
    }
}

/// Where queries are worked on. Clones are the same.
#[derive(Clone)]
pub struct Workspace {
    runtime: Arc<RuntimeEnv>,
    /// Tasks of a query that reads much.
    parallelism: usize,
    /// Rules, functions and configuration, without a catalog.
    pub(super) template: Arc<SessionState>,
}

impl fmt::Debug for Workspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workspace").finish_non_exhaustive()
    }
}

impl Workspace {
    /// Room for queries within these limits.
    ///
    /// # Errors
    /// `Io` when the spill directory cannot be used.
    pub fn new(options: WorkspaceOptions) -> Result<Self> {
        let mode = match options.spill_dir {
            Some(dir) => DiskManagerMode::Directories(vec![dir]),
            None => DiskManagerMode::OsTmpDirectory,
        };
        let runtime = RuntimeEnvBuilder::new()
            .with_memory_pool(Arc::new(FairSpillPool::new(options.memory_limit)))
            .with_disk_manager_builder(
                DiskManagerBuilder::default().with_mode(mode).with_max_temp_directory_size(options.spill_size),
            )
            .build_arc()
            .map_err(map_error)?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let parallelism = if options.parallelism == 0 { cores } else { options.parallelism };
        let mut config = SessionConfig::new()
            .with_create_default_catalog_and_schema(false)
            .with_default_catalog_and_schema(DATABASE, PUBLIC)
            .with_information_schema(false)
            .with_batch_size(options.batch_size)
            .with_target_partitions(1);
        let settings = config.options_mut();
        settings.sql_parser.map_string_types_to_utf8view = false;
        settings.sql_parser.parse_float_as_decimal = true;
        // See `order`.
        settings.sql_parser.enable_subquery_sort_elimination = false;
        // Statistics count rows only; a scan's order is worth keeping for ORDER BY key LIMIT n.
        settings.optimizer.prefer_existing_sort = false;
        // While one of several aggregates has seen NULLs alone, DataFusion 55 leaves out the rows that the other does not need.
        settings.optimizer.enable_aggregate_dynamic_filter_pushdown = false;
        // DataFusion 55 takes `x IS TRUE` for a value that may be NULL in one of the two plans that it compares.
        settings.execution.skip_physical_aggregate_schema_check = true;
        // So many values of a join's one side are told to those who read the other.
        settings.optimizer.hash_join_inlist_pushdown_max_distinct_values = SEMIJOIN_VALUES;
        settings.optimizer.hash_join_inlist_pushdown_max_size = SEMIJOIN_BYTES;
        let mut template = SessionStateBuilder::new_with_default_features()
            .with_config(config)
            .with_runtime_env(runtime.clone())
            .with_type_planner(Arc::new(pg::casts::Types))
            .with_optimizer_rules(super::interrupt::interruptible_rules(super::dependencies::rules()))
            .with_analyzer_rule(Arc::new(CheckedArithmetic))
            .with_analyzer_rule(Arc::new(pg::VectorArrays))
            .with_analyzer_rule(Arc::new(super::any_array::ThreeValuedAny))
            .with_analyzer_rule(Arc::new(AskedBelow))
            .with_analyzer_rule(Arc::new(super::scalars::ScalarsMayBeNull))
            .with_analyzer_rule(Arc::new(EqualByKey))
            .with_analyzer_rule(Arc::new(ApplySubqueries))
            .with_analyzer_rule(Arc::new(GuardedBranches))
            .with_analyzer_rule(Arc::new(pg::in_lists::ListsApart))
            .with_physical_optimizer_rules(super::pushdown::rules())
            .build();
        template.register_udf(Arc::new(apply::array_function())).map_err(map_error)?;
        // PostgreSQL's meaning of operators and literals comes before DataFusion's.
        let mut builder = SessionStateBuilder::new_from_existing(template);
        builder.expr_planners().get_or_insert_with(Vec::new).insert(0, pg::operators());
        builder.analyzer().get_or_insert_default().rules.insert(0, Arc::new(pg::unknown::UnknownLiterals));
        let template = builder.build();
        Ok(Workspace { runtime, parallelism, template: Arc::new(template) })
    }

    /// The physical plan of an optimized plan.
    ///
    /// # Errors
    /// `NotSupported` for what DataFusion cannot run.
    pub(super) async fn physical(&self, state: &SessionState, plan: &LogicalPlan) -> Result<Arc<dyn ExecutionPlan>> {
        let spread;
        let state = if reads_little(plan) {
            state
        } else {
            let mut state = state.clone();
            let options = state.config_mut().options_mut();
            options.execution.target_partitions = self.parallelism;
            options.extensions.insert(ReadsMuch);
            spread = state;
            &spread
        };
        let hidden = super::connectives::hide_order(plan).map_err(map_error)?;
        let plan = hidden.as_ref().unwrap_or(plan);
        let planner = state.query_planner();
        let planned = match planner.create_physical_plan(plan, state).await {
            Err(error) => {
                // DataFusion 55 takes its own sorted streams for unsorted, and refuses to merge them, if a key compares what a function returns
                // (`ORDER BY length(s) < 3, id`). Rows that are sorted all at once have no such streams.
                tracing::debug!(%error, "planned again, with sorts in one piece");
                let mut state = state.clone();
                state.config_mut().options_mut().optimizer.repartition_sorts = false;
                planner.create_physical_plan(plan, &state).await.map_err(|_| error)
            }
            planned => planned,
        };
        planned.map_err(map_error)
    }

    /// Starts a physical plan.
    ///
    /// # Errors
    /// Those of sites.
    pub(super) fn start(&self, state: &SessionState, plan: Arc<dyn ExecutionPlan>) -> Result<(SchemaRef, BatchStream)> {
        let mut config = state.config().clone();
        if rows_wanted(&plan).is_some_and(|rows| rows <= FEW_ROWS) {
            config = config.with_batch_size(BATCH_FOR_FEW);
        }
        // Functions are resolved by now: nothing looks them up in the context.
        let context = TaskContext::new(
            None,
            state.session_id().to_owned(),
            config,
            HashMap::new(),
            HashMap::new(),
            HashMap::new(),
            HashMap::new(),
            self.runtime.clone(),
        );
        let stream = execute_stream(plan, Arc::new(context)).map_err(map_error)?;
        Ok((stream.schema(), stream.map_err(map_error).boxed()))
    }
}

/// The LIMIT of a plan.
fn rows_wanted(plan: &Arc<dyn ExecutionPlan>) -> Option<usize> {
    let below = || plan.downcast_ref::<ProjectionExec>().and_then(|projection| rows_wanted(projection.input()));
    plan.fetch().or_else(below)
}
