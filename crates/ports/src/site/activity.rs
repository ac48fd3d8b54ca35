//! The recent two-phase commits at a participant. They tell a reader which transaction coordinators it must consult.
//!
//! Invariant: if a branch is prepared now, or its commit became visible within the period that a report covers, the
//! report names a branch of the same coordinator, with an age that is no greater.

use super::PreparedName;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The number of coordinators at which a tracker forgets the idle ones.
const MAX_COORDINATORS: usize = 4096;

/// The result of [`Site::commit_activity`](super::Site::commit_activity).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CommitActivity {
    /// The period before the report for which it is complete, or `None` if the participant keeps no record.
    pub covered: Option<Duration>,
    /// One branch of each transaction coordinator, and the time since it last had a prepared branch.
    pub branches: Vec<(PreparedName, Duration)>,
}

/// Records when each transaction coordinator last committed a prepared branch.
#[derive(Debug)]
pub struct ActivityTracker(Mutex<TrackerState>);

#[derive(Debug)]
struct TrackerState {
    complete_since: Instant,
    by_coordinator: HashMap<String, LastCommit>,
}

#[derive(Debug)]
struct LastCommit {
    name: PreparedName,
    in_progress: usize,
    ended_at: Instant,
}

/// Marks the commit of a prepared branch as in progress until it is dropped.
#[derive(Debug)]
pub struct ActivityGuard<'a> {
    tracker: &'a ActivityTracker,
    coordinator: String,
}

impl Default for ActivityTracker {
    fn default() -> Self {
        ActivityTracker(Mutex::new(TrackerState { complete_since: Instant::now(), by_coordinator: HashMap::new() }))
    }
}

impl ActivityTracker {
    /// Records the start of a prepared branch's commit. Hold the guard until the commit is visible.
    pub fn commit(&self, name: &PreparedName) -> ActivityGuard<'_> {
        let (mut state, coordinator) = (self.lock(), coordinator_of(name).to_owned());
        if state.by_coordinator.len() >= MAX_COORDINATORS {
            state.by_coordinator.retain(|_, last| last.in_progress > 0);
            state.complete_since = Instant::now();
        }
        let first = || LastCommit { name: name.clone(), in_progress: 0, ended_at: Instant::now() };
        state.by_coordinator.entry(coordinator.clone()).or_insert_with(first).in_progress += 1;
        ActivityGuard { tracker: self, coordinator }
    }

    /// Reports the activity within `max_age`. `prepared` lists the branches that were prepared just before the call.
    pub fn report(&self, mut prepared: Vec<PreparedName>, max_age: Duration) -> CommitActivity {
        prepared.sort();
        prepared.dedup_by(|a, b| coordinator_of(a) == coordinator_of(b));
        let mut branches: Vec<_> = prepared.into_iter().map(|name| (name, Duration::ZERO)).collect();
        let (state, now) = (self.lock(), Instant::now());
        for last in state.by_coordinator.values() {
            let age = if last.in_progress > 0 { Duration::ZERO } else { now - last.ended_at };
            if age <= max_age {
                branches.push((last.name.clone(), age));
            }
        }
        CommitActivity { covered: Some(max_age.min(now - state.complete_since)), branches }
    }

    fn lock(&self) -> MutexGuard<'_, TrackerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ActivityGuard<'_> {
    fn drop(&mut self) {
        if let Some(last) = self.tracker.lock().by_coordinator.get_mut(&self.coordinator) {
            last.in_progress -= 1;
            last.ended_at = Instant::now();
        }
    }
}

/// Returns the part of a name that identifies its coordinator: `atoll_<cluster>_<node>-<incarnation>`.
fn coordinator_of(name: &PreparedName) -> &str {
    let name = name.as_str();
    name.match_indices('_').nth(2).map_or(name, |(end, _)| &name[..end])
}
