//! The operations with which a replica group repeats a transaction in other stores.
//!
//! Invariants:
//! - No conflict can make the commit of a staged transaction fail. Test: `staged_transaction_protects_its_reads`.
//! - An import spills like the transaction that it repeats. Test: `memory_of_a_large_change_is_bounded`.

use super::Txn;
use crate::kv::export::{CopiedRange, Export};
use crate::kv::locks::LockMode;
use crate::kv::piece::{self, Item};
use crate::kv::prepared::Staged;
use crate::kv::request::Task;
use crate::kv::sorted::NewEntry;
use crate::kv::space::Space;
use crate::kv::undo;
use crate::kv::versioning::ImportedWrite;
use crate::kv::writes::{KeyState, WriteSet};
use atoll_model::{CommitTime, Error, Result};
use fjall::Slice;
use std::sync::Arc;

/// The number of imported inserts that are written together.
const MAX_GATHERED_INSERTS: usize = 1024;

impl Txn {
    /// [Protects](Txn::protect_commit) the commit. Also validates a serializable transaction, and protects its reads
    /// until it ends. Unlike [`Txn::prepare`], this writes nothing. Later reads and writes are not validated.
    ///
    /// # Errors
    /// As [`Txn::commit`].
    pub async fn stage(&self) -> Result<()> {
        self.protect_commit();
        let staged = {
            let state = self.state.lock();
            let Some(reads) = &state.reads else { return Ok(()) };
            let reads = reads.lock().clone();
            Arc::new(Staged {
                snapshot: state.validate_past_reads(&self.shared)?,
                reads,
                writes: state.writes.frozen(),
            })
        };
        self.shared.execute_standalone(Task::Stage(staged.clone()), self.options.epoch).await?;
        let mut state = self.state.lock();
        if state.finished {
            return Err(Error::transaction_ended());
        }
        (state.staged, state.reads) = (Some(staged), None);
        Ok(())
    }

    /// Exports the writes to a space, with their size changes, and optionally all locks.
    pub fn export(&self, space: &Space, with_locks: bool) -> Export {
        Export::of_transaction(&self.state.lock().writes, space, with_locks.then_some(&*self.locks))
    }

    /// Repeats the writes and size changes of an exported piece, without reading or locking anything. The caller must
    /// exclude concurrent writers of its keys.
    ///
    /// # Errors
    /// `DataCorrupted`, `OutOfMemory` if the node is short of memory, or `DiskFull` or `Io` if the writes cannot spill.
    /// The transaction must then be rolled back.
    pub fn import(&self, space: &Arc<Space>, piece: &[u8]) -> Result<()> {
        self.import_at(space, piece, None)
    }

    /// Like [`Txn::import`], for one of several small commits that have different times. If there is a `time`, the piece
    /// must be the whole commit, and it stays in memory.
    ///
    /// # Errors
    /// As [`Txn::import`].
    pub fn import_at(&self, space: &Arc<Space>, piece: &[u8], time: Option<CommitTime>) -> Result<()> {
        let mut state = self.state.lock();
        if state.finished || state.is_sealed {
            return Err(Error::transaction_ended());
        }
        // Only large changes that cannot spill must wait until the node has the memory.
        let is_essential =
            state.uses_reserve || state.writes.unsealed_bytes() <= state.writes.share(&self.shared.write_limits);
        let writes = &mut state.writes;
        writes.is_essential = is_essential;
        if let Some(time) = time {
            list_writes(writes, space, piece, time)?;
        }
        let limits = &self.shared.write_limits;
        // The consecutive inserts that have not been written yet.
        let mut inserts: Vec<NewEntry<'_>> = Vec::new();
        piece::read(piece, |item| {
            if inserts.len() == MAX_GATHERED_INSERTS || !matches!(item, Item::Insert(..)) {
                writes.insert_all(limits, space, &inserts)?;
                inserts.clear();
            }
            let (key, payload) = match item {
                // A bulk load can have only one time.
                Item::Insert(key, payload) if time.is_none() => {
                    inserts.push((key, payload));
                    return Ok(());
                }
                Item::Put(key, payload) | Item::Insert(key, payload) => (key, Some(payload)),
                Item::Delete(key) => (key, None),
                Item::Size(fragment, delta) => {
                    writes.record_size_change(space, fragment, delta.rows, delta.bytes);
                    return Ok(());
                }
                Item::Horizon(fragment, time) => {
                    writes.versioning.replace(space, fragment, time);
                    return Ok(());
                }
                Item::MinBulkKeys(keys) => {
                    writes.min_bulk_keys = keys as usize;
                    return Ok(());
                }
                Item::Lock(..) | Item::RunLock(..) | Item::RangeEnd(..) => return Ok(()),
            };
            writes.set(limits, space, key, payload, KeyState::Unknown)
        })?;
        writes.insert_all(limits, space, &inserts)
    }

    /// Caches the stored values that the imported small commits replace. The committer needs them for the undo log, and
    /// would read them from the disk one at a time. A member that lags imports many commits at once, and so catches up.
    pub fn preload_imports(&self) {
        let keys: Vec<(Arc<Space>, Slice)> = {
            let state = self.state.lock();
            let replacing = state.writes.versioning.imported.iter().filter(|write| write.previous.is_none());
            replacing.map(|write| (write.space.clone(), write.key.clone())).collect()
        };
        let newest = self.shared.published.load_full();
        // The committer meets any error again.
        undo::preload_in_parallel(&keys, |(space, key)| drop(newest.read(space, key)));
    }

    /// Takes the locks of an exported piece without waiting. No transaction that holds a conflicting lock may be able
    /// to commit.
    ///
    /// # Errors
    /// `DataCorrupted`.
    pub fn import_locks(&self, piece: &[u8]) -> Result<()> {
        // The guard delays a concurrent rollback, which would otherwise miss some locks.
        let state = self.state.lock();
        if state.finished {
            return Err(Error::transaction_ended());
        }
        piece::read(piece, |item| {
            match item {
                Item::Lock(space, key, mode) => self.locks.restore(space, key, mode),
                Item::RunLock(space, key) => self.locks.restore(space, key, LockMode::Exclusive),
                Item::RangeEnd(space, key, mode) => self.locks.restore_range(space, key, mode),
                Item::Put(..) | Item::Insert(..) | Item::Delete(_) | Item::Size(..) | Item::Horizon(..) => {}
                Item::MinBulkKeys(_) => {}
            }
            Ok(())
        })
    }

    /// Exports ranges of a transaction's snapshot, for a store in which they are empty. The copy of a fragment has no
    /// undo records, so it cannot be read before the fragment's last change.
    pub fn export_ranges(&self, space: &Arc<Space>, ranges: Vec<CopiedRange>) -> Export {
        Export::of_ranges(self.view(space), ranges, |fragment| self.last_change(space, fragment))
    }
}

/// Lists the writes of a piece for the undo log. Call it before importing the piece, which can write a key twice.
fn list_writes(writes: &mut WriteSet, space: &Arc<Space>, piece: &[u8], time: CommitTime) -> Result<()> {
    piece::read(piece, |item| {
        let (key, previous) = match item {
            Item::Put(key, _) | Item::Delete(key) => (key, writes.get(space, key)?),
            Item::Insert(key, _) => (key, Some(None)),
            _ => return Ok(()),
        };
        writes.versioning.imported.push(ImportedWrite { space: space.clone(), key: Slice::new(key), time, previous });
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn load_is_ingested_whole_although_it_ends_with_a_change() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store =
            Store::open(dir.path(), StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let txn = store.begin(TxnOptions::default());
        for key in 1..=30_u8 {
            txn.put_new(&space, &[key], b"new")?;
        }
        txn.put(&space, &[1], b"changed")?;
        txn.delete(&space, &[2])?;
        assert_eq!(txn.state.lock().writes.parts()[0].map.len(), 2);
        txn.commit().await?;
        let reader = store.begin(TxnOptions::default());
        for (key, expected) in [(1, Some("changed")), (2, None), (3, Some("new")), (30, Some("new"))] {
            let stored = reader.get(&space, &[key])?;
            assert_eq!(stored.as_ref().map(|stored| stored.payload()), expected.map(str::as_bytes), "{key}");
        }
        Ok(())
    }
}
