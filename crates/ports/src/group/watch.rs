//! A view of a member in this process that is cheap enough to consult for each read.

use atoll_macros::dyn_async;

/// How far the rows of a member have come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberPosition {
    /// Changes with the member's role, and before anything but its log changes its rows.
    pub revision: u64,
    /// The last batch that it has applied.
    pub applied: u64,
}

/// Observes an embedded member. See [`LocalStore::watch_member`](crate::site::LocalStore::watch_member).
#[dyn_async]
pub trait MemberWatch: Send + Sync {
    /// Returns `None` if the member has no rows, or while they are being replaced.
    fn position(&self) -> Option<MemberPosition>;

    /// Returns true if the member's log has batches that it has not applied.
    fn has_backlog(&self) -> bool;

    /// Waits until the member has applied a batch, or has no [position](MemberWatch::position).
    async fn wait_until_applied(&self, index: u64);
}
