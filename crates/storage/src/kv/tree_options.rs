//! The options of the LSM engine's trees.
//!
//! Every level but level 0 is compressed, and has partitioned indexes and filters. Files move to deeper levels
//! unchanged whenever they overlap none there, so the options of level 1 apply to much of a tree. An unpartitioned
//! index would stay in memory, and the unpartitioned filters of a large tree would not fit in the cache. While a
//! compaction builds an unpartitioned index, its keys also keep their input blocks in memory.
//!
//! fjall stores a tree's options at its creation, and has no call to change them. It keeps them in a tree of its own,
//! which this module updates before fjall opens it. Each file records its own options, so old files stay readable.
//!
//! Invariants:
//! - Compactions write such files, whichever release created the tree.
//!   Test: `existing_trees_get_the_options_of_new_ones`.
//! - Memtables have the size that the store was opened with. Test: `existing_trees_get_a_new_memtable_size`.

use super::space::{METADATA_TREE, UNDO_TREE};
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{CompressionType, KeyspaceCreateOptions};
use lsm_tree::coding::Encode as _;
use lsm_tree::{AbstractTree as _, Cache, Guard as _, SeqNo, SequenceNumberCounter};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Whether each level has partitioned indexes and filters. The last entry also applies to deeper levels.
const PARTITIONED_LEVELS: [bool; 2] = [false, true];

/// The compression of each level's data, likewise.
const LEVEL_COMPRESSION: [CompressionType; 2] = [CompressionType::None, CompressionType::Lz4];

/// The size of Bloom filters, which gives 1 % false positives. The engine's default for level 0 is twice as large, and
/// takes twice as long to build.
pub(super) const FILTER_BITS_PER_KEY: f32 = 10.0;

/// The number of updates of the stored options after which they are compacted.
const MAX_RUNS_OF_OPTIONS: usize = 8;

/// Returns the size above which a tree's memtable is full. `site_bytes` is the size for the trees of sites.
pub(super) fn memtable_bytes(tree: &str, site_bytes: u64) -> u64 {
    match tree {
        METADATA_TREE => 1 << 20,
        UNDO_TREE => site_bytes / 2,
        _ => site_bytes,
    }
}

/// Returns the options of a new tree.
pub(super) fn for_new_tree(tree: &str, site_bytes: u64) -> KeyspaceCreateOptions {
    let filter = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_KEY));
    // The undo log is read only by ranges, which use no Bloom filter.
    let filters = if tree == UNDO_TREE { FilterPolicy::disabled() } else { FilterPolicy::all(filter) };
    KeyspaceCreateOptions::default()
        .max_memtable_size(memtable_bytes(tree, site_bytes))
        .filter_policy(filters)
        .index_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED_LEVELS))
        .filter_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED_LEVELS))
        .data_block_compression_policy(CompressionPolicy::new(LEVEL_COMPRESSION))
}

/// Gives all trees in the engine's directory the partitioning, compression and memtable size of new ones, in one atomic
/// write. The engine must be closed, and the caller must hold the lock on the data directory.
pub(super) fn update_stored(lsm: &Path, site_bytes: u64) -> lsm_tree::Result<()> {
    let path = lsm.join("keyspaces/0");
    // Without this file, opening the tree would create an empty one.
    if !path.join("current").try_exists()? {
        return Ok(());
    }
    let seqno = SequenceNumberCounter::default();
    // The engine warns of a cache with less than 1 MB for each of its up to 256 shards. This tree fills little of it.
    let cache = Arc::new(Cache::with_capacity_bytes(256 << 20));
    let options =
        lsm_tree::Config::new(path, seqno.clone(), SequenceNumberCounter::default()).use_cache(cache).open()?;
    // A key is `c`, the tree's ID and the option's name. A policy is its length, followed by its entries.
    let mut partitioning = vec![PARTITIONED_LEVELS.len() as u8];
    partitioning.extend(PARTITIONED_LEVELS.map(u8::from));
    let mut compression = vec![LEVEL_COMPRESSION.len() as u8];
    compression.extend(LEVEL_COMPRESSION.iter().flat_map(CompressionType::encode_into_vec));
    let mut outdated = BTreeMap::new();
    // The key of a tree's name is `n` and its ID.
    for entry in options.prefix("n", SeqNo::MAX, None) {
        let (name_key, name) = entry.into_inner()?;
        let memtable_bytes = memtable_bytes(&String::from_utf8_lossy(&name), site_bytes).to_le_bytes();
        for (option, value) in [
            ("index_block_partitioning_policy", partitioning.as_slice()),
            ("filter_block_partitioning_policy", partitioning.as_slice()),
            ("data_block_compression_policy", compression.as_slice()),
            ("max_memtable_size", memtable_bytes.as_slice()),
        ] {
            let key = [b"c", &name_key[1..], option.as_bytes()].concat();
            if options.get(&key, SeqNo::MAX)?.is_some_and(|stored| stored[..] != *value) {
                outdated.insert(key, value.to_vec());
            }
        }
    }
    if outdated.is_empty() {
        return Ok(());
    }
    seqno.set(options.get_highest_seqno().map_or(0, |highest| highest + 1));
    let mut ingestion = options.ingestion()?;
    for (key, value) in outdated {
        ingestion.write(key, value)?;
    }
    ingestion.finish()?;
    // fjall compacts this tree only when it adds or removes another, and a level can hold only 255 runs.
    if options.l0_run_count() > MAX_RUNS_OF_OPTIONS {
        options.major_compact(u64::MAX, 0)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{LEVEL_COMPRESSION, PARTITIONED_LEVELS, update_stored};
    use crate::kv::space::keyspace_name;
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use fjall::{AbstractTree as _, Database, KeyspaceCreateOptions};
    use std::time::{Duration, Instant};

    #[test]
    fn existing_trees_get_the_options_of_new_ones() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        // Each round adds a tree with the engine's defaults, which also compacts the stored options.
        for round in 0..4 {
            drop(Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?);
            let db = Database::builder(dir.path().join("lsm")).open()?;
            let open = |number: u32| db.keyspace(&format!("old{number}"), KeyspaceCreateOptions::default);
            for earlier in 0..round {
                let tree = open(earlier)?;
                assert_eq!(tree.config.index_block_partitioning_policy[..], PARTITIONED_LEVELS);
                assert_eq!(tree.config.filter_block_partitioning_policy[..], PARTITIONED_LEVELS);
                assert_eq!(tree.config.data_block_compression_policy[..], LEVEL_COMPRESSION);
                assert!(tree.contains_key("key")?);
            }
            open(round)?.insert("key", "value")?;
            db.persist(fjall::PersistMode::SyncAll)?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn existing_trees_get_a_new_memtable_size() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let options = || StoreOptions { disk_reserve: 0, ..StoreOptions::default() };
        Store::open(dir.path(), options())?.space("main")?;
        let store = Store::open(dir.path(), StoreOptions { memtable_bytes: 10_000, ..options() })?;
        let space = store.space("main")?;
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, b"key", &[7; 20_000])?;
        txn.commit().await?;
        let deadline = Instant::now() + Duration::from_secs(60);
        while space.keyspace.tree.active_memtable().size() > 0 {
            assert!(Instant::now() < deadline, "the full memtable should be sealed");
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    #[test]
    fn store_opens_after_many_changes_of_the_memtable_size() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let options = || StoreOptions { disk_reserve: 0, ..StoreOptions::default() };
        Store::open(dir.path(), options())?.space("main")?;
        for change in 0..300 {
            update_stored(&dir.path().join("lsm"), (1 << 20) + change)?;
        }
        Store::open(dir.path(), options())?.space("new")?;
        let db = Database::builder(dir.path().join("lsm")).open()?;
        assert!(["main", "new"].iter().all(|site| db.keyspace_exists(&keyspace_name(site))));
        Ok(())
    }
}
