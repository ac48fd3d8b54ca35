//! The operators of a plan with their statistics, in a form that other nodes can send for EXPLAIN.
//!
//! Invariant: a list of operators is a tree in preorder.

use super::estimates::OperatorEstimates;
use super::operator_profile::OperatorProfile;
use super::properties::InputExec;
use super::scan::FragmentScanExec;
use super::sites::SiteQueryExec;
use super::transport::input::ExchangeExec;
use datafusion_physical_plan::{DisplayFormatType, ExecutionPlan};
use std::fmt;
use std::sync::Arc;

struct NodeDisplay<'a>(&'a dyn ExecutionPlan);

impl fmt::Display for NodeDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_as(DisplayFormatType::Default, f)
    }
}

/// Lists the operators of a plan, without its `InputExec` wrappers.
pub(super) fn operators(plan: &Arc<dyn ExecutionPlan>, estimates: &OperatorEstimates) -> Vec<OperatorProfile> {
    let mut operators = Vec::new();
    let mut pending = vec![(plan, 0)];
    while let Some((plan, depth)) = pending.pop() {
        if let Some(wrapper) = plan.downcast_ref::<InputExec>() {
            pending.push((wrapper.input(), depth));
            continue;
        }
        let metrics = plan.metrics().unwrap_or_default();
        let input = plan.downcast_ref::<ExchangeExec>().map(|exchange| &exchange.input);
        operators.push(OperatorProfile {
            depth,
            name: plan.name().to_owned(),
            detail: NodeDisplay(plan.as_ref()).to_string(),
            estimated_rows: input.map(|input| input.rows).or_else(|| estimates.rows(plan)),
            rows: actual_rows(plan),
            compute_nanos: metrics.elapsed_compute().unwrap_or(0),
            spilled_bytes: metrics.spilled_bytes().unwrap_or(0),
            input_stage: input.map(|input| input.stage),
        });
        pending.extend(plan.children().into_iter().rev().map(|child| (child, depth + 1)));
    }
    operators
}

pub(super) fn actual_rows(plan: &Arc<dyn ExecutionPlan>) -> Option<usize> {
    plan.metrics()?
        .output_rows()
        .or_else(|| plan.downcast_ref::<FragmentScanExec>().map(|scan| scan.total_shipped().0))
        .or_else(|| plan.downcast_ref::<SiteQueryExec>().map(|query| query.shipped().0))
}
