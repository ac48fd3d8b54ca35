//! Connects physical operators with the logical ones that have their aliases and their estimates.
//!
//! Invariant: physical planning keeps the order of scans, of joins, of aggregates and of windows. If it changes the
//! number of one kind, the operators of that kind have no anchor, and their estimates follow from their inputs.

use crate::explain::{Kind, Property, Tree, UNKNOWN_SELECTIVITY};
use crate::node_address::address;
use crate::read::estimates::{Estimates, Sizes};
use crate::read::sites;
use datafusion_expr::{LogicalPlan, TableScan};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode};
use std::collections::HashMap;
use std::sync::Arc;

#[derive(Clone, Copy, PartialEq)]
enum Class {
    Scan,
    Join,
    Aggregate,
    Window,
}

/// A logical operator that physical planning keeps.
pub(super) struct Anchor<'p> {
    class: Class,
    pub operator: &'p LogicalPlan,
    /// The last of the filters and projections directly above the operator, or the operator itself.
    top: &'p LogicalPlan,
}

/// Returns the anchors of a plan in preorder.
pub(super) fn anchors(plan: &LogicalPlan) -> Vec<Anchor<'_>> {
    let mut found = Vec::<Anchor<'_>>::new();
    let mut pending = vec![(plan, plan)];
    while let Some((operator, top)) = pending.pop() {
        let inputs = operator.inputs();
        let class = match operator {
            LogicalPlan::Join(_) => Some(Class::Join),
            LogicalPlan::Aggregate(_) => Some(Class::Aggregate),
            LogicalPlan::Window(_) => Some(Class::Window),
            _ => inputs.is_empty().then_some(Class::Scan),
        };
        found.extend(class.map(|class| Anchor { class, operator, top }));
        let is_row_wise = matches!(operator, LogicalPlan::Filter(_) | LogicalPlan::Projection(_));
        pending.extend(inputs.into_iter().rev().map(|input| (input, if is_row_wise { top } else { input })));
    }
    found
}

/// Returns the position of each physical operator's anchor, by the operator's address.
pub(super) fn origins(plan: &Arc<dyn ExecutionPlan>, anchors: &[Anchor<'_>]) -> HashMap<usize, usize> {
    let mut operators = Vec::new();
    let mut pending = vec![plan];
    while let Some(operator) = pending.pop() {
        let inputs = operator.children();
        let class = match operator.downcast_ref::<AggregateExec>() {
            Some(aggregate) => (*aggregate.mode() != AggregateMode::Partial).then_some(Class::Aggregate),
            None if operator.name().contains("Join") => Some(Class::Join),
            None if operator.name().contains("Window") => Some(Class::Window),
            None => inputs.is_empty().then_some(Class::Scan),
        };
        operators.push((class, address(&**operator)));
        pending.extend(inputs.into_iter().rev());
    }
    let mut origins = HashMap::new();
    for class in [Class::Scan, Class::Join, Class::Aggregate, Class::Window] {
        let physical: Vec<usize> = operators.iter().filter(|(own, _)| *own == Some(class)).map(|(_, at)| *at).collect();
        let logical: Vec<usize> = (0..anchors.len()).filter(|at| anchors[*at].class == class).collect();
        if physical.len() == logical.len() {
            origins.extend(physical.into_iter().zip(logical));
        }
    }
    origins
}

/// Returns the scans of a plan from left to right.
pub(super) fn scans(plan: &LogicalPlan) -> Vec<&TableScan> {
    anchors(plan).into_iter().filter_map(|anchor| as_scan(anchor.operator)).collect()
}

pub(super) fn as_scan(plan: &LogicalPlan) -> Option<&TableScan> {
    if let LogicalPlan::TableScan(scan) = plan { Some(scan) } else { None }
}

/// Gives the nodes of a task the estimates of its logical plan.
pub(in crate::read) fn estimate<'p>(tree: &mut Tree, plan: &'p LogicalPlan, estimates: &'p Estimates) {
    let anchors = anchors(plan);
    let mut sizes = Sizes::new(estimates);
    for position in 0..tree.nodes.len() {
        let node = &tree.nodes[position];
        let anchor = node.origin.and_then(|origin| anchors.get(origin));
        let rows = match anchor {
            Some(anchor) => sizes.of(anchor.top).rows,
            None if node.get(Property::Filter).is_some() => tree.derived_rows(node) * UNKNOWN_SELECTIVITY,
            None => tree.derived_rows(node),
        };
        let read_rows = match anchor.and_then(|anchor| as_scan(anchor.operator)) {
            Some(scan) if let Some((replaced, _)) = sites::pushed_down_plan(scan) => {
                scans(replaced).into_iter().map(|own| sizes.read_rows(own)).sum::<f64>()
            }
            // A sequential scan knows the sizes of its fragments, unless they have not been reported.
            Some(scan) if node.kind != Kind::SeqScan || node.read_rows == 0.0 => sizes.read_rows(scan),
            _ => node.read_rows,
        };
        let node = &mut tree.nodes[position];
        node.set_rows(rows);
        node.read_rows = read_rows;
    }
}
