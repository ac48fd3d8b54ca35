//! Large commits. Their writes are [ingested](Ingestion) as SSTables, bypassing the journal and the memtable. That
//! roughly halves their cost, and leaves the committer little to do.
//!
//! Each site has its own LSM tree, and SSTables become visible in one tree at a time. A commit therefore needs a
//! protocol to be atomic:
//!
//! 1. The ingestion gets a unique *stamp* from the clock, which its values store in place of the commit timestamp. Its
//!    SSTables, and the previous values of the keys that it changes, are written while other commits continue
//!    ([`super::ingest`]). The SSTables do not belong to a tree yet.
//! 2. Intent records with the stamp are written to the journal and synced.
//! 3. The SSTables are added to each site's tree. No snapshot is published in the meantime, so no reader sees them.
//! 4. One synced batch removes the intent records and carries all other writes of the round. **This is the commit
//!    point.**
//!
//! After a crash before step 4, the intent records remain, and opening the store undoes step 3 ([`recover`], which is
//! idempotent). No other commit has written the keys since step 1, because they were locked or were generated row IDs.
//!
//! | Keys | Their intent record has | Recovery |
//! |---|---|---|
//! | Without a committed version | The first and last key on a site | Deletes the values with the stamp in that range |
//! | All others | Only the stamp | Restores the previous values from the undo log |
//!
//! A range can span most of a tree, so recovery reads only the SSTables that reach the build's sequence number.
//! That is older than the intent records, and has a record of its own, which releases up to 0.5 ignore.
//!
//! Tests: `killed_loads_are_atomic`, `interrupted_commit_is_undone`, `recovery_skips_the_tables_before_the_build`.

use super::ingestion::Ingestion;
use super::journal::mark_load;
use super::record;
use super::shared::Shared;
use super::space::keyspace_name;
use super::undo::{Previous, read_records};
use crate::delay::delay_point;
use atoll_model::{invariant, probes};
use fjall::{AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode, SeqNo, Slice};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

/// The number of keys, and the size of the values, in a batch that undoes a commit.
const UNDO_CHUNK: usize = 10_000;
const UNDO_CHUNK_BYTES: usize = 16 << 20;

const INTENT_PREFIX: &[u8] = b"bulk:";
const SEQNO_PREFIX: &[u8] = b"bulk-seqno:";

/// A record that marks a part of an ingestion as not committed.
pub(super) struct Intent<'a> {
    tree: &'a Keyspace,
    key: Slice,
}

/// Adds the intent records of a round's ingestions to `batch`.
pub(super) fn begin<'a>(shared: &'a Shared, ingestions: &[&Ingestion], batch: &mut OwnedWriteBatch) -> Vec<Intent<'a>> {
    let mut intents = Vec::new();
    let mut add = |tree: &'a Keyspace, key: Slice, value: Slice| {
        batch.insert(tree, key.clone(), value);
        intents.push(Intent { tree, key });
    };
    for ingestion in ingestions {
        let built = ingestion.built();
        invariant!(built.is_some(), "an ingestion is built before it commits");
        let Some((stamp, built)) = built else { continue };
        add(&shared.metadata, seqno_key(stamp).into(), Slice::new(&built.seqno.to_le_bytes()));
        for (part, tables) in ingestion.built_parts().filter(|(part, _)| part.is_load()) {
            let Some((first, last)) = tables.key_ranges().reduce(|all, next| (all.0, next.1)) else { continue };
            let key = [INTENT_PREFIX, &stamp.to_be_bytes(), part.space.name.as_bytes()].concat();
            let first_length = (first.len() as u16).to_le_bytes();
            add(&shared.metadata, key.into(), [first_length.as_slice(), first, last].concat().into());
        }
        if ingestion.has_changes() {
            let (key, value) = record::intent_of_changes(stamp);
            add(&shared.records, key, value);
        }
    }
    intents
}

/// Adds the SSTables of a round's ingestions to their trees.
pub(super) fn install(shared: &Shared, ingestions: &[&Ingestion]) -> fjall::Result<()> {
    let mut parts = ingestions.iter().flat_map(|ingestion| ingestion.built_parts());
    parts.try_for_each(|(part, tables)| {
        delay_point("store: before a part of a large commit is installed");
        shared.compactor.install(&part.space.keyspace, tables)
    })
}

/// Adds the removal of the intent records to the batch that commits the round.
pub(super) fn end(shared: &Shared, ingestions: &[&Ingestion], intents: Vec<Intent<'_>>, batch: &mut OwnedWriteBatch) {
    for Intent { tree, key } in intents {
        batch.remove(tree, key);
    }
    let sites = ingestions.iter().flat_map(|ingestion| &ingestion.parts).map(|part| &part.space.keyspace);
    let undo = ingestions.iter().any(|ingestion| ingestion.has_changes()).then_some(&shared.undo.keyspace);
    // A batch must not write a key twice.
    let trees: BTreeMap<u64, &Keyspace> = sites.chain(undo).map(|tree| (tree.id(), tree)).collect();
    for tree in trees.into_values() {
        mark_load(&shared.db, &shared.metadata, tree, batch);
    }
}

/// Returns true if [`recover`] would undo a commit.
pub(super) fn is_interrupted(metadata: &Keyspace, records: &Keyspace) -> fjall::Result<bool> {
    let has_load = !read_intents(metadata, INTENT_PREFIX)?.is_empty();
    Ok(has_load || !read_intents(records, record::INTENT_PREFIX.as_bytes())?.is_empty())
}

/// Undoes the large commits that were interrupted by a crash. `records` is the tree of the prepare records, and
/// `versions` that of the undo log.
pub(crate) fn recover(
    db: &Database,
    metadata: &Keyspace,
    records: &Keyspace,
    versions: &Keyspace,
) -> fjall::Result<()> {
    // The loads come first, because changed values have the same stamp, and are deleted with them.
    for (key, value) in read_intents(metadata, INTENT_PREFIX)? {
        if let Some(load) = parse(&key, &value) {
            probes::rare("store: an interrupted load is undone");
            tracing::warn!(site = load.space, "undoing a load that was interrupted by a crash");
            undo(db, metadata, &load)?;
        }
        remove_intent(db, metadata, key)?;
    }
    for (key, _) in read_intents(metadata, SEQNO_PREFIX)? {
        remove_intent(db, metadata, key)?;
    }
    for (key, value) in read_intents(records, record::INTENT_PREFIX.as_bytes())? {
        let stamp = record::parse_intent(&value).ok_or_else(|| io::Error::other("invalid intent record"))?;
        probes::rare("store: interrupted changes are undone");
        tracing::warn!("undoing a large commit that was interrupted by a crash");
        restore(db, metadata, versions, stamp)?;
        remove_intent(db, records, key)?;
    }
    Ok(())
}

fn undo_chunk() -> usize {
    probes::threshold("store: keys that recovery undoes in a batch", 16, UNDO_CHUNK)
}

fn read_intents(tree: &Keyspace, prefix: &[u8]) -> fjall::Result<Vec<(Slice, Slice)>> {
    tree.prefix(prefix).map(fjall::Guard::into_inner).collect()
}

fn remove_intent(db: &Database, tree: &Keyspace, key: Slice) -> fjall::Result<()> {
    let mut batch = synced_batch(db);
    batch.remove(tree, key);
    batch.commit()
}

fn open_site(db: &Database, name: &str) -> fjall::Result<Keyspace> {
    db.keyspace(&keyspace_name(name), KeyspaceCreateOptions::default)
}

pub(super) fn synced_batch(db: &Database) -> OwnedWriteBatch {
    OwnedWriteBatch::with_capacity(db.clone(), 1).durability(Some(PersistMode::SyncAll))
}

/// Writes back the previous values of the keys that the ingestion with `stamp` changes.
fn restore(db: &Database, metadata: &Keyspace, versions: &Keyspace, stamp: u64) -> fjall::Result<()> {
    let mut site: Option<(String, Keyspace)> = None;
    let mut batch = synced_batch(db);
    let mut bytes = 0;
    for previous in read_records(versions, stamp) {
        let Previous { space, key, value } = previous?;
        let tree = match site.take() {
            Some((name, tree)) if name == space => tree,
            _ => {
                let tree = open_site(db, &space)?;
                mark_load(db, metadata, &tree, &mut batch);
                tree
            }
        };
        bytes += value.as_ref().map_or(0, |value| value.len());
        match value {
            Some(value) => batch.insert(&tree, key, value),
            None => batch.remove(&tree, key),
        }
        site = Some((space, tree));
        if batch.len() >= undo_chunk() || bytes >= UNDO_CHUNK_BYTES {
            std::mem::replace(&mut batch, synced_batch(db)).commit()?;
            bytes = 0;
        }
    }
    batch.commit()
}

/// The intent record of a load into one site.
struct Load<'a> {
    stamp: u64,
    space: &'a str,
    keys: RangeInclusive<&'a [u8]>,
}

fn parse<'a>(key: &'a [u8], value: &'a [u8]) -> Option<Load<'a>> {
    let (timestamp, name) = key.get(INTENT_PREFIX.len()..)?.split_at_checked(8)?;
    let (length, keys) = value.split_at_checked(2)?;
    let (first, last) = keys.split_at_checked(usize::from(u16::from_le_bytes(length.try_into().ok()?)))?;
    let stamp = u64::from_be_bytes(timestamp.try_into().ok()?);
    Some(Load { stamp, space: std::str::from_utf8(name).ok()?, keys: first..=last })
}

fn seqno_key(stamp: u64) -> Vec<u8> {
    [SEQNO_PREFIX, &stamp.to_be_bytes()].concat()
}

/// Returns the sequence number of a build, or 0 if an earlier release has not recorded it.
fn seqno_of_build(metadata: &Keyspace, stamp: u64) -> fjall::Result<SeqNo> {
    let record = metadata.get(seqno_key(stamp))?;
    Ok(record.and_then(|bytes| bytes.first_chunk().copied()).map_or(0, SeqNo::from_le_bytes))
}

/// Deletes the entries of a load. They keep their sequence number in a compaction.
fn undo(db: &Database, metadata: &Keyspace, load: &Load<'_>) -> fjall::Result<()> {
    let keyspace = &open_site(db, load.space)?;
    let since = seqno_of_build(metadata, load.stamp)?;
    let mut to_delete: Vec<Slice> = Vec::new();
    let remove = |to_delete: &mut Vec<Slice>| -> fjall::Result<()> {
        let mut batch = synced_batch(db);
        for key in to_delete.drain(..) {
            batch.remove(keyspace, key);
        }
        mark_load(db, metadata, keyspace, &mut batch);
        batch.commit()
    };
    let version = keyspace.tree.current_version();
    let tables = version.iter_tables().filter(|table| table.get_highest_seqno() >= since);
    let keys = Slice::new(load.keys.start())..=Slice::new(load.keys.end());
    for entry in tables.flat_map(|table| table.range(keys.clone())) {
        let entry = entry?;
        if entry.value.starts_with(&load.stamp.to_le_bytes()) {
            to_delete.push(Slice::new(&entry.key.user_key));
        }
        if to_delete.len() >= undo_chunk() {
            remove(&mut to_delete)?;
        }
    }
    remove(&mut to_delete)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::keys::ANCHOR_KEY;
    use crate::kv::tables::TableWriter;
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use std::ops::Bound;
    use std::path::Path;

    type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

    const SITES: [&str; 2] = ["north", "south"];

    fn open(dir: &Path) -> TestResult<Store> {
        let store = Store::open(dir, StoreOptions { bulk_keys: 10, disk_reserve: 0, ..StoreOptions::default() })?;
        store.allow_ingested_changes();
        Ok(store)
    }

    /// Returns the keys of both sites with their stored values.
    fn contents(store: &Store) -> TestResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut contents = Vec::new();
        for site in SITES {
            for entry in store.view(store.space(site)?).scan(Bound::Excluded(ANCHOR_KEY), Bound::Unbounded, false) {
                let (key, value) = entry?;
                contents.push((key.to_vec(), value.bytes().to_vec()));
            }
        }
        Ok(contents)
    }

    #[tokio::test]
    async fn deleted_keys_do_not_return_from_the_journal() -> TestResult {
        let dir = tempfile::tempdir()?;
        let store = open(dir.path())?;
        let space = store.space(SITES[0])?;
        for row in 1..=10 {
            let txn = store.begin(TxnOptions::default());
            txn.put(&space, &[row], b"journaled")?;
            txn.commit().await?;
        }
        let txn = store.begin(TxnOptions::default());
        (1..=10).try_for_each(|row| txn.delete(&space, &[row]))?;
        txn.record_size_change(&space, 1, -10, 0);
        assert!(txn.needs_build());
        txn.commit().await?;
        drop(txn);
        // The engine now finds that no snapshot needs the deleted values.
        store.shared.metadata.rotate_memtable_and_wait()?;
        space.keyspace.major_compact()?;
        assert_eq!(space.keyspace.approximate_len(), 1);
        drop((space, store));
        assert!(contents(&open(dir.path())?)?.is_empty());
        Ok(())
    }

    #[tokio::test]
    async fn interrupted_commit_is_undone() -> TestResult {
        for installed_sites in 0..=SITES.len() {
            let dir = tempfile::tempdir()?;
            let store = open(dir.path())?;
            let first = store.begin(TxnOptions::default());
            let txn = store.begin(TxnOptions::default());
            for site in SITES {
                let space = store.space(site)?;
                (0..30).try_for_each(|row| first.put(&space, &[row, 0], b"old"))?;
                (0..10).try_for_each(|row| txn.delete(&space, &[row, 0]))?;
                (20..40).try_for_each(|row| txn.put(&space, &[row, 0], b"changed"))?;
                (0..30).try_for_each(|row| txn.put_new(&space, &[row, 1], b"loaded"))?;
                txn.record_size_change(&space, 1, 0, 0);
            }
            first.commit().await?;
            drop(first);
            txn.begin_statement();
            let expected = contents(&store)?;
            txn.build().await?;

            // The committer is idle, so the test can take its first steps.
            let ingestion = txn.plan_ingestion().ok_or("the transaction should be large")?;
            let mut intents = synced_batch(&store.shared.db);
            assert_eq!(begin(&store.shared, &[&ingestion], &mut intents).len(), SITES.len() + 2);
            store.shared.journal.commit(intents, true)?;
            for (part, tables) in ingestion.built_parts().take(installed_sites) {
                tables.install(&part.space.keyspace)?;
                // This drops the previous values.
                store.shared.metadata.rotate_memtable_and_wait()?;
                part.space.keyspace.major_compact()?;
            }
            drop((ingestion, txn, store));

            let store = open(dir.path())?;
            assert_eq!(contents(&store)?, expected, "{installed_sites} sites");
            assert!(store.prepared().is_empty() && store.shared.records.is_empty()?);
        }
        Ok(())
    }

    #[tokio::test]
    async fn recovery_skips_the_tables_before_the_build() -> TestResult {
        for has_seqno in [true, false] {
            let dir = tempfile::tempdir()?;
            let store = open(dir.path())?;
            let space = store.space(SITES[0])?;
            let txn = store.begin(TxnOptions::default());
            (1..30).try_for_each(|row| txn.put_new(&space, &[row, 1], b"loaded"))?;
            txn.begin_statement();
            txn.build().await?;
            let ingestion = txn.plan_ingestion().ok_or("the transaction should be large")?;
            let (stamp, built) = ingestion.built().ok_or("the build should have ended")?;

            // No earlier value has the stamp of a load. This one is deleted if it is read.
            let earlier_key = [5, 0];
            let mut earlier = TableWriter::new(&space.keyspace, built.seqno - 1);
            earlier.write(Slice::new(&earlier_key), Some(Slice::new(&stamp.to_le_bytes())))?;
            earlier.finish()?.install(&space.keyspace)?;

            let Shared { db, metadata, records, undo, journal, .. } = &*store.shared;
            let mut intents = synced_batch(db);
            begin(&store.shared, &[&ingestion], &mut intents);
            journal.commit(intents, true)?;
            built.tables[0].install(&space.keyspace)?;
            if !has_seqno {
                metadata.remove(seqno_key(stamp))?;
            }
            assert!(space.keyspace.contains_key([5, 1])?);

            recover(db, metadata, records, &undo.keyspace)?;
            assert!(!space.keyspace.contains_key([5, 1])?);
            assert_eq!(space.keyspace.contains_key(earlier_key)?, has_seqno);
            assert_eq!(metadata.prefix("bulk").count(), 0);
        }
        Ok(())
    }
}
