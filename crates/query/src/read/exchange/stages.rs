//! Cuts a placed plan at its exchanges, and builds the logical plan of each task.
//!
//! Invariant: each fragment of a scan is read by exactly one task. Each stage has one consumer, which follows it in the
//! list of stages.

use super::codec;
use super::planner::Placed;
use super::runtime::{StageSpec, TaskPlan, TaskSpec};
use crate::read::FunctionCodec;
use crate::read::error::map_error;
use crate::read::localize;
use crate::read::rewriting;
use crate::read::sites::scan_of_fragments;
use crate::read::table::table_of;
use crate::read::transport::input::StageInput;
use atoll_model::{NodeId, RelationId, Result, SiteId};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use atoll_ports::exchange::ViewLocation;
use datafusion_common::tree_node::{Transformed, TransformedResult};
use datafusion_expr::{EmptyRelation, LogicalPlan};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The view of each fragment that has one, by the fragment's table and position.
pub(super) type Locations = BTreeMap<(RelationId, usize), ViewLocation>;

/// Returns the plan that produces the result in the session, and the stages below it.
pub(super) fn cut(
    root: &Placed,
    locations: &Locations,
    cluster: &Arc<dyn Cluster>,
    txn: &Arc<dyn Transaction>,
    functions: &dyn FunctionCodec,
) -> Result<(LogicalPlan, Vec<StageSpec>)> {
    let mut builder = StageBuilder { locations, cluster, txn, functions, stages: Vec::new() };
    Ok((builder.session_plan(root)?, builder.stages))
}

/// Returns the fragments that a localized plan scans, each once.
pub(super) fn fragments(plan: &LogicalPlan) -> Vec<FragmentRef> {
    let mut found = BTreeMap::new();
    let mut pending = vec![plan];
    while let Some(node) = pending.pop() {
        pending.extend(node.inputs());
        if let LogicalPlan::TableScan(scan) = node
            && let Some(stored) = table_of(scan)
        {
            for &position in stored.bound.iter().flat_map(|binding| &binding.fragments) {
                found.insert((stored.table.id, position), FragmentRef { table: stored.table.clone(), position });
            }
        }
    }
    found.into_values().collect()
}

struct StageBuilder<'a> {
    locations: &'a Locations,
    cluster: &'a Arc<dyn Cluster>,
    txn: &'a Arc<dyn Transaction>,
    functions: &'a dyn FunctionCodec,
    stages: Vec<StageSpec>,
}

impl StageBuilder<'_> {
    /// Builds a plan whose scans use the transaction, with the usual pushdown to sites.
    fn session_plan(&mut self, placed: &Placed) -> Result<LogicalPlan> {
        let plan = self.plans(placed)?.into_values().next().unwrap_or_else(|| without_rows(placed));
        Ok(localize::push_down(&plan, self.cluster, self.txn).map_err(map_error)?.unwrap_or(plan))
    }

    /// Builds the plan of an operator for each of its nodes, and adds the stages that those plans read.
    fn plans(&mut self, placed: &Placed) -> Result<BTreeMap<NodeId, LogicalPlan>> {
        if let Some(exchange) = &placed.exchange {
            let tasks = self.tasks(&placed.inputs[0])?;
            let hash_columns = exchange.hash_columns.clone();
            let shares = if hash_columns.is_some() { placed.nodes.len() } else { 1 };
            let rows = (placed.size.rows / shares as f64).ceil() as u64;
            let input = StageInput::plan(self.stages.len(), placed.plan.schema().clone(), rows).map_err(map_error)?;
            self.stages.push(StageSpec { tasks, consumers: placed.nodes.clone(), hash_columns });
            return Ok(placed.nodes.iter().map(|node| (*node, input.clone())).collect());
        }
        let mut inputs = Vec::new();
        for input in &placed.inputs {
            inputs.push((input, self.plans(input)?));
        }
        let plans = placed.nodes.iter().map(|node| {
            let own = inputs.iter_mut().map(|(input, plans)| plans.remove(node).unwrap_or_else(|| without_rows(input)));
            self.operator(placed, *node, own.collect()).map(|plan| (*node, plan))
        });
        plans.collect()
    }

    fn operator(&self, placed: &Placed, node: NodeId, inputs: Vec<LogicalPlan>) -> Result<LogicalPlan> {
        if let LogicalPlan::TableScan(scan) = &*placed.plan
            && let Some(stored) = table_of(scan).filter(|_| !placed.is_in_session)
        {
            let all = stored.bound.iter().flat_map(|binding| binding.fragments.iter().copied());
            let own = all.filter(|at| self.locations.get(&(stored.table.id, *at)).is_some_and(|at| at.node == node));
            return Ok(scan_of_fragments(scan, stored, own.collect(), None));
        }
        let plan = LogicalPlan::clone(&placed.plan);
        let mut inputs = inputs.into_iter();
        rewriting::inputs(plan, &mut |old| Ok(Transformed::yes(inputs.next().unwrap_or(old)))).data().map_err(map_error)
    }

    fn tasks(&mut self, placed: &Placed) -> Result<Vec<TaskSpec>> {
        if placed.is_in_session {
            let plan = self.session_plan(placed)?;
            let node = placed.nodes[0];
            let reads = self.reads(&plan);
            let logical = plan.clone();
            return Ok(vec![TaskSpec { node, plan: TaskPlan::Local(plan), reads, logical }]);
        }
        let mut tasks = Vec::new();
        for (node, plan) in self.plans(placed)? {
            let token = |own: &FragmentRef| self.locations.get(&(own.table.id, own.position)).map(|view| view.token);
            let encoded = TaskPlan::Encoded(codec::encode(&plan, &token, self.functions)?);
            tasks.push(TaskSpec { node, plan: encoded, reads: self.reads(&plan), logical: plan });
        }
        Ok(tasks)
    }

    fn reads(&self, plan: &LogicalPlan) -> Vec<(SiteId, String)> {
        let name = |own: &FragmentRef| own.table.fragments[own.position].name.clone();
        fragments(plan).iter().map(|own| (self.txn.site_for_read(own), name(own))).collect()
    }
}

fn without_rows(placed: &Placed) -> LogicalPlan {
    LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: false, schema: placed.plan.schema().clone() })
}
