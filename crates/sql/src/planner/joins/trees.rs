//! The joins of the batch executor. They form a bushy tree of hash joins, in which a condition with a subquery is an
//! input like the right side of a left join.
//!
//! Invariant: a set of inputs has one estimate of its rows, whatever the order in which they are joined.

use super::decorrelated::Decorrelated;
use super::enumeration::{self, Joiner};
use super::equalities;
use super::graph::{Graph, InputSet, Purpose, column_of, is_reorderable, only};
use crate::algebra::{ColumnId, Expr, ExprKind, JoinKind, Relation};
use crate::planner::cost;
use crate::planner::parts::{HashJoin, Keys, Pairing, PartEstimate, PartPlanner};
use std::collections::HashMap;
use std::rc::Rc;

/// Tells whether the rows with equal values in two columns are in corresponding fragments.
type Colocation<'c> = dyn Fn(ColumnId, ColumnId) -> bool + 'c;

/// The adjacent joins of a part, with the filters between them.
pub struct JoinGraph<'r>(Graph<'r>);

/// The order of the joins of a [`JoinGraph`].
pub enum JoinTree {
    /// The input with this number, with its own conditions.
    Input(usize),
    /// A join.
    Join(Box<TreeJoin>),
    /// The rows of a tree that satisfy conditions, which can have subqueries.
    Filter(Box<JoinTree>, Vec<Expr>),
}

/// An inner or left join in a [`JoinTree`].
pub struct TreeJoin {
    /// The kind of join.
    pub kind: JoinKind,
    /// The left input.
    pub left: JoinTree,
    /// The right input.
    pub right: JoinTree,
    /// The conditions.
    pub conditions: Vec<Expr>,
    /// The build side and the estimate.
    pub plan: HashJoin,
}

impl<'r> JoinGraph<'r> {
    /// Returns the graph of a join or of a filter above one, if its inputs can be reordered.
    pub fn of(p: &PartPlanner<'_>, relation: &'r Relation) -> Option<Self> {
        let mut top = relation;
        while let Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Project(input, _) = top {
            top = input;
        }
        matches!(top, Relation::Join(join) if is_reorderable(join, Purpose::Part)).then_some(())?;
        let mut graph = Graph::new(Purpose::Part, p.has_barrier, relation, Vec::new());
        equalities::complete(&mut graph);
        (graph.inputs.len() > 1).then_some(JoinGraph(graph))
    }

    /// Returns the inputs in their written order, each with the further conditions that its rows must satisfy.
    pub fn inputs(&self) -> Vec<(&Relation, &[Expr])> {
        self.0.inputs.iter().map(|input| (&*input.relation, input.filters.as_slice())).collect()
    }

    /// Returns the select lists that are computed after all joins. Each can read the later ones.
    pub fn select_lists(&self) -> &[&'r [(ColumnId, Expr)]] {
        &self.0.maps
    }

    /// Returns the conditions on one input that follow from disjunctions over several. The executor derives them too.
    pub fn implied_conditions(&self, input: usize) -> Vec<Expr> {
        self.0.conditions.iter().filter_map(|condition| self.implied(&condition.expr, input)).collect()
    }

    fn implied(&self, condition: &Expr, input: usize) -> Option<Expr> {
        let ExprKind::Or(alternatives) = &condition.kind else { return None };
        let restriction = |alternative: &Expr| {
            let own = alternative.conjuncts().into_iter().filter(|own| self.0.inputs_of(own) == only(input));
            Some(own.cloned().collect::<Vec<_>>()).filter(|own| !own.is_empty()).map(Expr::conjunction)
        };
        let restrictions = alternatives.iter().map(restriction).collect::<Option<Vec<_>>>()?;
        let is_free = self.0.inputs[input].binding.is_none();
        is_free.then(|| Expr::new(ExprKind::Or(restrictions), condition.ty.clone(), condition.position))
    }

    /// Returns the cheapest tree, given the estimates of the inputs with all their conditions.
    pub fn cheapest(
        &self,
        p: &PartPlanner<'_>,
        inputs: &[PartEstimate],
        are_colocated: &Colocation<'_>,
    ) -> Option<JoinTree> {
        let graph = &self.0;
        let (nested, rest) = graph.nested.split_at(graph.nested.len().min(InputSet::BITS as usize - inputs.len()));
        let mut trees = Trees {
            p,
            graph,
            inputs,
            edges: graph.conditions.iter().map(|own| self.edge(p, &own.expr, are_colocated)).collect(),
            outer_edges: (0..inputs.len()).map(|input| self.outer_edge(p, input, are_colocated)).collect(),
            nested: nested.iter().map(|own| (graph.inputs_of(own), Decorrelated::new(p, own))).collect(),
            scalars: (0..inputs.len()).filter(|at| has_one_row(&graph.inputs[*at].relation)).map(only).sum(),
            rows: HashMap::new(),
        };
        let free = (0..inputs.len()).filter(|input| graph.inputs[*input].binding.is_none());
        let starts = free.map(|input| trees.leaf(input)).collect();
        let cheapest = enumeration::enumerate(&mut trees, starts)?.pop()?;
        Some(filtered(trees.describe(&cheapest), rest.to_vec()))
    }

    fn edge(&self, p: &PartPlanner<'_>, condition: &Expr, are_colocated: &Colocation<'_>) -> Edge {
        let graph = &self.0;
        let key = condition.as_equality().and_then(|(left, right)| {
            let sides = [graph.inputs_of(left), graph.inputs_of(right)];
            let is_right = |column: ColumnId| graph.owner(column).is_some_and(|owner| sides[1] & only(owner) != 0);
            (sides[0] != 0 && sides[0] & sides[1] == 0).then_some(())?;
            let keys = p.keys(&[condition], &is_right)?;
            Some((sides, Keys { are_colocated: compares_colocated(condition, are_colocated), ..keys }))
        });
        let implied = (0..graph.inputs.len()).filter_map(|input| self.implied(condition, input));
        Edge { key, applied_share: implied.map(|own| p.estimator.selectivity(&[&own])).product() }
    }

    fn outer_edge(&self, p: &PartPlanner<'_>, input: usize, are_colocated: &Colocation<'_>) -> Option<OuterEdge> {
        let condition = &self.0.inputs[input].binding.as_ref()?.condition;
        let are_colocated = condition.conjuncts().into_iter().any(|own| compares_colocated(own, are_colocated));
        let keys = p.keys(&[condition], &|column| self.0.owner(column) == Some(input));
        let share = p.estimator.selectivity(&[condition]);
        Some(OuterEdge { keys: keys.map(|keys| Keys { are_colocated, ..keys }), share })
    }
}

/// The keys and the selectivity of a left join's condition.
#[derive(Clone, Copy)]
struct OuterEdge {
    keys: Option<Keys>,
    share: f64,
}

/// What the search needs to know about a condition of the graph.
struct Edge {
    /// For an equality that can be hashed, the inputs of each operand.
    key: Option<([InputSet; 2], Keys)>,
    /// The selectivity of the conditions that it implies, which the estimates of the inputs already include.
    applied_share: f64,
}

impl Edge {
    fn keys(&self, left: InputSet, right: InputSet) -> Option<Keys> {
        let ([first, second], keys) = self.key?;
        let fits = |on_left: InputSet, on_right: InputSet| on_left & !left == 0 && on_right & !right == 0;
        if fits(first, second) { Some(keys) } else { fits(second, first).then(|| keys.swapped()) }
    }
}

/// One input, or a join.
struct Tree {
    inputs: InputSet,
    /// The estimate after the conditions that follow an outer join.
    estimate: PartEstimate,
    join: Option<([Rc<Tree>; 2], HashJoin)>,
}

/// The search. The conditions with subqueries are numbered after the inputs of the graph.
struct Trees<'t, 'a> {
    p: &'t PartPlanner<'a>,
    graph: &'t Graph<'t>,
    inputs: &'t [PartEstimate],
    /// One for each condition of the graph.
    edges: Vec<Edge>,
    /// One for each input of the graph, unless it is free.
    outer_edges: Vec<Option<OuterEdge>>,
    /// The conditions with subqueries, with the inputs that they read.
    nested: Vec<(InputSet, Decorrelated)>,
    /// The inputs that have at most one row.
    scalars: InputSet,
    rows: HashMap<InputSet, f64>,
}

impl Trees<'_, '_> {
    fn leaf(&self, input: usize) -> Rc<Tree> {
        let estimate = match self.inputs.get(input) {
            Some(estimate) => *estimate,
            None => self.nested[input - self.inputs.len()].1.estimate,
        };
        Rc::new(Tree { inputs: only(input), estimate, join: None })
    }

    /// Joins two trees. `share` is the selectivity of the conditions that follow the join.
    fn join(&mut self, left: &Rc<Tree>, right: &Rc<Tree>, mut pairing: Pairing, share: f64) -> Rc<Tree> {
        let inputs = left.inputs | right.inputs;
        if let Some(keys) = &mut pairing.keys {
            keys.are_colocated &= inputs.count_ones() == 2;
        }
        let join = self.p.join(left.estimate, right.estimate, pairing);
        let mut estimate = join.estimate;
        estimate.rows = *self.rows.entry(inputs).or_insert((estimate.rows * share).max(1.0));
        Rc::new(Tree { inputs, estimate, join: Some(([left.clone(), right.clone()], join)) })
    }

    fn inner_join(&mut self, left: &Rc<Tree>, right: &Rc<Tree>) -> Rc<Tree> {
        let keys = self.edges.iter().filter_map(|edge| edge.keys(left.inputs, right.inputs)).reduce(Keys::and);
        let known = self.rows.get(&(left.inputs | right.inputs)).copied();
        let rows = known.unwrap_or_else(|| left.estimate.rows * right.estimate.rows * self.share(left, right));
        self.join(left, right, Pairing { kind: JoinKind::Inner, is_test: false, keys, rows }, 1.0)
    }

    fn left_join(&mut self, left: &Rc<Tree>, right: &Rc<Tree>, on: OuterEdge) -> Rc<Tree> {
        let rows = left.estimate.rows * (right.estimate.rows * on.share).max(1.0);
        let share = self.share(left, right);
        self.join(left, right, Pairing { kind: JoinKind::Left, is_test: false, keys: on.keys, rows }, share)
    }

    /// Returns the selectivity of the graph's conditions between two trees.
    fn share(&self, left: &Tree, right: &Tree) -> f64 {
        let between = self.graph.between(left.inputs, right.inputs);
        let applied: f64 = between.tested.iter().map(|index| self.edges[*index].applied_share).product();
        (self.p.estimator.selectivity(&between.selective) / applied.max(f64::MIN_POSITIVE)).min(1.0)
    }

    fn describe(&self, tree: &Tree) -> JoinTree {
        let last = |tree: &Tree| tree.inputs.ilog2() as usize;
        let Some(([left, right], plan)) = &tree.join else { return JoinTree::Input(last(tree)) };
        let only_input = right.join.is_none().then(|| last(right));
        if let Some(number) = only_input.and_then(|input| input.checked_sub(self.inputs.len())) {
            return filtered(self.describe(left), vec![self.graph.nested[number].clone()]);
        }
        let tested = self.graph.between(left.inputs, right.inputs).tested.into_iter();
        let tested: Vec<Expr> = tested.map(|index| self.graph.conditions[index].expr.clone()).collect();
        let join = |kind, conditions| {
            let left = self.describe(left);
            let right = self.describe(right);
            JoinTree::Join(Box::new(TreeJoin { kind, left, right, conditions, plan: *plan }))
        };
        match only_input.and_then(|input| self.graph.inputs[input].binding.as_ref()) {
            Some(binding) => filtered(join(binding.kind, vec![binding.condition.clone()]), tested),
            None => join(JoinKind::Inner, tested),
        }
    }
}

impl Joiner for Trees<'_, '_> {
    type Plan = Rc<Tree>;
    type Order = ();

    fn count(&self) -> usize {
        self.inputs.len() + self.nested.len()
    }

    fn required(&self, input: usize) -> Option<InputSet> {
        match self.graph.inputs.get(input) {
            Some(own) => own.binding.as_ref().map(|binding| binding.required),
            None => Some(self.nested[input - self.inputs.len()].0),
        }
    }

    fn are_linked(&self, left: InputSet, right: InputSet) -> bool {
        right & !self.scalars == 0 || self.edges.iter().any(|edge| edge.keys(left, right).is_some())
    }

    fn extend(&mut self, left: &Rc<Tree>, input: usize) -> Option<Rc<Tree>> {
        let right = self.leaf(input);
        Some(match self.outer_edges.get(input).copied() {
            Some(None) => self.inner_join(left, &right),
            Some(Some(on)) => self.left_join(left, &right, on),
            None => {
                let (_, Decorrelated { kind, keys, share, .. }) = self.nested[input - self.inputs.len()];
                self.join(left, &right, Pairing { kind, is_test: true, keys, rows: left.estimate.rows * share }, 1.0)
            }
        })
    }

    fn combine(&mut self, left: &Rc<Tree>, right: &Rc<Tree>) -> Option<Rc<Tree>> {
        Some(self.inner_join(left, right))
    }

    fn kind(tree: &Rc<Tree>) -> (InputSet, ()) {
        (tree.inputs, ())
    }

    fn rank(&self, tree: &Rc<Tree>) -> f64 {
        tree.estimate.cost + tree.estimate.rows * cost::BATCH_HASHED_ROW
    }
}

fn filtered(tree: JoinTree, conditions: Vec<Expr>) -> JoinTree {
    if conditions.is_empty() { tree } else { JoinTree::Filter(Box::new(tree), conditions) }
}

fn compares_colocated(condition: &Expr, are_colocated: &Colocation<'_>) -> bool {
    let columns = condition.as_equality().and_then(|(left, right)| column_of(left).zip(column_of(right)));
    columns.is_some_and(|(left, right)| are_colocated(left, right))
}

/// Returns true for aggregates without GROUP BY.
fn has_one_row(mut relation: &Relation) -> bool {
    while let Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Project(input, _) = relation {
        relation = input;
    }
    matches!(relation, Relation::Aggregate(_, aggregate) if aggregate.keys.is_empty())
}
