//! Decides when and where faults begin.
//!
//! Most bugs need a fault within the few milliseconds of one protocol step, often during the recovery from another
//! fault. The nemesis therefore works in *strikes*. Each one starts clients, and waits for a short time or until a node
//! reaches a [target](Target). Its fault then lasts long enough to overlap with the next strikes.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_sim::Rng;

use super::draw::{millis_between, one_of};
use super::faults::FaultKind;
use super::machines::Machines;
use super::probe::{SearchProbe, Target};
use super::scenario::FaultPlan;

pub struct Nemesis {
    /// The kinds of the run, each as often as its weight.
    kinds: Vec<FaultKind>,
    plan: FaultPlan,
    probe: SearchProbe,
    rng: Rng,
    strike: Strike,
    last_victim: Option<u16>,
    /// The number of faults by kind.
    pub counts: BTreeMap<String, u64>,
}

/// The state of the next strike.
#[derive(Clone, Copy)]
enum Strike {
    /// It begins at this time.
    Planned(Duration),
    /// Its clients have started. The fault begins when a node reaches the target, and at this time at the latest.
    Begun(Duration),
}

impl Nemesis {
    pub fn new(plan: FaultPlan, probe: SearchProbe, mut rng: Rng, now: Duration) -> Nemesis {
        let kinds = plan.kinds.iter().flat_map(|kind| vec![*kind; kind.weight()]).collect();
        let strike = Strike::Planned(now + millis_between(&mut rng, 200, 2000));
        Nemesis { kinds, plan, probe, rng, strike, last_victim: None, counts: BTreeMap::new() }
    }

    /// Returns the time by which [`Nemesis::advance`] must be called again.
    pub fn due_at(&self) -> Duration {
        let (Strike::Planned(time) | Strike::Begun(time)) = self.strike;
        time
    }

    /// Takes the next step of a strike if it is due. Returns true if the caller should start clients now.
    pub fn advance(&mut self, machines: &mut Machines, nodes: &[u16]) -> bool {
        let now = machines.world.elapsed();
        let hit = self.probe.take_hit();
        if now < self.due_at() && hit.is_none() {
            return false;
        }
        if let Strike::Planned(_) = self.strike {
            self.strike = Strike::Begun(now + self.aim());
            return true;
        }
        self.probe.disarm();
        if let Some(hit) = hit {
            tracing::info!(hit.node, hit.point, "a node has reached the target");
            *self.counts.entry("(aimed at a point)".into()).or_default() += 1;
        }
        // The victim is often not the node at the target, but the one that it is about to need.
        let mut victim = hit.map(|hit| hit.node).filter(|_| self.rng.chance(700));
        loop {
            self.inject(machines, victim.take(), nodes);
            if !self.rng.chance(self.plan.simultaneous_share) {
                break;
            }
        }
        self.strike = Strike::Planned(now + self.draw_interval());
        false
    }

    /// Chooses the moment of a strike's fault, and returns the longest time to wait for it.
    fn aim(&mut self) -> Duration {
        if !self.rng.chance(self.plan.aimed_share) {
            return millis_between(&mut self.rng, 1, 100);
        }
        let target = self.probe.draw_target(&mut self.rng);
        // A long hold lets the other nodes react to the fault before the task continues.
        self.probe.arm(target, millis_between(&mut self.rng, 1, 4000));
        match target {
            Target::Point(_) => Duration::from_millis(600),
            Target::Unusual(_) => Duration::from_millis(2500),
        }
    }

    fn inject(&mut self, machines: &mut Machines, victim: Option<u16>, nodes: &[u16]) {
        let Some(&kind) = self.rng.pick(&self.kinds) else { return };
        // A second fault at one node interrupts its recovery, or loses what its slow disk has not flushed.
        let repeated = self.last_victim.filter(|_| self.rng.chance(150));
        let victim = victim.or(repeated).filter(|node| nodes.contains(node));
        let node = victim.unwrap_or_else(|| one_of(&mut self.rng, nodes));
        let others: Vec<u16> = nodes.iter().copied().filter(|other| *other != node).collect();
        let duration = self.draw_duration();
        tracing::info!(?kind, node, ?duration, "fault begins");
        for condition in kind.draw_conditions(node, &others, &mut self.rng) {
            tracing::debug!(?condition, "condition begins");
            machines.begin(condition, duration);
        }
        self.last_victim = Some(node);
        *self.counts.entry(format!("{kind:?}")).or_default() += 1;
    }

    /// Returns a duration that is shorter than a failover, about as long, or long enough for all reactions.
    fn draw_duration(&mut self) -> Duration {
        match self.rng.below(4) {
            0 => millis_between(&mut self.rng, 5, 500),
            1 => millis_between(&mut self.rng, 500, 2500),
            _ => millis_between(&mut self.rng, 2500, self.plan.longest.as_millis() as u64),
        }
    }

    fn draw_interval(&mut self) -> Duration {
        let mean = self.plan.mean_interval.as_millis() as u64;
        if self.rng.chance(250) {
            millis_between(&mut self.rng, 1, 1000)
        } else {
            Duration::from_millis(self.rng.between(mean / 2, mean * 2))
        }
    }
}
