//! Replaces each tree of joins in a plan with the cheapest equivalent one.
//!
//! Invariant: every operator outside those trees keeps its columns and their order.

use super::estimator::Estimator;
use super::graph::JoinGraph;
use super::search::{self, Tree};
use super::tables::Tables;
use crate::read::rewriting;
use datafusion::common::tree_node::{Transformed, TransformedResult};
use datafusion::common::{Column, JoinConstraint, JoinType, NullEquality, Result, internal_datafusion_err};
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, Filter, Join, LogicalPlan, Projection};
use std::collections::HashSet;
use std::sync::Arc;

pub(in crate::read) fn has_join(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Join(_)) || plan.inputs().into_iter().any(has_join)
}

/// Orders the joins of an optimized plan.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(in crate::read) fn order_joins(plan: &LogicalPlan, tables: Tables<'_>) -> Result<LogicalPlan> {
    rewrite(&mut Estimator::new(tables), plan)
}

fn rewrite<'p>(estimator: &mut Estimator<'p>, plan: &'p LogicalPlan) -> Result<LogicalPlan> {
    let (joins, outputs) = match plan {
        LogicalPlan::Projection(projection) => (&*projection.input, Some(&projection.expr)),
        _ => (plan, None),
    };
    let Some(graph) = JoinGraph::of(joins) else {
        let inputs = plan.inputs().into_iter().map(|input| rewrite(estimator, input));
        let mut inputs = inputs.collect::<Result<Vec<_>>>()?.into_iter();
        return rewriting::inputs(plan.clone(), &mut |old| Ok(Transformed::yes(inputs.next().unwrap_or(old)))).data();
    };
    let tree = search::cheapest_tree(&graph, &estimator.cardinalities(&graph), estimator.tables)
        .ok_or_else(|| internal_datafusion_err!("no join order satisfies the outer joins"))?;
    let inputs = graph.inputs.iter().map(|input| rewrite(estimator, input.plan)).collect::<Result<Vec<_>>>()?;
    let outputs = outputs.cloned().unwrap_or_else(|| columns(plan));
    let joined = assemble(&graph, &inputs, &tree, &outputs.iter().flat_map(Expr::column_refs).collect())?;
    project(joined, outputs)
}

/// Builds the plan of a tree, with at least its `needed` columns.
fn assemble(
    graph: &JoinGraph<'_>,
    inputs: &[LogicalPlan],
    tree: &Tree,
    needed: &HashSet<&Column>,
) -> Result<LogicalPlan> {
    let Some([build, probe]) = &tree.sides else { return Ok(inputs[tree.set.trailing_zeros() as usize].clone()) };
    let JoinStep { kind, keys, filter, afterwards, original } = JoinStep::new(graph, build, probe);
    let mut needed = needed.clone();
    let conditions = keys.iter().flat_map(|(left, right)| [*left, *right]).chain(&filter).chain(&afterwards);
    needed.extend(conditions.flat_map(Expr::column_refs));
    let side = |side: &Tree| -> Result<Arc<LogicalPlan>> {
        let plan = assemble(graph, inputs, side, &needed)?;
        let mut kept = columns(&plan);
        kept.retain(|column| side.sides.is_none() || column.try_as_col().is_some_and(|own| needed.contains(own)));
        project(plan, kept).map(Arc::new)
    };
    let join = LogicalPlan::Join(Join::try_new(
        side(build)?,
        side(probe)?,
        keys.into_iter().map(|(left, right)| (left.clone(), right.clone())).collect(),
        filter,
        kind,
        JoinConstraint::On,
        original.map_or(NullEquality::NullEqualsNothing, |join| join.null_equality),
        original.is_some_and(|join| join.null_aware),
    )?);
    match afterwards {
        Some(condition) => Filter::try_new(condition, Arc::new(join)).map(LogicalPlan::Filter),
        None => Ok(join),
    }
}

/// The type and the conditions of one join.
struct JoinStep<'p> {
    kind: JoinType,
    keys: Vec<(&'p Expr, &'p Expr)>,
    filter: Option<Expr>,
    /// A condition on the result of the join.
    afterwards: Option<Expr>,
    /// The original join of an attached input.
    original: Option<&'p Join>,
}

impl<'p> JoinStep<'p> {
    fn new(graph: &JoinGraph<'p>, build: &Tree, probe: &Tree) -> JoinStep<'p> {
        let left = build.set;
        let right = probe.set;
        let Some(attachment) = graph.attachment(left).or(graph.attachment(right)) else {
            let mut keys = graph.keys(left, right).collect::<Vec<_>>();
            let mut others = Vec::new();
            for condition in graph.conditions(left, right) {
                match condition.as_key(left, right) {
                    Some(key) => keys.push(key),
                    None => others.push(condition.to_expr()),
                }
            }
            let filter = conjunction(others);
            return JoinStep { kind: JoinType::Inner, keys, filter, afterwards: None, original: None };
        };
        let is_swapped = graph.attachment(left).is_some();
        JoinStep {
            kind: if is_swapped { attachment.kind.swap() } else { attachment.kind },
            keys: attachment.keys.iter().map(|&(a, b)| if is_swapped { (b, a) } else { (a, b) }).collect(),
            filter: attachment.join.filter.clone(),
            afterwards: conjunction(graph.conditions(left, right).map(|condition| condition.to_expr())),
            original: Some(attachment.join),
        }
    }
}

fn columns(plan: &LogicalPlan) -> Vec<Expr> {
    plan.schema().columns().into_iter().map(Expr::Column).collect()
}

fn project(plan: LogicalPlan, outputs: Vec<Expr>) -> Result<LogicalPlan> {
    if outputs == columns(&plan) {
        return Ok(plan);
    }
    Projection::try_new(outputs, Arc::new(plan)).map(LogicalPlan::Projection)
}
