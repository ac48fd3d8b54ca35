//! Remembers the replicas whose damaged files have made a transfer fail, so that the next one need not fail too.
//!
//! There is at most one entry for each site and one for each replica of the current layout.

use super::layout::{Layout, LeaderlessReplicaId};
use atoll_model::leaderless::Clock;
use atoll_model::{Error, ErrorKind, SiteId};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a damaged source is the last choice. It may have readable writes that no other replica has.
const AVOIDANCE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct DamagedReplicas {
    /// The time at which each site last failed to send a transfer.
    sources: RwLock<HashMap<SiteId, Instant>>,
    /// The write that each replica has failed to merge. It can acknowledge no later write until it has that one.
    missed_writes: RwLock<HashMap<LeaderlessReplicaId, Clock>>,
}

impl DamagedReplicas {
    /// Records an error of the site from which a replica pulls.
    pub(super) fn record_source_error(&self, source: SiteId, error: &Error) {
        if error.kind() == ErrorKind::StoreDamaged {
            self.sources.write().insert(source, Instant::now());
        }
    }

    pub(super) fn is_damaged_source(&self, site: SiteId) -> bool {
        self.sources.read().get(&site).is_some_and(|failed_at| failed_at.elapsed() < AVOIDANCE)
    }

    /// Records the error of a replica that was to acknowledge `write`.
    pub(super) fn record_merge_error(&self, replica: LeaderlessReplicaId, write: &Clock, error: &Error) {
        if error.kind() == ErrorKind::StoreDamaged {
            self.missed_writes.write().insert(replica, write.clone());
        }
    }

    /// Returns true if a replica at `clock` still lacks a write that it has failed to merge.
    pub(super) fn is_stalled(&self, replica: LeaderlessReplicaId, clock: &Clock) -> bool {
        self.missed_writes.read().get(&replica).is_some_and(|write| !clock.covers(write))
    }

    /// Forgets the fragments and sites that no longer exist, and the writes of such sites.
    pub(super) fn retain(&self, layout: &Layout) {
        self.sources.write().retain(|site, _| layout.has_site(*site));
        self.missed_writes.write().retain(|(fragment, site), write| {
            layout.fragments.contains_key(fragment)
                && layout.has_site(*site)
                && write.iter().all(|(origin, _)| layout.has_site(origin))
        });
    }
}
