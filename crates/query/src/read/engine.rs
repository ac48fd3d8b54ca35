//! The query engine: session states for planning, optimization and execution.
//!
//! Invariant: every executed plan was localized for the transaction that it runs in. Localization replaces each table
//! with the fragments that the query needs, bound to that transaction.

use super::apply::{self, SubqueryContext, SubqueryContextExtension};
use super::catalog::{self, AtollSchemaProvider};
use super::error::map_error;
use super::interrupt::{self, Interrupt};
use super::localize::{self, LocalizedPlan};
use super::workspace::Workspace;
use crate::pg::zones::SessionZone;
use crate::pg::{self, SessionAccess, SessionHooks};
use crate::privileges::Identity;
use atoll_model::{Catalog, Result};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::session::BatchStream;
use atoll_sql::eval::MemoryPool;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::SchemaProvider;
use datafusion::common::config::ConfigExtension;
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::Optimizer;
use datafusion::physical_plan::ExecutionPlan;
use futures::{StreamExt, stream};
use std::borrow::Cow;
use std::sync::Arc;

/// Adds a config extension to `state`, so that functions can read it during both planning and execution.
fn insert_extension<T: ConfigExtension>(state: &mut SessionState, extension: T) {
    state.config_mut().options_mut().extensions.insert(extension);
    let options = state.config_options().clone();
    state.execution_props_mut().mark_start_execution(options);
}

/// The query engine, which optimizes and executes bound plans.
#[derive(Clone)]
pub(crate) struct Engine {
    cluster: Arc<dyn Cluster>,
    workspace: Workspace,
    /// The optimizer for lowered plans.
    optimizer: Optimizer,
}

/// A plan that is ready to run once, in the transaction that it was planned for.
#[derive(Clone)]
pub(crate) struct PhysicalPlan {
    pub(super) localized: Arc<LocalizedPlan>,
    pub(super) operators: Arc<dyn ExecutionPlan>,
}

impl PhysicalPlan {
    /// Returns the number of fragments that remain after reduction.
    pub(crate) fn fragments(&self) -> usize {
        self.localized.reductions.iter().map(|reduction| reduction.kept.len()).sum()
    }
}

impl Engine {
    /// Creates an engine for a node.
    pub(crate) fn new(cluster: Arc<dyn Cluster>, workspace: Workspace) -> Self {
        let rules = interrupt::interruptible_rules(super::rules::for_lowered_plans());
        Engine { cluster, workspace, optimizer: Optimizer::with_rules(rules) }
    }

    /// Optimizes, localizes and plans a part of a query that `lower` has translated.
    ///
    /// # Errors
    /// Returns planning errors.
    pub(crate) async fn plan_lowered(
        &self,
        plan: LogicalPlan,
        txn: &Arc<dyn Transaction>,
        interrupt: &Interrupt,
    ) -> Result<PhysicalPlan> {
        let state = &*self.workspace.template;
        let plan = self.optimizer.optimize(plan, state, |_, _| {}).map_err(map_error)?;
        self.plan(state, plan, txn, Some(Arc::new(interrupt.clone()))).await
    }

    /// Starts a plan from [`Engine::plan_lowered`].
    pub(crate) fn start_lowered(&self, plan: &PhysicalPlan) -> BatchStream {
        let started = self.start(&self.workspace.template, plan.operators.clone());
        started.map_or_else(|error| stream::iter([Err(error)]).boxed(), |(_, batches)| batches)
    }

    /// See [`Workspace::reserve_memory`].
    pub(crate) fn reserve_memory(&self) -> Box<dyn MemoryPool> {
        self.workspace.reserve_memory()
    }

    /// Creates a session state for planning against `catalog`.
    ///
    /// # Errors
    /// `Internal` if functions cannot be registered.
    pub(crate) fn session_state(
        &self,
        catalog: &Arc<Catalog>,
        show_hidden: bool,
        identity: &Identity,
    ) -> Result<SessionState> {
        let mut template = self.workspace.template.as_ref().clone();
        pg::register(&mut template, catalog, identity).map_err(map_error)?;
        insert_extension(&mut template, SessionZone(identity.zone.clone()));
        let template = Arc::new(template);
        let system_schemas: Arc<[(String, Arc<dyn SchemaProvider>)]> =
            pg::schemas(catalog, &self.cluster).into_iter().map(|(name, schema)| (name.to_owned(), schema)).collect();
        let public = AtollSchemaProvider::new(catalog.clone(), show_hidden, template.clone(), system_schemas.clone());
        catalog::with_public_schema(&template, Arc::new(public), &system_schemas).map_err(map_error)
    }

    /// Returns a copy of `state` whose functions can access the session.
    pub(crate) fn with_session_access(&self, state: &SessionState, access: Arc<dyn SessionAccess>) -> SessionState {
        let mut state = state.clone();
        insert_extension(&mut state, SessionHooks(Some(access)));
        state
    }

    /// Optimizes a plan. Its parameters may be unbound.
    ///
    /// # Errors
    /// Fails if type checking fails.
    pub(crate) fn optimize(&self, state: &SessionState, plan: &LogicalPlan) -> Result<LogicalPlan> {
        state.optimize(plan).map_err(map_error)
    }

    /// Returns the state in which to execute `plan`. If the plan has per-row subqueries, the state carries the
    /// transaction for them.
    pub(super) fn with_subqueries<'s>(
        &self,
        state: &'s SessionState,
        plan: &LogicalPlan,
        txn: &Arc<dyn Transaction>,
        interrupt: &Option<Arc<Interrupt>>,
    ) -> Cow<'s, SessionState> {
        if !apply::plan_contains_apply(plan) {
            return Cow::Borrowed(state);
        }
        let subquery_context = SubqueryContext {
            engine: self.clone(),
            state: state.clone(),
            txn: txn.clone(),
            interrupt: interrupt.clone(),
        };
        let mut state = state.clone();
        state.config_mut().options_mut().extensions.insert(SubqueryContextExtension(Some(Arc::new(subquery_context))));
        Cow::Owned(state)
    }

    /// Localizes an optimized plan, and plans its operators.
    pub(super) async fn plan(
        &self,
        state: &SessionState,
        plan: LogicalPlan,
        txn: &Arc<dyn Transaction>,
        interrupt: Option<Arc<Interrupt>>,
    ) -> Result<PhysicalPlan> {
        let localized = Arc::new(localize::localize(plan, &self.cluster, txn).map_err(map_error)?);
        let mut operators = self.create_physical_plan(state, &localized).await?;
        if let Some(interrupt) = &interrupt {
            operators = interrupt::interruptible(operators, interrupt).map_err(map_error)?;
        }
        Ok(PhysicalPlan { localized, operators })
    }

    /// Creates the physical plan for a localized plan.
    ///
    /// # Errors
    /// `NotSupported` if DataFusion cannot execute the plan.
    async fn create_physical_plan(
        &self,
        state: &SessionState,
        localized: &LocalizedPlan,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        match (self.workspace.create_physical_plan(state, &localized.plan).await, &localized.fallback) {
            // Fall back to the plan without pushdown. DataFusion mishandles some orderings over a union: it drops one
            // of two sort keys that are equal in every branch, and then rejects its own plan as unsorted.
            (Err(error), Some(fallback_plan)) => {
                tracing::debug!(%error, "could not plan query with pushdown to sites, planning without it");
                self.workspace.create_physical_plan(state, fallback_plan).await
            }
            (planned, _) => planned,
        }
    }

    /// Starts executing a physical plan. See [`Workspace::start`].
    pub(super) fn start(&self, state: &SessionState, plan: Arc<dyn ExecutionPlan>) -> Result<(SchemaRef, BatchStream)> {
        self.workspace.start(state, plan)
    }

    /// Executes an optimized plan in a transaction. Its parameters must already be bound.
    ///
    /// # Errors
    /// Returns planning errors. Execution errors are returned through the stream.
    pub(crate) async fn execute(
        &self,
        state: &SessionState,
        plan: &LogicalPlan,
        txn: Arc<dyn Transaction>,
        interrupt: Option<Arc<Interrupt>>,
    ) -> Result<(SchemaRef, BatchStream)> {
        let state = self.with_subqueries(state, plan, &txn, &interrupt);
        let plan = self.plan(&state, plan.clone(), &txn, interrupt).await?;
        crate::metrics::record_statement(plan.fragments());
        self.start(&state, plan.operators)
    }
}
