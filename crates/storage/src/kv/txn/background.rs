//! Marks the transactions of background work and of index builds.
//!
//! Invariant: these marks do not change what a commit stores. Test: `periodic_writes_are_stored_but_not_counted`.

use super::Txn;
use crate::kv::Priority;
use crate::kv::space::Space;
use atoll_model::Result;

/// The number of a tree's entries that take as long to compact as one new key takes to pass through the memtable.
/// An ingestion causes only a part of a compaction, which this includes.
const TREE_ENTRIES_PER_KEY: usize = 32;

/// The greatest factor by which an index build raises `bulk_keys`.
const MAX_BULK_KEYS_FACTOR: usize = 8;

impl Txn {
    /// Keeps the entries of a fragment's new index out of the bulk-load buffer if they are few for the tree's size.
    ///
    /// An ingestion adds files to level 0, and a few of those make the engine rewrite level 1. The groups of a sharded
    /// table would each add their own, and soon wait for that compaction. Index entries need no undo records, so the
    /// memtable is cheaper for them than for rows. The transaction's export passes the choice on to the other replicas.
    pub fn begin_index_build(&self, space: &Space, fragment: u32) {
        let limit = MAX_BULK_KEYS_FACTOR.saturating_mul(self.shared.options.bulk_keys);
        let keys = (space.keyspace.approximate_len() / TREE_ENTRIES_PER_KEY).min(limit);
        let is_small = self.shared.sizes.get(space.index, fragment).rows < keys as u64;
        self.state.lock().writes.min_bulk_keys = if is_small { keys } else { 0 };
    }

    /// Sets the priority with which the commit of a bulk load writes its files.
    pub fn set_load_priority(&self, priority: Priority) {
        self.state.lock().writes.load_priority = priority;
    }

    /// Like [`Txn::build`], for a transaction that no commit or read waits for yet. A large one gives way to short work.
    ///
    /// # Errors
    /// As [`Txn::build`].
    pub async fn build_ahead(&self) -> Result<()> {
        if !self.needs_build() {
            return self.build().await;
        }
        let earlier = std::mem::replace(&mut self.state.lock().writes.load_priority, Priority::low());
        let result = self.build().await;
        self.set_load_priority(earlier);
        result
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

    #[tokio::test]
    async fn index_of_a_small_fragment_in_a_large_tree_is_not_bulk_loaded() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store =
            Store::open(dir.path(), StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let key = |fragment: u32, number: u32| [fragment.to_be_bytes(), number.to_be_bytes()].concat();
        let load = store.begin(TxnOptions::default());
        for (fragment, rows) in [(1, 50), (2, 5000)] {
            (0..rows).try_for_each(|row| load.put(&space, &key(fragment, row), b"row"))?;
            load.record_size_change(&space, fragment, rows.into(), 0);
        }
        load.commit().await?;
        for (fragment, entries, is_loaded) in [(1, 50, false), (1, 100, true), (2, 50, true)] {
            let txn = store.begin(TxnOptions::default());
            txn.begin_index_build(&space, fragment);
            for entry in 0..entries {
                txn.writer(&space)?.append(&key(fragment, (1 << 16) + entry), b"")?;
            }
            assert_eq!(txn.state.lock().writes.has_bulk_load(), is_loaded, "{entries} in fragment {fragment}");
            let (piece, _) = txn.export(&space, false).split_piece(usize::MAX)?;
            let follower = store.begin(TxnOptions::default());
            follower.import(&space, &piece)?;
            assert_eq!(follower.state.lock().writes.has_bulk_load(), is_loaded, "import of {entries} in {fragment}");
        }
        Ok(())
    }
}
