//! Decides whether to distribute a plan, shares the snapshot with its tasks, and prepares them.
//!
//! Invariant: no row is read here, so the undistributed plan can still run if any step but sharing fails.

use super::codec::plan_format;
use super::planner::{self, DistributionMode, Placed, Policy, ViewNodes};
use super::runtime::Execution;
use super::stages::{self, Locations};
use crate::interrupt::Interrupt;
use crate::read::error::map_error;
use crate::read::estimates::Sizes;
use crate::read::localize::LocalizedPlan;
use crate::read::size::reads_few_rows;
use crate::read::workspace::Workspace;
use atoll_model::{Error, RelationId, Result};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use atoll_ports::counters::Subject;
use atoll_ports::exchange::SharedViews;
use datafusion_expr::LogicalPlan;
use datafusion_physical_plan::ExecutionPlan;
use std::sync::Arc;

/// Number of rows below which shipping them to the session is cheaper than starting tasks.
const MIN_SHIPPED_ROWS: f64 = 16_384.0;
/// The greatest share of those rows that the session may still read in a distributed plan.
const MAX_REMAINING_SHARE: f64 = 0.75;
/// Maximum number of stages in one plan.
const MAX_STAGES: usize = 64;

/// A plan whose tasks are prepared on their nodes.
pub(in crate::read) struct DistributedPlan {
    /// The part that runs in the session, and its operators.
    pub root: LogicalPlan,
    pub operators: Arc<dyn ExecutionPlan>,
    pub execution: Arc<Execution>,
    pub views: Arc<dyn SharedViews>,
}

/// Distributes the plans of one statement.
pub(in crate::read) struct Distributor<'a> {
    pub cluster: &'a Arc<dyn Cluster>,
    pub workspace: &'a Workspace,
    pub txn: &'a Arc<dyn Transaction>,
    pub policy: Policy,
    pub interrupt: &'a Interrupt,
}

impl Distributor<'_> {
    /// Returns `None` if the plan should run as it is.
    ///
    /// # Errors
    /// Those of opening the snapshots.
    pub async fn distribute(&self, localized: &LocalizedPlan) -> Result<Option<DistributedPlan>> {
        let plan = localized.without_pushdown();
        let is_auto = self.policy.mode == DistributionMode::Auto;
        if is_auto && (localized.fallback.is_none() || reads_few_rows(plan)) {
            return Ok(None);
        }
        let fragments = stages::fragments(plan);
        let predicted: ViewNodes =
            fragments.iter().filter_map(|own| Some((key(own), self.txn.view_node(own)?))).collect();
        if predicted.is_empty() {
            return Ok(None);
        }
        let Some(placed) = self.place(localized, &predicted) else { return Ok(None) };

        let views = self.txn.share_views(&fragments, &plan_format()).await?;
        let locations: Locations =
            fragments.iter().zip(views.locations()).filter_map(|(own, view)| Some((key(own), (*view)?))).collect();
        let actual: ViewNodes = locations.iter().map(|(key, view)| (*key, view.node)).collect();
        let placed = if actual == predicted { Some(placed) } else { self.place(localized, &actual) };
        let Some(placed) = placed else { return Ok(None) };
        Ok(self.prepare(&placed, &locations, views).await.inspect_err(log_fallback).ok())
    }

    /// Places the plan, unless the undistributed plan is expected to be as good.
    fn place(&self, localized: &LocalizedPlan, views: &ViewNodes) -> Option<Placed> {
        let mut sizes = Sizes::new(&localized.estimates);
        let shipped = (self.policy.mode == DistributionMode::Auto).then(|| sizes.shipped_rows(&localized.plan));
        if shipped.is_some_and(|rows| rows < MIN_SHIPPED_ROWS) {
            return None;
        }
        let placed = planner::place(localized.without_pushdown(), sizes, views, self.policy);
        let placed = placed.map_err(map_error).inspect_err(log_fallback).ok()?;
        let is_better = shipped.is_none_or(|rows| placed.session_rows() < rows * MAX_REMAINING_SHARE);
        (is_better && (1..=MAX_STAGES).contains(&placed.stages())).then_some(placed)
    }

    async fn prepare(
        &self,
        placed: &Placed,
        locations: &Locations,
        views: Arc<dyn SharedViews>,
    ) -> Result<DistributedPlan> {
        let (root, stages) = stages::cut(placed, locations, self.cluster, self.txn, self.policy.functions)?;
        let operators = self.workspace.create_physical_plan(&root)?;
        let database = Subject::Database(self.txn.counters().database());
        let execution = Execution::prepare(self.workspace, database, stages, self.interrupt).await?;
        Ok(DistributedPlan { root, operators, execution, views })
    }
}

fn key(fragment: &FragmentRef) -> (RelationId, usize) {
    (fragment.table.id, fragment.position)
}

fn log_fallback(error: &Error) {
    tracing::debug!(%error, "could not distribute query, running it on this node");
}
