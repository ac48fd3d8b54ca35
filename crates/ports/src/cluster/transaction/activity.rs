//! What a transaction has done so far.

use crate::cluster::ReplicaAccess;
use crate::counters::TransactionCounters;
use atoll_model::SiteId;

/// The regions on which the reads and writes of a statement depend.
#[derive(Default, Debug)]
pub struct UsedRegions {
    /// Their names, in ascending order. A cluster without regions has none.
    pub names: Vec<String>,
    /// True if one of them is not the region of this node.
    pub has_distant: bool,
}

/// Reports the writes, waits and accesses of a transaction.
pub trait TransactionActivity: Send + Sync {
    /// Returns true if the transaction has written anything.
    fn has_writes(&self) -> bool;

    /// Like [`Self::has_writes`], but a write that has changed no row may also count. A new replication slot
    /// waits for such a transaction.
    fn has_attempted_writes(&self) -> bool;

    /// Returns the default groups in which the transaction has written.
    fn written_default_groups(&self) -> Vec<SiteId>;

    /// Returns true if the transaction is known to wait for a table lock or a row lock. Another node reports a wait
    /// only after a delay, and an external database never does.
    fn is_waiting_for_lock(&self) -> bool;

    /// Returns the unavailable site that caused a call to fail, if its replicas are being marked stale as a result. The
    /// transaction can then be retried after
    /// [`Maintenance::wait_until_marked_stale`](crate::cluster::Maintenance::wait_until_marked_stale).
    fn failed_replica_site(&self) -> Option<SiteId>;

    /// Returns the transaction's share of the statistics counters.
    fn counters(&self) -> &TransactionCounters;

    /// Returns the regions that serve the replicas which the statement has read, or store those that it has written.
    fn used_regions(&self) -> UsedRegions;

    /// Returns and clears the sorted list of replicas that the statement has accessed.
    fn take_replica_accesses(&self) -> Vec<ReplicaAccess>;
}
