//! Assigns the estimates of a logical plan to its physical operators, for EXPLAIN.
//!
//! Invariant: physical planning keeps the order of joins, of aggregates and of scans. If it changes the number of one
//! kind, the operators of that kind get no estimates.

use super::records::Estimates;
use super::sizes::Sizes;
use crate::node_address::address;
use crate::read::placement::below_row_operators;
use datafusion_expr::LogicalPlan;
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion_physical_plan::filter::FilterExec;
use std::collections::HashMap;
use std::sync::Arc;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Join,
    Aggregate,
    /// A scan, or the last filter of its rows.
    Scan,
}

/// The estimated rows of physical operators, by their address.
#[derive(Clone, Default)]
pub(in crate::read) struct OperatorEstimates(HashMap<usize, u64>);

impl OperatorEstimates {
    pub(in crate::read) fn new(logical: &LogicalPlan, physical: &Arc<dyn ExecutionPlan>, planned: &Estimates) -> Self {
        let mut sizes = Sizes::new(planned);
        let mut estimates = HashMap::new();
        for kind in [Kind::Scan, Kind::Join, Kind::Aggregate] {
            let nodes = logical_nodes(logical, kind);
            let operators = physical_nodes(physical, kind);
            if nodes.len() == operators.len() {
                let rows = nodes.into_iter().map(|node| sizes.of(node).rows.round() as u64);
                estimates.extend(operators.into_iter().zip(rows));
            }
        }
        OperatorEstimates(estimates)
    }

    pub(in crate::read) fn rows(&self, operator: &Arc<dyn ExecutionPlan>) -> Option<u64> {
        self.0.get(&address(&**operator)).copied()
    }
}

fn logical_nodes(plan: &LogicalPlan, kind: Kind) -> Vec<&LogicalPlan> {
    let mut found = Vec::new();
    let mut pending = vec![plan];
    while let Some(node) = pending.pop() {
        let own = match node {
            LogicalPlan::Join(_) => Some(Kind::Join),
            LogicalPlan::Aggregate(_) => Some(Kind::Aggregate),
            _ => below_row_operators(node).inputs().is_empty().then_some(Kind::Scan),
        };
        found.extend((own == Some(kind)).then_some(node));
        if own != Some(Kind::Scan) {
            pending.extend(node.inputs());
        }
    }
    found
}

fn physical_nodes(plan: &Arc<dyn ExecutionPlan>, kind: Kind) -> Vec<usize> {
    let mut found = Vec::new();
    let mut pending = vec![plan];
    while let Some(node) = pending.pop() {
        let own = match node.downcast_ref::<AggregateExec>() {
            Some(aggregate) => (*aggregate.mode() != AggregateMode::Partial).then_some(Kind::Aggregate),
            None if node.name().contains("Join") => Some(Kind::Join),
            None => (node.children().is_empty() || node.is::<FilterExec>() && is_scan(node)).then_some(Kind::Scan),
        };
        found.extend((own == Some(kind)).then(|| address(&**node)));
        if own != Some(Kind::Scan) {
            pending.extend(node.children());
        }
    }
    found
}

/// Returns true for a scan below operators that only filter, project or distribute its rows.
fn is_scan(node: &Arc<dyn ExecutionPlan>) -> bool {
    let passes_rows = matches!(node.name(), "FilterExec" | "ProjectionExec" | "RepartitionExec" | "CooperativeExec");
    node.children().into_iter().all(|input| passes_rows && is_scan(input))
}
