//! Optimizes, localizes and starts lowered plans.
//!
//! Invariant: every executed plan was localized for the transaction that it runs in. Localization replaces each table
//! with the fragments that the query needs, bound to that transaction.

use super::error::map_error;
use super::estimates::{Estimates, OperatorEstimates, put_build_sides_first};
use super::exchange::runtime::Execution;
use super::exchange::{DistributionMode, Distributor, Policy};
use super::interrupt;
use super::localize::{self, LocalizedPlan};
use super::size::reads_few_rows;
use super::workspace::Workspace;
use super::{guards, operators, row_spill, rules, speculation};
use crate::interrupt::Interrupt;
use atoll_model::Result;
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::counters::Subject;
use atoll_ports::exchange::SharedViews;
use atoll_ports::session::BatchStream;
use atoll_ports::spool::{self, SpillSpace as _};
use atoll_sql::eval::{MemoryPool, SpillFile};
use datafusion_expr::LogicalPlan;
use datafusion_optimizer::Optimizer;
use datafusion_physical_plan::ExecutionPlan;
use futures::{FutureExt, StreamExt, stream};
use std::sync::Arc;

/// The batch executor of a node.
pub struct Engine {
    cluster: Arc<dyn Cluster>,
    workspace: Workspace,
}

/// A plan that is ready to run once, in the transaction that it was planned for.
#[derive(Clone)]
pub(crate) struct PhysicalPlan {
    pub(super) localized: Arc<LocalizedPlan>,
    pub(super) operators: Arc<dyn ExecutionPlan>,
    /// Empty unless [`PhysicalPlan::add_estimates`] was called.
    pub(super) estimates: OperatorEstimates,
    /// The stages below `operators`, if the plan is distributed.
    pub(super) execution: Option<Arc<Execution>>,
    /// The views that those stages read.
    views: Option<Arc<dyn SharedViews>>,
}

impl PhysicalPlan {
    /// Returns the number of fragments that remain after reduction.
    pub(crate) fn fragments(&self) -> usize {
        self.localized.reductions.iter().map(|reduction| reduction.kept.len()).sum()
    }

    /// Returns true if the plan is distributed, or is expected to read many rows, here or at the sites.
    pub(crate) fn is_large(&self) -> bool {
        let LocalizedPlan { plan, fallback, .. } = &*self.localized;
        // A query that is pushed down counts only with its result, so the plan without pushdown shows its work.
        self.execution.is_some() || !fallback.iter().chain([plan]).all(reads_few_rows)
    }

    /// Assigns the planner's estimates to the operators, for EXPLAIN.
    pub(crate) fn add_estimates(&mut self) {
        self.estimates = OperatorEstimates::new(&self.localized.plan, &self.operators, &self.localized.estimates);
    }
}

impl Engine {
    /// Creates an engine for a node.
    pub fn new(cluster: Arc<dyn Cluster>, workspace: Workspace) -> Self {
        Engine { cluster, workspace }
    }

    /// Returns the directory for temporary files.
    pub fn spill_dir(&self) -> std::path::PathBuf {
        self.workspace.spill_dir.clone()
    }

    /// Optimizes a part of a query that `lower` has translated.
    pub(crate) fn optimize(&self, plan: LogicalPlan, interrupt: &Interrupt) -> Result<LogicalPlan> {
        let optimizer = Optimizer::with_rules(interrupt::interruptible_rules(rules::for_parts(), interrupt));
        optimizer.optimize(plan, &*self.workspace.optimizer_context, |_, _| {}).map_err(map_error)
    }

    /// Returns true if a join can run on the nodes of embedded tables.
    pub(crate) fn can_distribute(&self, mode: DistributionMode) -> bool {
        mode != DistributionMode::Off && self.workspace.tasks.is_some()
    }

    /// Localizes an optimized plan, and chooses the sites that it reads.
    pub(crate) fn localize(
        &self,
        plan: LogicalPlan,
        estimates: Estimates,
        txn: &Arc<dyn Transaction>,
    ) -> Result<LocalizedPlan> {
        let plan = guards::remove_markers(plan).and_then(|plan| put_build_sides_first(plan, &estimates));
        plan.and_then(|plan| localize::localize(plan, estimates, &self.cluster, txn)).map_err(map_error)
    }

    /// Plans the operators of a localized plan on this node.
    pub(crate) fn plan(&self, localized: LocalizedPlan, interrupt: &Interrupt) -> Result<PhysicalPlan> {
        let localized = Arc::new(localized);
        let operators = match (self.workspace.plan_operators(&localized.plan), &localized.fallback) {
            // Fall back to the plan without pushdown. DataFusion mishandles some orderings over a union: it drops one
            // of two sort keys that are equal in every branch, and then rejects its own plan as unsorted.
            (Err(error), Some(fallback)) => {
                tracing::debug!(%error, "could not plan query with pushdown to sites, planning without it");
                self.workspace.create_physical_plan(fallback)?
            }
            (planned, _) => planned.map_err(map_error)?,
        };
        interrupt.check()?;
        Ok(PhysicalPlan { localized, operators, estimates: OperatorEstimates::default(), execution: None, views: None })
    }

    /// Plans the operators of a localized plan, on several nodes if `mode` and the estimates favor that. This can take
    /// the statement's snapshots, so all its other plans must already be localized.
    pub(crate) async fn plan_distributed(
        &self,
        localized: LocalizedPlan,
        txn: &Arc<dyn Transaction>,
        mode: DistributionMode,
        interrupt: &Interrupt,
    ) -> Result<PhysicalPlan> {
        let Engine { cluster, workspace } = self;
        if let Some(tasks) = workspace.tasks.as_ref().filter(|_| mode != DistributionMode::Off) {
            let policy = Policy { mode, session: tasks.links.node, functions: tasks.functions };
            let distributor = Distributor { cluster, workspace, txn, policy, interrupt };
            if let Some(distributed) = distributor.distribute(&localized).boxed().await? {
                let fallback = Some(localized.without_pushdown().clone());
                return Ok(PhysicalPlan {
                    localized: Arc::new(LocalizedPlan { plan: distributed.root, fallback, ..localized }),
                    operators: distributed.operators,
                    estimates: OperatorEstimates::default(),
                    execution: Some(distributed.execution),
                    views: Some(distributed.views),
                });
            }
        }
        self.plan(localized, interrupt)
    }

    pub(crate) fn start(&self, plan: &PhysicalPlan) -> BatchStream {
        let database = plan.localized.database;
        if let (Some(execution), Some(views)) = (&plan.execution, &plan.views) {
            return views.guard(execution.start(&self.workspace, plan.operators.clone(), database));
        }
        self.workspace
            .start(plan.operators.clone(), database)
            .unwrap_or_else(|error| stream::iter([Err(error)]).boxed())
    }

    /// Starts a plan, and waits for all its rows unless they are too many.
    pub(crate) async fn run_ahead(&self, plan: &PhysicalPlan, interrupt: &Interrupt) -> Result<BatchStream> {
        speculation::read_ahead(
            self.start(plan),
            &self.workspace.runtime.disk_manager,
            plan.localized.database,
            interrupt,
        )
        .await
    }

    /// See [`Workspace::reserve_memory`].
    pub(crate) fn reserve_memory(&self) -> Box<dyn MemoryPool> {
        self.workspace.reserve_memory()
    }

    /// Returns the memory beyond which an operator of the row evaluator should spill now.
    pub(crate) fn spill_threshold(&self) -> usize {
        operators::spill_threshold(&*self.workspace.runtime.memory_pool, self.workspace.memory_limit)
    }

    /// Returns the memory that one spool may use.
    pub(crate) fn max_spool_bytes(&self) -> usize {
        self.workspace.spool_files().max_buffer_bytes()
    }

    pub(crate) fn create_spool_file(&self, database: atoll_model::DatabaseId) -> Result<Arc<dyn spool::SpillFile>> {
        self.workspace.spool_files().create(Some(Subject::Database(database)))
    }

    /// Creates a spill file for the row evaluator or for COPY.
    pub async fn create_spill_file(&self, database: atoll_model::DatabaseId) -> Result<Arc<dyn SpillFile>> {
        row_spill::create(Arc::clone(&self.workspace.runtime.disk_manager), Subject::Database(database)).await
    }
}
