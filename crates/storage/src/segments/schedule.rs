//! Collects the demand for segments from scans, loads, `ANALYZE` and new leaders, and gives the builder its next job.
//!
//! Invariants: there is at most one demand for each replica. Without demand, the builder sleeps without a timer.

use super::replica::{Replica, ReplicaKey};
use crate::kv::SegmentOptions;
use atoll_model::Result;
use parking_lot::{Condvar, Mutex};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The number of demands above which those that no statement waits for are forgotten.
const MAX_DEMANDS: usize = 16_384;

/// Loading has paused if no rows were loaded for this many times [`SegmentOptions::build_delay`].
const LOAD_PAUSE_FACTOR: u32 = 4;

/// The reasons to build the segments of a replica.
pub(super) struct Demand {
    pub(super) replica: Replica,
    /// The number of rows that scans have read without a current segment.
    pub(super) scanned: u64,
    /// The number of rows that have been loaded, but perhaps not committed.
    pub(super) loaded: u64,
    /// The time of the latest load.
    pub(super) loaded_at: Option<Instant>,
    /// The statements that wait for the build.
    pub(super) waiters: Vec<oneshot::Sender<Result<()>>>,
    /// The caller that wants a build in the background. It resumes when the last copy of the sender is dropped.
    pub(super) requester: Option<Arc<oneshot::Sender<()>>>,
    /// The time at which the builder examines the demand.
    due: Option<Instant>,
}

impl Demand {
    /// Returns true if a caller still wants a build in the background.
    pub(super) fn is_requested(&self) -> bool {
        self.requester.as_ref().is_some_and(|requester| !requester.is_closed())
    }

    /// Returns true if a caller wanted a build in the background, and has given up.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.requester.is_some() && !self.is_requested()
    }
}

/// A task for the builder.
pub(super) enum Job {
    /// Remove the segments whose ranges were abandoned.
    Sweep,
    Build(Demand),
}

#[derive(Default)]
struct State {
    demands: HashMap<ReplicaKey, Demand>,
    /// The time at which loading counts as paused, for all replicas.
    loading_until: Option<Instant>,
    needs_sweep: bool,
    is_stopped: bool,
}

impl State {
    fn demand(&mut self, replica: &Replica) -> &mut Demand {
        if self.demands.len() >= MAX_DEMANDS {
            self.demands.retain(|_, demand| !demand.waiters.is_empty());
        }
        self.demands.entry(replica.key()).or_insert_with(|| {
            let replica = replica.clone();
            Demand { replica, scanned: 0, loaded: 0, loaded_at: None, waiters: Vec::new(), requester: None, due: None }
        })
    }

    fn awaited(&self) -> Option<ReplicaKey> {
        self.demands.iter().find(|(_, demand)| !demand.waiters.is_empty()).map(|(key, _)| *key)
    }

    /// Returns the next automatic build and its time. Builds that only a load asks for do not compete with loads.
    fn earliest(&self) -> Option<(Instant, ReplicaKey)> {
        let time = |demand: &Demand| {
            let loading_until = self.loading_until.filter(|_| demand.scanned == 0);
            demand.due.and(demand.due.max(loading_until))
        };
        self.demands.iter().filter_map(|(key, demand)| Some((time(demand)?, *key))).min()
    }
}

pub(super) struct Scheduler {
    options: SegmentOptions,
    state: Mutex<State>,
    changed: Condvar,
}

impl Scheduler {
    pub(super) fn new(options: SegmentOptions) -> Scheduler {
        Scheduler { options, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Records that rows were scanned without a current segment, or loaded.
    pub(super) fn add(&self, replica: &Replica, scanned: u64, loaded: u64) {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.is_stopped {
            return;
        }
        let demand = state.demand(replica);
        demand.replica.codec = replica.codec.clone();
        demand.scanned += scanned;
        demand.loaded += loaded;
        if demand.due.is_none() && demand.scanned + demand.loaded >= self.options.scanned_rows {
            demand.due = Some(now + self.options.build_delay);
            self.changed.notify_one();
        }
        if loaded > 0 {
            demand.loaded_at = Some(now);
            state.loading_until = Some(now + self.options.build_delay * LOAD_PAUSE_FACTOR);
        }
    }

    /// Returns a demand without waiters, to be examined after `delay`, or else when it next grows.
    pub(super) fn postpone(&self, old: &Demand, delay: Option<Duration>) {
        let mut state = self.state.lock();
        let demand = state.demand(&old.replica);
        demand.scanned += old.scanned;
        demand.loaded += old.loaded;
        demand.loaded_at = demand.loaded_at.max(old.loaded_at);
        if old.is_requested() && !demand.is_requested() {
            demand.requester.clone_from(&old.requester);
        }
        demand.due = delay.map(|delay| Instant::now() + delay).or(demand.due);
    }

    /// Requests an immediate build. The sender is dropped if the builder stops.
    pub(super) fn request_build(&self, replica: &Replica) -> oneshot::Receiver<Result<()>> {
        let mut state = self.state.lock();
        let (sender, receiver) = oneshot::channel();
        if !state.is_stopped {
            let demand = state.demand(replica);
            demand.replica.codec = replica.codec.clone();
            demand.waiters.retain(|waiter| !waiter.is_closed());
            demand.waiters.push(sender);
            self.changed.notify_one();
        }
        receiver
    }

    /// Requests an automatic build. The sender is dropped when the build ends, or if the builder stops.
    pub(super) fn request_background_build(&self, replica: &Replica) -> oneshot::Receiver<()> {
        let mut state = self.state.lock();
        let (sender, receiver) = oneshot::channel();
        if !state.is_stopped {
            let demand = state.demand(replica);
            demand.replica.codec = replica.codec.clone();
            demand.requester = Some(Arc::new(sender));
            demand.due.get_or_insert_with(Instant::now);
            self.changed.notify_one();
        }
        receiver
    }

    pub(super) fn request_sweep(&self) {
        self.state.lock().needs_sweep = true;
        self.changed.notify_one();
    }

    pub(super) fn stop(&self) {
        *self.state.lock() = State { is_stopped: true, ..State::default() };
        self.changed.notify_one();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }

    /// Waits for the next job. Returns `None` once the scheduler has been stopped.
    pub(super) fn next_job(&self) -> Option<Job> {
        let mut state = self.state.lock();
        while !state.is_stopped {
            if std::mem::take(&mut state.needs_sweep) {
                return Some(Job::Sweep);
            }
            let now = Instant::now();
            match state.awaited().map(|key| (now, key)).or_else(|| state.earliest()) {
                Some((due, key)) if due <= now => return state.demands.remove(&key).map(Job::Build),
                Some((due, _)) => {
                    self.changed.wait_until(&mut state, due);
                }
                None => self.changed.wait(&mut state),
            }
        }
        None
    }

    /// Pauses an automatic build. Returns false if it must give way to a waiting statement or to a stop.
    pub(super) fn pause(&self, duration: Duration) -> bool {
        let may_continue = |state: &mut State| !state.is_stopped && state.awaited().is_none();
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, may_continue, duration);
        may_continue(&mut state)
    }
}
