//! Completes the costs of a plan. The planner has those of the row executor's nodes and of each whole part. The nodes
//! within a part are chosen later, so their costs are computed here, from their rows and the planner's constants.

use super::{Kind, MAX_ESTIMATE, Node, Role, Tree};
use atoll_sql::algebra::Cost;
use atoll_sql::planner::cost;

/// Returns the cost of each node.
pub(super) fn costs(tree: &Tree) -> Vec<Cost> {
    let mut costs: Vec<Cost> = Vec::with_capacity(tree.nodes.len());
    for node in &tree.nodes {
        let cost = node.cost.unwrap_or_else(|| derived_cost(tree, node, &costs));
        costs.push(Cost { startup: cost.startup.min(MAX_ESTIMATE), total: cost.total.min(MAX_ESTIMATE) });
    }
    costs
}

fn derived_cost(tree: &Tree, node: &Node, costs: &[Cost]) -> Cost {
    let mut inputs = Cost::default();
    for (position, input) in node.inputs.iter().enumerate() {
        let Cost { startup, total } = costs[input.node];
        inputs.total += total;
        inputs.startup += match input.role {
            Role::InitPlan(_) => total,
            Role::Rows if position == 0 || matches!(node.kind, Kind::HashJoin | Kind::NestedLoop) => startup,
            Role::Rows | Role::SubPlan(_) => 0.0,
        };
    }
    let sizes: Vec<f64> = tree.row_inputs(node).map(|(_, input)| input.rows).collect();
    let all = inputs + own_cost(node, &sizes);
    match node.kind {
        Kind::Limit { skip, count } => {
            let share = |rows: usize| (rows as f64 / sizes.iter().sum::<f64>().max(1.0)).min(1.0);
            let cost_of = |rows: usize| all.startup + (all.total - all.startup) * share(rows);
            Cost {
                startup: cost_of(skip),
                total: cost_of(count.map_or(usize::MAX, |count| count.saturating_add(skip))),
            }
        }
        kind if kind.is_blocking() => Cost::before_rows(all.total),
        _ => all,
    }
}

/// Returns the cost of a node itself. `sizes` are the rows of its inputs.
fn own_cost(node: &Node, sizes: &[f64]) -> Cost {
    let input = sizes.iter().sum::<f64>();
    let read = node.read_rows.max(node.rows);
    match node.kind {
        Kind::SeqScan => Cost::during_rows(read * cost::COLUMN_VALUE),
        Kind::IndexScan { is_secondary } => {
            let row = if is_secondary { cost::FETCHED_ROW } else { cost::BATCHED_ROW };
            Cost::before_rows(cost::SEEK) + Cost::during_rows(read * row)
        }
        Kind::IndexOnlyScan => Cost::before_rows(cost::SEEK) + Cost::during_rows(read * cost::INDEX_ENTRY),
        Kind::ForeignScan | Kind::Exchange { .. } => {
            Cost::before_rows(cost::ROUND_TRIP) + Cost::during_rows(node.rows * cost::TRANSFERRED_ROW)
        }
        Kind::FunctionScan | Kind::ValuesScan | Kind::CteScan | Kind::WorkTableScan => {
            Cost::during_rows(read * cost::CONVERTED_ROW)
        }
        Kind::NestedLoop => Cost::during_rows(sizes.iter().product::<f64>() * cost::BATCH_OPERATION),
        Kind::Hash | Kind::HashJoin | Kind::Aggregate | Kind::Unique | Kind::SetOp => {
            Cost::during_rows(input * cost::BATCH_HASHED_ROW)
        }
        Kind::Sort | Kind::IncrementalSort | Kind::WindowAgg => Cost::during_rows(input * cost::BATCH_SORTED_ROW),
        Kind::Limit { .. } => Cost::default(),
        _ => Cost::during_rows(node.rows * cost::BATCH_OPERATION),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_saves_only_the_work_after_the_first_row() {
        let scan = Node { rows: 1024.0, cost: Some(Cost { startup: 8.0, total: 1032.0 }), ..Node::new(Kind::SeqScan) };
        let total = |kinds: &[Kind]| {
            let mut tree = Tree::default();
            let root = kinds.iter().fold(scan.clone(), |input, kind| tree.above(*kind, vec![input]));
            tree.push(root);
            costs(&tree)[kinds.len()].total
        };
        let limit = Kind::Limit { skip: 0, count: Some(16) };
        assert_eq!(total(&[limit]), 24.0);
        assert_eq!(total(&[Kind::Sort, limit]), total(&[Kind::Sort]));
    }
}
