//! Decides when and where the steps of the workloads run.
//!
//! A statement costs real time and a pause does not. Steps therefore come in bursts, within which they conflict.

use std::time::Duration;

use atoll_sim::Rng;

use super::clients::{Clients, Job};
use super::draw::{duration_between, one_of};
use super::scenario::LoadPlan;
use super::workloads::NamedWorkload;

/// The time over which the steps of a burst begin.
const BURST_TIME: Duration = Duration::from_millis(30);

pub struct Load {
    plan: LoadPlan,
    workloads: Vec<NamedWorkload>,
    rng: Rng,
    next_burst: Duration,
    planned_steps: Vec<(Duration, NamedWorkload)>,
    favorite: Option<u16>,
}

impl Load {
    pub fn new(plan: LoadPlan, workloads: Vec<NamedWorkload>, rng: Rng) -> Load {
        Load { plan, workloads, rng, next_burst: Duration::ZERO, planned_steps: vec![], favorite: None }
    }

    /// Returns the time by which [`Load::advance`] must be called again.
    pub fn due_at(&self) -> Duration {
        self.planned_steps.iter().map(|(time, _)| *time).fold(self.next_burst, Duration::min)
    }

    /// Plans a burst of each workload.
    pub fn surge(&mut self, now: Duration) {
        for workload in self.workloads.clone() {
            self.plan_burst(&workload, now);
        }
    }

    /// Sends the steps that are due to some of the `nodes`.
    pub fn advance(&mut self, now: Duration, nodes: &[u16], clients: &mut Clients) {
        if self.next_burst <= now {
            self.next_burst = now + self.plan.mean_interval * self.rng.between(1, 200) as u32 / 100;
            if let Some(workload) = self.rng.pick(&self.workloads).cloned() {
                self.plan_burst(&workload, now);
            }
        }
        let due: Vec<_> = self.planned_steps.extract_if(.., |(time, _)| *time <= now).collect();
        for (_, named) in due {
            let steps = clients.running().filter(|assignment| assignment.job.step_of() == Some(named.name));
            let busy_nodes: Vec<u16> = steps.map(|assignment| assignment.node).collect();
            if busy_nodes.len() < named.workload.clients() && !nodes.is_empty() {
                let node = self.choose_node(nodes, &busy_nodes);
                clients.send(node, Job::Step(named));
            }
        }
    }

    fn plan_burst(&mut self, named: &NamedWorkload, now: Duration) {
        for _ in 0..self.rng.between(1, named.workload.clients() as u64) {
            let offset = duration_between(&mut self.rng, Duration::from_micros(100), BURST_TIME);
            self.planned_steps.push((now + offset, named.clone()));
        }
    }

    /// Prefers nodes with few steps, so that an isolated node does not collect all of them.
    fn choose_node(&mut self, nodes: &[u16], busy_nodes: &[u16]) -> u16 {
        if self.rng.chance(self.plan.favorite_share) {
            let kept = self.favorite.filter(|node| nodes.contains(node) && !self.rng.chance(10));
            return *self.favorite.insert(kept.unwrap_or_else(|| one_of(&mut self.rng, nodes)));
        }
        let steps_at = |node: u16| busy_nodes.iter().filter(|busy| **busy == node).count();
        let first = one_of(&mut self.rng, nodes);
        let second = one_of(&mut self.rng, nodes);
        if steps_at(second) < steps_at(first) { second } else { first }
    }
}
