//! Marks the transactions of background work.
//!
//! Invariant: these marks do not change what a commit stores. Test: `periodic_writes_are_stored_but_not_counted`.

use super::Txn;
use crate::kv::Priority;

impl Txn {
    /// Sets the priority with which the commit of a bulk load writes its files.
    pub fn set_load_priority(&self, priority: Priority) {
        self.state.lock().writes.load_priority = priority;
    }

    /// Excludes the commit from [`Store::write_count`](crate::Store::write_count), because only a timer has caused it.
    pub fn mark_periodic(&self) {
        self.state.lock().writes.is_periodic = true;
    }
}

#[cfg(test)]
mod tests {
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn periodic_writes_are_stored_but_not_counted() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        for is_periodic in [true, false] {
            let txn = store.begin(TxnOptions::default());
            let before = store.write_count();
            txn.put(&space, b"key", b"value")?;
            if is_periodic {
                txn.mark_periodic();
            }
            txn.commit().await?;
            assert_eq!(store.write_count() == before, is_periodic);
            assert!(store.begin(TxnOptions::default()).get(&space, b"key")?.is_some());
        }
        Ok(())
    }
}
