//! The coordinator's record of the nodes to which it has confirmed its epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_model::NodeId;
use atoll_protocol::Time;
use atoll_protocol::election::nomination::Position;

/// The time after which a coordinator that has not applied an entry of another node's log counts as stuck.
const MAX_LOG_DELAY: Duration = Duration::from_secs(10);
/// The same time while the log waits for a busy store.
const MAX_BUSY_LOG_DELAY: Duration = Duration::from_secs(120);

/// The coordinator's record of the nodes that ask it.
#[derive(Default)]
pub(super) struct Followers {
    /// The time of each member's last confirmation.
    pub(super) confirmed_at: BTreeMap<NodeId, Time>,
    /// A position that this node has not applied, and the time at which another node reported it.
    awaited: Option<(Position, Time)>,
    /// The last time at which the log was waiting for the store.
    busy_at: Time,
}

impl Followers {
    /// Records the log position of a follower. Returns false if this node's log is stuck.
    pub(super) fn keeps_up(&mut self, now: Time, own: Position, reported: Position, is_store_busy: bool) -> bool {
        let is_ahead = |(position, _): &(Position, Time)| own < *position;
        self.awaited = self.awaited.into_iter().chain([(reported, now)]).find(is_ahead);
        if is_store_busy {
            self.busy_at = now;
        }
        self.awaited.is_none_or(|(_, since)| {
            now.since(since.max(self.busy_at)) < MAX_LOG_DELAY && now.since(since) < MAX_BUSY_LOG_DELAY
        })
    }

    /// Returns the time since which all `nodes` but `exceptions` have had a confirmation.
    pub(super) fn confirmed_since(&self, nodes: &[NodeId], exceptions: usize) -> Time {
        let mut times: Vec<_> = nodes.iter().map(|node| self.confirmed_at.get(node).copied()).collect();
        times.sort_unstable();
        times.get(exceptions).copied().flatten().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_stuck_only_if_it_lacks_the_same_entry_for_long() {
        let mut followers = Followers::default();
        let at = |index| Position { epoch: 1, index };
        for (second, own, reported, expected) in
            [(0, 1, 2, true), (9, 2, 3, true), (18, 2, 4, true), (19, 2, 2, false), (20, 3, 4, true)]
        {
            assert_eq!(followers.keeps_up(Time(second * 1000), at(own), at(reported), false), expected, "{second}");
        }
    }

    #[test]
    fn log_that_waits_for_a_busy_store_has_more_time() {
        let mut followers = Followers::default();
        let at = |index| Position { epoch: 1, index };
        for (second, is_busy, expected) in
            [(0, true, true), (30, true, true), (39, false, true), (40, false, false), (120, true, false)]
        {
            assert_eq!(followers.keeps_up(Time(second * 1000), at(1), at(2), is_busy), expected, "{second}");
        }
    }
}
