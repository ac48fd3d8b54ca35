//! The search's side of the server's [probes](atoll_model::probes). It draws thresholds, delays tasks, counts the
//! points that they pass, and lets the scenario aim a fault at one of them.
//!
//! Invariant: a point's threshold and its kind of delay depend only on the seed and the point's name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::draw::{duration_between, millis_between, scaled_between};
use crate::cluster::simulation::world;

/// The prefix of the marks in workloads. Nothing is aimed at them.
const WORKLOAD_PREFIX: &str = "workload ";

/// The prefix of branches that repair what only damaged data or a bug can cause. Reaching one fails the run, unless
/// a disk has failed a read.
pub const REPAIR_PREFIX: &str = "unexpected: ";

const SHORTEST_DELAY: Duration = Duration::from_micros(100);
const LONGEST_DELAY: Duration = Duration::from_secs(3);

/// How much a run changes at the points. Shares are in thousandths.
#[derive(Clone, Copy, Debug)]
pub struct ProbeShares {
    pub lowered_thresholds: usize,
    pub slow_points: usize,
    /// The shortest time between two [races](State::start_race).
    pub race_interval: Duration,
}

/// The event at which a fault is aimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Point(&'static str),
    /// Any point that the run has passed at most this often. Such points belong to recovery and background work.
    Unusual(u64),
}

/// A node that has reached the target.
#[derive(Clone, Copy, Debug)]
pub struct Hit {
    pub node: u16,
    pub point: &'static str,
}

#[derive(Clone)]
pub struct SearchProbe {
    seed: u64,
    shares: ProbeShares,
    state: Arc<Mutex<State>>,
}

struct State {
    rng: Rng,
    passes: BTreeMap<&'static str, u64>,
    has_delays: bool,
    /// The target, and the time for which the task that reaches it waits there.
    trap: Option<(Target, Duration)>,
    hit: Option<Hit>,
    last_race: Duration,
    /// True if a race has begun, and its clients have not been started yet.
    needs_clients: bool,
}

impl SearchProbe {
    pub fn install(seed: u64, shares: ProbeShares) -> SearchProbe {
        let state = State {
            rng: Rng::new(seed),
            passes: BTreeMap::new(),
            has_delays: false,
            trap: None,
            hit: None,
            last_race: Duration::ZERO,
            needs_clients: false,
        };
        let probe = SearchProbe { seed, shares, state: Arc::new(Mutex::new(state)) };
        probes::install(Box::new(probe.clone()));
        atoll_node::enable_audit();
        probe
    }

    pub fn set_delays(&self, has_delays: bool) {
        self.state.lock().has_delays = has_delays;
    }

    /// Returns how often each point was passed.
    pub fn passes(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().passes.clone()
    }

    /// Draws a target. A point that was passed once is as likely as one that every commit passes.
    pub fn draw_target(&self, rng: &mut Rng) -> Target {
        let points: Vec<_> = self.passes().into_keys().filter(|point| !point.starts_with(WORKLOAD_PREFIX)).collect();
        match rng.pick(&points) {
            Some(point) if rng.chance(750) => Target::Point(point),
            _ => Target::Unusual(rng.between(1, 4)),
        }
    }

    /// Interrupts the world when a node next reaches the target, and holds its task there if the point allows that.
    pub fn arm(&self, target: Target, hold: Duration) {
        self.state.lock().trap = Some((target, hold));
    }

    pub fn disarm(&self) {
        self.state.lock().trap = None;
    }

    pub fn take_hit(&self) -> Option<Hit> {
        self.state.lock().hit.take()
    }

    /// Returns true if the caller must start clients, because a task is waiting to race with them.
    pub fn take_race(&self) -> bool {
        std::mem::take(&mut self.state.lock().needs_clients)
    }

    /// Returns a generator that gives the same numbers in all calls with this name.
    fn rng_of(&self, name: &str) -> Rng {
        Rng::new(name.bytes().fold(self.seed, |hash, byte| Rng::new(hash ^ u64::from(byte)).bits()))
    }
}

impl State {
    /// Counts a pass. If it springs the trap, returns the time for which to hold the task.
    fn pass(&mut self, point: &'static str) -> Option<Duration> {
        let passes = self.passes.entry(point).or_default();
        *passes += 1;
        let (target, hold) = self.trap?;
        let is_target = match target {
            Target::Point(name) => name == point,
            Target::Unusual(limit) => *passes <= limit && !point.starts_with(WORKLOAD_PREFIX),
        };
        let node = world::current_node().filter(|_| is_target)?;
        self.trap = None;
        self.hit = Some(Hit { node, point });
        world::interrupt();
        Some(hold)
    }

    /// Sometimes holds a task while clients start, the more likely the rarer its point is. A backfill or an index build
    /// takes milliseconds, so it would otherwise seldom meet a writer.
    fn start_race(&mut self, point: &'static str, interval: Duration) -> Option<Duration> {
        let is_due = self.has_delays && world::now() >= self.last_race + interval;
        if !is_due || self.rng.below(self.passes[point] as usize + 1) > 0 {
            return None;
        }
        self.last_race = world::now();
        self.needs_clients = true;
        world::interrupt();
        Some(millis_between(&mut self.rng, 10, 150))
    }
}

impl Probe for SearchProbe {
    fn reach(&self, branch: &'static str) {
        assert!(!branch.starts_with(REPAIR_PREFIX) || world::has_failed_reads(), "{branch}");
        self.state.lock().pass(branch);
        tracing::debug!(branch, "reached a rare branch");
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let delay = {
            let mut state = self.state.lock();
            state.pass(point).or_else(|| state.start_race(point, self.shares.race_interval)).or_else(|| {
                let mut traits = state.has_delays.then(|| self.rng_of(point))?;
                let is_slow = traits.chance(self.shares.slow_points);
                let longest = duration_between(&mut traits, Duration::from_millis(2), LONGEST_DELAY);
                // Long delays are rare, or the run would make no progress.
                let frequency = if longest < Duration::from_millis(100) { 400 } else { 80 };
                let is_delayed = is_slow && state.rng.chance(frequency);
                is_delayed.then(|| duration_between(&mut state.rng, SHORTEST_DELAY.max(longest / 30), longest))
            })?
        };
        tracing::debug!(point, ?delay, "delaying a task");
        Some(delay)
    }

    fn threshold(&self, name: &'static str, least: u64, usual: u64) -> u64 {
        let mut rng = self.rng_of(name);
        if !rng.chance(self.shares.lowered_thresholds) {
            return usual;
        }
        // A run has little data, so only values near the least one change its paths.
        let highest = if rng.chance(750) { least.saturating_add(1).saturating_mul(4).min(usual) } else { usual };
        scaled_between(&mut rng, least, highest)
    }
}
