//! The interface to a member's log, and its implementation for the [log table](super::store). The other implementation
//! is the [node log](super::node_log).

use super::entry::{Batch, CommitMarker};
use super::store::{AppliedPosition, Inspection, MemberStore};
use atoll_macros::dyn_async;
use atoll_model::{FragmentId, Result};
use atoll_protocol::group::{Epoch, History, Index, MemberLog, MemberRole};

/// A member's log. A change fails with `CoordinatorChanged` if the member has promised a later epoch.
#[dyn_async]
pub(super) trait LogStore: Send + Sync {
    /// Returns true if the member has any state of the group.
    async fn exists(&self) -> Result<bool>;

    /// Reads the state of a member that has any.
    async fn inspect(&self) -> Result<Inspection>;

    /// Creates an empty, sealed log.
    async fn create(&self, epoch: Epoch, role: MemberRole) -> Result<()>;

    /// Makes the member promise to reject older epochs. Returns its log, and true if it is known to be stale.
    async fn seal(&self, epoch: Epoch) -> Result<(MemberLog, bool)>;

    /// Deletes the batches after `keep`, and stores the history of those that will follow.
    async fn align(&self, epoch: Epoch, keep: Index, history: History) -> Result<AppliedPosition>;

    /// Appends batches. A member that applies its own log may do so up to `limit`, and returns its position.
    async fn append(&self, epoch: Epoch, batches: &[Batch], limit: Index) -> Result<Option<AppliedPosition>>;

    /// Releases the batches up to `through`.
    async fn trim(&self, epoch: Epoch, through: Index) -> Result<()>;

    async fn set_role(&self, epoch: Epoch, role: MemberRole) -> Result<()>;

    /// Makes a sealed member with complete rows a voter, although it may have lost batches.
    async fn promote(&self, epoch: Epoch) -> Result<()>;

    /// Returns the batch `first`, and a bounded number of its successors up to `last`.
    async fn batches(&self, first: Index, last: Index) -> Result<Vec<Batch>>;

    async fn markers(&self) -> Result<Vec<CommitMarker>>;

    /// Returns the group's fragments on the member with their definitions, except for the table of decisions.
    async fn definitions(&self) -> Result<Vec<(FragmentId, String)>>;
}

#[dyn_async]
impl LogStore for MemberStore {
    async fn exists(&self) -> Result<bool> {
        MemberStore::exists(self).await
    }

    async fn inspect(&self) -> Result<Inspection> {
        MemberStore::inspect(self).await
    }

    async fn create(&self, epoch: Epoch, role: MemberRole) -> Result<()> {
        let branch = MemberStore::create(self, epoch, role).await?;
        branch.commit().await.map(drop)
    }

    async fn seal(&self, epoch: Epoch) -> Result<(MemberLog, bool)> {
        let log = MemberStore::seal(self, epoch).await?;
        let branch = self.begin_read_only().await?;
        Ok((log, self.is_marked_stale(&*branch).await?))
    }

    async fn align(&self, epoch: Epoch, keep: Index, history: History) -> Result<AppliedPosition> {
        MemberStore::align(self, epoch, keep, history).await?;
        let branch = self.begin_read_only().await?;
        self.applied(&*branch).await
    }

    async fn append(&self, epoch: Epoch, batches: &[Batch], _limit: Index) -> Result<Option<AppliedPosition>> {
        MemberStore::append(self, epoch, batches).await.map(|()| None)
    }

    async fn trim(&self, epoch: Epoch, through: Index) -> Result<()> {
        let branch = self.begin().await?;
        self.update_promise_and_commit(&*branch, epoch, |promise| promise.trimmed = through).await
    }

    async fn set_role(&self, epoch: Epoch, role: MemberRole) -> Result<()> {
        let branch = self.begin().await?;
        self.update_promise_and_commit(&*branch, epoch, |promise| promise.role = role).await
    }

    async fn promote(&self, epoch: Epoch) -> Result<()> {
        MemberStore::promote(self, epoch).await
    }

    async fn batches(&self, first: Index, last: Index) -> Result<Vec<Batch>> {
        MemberStore::batches(self, first, last).await
    }

    async fn markers(&self) -> Result<Vec<CommitMarker>> {
        let branch = self.begin_read_only().await?;
        MemberStore::markers(self, &*branch).await
    }

    async fn definitions(&self) -> Result<Vec<(FragmentId, String)>> {
        let branch = self.begin_read_only().await?;
        MemberStore::definitions(self, &*branch).await
    }
}
