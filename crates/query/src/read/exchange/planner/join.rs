//! Chooses how the inputs of a join meet: where they are, by a broadcast, or by a shuffle.
//!
//! Invariant: each pair of matching rows meets on exactly one node. If the join's result for a row depends on whether
//! it has any match, that row is on one node, together with all its matches.

use super::partitioning::{Partitioning, hashable_type};
use super::placed::{Placed, nodes_of};
use super::policy::{DistributionMode, Policy};
use atoll_model::NodeId;
use datafusion_common::{JoinType, Result};
use datafusion_expr::{Expr, Join};

/// The cost of a shuffled byte, relative to a broadcast one. A shuffle copies rows, and ends their co-location.
const SHUFFLE_COST: f64 = 1.25;

/// What happens to one input.
enum Movement {
    Stay,
    /// All rows go to each node of the other input.
    Broadcast,
    Shuffle(Vec<Expr>, Vec<NodeId>),
    Gather,
}

/// Moves the inputs of a join so that each node can join its own rows.
pub(super) fn bring_together(join: &Join, left: Placed, right: Placed, policy: Policy) -> Result<[Placed; 2]> {
    if are_together(join, &left, &right) {
        return Ok([left, right]);
    }
    let mut options = shuffles(join, &left, &right);
    if policy.mode != DistributionMode::Shuffle || options.is_empty() {
        options.extend(broadcasts(join, &left, &right));
    }
    let total = |[a, b]: &[Movement; 2]| a.cost(&left, &right) + b.cost(&right, &left);
    let cheapest = options.into_iter().min_by(|a, b| total(a).total_cmp(&total(b)));
    let [of_left, of_right] = cheapest.unwrap_or([Movement::Gather, Movement::Gather]);
    let left = of_left.apply(left, &right, policy)?;
    let right = of_right.apply(right, &left, policy)?;
    Ok([left, right])
}

fn are_together(join: &Join, left: &Placed, right: &Placed) -> bool {
    if left.is_in_session || right.is_in_session {
        return left.is_in_session && right.is_in_session;
    }
    let are_joined = |own: &Partitioning, other: &Partitioning| {
        own.keys.iter().zip(&other.keys).all(|keys| join.on.iter().any(|(a, b)| (a, b) == keys))
            && own.agrees_with(other, join.null_equality)
    };
    let is_colocated = left.partitionings.iter().any(|a| right.partitionings.iter().any(|b| are_joined(a, b)));
    (is_colocated && !join.null_aware) || nodes_of([left, right]).len() == 1
}

fn broadcasts(join: &Join, left: &Placed, right: &Placed) -> Vec<[Movement; 2]> {
    let (may_copy_left, may_copy_right) = match join.join_type {
        JoinType::Inner => (true, true),
        JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => (false, true),
        JoinType::Right | JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => (true, false),
        JoinType::Full => (false, false),
    };
    let of_left = (may_copy_left || right.nodes.len() == 1).then_some([Movement::Broadcast, Movement::Stay]);
    let of_right = (may_copy_right || left.nodes.len() == 1).then_some([Movement::Stay, Movement::Broadcast]);
    of_left.into_iter().chain(of_right).collect()
}

fn shuffles(join: &Join, left: &Placed, right: &Placed) -> Vec<[Movement; 2]> {
    let hashable = join.on.iter().filter(|(a, b)| {
        hashable_type(a, left.plan.schema()).is_some_and(|ty| Some(ty) == hashable_type(b, right.plan.schema()))
    });
    let (left_keys, right_keys): (Vec<Expr>, Vec<Expr>) = hashable.cloned().unzip();
    let nodes = nodes_of([left, right]);
    // In NOT IN, a NULL on one side affects all rows of the other.
    if join.null_aware || left_keys.is_empty() || nodes.len() == 1 {
        return Vec::new();
    }
    let of_left = shuffle_like(right, &right_keys, &left_keys).map(|shuffle| [shuffle, Movement::Stay]);
    let of_right = shuffle_like(left, &left_keys, &right_keys).map(|shuffle| [Movement::Stay, shuffle]);
    let of_both = [left_keys, right_keys].map(|keys| Movement::Shuffle(keys, nodes.clone()));
    of_left.into_iter().chain(of_right).chain([of_both]).collect()
}

/// Returns the shuffle that sends rows to their matches in `target`, if `target` is already shuffled by join keys.
fn shuffle_like(target: &Placed, target_keys: &[Expr], keys: &[Expr]) -> Option<Movement> {
    let mut partitionings = target.partitionings.iter().filter_map(|own| own.translate(target_keys, keys));
    partitionings.find_map(|own| Some(Movement::Shuffle(own.keys.clone(), own.shuffle_nodes()?.to_vec())))
}

impl Movement {
    /// Estimates the bytes that one node sends, plus those that one node receives.
    fn cost(&self, input: &Placed, other: &Placed) -> f64 {
        let all = input.bytes();
        let share = input.bytes() / input.nodes.len() as f64;
        match self {
            Movement::Stay => 0.0,
            // The operators above a join inherit its nodes, so moving rows to fewer nodes gets no discount.
            Movement::Broadcast => share * other.nodes.len().max(input.nodes.len()) as f64 + all,
            Movement::Shuffle(_, nodes) => (share + all / nodes.len() as f64) * SHUFFLE_COST,
            Movement::Gather => share + all,
        }
    }

    fn apply(self, input: Placed, other: &Placed, policy: Policy) -> Result<Placed> {
        match self {
            Movement::Stay => Ok(input),
            Movement::Broadcast => Ok(input.broadcast(other)),
            Movement::Shuffle(keys, nodes) => input.shuffle(keys, &nodes),
            Movement::Gather => Ok(input.gather(policy.session)),
        }
    }
}
