//! The volatile state of a member, through which its commands direct its applier.
//!
//! Invariant: batches are released only up to the checkpoint of the applied position. Checked in `release`.

use super::promise::Promise;
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::group::{Applied, Fence};
use atoll_storage::log::StoredLog;

/// The number of batches after a purge or a load from which it no longer rests.
const MAX_WAITING_BATCHES: u64 = 64;

/// The methods that advance an index return true if the applier must be woken.
#[derive(Clone, Default)]
pub(super) struct Progress {
    /// The fence of the last seal.
    pub(super) fence: Option<Fence>,
    /// The position that new snapshots see.
    pub(super) applied: Option<Applied>,
    /// The last batch that is both committed and durable in this member's log.
    pub(super) committed: u64,
    /// The last batch that is applied without waiting for more.
    pub(super) requested: u64,
    /// The last batch that may be deleted once the store is synced, or 0 if there is nothing to delete.
    pub(super) released: u64,
    /// The error of the applier, which waits for the next request.
    pub(super) error: Option<Error>,
    /// True while the position or the log is being replaced, so that indexes must not advance.
    pub(super) is_stopped: bool,
    /// True from a seal until the whole log is applied, because an election may be waiting for that.
    pub(super) is_catching_up: bool,
}

impl Progress {
    pub(super) fn position(&self) -> Applied {
        self.applied.unwrap_or_default()
    }

    pub(super) fn can_apply(&self) -> bool {
        self.error.is_none() && self.applied.is_some_and(|applied| applied.index < self.committed)
    }

    /// Returns true if applying the batch `index` must not rest.
    pub(super) fn is_urgent(&self, index: u64) -> bool {
        self.is_stopped || self.is_catching_up || self.committed > index + MAX_WAITING_BATCHES
    }

    pub(super) fn check_fence(&self, fence: Fence, log: &StoredLog) -> Result<()> {
        let promise = Promise::of(log);
        promise.check_not_later(fence)?;
        if self.fence == Some(fence) && promise.epoch == fence.epoch {
            return Ok(());
        }
        probes::rare("member: a command arrives after a restart or a new seal");
        Err(Error::new(ErrorKind::SiteUnavailable, "the member has restarted or was sealed again"))
    }

    pub(super) fn begin_session(&mut self, fence: Fence) {
        (self.fence, self.error, self.is_stopped) = (Some(fence), None, false);
        self.is_catching_up = true;
    }

    pub(super) fn commit(&mut self, index: u64) -> bool {
        let was_idle = !self.can_apply();
        self.committed = self.committed.max(index);
        was_idle && self.can_apply()
    }

    pub(super) fn request(&mut self, index: u64) -> bool {
        self.commit(index);
        (self.requested, self.error) = (self.committed, None);
        self.can_apply()
    }

    pub(super) fn release(&mut self, index: u64) -> bool {
        self.released = self.released.max(index.min(self.position().checkpoint));
        self.released > 0
    }

    pub(super) fn stop(&mut self) {
        *self = Progress { fence: self.fence, applied: self.applied, is_stopped: true, ..Progress::default() };
    }
}
