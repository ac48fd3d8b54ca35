//! Keeps transactions serializable on a leader that uses the node log of another node.
//!
//! The leader's store validates a transaction against the staged ones, which it knows only while their connections
//! last. A transaction that has lost its connection can still commit through the log.
//!
//! Invariant: of two transactions that are staged at the same time, the later is logged only if both branches existed
//! after both were validated, or if the earlier has ended without deposing the leader. Checked in `confirm`.

use crate::sites::groups::log::entry::CommitMarker;
use atoll_model::{Error, ErrorKind, Result, invariant};
use atoll_ports::group::{MemberId, PhysicalRequest};
use atoll_ports::site::Branch;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Time that a transaction whose branch is gone has to end. Usually it is just committing.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// The serializable transactions that are staged on a leader.
#[derive(Default)]
pub(crate) struct StagedSerializable(Mutex<Vec<Staged>>);

#[derive(Clone)]
struct Staged {
    branch: Arc<dyn Branch>,
    marker: CommitMarker,
    ended: CancellationToken,
}

impl StagedSerializable {
    /// Confirms the validation of an exported branch. It counts as staged until the result is dropped.
    pub(crate) async fn confirm(
        &self,
        member: MemberId,
        branch: Arc<dyn Branch>,
        marker: CommitMarker,
    ) -> Result<DropGuard> {
        let own = Staged { branch, marker, ended: CancellationToken::new() };
        let guard = own.ended.clone().drop_guard();
        let earlier = self.register(own.clone());
        invariant!(earlier.iter().all(|other| other.marker != marker), "a transaction is staged once");
        own.check_branch(member).await?;
        let checks: Vec<_> = earlier.into_iter().map(|other| other.check_or_wait(member)).collect();
        try_join_all(checks).await.map(|_| guard)
    }

    /// Adds a transaction, and returns the others.
    fn register(&self, staged: Staged) -> Vec<Staged> {
        let mut all = self.0.lock();
        all.retain(|other| !other.ended.is_cancelled());
        let earlier = all.clone();
        all.push(staged);
        earlier
    }
}

impl Staged {
    /// Writing the marker again has no effect, but fails if the branch has ended.
    async fn check_branch(&self, member: MemberId) -> Result<()> {
        self.branch.physical(member, PhysicalRequest::Mark(self.marker)).await.map(drop)
    }

    async fn check_or_wait(self, member: MemberId) -> Result<()> {
        if self.check_branch(member).await.is_ok() || timeout(END_TIMEOUT, self.ended.cancelled()).await.is_ok() {
            return Ok(());
        }
        let message = "could not serialize access due to a concurrent commit that has lost its connection";
        Err(Error::new(ErrorKind::SerializationFailure, message).hint("The transaction might succeed if retried."))
    }
}
