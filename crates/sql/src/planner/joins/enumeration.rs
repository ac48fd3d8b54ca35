//! The search for a join order, for both executors. Each contributes its methods and their costs, as a [`Joiner`].
//!
//! Plans grow by one input in each round. Of those with the same inputs and the same order of rows, only the cheapest is
//! kept. That is dynamic programming for a few inputs (Selinger et al., SIGMOD 1979). With more, only the best few of a
//! round are kept.
//!
//! Invariant: a plan gets an input to which it is not linked only if it can get no other. A wrong estimate therefore
//! does not cause a cross product.

use super::graph::{InputSet, only};

/// The number of inputs up to which all orders are compared.
const MAX_EXHAUSTIVE_INPUTS: usize = 8;
/// The number of plans that a round keeps if there are more inputs.
const MAX_BEAM_WIDTH: usize = 8;
/// Limits the product of that number and the square of the inputs, with which the time of the search grows.
const MAX_BEAM_WORK: usize = 5000;

/// The joins of one executor, for the inputs of one graph.
pub(super) trait Joiner {
    /// A join of some of the inputs.
    type Plan;
    /// The order of a plan's rows, as far as later operators can use it.
    type Order: Ord;

    /// Returns the number of inputs.
    fn count(&self) -> usize;

    /// Returns the inputs that must precede one, or `None` if it is free.
    fn required(&self, input: usize) -> Option<InputSet>;

    /// Returns true if a condition spares the join of two sets from comparing all pairs of rows.
    fn are_linked(&self, left: InputSet, right: InputSet) -> bool;

    /// Joins a further input. Returns `None` to end the search.
    fn extend(&mut self, left: &Self::Plan, input: usize) -> Option<Self::Plan>;

    /// Joins two plans that have joins of their own, if the executor gains from that.
    fn combine(&mut self, left: &Self::Plan, right: &Self::Plan) -> Option<Self::Plan>;

    /// Returns the inputs of a plan, and the order of its rows.
    fn kind(plan: &Self::Plan) -> (InputSet, Self::Order);

    /// Returns the cost of a plan, with what its rows will cost in a further join.
    fn rank(&self, plan: &Self::Plan) -> f64;
}

/// Returns the best plans with all inputs, given those with one free input, unless the joiner has ended the search.
pub(super) fn enumerate<J: Joiner>(joiner: &mut J, starts: Vec<J::Plan>) -> Option<Vec<J::Plan>> {
    // The plans at index `n` have `n` joins.
    let mut rounds = vec![starts];
    for joins in 1..joiner.count() {
        let mut larger = Vec::new();
        for plan in &rounds[joins - 1] {
            for input in next_inputs(joiner, J::kind(plan).0) {
                larger.push(joiner.extend(plan, input)?);
            }
        }
        for on_right in 1..=(joins - 1) / 2 {
            combine_all(joiner, &rounds[joins - 1 - on_right], &rounds[on_right], &mut larger);
        }
        rounds.push(prune(joiner, larger));
    }
    rounds.pop()
}

/// Returns the inputs that may join a set.
fn next_inputs(joiner: &impl Joiner, left: InputSet) -> Vec<usize> {
    let may_join = |input: &usize| left & only(*input) == 0 && joiner.required(*input).unwrap_or(0) & !left == 0;
    let is_linked = |input: &usize| joiner.required(*input).is_some() || joiner.are_linked(left, only(*input));
    let (linked, others): (Vec<usize>, Vec<usize>) = (0..joiner.count()).filter(may_join).partition(is_linked);
    if linked.is_empty() { others } else { linked }
}

fn combine_all<J: Joiner>(joiner: &mut J, lefts: &[J::Plan], rights: &[J::Plan], combined: &mut Vec<J::Plan>) {
    for left in lefts {
        for right in rights {
            let (on_left, _) = J::kind(left);
            let (on_right, _) = J::kind(right);
            if on_left & on_right == 0 && joiner.are_linked(on_left, on_right) {
                combined.extend(joiner.combine(left, right));
            }
        }
    }
}

/// Keeps the cheapest plan of each kind, and of those the most promising.
fn prune<J: Joiner>(joiner: &J, mut plans: Vec<J::Plan>) -> Vec<J::Plan> {
    let by_rank = |a: &J::Plan, b: &J::Plan| joiner.rank(a).total_cmp(&joiner.rank(b));
    plans.sort_by(|a, b| J::kind(a).cmp(&J::kind(b)).then_with(|| by_rank(a, b)));
    plans.dedup_by_key(|plan| J::kind(plan));
    if joiner.count() > MAX_EXHAUSTIVE_INPUTS {
        plans.sort_by(by_rank);
        let width = MAX_BEAM_WORK / joiner.count().pow(2);
        plans.truncate(width.clamp(1, MAX_BEAM_WIDTH));
    }
    plans
}
