//! The restore count of a store: the number of times that its replica group members were marked stale because the store
//! was restored from a backup. Replica groups use it to detect stale members.
//!
//! Invariant: the count only grows, so a member that recorded an earlier count stays stale until it is rebuilt.

use super::EmbeddedEngine;
use super::storage::RESTORE_COUNT_KEY;
use atoll_model::Result;
use atoll_storage::TxnOptions;

impl EmbeddedEngine {
    /// Durably marks every replica group member in this store as stale.
    ///
    /// A stale member keeps its rows, but does not count toward a quorum until it is rebuilt. Call this before other
    /// nodes can reach the store. Repeating the call is harmless.
    ///
    /// # Errors
    /// Any error from reading or writing the store.
    pub async fn mark_group_members_stale(&self) -> Result<()> {
        let txn = self.storage.store.begin(TxnOptions::default());
        let count = self.storage.restore_count(&txn)?.unwrap_or(0) + 1;
        txn.put(&self.storage.meta, RESTORE_COUNT_KEY, &count.to_le_bytes())?;
        txn.use_reserve();
        txn.commit().await.map(drop)
    }
}
