//! The stage planner: assigns each operator of a localized plan to nodes, and adds the exchanges between them.
//!
//! Invariant: the placed plan returns the same rows. An exchange loses the order of rows, so every sort and every limit
//! is completed in the session, where the filters and projections above it stay too.

mod grouping;
mod join;
mod partitioning;
mod placed;
mod policy;
mod reducer;

pub(super) use placed::Placed;
pub use policy::DistributionMode;
pub(in crate::read) use policy::Policy;

use super::codec::can_encode;
use crate::read::estimates::{Size, Sizes};
use crate::read::sites::{has_volatile_call, limit_row_count};
use crate::read::table::table_of;
use atoll_model::{NodeId, RelationId};
use datafusion_common::Result;
use datafusion_expr::{Join, Limit, LogicalPlan, TableScan, lit};
use partitioning::Partitioning;
use reducer::Reducer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The node of each fragment that has a view, by the fragment's table and position.
pub(super) type ViewNodes = BTreeMap<(RelationId, usize), NodeId>;

/// Places a plan, and gathers its result in the session.
pub(super) fn place<'p>(plan: &'p LogicalPlan, sizes: Sizes<'p>, views: &ViewNodes, policy: Policy) -> Result<Placed> {
    Ok(Planner { sizes, views, policy }.place(plan)?.gather(policy.session))
}

struct Planner<'p, 'v> {
    sizes: Sizes<'p>,
    views: &'v ViewNodes,
    policy: Policy,
}

impl<'p> Planner<'p, '_> {
    fn place(&mut self, plan: &'p LogicalPlan) -> Result<Placed> {
        let mut inputs = Vec::new();
        for input in plan.inputs() {
            inputs.push(self.place(input)?);
        }
        self.operator(plan, inputs)
    }

    fn operator(&mut self, plan: &'p LogicalPlan, mut inputs: Vec<Placed>) -> Result<Placed> {
        let size = self.sizes.of(plan);
        let inputs = match plan {
            _ if has_volatile_call(plan) || !can_encode(plan, self.policy.functions) => {
                return Ok(self.in_session(plan, inputs, size));
            }
            LogicalPlan::TableScan(scan) if let Some(placed) = self.scan(scan, size) => return Ok(placed),
            _ if inputs.iter().all(|input| input.is_in_session) => return Ok(self.in_session(plan, inputs, size)),
            LogicalPlan::Filter(_) | LogicalPlan::Projection(_) => inputs,
            LogicalPlan::Union(_) => inputs.into_iter().map(Placed::leave_session).collect(),
            LogicalPlan::Join(join) => self.join_inputs(join, inputs.remove(0), inputs.remove(0))?,
            LogicalPlan::Aggregate(own) => return grouping::aggregate(own, inputs.remove(0), size, self.policy),
            LogicalPlan::Window(own) => {
                vec![grouping::group(inputs.remove(0), grouping::window_keys(own), self.policy)?]
            }
            LogicalPlan::Sort(sort) if let Some(rows) = sort.fetch => {
                vec![self.gather_first_rows(plan.clone(), inputs.remove(0), rows as f64)]
            }
            LogicalPlan::Limit(limit) if let Some(rows) = limit_row_count(limit) => {
                let limit = Limit { skip: None, fetch: Some(Box::new(lit(rows))), input: limit.input.clone() };
                vec![self.gather_first_rows(LogicalPlan::Limit(limit), inputs.remove(0), rows as f64)]
            }
            _ => return Ok(self.in_session(plan, inputs, size)),
        };
        Ok(Placed::operator(plan.clone(), inputs, size))
    }

    fn in_session(&self, plan: &LogicalPlan, inputs: Vec<Placed>, size: Size) -> Placed {
        let session = self.policy.session;
        let inputs = inputs.into_iter().map(|input| input.gather(session)).collect();
        Placed { nodes: vec![session], is_in_session: true, ..Placed::operator(plan.clone(), inputs, size) }
    }

    /// Places a scan on the nodes of its fragments, if all of them have views.
    fn scan(&self, scan: &TableScan, size: Size) -> Option<Placed> {
        let stored = table_of(scan)?;
        let locate = |position: &usize| Some((*position, *self.views.get(&(stored.table.id, *position))?));
        let fragments = stored.bound.as_ref()?.fragments.iter().map(locate).collect::<Option<BTreeMap<_, _>>>()?;
        Some(Placed {
            plan: Arc::new(LogicalPlan::TableScan(scan.clone())),
            exchange: None,
            inputs: Vec::new(),
            nodes: fragments.values().copied().collect::<BTreeSet<_>>().into_iter().collect(),
            is_in_session: false,
            size,
            partitionings: Partitioning::of_scan(scan, &stored.table, fragments).into_iter().collect(),
        })
    }

    fn join_inputs(&mut self, join: &'p Join, build: Placed, probe: Placed) -> Result<Vec<Placed>> {
        let reduction = self.sizes.key_reduction(join);
        let reducer = reduction.and_then(|reduction| Reducer::new(&build, &reduction, self.policy));
        let [build, mut probe] = join::bring_together(join, build, probe, self.policy)?;
        if let Some(reducer) = reducer {
            reducer.apply(&mut probe)?;
        }
        Ok(vec![build, probe])
    }

    /// Runs an operator that keeps at most `rows` rows on each node of its input, and gathers them.
    fn gather_first_rows(&self, operator: LogicalPlan, input: Placed, rows: f64) -> Placed {
        let size = Size { rows: input.size.rows.min(rows * input.nodes.len() as f64), ..input.size };
        Placed::operator(operator, vec![input], size).gather(self.policy.session)
    }
}
