//! Decides when faults begin, and how they follow each other.
//!
//! Most bugs need a fault within the few milliseconds of one protocol step, often during the recovery from another
//! fault. The nemesis therefore works in *strikes*. A strike begins when the cluster serves clients. It starts more of
//! them, and injects a fault after a short time, or when a node [triggers](Trigger) it. Further faults may follow at
//! once, during the recovery, or when the previous one ends.
//!
//! Other strikes start clients only at their victims, [stall](Stall) the commits, and then stop the clients' nodes. The
//! commits take effect long after that. The other nodes have no clients, whose blocked commits would hold up their
//! background work.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_sim::Rng;

use super::draw::{millis_between, one_of};
use super::faults::{Condition, FaultKind};
use super::load::Surge;
use super::machines::Machines;
use super::probe::{Hit, SearchProbe, Trigger};
use super::scenario::FaultPlan;
use super::topology::Surveys;
use super::victims::{Role, Victims};
use crate::cluster::simulation::world::DiskFaults;

const MAX_FAULTS_PER_STRIKE: usize = 4;

/// The share of the faults that affect the whole region of their first victim, in thousandths.
const WHOLE_REGION_SHARE: usize = 400;

/// The longest time for which a strike waits for the cluster to serve clients.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The time for which the cluster must be calm before commits stall, and the longest wait for that.
const CALM_TIME: Duration = Duration::from_millis(1200);
const CALM_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which a commit is held. Its node can fail, be removed and return within it.
const HOLD_TIME: Duration = Duration::from_secs(6);

pub struct Nemesis {
    /// The kinds of the run, each as often as its weight.
    kinds: Vec<FaultKind>,
    plan: FaultPlan,
    probe: SearchProbe,
    surveys: Surveys,
    rng: Rng,
    phase: Phase,
    /// The time at which the phase ends at the latest.
    due_at: Duration,
    strike: Strike,
    /// The number of faults by kind.
    pub counts: BTreeMap<String, u64>,
}

#[derive(Clone, Copy)]
enum Phase {
    /// Between two strikes.
    Resting,
    /// The next strike waits for a step to succeed. A cluster that is down has no commits to interrupt.
    Recovering,
    /// The next fault will wait for this trigger, if any.
    Planned(Option<Trigger>),
    /// The next fault waits for this trigger, if any.
    Armed(Option<Trigger>),
    /// A node has triggered the fault. Further tasks are held at their points until it begins.
    Gathering(Trigger),
    /// The next strike will stall commits. It waits for all faults and steps to end, until this time at most.
    Calming(Stall, Duration),
    /// The stall begins once the roles have been surveyed.
    StallPlanned(Stall),
    /// Commits are running into the stall.
    Stalling(Stall),
}

/// What keeps a commit in flight for several seconds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stall {
    /// All commits wait for the flushes of the victims.
    Disks,
    /// One commit is held at a participant. The rest of the cluster stays healthy, and can overtake it.
    Step,
}

/// What the clients are doing.
#[derive(Clone, Copy)]
pub struct Activity {
    /// A node at which a step has just succeeded.
    pub serving: Option<u16>,
    /// True if all nodes have started, and no step is running.
    pub is_calm: bool,
}

#[derive(Default)]
struct Strike {
    faults: usize,
    victims: Victims,
    /// The only nodes at which steps may start, if the strike stalls commits.
    client_nodes: Option<Vec<u16>>,
}

impl Nemesis {
    pub fn new(plan: FaultPlan, probe: SearchProbe, surveys: Surveys, mut rng: Rng, now: Duration) -> Nemesis {
        Nemesis {
            kinds: plan.kinds.iter().flat_map(|kind| vec![*kind; kind.weight()]).collect(),
            phase: Phase::Resting,
            due_at: now + millis_between(&mut rng, 200, 2000),
            strike: Strike::default(),
            counts: BTreeMap::new(),
            plan,
            probe,
            surveys,
            rng,
        }
    }

    /// Returns the time by which [`Nemesis::advance`] must be called again.
    pub fn due_at(&self) -> Duration {
        self.due_at
    }

    /// Returns true if the last strike has run its course, and the next has not been planned.
    pub fn is_between_strikes(&self) -> bool {
        matches!(self.phase, Phase::Recovering)
    }

    /// Returns true during a strike that stalls commits. It has few steps, so its time costs little.
    pub fn is_quiet(&self) -> bool {
        self.strike.client_nodes.is_some()
    }

    pub fn allows_steps_at(&self, node: u16) -> bool {
        self.strike.client_nodes.as_ref().is_none_or(|nodes| nodes.contains(&node))
    }

    /// Enters the next phase if it is due, and returns the steps that the caller should start now.
    pub fn advance(&mut self, machines: &mut Machines, nodes: &[u16], activity: Activity) -> Option<Surge> {
        let Activity { serving, is_calm } = activity;
        let now = machines.world.elapsed();
        let is_due = now >= self.due_at;
        match self.phase {
            Phase::Resting if is_due => {
                self.strike = Strike::default();
                self.enter(Phase::Recovering, now + RECOVERY_TIMEOUT);
                Some(Surge::Small)
            }
            Phase::Recovering if is_due || serving.is_some() => {
                if let Some(stall) = self.draw_stall() {
                    self.strike.client_nodes = Some(vec![]);
                    self.enter(Phase::Calming(stall, now + CALM_TIMEOUT), now + CALM_TIME);
                } else {
                    self.surveys.request(serving.unwrap_or_else(|| one_of(&mut self.rng, nodes)));
                    let trigger = self.draw_trigger();
                    let delay = millis_between(&mut self.rng, 20, 1500);
                    self.enter(Phase::Planned(trigger), now + delay);
                }
                None
            }
            Phase::Planned(trigger) if is_due => Some(self.arm(trigger, now)),
            Phase::Armed(Some(trigger @ Trigger::Commits { window })) if self.probe.is_triggered() => {
                self.enter(Phase::Gathering(trigger), now + window);
                Some(Surge::Small)
            }
            Phase::Armed(trigger) if is_due || self.probe.is_triggered() => {
                self.inject_faults(trigger, machines, nodes)
            }
            Phase::Gathering(trigger) if is_due => self.inject_faults(Some(trigger), machines, nodes),
            Phase::Calming(_, deadline) if now < deadline && !(is_calm && machines.last_end().is_none()) => {
                self.due_at = now + CALM_TIME;
                None
            }
            Phase::Calming(stall, _) if is_due => {
                self.surveys.request(one_of(&mut self.rng, nodes));
                self.enter(Phase::StallPlanned(stall), now + Duration::from_millis(100));
                None
            }
            Phase::StallPlanned(stall) if is_due => {
                let time = match stall {
                    Stall::Disks => self.stall_disks(machines, nodes),
                    Stall::Step => self.hold_commit(nodes),
                };
                self.enter(Phase::Stalling(stall), now + time);
                Some(Surge::Full)
            }
            Phase::Stalling(stall) if is_due || self.probe.is_triggered() => {
                self.stop_client_nodes(stall, machines);
                // Sometimes the held commit also meets the clients of the other nodes.
                if stall == Stall::Step && self.rng.chance(400) {
                    self.strike.client_nodes = None;
                }
                None
            }
            _ => None,
        }
    }

    fn enter(&mut self, phase: Phase, due_at: Duration) {
        self.phase = phase;
        self.due_at = due_at;
    }

    fn draw_trigger(&mut self) -> Option<Trigger> {
        let trigger = match self.rng.below(10) {
            0 => Trigger::Unusual,
            1 => Trigger::Acknowledgement,
            2..5 => Trigger::Step,
            _ => Trigger::Commits { window: millis_between(&mut self.rng, 16, 250) },
        };
        self.rng.chance(self.plan.triggered_share).then_some(trigger)
    }

    /// Begins to wait for a trigger, and returns the steps that should lead to it.
    fn arm(&mut self, trigger: Option<Trigger>, now: Duration) -> Surge {
        self.probe.arm(trigger);
        let timeout = match trigger {
            None => millis_between(&mut self.rng, 4, 100),
            Some(Trigger::Unusual) => Duration::from_secs(3),
            Some(_) => Duration::from_millis(600),
        };
        self.enter(Phase::Armed(trigger), now + timeout);
        if trigger == Some(Trigger::Unusual) { Surge::Small } else { Surge::Full }
    }

    /// Injects the faults of this instant, and plans the next. Returns the steps to start.
    fn inject_faults(&mut self, trigger: Option<Trigger>, machines: &mut Machines, nodes: &[u16]) -> Option<Surge> {
        let now = machines.world.elapsed();
        let hits = self.probe.disarm();
        if !hits.is_empty() {
            tracing::info!(?hits, "a fault is triggered");
            *self.counts.entry("(triggered)".into()).or_default() += 1;
        }
        let mut follows_commit = trigger == Some(Trigger::Acknowledgement) && !hits.is_empty();
        loop {
            let Some(kind) = self.draw_kind(follows_commit) else {
                self.rest(machines);
                return None;
            };
            let role = if follows_commit { Role::draw_after_commit(&mut self.rng) } else { Role::draw(&mut self.rng) };
            let end = now + self.inject(kind, role, &hits, machines, nodes);
            follows_commit = false;
            let is_followed = self.rng.chance(if kind.only_prepares() { 900 } else { self.plan.follow_up_share });
            if !is_followed || self.strike.faults >= MAX_FAULTS_PER_STRIKE {
                self.rest(machines);
                return self.rng.chance(600).then_some(Surge::Small);
            }
            let surge = match self.rng.below(10) {
                0..3 if !kind.only_prepares() => continue,
                3..6 if !kind.only_prepares() => self.arm(Some(Trigger::Unusual), now),
                // The victims still lag, or are recovering.
                6 | 7 if !kind.only_prepares() => {
                    let trigger = one_of(&mut self.rng, &[None, Some(Trigger::Unusual)]);
                    self.enter(Phase::Planned(trigger), end);
                    Surge::Small
                }
                // Commits pile up behind this fault, and are still in flight at the next.
                _ => {
                    let trigger = self.draw_trigger();
                    self.arm(trigger, now)
                }
            };
            return Some(surge);
        }
    }

    fn draw_stall(&mut self) -> Option<Stall> {
        if self.kinds.contains(&FaultKind::SlowDisk) && self.rng.chance(self.plan.stalling_share) {
            return Some(Stall::Disks);
        }
        let stops_nodes = self.kinds.iter().any(|kind| FaultKind::FAILOVERS.contains(kind));
        (stops_nodes && self.rng.chance(self.plan.holding_share)).then_some(Stall::Step)
    }

    /// Returns the time for which commits pile up.
    fn stall_disks(&mut self, machines: &mut Machines, nodes: &[u16]) -> Duration {
        let role = Role::draw_for_stall(&mut self.rng);
        let victims = self.strike.victims.choose(role, None, &self.surveys.latest(), nodes, &mut self.rng);
        let duration = self.draw_outage();
        tracing::info!(?role, ?victims, ?duration, "fault begins, and stalls disks");
        let faults = DiskFaults { flush_latency: 2 * duration, ..DiskFaults::default() };
        for &node in &victims {
            machines.begin(Condition::Disk(node, faults), duration);
        }
        *self.counts.entry("StalledDisks".into()).or_default() += 1;
        let one_victim = one_of(&mut self.rng, &victims);
        self.strike.client_nodes = Some(if self.rng.chance(300) { victims } else { vec![one_victim] });
        millis_between(&mut self.rng, 70, 500)
    }

    /// Chooses a node for the clients, and waits for one of its commits. Returns the longest time for that.
    fn hold_commit(&mut self, nodes: &[u16]) -> Duration {
        // A leader's commits in its own group would fail with it.
        let victims = self.strike.victims.choose(Role::Follower, None, &self.surveys.latest(), nodes, &mut self.rng);
        let trigger = Trigger::RemoteCommit { client: victims[0], hold: HOLD_TIME };
        tracing::info!(?trigger, "a commit will be held");
        self.probe.arm(Some(trigger));
        self.strike.client_nodes = Some(victims);
        Duration::from_millis(1500)
    }

    /// Ends a strike that has stalled commits. The next one waits until all its faults have ended.
    fn stop_client_nodes(&mut self, stall: Stall, machines: &mut Machines) {
        let mut end = machines.world.elapsed();
        let hits = self.probe.disarm();
        if !hits.is_empty() {
            tracing::info!(?hits, "a commit is held");
            *self.counts.entry("HeldCommit".into()).or_default() += 1;
            end += HOLD_TIME;
        }
        let victims = self.strike.client_nodes.clone().unwrap_or_default();
        let kinds: Vec<_> = self.kinds.iter().copied().filter(|kind| FaultKind::FAILOVERS.contains(kind)).collect();
        if let Some(&kind) = self.rng.pick(&kinds) {
            tracing::info!(?kind, ?victims, "fault begins");
            for condition in kind.draw_conditions(&victims, &[], &mut self.rng) {
                // Background work may need the node's own sites. A paused node must stay away until it is removed.
                let returns_soon = stall == Stall::Step && kind != FaultKind::Pause;
                let outage = if returns_soon { millis_between(&mut self.rng, 200, 4000) } else { self.draw_outage() };
                machines.begin(condition, outage);
            }
            *self.counts.entry(format!("{kind:?}")).or_default() += 1;
        }
        self.enter(Phase::Resting, end.max(machines.last_end().unwrap_or_default()));
    }

    /// Returns a duration in which the other nodes remove a victim, and their background work resumes.
    fn draw_outage(&mut self) -> Duration {
        Duration::from_millis(self.rng.between(3500, 6000))
    }

    fn draw_kind(&mut self, follows_commit: bool) -> Option<FaultKind> {
        let outages: Vec<FaultKind> = self.kinds.iter().copied().filter(|kind| kind.loses_power()).collect();
        let kinds = if follows_commit && !outages.is_empty() { &outages } else { &self.kinds };
        self.rng.pick(kinds).copied()
    }

    /// Begins one fault, and returns its duration.
    fn inject(
        &mut self,
        kind: FaultKind,
        role: Role,
        hits: &[Hit],
        machines: &mut Machines,
        nodes: &[u16],
    ) -> Duration {
        let trigger = self.rng.pick(hits).map(|hit| hit.node);
        let running: Vec<u16> = nodes.iter().copied().filter(|node| machines.world.is_running(*node)).collect();
        let candidates = if running.is_empty() { nodes } else { &running };
        let mut victims = self.strike.victims.choose(role, trigger, &self.surveys.latest(), candidates, &mut self.rng);
        let regions = self.plan.regions;
        if regions > 0 && self.rng.chance(WHOLE_REGION_SHARE) {
            let first = victims[0];
            victims.truncate(1);
            victims
                .extend(candidates.iter().copied().filter(|node| *node != first && node % regions == first % regions));
        }
        let others: Vec<u16> = nodes.iter().copied().filter(|node| !victims.contains(node)).collect();
        let duration = self.draw_duration(kind);
        tracing::info!(?kind, ?role, ?victims, ?duration, "fault begins");
        // The nodes that return first then go on without what only the others have.
        let is_staggered = self.rng.chance(600);
        for (position, condition) in kind.draw_conditions(&victims, &others, &mut self.rng).into_iter().enumerate() {
            let stops_node = matches!(condition, Condition::Down(..) | Condition::Paused(_));
            let duration = if is_staggered && stops_node && position > 0 { self.draw_duration(kind) } else { duration };
            tracing::debug!(?condition, ?duration, "condition begins");
            machines.begin(condition, duration);
        }
        self.strike.faults += 1;
        *self.counts.entry(format!("{kind:?}")).or_default() += 1;
        duration
    }

    /// Returns a duration that is shorter than a failover, about as long, or long enough for all reactions.
    fn draw_duration(&mut self, kind: FaultKind) -> Duration {
        match self.rng.below(10) {
            0..2 if !kind.only_prepares() => millis_between(&mut self.rng, 30, 500),
            0..5 => Duration::from_millis(self.rng.between(500, 2500)),
            _ => millis_between(&mut self.rng, 2500, self.plan.longest.as_millis() as u64),
        }
    }

    /// Ends the strike. Unless the next one overlaps with it, that waits until the faults have ended.
    fn rest(&mut self, machines: &Machines) {
        let now = machines.world.elapsed();
        let healed_at = machines.last_end().filter(|_| !self.rng.chance(self.plan.overlapping_share));
        let pause = millis_between(&mut self.rng, 300, 2500);
        self.enter(Phase::Resting, healed_at.unwrap_or(now + pause));
    }
}
