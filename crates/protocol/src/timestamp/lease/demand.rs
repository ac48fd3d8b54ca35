//! Finds the node that makes nearly all requests for timestamps, in constant space.
//!
//! One node has a *lead*, which its own requests raise and those of other nodes lower. When it is used up, the node of
//! the current request takes over. Only a node with more than four fifths of the requests keeps its lead for long.

use crate::time::Time;
use atoll_model::NodeId;
use std::time::Duration;

/// The number of its own requests that make up for one of another node.
const OTHER_WEIGHT: u32 = 4;

/// The lead from which a node is offered the lease.
const MIN_LEAD: u32 = 16;

/// Limits the lead, so that a change of the load shows after a few requests.
const MAX_LEAD: u32 = 64;

/// The time without any request after which no node leads.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The recent requests at a server or a holder.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Demand {
    leader: Option<NodeId>,
    lead: u32,
    leads_since: Time,
    last_request_at: Time,
}

impl Demand {
    /// Returns the state in which a node has just earned the lease.
    pub(super) fn led_by(now: Time, node: NodeId) -> Demand {
        Demand { leader: Some(node), lead: MIN_LEAD, leads_since: now, last_request_at: now }
    }

    pub(super) fn record(&mut self, now: Time, node: NodeId) {
        match self.leader(now) {
            Some(leader) if leader == node => self.lead = MAX_LEAD.min(self.lead + 1),
            Some(_) if self.lead > OTHER_WEIGHT => self.lead -= OTHER_WEIGHT,
            _ => *self = Demand { lead: 1, ..Demand::led_by(now, node) },
        }
        self.last_request_at = now;
    }

    pub(super) fn leader(&self, now: Time) -> Option<NodeId> {
        self.leader.filter(|_| now.since(self.last_request_at) < IDLE_TIMEOUT)
    }

    /// Returns true if a node has a clear lead, and has led for at least `period`.
    pub(super) fn is_dominated_by(&self, now: Time, node: NodeId, period: Duration) -> bool {
        self.leader(now) == Some(node) && self.lead >= MIN_LEAD && now.since(self.leads_since) >= period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_with_nearly_all_requests_dominates() {
        let period = Duration::from_secs(1);
        for (other_every, interval, is_dominant) in [(2, 1, false), (4, 1, false), (10, 1, true), (10, 6000, false)] {
            let mut demand = Demand::default();
            let mut has_dominated = false;
            for number in 1..5000_u64 {
                let now = Time(number * interval);
                demand.record(now, NodeId(u16::from(number.is_multiple_of(other_every))));
                has_dominated |= demand.is_dominated_by(now, NodeId(0), period);
            }
            assert_eq!(has_dominated, is_dominant, "one request in {other_every}, every {interval} ms");
        }
    }
}
