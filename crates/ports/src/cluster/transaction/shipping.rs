//! Running a statement on the node that hosts its rows.

use crate::calls::{CallCommit, CallOutcome, CallStatement};
use atoll_macros::dyn_async;
use atoll_model::{RelationId, Result, SiteId};

/// Runs statements at a replica group, as part of the transaction.
#[dyn_async]
pub trait StatementShipping: Send + Sync {
    /// Returns true if its branch at a replica group is all that a statement there needs to know of the transaction.
    fn can_ship_call(&self) -> bool;

    /// Runs a [shipped call](crate::calls) at a replica group, where it may write to `relations` and read `reads`. The
    /// transaction keeps only the locks that the call has needed.
    ///
    /// [`Self::can_ship_call`] must have allowed that for this statement. Returns `None` if the transaction
    /// cannot lend its branch now. Unless the call is answered, the statement must begin again.
    ///
    /// With `commit`, the statement must be the whole transaction, and its success may already be committed. The caller
    /// must then report no error, and still call [`commit`](super::CommitControl::commit).
    ///
    /// # Errors
    /// `Deadlock`, or the failure of the group. `StatementCompletionUnknown` if the call may have committed.
    async fn ship_call(
        &self,
        site: SiteId,
        relations: &[RelationId],
        reads: &[RelationId],
        statement: CallStatement,
        commit: Option<CallCommit>,
    ) -> Result<Option<CallOutcome>>;

    /// Declares that the statement needs state that only the node of its session has.
    ///
    /// # Errors
    /// In a shipped call, one that no routine can catch. The call is then declined.
    fn require_own_node(&self) -> Result<()>;
}
