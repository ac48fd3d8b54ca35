//! Resources shared by all queries in a process: memory, spill space and the configuration of planning.
//!
//! Invariant: a single pool bounds the total memory of all queries. When it is exhausted, the operators of
//! [`super::operators`] and most of the row evaluator's spill to disk, and the others fail with SQLSTATE 53200.

use super::error::map_error;
use super::operators::{self, QueryPool, RolePool};
use super::physical;
use super::plan_work::PlanWork;
use super::properties::InputExec;
use super::row_spill::SpoolFiles;
use super::size::reads_few_rows;
use super::transport::registry::TaskRegistry;
use atoll_model::{Result, effort};
use atoll_ports::counters::Subject;
use atoll_ports::scheduler::{self, RoleAccount};
use atoll_ports::session::BatchStream;
use atoll_ports::spool::SpillSpace;
use atoll_ports::work;
use atoll_sql::eval::MemoryPool;
use datafusion_execution::TaskContext;
use datafusion_execution::config::SessionConfig;
use datafusion_execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion_execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion_execution::runtime_env::{RuntimeEnv, RuntimeEnvBuilder};
use datafusion_expr::LogicalPlan;
use datafusion_optimizer::OptimizerContext;
use datafusion_physical_plan::execution_plan::EmissionType;
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::{ExecutionPlan, execute_stream};
use futures::{StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

/// A plan with a LIMIT of at most this many rows uses smaller batches, unless it must read all its input anyway.
/// Filters fill a whole batch before emitting it, and rows read beyond the limit are wasted.
const SMALL_LIMIT_ROWS: usize = 256;
const SMALL_LIMIT_BATCH_SIZE: usize = 1024;

/// Resource limits for query execution.
#[derive(Clone, Debug)]
pub struct WorkspaceOptions {
    /// Total bytes that the sorts, joins and aggregates of all queries may hold in memory.
    pub memory_limit: usize,
    /// The directory for spill files, or `None` for the system's temporary directory.
    pub spill_dir: Option<PathBuf>,
    /// Maximum total size of spill files, in bytes. They also leave a part of their disk free.
    pub spill_size: u64,
    /// Number of parallel tasks per query. 0 means one per core.
    pub parallelism: usize,
    /// True if even queries over few rows run in parallel, which lets tests reach those plans.
    pub always_parallel: bool,
    /// Rows per batch.
    pub batch_size: usize,
}

impl Default for WorkspaceOptions {
    fn default() -> Self {
        WorkspaceOptions {
            memory_limit: 1 << 30,
            spill_dir: None,
            spill_size: u64::MAX,
            parallelism: 0,
            always_parallel: false,
            batch_size: 8192,
        }
    }
}

/// The shared environment for query execution. Clones share the same resources.
#[derive(Clone)]
pub struct Workspace {
    pub(super) runtime: Arc<RuntimeEnv>,
    pub(super) memory_limit: usize,
    pub(super) spill_dir: PathBuf,
    /// What the rules for logical plans need. It generates the names of common subexpressions, which must not repeat.
    pub(super) optimizer_context: Arc<OptimizerContext>,
    /// The configuration for a plan that runs as one task.
    config: Arc<SessionConfig>,
    /// The configuration for a plan that reads many rows.
    parallel_config: Arc<SessionConfig>,
    always_parallel: bool,
    /// The tasks of distributed queries, or `None` on a standalone server.
    pub(super) tasks: Option<Arc<TaskRegistry>>,
}

impl fmt::Debug for Workspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workspace").finish_non_exhaustive()
    }
}

impl Workspace {
    /// Creates a workspace with the given limits.
    ///
    /// # Errors
    /// `Io` if the spill directory cannot be used.
    pub fn new(options: WorkspaceOptions) -> Result<Self> {
        super::spawning::schedule_tasks();
        let spill_dir = options.spill_dir.clone().unwrap_or_else(std::env::temp_dir);
        let mode = match &options.spill_dir {
            Some(dir) => DiskManagerMode::Directories(vec![dir.clone()]),
            None => DiskManagerMode::OsTmpDirectory,
        };
        let runtime = RuntimeEnvBuilder::new()
            .with_memory_pool(Arc::new(QueryPool::new(options.memory_limit)))
            .with_disk_manager_builder(
                DiskManagerBuilder::default().with_mode(mode).with_max_temp_directory_size(options.spill_size),
            )
            .build_arc()
            .map_err(map_error)?;
        if options.spill_dir.is_some() {
            // This creates the directory, which restores use too, and reports an unusable one at the start.
            runtime.disk_manager.create_tmp_file("check").map_err(map_error)?;
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let parallelism = if options.parallelism == 0 { cores } else { options.parallelism };
        let mut config = SessionConfig::new().with_batch_size(options.batch_size).with_target_partitions(1);
        let settings = config.options_mut();
        // Do not give up repartitioning to preserve a scan's order. The order is still used for `ORDER BY key LIMIT n`.
        settings.optimizer.prefer_existing_sort = false;
        // DataFusion 56 can filter a scan by the running result of `min` or `max`. Atoll's scans and site queries are
        // tested only with the dynamic filters of joins and top-k sorts.
        settings.optimizer.enable_aggregate_dynamic_filter_pushdown = false;
        // Below a window with PARTITION BY, DataFusion 56 applies a LIMIT to the rows of all tasks together. A task can
        // then see only some rows of a partition, and still supply the result. The algebra limits the other windows.
        settings.optimizer.enable_window_limits = false;
        // Atoll's join shares one build side among all partitions, and pushes down its own filters.
        settings.optimizer.repartition_joins = false;
        settings.optimizer.enable_join_dynamic_filter_pushdown = false;
        // The planner has chosen the build sides.
        settings.optimizer.join_reordering = false;
        let parallel_config = config.clone().with_target_partitions(parallelism);
        Ok(Workspace {
            runtime,
            memory_limit: options.memory_limit,
            spill_dir,
            optimizer_context: Arc::new(OptimizerContext::new_with_config_options(config.options().clone())),
            config: Arc::new(if options.always_parallel { parallel_config.clone() } else { config }),
            parallel_config: Arc::new(parallel_config),
            always_parallel: options.always_parallel,
            tasks: None,
        })
    }

    /// Returns the space for the spools of a node, which shares the directory and the limit of the queries.
    pub fn spill_space(&self) -> Arc<dyn SpillSpace> {
        Arc::new(self.spool_files())
    }

    pub(super) fn spool_files(&self) -> SpoolFiles {
        SpoolFiles { disk: self.runtime.disk_manager.clone(), memory_limit: self.memory_limit }
    }

    /// Returns a share of the pool for the operators of the row evaluator.
    pub(super) fn reserve_memory(&self) -> Box<dyn MemoryPool> {
        Box::new(Reservation { runtime: self.runtime.clone(), registered: OnceLock::new() })
    }

    /// Creates the physical plan for an optimized plan.
    ///
    /// # Errors
    /// `NotSupported` if DataFusion cannot execute the plan.
    pub(super) fn create_physical_plan(&self, plan: &LogicalPlan) -> Result<Arc<dyn ExecutionPlan>> {
        self.plan_operators(plan).map_err(map_error)
    }

    /// Like [`Workspace::create_physical_plan`], for a caller that has another plan. A failure is then no defect.
    pub(super) fn plan_operators(&self, plan: &LogicalPlan) -> datafusion_common::Result<Arc<dyn ExecutionPlan>> {
        // A routine that needs this executor is not short. The work of the plan's own tasks would not count for it.
        effort::add_steps(effort::MILLISECOND);
        let reads_many_rows = self.always_parallel || !reads_few_rows(plan);
        let config = if reads_many_rows { &self.parallel_config } else { &self.config };
        let rewritten = super::connectives::hide_boolean_ordering(plan)?;
        let plan = &super::zeros::normalize_sort_keys(rewritten.unwrap_or_else(|| plan.clone()))?;
        let planned = match physical::plan(plan, reads_many_rows, config.options()) {
            Err(error) => {
                // DataFusion rejects a merge of its own sorted streams if it cannot derive the order of a computed key.
                // Lowering turns sort keys into columns, but site queries keep expressions. Retry with an unpartitioned
                // sort, which needs no merge.
                tracing::debug!(%error, "could not create physical plan, retrying without partitioned sorts");
                let mut options = config.options().as_ref().clone();
                options.optimizer.repartition_sorts = false;
                physical::plan(plan, reads_many_rows, &options).map_err(|_| error)
            }
            planned => planned,
        };
        planned.and_then(operators::install)
    }

    /// Starts executing a physical plan.
    ///
    /// # Errors
    /// Returns errors from sites.
    pub(super) fn start(&self, plan: Arc<dyn ExecutionPlan>, database: Subject) -> Result<BatchStream> {
        let config = self.config(&plan, database);
        self.start_with(plan, config)
    }

    /// Like [`Workspace::start`], with an extended [`Workspace::config`].
    pub(super) fn start_with(&self, plan: Arc<dyn ExecutionPlan>, config: SessionConfig) -> Result<BatchStream> {
        let work = config.get_extension::<PlanWork>();
        let batches = execute_stream(plan, self.context(config)).map_err(map_error)?.map_err(map_error).boxed();
        Ok(match work {
            Some(work) => work.report_with(batches, None),
            None => batches,
        })
    }

    /// Returns the configuration with which a plan runs. Its spill files count for `database`, and its resources for
    /// the role for which the caller works.
    pub(super) fn config(&self, plan: &Arc<dyn ExecutionPlan>, database: Subject) -> SessionConfig {
        let mut config = SessionConfig::clone(&self.config).with_extension(Arc::new(database));
        if let Some(account) = scheduler::current_account() {
            config.set_extension(account);
        }
        let stops_early = plan.properties().emission_type != EmissionType::Final;
        if stops_early && plan_limit(plan).is_some_and(|rows| rows <= SMALL_LIMIT_ROWS) {
            config = config.with_batch_size(SMALL_LIMIT_BATCH_SIZE);
        }
        if work::is_counted() {
            config.set_extension(Arc::new(PlanWork::new(plan)));
        }
        config
    }

    pub(super) fn context(&self, config: SessionConfig) -> Arc<TaskContext> {
        let runtime = for_role(&self.runtime, config.get_extension::<RoleAccount>());
        // Functions are already resolved, so the context needs no function registry.
        Arc::new(TaskContext::new(
            None,
            String::new(),
            config,
            HashMap::new(),
            HashMap::new(),
            HashMap::new(),
            HashMap::new(),
            runtime,
        ))
    }
}

/// Returns a runtime whose memory also counts in a role's account.
fn for_role(runtime: &Arc<RuntimeEnv>, account: Option<Arc<RoleAccount>>) -> Arc<RuntimeEnv> {
    let Some(account) = account else { return runtime.clone() };
    let mut own = RuntimeEnv::clone(runtime);
    own.memory_pool = Arc::new(RolePool { node: runtime.memory_pool.clone(), quota: account.memory.clone() });
    Arc::new(own)
}

/// A share of the pool. Most statements never need one, so it is registered on its first use.
struct Reservation {
    runtime: Arc<RuntimeEnv>,
    registered: OnceLock<MemoryReservation>,
}

impl MemoryPool for Reservation {
    fn resize(&self, bytes: usize) -> Result<()> {
        let register = || {
            let runtime = for_role(&self.runtime, scheduler::current_account());
            MemoryConsumer::new("row evaluator").register(&runtime.memory_pool)
        };
        self.registered.get_or_init(register).try_resize(bytes).map_err(map_error)
    }
}

/// Returns the plan's LIMIT, if it has one.
fn plan_limit(plan: &Arc<dyn ExecutionPlan>) -> Option<usize> {
    let input = plan.downcast_ref::<ProjectionExec>().map(ProjectionExec::input);
    let input = input.or_else(|| plan.downcast_ref::<InputExec>().map(InputExec::input));
    plan.fetch().or_else(|| input.and_then(plan_limit))
}
