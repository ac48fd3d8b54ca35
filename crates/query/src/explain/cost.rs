//! Computes the costs of a plan from its estimated rows. The manual has the formulas.
//!
//! Invariant: the total cost of a node is at least its startup cost. It includes the costs of the inputs, apart from
//! the share that a limit saves.

use super::{Kind, MAX_ESTIMATE, Node, Role, Tree};

/// The price of each kind of work.
pub(crate) struct CostModel {
    /// Reading or producing a row.
    row: f64,
    /// Reading a row through a secondary index.
    secondary_row: f64,
    /// Finding the start of an index range, or a row to change or lock.
    lookup: f64,
    /// Hashing or comparing a row.
    operation: f64,
    /// A request to a site.
    round_trip: f64,
}

/// The cost until the first row of one loop, and until its end.
#[derive(Clone, Copy, Default)]
pub(super) struct Cost {
    pub startup: f64,
    pub total: f64,
}

impl CostModel {
    /// The costs that EXPLAIN shows. A row and an operation cost as much as in PostgreSQL.
    pub(super) const SHOWN: CostModel =
        CostModel { row: 0.01, secondary_row: 0.16, lookup: 0.16, operation: 0.0025, round_trip: 1.0 };
    /// Counts the steps of the row evaluator.
    pub(crate) const STEPS: CostModel =
        CostModel { row: 1.0, secondary_row: 1.0, lookup: 1.0, operation: 0.0, round_trip: 0.0 };
    /// Counts the index scans that are started.
    pub(crate) const LOOKUPS: CostModel =
        CostModel { row: 0.0, secondary_row: 0.0, lookup: 1.0, operation: 0.0, round_trip: 0.0 };

    /// Returns the total cost of a plan.
    pub(crate) fn total(&self, tree: &Tree) -> f64 {
        self.costs(tree).last().map_or(0.0, |cost| cost.total)
    }

    /// Returns the cost of each node.
    pub(super) fn costs(&self, tree: &Tree) -> Vec<Cost> {
        let mut costs: Vec<Cost> = Vec::with_capacity(tree.nodes.len());
        for node in &tree.nodes {
            let cost = self.cost(tree, node, &costs);
            costs.push(Cost { startup: cost.startup.min(MAX_ESTIMATE), total: cost.total.min(MAX_ESTIMATE) });
        }
        costs
    }

    fn cost(&self, tree: &Tree, node: &Node, costs: &[Cost]) -> Cost {
        let mut inputs = Cost::default();
        for (position, input) in node.inputs.iter().enumerate() {
            let Cost { startup, total } = costs[input.node];
            inputs.total += total * input.loops;
            inputs.startup += match input.role {
                Role::InitPlan(_) => total * input.loops,
                Role::Rows if position == 0 || matches!(node.kind, Kind::HashJoin | Kind::NestedLoop) => startup,
                Role::Rows | Role::SubPlan(_) => 0.0,
            };
        }
        let sizes: Vec<f64> = tree.row_inputs(node).map(|(_, input)| input.rows).collect();
        let (before, after) = self.own_work(node, &sizes);
        let startup = before + if node.kind.is_blocking() { inputs.total } else { inputs.startup };
        let rest = (inputs.total + before + after - startup).max(0.0);
        let Kind::Limit { skip, count } = node.kind else { return Cost { startup, total: startup + rest } };
        let share = |rows: usize| (rows as f64 / sizes.iter().sum::<f64>().max(1.0)).min(1.0);
        let end = count.map_or(usize::MAX, |count| count.saturating_add(skip));
        Cost { startup: startup + rest * share(skip), total: startup + rest * share(end) }
    }

    /// Returns the cost of a node itself before its first row, and after it. `sizes` are the rows of its inputs.
    fn own_work(&self, node: &Node, sizes: &[f64]) -> (f64, f64) {
        let input = sizes.iter().sum::<f64>();
        let output = self.row * node.rows;
        let hashing = self.operation * input;
        let sorting = self.operation * input * input.max(2.0).log2();
        match node.kind {
            Kind::SeqScan | Kind::FunctionScan | Kind::ValuesScan | Kind::CteScan | Kind::WorkTableScan => {
                (0.0, self.row * node.read_rows.max(node.rows))
            }
            Kind::IndexScan { is_secondary } => {
                let row = if is_secondary { self.secondary_row } else { self.row };
                (self.lookup, row * node.read_rows.max(node.rows))
            }
            Kind::ForeignScan => (self.round_trip, self.row * node.read_rows + output),
            Kind::NestedLoop => (0.0, self.row * sizes.iter().product::<f64>()),
            Kind::Hash | Kind::Materialize => (hashing, 0.0),
            Kind::Aggregate => (hashing, output),
            Kind::Sort | Kind::WindowAgg => (sorting, output),
            Kind::IncrementalSort => (0.0, sorting + output),
            Kind::HashJoin | Kind::Unique | Kind::SetOp | Kind::MergeAppend => (0.0, hashing + output),
            Kind::LockRows | Kind::ModifyTable => (0.0, self.lookup * input),
            Kind::Exchange { .. } => (self.round_trip, output),
            Kind::Result | Kind::ProjectSet | Kind::Append | Kind::RecursiveUnion => (0.0, output),
            Kind::Limit { .. } => (0.0, 0.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(kind: Kind, rows: f64) -> Node {
        Node { rows, read_rows: rows, ..Node::new(kind) }
    }

    fn steps(mut tree: Tree, root: Node) -> f64 {
        tree.push(root);
        CostModel::STEPS.total(&tree)
    }

    #[test]
    fn limit_saves_only_the_work_after_the_first_row() {
        let limit = Kind::Limit { skip: 0, count: Some(16) };
        let mut tree = Tree::default();
        let root = tree.above(limit, vec![scan(Kind::SeqScan, 1024.0)]);
        assert_eq!(steps(tree, root), 16.0);

        let mut tree = Tree::default();
        let sort = tree.above(Kind::Sort, vec![scan(Kind::SeqScan, 1024.0)]);
        let root = tree.above(limit, vec![sort]);
        assert_eq!(steps(tree, root), 1024.0 + 16.0);
    }

    #[test]
    fn inner_input_counts_once_for_each_loop() {
        let mut tree = Tree::default();
        let inner = scan(Kind::IndexScan { is_secondary: true }, 3.0);
        let mut root = tree.above(Kind::NestedLoop, vec![scan(Kind::SeqScan, 10.0), inner]);
        root.inputs[1].loops = 10.0;
        assert_eq!(steps(tree, root), 10.0 + 10.0 * (1.0 + 3.0) + 30.0);
    }
}
