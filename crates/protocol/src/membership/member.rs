//! The state that one node tracks for a peer.
//!
//! Invariant: liveness information belongs to one incarnation of the peer. A later incarnation starts with none.
//! Test: `membership_claims.txt`.

use super::arrivals::Arrivals;
use super::message::{NodeStats, Record, State};
use super::options::Options;
use crate::gid::Incarnation;
use crate::time::Time;
use atoll_model::NodeId;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest round trip that timeouts allow for. A longer measurement is more likely a stall.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);

/// The tracked state of one peer.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) record: Record,
    pub(super) uptime: Duration,
    pub(super) stats: NodeStats,
    pub(super) arrivals: Arrivals,
    /// The time of the last direct or indirect sign of life, or of the peer's discovery if there was none.
    pub(super) last_seen: Time,
    /// The time of the last message from the peer itself.
    pub(super) last_direct_message: Option<Time>,
    pub(super) detection: DetectionState,
    /// True if this node exchanges heartbeats with the peer. Otherwise only gossip changes the peer's state.
    pub(super) is_monitored: bool,
    /// The time of the last probe outside the regular rounds.
    pub(super) last_probe: Time,
    /// The smoothed round-trip time to the peer, in microseconds.
    pub(super) round_trip: Option<u32>,
    /// The round-trip times to other nodes that the peer reported.
    pub(super) round_trips: BTreeMap<NodeId, u32>,
    /// The number of messages in which the record must still be gossiped.
    pub(super) retransmits_left: u32,
    /// The last node whose record was sent round-robin to this peer.
    pub(super) cursor: Option<NodeId>,
}

/// The failure detection state of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DetectionState {
    /// The peer is monitored by its heartbeats only.
    Normal,
    /// A heartbeat is overdue or a connection was refused. The peer is being probed directly and indirectly.
    Probing { since: Time, connection_refused: bool },
    /// The peer is suspected and has limited time to refute that.
    Suspected { since: Time },
}

impl Member {
    pub(super) fn new(now: Time, record: Record, options: &Options) -> Member {
        let detection = DetectionState::of(record.claim.state(), now);
        Member {
            record,
            uptime: Duration::ZERO,
            stats: NodeStats::default(),
            arrivals: Arrivals::new(options.interval(), options.timeout()),
            last_seen: now,
            last_direct_message: None,
            detection,
            is_monitored: true,
            last_probe: now,
            round_trip: None,
            round_trips: BTreeMap::new(),
            retransmits_left: 0,
            cursor: None,
        }
    }

    pub(super) fn state(&self) -> State {
        self.record.claim.state()
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        Incarnation { node: self.record.node, number: self.record.claim.incarnation }
    }

    /// Records a sign of life, which resets the silence timer and ends probing. A suspicion remains until it is
    /// refuted.
    pub(super) fn mark_alive(&mut self, now: Time) {
        self.last_seen = now;
        if let DetectionState::Probing { .. } = self.detection {
            self.detection = DetectionState::Normal;
        }
    }

    /// Restarts failure detection after a period in which this node could not expect the peer's heartbeats.
    pub(super) fn reset_timers(&mut self, now: Time) {
        self.last_seen = now;
        self.last_probe = now;
        self.arrivals.interrupt();
        self.detection = DetectionState::of(self.state(), now);
    }

    /// Returns true if this node recently received a message from the peer itself, and can therefore ignore suspicions
    /// from other nodes.
    pub(super) fn is_directly_reachable(&self, now: Time, options: &Options) -> bool {
        self.last_direct_message
            .is_some_and(|received_at| now < received_at + options.silence_threshold(&self.arrivals))
    }

    /// Returns the time of the next state transition if the peer stays silent.
    pub(super) fn next_transition_at(&self, options: &Options) -> Option<Time> {
        match (self.state(), self.detection) {
            _ if !self.is_monitored => None,
            (State::Alive, DetectionState::Probing { since, .. }) => Some(since + options.probe_timeout()),
            (State::Alive, _) => Some(self.last_seen + options.silence_threshold(&self.arrivals)),
            (State::Suspect, DetectionState::Suspected { since }) => {
                Some((since + options.suspicion_timeout()).max(self.last_seen + options.timeout()))
            }
            (State::Suspect | State::Down | State::Left, _) => None,
        }
    }

    /// Returns the time of the next probe, if the peer is being probed.
    pub(super) fn next_probe_at(&self, options: &Options) -> Option<Time> {
        let is_probed = self.is_monitored && self.detection != DetectionState::Normal;
        is_probed.then(|| self.last_probe + options.probe_timeout())
    }

    /// Adds a round-trip sample, smoothed as in RFC 6298.
    pub(super) fn record_round_trip(&mut self, sample: Duration) {
        let sample = u32::try_from(sample.as_micros()).unwrap_or(u32::MAX);
        self.round_trip = Some(match self.round_trip {
            None => sample,
            Some(smoothed) => smoothed - smoothed / 8 + sample / 8,
        });
    }
}

impl DetectionState {
    pub(super) fn of(state: State, now: Time) -> DetectionState {
        if state == State::Suspect { DetectionState::Suspected { since: now } } else { DetectionState::Normal }
    }
}

/// A snapshot of a node's state, for system views and metrics.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct View {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation number.
    pub incarnation: u32,
    /// The node's listen address.
    pub address: String,
    /// The node's state according to the failure detector.
    pub state: State,
    /// The uptime that the node last reported.
    pub uptime: Duration,
    /// The load statistics that the node last reported.
    pub stats: NodeStats,
    /// The number of the node's incarnations that ended without a clean shutdown.
    pub crashes: u32,
    /// The smoothed round-trip time from the local node, or `None` for the local node itself.
    pub round_trip: Option<Duration>,
    /// The round-trip times to other nodes that the node reported.
    pub round_trips: BTreeMap<NodeId, Duration>,
    /// The time since the last sign of life.
    pub silence: Duration,
    /// True if the local node receives messages from the node directly.
    pub is_directly_reachable: bool,
    /// The suspicion level φ: −log10 of the probability of the current silence.
    pub phi: f64,
}

impl View {
    /// Returns the time that a timeout should allow for one round trip to the node.
    pub fn round_trip_allowance(&self) -> Duration {
        self.round_trip.unwrap_or_default().min(MAX_ROUND_TRIP)
    }
}

impl Member {
    pub(super) fn view(&self, now: Time, options: &Options) -> View {
        let micros = |n: u32| Duration::from_micros(n.into());
        View {
            node: self.record.node,
            incarnation: self.record.claim.incarnation,
            address: self.record.address.0.clone(),
            state: self.state(),
            uptime: self.uptime,
            stats: self.stats,
            crashes: self.record.crashes,
            round_trip: self.round_trip.map(micros),
            round_trips: self.round_trips.iter().map(|(node, n)| (*node, micros(*n))).collect(),
            silence: now.since(self.last_seen),
            is_directly_reachable: self.is_directly_reachable(now, options),
            phi: self.arrivals.phi(now.since(self.last_seen)),
        }
    }
}
