//! The conditions between an input and those before it, and the cost of joining it by each method.

use super::graph::{Between, Graph, InputSet, keeps_order, only, passes_conditions};
use crate::algebra::{self, ColumnId, Cost, Estimate, Executor, Expr, JoinKind, Relation, Subplan};
use crate::planner::context::{Goal, Planner};
use crate::planner::{cost, operators};

/// The greatest estimate of a join, so that costs stay finite.
const MAX_ROWS: f64 = 1e30;

/// One join of a pipeline, without its method. The subqueries of `condition` are planned.
pub(super) struct Link {
    pub kind: JoinKind,
    pub lateral: bool,
    pub condition: Expr,
    /// The conditions on the result of an outer join.
    pub filter: Option<Expr>,
    /// True if the condition has an equality for each value that other inputs share with this one.
    pub has_shared_values: bool,
    /// The share of the pairs of rows that satisfy `condition`.
    selectivity: f64,
    /// The share of the pairs that have equal keys in a hash table, if the condition has such keys.
    key_selectivity: Option<f64>,
    filter_selectivity: f64,
}

impl Link {
    /// Collects the conditions that can be tested once `input` joins the inputs in `left`.
    pub fn new(p: &mut Planner<'_>, graph: &Graph<'_>, left: InputSet, input: usize, evaluations: f64) -> Link {
        let Between { tested, mut selective, classes } = graph.between(left, only(input));
        let tested: Vec<Expr> = tested.into_iter().map(|index| graph.conditions[index].expr.clone()).collect();
        let mut shared =
            graph.conditions.iter().filter(|own| own.always_holds && own.inputs & only(input) != 0).peekable();
        let has_shared_values =
            shared.peek().is_some() && shared.all(|own| own.class.is_some_and(|class| classes.contains(&class)));
        let mut link = Link {
            kind: JoinKind::Inner,
            lateral: false,
            condition: Expr::default(),
            filter: None,
            has_shared_values,
            selectivity: 1.0,
            key_selectivity: None,
            filter_selectivity: 1.0,
        };
        match &graph.inputs[input].binding {
            Some(binding) => {
                link.kind = binding.kind;
                link.lateral = binding.lateral;
                link.condition = binding.condition.clone();
                link.filter = (!tested.is_empty()).then(|| Expr::conjunction(tested));
                link.filter_selectivity = p.estimator.selectivity(&selective);
                selective = binding.condition.conjuncts();
            }
            None => link.condition = Expr::conjunction(tested),
        }
        let is_left = |column: ColumnId| graph.owner(column).is_some_and(|owner| owner != input);
        let is_right = |column: ColumnId| graph.owner(column) == Some(input);
        let is_key = |condition: &Expr| condition.as_join_key(&is_left, &is_right).is_some();
        link.selectivity = p.estimator.selectivity(&selective);
        if link.condition.conjuncts().into_iter().any(is_key) {
            let keys: Vec<&Expr> = selective.iter().copied().filter(|condition| is_key(condition)).collect();
            let has_only_keys = keys.len() == selective.len();
            link.key_selectivity = Some(if has_only_keys { link.selectivity } else { p.estimator.selectivity(&keys) });
        }
        operators::plan_subqueries(p, &mut link.condition, evaluations);
        link
    }

    /// Returns the number of rows of the join, before its filter.
    pub fn joined_rows(&self, left_rows: f64, right_rows: f64) -> f64 {
        let preserved_rows = match self.kind {
            JoinKind::Inner => 1.0,
            JoinKind::Left => left_rows,
            JoinKind::Right => right_rows,
            JoinKind::Full => left_rows.max(right_rows),
        };
        let matches = left_rows * right_rows * self.selectivity;
        MAX_ROWS.min(matches.max(preserved_rows))
    }

    /// Returns the estimate of the join after its filter.
    pub fn filtered(&self, joined: Estimate) -> Estimate {
        let Some(filter) = &self.filter else { return joined };
        let rows = (joined.rows * self.filter_selectivity).max(1.0);
        Estimate { rows, cost: joined.cost + cost::evaluation(filter, joined.rows), ..joined }
    }

    /// Returns the conditions that the evaluator passes to the right input, or `None` if it cannot look rows up there.
    pub fn lookup_conditions(&self, right: &Relation) -> Option<Vec<Expr>> {
        let mut conditions = self.condition.conjuncts();
        if !self.lateral && (!keeps_order(self.kind) || conditions.is_empty() || right.has_effects()) {
            return None;
        }
        if algebra::filtered_scan(right).is_none() {
            let value = algebra::lookup_key(right, &self.condition).filter(|_| !self.lateral).map(|(_, value)| value);
            conditions
                .retain(|own| own.operands().into_iter().any(|part| value.is_some_and(|key| std::ptr::eq(part, key))));
            (self.lateral || value.is_some()).then_some(())?;
        }
        Some(conditions.into_iter().cloned().collect())
    }

    /// Returns a lateral copy of a right input with joins of its own, in which the equalities restrict its tables.
    pub fn lateral_copy(&self, p: &Planner<'_>, right: &Relation) -> Option<Relation> {
        let is_possible = p.executor == Executor::Row && keeps_order(self.kind) && self.key_selectivity.is_some();
        if !is_possible || !passes_conditions(right) || right.has_effects() {
            return None;
        }
        let is_plain = |condition: &&Expr| condition.as_equality().is_some() && !condition.may_wait();
        let equalities = self.condition.conjuncts().into_iter().filter(is_plain).filter(|own| !own.is_volatile());
        let mut copy = right.clone();
        copy.restrict(equalities.cloned().collect(), p.bound.has_barrier());
        Some(copy)
    }

    /// Returns what the join costs beyond its left rows, if `right` runs for each of them.
    pub fn lookup_cost(&self, p: &Planner<'_>, left_rows: f64, right: &Subplan) -> Cost {
        let Estimate { rows, cost: run, .. } = right.estimate();
        let lookups = Cost::during_rows(left_rows * (cost::REOPEN + run.total));
        let penalty = cost::penalty(self.lateral || p.inputs.switches.nestloop);
        lookups + cost::evaluation(&self.condition, left_rows * rows) + penalty
    }

    /// Returns true if the condition has an equality by which the rows can be hashed.
    pub fn has_keys(&self) -> bool {
        self.key_selectivity.is_some()
    }

    /// Returns what the join costs beyond its left rows, if they are merged with `right`. The first left key may match
    /// only its last rows, so no early stop is counted on.
    pub fn merge_cost(&self, left_rows: f64, right: &Subplan) -> Cost {
        let Estimate { rows, cost: read, .. } = right.estimate();
        let candidates = left_rows * rows * self.key_selectivity.unwrap_or(1.0);
        let merging = Cost::during_rows(left_rows * cost::MERGED_ROW + candidates * cost::ROW);
        Cost::before_rows(read.total + rows * cost::MERGED_ROW)
            + merging
            + cost::evaluation(&self.condition, candidates)
    }

    /// Returns what the join costs beyond its left rows, if `right` is read into a hash table.
    pub fn hash_cost(&self, p: &Planner<'_>, goal: &Goal, left_rows: f64, right: &Subplan) -> Cost {
        let Estimate { rows, cost: read, .. } = right.estimate();
        // A join keeps its second table for its later runs.
        let is_kept = goal.runs > 2.0 && keeps_order(self.kind) && right.is_invariant(&[]);
        let share = if is_kept { 2.0 / goal.runs } else { 1.0 };
        let build = Cost::before_rows(share * (read.total + rows * cost::STORED_ROW));
        let candidates = left_rows * rows * self.key_selectivity.unwrap_or(1.0);
        let probes = Cost::during_rows(left_rows * cost::HASH_PROBE + candidates * cost::ROW);
        let switches = p.inputs.switches;
        let penalty = cost::penalty(if self.key_selectivity.is_some() { switches.hashjoin } else { switches.nestloop });
        build + probes + cost::evaluation(&self.condition, candidates) + penalty
    }
}
