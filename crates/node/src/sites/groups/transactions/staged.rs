//! What a transaction holds on the leader while it waits for its [commit](super::commit).

use std::sync::Arc;

use atoll_ports::site::PreparedName;
use atoll_ports::task::TaskScope;
use tokio_util::sync::DropGuard;

use crate::sites::groups::log::clock::PendingCommit;
use crate::sites::groups::log::entry::{CommitMarker, TransactionWork};
use crate::sites::groups::log::footprint::InFlightGuard;
use crate::sites::groups::replication::member_handle::{BranchGuard, MemberHandle};

/// Where a transaction was staged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// On this leader, with a new marker.
    Here,
    /// On an earlier leader, which may have applied it.
    Inherited,
    /// Like `Inherited`, but this member has the rows. The branch only holds the locks.
    Applied,
}

/// A transaction that has passed all checks on the leader and only needs to be logged in order to commit. Dropping it
/// rolls the transaction back on the leader.
pub(crate) struct StagedCommit {
    pub(crate) handle: MemberHandle,
    pub(crate) branch: BranchGuard,
    /// The branch that holds the locks of the writes after an early export.
    pub(crate) _later_writes: Option<BranchGuard>,
    pub(crate) work: Arc<TransactionWork>,
    pub(crate) marker: CommitMarker,
    /// The name under which the transaction may be prepared on the member.
    pub(crate) prepared_name: Option<PreparedName>,
    pub(crate) _in_flight: InFlightGuard,
    pub(crate) _serializable: Option<DropGuard>,
    pub(crate) origin: Origin,
    pub(crate) _pending: Option<PendingCommit>,
}

impl Drop for StagedCommit {
    fn drop(&mut self) {
        let (Some(name), Some(tasks)) = (self.prepared_name.take(), TaskScope::try_current()) else {
            return;
        };
        self.handle.set_prepared_name_in_use(&name, false);
        let site = self.handle.member.site.clone();
        // If this rollback fails, the periodic sweep for orphaned prepared branches retries it.
        tasks.spawn(async move { site.finish(&name, false).await });
    }
}
