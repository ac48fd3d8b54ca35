//! The joins of the row executor. They form a pipeline: one input is read first and gives the rows their order, and
//! each other one is looked up, read into a hash table or merged.
//!
//! Invariant: once the planner [is hurried](Planner::is_hurried), the inputs keep their written order, and none that
//! contains further joins or subqueries is planned twice.

use super::enumeration::{self, Joiner};
use super::graph::{Graph, InputSet, keeps_order, only};
use super::link::Link;
use super::merge::{self, SortedBy};
use super::small_tables::{gained_rows, is_bounded, is_small, scan_of, searches_further};
use crate::algebra::{
    self, ColumnId, Cost, Estimate, Executor, Expr, Join, MergeKey, Order, Relation, SortKey, Subplan,
};
use crate::planner::context::{Goal, Planner};
use crate::planner::{cost, operators};
use std::collections::HashMap;
use std::mem;

/// Estimates are rough, so the written order stays unless another has less than this share of its cost.
const CLEAR_GAIN: f64 = 0.75;
/// A lookup with more than this share of the cost of the whole input has found no useful index.
const MAX_LOOKUP_SHARE: f64 = 0.9;

/// Returns the plan for a graph.
pub(super) fn cheapest(p: &mut Planner<'_>, graph: &Graph<'_>, goal: &Goal) -> Subplan {
    let mut search = Search::new(p, graph, goal);
    let starts = search.starts(p, 0);
    let written: Vec<Pipeline> = starts.iter().map(|start| search.in_written_order(p, start)).collect();
    let written = search.best(p, written).expect("the first input is free");
    let chosen = match search.reordered(p, starts) {
        Some(other) if other.cost_for(p, goal) < CLEAR_GAIN * written.cost_for(p, goal) => other,
        _ => written,
    };
    search.build(p, chosen)
}

/// A first input with the joins that follow it.
#[derive(Clone)]
struct Pipeline {
    inputs: InputSet,
    /// The first input, as an index into [`Search::plans`].
    first: usize,
    steps: Vec<Step>,
    estimate: Estimate,
    /// What the pipeline costs in addition once its small tables have grown.
    risk: f64,
    /// True if its rows grow with a small table that it reads first.
    may_grow: bool,
    /// Present if further inputs can be merged with the rows.
    sorted_by: Option<SortedBy>,
}

impl Pipeline {
    fn cost_for(&self, p: &Planner<'_>, goal: &Goal) -> f64 {
        p.cost_for(goal, self.estimate) + self.risk
    }
}

#[derive(Clone, Copy)]
struct Step {
    /// An index into [`Search::links`].
    link: usize,
    /// The right input, as an index into [`Search::plans`].
    right: usize,
    method: Method,
    /// The estimate of the join, before the link's filter.
    estimate: Estimate,
}

/// How a join finds the right rows.
#[derive(Clone, Copy, PartialEq)]
enum Method {
    Hash,
    Merge(MergeKey),
    /// The evaluator passes the join's condition to the right input.
    Lookup,
    /// The right input reads the left columns itself.
    Lateral,
}

struct Search<'s> {
    graph: &'s Graph<'s>,
    goal: &'s Goal,
    /// The number of rows of each input.
    rows: Vec<f64>,
    /// For each input, those with which it shares a condition.
    neighbors: Vec<InputSet>,
    /// The share of the result that the reader wants.
    wanted_share: f64,
    plans: Vec<Subplan>,
    /// For each input, the plan that reads all its rows.
    whole_plans: Vec<Option<usize>>,
    /// The plans that look rows up, by their link and the magnitude of the number of runs.
    lookup_plans: HashMap<(usize, u32), Option<(usize, Method)>>,
    /// The plans that read all rows in an order, by its column and its direction.
    sorted_plans: HashMap<(ColumnId, bool, bool), Option<usize>>,
    links: Vec<Link>,
    /// The index of each link, by its input and the neighbors on its left.
    link_indexes: HashMap<(usize, InputSet), usize>,
}

impl<'s> Search<'s> {
    fn new(p: &mut Planner<'_>, graph: &'s Graph<'s>, goal: &'s Goal) -> Self {
        let count = graph.inputs.len();
        let neighbors = |input: usize| {
            let sets = graph.conditions.iter().map(|condition| condition.inputs);
            sets.filter(|set| contains(*set, input)).fold(0, |all, set| all | set)
        };
        let mut search = Search {
            graph,
            goal,
            rows: graph.inputs.iter().map(|input| p.estimator.rows(&input.relation)).collect(),
            neighbors: (0..count).map(neighbors).collect(),
            wanted_share: 1.0,
            plans: Vec::new(),
            whole_plans: vec![None; count],
            lookup_plans: HashMap::new(),
            sorted_plans: HashMap::new(),
            links: Vec::new(),
            link_indexes: HashMap::new(),
        };
        if let Some(wanted) = goal.rows {
            search.wanted_share = (wanted / search.result_rows(p)).min(1.0);
        }
        search
    }

    fn result_rows(&mut self, p: &mut Planner<'_>) -> f64 {
        let mut rows = self.rows[0];
        for input in 1..self.rows.len() {
            let index = self.link(p, only(input) - 1, input);
            let link = &self.links[index];
            rows = link.filtered(Estimate::new(link.joined_rows(rows, self.rows[input]), Cost::default())).rows;
        }
        rows
    }

    /// Returns the ways to begin with an input.
    fn starts(&mut self, p: &mut Planner<'_>, input: usize) -> Vec<Pipeline> {
        let mut starts = self.plain_starts(p, input);
        let goal = self.goal;
        let is_candidate = |other: usize| merge::is_candidate(p, self.graph, goal, other, self.rows[other]);
        for key in merge::left_keys(self.graph, input, &is_candidate) {
            let wanted = goal.order.first().filter(|wanted| wanted.expr == *key).map(|wanted| wanted.order);
            let order = wanted.unwrap_or_default();
            let Some(first) = self.sorted_plan(p, input, key, order) else { continue };
            let mut start = Pipeline { sorted_by: key.as_column().zip(Some(order)), ..self.start(p, input, first) };
            start.estimate.sorted_keys = usize::from(wanted.is_some());
            starts.push(start);
        }
        starts
    }

    /// Returns the ways to begin with an input, apart from those for a merge join.
    fn plain_starts(&mut self, p: &mut Planner<'_>, input: usize) -> Vec<Pipeline> {
        let graph = self.graph;
        let order: Vec<SortKey> = self.goal.order.iter().map_while(|key| self.own_key(input, key)).collect();
        let passes_order = graph.inputs.iter().flat_map(|own| &own.binding).all(|binding| keeps_order(binding.kind));
        let can_stop_early = self.goal.rows.is_some() && order.is_empty() == self.goal.order.is_empty();
        if !passes_order || (order.is_empty() && !can_stop_early) {
            let whole = self.whole_plan(p, input);
            return vec![self.start(p, input, whole)];
        }
        let rows = self.goal.rows.map(|_| (self.rows[input] * self.wanted_share).max(1.0));
        let is_limited = self.goal.is_limited && !order.is_empty();
        let goal = Goal { order, rows, is_limited, ..Goal::all(self.goal.runs) };
        let planned = operators::plan(p, &graph.inputs[input].relation, &goal);
        // A sort before the joins spares them the rows beyond a LIMIT.
        let sorts_first = planned.estimate().sorted_keys < goal.order.len()
            && self.wanted_share < 1.0
            && goal.order.iter().all(|key| key.expr.as_column().is_some())
            && p.executor == Executor::Row
            && !p.is_hurried();
        let sorted = sorts_first.then(|| {
            let estimate = p.sorted(&Goal { rows: None, ..goal.clone() }, planned.estimate());
            Subplan::new(Relation::Sort(planned.clone(), goal.order.clone()), estimate)
        });
        let mut starts = Vec::new();
        for plan in std::iter::once(planned).chain(sorted) {
            let first = self.keep(plan);
            starts.push(self.start(p, input, first));
        }
        starts
    }

    /// Returns a sort key as an expression over an input. If the reader may stop early, an equal column serves as well.
    fn own_key(&self, input: usize, key: &SortKey) -> Option<SortKey> {
        let graph = self.graph;
        if graph.inputs_of(&key.expr) == only(input) {
            return Some(key.clone());
        }
        let column = key.expr.as_column().filter(|_| self.goal.rows.is_some())?;
        let equalities = graph.conditions.iter().filter(|condition| condition.class.is_some());
        let mut pairs = equalities.flat_map(|condition| merge::column_pairs(&condition.expr));
        let (own, _) =
            pairs.find(|(own, other)| other.as_column() == Some(column) && graph.inputs_of(own) == only(input))?;
        Some(SortKey { expr: own.clone(), order: key.order })
    }

    fn start(&self, p: &Planner<'_>, input: usize, first: usize) -> Pipeline {
        let plan = &self.plans[first];
        let estimate = Estimate { rows: self.rows[input], ..plan.estimate() };
        let gained_rows = match &**plan {
            Relation::Sort(sorted, _) => gained_rows(p, sorted),
            _ => gained_rows(p, plan) * self.read_share(estimate),
        };
        let risk = gained_rows * cost::SCANNED_ROW;
        Pipeline {
            inputs: only(input),
            first,
            steps: Vec::new(),
            estimate,
            risk,
            may_grow: risk > 0.0,
            sorted_by: None,
        }
    }

    fn in_written_order(&mut self, p: &mut Planner<'_>, start: &Pipeline) -> Pipeline {
        (1..self.rows.len()).fold(start.clone(), |pipeline, input| self.extend(p, &pipeline, input))
    }

    /// Returns the cheapest pipeline in any order, given those that begin with the first input. Returns `None` if there
    /// is only one order, or no time to find another.
    fn reordered(&mut self, p: &mut Planner<'_>, mut round: Vec<Pipeline>) -> Option<Pipeline> {
        let graph = self.graph;
        let count = graph.inputs.len();
        if count == 2 && graph.inputs[1].binding.is_some() {
            return None;
        }
        for input in (1..count).filter(|input| graph.inputs[*input].binding.is_none()) {
            (!p.is_hurried()).then_some(())?;
            round.extend(self.starts(p, input));
        }
        let complete = enumeration::enumerate(&mut Pipelines { search: self, p }, round)?;
        self.best(p, complete)
    }

    fn best(&self, p: &Planner<'_>, pipelines: Vec<Pipeline>) -> Option<Pipeline> {
        pipelines.into_iter().min_by(|a, b| a.cost_for(p, self.goal).total_cmp(&b.cost_for(p, self.goal)))
    }

    /// Returns the share of a pipeline's rows that are read. A sort reads all, unless its first key is already sorted.
    fn read_share(&self, estimate: Estimate) -> f64 {
        if self.goal.order.is_empty() || estimate.sorted_keys > 0 { self.wanted_share } else { 1.0 }
    }

    /// Joins a further input by the cheaper method.
    fn extend(&mut self, p: &mut Planner<'_>, left: &Pipeline, input: usize) -> Pipeline {
        p.effort += 1;
        let index = self.link(p, left.inputs, input);
        let (right, method, cost) = self.choose_method(p, left.estimate, index, input);
        let merged = self.merge(p, left, index, input).filter(|(.., own)| self.is_cheaper(left.estimate, *own, cost));
        let (right, method, cost) = merged.unwrap_or((right, method, cost));
        let link = &self.links[index];
        let rows = link.joined_rows(left.estimate.rows, self.rows[input]);
        let sorted_keys = if keeps_order(link.kind) { left.estimate.sorted_keys } else { 0 };
        let estimate = Estimate { sorted_keys, ..Estimate::new(rows, left.estimate.cost + cost) };
        let mut steps = left.steps.clone();
        steps.push(Step { link: index, right, method, estimate });
        // Many lookups in a small table end in a hash table too.
        let reads_all = matches!(method, Method::Hash | Method::Merge(_));
        let whole = self.whole_plans[input].filter(|_| reads_all || left.may_grow);
        let gained_rows = whole.map_or(0.0, |whole| gained_rows(p, &self.plans[whole]));
        Pipeline {
            inputs: left.inputs | only(input),
            steps,
            sorted_by: left.sorted_by.filter(|_| keeps_order(link.kind)),
            estimate: link.filtered(estimate),
            risk: left.risk + gained_rows * (cost::SCANNED_ROW + cost::STORED_ROW),
            ..*left
        }
    }

    /// Returns the plan of the right input, the method, and the cost beyond that of the left rows.
    fn choose_method(
        &mut self,
        p: &mut Planner<'_>,
        left: Estimate,
        index: usize,
        input: usize,
    ) -> (usize, Method, Cost) {
        let share = self.read_share(left);
        let lookup = self.lookup_plan(p, index, input, self.goal.runs * (left.rows * share).max(1.0));
        if let Some((right, method)) = lookup.filter(|_| self.links[index].lateral) {
            return (right, method, self.links[index].lookup_cost(p, left.rows, &self.plans[right]));
        }
        let whole = self.whole_plan(p, input);
        let link = &self.links[index];
        let hash_cost = link.hash_cost(p, self.goal, left.rows, &self.plans[whole]);
        let Some((right, method)) = lookup else { return (whole, Method::Hash, hash_cost) };
        let run_cost = |plan: usize| self.plans[plan].estimate().cost.total;
        let is_useful = run_cost(right) < MAX_LOOKUP_SHARE * run_cost(whole)
            || searches_further(&self.plans[right], &self.plans[whole])
            || (link.has_shared_values && is_bounded(&self.plans[right]));
        // Unlike a join's hash table, a temporary index cannot spill. Each row would then scan the whole table.
        let is_only_hashed = link.has_keys()
            && scan_of(&self.plans[right]).is_some_and(|scan| scan.hashed_rows.is_some())
            && !is_bounded(&self.plans[right]);
        if (!is_useful || is_only_hashed) && p.inputs.switches.hashjoin {
            return (whole, Method::Hash, hash_cost);
        }
        let lookup_cost = link.lookup_cost(p, left.rows, &self.plans[right]);
        if !self.is_cheaper(left, hash_cost, lookup_cost) {
            return (right, method, lookup_cost);
        }
        // Lookups in a small table are safe, since they switch to a hash table once they have cost as much.
        let is_safe = left.rows <= cost::SMALL_ROWS
            && is_small(p, &self.plans[right])
            && scan_of(&self.plans[right]).is_some_and(|scan| scan.hashed_rows.is_none());
        if is_safe && p.inputs.switches.nestloop {
            (right, method, hash_cost)
        } else {
            (whole, Method::Hash, hash_cost)
        }
    }

    /// Like [`Search::choose_method`], for a merge join.
    fn merge(
        &mut self,
        p: &mut Planner<'_>,
        left: &Pipeline,
        index: usize,
        input: usize,
    ) -> Option<(usize, Method, Cost)> {
        let (column, order) = left.sorted_by?;
        merge::is_candidate(p, self.graph, self.goal, input, self.rows[input]).then_some(())?;
        let is_key = |(own, other): &(&Expr, &Expr)| {
            own.as_column() == Some(column) && self.graph.inputs_of(other) == only(input)
        };
        let key = merge::column_pairs(&self.links[index].condition).into_iter().find(is_key)?.1.clone();
        let right = self.sorted_plan(p, input, &key, order)?;
        let cost = self.links[index].merge_cost(left.estimate.rows, &self.plans[right]);
        Some((right, Method::Merge(MergeKey { left: column, right: key.as_column()?, order }), cost))
    }

    /// Compares two costs of joining the rows of a pipeline.
    fn is_cheaper(&self, left: Estimate, own: Cost, other: Cost) -> bool {
        let paid = |cost: Cost| Estimate::new(1.0, cost).cost_of_first(self.read_share(left));
        paid(own) < paid(other)
    }

    fn sorted_plan(&mut self, p: &mut Planner<'_>, input: usize, key: &Expr, order: Order) -> Option<usize> {
        let id = (key.as_column()?, order.descending, order.nulls_first);
        if let Some(known) = self.sorted_plans.get(&id) {
            return *known;
        }
        let key = SortKey { expr: key.clone(), order };
        let planned = merge::sorted(p, &self.graph.inputs[input].relation, key, self.goal.runs);
        let index = planned.map(|planned| self.keep(planned));
        self.sorted_plans.insert(id, index);
        index
    }

    /// Returns the index of the link by which an input joins a set.
    fn link(&mut self, p: &mut Planner<'_>, left: InputSet, input: usize) -> usize {
        let left = left & self.neighbors[input];
        *self.link_indexes.entry((input, left)).or_insert_with(|| {
            self.links.push(Link::new(p, self.graph, left, input, self.goal.runs * self.rows[input]));
            self.links.len() - 1
        })
    }

    fn whole_plan(&mut self, p: &mut Planner<'_>, input: usize) -> usize {
        if let Some(known) = self.whole_plans[input] {
            return known;
        }
        let planned = operators::plan(p, &self.graph.inputs[input].relation, &Goal::all(self.goal.runs));
        let index = self.keep(planned);
        self.whole_plans[input] = Some(index);
        index
    }

    /// Returns the plan of an input that runs for each left row, if it can.
    fn lookup_plan(&mut self, p: &mut Planner<'_>, link: usize, input: usize, runs: f64) -> Option<(usize, Method)> {
        let key = (link, runs.log2() as u32 / 2);
        if let Some(known) = self.lookup_plans.get(&key) {
            return *known;
        }
        let input = &self.graph.inputs[input];
        let simpler = input.without_shared_values.as_deref().filter(|_| self.links[link].has_shared_values);
        let relation: &Relation = simpler.unwrap_or(&input.relation);
        let has_time = self.links[link].lateral || !p.is_hurried() || is_plain_scan(relation);
        let link = &self.links[link];
        let method = if link.lateral { Method::Lateral } else { Method::Lookup };
        let planned = match has_time.then(|| link.lookup_conditions(relation)) {
            Some(Some(conditions)) => {
                Some((operators::plan(p, relation, &Goal { conditions, ..Goal::all(runs) }), method))
            }
            Some(None) => link
                .lateral_copy(p, relation)
                .map(|copy| (operators::plan(p, &copy, &Goal::all(runs)), Method::Lateral)),
            None => None,
        };
        let index = planned.map(|(planned, method)| (self.keep(planned), method));
        self.lookup_plans.insert(key, index);
        index
    }

    fn keep(&mut self, plan: Subplan) -> usize {
        self.plans.push(plan);
        self.plans.len() - 1
    }

    fn build(mut self, p: &mut Planner<'_>, pipeline: Pipeline) -> Subplan {
        let mut joined = mem::take(&mut self.plans[pipeline.first]);
        for step in pipeline.steps {
            let link = &mut self.links[step.link];
            let join = Join {
                kind: link.kind,
                left: joined,
                right: mem::take(&mut self.plans[step.right]),
                condition: mem::take(&mut link.condition),
                lateral: step.method == Method::Lateral,
                parameterized: step.method == Method::Lateral && !link.lateral,
                lookup: step.method == Method::Lookup,
                merge: if let Method::Merge(key) = step.method { Some(key) } else { None },
            };
            joined = Subplan::new(Relation::Join(Box::new(join)), step.estimate);
            if let Some(filter) = link.filter.take() {
                joined = operators::finish(p, Relation::Filter(joined, filter), &Goal::all(self.goal.runs));
            }
        }
        joined
    }
}

/// A search as the enumeration sees it.
struct Pipelines<'j, 's, 'a> {
    search: &'j mut Search<'s>,
    p: &'j mut Planner<'a>,
}

impl Joiner for Pipelines<'_, '_, '_> {
    type Plan = Pipeline;
    type Order = (usize, Option<ColumnId>);

    fn count(&self) -> usize {
        self.search.rows.len()
    }

    fn required(&self, input: usize) -> Option<InputSet> {
        self.search.graph.inputs[input].binding.as_ref().map(|binding| binding.required)
    }

    fn are_linked(&self, left: InputSet, right: InputSet) -> bool {
        self.search.graph.conditions.iter().any(|condition| condition.inputs & !left == right)
    }

    fn extend(&mut self, left: &Pipeline, input: usize) -> Option<Pipeline> {
        (!self.p.is_hurried()).then(|| self.search.extend(self.p, left, input))
    }

    fn combine(&mut self, _left: &Pipeline, _right: &Pipeline) -> Option<Pipeline> {
        None
    }

    fn kind(pipeline: &Pipeline) -> (InputSet, Self::Order) {
        (pipeline.inputs, (pipeline.estimate.sorted_keys, pipeline.sorted_by.map(|(column, _)| column)))
    }

    fn rank(&self, pipeline: &Pipeline) -> f64 {
        // Each further join costs about a lookup for each row.
        let rows = pipeline.estimate.rows * self.search.read_share(pipeline.estimate);
        pipeline.estimate.cost_of_first(rows) + rows * cost::SEEK + pipeline.risk
    }
}

fn contains(set: InputSet, input: usize) -> bool {
    set & only(input) != 0
}

/// Returns true for a table whose filters have no subqueries.
fn is_plain_scan(relation: &Relation) -> bool {
    algebra::filtered_scan(relation).is_some_and(|(_, conditions)| !conditions.into_iter().any(Expr::has_subquery))
}
