//! A server's record of the lease that it has granted.
//!
//! Invariant: a grant ends only when its last promise has expired or its own release has arrived, and then yields a
//! value that covers all that the holder has issued under it. Test: `grant_ends_by_expiry_or_its_own_release`.

use super::demand::Demand;
use super::{Claim, LeaseId, Release, max_wait};
use crate::time::Time;
use atoll_model::NodeId;
use std::time::Duration;

/// The lease state of a server.
#[derive(Default, Debug)]
pub(crate) struct Grantor {
    grant: Option<Grant>,
    /// The last lease that was recalled or released. A claim may arrive after its release.
    rejected: Option<LeaseId>,
    /// The requests since the last lease.
    demand: Demand,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    /// `None` for a lease that an earlier process may have granted.
    lease: Option<LeaseId>,
    expires_at: Time,
    ceiling: u64,
}

impl Grantor {
    /// Behaves as if an unknown node had a lease until `expires_at`.
    pub(crate) fn assume_grant(&mut self, expires_at: Time) {
        self.grant = Some(Grant { lease: None, expires_at, ceiling: 0 });
    }

    /// Returns the expiry of the grant. While there is one, the server must issue nothing.
    pub(crate) fn expires_at(&self) -> Option<Time> {
        self.grant.map(|grant| grant.expires_at)
    }

    /// Returns the holder, if it is known.
    pub(crate) fn holder(&self) -> Option<NodeId> {
        Some(self.grant?.lease?.holder.node)
    }

    pub(crate) fn record_request(&mut self, now: Time, node: NodeId) {
        self.demand.record(now, node);
    }

    pub(crate) fn offers_to(&self, now: Time, node: NodeId, period: Duration) -> bool {
        self.grant.is_none() && self.demand.is_dominated_by(now, node, period)
    }

    /// Grants or renews a lease with values up to `ceiling`. Returns false if the claim is rejected.
    pub(crate) fn grant(&mut self, now: Time, claim: &Claim, ceiling: u64) -> bool {
        let is_outdated =
            |rejected: LeaseId| rejected.holder == claim.lease.holder && rejected.number >= claim.lease.number;
        let is_taken = self.grant.is_some_and(|grant| grant.lease != Some(claim.lease));
        if is_taken || self.rejected.is_some_and(is_outdated) {
            return false;
        }
        let expires_at = now + max_wait(claim.duration);
        let grant = self.grant.get_or_insert(Grant { lease: Some(claim.lease), expires_at, ceiling });
        grant.expires_at = grant.expires_at.max(expires_at);
        grant.ceiling = grant.ceiling.max(ceiling);
        true
    }

    /// Rejects further renewals of the current lease.
    pub(crate) fn recall(&mut self) {
        self.rejected = self.grant.and_then(|grant| grant.lease).or(self.rejected);
    }

    /// Ends a grant that has expired, and returns the value above which the server continues.
    pub(crate) fn expire(&mut self, now: Time) -> Option<u64> {
        let grant = self.grant.take_if(|grant| grant.expires_at <= now)?;
        self.demand = Demand::default();
        Some(grant.ceiling)
    }

    /// Ends a grant that its holder has given back, and returns the value above which the server continues.
    pub(crate) fn release(&mut self, release: Release) -> Option<u64> {
        if self.grant.is_some_and(|grant| grant.lease != Some(release.lease)) {
            return None;
        }
        self.rejected = Some(release.lease);
        self.demand = Demand::default();
        self.grant.take().map(|grant| grant.ceiling.min(release.clock))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gid::Incarnation;

    #[test]
    fn grant_ends_by_expiry_or_its_own_release() {
        let lease = |node, number| LeaseId { holder: Incarnation { node: NodeId(node), number: 1 }, number };
        let claim = |lease| Claim { lease, sent_at: 0, duration: Duration::from_millis(100), clock: 0, ceiling: 0 };
        let mut grantor = Grantor::default();
        assert!(grantor.grant(Time(0), &claim(lease(1, 2)), 50));
        assert!(!grantor.grant(Time(1), &claim(lease(2, 1)), 50), "another node has the lease");
        assert_eq!(grantor.release(Release { lease: lease(1, 1), clock: 7 }), None, "that was an earlier lease");
        assert_eq!(grantor.release(Release { lease: lease(1, 2), clock: 9 }), Some(9));
        assert!(!grantor.grant(Time(2), &claim(lease(1, 2)), 50), "the release has overtaken this claim");

        assert!(grantor.grant(Time(10), &claim(lease(2, 2)), 80));
        assert!(grantor.grant(Time(20), &claim(lease(2, 2)), 70));
        grantor.recall();
        assert!(!grantor.grant(Time(30), &claim(lease(2, 2)), 90));
        assert_eq!([grantor.expire(Time(131)), grantor.expire(Time(132))], [None, Some(80)]);
    }
}
