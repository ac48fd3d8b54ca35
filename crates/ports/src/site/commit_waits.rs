//! Counts the reads of a branch that wait for the outcome of another transaction's commit.

use futures::FutureExt as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Stands for a commit in progress in [`Branch::blocked_by`](super::Branch::blocked_by). No lock owner has this ID.
pub const COMMIT_IN_PROGRESS: u64 = u64::MAX;

/// The number of a branch's reads that are waiting for commits.
#[derive(Debug, Default)]
pub struct CommitWaits(AtomicUsize);

/// Counts one wait until it is dropped.
struct Waiting<'a>(&'a CommitWaits);

impl CommitWaits {
    /// Awaits `commits`. The wait counts unless it ends at once.
    pub async fn count<F: Future>(&self, mut commits: Pin<&mut F>) -> F::Output {
        if let Some(output) = commits.as_mut().now_or_never() {
            return output;
        }
        self.0.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(self);
        commits.await
    }

    /// Returns [`COMMIT_IN_PROGRESS`] while a read waits.
    pub fn blocker(&self) -> Option<u64> {
        (self.0.load(Ordering::Relaxed) > 0).then_some(COMMIT_IN_PROGRESS)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
