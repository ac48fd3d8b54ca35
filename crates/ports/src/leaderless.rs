//! Interfaces for leaderless tables: access to the local replicas ([`LeaderlessStore`]), and the state exposed to
//! sessions and system views.
//!
//! A *transfer* is a stream of changes from one replica to another. A *stand-in* is a site that stores writes for a
//! replica that is down (hinted handoff).
//!
//! Transactions write to these replicas through [`crate::site`], as they do for other tables.

use atoll_macros::dyn_async;
use atoll_model::leaderless::{
    Clock, DiscardedWrite, GcBounds, ReplicaProgress, RequestRecord, TransferChunk, TransferHeader, TransferRequest,
};
use atoll_model::{FragmentId, RelationId, Result, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::replica::Replica;

/// The chunks of a transfer, read lazily.
pub type TransferChunks = Box<dyn Iterator<Item = Result<TransferChunk>> + Send>;

/// Lost updates, each with the time at which it was detected.
pub type LostUpdateIter = Box<dyn Iterator<Item = Result<(DiscardedWrite, u64)>> + Send>;

/// The replicas of leaderless tables on this process's sites. Calls that modify the same replica must not overlap.
/// Every method can fail with the store's errors: `DataCorrupted`, `Io` or `DiskFull`.
#[dyn_async]
#[expect(clippy::missing_errors_doc, reason = "the trait documents the errors of all methods")]
pub trait LeaderlessStore: Send + Sync {
    /// Returns a timestamp since which the replica has not changed.
    fn unchanged_since(&self, replica: &Replica) -> Result<u64>;

    /// Returns a replica's progress and the timestamp at which it was read.
    fn progress(&self, replica: &Replica) -> Result<(ReplicaProgress, u64)>;

    /// Returns true if this replica has lost one of its own commits that a peer has received, according to
    /// `peer_clock`.
    fn has_lost(&self, replica: &Replica, peer_clock: &Clock) -> Result<bool>;

    /// Starts a transfer from a replica. Returns `None` if the requester needs data that has been purged here and must
    /// be rebuilt from scratch.
    fn send(&self, replica: &Replica, request: &TransferRequest) -> Result<Option<(TransferHeader, TransferChunks)>>;

    /// Durably applies the next chunk of a transfer. Can also fail with `SerializationFailure` or `LockTimeout`, after
    /// which the caller must request a new transfer.
    async fn merge(
        &self,
        replica: &Replica,
        request: &TransferRequest,
        header: &TransferHeader,
        chunk: TransferChunk,
    ) -> Result<()>;

    /// Purges log entries and tombstones. Returns false if some tombstones remain for a later call.
    async fn collect_garbage(&self, replica: &Replica, bounds: &GcBounds) -> Result<bool>;

    /// Marks a replica as invalid.
    async fn mark_invalid(&self, replica: &Replica) -> Result<()>;

    /// Marks a replica as invalid and empties it, to prepare for a backfill from a replica whose clock is `source`.
    /// Writes that only this replica had are recorded as lost updates.
    async fn clear(&self, replica: &Replica, source: &Clock) -> Result<()>;

    /// Deletes all data of a stand-in.
    async fn discard(&self, replica: &Replica) -> Result<()>;

    /// If a split or merge loaded rows into the replica, records that in the replica's clock. Returns false if the
    /// caller should retry later.
    async fn register_base_rows(&self, replica: &Replica) -> Result<bool>;

    /// Returns true if a stale replica has local writes that `source` lacks, and can keep them by catching up from
    /// `source` instead of being emptied.
    fn can_resume(&self, replica: &Replica, source: &ReplicaProgress) -> Result<bool>;

    /// Marks a stale replica as valid after it has caught up without being emptied. See
    /// [`LeaderlessStore::can_resume`].
    async fn mark_valid(&self, replica: &Replica) -> Result<()>;

    /// Starts a transfer of all rows of a replica, even if it is invalid.
    fn send_stale(&self, replica: &Replica) -> Result<(TransferHeader, TransferChunks)>;

    /// Declares an invalid replica complete with the rows that it has.
    async fn accept_loss(&self, replica: &Replica) -> Result<()>;

    /// Returns the next batch of a replica's records of executed requests, starting after the key `after`. Pass an
    /// empty key for the first batch. Returns an empty batch at the end.
    fn requests(&self, replica: &Replica, after: &[u8]) -> Result<Vec<RequestRecord>>;

    /// Durably stores the request records of a fragment that is being split or merged in a replica of a fragment that
    /// replaces it.
    async fn import_requests(&self, replica: &Replica, records: &[RequestRecord]) -> Result<()>;

    /// Returns the number of tombstones in a replica.
    fn tombstones(&self, replica: &Replica) -> Result<u64>;

    /// Returns the lost updates that the replica's site has recorded for its table.
    fn losses(&self, replica: &Replica) -> Result<LostUpdateIter>;

    /// Deletes a site's expired request and lost-update records, and all such records of tables not in `tables`.
    /// `replicated_until` holds, for each replica on the site, the time up to which all other replicas have its data.
    async fn expire(
        &self,
        site: SiteId,
        tables: &[RelationId],
        replicated_until: &HashMap<FragmentId, u64>,
    ) -> Result<()>;
}

/// The number of acknowledgements that a write had when it completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AckCount {
    /// Acknowledgements from the fragment's replicas.
    pub natural: u32,
    /// Acknowledgements from stand-ins.
    pub hinted: u32,
}

impl fmt::Display for AckCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "natural={} hinted={}", self.natural, self.hinted)
    }
}

/// The state of one fragment that a session has observed.
#[derive(Clone, Debug, Default)]
pub struct ObservedState {
    /// An upper bound on the changes that the session has observed.
    pub clock: Clock,
    /// A replica that is known to have all of those changes.
    pub covering_site: Option<SiteId>,
}

/// The changes to leaderless tables that a session has read or written. The session's transactions update this clock,
/// and only use replicas that have all of those changes.
#[derive(Debug, Default)]
pub struct SessionClock(Mutex<SessionClockState>);

#[derive(Debug, Default)]
struct SessionClockState {
    seen: BTreeMap<FragmentId, ObservedState>,
    ack_count: Option<AckCount>,
}

impl SessionClock {
    /// The maximum number of fragments in a serialized clock.
    const MAX_FRAGMENTS: usize = 1 << 16;

    fn lock_state(&self) -> MutexGuard<'_, SessionClockState> {
        // No critical section leaves the state inconsistent, so poisoning can be ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state of a fragment that the session has observed.
    pub fn observed(&self, fragment: FragmentId) -> ObservedState {
        self.lock_state().seen.get(&fragment).cloned().unwrap_or_default()
    }

    /// Records that the session has observed `clock`. `covering_site` is the site of a replica that covers it, if
    /// known.
    pub fn observe(&self, fragment: FragmentId, clock: &Clock, covering_site: Option<SiteId>) {
        let mut state = self.lock_state();
        let seen = state.seen.entry(fragment).or_default();
        if covering_site.is_some() && clock.covers(&seen.clock) {
            seen.covering_site = covering_site;
        } else if !seen.clock.covers(clock) {
            seen.covering_site = None;
        }
        seen.clock.join(clock);
    }

    /// Clears all observations.
    pub fn reset(&self) {
        self.lock_state().seen.clear();
    }

    /// Removes the entries that all replicas already cover.
    pub fn prune(&self, is_fully_replicated: impl Fn(FragmentId, &Clock) -> bool) {
        self.lock_state().seen.retain(|fragment, seen| !is_fully_replicated(*fragment, &seen.clock));
    }

    /// Returns the lowest acknowledgement count of any fragment in the session's last writing commit, or `None` if it
    /// wrote to no leaderless table.
    pub fn ack_count(&self) -> Option<AckCount> {
        self.lock_state().ack_count
    }

    /// Records the acknowledgement count of a writing commit.
    pub fn set_ack_count(&self, ack_count: Option<AckCount>) {
        self.lock_state().ack_count = ack_count;
    }

    /// Serializes the clock as `fragment.site.position.site.position-fragment…`, with hexadecimal numbers.
    pub fn text(&self) -> String {
        let format_entry = |(fragment, seen): (&FragmentId, &ObservedState)| {
            let positions = seen.clock.iter().map(|(site, position)| format!(".{:x}.{position:x}", site.0));
            positions.fold(format!("{:x}", fragment.0), |text, position| text + &position)
        };
        self.lock_state().seen.iter().map(format_entry).collect::<Vec<_>>().join("-")
    }

    /// Parses the output of [`SessionClock::text`]. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Vec<(FragmentId, Clock)>> {
        let parse_entry = |part: &str| {
            let numbers: Vec<u64> = part.split('.').map(|n| u64::from_str_radix(n, 16).ok()).collect::<Option<_>>()?;
            let (fragment, positions) =
                numbers.split_first().filter(|(_, rest)| !rest.is_empty() && rest.len() % 2 == 0)?;
            let clock = positions.chunks(2).map(|pair| Some((SiteId(pair[0].try_into().ok()?), pair[1])));
            Some((FragmentId((*fragment).try_into().ok()?), clock.collect::<Option<_>>()?))
        };
        let parts = text.split('-').filter(|_| !text.is_empty());
        parts.map(parse_entry).collect::<Option<Vec<_>>>().filter(|all| all.len() <= Self::MAX_FRAGMENTS)
    }
}

/// The status of a replica or stand-in, for system views.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaderlessReplicaInfo {
    /// The replica's fragment.
    pub fragment: FragmentId,
    /// The replica's site.
    pub site: SiteId,
    /// The replica's current or last reported progress.
    pub progress: ReplicaProgress,
    /// The replica's counters, or `None` if its node does not respond.
    pub counts: Option<ReplicaCounters>,
}

/// Counters that only the replica's own node tracks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReplicaCounters {
    /// The number of tombstones that have not been purged.
    pub tombstones: u64,
    /// The number of rows received in transfers since the node started.
    pub received_rows: u64,
    /// The size of those transfers in bytes.
    pub received_bytes: u64,
}

/// A lost update, for the system view.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostUpdate {
    /// The discarded write.
    pub loss: DiscardedWrite,
    /// The time at which it was detected, in microseconds since the Unix epoch.
    pub detected_at: u64,
}
