//! Finds a sequence number with which a [build](super::ingest) needs no flush.
//!
//! A flush would add a small file that spans most of the tree, so the next compaction would rewrite a whole level. An
//! index build or a copy would cause that for every few of its chunks. Without the flushes, its ascending chunks form
//! one run in level 0, which can wait until it is worth a compaction.
//!
//! The number is the last one before the tree's unflushed commits. Recovery replays the journal from the highest number
//! in an SSTable, so it then replays exactly those commits. The highest number that is there already would not do: a
//! compaction may have dropped later tombstones, and their replay would delete the new keys.
//!
//! Invariant: all earlier writes of the keys have been flushed, and have lower numbers.
//! Tests: `keys_with_recent_versions_need_a_flush`, `compacted_deletes_are_not_replayed_over_a_load`.

use super::keys::KeyBounds;
use super::site_writes::SiteWriteSet;
use super::snapshots::Published;
use super::tree_version::Source;
use atoll_model::probes;
use fjall::{SeqNo, Slice};
use std::ops::Bound;

/// The most entries of the tree that are compared with the keys of a build.
const MAX_COMPARED_ENTRIES: usize = 16_384;

/// The most entries of a memtable that are searched for its first commit. A larger one is worth its flush.
const MAX_MEMTABLE_ENTRIES: usize = 65_536;

/// Returns the number for a part, or `None` if it needs a flush. `before` must have all commits of its keys.
pub(super) fn without_flush(part: &SiteWriteSet, before: &Published) -> Option<SeqNo> {
    // Each build with deletes writes the anchor, which must not get a number twice.
    if part.contents().has_deletes {
        return None;
    }
    let sources = before.trees.sources(&part.space)?;
    let seqno = first_unflushed_seqno(sources, before)?.checked_sub(1)?;
    let keys = bounds_of(part)?;
    let max_entries = probes::threshold("store: entries compared to avoid a flush", 4, MAX_COMPARED_ENTRIES);
    let entries = sources.iter().flat_map(|source| source.since(seqno).read(&keys, false));
    for (position, entry) in entries.enumerate() {
        let key = entry.ok().filter(|_| position < max_entries)?.key;
        if key.seqno >= seqno && part.get(&key.user_key).ok()?.is_some() {
            probes::rare("store: a key of a build has a recent version");
            return None;
        }
    }
    Some(seqno)
}

/// Returns the lowest number in the memtables, or else one that no later commit precedes.
fn first_unflushed_seqno(sources: &[Source], before: &Published) -> Option<SeqNo> {
    let mut first = before.snapshot.seqno();
    for source in sources {
        let Source::Memtable(memtable) = source else { continue };
        if memtable.len() > MAX_MEMTABLE_ENTRIES {
            return None;
        }
        first = memtable.items.iter().map(|entry| entry.key().seqno).fold(first, SeqNo::min);
    }
    Some(first)
}

/// Returns the range from the first to the last key of a part, unless it is empty or unreadable.
fn bounds_of(part: &SiteWriteSet) -> Option<KeyBounds> {
    let end = |reverse: bool| {
        let mut merge = part.range(Bound::Unbounded, Bound::Unbounded, reverse);
        merge.advance().ok()?.then(|| Bound::Included(Slice::new(merge.key())))
    };
    Some((end(false)?, end(true)?))
}

#[cfg(test)]
mod tests {
    use crate::kv::{Space, Store, StoreOptions, TxnOptions};
    use fjall::AbstractTree as _;
    use std::ops::Range;
    use std::path::Path;
    use std::sync::Arc;

    type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

    fn open(dir: &Path) -> TestResult<(Store, Arc<Space>)> {
        let store = Store::open(dir, StoreOptions { bulk_keys: 10, disk_reserve: 0, ..StoreOptions::default() })?;
        store.allow_ingested_changes();
        let space = store.space("main")?;
        Ok((store, space))
    }

    /// Writes keys in one commit, and returns true if that has flushed the memtable.
    async fn put(store: &Store, space: &Arc<Space>, keys: Range<u8>, value: &[u8]) -> TestResult<bool> {
        let memtable = space.keyspace.tree.active_memtable().id();
        let txn = store.begin(TxnOptions::default());
        keys.clone().try_for_each(|key| txn.put(space, &[key], value))?;
        assert_eq!(txn.needs_build(), keys.len() >= 10);
        txn.commit().await?;
        Ok(space.keyspace.tree.active_memtable().id() != memtable)
    }

    /// Returns the payload of a key, on which a lookup and a scan must agree.
    fn get(store: &Store, space: &Arc<Space>, key: u8) -> TestResult<Vec<u8>> {
        let view = store.view(space.clone());
        let payload = view.get(&[key])?.ok_or("the key should exist")?.payload().to_vec();
        let (_, scanned) = view.scan_prefix(&[key], false).next().ok_or("the scan should find the key")??;
        assert_eq!(scanned.payload(), payload);
        Ok(payload)
    }

    #[tokio::test]
    async fn ascending_chunks_share_a_run_and_survive_a_restart() -> TestResult {
        let dir = tempfile::tempdir()?;
        let (store, space) = open(dir.path())?;
        put(&store, &space, 1..255, &[7; 1000]).await?;
        put(&store, &space, 1..2, b"flushed").await?;
        space.keyspace.rotate_memtable_and_wait()?;
        space.keyspace.major_compact()?;
        for chunk in 1..20 {
            put(&store, &space, 1..2, &[chunk]).await?;
            put(&store, &space, 254..255, &[chunk]).await?;
            assert!(!put(&store, &space, 10 * chunk..10 * chunk + 10, b"chunk").await?, "{chunk}");
            assert!(space.keyspace.tree.l0_run_count() <= 1);
        }
        drop((space, store));

        let (store, space) = open(dir.path())?;
        assert_eq!([get(&store, &space, 1)?, get(&store, &space, 254)?], [[19], [19]]);
        for key in 10..200 {
            assert_eq!(get(&store, &space, key)?, b"chunk");
        }
        Ok(())
    }

    #[tokio::test]
    async fn keys_with_recent_versions_need_a_flush() -> TestResult {
        let dir = tempfile::tempdir()?;
        let (store, space) = open(dir.path())?;
        put(&store, &space, 200..201, b"journaled").await?;
        assert!(!put(&store, &space, 1..100, b"first").await?);
        // The earlier version has the number that could otherwise be used again.
        assert!(put(&store, &space, 10..30, b"second").await?);
        // The earlier version is in the memtable.
        put(&store, &space, 45..46, b"journaled").await?;
        assert!(put(&store, &space, 40..60, b"third").await?);
        // Another key within the range does no harm.
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, &[75, 0], b"between")?;
        txn.commit().await?;
        drop(txn);
        assert!(!put(&store, &space, 70..90, b"fourth").await?);

        store.shared.metadata.rotate_memtable_and_wait()?;
        space.keyspace.major_compact()?;
        drop((space, store));
        let (store, space) = open(dir.path())?;
        for (key, expected) in [(5, "first"), (10, "second"), (45, "third"), (75, "fourth"), (200, "journaled")] {
            assert_eq!(get(&store, &space, key)?, expected.as_bytes());
        }
        Ok(())
    }

    #[tokio::test]
    async fn compacted_deletes_are_not_replayed_over_a_load() -> TestResult {
        let dir = tempfile::tempdir()?;
        let (store, space) = open(dir.path())?;
        put(&store, &space, 200..201, b"kept").await?;
        for key in 10..30 {
            put(&store, &space, key..key + 1, b"deleted").await?;
            let txn = store.begin(TxnOptions::default());
            txn.delete(&space, &[key])?;
            txn.commit().await?;
        }
        space.keyspace.rotate_memtable_and_wait()?;
        put(&store, &space, 201..202, b"journaled").await?;
        store.shared.metadata.rotate_memtable_and_wait()?;
        space.keyspace.major_compact()?;
        assert_eq!(space.keyspace.tree.tombstone_count(), 0);
        put(&store, &space, 202..203, b"journaled").await?;
        assert!(!put(&store, &space, 10..30, b"loaded").await?);
        drop((space, store));

        let (store, space) = open(dir.path())?;
        for (key, expected) in [(10, "loaded"), (29, "loaded"), (200, "kept"), (201, "journaled"), (202, "journaled")] {
            assert_eq!(get(&store, &space, key)?, expected.as_bytes());
        }
        Ok(())
    }
}
