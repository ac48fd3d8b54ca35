//! The search's side of the server's [probes](atoll_model::probes). It draws thresholds, delays tasks, counts the
//! points that they pass, and lets those points trigger faults.
//!
//! Invariant: a point's threshold and its kind of delay depend only on the seed and the point's name.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::draw::{duration_between, millis_between, one_of, scaled_between};
use crate::cluster::simulation::world;

/// The prefix of the marks in workloads. They trigger no faults.
const WORKLOAD_PREFIX: &str = "workload";

/// The mark that a client reaches when its commit has succeeded.
const ACKNOWLEDGEMENT: &str = "client: a commit is acknowledged";

/// The prefix of branches that repair what only damaged data or a bug can cause. Reaching one fails the run, unless
/// a disk has failed a read.
pub const REPAIR_PREFIX: &str = "unexpected: ";

/// The threshold beyond which a lagging member is rebuilt.
const RETAINED_LOG: &str = "groups: bytes retained for a lagging member";

const SHORTEST_DELAY: Duration = Duration::from_micros(100);
const LONGEST_DELAY: Duration = Duration::from_secs(3);

/// How much a run changes at the points. Shares are in thousandths.
#[derive(Clone, Copy, Debug)]
pub struct ProbeShares {
    pub lowered_thresholds: usize,
    pub slow_points: usize,
    /// The shortest time between two [races](State::start_race).
    pub race_interval: Duration,
    /// True if no member may be rebuilt for its lag. Together with the loss of a node, that would be a second failure.
    pub keeps_group_logs: bool,
}

/// The event for which a fault waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// A task reaches a random point. One that every commit passes is hardly more likely than a seldom passed one.
    Step,
    /// A commit reaches a random step. For this long, most other commits and some background tasks are also held at
    /// random steps, so that one fault interrupts all of them.
    Commits { window: Duration },
    /// A task reaches a seldom passed point. Such points belong to recovery and background work.
    Unusual,
    /// A client learns that its commit has succeeded.
    Acknowledgement,
    /// A commit reaches a step at a participant on another node than `client`, and is held there for this long.
    RemoteCommit { client: u16, hold: Duration },
}

/// A node that has triggered a fault at a point.
#[derive(Clone, Copy)]
pub struct Hit {
    pub node: u16,
    pub point: &'static str,
}

impl fmt::Debug for Hit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {:?}", self.node, self.point)
    }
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
    /// The passes before the faults began.
    setup_passes: BTreeMap<&'static str, u64>,
    trigger: Option<Trigger>,
    /// The number of times that a fault has been armed.
    rounds: u64,
    hits: Vec<Hit>,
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
            setup_passes: BTreeMap::new(),
            trigger: None,
            rounds: 0,
            hits: vec![],
            last_race: Duration::ZERO,
            needs_clients: false,
        };
        let probe = SearchProbe { seed, shares, state: Arc::new(Mutex::new(state)) };
        probes::install(Box::new(probe.clone()));
        atoll_node::enable_audit();
        probe
    }

    /// Begins to delay tasks, once the setup has ended.
    pub fn start_delays(&self) {
        let mut state = self.state.lock();
        state.has_delays = true;
        state.setup_passes = state.passes.clone();
    }

    pub fn stop_delays(&self) {
        self.state.lock().has_delays = false;
    }

    /// Returns how often each point was passed.
    pub fn passes(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().passes.clone()
    }

    /// Interrupts the world when the event next occurs, and holds its task there if the point allows that.
    pub fn arm(&self, trigger: Option<Trigger>) {
        let mut state = self.state.lock();
        state.trigger = trigger;
        state.rounds += 1;
    }

    pub fn is_triggered(&self) -> bool {
        !self.state.lock().hits.is_empty()
    }

    /// Returns the hits since the call of [`SearchProbe::arm`].
    pub fn disarm(&self) -> Vec<Hit> {
        let mut state = self.state.lock();
        state.trigger = None;
        std::mem::take(&mut state.hits)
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
    /// Counts a pass. If it triggers a fault, returns the time for which to hold the task.
    fn pass(&mut self, point: &'static str) -> Option<Duration> {
        *self.passes.entry(point).or_default() += 1;
        let trigger = self.trigger?;
        let chance = self.chance_of(trigger, point);
        let node = world::current_node().filter(|_| self.rng.chance(chance))?;
        self.hits.push(Hit { node, point });
        world::interrupt();
        if let Trigger::Commits { window } = trigger {
            return Some(window + self.draw_hold());
        }
        self.trigger = None;
        Some(if let Trigger::RemoteCommit { hold, .. } = trigger { hold } else { self.draw_hold() })
    }

    /// A long hold lets the other nodes react to the fault before the task continues.
    fn draw_hold(&mut self) -> Duration {
        let longest = one_of(&mut self.rng, &[50, 4000]);
        millis_between(&mut self.rng, longest / 50, longest)
    }

    /// Returns the probability that a pass triggers the fault, in thousandths.
    fn chance_of(&self, trigger: Trigger, point: &'static str) -> usize {
        let passes = self.passes[point] - self.setup_passes.get(point).copied().unwrap_or(0);
        let inverse_to_frequency = |factor: u64, most: u64| (factor * self.rounds / passes).min(most) as usize;
        match trigger {
            Trigger::Acknowledgement if point == ACKNOWLEDGEMENT => 500,
            _ if point.starts_with(WORKLOAD_PREFIX) => 0,
            Trigger::Step => inverse_to_frequency(250, 150),
            Trigger::Commits { .. } if is_step_of_commit(point) => inverse_to_frequency(2500, 250),
            Trigger::Commits { .. } if !self.hits.is_empty() => inverse_to_frequency(250, 150),
            Trigger::Unusual if passes <= self.rounds => 150,
            Trigger::RemoteCommit { client, .. } if is_remote_step_of_commit(point, client) => 600,
            Trigger::Commits { .. } | Trigger::Unusual | Trigger::Acknowledgement | Trigger::RemoteCommit { .. } => 0,
        }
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

fn is_step_of_commit(point: &str) -> bool {
    let is_background = ["member", "raft", "recovery", "undo"].iter().any(|area| point.starts_with(area));
    let names_commit = ["commit", "prepare", "vote", "stamp of"].iter().any(|word| point.contains(word));
    names_commit && !is_background && point != ACKNOWLEDGEMENT
}

/// Returns true if a participant takes this step, and the current task is on another node than the commit's client.
fn is_remote_step_of_commit(point: &str, client: u16) -> bool {
    let is_at_participant = point.starts_with("groups") || point.starts_with("remote branch");
    // A notice follows a commit that has already taken effect.
    is_at_participant && is_step_of_commit(point) && !point.ends_with("notice") && world::current_node() != Some(client)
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
        if !rng.chance(self.shares.lowered_thresholds) || (self.shares.keeps_group_logs && name == RETAINED_LOG) {
            return usual;
        }
        // A run has little data, so only values near the least one change its paths.
        let highest = if rng.chance(750) { least.saturating_add(1).saturating_mul(4).min(usual) } else { usual };
        scaled_between(&mut rng, least, highest)
    }
}
