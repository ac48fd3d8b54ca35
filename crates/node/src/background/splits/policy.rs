//! The policy for load-based splits and merges: a state machine without I/O that receives a table and its loads about
//! once a second.
//!
//! A fragment is *hot* if its load exceeds a threshold that rises with the load on the other fragments. An evenly
//! spread load therefore never causes a split, however high it is, and splitting always terminates.
//!
//! Invariants: the policy merges only fragments that resulted from a load-based split. They are merged only if their
//! combined load has been far below the split threshold for a long time, so a steady load never causes oscillation.

use super::load::Load;
use crate::rows::Key;
use atoll_model::{FragmentBounds, FragmentId, Table, compare_bounds, probes};
use std::collections::BTreeMap;
use std::time::Duration;

/// Minimum operations per second for a fragment to be split automatically.
pub(super) const MIN_HOT_RATE: f64 = 50.0;

/// A hot fragment has at least this multiple of the mean load of the others.
const HOT_MEAN_FACTOR: f64 = 3.0;
/// A hot fragment has at least this share of the table's load.
const HOT_MIN_SHARE: f64 = 0.125;

/// Two fragments are cold if their combined load is below this fraction of the merged fragment's split threshold.
const COLD_FRACTION: f64 = 0.25;

/// Time for which a fragment must be hot before it is split.
const SPLIT_DELAY: Duration = Duration::from_secs(3);
const MERGE_DELAY: Duration = Duration::from_secs(120);

/// Delay after a repartition, so that the load on the new fragments can be measured before the next decision.
const COOLDOWN: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Number of fragments at which load-based splitting of a table stops.
pub(super) const MAX_FRAGMENTS: usize = 256;

/// The action to take, with fragment positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Split(usize),
    Merge(usize, usize),
}

/// The reason why a hot fragment is not split.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SplitObstacle {
    /// The fragment is neither a hash nor a range fragment.
    UnsupportedKind,
    /// The table already has [`MAX_FRAGMENTS`] fragments.
    TooManyFragments,
    /// One key dominates the load, so the new fragment with that key would be just as hot.
    DominantKey(Key),
}

/// Returns the load at which a fragment is hot, given its own load, the table's total load and the number of other
/// fragments.
fn threshold(own: f64, total: f64, others: usize, min_load: f64) -> f64 {
    min_load.max(HOT_MIN_SHARE * total).max(HOT_MEAN_FACTOR * (total - own) / others.max(1) as f64)
}

/// Returns the positions of the hot fragments, hottest first.
pub(super) fn hot_fragments(loads: &[f64], min_load: f64) -> Vec<usize> {
    let total = loads.iter().sum();
    let mut hot: Vec<usize> = (0..loads.len())
        .filter(|fragment_index| {
            loads[*fragment_index] >= threshold(loads[*fragment_index], total, loads.len() - 1, min_load)
        })
        .collect();
    hot.sort_by(|a, b| loads[*b].total_cmp(&loads[*a]));
    hot
}

pub(super) fn split_obstacle(table: &Table, fragment_index: usize, load: &Load) -> Option<SplitObstacle> {
    match table.fragments[fragment_index].bounds {
        FragmentBounds::Regional { .. } if table.has_one_fragment_per_region() => Some(SplitObstacle::UnsupportedKind),
        FragmentBounds::Hash { .. } | FragmentBounds::Range { .. } | FragmentBounds::Regional { .. } => {
            let too_many = (table.fragments.len() >= MAX_FRAGMENTS).then_some(SplitObstacle::TooManyFragments);
            too_many.or_else(|| load.dominant_key().map(SplitObstacle::DominantKey))
        }
        _ => Some(SplitObstacle::UnsupportedKind),
    }
}

/// Returns the positions of the lower and upper halves of each load-based split, if neither half has been split since.
fn siblings(table: &Table) -> Vec<(usize, usize)> {
    use FragmentBounds::{Hash, Range, Regional};
    let find = |predicate: &dyn Fn(&FragmentBounds) -> bool| table.fragments.iter().position(|f| predicate(&f.bounds));
    let halves = |merged: &FragmentBounds| {
        let lower = find(&|bounds| match (merged, bounds) {
            (Hash { remainder, .. }, Hash { remainder: own, .. }) => remainder == own,
            (Regional { remainder, .. }, Regional { remainder: own, .. }) => {
                remainder == own && merged.region() == bounds.region()
            }
            (Range { from, .. }, Range { from: own, .. }) => compare_bounds(from, own).is_eq(),
            _ => false,
        })?;
        Some((lower, find(&|upper| table.fragments[lower].bounds.merged_with(upper).as_ref() == Some(merged))?))
    };
    table.repartitioning.by_load.iter().filter_map(halves).collect()
}

/// The policy state for one table. Times are relative to an arbitrary origin.
#[derive(Default)]
pub(super) struct Policy {
    /// The time since which each fragment has been continuously hot.
    hot_fragments: BTreeMap<FragmentId, Duration>,
    cold_since: BTreeMap<(FragmentId, FragmentId), Duration>,
    generation: u64,
    paused_until: Duration,
}

impl Policy {
    /// Records the loads of a table's fragments, given by position, and returns the action to take, if any.
    /// `fit_together` tells whether two fragments are small enough to be merged.
    pub(super) fn step(
        &mut self,
        now: Duration,
        table: &Table,
        loads: &[Load],
        fit_together: impl Fn(usize, usize) -> bool,
    ) -> Option<Decision> {
        let rates: Vec<f64> = loads.iter().map(|load| load.per_second).collect();
        let total = rates.iter().sum();
        let min_hot_rate =
            probes::threshold("splits: operations per second of a hot fragment", 1, MIN_HOT_RATE as u64) as f64;
        let split_delay = probes::threshold("splits: delay before a split", Duration::ZERO, SPLIT_DELAY);
        let merge_delay = probes::threshold("splits: delay before a merge", Duration::from_secs(1), MERGE_DELAY);
        let id = |fragment_index: usize| table.fragments[fragment_index].id;
        let is_cold = |(a, b): &(usize, usize)| {
            let both = rates[*a] + rates[*b];
            both < COLD_FRACTION * threshold(both, total, rates.len() - 2, min_hot_rate)
        };
        let hot = hot_fragments(&rates, min_hot_rate);
        let cold: Vec<_> = siblings(table).into_iter().filter(is_cold).collect();
        self.hot_fragments =
            update_since(&self.hot_fragments, hot.iter().map(|fragment_index| id(*fragment_index)), now);
        self.cold_since = update_since(&self.cold_since, cold.iter().map(|(a, b)| (id(*a), id(*b))), now);
        if table.repartitioning.in_progress.is_some() {
            self.paused_until = now + RETRY_DELAY;
        } else if std::mem::replace(&mut self.generation, table.repartitioning.generation)
            != table.repartitioning.generation
        {
            self.paused_until = now + COOLDOWN;
        }
        if now < self.paused_until {
            return None;
        }
        let is_worth_splitting = |fragment_index: usize| {
            let is_ascending = matches!(table.fragments[fragment_index].bounds, FragmentBounds::Range { .. })
                && loads[fragment_index].is_ascending();
            !is_ascending && split_obstacle(table, fragment_index, &loads[fragment_index]).is_none()
        };
        let split = hot.into_iter().find(|fragment_index| {
            now >= self.hot_fragments[&id(*fragment_index)] + split_delay && is_worth_splitting(*fragment_index)
        });
        let may_merge =
            |a: usize, b: usize| now >= self.cold_since[&(id(a), id(b))] + merge_delay && fit_together(a, b);
        let merge = || cold.into_iter().find(|(a, b)| may_merge(*a, *b));
        let decision = split.map(Decision::Split).or_else(|| merge().map(|(a, b)| Decision::Merge(a, b)))?;
        self.paused_until = now + RETRY_DELAY;
        Some(decision)
    }
}

/// Returns the time since which each item in `current` has been in its state. New items start at `now`.
fn update_since<K: Ord>(
    previous: &BTreeMap<K, Duration>,
    current: impl Iterator<Item = K>,
    now: Duration,
) -> BTreeMap<K, Duration> {
    current.map(|item| (previous.get(&item).copied().unwrap_or(now), item)).map(|(since, item)| (item, since)).collect()
}

#[cfg(test)]
mod tests;
