//! Node leases, granted by a majority of the voters of a replicated log (Gray, Cheriton, *Leases*, SOSP 1989).
//!
//! A lease lets a node act on its own replica of the log, for example on its membership in a term, without asking
//! another node. To withdraw such a right, another node commits an entry that says so, and then *revokes* the leases
//! that were obtained without that entry. No leader takes part in a renewal, so leases survive elections.
//!
//! - To renew, a node sends its applied index to the voters as of that index. If a quorum grants the request, the lease
//!   lasts for [`DURATION`] from the time of sending.
//! - To revoke, a node sends its own applied index to the voters as of that index. Each voter rejects renewals with a
//!   lower index from then on, and reports the time since its last grant. The node then waits ([`revocation_delay`]).
//!
//! Invariant: once a revocation is complete, a node with a valid lease has applied the revocation's index.
//! Test: `no_lease_outlasts_its_revocation`.
//!
//! # Safety
//!
//! Suppose that a node renewed its lease with a lower index. Its set of voters is then not newer than the revoker's.
//!
//! - If the sets are the same, one voter is in both quorums. It granted the lease before it received the revocation, so
//!   the revoker waits for that lease.
//! - If the node's set is older, a quorum of that set had logged the next set before the revoker applied its own. A
//!   voter rejects an index below the last change of voters in its log. The lease therefore began before the revoker
//!   applied its set, and the revoker waits for all leases that began before then.
//!
//! Between distant nodes a lease lasts for [`LONG_DURATION`], from an entry of the log on that is never undone. A node
//! with a lower index than the revoker's can have applied that entry only if the revoker has too.
//!
//! A voter stores nothing. After a restart, even with an empty disk, it reports its start as its last grant. It grants
//! nothing until it has learned the commit index, which is at least the index of every revocation that it forgot.

use crate::time::Time;
use atoll_model::{NodeId, probes};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The duration of a lease.
pub const DURATION: Duration = Duration::from_millis(500);

/// The duration of a lease between regions. It outlasts two lost packets at a round trip of 200 ms.
pub const LONG_DURATION: Duration = Duration::from_secs(2);

/// Returns a lease's duration with a margin for clock rate errors of 1%, and for times truncated to milliseconds.
pub(crate) fn with_margin(duration: Duration) -> Duration {
    duration + duration.max(DURATION) / 50 + Duration::from_millis(2)
}

/// A voter's record of the leases that it has granted.
#[derive(Debug)]
pub struct Grantor {
    started_at: Time,
    is_caught_up: bool,
    /// The record for all nodes together.
    all: Grants,
    by_node: BTreeMap<NodeId, Grants>,
}

#[derive(Clone, Copy, Debug)]
struct Grants {
    /// The lowest applied index with which a lease is granted.
    min_index: u64,
    last_granted_at: Time,
}

impl Grantor {
    /// Creates the record of a voter that has just started.
    pub fn new(now: Time) -> Grantor {
        let all = Grants { min_index: 0, last_granted_at: now };
        Grantor { started_at: now, is_caught_up: false, all, by_node: BTreeMap::new() }
    }

    /// Starts granting leases. `commit_index` must cover every entry that was committed before this voter started.
    pub fn mark_caught_up(&mut self, commit_index: u64) {
        self.is_caught_up = true;
        self.all.min_index = self.all.min_index.max(commit_index);
    }

    /// Handles a renewal by a node that has applied the log up to `applied`, and returns true if it is granted.
    /// `voters_index` is the last change of voters in this voter's log, whether or not it is committed.
    pub fn grant(&mut self, now: Time, node: NodeId, applied: u64, voters_index: u64) -> bool {
        let min_index = self.grants(Some(node)).min_index.max(self.all.min_index).max(voters_index);
        let is_granted = self.is_caught_up && applied >= min_index;
        if is_granted {
            self.all.last_granted_at = now;
            self.grants(Some(node)).last_granted_at = now;
        } else if self.is_caught_up {
            probes::rare("leases: a renewal by an outdated node was rejected");
        }
        is_granted
    }

    /// Rejects further renewals below `index`, by one node or by all. Returns the time since the last grant to them.
    pub fn revoke(&mut self, now: Time, node: Option<NodeId>, index: u64) -> Duration {
        let grants = self.grants(node);
        grants.min_index = grants.min_index.max(index);
        now.since(grants.last_granted_at)
    }

    fn grants(&mut self, node: Option<NodeId>) -> &mut Grants {
        match node {
            Some(node) => self.by_node.entry(node).or_insert(Grants { min_index: 0, last_granted_at: self.started_at }),
            None => &mut self.all,
        }
    }
}

/// Returns how long a revoker must wait. `silence` is the shortest time that a quorum has reported, and `voters_age` is
/// a lower bound on the time since the revoker applied its set of voters. `duration` is that of the leases at the
/// revoker's index.
pub fn revocation_delay(duration: Duration, silence: Duration, voters_age: Duration) -> Duration {
    with_margin(duration).saturating_sub(silence.min(voters_age))
}

/// Returns true if `nodes` includes a majority of each set of voters. There are two sets while the voters change.
pub fn is_quorum<T: Ord>(voter_sets: &[BTreeSet<T>], nodes: &BTreeSet<T>) -> bool {
    !voter_sets.is_empty() && voter_sets.iter().all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
}

#[cfg(test)]
mod tests;
