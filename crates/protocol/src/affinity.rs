//! Decides whether the leadership of a replica group follows the clients of one member's node.
//!
//! A client on the leader's node saves a round trip for each statement. The group's host counts its requests in
//! periods, and passes them to [`Affinity::step`]. A handover delays the group's writers, so three rules keep it rare:
//!
//! - A node gains the group with two thirds of the requests, but keeps it with one half.
//! - A change needs [`PERIODS`] periods in a row that all call for it.
//! - A node that is saturated loses the group at once, and does not gain it for [`COOLDOWN`]. It has time to spare
//!   without the group, which alone would bring the group back.
//!
//! The decision affects only performance, because any member can lead.
//!
//! Invariant: the group follows a node only after that node has made most requests in [`PERIODS`] periods in a row.
//! Test: `leadership_settles_where_the_clients_are`.

use atoll_model::{NodeId, invariant};
use std::time::Duration;

/// The length of a period.
pub const PERIOD: Duration = Duration::from_secs(5);

/// The number of consecutive periods that a change needs.
pub const PERIODS: u32 = 3;

/// The time after its saturation for which a node is not followed.
pub const COOLDOWN: Duration = Duration::from_secs(600);

/// The number of requests below which a period says nothing about the clients.
pub const MIN_REQUESTS: u64 = 5;

/// What a member's node reports about a period.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The node.
    pub node: NodeId,
    /// The requests that it has made to the group.
    pub requests: u64,
    /// The time since it was last saturated, if it ever was.
    pub saturated_ago: Option<Duration>,
}

impl Report {
    fn has_capacity(&self) -> bool {
        self.saturated_ago.is_none_or(|time| time >= COOLDOWN)
    }
}

/// The node whose clients a group follows, and the evidence for a change.
#[derive(Clone, Copy, Debug, Default)]
pub struct Affinity {
    followed: Option<NodeId>,
    /// The value of `followed` for which the last `streak` periods have called.
    proposed: Option<NodeId>,
    streak: u32,
}

impl Affinity {
    /// Returns the state of a host that has received the group because of its clients.
    pub fn following(node: NodeId) -> Affinity {
        Affinity { followed: Some(node), proposed: None, streak: 0 }
    }

    /// Returns the node that should lead, or `None` if the group's definition decides.
    pub fn followed(&self) -> Option<NodeId> {
        self.followed
    }

    /// Ends a period in which the host has received `received` requests from all nodes. `reports` has the members that
    /// may lead and have responded. It may be empty if there were fewer than [`MIN_REQUESTS`].
    pub fn step(&mut self, received: u64, reports: &[Report]) {
        if reports.iter().any(|report| Some(report.node) == self.followed && !report.has_capacity()) {
            *self = Affinity::default();
            return;
        }
        let proposed = if received < MIN_REQUESTS { self.followed } else { self.propose(received, reports) };
        if proposed == self.followed {
            self.streak = 0;
            return;
        }
        self.streak = if proposed == self.proposed { self.streak + 1 } else { 1 };
        self.proposed = proposed;
        invariant!(self.streak <= PERIODS, "a streak ends with the change that it calls for");
        if self.streak == PERIODS {
            self.followed = proposed;
            self.streak = 0;
        }
    }

    /// Returns the node that the group should follow according to one period.
    fn propose(&self, received: u64, reports: &[Report]) -> Option<NodeId> {
        // A node also counts the reads that its own member serves, which the host never receives.
        let total = received.max(reports.iter().map(|report| report.requests).sum());
        let keeps = |report: &&Report| Some(report.node) == self.followed && 2 * report.requests >= total;
        let gains = |report: &&Report| report.has_capacity() && 3 * report.requests >= 2 * total;
        let chosen = reports.iter().find(keeps).or_else(|| reports.iter().find(gains));
        chosen.map(|report| report.node)
    }
}
