//! Decides when and where the steps of the workloads run.
//!
//! A statement costs real time and a pause does not. Steps therefore come in bursts, within which they conflict. Some
//! steps are followed at once by a read on another node, which meets the last stages of their commits.

use std::time::Duration;

use atoll_sim::Rng;

use super::clients::{Clients, Job};
use super::draw::{duration_between, one_of};
use super::scenario::LoadPlan;
use super::workloads::{NamedWorkload, Role};

/// The time over which the steps of a burst begin.
const BURST_TIME: Duration = Duration::from_millis(30);

/// The age at which a step counts as blocked. Another one can then start, so that writes continue beside a fault.
const BLOCKED_AGE: Duration = Duration::from_secs(1);

/// The most reads of one workload that wait at one node.
const MAX_READS: usize = 2;

/// Steps of all workloads at about the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Surge {
    /// One step of each workload.
    Small,
    /// A burst of each workload.
    Full,
}

pub struct Load {
    plan: LoadPlan,
    workloads: Vec<NamedWorkload>,
    rng: Rng,
    next_burst: Duration,
    planned_steps: Vec<(Duration, NamedWorkload)>,
    favorite: Option<u16>,
    /// The share of the successful steps that a read follows, in thousandths.
    read_share: usize,
}

impl Load {
    pub fn new(plan: LoadPlan, workloads: Vec<NamedWorkload>, mut rng: Rng) -> Load {
        let read_share = one_of(&mut rng, &[150, 400, 700]);
        Load { plan, workloads, rng, next_burst: Duration::ZERO, planned_steps: vec![], favorite: None, read_share }
    }

    /// Returns the time by which [`Load::advance`] must be called again.
    pub fn due_at(&self) -> Duration {
        self.planned_steps.iter().map(|(time, _)| *time).fold(self.next_burst, Duration::min)
    }

    pub fn surge(&mut self, surge: Surge, now: Duration) {
        for named in self.workloads.clone() {
            let most_steps = if surge == Surge::Full { named.workload.clients() } else { 1 };
            self.plan_burst(&named, most_steps, now);
        }
    }

    /// Sends the steps that are due to some of the `nodes`.
    pub fn advance(&mut self, now: Duration, nodes: &[u16], clients: &mut Clients) {
        if self.next_burst <= now {
            self.next_burst = now + self.plan.mean_interval * self.rng.between(1, 200) as u32 / 100;
            if let Some(named) = self.rng.pick(&self.workloads).cloned() {
                self.plan_burst(&named, named.workload.clients(), now);
            }
        }
        let due: Vec<_> = self.planned_steps.extract_if(.., |(time, _)| *time <= now).collect();
        for (_, named) in due {
            self.send_step(named, now, nodes, clients);
        }
        for (named, node) in clients.take_successful_steps() {
            self.send_reads(&named, node, nodes, clients);
        }
    }

    fn send_step(&mut self, named: NamedWorkload, now: Duration, nodes: &[u16], clients: &mut Clients) {
        let steps: Vec<_> = clients.running().filter(|step| step.job.step_of() == Some(named.name)).collect();
        let busy_nodes: Vec<u16> = steps.iter().map(|step| step.node).collect();
        let blocked =
            steps.iter().filter(|step| named.role == Role::Application && step.sent_at + BLOCKED_AGE <= now).count();
        let usual = named.workload.clients();
        if busy_nodes.len() < usual + blocked.min(usual) && !nodes.is_empty() {
            let node = self.choose_node(nodes, &busy_nodes);
            clients.send(node, Job::Step(named));
        }
    }

    /// Follows a step at node `writer` with reads. One at a paused node begins before that node learns of any failover.
    fn send_reads(&mut self, named: &NamedWorkload, writer: u16, nodes: &[u16], clients: &mut Clients) {
        let (mut others, mut readers): (Vec<u16>, Vec<u16>) =
            clients.started_nodes().into_iter().partition(|node| nodes.contains(node));
        others.retain(|node| *node != writer || nodes.len() == 1);
        if self.rng.chance(self.read_share) {
            readers.extend(self.rng.pick(&others).copied());
        }
        for node in readers {
            let reads = clients.running().filter(|read| read.node == node && read.job.read_of() == Some(named.name));
            if reads.count() < MAX_READS {
                clients.send(node, Job::ReadLatest(named.clone()));
            }
        }
    }

    fn plan_burst(&mut self, named: &NamedWorkload, most_steps: usize, now: Duration) {
        for _ in 0..self.rng.between(1, most_steps as u64) {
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
