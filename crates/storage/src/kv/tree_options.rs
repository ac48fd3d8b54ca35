//! The options of the LSM engine's trees.
//!
//! While a compaction builds an unpartitioned index, its keys keep their input blocks in memory. In a compressed level
//! (the third and deeper), that can be many times the size of the file.
//!
//! fjall stores a tree's options at its creation, and has no call to change them. It keeps them in a tree of its own,
//! which this module updates before fjall opens it. Each file records its kind of index, so old files stay readable.
//!
//! Invariant: compactions into compressed levels write partitioned indexes, whichever release created the tree.
//! Test: `existing_trees_get_partitioned_indexes`.

use fjall::KeyspaceCreateOptions;
use fjall::config::{BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use lsm_tree::{AbstractTree as _, Guard as _, SeqNo, SequenceNumberCounter};
use std::path::Path;

/// Whether each level has partitioned indexes. The last entry also applies to deeper levels.
const PARTITIONED_LEVELS: [bool; 3] = [false, false, true];

/// The size of Bloom filters, which gives 1 % false positives. The engine's default for level 0 is twice as large, and
/// takes twice as long to build.
pub(super) const FILTER_BITS_PER_KEY: f32 = 10.0;

/// Returns the options of a new tree.
pub(super) fn for_new_tree(memtable_bytes: u64) -> KeyspaceCreateOptions {
    let filter = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_KEY));
    KeyspaceCreateOptions::default()
        .max_memtable_size(memtable_bytes)
        .filter_policy(FilterPolicy::all(filter))
        .index_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED_LEVELS))
}

/// Returns the options of a new undo log. It is read only by ranges, which use no Bloom filter.
pub(super) fn for_new_undo_tree(memtable_bytes: u64) -> KeyspaceCreateOptions {
    for_new_tree(memtable_bytes).filter_policy(FilterPolicy::disabled())
}

/// Gives all trees in the engine's directory the partitioning of new ones, in one atomic write. The engine must be
/// closed, and the caller must hold the lock on the data directory.
pub(super) fn update_stored(lsm: &Path) -> lsm_tree::Result<()> {
    let path = lsm.join("keyspaces/0");
    // Without this file, opening the tree would create an empty one.
    if !path.join("current").try_exists()? {
        return Ok(());
    }
    let seqno = SequenceNumberCounter::default();
    let options = lsm_tree::Config::new(path, seqno.clone(), SequenceNumberCounter::default()).open()?;
    // A key is `c`, the tree's ID and the option's name. A policy is its length, followed by its entries.
    let mut policy = vec![PARTITIONED_LEVELS.len() as u8];
    policy.extend(PARTITIONED_LEVELS.map(u8::from));
    let mut outdated = Vec::new();
    for entry in options.prefix("c", SeqNo::MAX, None) {
        let (key, value) = entry.into_inner()?;
        if key.ends_with(b"index_block_partitioning_policy") && value[..] != policy[..] {
            outdated.push(key);
        }
    }
    if outdated.is_empty() {
        return Ok(());
    }
    seqno.set(options.get_highest_seqno().map_or(0, |highest| highest + 1));
    let mut ingestion = options.ingestion()?;
    for key in outdated {
        ingestion.write(key, policy.as_slice())?;
    }
    ingestion.finish()
}

#[cfg(test)]
mod tests {
    use super::PARTITIONED_LEVELS;
    use crate::kv::{Store, StoreOptions};
    use fjall::{Database, KeyspaceCreateOptions};

    #[test]
    fn existing_trees_get_partitioned_indexes() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        // Each round adds a tree with the engine's defaults, which also compacts the stored options.
        for round in 0..4 {
            drop(Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?);
            let db = Database::builder(dir.path().join("lsm")).open()?;
            let open = |number: u32| db.keyspace(&format!("old{number}"), KeyspaceCreateOptions::default);
            for earlier in 0..round {
                let tree = open(earlier)?;
                assert_eq!(tree.config.index_block_partitioning_policy[..], PARTITIONED_LEVELS);
                assert!(tree.contains_key("key")?);
            }
            open(round)?.insert("key", "value")?;
            db.persist(fjall::PersistMode::SyncAll)?;
        }
        Ok(())
    }
}
