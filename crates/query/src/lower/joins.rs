//! Lowers adjacent joins in the order that the planner chooses for them.
//!
//! Invariant: the rows keep the order of the first input as it is written.

use super::context::Context;
use super::node::Node;
use super::relation;
use crate::read::placement;
use atoll_sql::algebra::{ColumnId, Expr, JoinKind};
use atoll_sql::planner::{JoinGraph, JoinTree, PartEstimate, TreeJoin};
use datafusion_common::JoinType;

pub(super) fn lower(cx: &mut Context<'_>, graph: &JoinGraph<'_>) -> Option<Node> {
    let joins = graph.inputs().len() - 1;
    let nodes = cx.below(joins - 1, |cx| inputs(cx, graph))?;
    let estimates: Vec<PartEstimate> = nodes.iter().map(|node| node.join_input(cx)).collect();
    let source = |column: ColumnId| nodes.iter().find_map(|node| Some((&*node.plan, &node.columns.get(&column)?.expr)));
    let are_colocated = |a, b| source(a).zip(source(b)).is_some_and(|(a, b)| placement::are_colocated(a, b));
    let tree = graph.cheapest(&cx.planner, &estimates, &are_colocated)?;
    let order = nodes.first()?.order.clone();
    let mut nodes: Vec<Option<Node>> = nodes.into_iter().map(Some).collect();
    let mut node = Node { order, ..assemble(cx, tree, &mut nodes)? };
    for columns in graph.select_lists().iter().rev() {
        relation::map(cx, &mut node, columns)?;
    }
    Some(node)
}

/// Lowers the inputs of a graph, with their own conditions.
fn inputs(cx: &mut Context<'_>, graph: &JoinGraph<'_>) -> Option<Vec<Node>> {
    let mut nodes = Vec::new();
    for (number, (input, conditions)) in graph.inputs().into_iter().enumerate().rev() {
        let node = relation::lower(cx, input)?;
        let mut node = filter(cx, node, conditions.to_vec())?;
        let implied = graph.implied_conditions(number);
        if !implied.is_empty() {
            let estimate = cx.planner.filter(node.estimate, &implied.iter().collect::<Vec<_>>());
            node.set_filtered(cx, estimate);
        }
        nodes.push(node);
    }
    nodes.reverse();
    Some(nodes)
}

fn assemble(cx: &mut Context<'_>, tree: JoinTree, nodes: &mut [Option<Node>]) -> Option<Node> {
    match tree {
        JoinTree::Input(number) => nodes[number].take(),
        JoinTree::Filter(input, conditions) => {
            let node = assemble(cx, *input, nodes)?;
            filter(cx, node, conditions)
        }
        JoinTree::Join(join) => {
            let TreeJoin { kind, left, right, conditions, plan } = *join;
            let left = assemble(cx, left, nodes)?;
            let right = assemble(cx, right, nodes)?;
            let kind = if kind == JoinKind::Inner { JoinType::Inner } else { JoinType::Left };
            let condition = cx.fold(&Expr::conjunction(conditions));
            relation::join_nodes(cx, kind, [left, right], condition, Some(plan))
        }
    }
}

fn filter(cx: &mut Context<'_>, node: Node, conditions: Vec<Expr>) -> Option<Node> {
    let condition = cx.fold(&Expr::conjunction(conditions));
    relation::filter(cx, node, &condition)
}
