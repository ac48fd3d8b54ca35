//! Bulk loads. Sorted writes of new keys are ingested directly as SSTables, bypassing the journal and memtable, which
//! roughly halves their cost.
//!
//! Each site has its own LSM tree, and SSTables become visible in one tree at a time. A load that spans several sites
//! therefore needs a protocol to be atomic:
//!
//! 1. The load gets a unique *stamp* from the clock, which its values store in place of the commit timestamp. Its
//!    SSTables are written while other commits continue ([`super::ingest`]). They do not belong to a tree yet.
//! 2. An intent record with the stamp and the load's first and last key on each site is written to the journal and
//!    synced.
//! 3. The SSTables are added to each site's tree. No snapshot is published in the meantime, so no reader sees them.
//! 4. One synced batch removes the intent record and carries all other writes of the transaction. **This is the commit
//!    point.**
//!
//! After a crash before step 4, the intent record remains. Opening the store then deletes all entries with the load's
//! stamp in the recorded ranges ([`recover`], which is idempotent). This exactly undoes the load, because it only
//! wrote keys without a committed version ([`SiteWriteSet::fresh`], [`SiteWriteSet::bulk_load`]). Those keys were
//! either locked or were generated row IDs that no other transaction could write. Recovery reads only the SSTables that
//! are newer than the intent record, because the ranges can span most of a tree.
//!
//! Tests: `killed_loads_are_atomic`, `recovery_reads_only_the_tables_after_the_intent`.

use super::ingest::Ingestion;
use super::journal::mark_load;
use super::shared::Shared;
use super::site_writes::SiteWriteSet;
use super::space::keyspace_name;
use super::writes::WriteSet;
use crate::disk_space::available_space;
use atoll_model::probes;
use fjall::{AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode, Slice};
use lsm_tree::SeqNo;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

/// The number of loads that write their SSTables at the same time.
const MAX_WRITING_LOADS: usize = 4;

/// The largest load that starts early, and the multiple of its size that must be free. If it does not commit, its files
/// remain until the store next opens.
const MAX_EARLY_BYTES: u64 = 512 << 20;
const EARLY_SPACE_FACTOR: u64 = 16;

/// The number of deletes per batch when undoing a load.
const UNDO_CHUNK: usize = 10_000;

const INTENT_PREFIX: &[u8] = b"bulk:";

/// Returns true if a transaction has a large write map or a bulk-load buffer on any site.
pub(crate) fn is_large(shared: &Shared, writes: &WriteSet) -> bool {
    writes.has_bulk_load() || writes.parts().iter().any(|part| part.is_large(&shared.options))
}

/// Starts to write the SSTables of a large transaction.
fn start(shared: &Shared, writes: &WriteSet, stamp: u64) -> Ingestion {
    let ingested = |part: &SiteWriteSet| match part.is_large(&shared.options) {
        true => Some(part.clone()),
        false => (!part.bulk_load.is_empty()).then(|| SiteWriteSet { map: Arc::default(), ..part.clone() }),
    };
    Ingestion::start(
        &shared.compactor,
        stamp,
        writes.parts().iter().filter_map(ingested).collect(),
        writes.load_priority.clone(),
    )
}

/// Returns true if a load may write its SSTables before it asks to commit.
pub(crate) fn may_start_early(shared: &Shared, writes: &WriteSet) -> bool {
    let bytes = writes.bytes() as u64 + writes.spilled();
    let is_ample = |free: u64| free / EARLY_SPACE_FACTOR > bytes.max(shared.options.disk_reserve);
    writes.has_bulk_load()
        // Later changes to existing keys must not alter what is ingested.
        && writes.parts().iter().all(|part| !part.fresh)
        && bytes <= MAX_EARLY_BYTES
        && available_space(&shared.dir).is_ok_and(is_ample)
}

/// Starts to write the SSTables of an open transaction, unless too many others are doing so.
pub(crate) fn start_early(shared: &Shared, writes: &WriteSet, stamp: u64) {
    let mut writing = shared.early_loads.lock();
    writing.retain(|writers| writers.strong_count() > 0);
    if writing.len() < MAX_WRITING_LOADS {
        writing.push(writes.ingestion.get_or_init(|| start(shared, writes, stamp)).writers());
    }
}

/// The loads that are writing their SSTables.
#[derive(Default)]
pub(crate) struct Loads {
    /// See [`Ingestion::writers`].
    writing: Vec<Weak<()>>,
}

impl Loads {
    /// Starts to write the SSTables of a large transaction, unless too many others are doing so. Returns true if they
    /// have been written.
    pub(crate) fn advance(&mut self, shared: &Shared, writes: &WriteSet, stamp: u64) -> bool {
        self.writing.retain(|writers| writers.strong_count() > 0);
        if writes.ingestion.get().is_none() && self.writing.len() < MAX_WRITING_LOADS {
            self.writing.push(writes.ingestion.get_or_init(|| start(shared, writes, stamp)).writers());
        }
        let Some(writers) = writes.ingestion.get().map(Ingestion::writers) else { return false };
        let is_written = writers.strong_count() == 0;
        // A load that has started early is not listed yet.
        if !is_written && !self.writing.iter().any(|listed| listed.ptr_eq(&writers)) {
            self.writing.push(writers);
        }
        is_written
    }
}

/// The loads of a commit round.
pub(crate) struct BulkWrites<'a> {
    ingestions: Vec<&'a Ingestion>,
    intent_keys: Vec<Vec<u8>>,
}

/// Collects the loads of a commit round, and adds their intent records to `batch`.
pub(crate) fn begin<'a>(
    shared: &Shared,
    round: impl Iterator<Item = (u64, &'a WriteSet)>,
    batch: &mut OwnedWriteBatch,
) -> BulkWrites<'a> {
    let mut bulk_writes = BulkWrites { ingestions: Vec::new(), intent_keys: Vec::new() };
    for (timestamp, writes) in round.filter(|(_, writes)| is_large(shared, writes)) {
        let ingestion = writes.ingestion.get_or_init(|| start(shared, writes, timestamp));
        for part in ingestion.parts() {
            let map = part.map.first_key().zip(part.map.last_key());
            let bounds = part.bulk_load.bounds().chain(map).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            let Some((first, last)) = bounds else { continue };
            let key = [INTENT_PREFIX, &ingestion.stamp().to_be_bytes(), part.space.name.as_bytes()].concat();
            let first_length = (first.len() as u16).to_le_bytes();
            batch.insert(&shared.metadata, key.clone(), [&first_length, first, last].concat());
            bulk_writes.intent_keys.push(key);
        }
        bulk_writes.ingestions.push(ingestion);
    }
    bulk_writes
}

/// Adds the SSTables of a round to their trees.
pub(crate) fn ingest(bulk_writes: &BulkWrites<'_>) -> fjall::Result<()> {
    bulk_writes.ingestions.iter().try_for_each(|ingestion| ingestion.install())
}

/// Adds the removal of the intent records to the batch that commits the round.
pub(crate) fn end(shared: &Shared, bulk_writes: &BulkWrites<'_>, batch: &mut OwnedWriteBatch) {
    for intent in &bulk_writes.intent_keys {
        batch.remove(&shared.metadata, intent.clone());
    }
    // A batch must not write a key twice.
    let parts = bulk_writes.ingestions.iter().flat_map(|ingestion| ingestion.parts());
    let trees: BTreeMap<u32, &Keyspace> = parts.map(|part| (part.space.index, &part.space.keyspace)).collect();
    for tree in trees.into_values() {
        mark_load(&shared.db, &shared.metadata, tree, batch);
    }
}

/// Undoes the bulk loads that were interrupted by a crash.
pub(crate) fn recover(db: &Database, metadata: &Keyspace) -> fjall::Result<()> {
    let intents = metadata.prefix(INTENT_PREFIX).map(fjall::Guard::into_inner).collect::<fjall::Result<Vec<_>>>()?;
    for (key, value) in intents {
        if let Some(intent) = parse(&key, &value) {
            probes::rare("store: an interrupted load is undone");
            tracing::warn!(site = intent.space, "undoing a load that was interrupted by a crash");
            let keyspace = db.keyspace(&keyspace_name(intent.space), KeyspaceCreateOptions::default)?;
            let record = metadata.tree.get_internal_entry(&key, SeqNo::MAX)?;
            undo(db, metadata, &keyspace, &intent, record.map_or(0, |record| record.key.seqno))?;
        }
        let mut batch = OwnedWriteBatch::with_capacity(db.clone(), 1).durability(Some(PersistMode::SyncAll));
        batch.remove(metadata, key);
        batch.commit()?;
    }
    Ok(())
}

/// The record of a load into one site.
struct Intent<'a> {
    stamp: u64,
    space: &'a str,
    keys: RangeInclusive<&'a [u8]>,
}

fn parse<'a>(key: &'a [u8], value: &'a [u8]) -> Option<Intent<'a>> {
    let (timestamp, name) = key.get(INTENT_PREFIX.len()..)?.split_at_checked(8)?;
    let (length, keys) = value.split_at_checked(2)?;
    let (first, last) = keys.split_at_checked(usize::from(u16::from_le_bytes(length.try_into().ok()?)))?;
    let stamp = u64::from_be_bytes(timestamp.try_into().ok()?);
    Some(Intent { stamp, space: std::str::from_utf8(name).ok()?, keys: first..=last })
}

/// Deletes the entries of a load. They have sequence numbers above `since`, also after a compaction.
fn undo(
    db: &Database,
    metadata: &Keyspace,
    keyspace: &Keyspace,
    intent: &Intent<'_>,
    since: SeqNo,
) -> fjall::Result<()> {
    let mut to_delete: Vec<Slice> = Vec::new();
    let remove = |to_delete: &mut Vec<Slice>| -> fjall::Result<()> {
        let mut batch =
            OwnedWriteBatch::with_capacity(db.clone(), to_delete.len()).durability(Some(PersistMode::SyncAll));
        for key in to_delete.drain(..) {
            batch.remove(keyspace, key);
        }
        mark_load(db, metadata, keyspace, &mut batch);
        batch.commit()
    };
    let version = keyspace.tree.current_version();
    let tables = version.iter_tables().filter(|table| table.get_highest_seqno() >= since);
    for entry in tables.flat_map(|table| table.iter()) {
        let entry = entry?;
        let key: &[u8] = &entry.key.user_key;
        if entry.value.starts_with(&intent.stamp.to_le_bytes()) && intent.keys.contains(&key) {
            to_delete.push(Slice::new(key));
        }
        if to_delete.len() >= UNDO_CHUNK {
            remove(&mut to_delete)?;
        }
    }
    remove(&mut to_delete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_reads_only_the_tables_after_the_intent() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).open()?;
        let metadata = db.keyspace("atoll", KeyspaceCreateOptions::default)?;
        let tree = db.keyspace(&keyspace_name("main"), KeyspaceCreateOptions::default)?;
        // No earlier value has the stamp of a load. This one would be deleted if it were read.
        let mut earlier = tree.start_ingestion()?;
        earlier.write("b", 7_u64.to_le_bytes())?;
        earlier.finish()?;
        // A load writes its tables before the intent. They must get their sequence number when they are installed.
        let mut load = tree.start_ingestion()?;
        for (key, stamp) in [("x", 7_u64), ("y", 6), ("z", 7)] {
            load.write(key, stamp.to_le_bytes())?;
        }
        metadata.insert([INTENT_PREFIX, &7_u64.to_be_bytes(), b"main"].concat(), &b"\x01\x00az"[..])?;
        load.finish()?;
        recover(&db, &metadata)?;
        for (key, remains) in [("b", true), ("x", false), ("y", true), ("z", false)] {
            assert_eq!(tree.contains_key(key)?, remains, "{key}");
        }
        assert_eq!(metadata.prefix(INTENT_PREFIX).count(), 0);
        Ok(())
    }
}
