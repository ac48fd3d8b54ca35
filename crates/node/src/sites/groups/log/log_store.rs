//! The interface to a member's log. The [node log](crate::sites::groups::embedded::node_log) and the
//! [log table](crate::sites::groups::external::store) implement it.

use super::entry::{Batch, CommitMarker};
use atoll_macros::dyn_async;
use atoll_model::{FragmentId, Result};
use atoll_ports::group::TRANSFER_BYTES;
use atoll_protocol::group::{Epoch, History, Index, MemberLog, MemberRole};
use serde::{Deserialize, Serialize};

/// Number of bytes of batches read or stored at a time, unless a single batch is larger.
pub(crate) const MAX_TRANSFER_BYTES: usize = TRANSFER_BYTES;

/// The log position up to which a member's rows are current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedPosition {
    /// All batches up to this index are applied, as are later entries whose commit markers exist.
    pub(crate) index: Index,
    /// The checkpoint in the header of that batch.
    pub(crate) checkpoint: Index,
}

/// A member's state, read without changing it. The default is that of a member without a log.
#[derive(Debug, Default)]
pub(crate) struct Inspection {
    /// The promised epoch.
    pub(crate) epoch: Epoch,
    pub(crate) log: MemberLog,
    pub(crate) applied: AppliedPosition,
    pub(crate) is_marked_stale: bool,
}

impl Inspection {
    /// Returns the member's last batch. The rows of a member that was just rebuilt are ahead of its log.
    pub(crate) fn last_index(&self) -> Index {
        self.log.last.max(self.applied.index)
    }

    /// Returns a key that is greatest for the member with the newest data.
    pub(crate) fn advancement(&self) -> (bool, Option<Epoch>, Index) {
        (self.log.role != MemberRole::Blank, self.log.history.epoch_of(self.last_index()), self.last_index())
    }
}

/// A member's log. A change fails with `CoordinatorChanged` if the member has promised a later epoch.
#[dyn_async]
pub(crate) trait LogStore: Send + Sync {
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
