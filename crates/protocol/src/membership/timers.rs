//! Timers of the membership protocol: heartbeat rounds, probes and failure detection.

use super::member::{DetectionState, Member};
use super::message::{Address, Body, Claim, Liveness, State};
use super::{Effect, Membership, Phase, is_monitored};
use crate::time::Time;
use atoll_model::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;

impl Membership {
    pub(super) fn set_monitors(&mut self, now: Time, monitors: BTreeSet<NodeId>) {
        for (node, member) in &mut self.members {
            if member.is_monitored != is_monitored(&monitors, self.me.node, *node) {
                member.is_monitored = !member.is_monitored;
                member.reset_timers(now);
            }
        }
        self.monitors = monitors;
    }

    /// Returns the time at which the driver must send [`super::Input::Tick`]. If the tick is late by more than a fifth
    /// of the heartbeat interval, this node considers itself to have been paused.
    pub fn wake_at(&self) -> Option<Time> {
        match &self.phase {
            Phase::Terminated => None,
            Phase::Leaving { resend_at, .. } => Some(*resend_at),
            Phase::Up => {
                let members = self.members.values();
                let due = members
                    .flat_map(|m| [m.next_transition_at(&self.options), m.next_probe_at(&self.options)])
                    .flatten()
                    .min();
                Some(due.map_or(self.next_round, |due| due.min(self.next_round)))
            }
        }
    }

    /// Advances the clock and returns the current time. If this node was paused, resets all timers so that the
    /// heartbeats that it missed do not cause it to suspect its peers.
    pub(super) fn advance_clock(&mut self, now: Time, out: &mut Vec<Effect>) -> Time {
        let now = now.max(self.now);
        self.now = now;
        let delay = self.wake_at().map_or(Duration::ZERO, |due| now.since(due));
        if delay > self.options.probe_timeout() {
            out.push(Effect::Paused(delay));
            self.members.values_mut().for_each(|member| member.reset_timers(now));
        }
        now
    }

    pub(super) fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        match &self.phase {
            Phase::Terminated => {}
            Phase::Leaving { waiting, announcements_left, resend_at } => {
                if waiting.is_empty() || *announcements_left == 0 && *resend_at <= now {
                    self.terminate(out);
                } else if *resend_at <= now {
                    self.announce_leave(now, out);
                }
            }
            Phase::Up => {
                let nodes: Vec<NodeId> = self.members.keys().copied().collect();
                nodes.into_iter().for_each(|node| self.check_member(now, node, out));
                if self.next_round <= now {
                    self.last_round = now;
                    self.next_round = now + self.options.interval();
                    self.send_heartbeats(now, out);
                }
            }
        }
    }

    fn announce_leave(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Phase::Leaving { waiting, announcements_left, resend_at } = &mut self.phase else { return };
        *announcements_left -= 1;
        *resend_at = now + self.options.probe_timeout();
        for node in waiting.clone() {
            self.ping(now, node, None, out);
        }
    }

    /// Sends a heartbeat to every monitored member and to every seed that is not a member.
    pub(super) fn send_heartbeats(&mut self, now: Time, out: &mut Vec<Effect>) {
        let nodes: Vec<NodeId> = self.members.values().filter(|m| m.is_monitored).map(|m| m.record.node).collect();
        for node in nodes {
            self.ping(now, node, None, out);
        }
        // A new incarnation that has not discovered this cluster may be listening at the address of a node that has
        // left.
        let member_addresses: BTreeSet<&Address> = self
            .members
            .values()
            .filter(|member| member.state() != State::Left)
            .map(|member| &member.record.address)
            .collect();
        let non_member_seeds: Vec<Address> =
            self.seeds.iter().filter(|seed| !member_addresses.contains(seed)).cloned().collect();
        for seed in non_member_seeds {
            self.ping_seed(now, seed, out);
        }
    }

    fn check_member(&mut self, now: Time, node: NodeId, out: &mut Vec<Effect>) {
        let Some(member) = self.members.get_mut(&node) else { return };
        if member.next_transition_at(&self.options).is_some_and(|due| due <= now) {
            let claim = member.record.claim;
            match (member.state(), member.detection) {
                (State::Alive, DetectionState::Probing { connection_refused, .. }) => {
                    let liveness = if connection_refused { Liveness::Down } else { Liveness::Suspect };
                    self.adopt_local_claim(now, node, claim.with_liveness(liveness), out);
                }
                (State::Alive, _) => self.start_probing(now, node, false, out),
                _ => self.adopt_local_claim(now, node, claim.with_liveness(Liveness::Down), out),
            }
        } else if member.next_probe_at(&self.options).is_some_and(|due| due <= now) {
            self.probe_member(now, node, out);
        }
    }

    /// Moves the next heartbeat round forward to spread a change quickly. Extra rounds are rate-limited, regardless of
    /// the messages that peers send.
    pub(super) fn expedite_round(&mut self, now: Time) {
        self.next_round = self.next_round.min(now.max(self.last_round + self.options.probe_timeout()));
    }

    /// Adopts a claim (a versioned statement of a peer's state) that results from this node's own observation, and
    /// spreads it quickly.
    fn adopt_local_claim(&mut self, now: Time, node: NodeId, claim: Claim, out: &mut Vec<Effect>) {
        self.adopt_claim(now, node, claim, out);
        self.expedite_round(now);
        if let Some(member) = self.members.get_mut(&node) {
            member.last_probe = now;
        }
    }

    fn start_probing(&mut self, now: Time, node: NodeId, connection_refused: bool, out: &mut Vec<Effect>) {
        if let Some(member) = self.members.get_mut(&node) {
            member.detection = DetectionState::Probing { since: now, connection_refused };
            self.probe_member(now, node, out);
        }
    }

    /// Handles a refused connection. The node is probed through other nodes first, because an intermediary may have
    /// caused the refusal.
    pub(super) fn handle_connection_refused(&mut self, now: Time, node: NodeId, out: &mut Vec<Effect>) {
        let Some(member) = self.members.get_mut(&node) else { return };
        match member.detection {
            _ if !member.is_monitored || matches!(member.state(), State::Down | State::Left) => {}
            DetectionState::Normal => self.start_probing(now, node, true, out),
            DetectionState::Probing { since, .. } => {
                member.detection = DetectionState::Probing { since, connection_refused: true }
            }
            DetectionState::Suspected { .. } => {}
        }
    }

    /// Pings the node directly and asks other nodes to ping it.
    fn probe_member(&mut self, now: Time, node: NodeId, out: &mut Vec<Effect>) {
        if let Some(member) = self.members.get_mut(&node) {
            member.last_probe = now;
        }
        self.ping(now, node, None, out);
        let can_help = |member: &&Member| member.state() == State::Alive && member.detection == DetectionState::Normal;
        let candidates: Vec<&Member> = self.members.values().filter(can_help).collect();
        let first = if candidates.is_empty() { 0 } else { self.next_helper % candidates.len() };
        let helpers = candidates.iter().cycle().skip(first).take(self.options.indirect_probes.min(candidates.len()));
        let helpers: Vec<Address> = helpers.map(|member| member.record.address.clone()).collect();
        self.next_helper = self.next_helper.wrapping_add(helpers.len());
        for helper in helpers {
            self.send(helper, Body::Probe { target: node }, out);
        }
    }
}
