//! Opens the LSM engine of a store that is under repair.

use crate::error::damage_error;
use crate::kv::bulk;
use crate::kv::error::{lsm_error, panic_text};
use crate::kv::space::{METADATA_TREE, RECORDS_TREE, UNDO_TREE};
use crate::kv::tracking;
use atoll_model::{Result, catch_library_panic};
use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use std::path::Path;

/// The engine, with the store's own trees.
pub(super) struct Engine {
    pub(super) metadata: Keyspace,
    pub(super) records: Keyspace,
    undo: Keyspace,
    db: Database,
}

impl Engine {
    /// Opens the engine with the keys that the next start would find. It has no workers, so no flush or compaction
    /// changes a tree, or meets further damage.
    pub(super) fn recover(lsm: &Path) -> Result<Engine> {
        let failed = |error: fjall::Error| lsm_error("recovering", lsm, &error);
        let engine = Engine::open(lsm, 0)?;
        // Column segments must not outlive their rows. This concerns all trees, and comes first, because any new batch
        // hides that a tree is ahead of the journal.
        engine.remove(&engine.metadata, tracking::RECORD_PREFIX, |_| true)?;
        if !bulk::is_interrupted(&engine.metadata, &engine.records).map_err(failed)? {
            return Ok(engine);
        }
        drop(engine);
        // The previous values of a large commit may not fit in memory, so they need a worker that flushes them.
        let engine = Engine::open(lsm, 1)?;
        bulk::recover(&engine.db, &engine.metadata, &engine.records, &engine.undo).map_err(failed)?;
        drop(engine);
        Engine::open(lsm, 0)
    }

    fn open(lsm: &Path, workers: usize) -> Result<Engine> {
        let open = || -> fjall::Result<Engine> {
            let builder = Database::builder(lsm).worker_threads_unchecked(workers);
            // A stall would never end without a worker, or once further damage has stopped it.
            let db = builder.disable_write_stalls(true).open()?;
            let metadata = db.keyspace(METADATA_TREE, KeyspaceCreateOptions::default)?;
            let records = db.keyspace(RECORDS_TREE, KeyspaceCreateOptions::default)?;
            let undo = db.keyspace(UNDO_TREE, KeyspaceCreateOptions::default)?;
            Ok(Engine { metadata, records, undo, db })
        };
        // A damaged file can trigger assertions in the engine's recovery code.
        let opened = catch_library_panic(open)
            .map_err(|payload| damage_error(lsm, format_args!("does not open: {}", panic_text(payload.as_ref()))))?;
        opened.map_err(|error| lsm_error("opening", lsm, &error))
    }

    pub(super) fn tree(&self, name: &str) -> Result<Keyspace> {
        let tree = self.db.keyspace(name, KeyspaceCreateOptions::default);
        tree.map_err(|error| lsm_error("opening", self.metadata.path(), &error))
    }

    /// Durably removes the chosen keys with a prefix from one of the store's own trees.
    pub(super) fn remove(&self, tree: &Keyspace, prefix: &[u8], is_chosen: impl Fn(&[u8]) -> bool) -> Result<()> {
        let remove = || -> fjall::Result<()> {
            let mut batch = bulk::synced_batch(&self.db);
            for entry in tree.prefix(prefix) {
                let key = entry.key()?;
                if is_chosen(&key) {
                    batch.remove(tree, key);
                }
            }
            batch.commit()
        };
        remove().map_err(|error| lsm_error("writing", tree.path(), &error))
    }
}
