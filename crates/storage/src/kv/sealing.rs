//! Seals the full memtables that the LSM engine's workers have not sealed yet.
//!
//! Each write to a full memtable adds a request to the workers' bounded queue. The worker that serves one then waits for
//! room in that same queue, so these requests must not fill it.
//!
//! Invariant: a memtable stays full for only a few batches. Test: `full_memtable_is_sealed_while_workers_are_busy`.

use super::tree_options::memtable_bytes;
use atoll_model::probes;
use fjall::{AbstractTree as _, Database, Keyspace};

/// The number of batches after which the journal calls [`seal_full`].
pub(super) const BATCHES_PER_SEALING: u64 = 16;

/// Seals the memtables that exceed their sizes. `site_bytes` is the size for the trees of sites.
pub(super) fn seal_full(db: &Database, site_bytes: u64) -> fjall::Result<()> {
    let is_full = |tree: &&Keyspace| tree.tree.active_memtable().size() > memtable_bytes(tree.name(), site_bytes);
    let trees = db.supervisor.keyspaces.read().map_err(|_| fjall::Error::Poisoned)?;
    let full: Vec<Keyspace> = trees.values().filter(is_full).cloned().collect();
    // Sealing takes this lock again.
    drop(trees);
    for tree in full {
        probes::rare("store: the committer seals a memtable");
        tree.rotate_memtable()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[test]
    fn full_memtable_is_sealed_while_workers_are_busy() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let options = StoreOptions { workers: 1, memtable_bytes: 10_000, disk_reserve: 0, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        let slow = store.space("slow")?;
        let busy = store.space("busy")?;
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let write = |space, payload: &[u8]| {
            let txn = store.begin(TxnOptions::default());
            txn.put(space, b"key", payload)?;
            runtime.block_on(txn.commit())
        };
        write(&slow, b"small")?;
        let _flush_lock = slow.keyspace.tree.get_flush_lock();
        slow.keyspace.rotate_memtable()?;

        write(&busy, &[7; 20_000])?;
        for _ in 0..BATCHES_PER_SEALING {
            write(&busy, b"small")?;
        }
        assert_eq!(busy.keyspace.sealed_memtable_count(), 1);
        Ok(())
    }
}
