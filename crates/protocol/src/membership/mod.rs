//! Cluster membership and failure detection, based on heartbeats and gossip.
//!
//! * When a node's heartbeats are overdue (the phi-accrual failure detector in `arrivals.rs`), it is probed directly
//!   and through other nodes. A broken or one-way link between two nodes therefore does not mark either as down (SWIM:
//!   Das, Gupta, Motivala, *SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol*, DSN
//!   2002). If no probe succeeds, the node is suspected and notified. If it does not refute the suspicion, it is marked
//!   down. `options.rs` defines the timing.
//! * A [`Claim`] is a versioned statement that a node is alive, suspect, down or has left. Claims are piggybacked on
//!   heartbeats (`gossip.rs`). Of two claims about a node, the greater one wins. A node that still receives a peer's
//!   messages does not accept a "suspect" or "down" claim about it. It forwards the claim to that peer, whose
//!   refutation is a greater claim.
//! * A restarted node has a later incarnation, which supersedes all claims about earlier ones. An incarnation that has
//!   left never returns.
//! * A node that was itself paused ([`Effect::Paused`]) ignores the heartbeats that it missed, and restarts all its
//!   timers.
//! * Heartbeats are still sent to nodes that are down, so that the cluster reunites after a partition.
//! * A few nodes, the *monitors*, exchange heartbeats with all nodes. The others learn about each other by gossip, so
//!   the number of messages is linear in the number of nodes. Until the driver names the monitors, every node is one.
//!
//! Safety never depends on this module: liveness affects only which node is contacted first, and epochs protect
//! everything else ([`crate::election`]).
//!
//! Invariants:
//! - The claim stored for a node only increases. Test: `membership::survives_all_faults`.
//! - Only the node itself increments its refutation counter and incarnation number. Test: `membership_claims.txt`.

mod arrivals;
mod gossip;
mod member;
mod message;
mod options;
mod text;
mod timers;

pub use member::View;
pub use message::{
    Address, Body, Claim, Heartbeat, Liveness, MAX_ADDRESS_BYTES, MAX_UPDATES, Message, NodeStats, Record,
    RejectReason, State, Update, Versions,
};
pub use options::{InvalidOptions, MIN_ROUND_ROBIN_UPDATES, Options};

use crate::gid::Incarnation;
use crate::time::Time;
use atoll_model::{ClusterId, NodeId};
use member::{DetectionState, Member};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of tracked nodes. Nodes that have left or are down are forgotten to make room for running ones.
pub const MAX_MEMBERS: usize = 1000;

/// Maximum number of seed addresses, and of recorded rejections.
const MAX_SEEDS: usize = 64;

/// Maximum number of times that a node announces that it is leaving.
const LEAVE_ANNOUNCEMENTS: u32 = 3;

/// An event for the state machine.
#[derive(Clone, PartialEq, Debug)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A message was received.
    Received(Message),
    /// Join the cluster through these seed addresses, retrying indefinitely.
    Join(Vec<Address>),
    /// This incarnation leaves the cluster permanently.
    Leave,
    /// An operator removes the node's current incarnation permanently.
    Remove(NodeId),
    /// A connection to the node was refused. Either the process has exited, or an intermediary such as a proxy refused
    /// the connection.
    ConnectionRefused(NodeId),
    /// A measured round-trip time to the node. The driver measures it because the state machine's clock is too coarse.
    RoundTrip(NodeId, Duration),
    /// New load statistics of this node, to be sent with its heartbeats.
    SetStats(NodeStats),
    /// From now on, two nodes exchange heartbeats only if one of them is in this set.
    SetMonitors(BTreeSet<NodeId>),
}

/// An action that the driver must execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send the message without waiting for it or retrying it.
    Send(Address, Message),
    /// The state or the incarnation of a node has changed.
    Changed(Incarnation, State),
    /// This node rejected a peer's message for the given reason.
    Rejected(NodeId, Address, RejectReason),
    /// A peer rejected this node's message.
    RejectedBy(NodeId, Address, RejectReason),
    /// This node was paused: its timer fired later than scheduled by the given duration.
    Paused(Duration),
    /// This incarnation is no longer a member: it left, was removed or was superseded by a later one. This is the last
    /// effect.
    Terminated,
}

/// One node's membership state machine.
#[derive(Debug)]
pub struct Membership {
    options: Options,
    cluster: ClusterId,
    me: Record,
    stats: NodeStats,
    started: Time,
    now: Time,
    phase: Phase,
    members: BTreeMap<NodeId, Member>,
    /// The nodes that exchange heartbeats with all others. Empty if all nodes do.
    monitors: BTreeSet<NodeId>,
    seeds: BTreeSet<Address>,
    last_round: Time,
    next_round: Time,
    /// Round-robin position for choosing the nodes that send indirect probes.
    next_helper: usize,
    /// The last reported rejection for each address, so that each is reported only once.
    rejected: BTreeMap<Address, RejectReason>,
    rejected_by: BTreeMap<Address, RejectReason>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Phase {
    Up,
    /// Waiting for peers to acknowledge that this node has left.
    Leaving {
        waiting: BTreeSet<NodeId>,
        /// The number of announcements that remain to be sent.
        announcements_left: u32,
        resend_at: Time,
    },
    Terminated,
}

impl Membership {
    /// Starts an incarnation of a node, with no peers. The incarnation number must be greater than all earlier ones and
    /// already durable. `crashes` is the number of earlier incarnations that are locally known to have ended without
    /// leaving.
    pub fn begin(
        now: Time,
        options: Options,
        cluster: ClusterId,
        me: Incarnation,
        address: Address,
        crashes: u32,
    ) -> Membership {
        let claim = Claim::alive(me.number);
        Membership {
            options,
            cluster,
            me: Record { node: me.node, address, claim, crashes },
            stats: NodeStats::default(),
            started: now,
            now,
            phase: Phase::Up,
            members: BTreeMap::new(),
            monitors: BTreeSet::new(),
            seeds: BTreeSet::new(),
            last_round: now,
            next_round: now + options.interval(),
            next_helper: 0,
            rejected: BTreeMap::new(),
            rejected_by: BTreeMap::new(),
        }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        if self.phase == Phase::Terminated {
            return out;
        }
        let now = self.advance_clock(now, &mut out);
        match input {
            Input::Tick => {}
            Input::Received(message) => self.handle_message(now, message, &mut out),
            Input::Join(seeds) => self.join(now, seeds, &mut out),
            Input::Leave => self.leave(now),
            Input::Remove(node) => {
                if let Some(claim) = self.members.get(&node).map(|member| member.record.claim) {
                    self.adopt_claim(now, node, Claim { left: true, ..claim }, &mut out);
                }
            }
            Input::ConnectionRefused(node) => self.handle_connection_refused(now, node, &mut out),
            Input::RoundTrip(node, sample) => {
                if let Some(member) = self.members.get_mut(&node) {
                    member.record_round_trip(sample);
                }
            }
            Input::SetStats(stats) => self.stats = stats,
            Input::SetMonitors(monitors) => self.set_monitors(now, monitors),
        }
        self.tick(now, &mut out);
        out
    }

    /// Returns all nodes, starting with this one and including those that have left.
    pub fn nodes(&self, now: Time) -> impl Iterator<Item = View> {
        let others = self.members.values().map(move |member| member.view(now, &self.options));
        std::iter::once(self.local_view(now)).chain(others)
    }

    fn local_view(&self, now: Time) -> View {
        let micros = |n: u32| Duration::from_micros(n.into());
        let round_trip = |(node, member): (&NodeId, &Member)| Some((*node, micros(member.round_trip?)));
        View {
            node: self.me.node,
            incarnation: self.me.claim.incarnation,
            address: self.me.address.0.clone(),
            state: self.me.claim.state(),
            uptime: now.since(self.started),
            stats: self.stats,
            crashes: self.me.crashes,
            round_trip: None,
            round_trips: self.members.iter().filter_map(round_trip).collect(),
            silence: Duration::ZERO,
            is_directly_reachable: true,
            phi: 0.0,
        }
    }

    /// Returns this node's record as it is sent to peers.
    pub fn me(&self) -> &Record {
        &self.me
    }

    /// Returns the current claim about a node.
    pub fn claim(&self, node: NodeId) -> Option<Claim> {
        if node == self.me.node {
            return Some(self.me.claim);
        }
        self.members.get(&node).map(|member| member.record.claim)
    }

    /// Returns the address of a node.
    pub fn address(&self, node: NodeId) -> Option<&Address> {
        self.members.get(&node).map(|member| &member.record.address)
    }

    /// Returns the node with the given address, ignoring nodes that have left.
    pub fn node_at(&self, address: &Address) -> Option<NodeId> {
        let has_address = |member: &&Member| member.record.address == *address && member.state() != State::Left;
        self.members.values().find(has_address).map(|member| member.record.node)
    }

    fn join(&mut self, now: Time, seeds: Vec<Address>, out: &mut Vec<Effect>) {
        let valid_seeds: Vec<Address> =
            seeds.into_iter().filter(|seed| *seed != self.me.address && seed.0.len() <= MAX_ADDRESS_BYTES).collect();
        for seed in valid_seeds {
            if self.seeds.len() < MAX_SEEDS && self.seeds.insert(seed.clone()) {
                self.ping_seed(now, seed, out);
            }
        }
    }

    fn leave(&mut self, now: Time) {
        if self.phase != Phase::Up {
            return;
        }
        self.me.claim.left = true;
        let is_live = |(_, member): &(&NodeId, &Member)| matches!(member.state(), State::Alive | State::Suspect);
        let waiting = self.members.iter().filter(is_live).map(|(node, _)| *node).collect();
        self.phase = Phase::Leaving { waiting, announcements_left: LEAVE_ANNOUNCEMENTS, resend_at: now };
    }

    fn terminate(&mut self, out: &mut Vec<Effect>) {
        self.phase = Phase::Terminated;
        out.push(Effect::Terminated);
    }

    // Incoming messages.

    fn handle_message(&mut self, now: Time, message: Message, out: &mut Vec<Effect>) {
        let Message { from, body, .. } = &message;
        let node = from.node;
        let address = from.address.clone();
        if message.cluster == self.cluster && self.is_me(from) {
            // A seed address is an alias of this node. This happens when all nodes have the same seed list.
            return;
        }
        if let Body::Rejected(reason) = body {
            let is_same_cluster = message.cluster == self.cluster;
            return self.rejected_by(node, address, reason.clone(), is_same_cluster, out);
        }
        if let Some(reason) = self.rejection_reason(&message) {
            return self.reject(node, address, reason, out);
        }
        self.rejected.remove(&address);
        self.rejected_by.remove(&address);
        let Message { from, body, .. } = message;
        self.merge_record(now, from, out);
        if let Some(member) = self.members.get_mut(&node) {
            member.mark_alive(now);
            member.last_direct_message = Some(now);
        }
        match body {
            Body::Ping(heartbeat) => {
                let requested_by = heartbeat.requested_by;
                if let Some(member) = self.members.get_mut(&node)
                    && requested_by.is_none()
                {
                    member.arrivals.heartbeat(now);
                }
                self.handle_heartbeat(now, node, heartbeat, out);
                if self.phase == Phase::Terminated {
                    return;
                }
                let ack = self.heartbeat(now, Some(node), requested_by);
                self.send(address, Body::Ack(ack), out);
            }
            Body::Ack(heartbeat) => {
                let requested_by = heartbeat.requested_by;
                // A peer that received the leave announcement echoes it, because gossip always includes the receiver's
                // record if it is not marked alive. An ack without that record responds to an earlier ping.
                let acknowledges_leave =
                    heartbeat.gossip.iter().take(MAX_UPDATES).any(|update| self.is_own_leave_record(&update.record));
                self.handle_heartbeat(now, node, heartbeat, out);
                if self.phase == Phase::Terminated {
                    return;
                }
                self.forward_probe_ack(node, requested_by, out);
                if let Phase::Leaving { waiting, .. } = &mut self.phase
                    && acknowledges_leave
                {
                    waiting.remove(&node);
                }
            }
            Body::Probe { target } => self.ping(now, target, Some(node), out),
            Body::ProbeAck { target, incarnation } => {
                if let Some(member) = self.members.get_mut(&target)
                    && member.record.claim.incarnation == incarnation
                {
                    member.mark_alive(now);
                }
            }
            Body::Rejected(_) => {}
        }
    }

    fn is_me(&self, from: &Record) -> bool {
        (from.node, from.claim.incarnation, &from.address)
            == (self.me.node, self.me.claim.incarnation, &self.me.address)
    }

    /// Returns true if the record states that this incarnation has left.
    fn is_own_leave_record(&self, record: &Record) -> bool {
        (record.node, record.claim.incarnation, record.claim.left) == (self.me.node, self.me.claim.incarnation, true)
    }

    /// Returns the reason to reject the message, if there is one.
    fn rejection_reason(&self, message: &Message) -> Option<RejectReason> {
        let Message { cluster, versions, from, .. } = message;
        let node = from.node;
        let incarnation = from.claim.incarnation;
        if *cluster != self.cluster {
            return Some(RejectReason::Cluster { local: self.cluster.0, remote: cluster.0 });
        }
        if !self.options.versions.is_compatible_with(*versions) {
            return Some(RejectReason::Version { local: self.options.versions, remote: *versions });
        }
        if from.address.0.len() > MAX_ADDRESS_BYTES {
            return Some(RejectReason::Address { bytes: from.address.0.len() });
        }
        if node == self.me.node {
            return Some(RejectReason::SameId { node, address: self.me.address.clone() });
        }
        let Some(stored) = self.members.get(&node).map(|member| &member.record) else {
            let is_full = self.members.len() >= MAX_MEMBERS && self.departed_member().is_none();
            return is_full.then_some(RejectReason::Full { max_nodes: MAX_MEMBERS });
        };
        if incarnation < stored.claim.incarnation {
            Some(RejectReason::Superseded { node, incarnation: stored.claim.incarnation })
        } else if incarnation > stored.claim.incarnation {
            None
        } else if stored.claim.left && !from.claim.left {
            Some(RejectReason::Left { node, incarnation })
        } else if stored.address != from.address {
            Some(RejectReason::SameId { node, address: stored.address.clone() })
        } else {
            None
        }
    }

    fn reject(&mut self, node: NodeId, mut address: Address, reason: RejectReason, out: &mut Vec<Effect>) {
        if matches!(reason, RejectReason::Address { .. }) {
            // The address is unusable, so send no response. Truncate it for the log.
            address.0 = address.0.chars().take(MAX_ADDRESS_BYTES / 4).collect();
        } else {
            self.send(address.clone(), Body::Rejected(reason.clone()), out);
        }
        if record_rejection(&mut self.rejected, &address, &reason) {
            out.push(Effect::Rejected(node, address, reason));
        }
    }

    fn rejected_by(
        &mut self,
        node: NodeId,
        address: Address,
        reason: RejectReason,
        is_same_cluster: bool,
        out: &mut Vec<Effect>,
    ) {
        let me = (self.me.node, self.me.claim.incarnation);
        // This incarnation may receive a rejection meant for an earlier one at the same address.
        let must_terminate = match reason {
            RejectReason::Superseded { node, incarnation } if node != me.0 || incarnation <= me.1 => return,
            RejectReason::Left { node, incarnation } if (node, incarnation) != me || self.me.claim.left => return,
            RejectReason::Superseded { .. } | RejectReason::Left { .. } => is_same_cluster,
            _ => false,
        };
        if address.0.len() <= MAX_ADDRESS_BYTES && record_rejection(&mut self.rejected_by, &address, &reason) {
            out.push(Effect::RejectedBy(node, address, reason));
        }
        if must_terminate {
            self.terminate(out);
        }
    }

    /// Processes the gossip and statistics in a heartbeat.
    fn handle_heartbeat(&mut self, now: Time, from: NodeId, heartbeat: Heartbeat, out: &mut Vec<Effect>) {
        let gossip = heartbeat.gossip.into_iter().take(MAX_UPDATES);
        for Update { record, round_trip } in gossip {
            if let (Some(sender), Some(round_trip)) = (self.members.get_mut(&from), round_trip)
                && (sender.round_trips.len() < MAX_MEMBERS || sender.round_trips.contains_key(&record.node))
            {
                sender.round_trips.insert(record.node, round_trip);
            }
            self.merge_record(now, record, out);
            if self.phase == Phase::Terminated {
                return;
            }
        }
        if let Some(sender) = self.members.get_mut(&from) {
            sender.uptime = heartbeat.uptime;
            sender.stats = heartbeat.stats;
        }
    }

    /// Forwards the ack of an indirect probe to the node that requested the probe.
    fn forward_probe_ack(&mut self, target: NodeId, requested_by: Option<NodeId>, out: &mut Vec<Effect>) {
        let incarnation = self.members.get(&target).map(|member| member.record.claim.incarnation);
        let requester =
            requested_by.and_then(|node| self.members.get(&node)).map(|member| member.record.address.clone());
        if let (Some(incarnation), Some(requester)) = (incarnation, requester) {
            self.send(requester, Body::ProbeAck { target, incarnation }, out);
        }
    }

    // Claims: the versioned statements about each node's state.

    fn merge_record(&mut self, now: Time, record: Record, out: &mut Vec<Effect>) {
        let node = record.node;
        let claim = record.claim;
        if node == self.me.node {
            return self.handle_own_record(now, &record, out);
        }
        if record.address.0.len() > MAX_ADDRESS_BYTES {
            return;
        }
        let Some(member) = self.members.get_mut(&node) else {
            if self.members.len() >= MAX_MEMBERS
                && claim.state() == State::Alive
                && let Some(departed) = self.departed_member()
            {
                self.members.remove(&departed);
            }
            if self.members.len() < MAX_MEMBERS {
                self.add_incarnation(now, record, out);
            }
            return;
        };
        let stored = member.record.claim;
        if claim.incarnation == stored.incarnation {
            member.record.crashes = record.crashes.max(member.record.crashes);
        }
        if claim.incarnation > stored.incarnation {
            let crashes = member.record.crashes.saturating_add(u32::from(!stored.left));
            self.add_incarnation(now, Record { crashes: record.crashes.max(crashes), ..record }, out);
        } else if claim > stored {
            let is_suspicion = matches!(claim.state(), State::Suspect | State::Down);
            if is_suspicion && member.is_directly_reachable(now, &self.options) {
                self.forward_suspicion(now, record, out);
            } else {
                self.adopt_claim(now, node, claim, out);
            }
        }
    }

    /// Returns the node that has been silent for longest, among those that have left or are down.
    fn departed_member(&self) -> Option<NodeId> {
        let departed = self.members.values().filter(|member| matches!(member.state(), State::Left | State::Down));
        departed.min_by_key(|member| member.last_seen).map(|member| member.record.node)
    }

    /// Adds a new incarnation, discarding all state of any earlier one.
    fn add_incarnation(&mut self, now: Time, record: Record, out: &mut Vec<Effect>) {
        let mut member = Member::new(now, record, &self.options);
        member.is_monitored = is_monitored(&self.monitors, self.me.node, member.record.node);
        member.retransmits_left = gossip::retransmit_count(self.members.len() + 1);
        out.push(Effect::Changed(member.incarnation(), member.state()));
        self.members.insert(member.record.node, member);
    }

    /// Adopts a greater claim about the same incarnation.
    fn adopt_claim(&mut self, now: Time, node: NodeId, claim: Claim, out: &mut Vec<Effect>) {
        let retransmits = gossip::retransmit_count(self.members.len());
        let Some(member) = self.members.get_mut(&node) else { return };
        let before = member.state();
        let after = claim.state();
        member.record.claim = claim;
        member.retransmits_left = retransmits;
        member.detection = DetectionState::of(after, now);
        if after == State::Alive {
            // A refutation shows that the node was alive very recently.
            member.last_seen = now;
        }
        if before != after {
            out.push(Effect::Changed(member.incarnation(), after));
        }
    }

    /// Forwards a suspicion to the suspected node, which is still reachable from here, so that it can refute it.
    fn forward_suspicion(&mut self, now: Time, suspected: Record, out: &mut Vec<Effect>) {
        let node = suspected.node;
        let probe = self.options.probe_timeout();
        let Some(member) = self.members.get_mut(&node) else { return };
        if now < member.last_probe + probe {
            return;
        }
        member.last_probe = now;
        let address = member.record.address.clone();
        let mut heartbeat = self.heartbeat(now, Some(node), None);
        heartbeat.gossip.truncate(MAX_UPDATES - 1);
        heartbeat.gossip.push(Update { record: suspected, round_trip: None });
        self.send(address, Body::Ping(heartbeat), out);
    }

    /// Handles a claim about this node.
    fn handle_own_record(&mut self, now: Time, record: &Record, out: &mut Vec<Effect>) {
        let Claim { incarnation, left, refutation, liveness } = record.claim;
        let own_claim = self.me.claim;
        if incarnation < own_claim.incarnation {
            let crashes = record.crashes.saturating_add(u32::from(!left));
            self.me.crashes = self.me.crashes.max(crashes);
            return;
        }
        self.me.crashes = self.me.crashes.max(record.crashes);
        if incarnation > own_claim.incarnation {
            self.terminate(out);
        } else if left && !own_claim.left {
            self.me.claim.left = true;
            out.push(Effect::Changed(Incarnation { node: self.me.node, number: incarnation }, State::Left));
            self.terminate(out);
        } else if refutation > own_claim.refutation || refutation == own_claim.refutation && liveness != Liveness::Alive
        {
            self.me.claim.refutation = refutation.saturating_add(u32::from(liveness != Liveness::Alive));
            self.expedite_round(now);
        }
    }

    // Sending.

    fn heartbeat(&mut self, now: Time, to: Option<NodeId>, requested_by: Option<NodeId>) -> Heartbeat {
        let gossip = gossip::select(&mut self.members, to);
        Heartbeat { uptime: now.since(self.started), stats: self.stats, requested_by, gossip }
    }

    fn ping(&mut self, now: Time, to: NodeId, requested_by: Option<NodeId>, out: &mut Vec<Effect>) {
        let Some(address) = self.members.get(&to).filter(|member| member.state() != State::Left) else { return };
        let address = address.record.address.clone();
        let heartbeat = self.heartbeat(now, Some(to), requested_by);
        self.send(address, Body::Ping(heartbeat), out);
    }

    fn ping_seed(&mut self, now: Time, seed: Address, out: &mut Vec<Effect>) {
        let heartbeat = self.heartbeat(now, None, None);
        self.send(seed, Body::Ping(heartbeat), out);
    }

    fn send(&self, to: Address, body: Body, out: &mut Vec<Effect>) {
        let message = Message { cluster: self.cluster, versions: self.options.versions, from: self.me.clone(), body };
        out.push(Effect::Send(to, message));
    }
}

/// Records a rejection. Returns true if it has not been reported yet.
fn record_rejection(reported: &mut BTreeMap<Address, RejectReason>, address: &Address, reason: &RejectReason) -> bool {
    if reported.get(address) == Some(reason) {
        return false;
    }
    if reported.len() >= MAX_SEEDS {
        reported.clear();
    }
    reported.insert(address.clone(), reason.clone());
    true
}

/// Returns true if the two nodes exchange heartbeats.
fn is_monitored(monitors: &BTreeSet<NodeId>, me: NodeId, peer: NodeId) -> bool {
    monitors.is_empty() || monitors.contains(&me) || monitors.contains(&peer)
}
