//! The restore count of a store: the number of times that its replica group members were marked stale because the store
//! was restored from a backup. Replica groups use it to detect stale members.
//!
//! Invariant: the count only grows, so a member that recorded an earlier count stays stale until it is rebuilt.

use super::EmbeddedEngine;
use atoll_model::{Error, ErrorKind, Result};
use atoll_storage::{Txn, TxnOptions};

/// The key of the restore count in the node metadata.
const RESTORE_COUNT_KEY: &[u8] = b"restore_count";

impl EmbeddedEngine {
    /// Durably marks every replica group member in this store as stale.
    ///
    /// A stale member keeps its rows, but does not count toward a quorum until it is rebuilt. Call this before other
    /// nodes can reach the store. Repeating the call is harmless.
    ///
    /// # Errors
    /// Any error from reading or writing the store.
    pub async fn mark_group_members_stale(&self) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        let count = self.restore_count(&txn)?.unwrap_or(0) + 1;
        txn.put(&self.meta, RESTORE_COUNT_KEY, &count.to_le_bytes())?;
        txn.use_reserve();
        txn.commit().await.map(drop)
    }

    /// Returns the restore count, or `None` if the store's members were never marked stale.
    pub(super) fn restore_count(&self, txn: &Txn) -> Result<Option<i64>> {
        let Some(stored) = txn.get(&self.meta, RESTORE_COUNT_KEY)? else { return Ok(None) };
        let bytes = <[u8; 8]>::try_from(stored.payload())
            .map_err(|_| Error::new(ErrorKind::DataCorrupted, "stored restore count is corrupted"))?;
        Ok(Some(i64::from_le_bytes(bytes)))
    }
}
