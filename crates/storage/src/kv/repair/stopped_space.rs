//! What the caller of a repair can read and discard in a damaged space.
//!
//! Invariant: the journal restores no key that was discarded. Test: `emptied_tree_spares_the_rest_of_the_store`.

use super::engine::Engine;
use crate::kv::error::lsm_error;
use crate::kv::keys::ANCHOR_KEY;
use crate::kv::salvage::{ALL_FRAGMENTS, Fragments, fragment_of};
use crate::kv::space::{keyspace_name, size_prefix};
use crate::kv::value::stamped;
use atoll_model::{Error, Result};
use fjall::{AbstractTree as _, Keyspace, Slice};
use std::collections::BTreeSet;

/// The key space of a site in a stopped store. All changes are durable on return.
pub struct StoppedSpace<'a> {
    engine: &'a Engine,
    name: &'a str,
    keyspace: Keyspace,
}

impl<'a> StoppedSpace<'a> {
    pub(super) fn open(engine: &'a Engine, name: &'a str) -> Result<StoppedSpace<'a>> {
        Ok(StoppedSpace { engine, name, keyspace: engine.tree(&keyspace_name(name))? })
    }

    /// Returns the space's name.
    pub fn name(&self) -> &str {
        self.name
    }

    /// Returns the keys from `first` on, in order.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn keys_from(&self, first: &[u8]) -> Result<Vec<Slice>> {
        let keys = self.keyspace.range(first..).map(|entry| entry.key());
        keys.collect::<fjall::Result<_>>().map_err(|error| self.error("reading", &error))
    }

    /// Returns the fragments that have keys.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn fragments(&self) -> Result<BTreeSet<u32>> {
        let mut fragments = BTreeSet::new();
        let mut last = fragment_of(ANCHOR_KEY);
        while let Some(next) = last.checked_add(1)
            && let Some(entry) = self.keyspace.range(next.to_be_bytes()..).next()
        {
            last = fragment_of(&entry.key().map_err(|error| self.error("reading", &error))?);
            fragments.insert(last);
        }
        Ok(fragments)
    }

    /// Deletes keys atomically.
    ///
    /// # Errors
    /// `DiskFull`, `Io`.
    pub fn delete(&self, keys: &BTreeSet<Vec<u8>>) -> Result<()> {
        // The anchor gives the tree a sequence number above all in the journal. Recovery replays it from there.
        let ingest = || -> fjall::Result<()> {
            let mut ingestion = self.keyspace.start_ingestion()?;
            ingestion.write(ANCHOR_KEY, stamped(0, &[], &mut Vec::new()))?;
            keys.iter().try_for_each(|key| ingestion.write_tombstone(key.as_slice()))?;
            ingestion.finish()
        };
        ingest().map_err(|error| self.error("writing", &error))
    }

    /// Deletes all keys. The engine deletes their files when the store opens.
    ///
    /// # Errors
    /// `DiskFull`, `Io`.
    pub fn clear(&self) -> Result<()> {
        self.keyspace.tree.clear().map_err(|error| self.error("writing", &fjall::Error::from(error)))?;
        self.delete(&BTreeSet::new())?;
        self.reset_sizes_of_empty(&[ALL_FRAGMENTS])
    }

    /// Forgets the prepared transactions of the whole store. The commit of one would write only the keys that it has
    /// changed, and leave a row without its other index entries in a fragment that has lost them.
    ///
    /// # Errors
    /// `DiskFull`, `Io`.
    pub fn discard_prepared(&self) -> Result<()> {
        self.engine.remove(&self.engine.records, &[], |_| true)
    }

    /// Resets the recorded sizes of those among some fragments that have no keys. They may be filled again without
    /// a purge.
    pub(super) fn reset_sizes_of_empty(&self, fragments: &[Fragments]) -> Result<()> {
        let prefix = size_prefix(self.name);
        self.engine.remove(&self.engine.metadata, &prefix, |record| {
            let fragment = fragment_of(&record[prefix.len()..]);
            fragments.iter().any(|range| range.contains(&fragment))
                && self.keyspace.prefix(fragment.to_be_bytes()).next().is_none()
        })
    }

    fn error(&self, operation: &str, error: &fjall::Error) -> Error {
        lsm_error(operation, self.keyspace.path(), error)
    }
}
