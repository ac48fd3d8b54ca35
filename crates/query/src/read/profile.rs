//! The operators of a plan with their statistics, in a form that other nodes can send for EXPLAIN.
//!
//! Invariant: a list of operators is a tree in preorder.

use super::exchange::runtime::{ExchangeExec, StageProfile};
use super::optimizer::OperatorEstimates;
use super::properties::InputExec;
use super::scan::FragmentScanExec;
use super::sites::SiteQueryExec;
use datafusion::physical_plan::{DisplayFormatType, ExecutionPlan};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// One line of a plan.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct OperatorProfile {
    pub depth: usize,
    pub name: String,
    pub detail: String,
    pub estimated_rows: Option<u64>,
    pub rows: Option<usize>,
    pub compute_nanos: usize,
    pub spilled_bytes: usize,
    /// The stage that an exchange reads.
    pub input_stage: Option<usize>,
}

impl OperatorProfile {
    fn add(&mut self, other: &OperatorProfile) {
        self.rows = self.rows.into_iter().chain(other.rows).reduce(|a, b| a + b);
        self.estimated_rows = self.estimated_rows.zip(other.estimated_rows).map(|(a, b)| a.saturating_add(b));
        self.compute_nanos += other.compute_nanos;
        self.spilled_bytes += other.spilled_bytes;
    }

    fn shape(&self) -> (usize, &str, Option<usize>) {
        (self.depth, &self.name, self.input_stage)
    }
}

struct NodeDisplay<'a>(&'a dyn ExecutionPlan);

impl fmt::Display for NodeDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_as(DisplayFormatType::Default, f)
    }
}

/// Lists the operators of a plan, without its `InputExec` wrappers.
pub(super) fn operators(plan: &Arc<dyn ExecutionPlan>, estimates: &OperatorEstimates) -> Vec<OperatorProfile> {
    let (mut operators, mut pending) = (Vec::new(), vec![(plan, 0)]);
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

/// Builds one tree from the operators of all stages. Each stage appears below the first exchange that reads it.
pub(super) struct StageTree<'a> {
    pub stages: Vec<StageProfile>,
    /// True if tasks with the same operators are shown once, with the sums of their statistics.
    pub combines_tasks: bool,
    pub output: &'a mut Vec<OperatorProfile>,
}

impl StageTree<'_> {
    pub fn append(&mut self, operators: Vec<OperatorProfile>, indent: usize) {
        for operator in operators {
            let depth = operator.depth + indent;
            let Some(stage) = operator.input_stage.filter(|stage| *stage < self.stages.len()) else {
                self.output.push(OperatorProfile { depth, ..operator });
                continue;
            };
            let detail = format!("Exchange: {} from stage {}", self.stages[stage].method, stage + 1);
            self.output.push(OperatorProfile { depth, detail, ..operator });
            self.append_stage(stage, depth + 1);
        }
    }

    fn append_stage(&mut self, stage: usize, depth: usize) {
        let mut groups: Vec<(Vec<String>, Vec<OperatorProfile>)> = Vec::new();
        for (task, _) in std::mem::take(&mut self.stages[stage].tasks) {
            match groups.iter_mut().find(|(_, own)| self.combines_tasks && have_same_shape(own, &task.operators)) {
                Some((nodes, operators)) => {
                    nodes.push(task.node.to_string());
                    operators.iter_mut().zip(&task.operators).for_each(|(sum, operator)| sum.add(operator));
                }
                None => groups.push((vec![task.node.to_string()], task.operators)),
            }
        }
        for (nodes, operators) in groups {
            let noun = if nodes.len() == 1 { "node" } else { "nodes" };
            let detail = format!("Stage {} on {noun} {}", stage + 1, nodes.join(", "));
            self.output.push(OperatorProfile { depth, name: "Stage".to_owned(), detail, ..OperatorProfile::default() });
            self.append(operators, depth + 1);
        }
    }
}

fn have_same_shape(first: &[OperatorProfile], second: &[OperatorProfile]) -> bool {
    first.iter().map(OperatorProfile::shape).eq(second.iter().map(OperatorProfile::shape))
}
