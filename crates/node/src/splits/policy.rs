//! When fragments are split and merged by their load: a state machine without I/O, which is shown a table and its loads about every second.
//!
//! A fragment is *hot* above a threshold that rises with the load of the others, so an even load splits nothing, however high, and splitting comes to an end.
//!
//! Invariants: only what was split by load is merged by load; and only if the merged fragment has for long been far below the threshold at which it would be
//! split, so a steady load never has one undo the other.

use super::load::Load;
use crate::rows::Key;
use atoll_model::{FragmentBounds, FragmentId, Table, compare_bounds};
use std::collections::BTreeMap;
use std::time::Duration;

/// Operations per second below which nothing is hot by itself.
pub(super) const FLOOR: f64 = 50.0;

/// A hot fragment has so many times the mean load of the others,
const ABOVE_OTHERS: f64 = 3.0;
/// and this part of the table's.
const SHARE: f64 = 0.125;

/// Two are cold below this part of the threshold of the fragment that they would be.
const COLD: f64 = 0.25;

/// For how long a fragment is hot before it is split, and two are cold before they are merged.
const HOT_FOR: Duration = Duration::from_secs(3);
const COLD_FOR: Duration = Duration::from_secs(120);

/// How long nothing is decided after a succession, until its heirs have shown their load; and after a decision, in case nothing comes of it.
const SETTLING: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(15);

/// Fragments of a table beyond which none is split by load.
pub(super) const MOST_FRAGMENTS: usize = 256;

/// What is to be done, with positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Split(usize),
    Merge(usize, usize),
}

/// Why a hot fragment is not split.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Obstacle {
    /// It is neither a hash nor a range.
    Kind,
    /// The table has [`MOST_FRAGMENTS`].
    TooMany,
    /// The heir with this key would be as hot.
    OneKey(Key),
}

/// The load from which on a fragment is hot, if the table has this load and so many other fragments.
fn threshold(own: f64, all: f64, others: usize, floor: f64) -> f64 {
    floor.max(SHARE * all).max(ABOVE_OTHERS * (all - own) / others.max(1) as f64)
}

/// The positions of the hot ones, the hottest first.
pub(super) fn hot(loads: &[f64], floor: f64) -> Vec<usize> {
    let all = loads.iter().sum();
    let mut hot: Vec<usize> =
        (0..loads.len()).filter(|at| loads[*at] >= threshold(loads[*at], all, loads.len() - 1, floor)).collect();
    hot.sort_by(|a, b| loads[*b].total_cmp(&loads[*a]));
    hot
}

pub(super) fn obstacle(table: &Table, at: usize, load: &Load) -> Option<Obstacle> {
    match table.fragments[at].bounds {
        FragmentBounds::Hash { .. } | FragmentBounds::Range { .. } => {
            let too_many = (table.fragments.len() >= MOST_FRAGMENTS).then_some(Obstacle::TooMany);
            too_many.or_else(|| load.dominant_key().map(Obstacle::OneKey))
        }
        _ => Some(Obstacle::Kind),
    }
}

/// The lower and the upper heir of each fragment that was split by load, where neither has been split since.
fn siblings(table: &Table) -> Vec<(usize, usize)> {
    use FragmentBounds::{Hash, Range};
    let find = |is: &dyn Fn(&FragmentBounds) -> bool| table.fragments.iter().position(|f| is(&f.bounds));
    let heirs = |whole: &FragmentBounds| {
        let lower = find(&|bounds| match (whole, bounds) {
            (Hash { remainder, .. }, Hash { remainder: own, .. }) => remainder == own,
            (Range { from, .. }, Range { from: own, .. }) => compare_bounds(from, own).is_eq(),
            _ => false,
        })?;
        Some((lower, find(&|upper| table.fragments[lower].bounds.merged_with(upper).as_ref() == Some(whole))?))
    };
    table.splitting.by_load.iter().filter_map(heirs).collect()
}

/// What is remembered of one table. Times are since any beginning.
#[derive(Default)]
pub(super) struct Policy {
    /// Since when fragments have been hot, and pairs cold, without a break.
    hot: BTreeMap<FragmentId, Duration>,
    cold: BTreeMap<(FragmentId, FragmentId), Duration>,
    generation: u64,
    quiet_until: Duration,
}

impl Policy {
    /// Takes note of the loads of a table's fragments, by their positions.
    pub(super) fn step(&mut self, now: Duration, table: &Table, loads: &[Load]) -> Option<Decision> {
        let rates: Vec<f64> = loads.iter().map(|load| load.per_second).collect();
        let (all, id) = (rates.iter().sum(), |at: usize| table.fragments[at].id);
        let is_cold = |(a, b): &(usize, usize)| {
            let both = rates[*a] + rates[*b];
            both < COLD * threshold(both, all, rates.len() - 2, FLOOR)
        };
        let (hot, cold): (_, Vec<_>) = (hot(&rates, FLOOR), siblings(table).into_iter().filter(is_cold).collect());
        self.hot = lasting(&self.hot, hot.iter().map(|at| id(*at)), now);
        self.cold = lasting(&self.cold, cold.iter().map(|(a, b)| (id(*a), id(*b))), now);
        if table.splitting.succession.is_some() {
            self.quiet_until = now + RETRY;
        } else if std::mem::replace(&mut self.generation, table.splitting.generation) != table.splitting.generation {
            self.quiet_until = now + SETTLING;
        }
        if now < self.quiet_until {
            return None;
        }
        let helps = |at: usize| {
            let moves_on = matches!(table.fragments[at].bounds, FragmentBounds::Range { .. }) && loads[at].ascends();
            !moves_on && obstacle(table, at, &loads[at]).is_none()
        };
        let split = hot.into_iter().find(|at| now >= self.hot[&id(*at)] + HOT_FOR && helps(*at));
        let merge = || cold.into_iter().find(|(a, b)| now >= self.cold[&(id(*a), id(*b))] + COLD_FOR);
        let decision = split.map(Decision::Split).or_else(|| merge().map(|(a, b)| Decision::Merge(a, b)))?;
        self.quiet_until = now + RETRY;
        Some(decision)
    }
}

/// Since when each of these has been so.
fn lasting<K: Ord>(
    known: &BTreeMap<K, Duration>,
    now_so: impl Iterator<Item = K>,
    now: Duration,
) -> BTreeMap<K, Duration> {
    now_so.map(|what| (known.get(&what).copied().unwrap_or(now), what)).map(|(since, what)| (what, since)).collect()
}

#[cfg(test)]
mod tests;
