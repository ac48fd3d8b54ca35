//! Applies the conditions of the current faults to the world, and restarts processes as a service manager would.
//!
//! Invariant: faults can overlap in any way. A resource is healthy again when its last fault has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::faults::{Condition, Stop};
use super::workload;
use crate::cluster::simulation::node;
use crate::cluster::simulation::world::{DiskFaults, Link, World};

/// The time after which a process that has exited is started again.
const RESTART_DELAY: Duration = Duration::from_millis(200);

pub struct Machines {
    pub world: World,
    /// The flush latency of a healthy disk.
    flush_latency: Duration,
    /// The conditions in force with their ends, in the order in which they began.
    conditions: Vec<(Condition, Duration)>,
    started: BTreeSet<u16>,
    restart_times: BTreeMap<u16, Duration>,
}

impl Machines {
    pub fn new(world: World, flush_latency: Duration) -> Machines {
        Machines { world, flush_latency, conditions: vec![], started: BTreeSet::new(), restart_times: BTreeMap::new() }
    }

    pub fn begin(&mut self, condition: Condition, duration: Duration) {
        self.conditions.push((condition, self.world.elapsed() + duration));
        match condition {
            Condition::Down(node, Stop::PowerLoss) if self.started.contains(&node) => self.world.power_off(node),
            Condition::Down(node, Stop::Kill) if self.world.is_running(node) => self.world.kill(node),
            Condition::Down(node, Stop::Shutdown) if self.world.is_running(node) => node::request_shutdown(node),
            Condition::Reset(node, peer) => self.world.reset_connections(node, peer),
            Condition::ClockOffset(node, micros) => {
                workload::record_clock_step(micros);
                self.world.step_wall_clock(node, micros);
            }
            _ => self.refresh(condition),
        }
    }

    /// Ends the conditions that last until `time` at most. Returns true if there were any.
    pub fn end_until(&mut self, time: Duration) -> bool {
        let ended: Vec<_> = self.conditions.extract_if(.., |(_, end)| *end <= time).collect();
        for (condition, _) in &ended {
            tracing::info!(?condition, "fault ends");
            match *condition {
                Condition::ClockOffset(node, micros) => self.world.step_wall_clock(node, -micros),
                _ => self.refresh(*condition),
            }
        }
        !ended.is_empty()
    }

    /// Returns the time at which the next condition ends.
    pub fn next_end(&self) -> Option<Duration> {
        self.conditions.iter().map(|(_, end)| *end).min()
    }

    /// Returns the time at which the last condition ends.
    pub fn last_end(&self) -> Option<Duration> {
        self.conditions.iter().map(|(_, end)| *end).max()
    }

    pub fn is_paused(&self, node: u16) -> bool {
        self.latest(|condition| matches!(condition, Condition::Paused(other) if other == node).then_some(())).is_some()
    }

    /// Stops the processes that are not wanted, and returns the wanted nodes that the caller must start now.
    pub fn due_to_start(&mut self, wanted: &[u16]) -> Vec<u16> {
        for node in self.started.extract_if(.., |node| !wanted.contains(node)) {
            tracing::info!(node, "node is retired");
            self.world.power_off(node);
        }
        let now = self.world.elapsed();
        let mut due = vec![];
        for &node in wanted {
            let is_down = |condition| matches!(condition, Condition::Down(other, _) if other == node).then_some(());
            if self.world.is_running(node) {
                continue;
            }
            let delay = if self.started.contains(&node) { RESTART_DELAY } else { Duration::ZERO };
            let restart_time = *self.restart_times.entry(node).or_insert(now + delay);
            if restart_time <= now && self.latest(is_down).is_none() && !self.is_paused(node) {
                self.restart_times.remove(&node);
                self.started.insert(node);
                self.refresh(Condition::Disk(node, DiskFaults::default()));
                due.push(node);
            }
        }
        due
    }

    /// Sets the state of the resource that a condition concerns. Among overlapping conditions, the latest applies.
    fn refresh(&mut self, changed: Condition) {
        match changed {
            Condition::Paused(node) if self.world.is_running(node) => {
                if self.is_paused(node) {
                    self.world.pause(node)
                } else {
                    self.world.resume(node)
                }
            }
            Condition::Link { from, to, .. } => {
                let state = self.latest(|condition| match condition {
                    Condition::Link { from: sender, to: receiver, state } if (sender, receiver) == (from, to) => {
                        Some(state)
                    }
                    _ => None,
                });
                self.world.set_link(from, to, state.unwrap_or(Link::Open));
            }
            Condition::Disk(node, _) => {
                let faults = self.latest(|condition| match condition {
                    Condition::Disk(other, faults) if other == node => Some(faults),
                    _ => None,
                });
                let faults = faults.unwrap_or_default();
                let flush_latency = faults.flush_latency.max(self.flush_latency);
                self.world.set_disk(node, DiskFaults { flush_latency, ..faults });
            }
            Condition::Drift(node, _) => {
                let drift = self.latest(|condition| match condition {
                    Condition::Drift(other, drift) if other == node => Some(drift),
                    _ => None,
                });
                workload::record_clock_drift();
                self.world.set_clock_drift(node, drift.unwrap_or(0));
            }
            Condition::Paused(_) | Condition::Down(..) | Condition::Reset(..) | Condition::ClockOffset(..) => {}
        }
    }

    fn latest<T>(&self, select: impl Fn(Condition) -> Option<T>) -> Option<T> {
        self.conditions.iter().rev().find_map(|(condition, _)| select(*condition))
    }
}
