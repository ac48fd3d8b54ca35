//! What a member stores as the metadata of its log: the promised epoch (8 bytes, little-endian), followed by the
//! driver's metadata.
//!
//! Invariant: the epoch of a log never decreases. Checked in `check_not_later`.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::group::Fence;
use atoll_storage::log::StoredLog;
use std::sync::Arc;

#[derive(Clone, Copy, Default)]
pub(super) struct Promise<'a> {
    pub(super) epoch: u64,
    pub(super) metadata: &'a [u8],
}

impl<'a> Promise<'a> {
    /// Returns the promise in a log, or the default if the log is new.
    pub(super) fn of(log: &'a StoredLog) -> Promise<'a> {
        let Some((epoch, metadata)) = log.metadata.split_first_chunk::<8>() else { return Promise::default() };
        Promise { epoch: u64::from_le_bytes(*epoch), metadata }
    }

    pub(super) fn encode(self) -> Arc<[u8]> {
        [&self.epoch.to_le_bytes()[..], self.metadata].concat().into()
    }

    pub(super) fn check_not_later(self, fence: Fence) -> Result<()> {
        if self.epoch > fence.epoch {
            return Err(Error::new(ErrorKind::CoordinatorChanged, "a driver with a later epoch has sealed the member"));
        }
        Ok(())
    }
}
