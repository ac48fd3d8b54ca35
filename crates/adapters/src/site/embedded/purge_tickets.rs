//! Orders the purges of a replica. A request can outlive its sender's wait, and the site may get a new replica of the
//! fragment as soon as a repeated purge has succeeded. Each purge therefore needs a ticket, which the next one revokes.
//!
//! Invariant: once a purge has returned, no purge with an earlier ticket runs.
//! Test: `late_purge_spares_a_fragment_that_has_moved_back`.

use atoll_model::{Error, ErrorKind, FragmentId, Result, SiteId, probes};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use tokio::sync::Mutex as AsyncMutex;

type ReplicaId = (SiteId, FragmentId);

#[derive(Default)]
struct Pending {
    /// The only valid ticket.
    ticket: u64,
    /// Held by the purge that is running.
    lock: Arc<AsyncMutex<()>>,
}

/// The replicas whose latest purge has not ended.
#[derive(Default)]
pub(super) struct PurgeTickets(Mutex<HashMap<ReplicaId, Pending>>);

impl PurgeTickets {
    /// Returns a new ticket, and revokes the previous one. Tickets are random, so that a restart revokes them too.
    pub(super) fn issue(&self, replica: ReplicaId) -> u64 {
        let ticket = RandomState::new().hash_one(replica);
        self.0.lock().entry(replica).or_default().ticket = ticket;
        ticket
    }

    /// Waits for an earlier purge of the replica, and runs `purge` unless its ticket has been revoked.
    pub(super) async fn redeem(
        &self,
        replica: ReplicaId,
        ticket: u64,
        purge: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let lock = self.lock_for(replica, ticket)?;
        let _guard = lock.lock().await;
        // A later purge may have overtaken this one.
        self.lock_for(replica, ticket)?;
        let outcome = purge.await;
        self.0.lock().retain(|other, pending| (*other, pending.ticket) != (replica, ticket));
        outcome
    }

    /// Returns the replica's lock if the ticket is valid.
    fn lock_for(&self, replica: ReplicaId, ticket: u64) -> Result<Arc<AsyncMutex<()>>> {
        let all = self.0.lock();
        let Some(pending) = all.get(&replica).filter(|pending| pending.ticket == ticket) else {
            probes::rare("purge: a site rejects a late request");
            let message = format!("purge of fragment {} was superseded by a later request", replica.1);
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        };
        Ok(pending.lock.clone())
    }
}
