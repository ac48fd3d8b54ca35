//! Bulk loads. Sorted writes of new keys are ingested directly as SSTables, bypassing the journal and memtable, which
//! roughly halves their cost.
//!
//! Each site has its own LSM tree, and SSTables become visible in one tree at a time. A load that spans several sites
//! therefore needs a protocol to be atomic:
//!
//! 1. An intent record with the load's timestamp and its first and last key on each site is written to the journal and
//!    synced.
//! 2. The SSTables are written in parallel by key range, synced and added to each site's tree. No snapshot is published
//!    in the meantime, so no reader sees them.
//! 3. One synced batch removes the intent record and carries all other writes of the transaction. **This is the commit
//!    point.**
//!
//! After a crash before step 3, the intent record remains. Opening the store then deletes all entries with the load's
//! timestamp in the recorded ranges ([`recover`], which is idempotent). This exactly undoes the load, because it only
//! wrote keys without a committed version ([`SiteWriteSet::fresh`], [`SiteWriteSet::bulk_load`]). Those keys were
//! either locked or were generated row IDs that no other transaction could write.

use super::commit::stamped;
use super::store::{Shared, keyspace_name};
use super::writes::{SiteWriteSet, WriteSet};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode, Slice};
use parking_lot::Mutex;
use std::panic::resume_unwind;
use std::thread;

/// The number of deletes per batch when undoing a load.
const UNDO_CHUNK: usize = 10_000;

const INTENT_PREFIX: &[u8] = b"bulk:";

/// Returns true if one site's write map is large enough to be ingested as SSTables.
pub(crate) fn is_large_part(shared: &Shared, part: &SiteWriteSet) -> bool {
    part.fresh && part.map.len() >= shared.options.bulk_keys
}

/// Returns true if a transaction has a large write map or a bulk-load buffer on any site.
pub(crate) fn is_large(shared: &Shared, writes: &WriteSet) -> bool {
    writes.has_bulk_load() || writes.parts().iter().any(|part| is_large_part(shared, part))
}

/// The per-site write sets of a commit round that are ingested as SSTables.
pub(crate) struct BulkWrites<'a> {
    /// The write sets with large write maps, each with its commit timestamp.
    parts: Vec<(u64, &'a SiteWriteSet)>,
    /// The write sets with bulk-load buffers, each with its commit timestamp.
    loads: Vec<(u64, &'a SiteWriteSet)>,
    intent_keys: Vec<Vec<u8>>,
}

/// Collects the write sets of a commit round that are ingested as SSTables, and adds their intent records to `batch`.
pub(crate) fn begin<'a>(
    shared: &Shared,
    round: impl Iterator<Item = (u64, &'a WriteSet)>,
    batch: &mut OwnedWriteBatch,
) -> BulkWrites<'a> {
    let mut bulk_writes = BulkWrites { parts: Vec::new(), loads: Vec::new(), intent_keys: Vec::new() };
    for (timestamp, writes) in round {
        for part in writes.parts() {
            let map = part.map.first_key().zip(part.map.last_key()).filter(|_| is_large_part(shared, part));
            let bounds = part.bulk_load.bounds().chain(map).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            let Some((first, last)) = bounds else { continue };
            let key = [INTENT_PREFIX, &timestamp.to_be_bytes(), part.space.name.as_bytes()].concat();
            let first_length = (first.len() as u16).to_le_bytes();
            batch.insert(&shared.metadata, key.clone(), [&first_length, first, last].concat());
            bulk_writes.intent_keys.push(key);
            bulk_writes.parts.extend(map.map(|_| (timestamp, part)));
            bulk_writes.loads.extend((!part.bulk_load.is_empty()).then_some((timestamp, part)));
        }
    }
    bulk_writes
}

/// Writes the SSTables on `threads` threads. Each unit of work is one bulk-load buffer or one key range of a write map.
pub(crate) fn ingest(bulk_writes: &BulkWrites<'_>, threads: usize) -> fjall::Result<()> {
    let ranges = threads.div_ceil(bulk_writes.parts.len().max(1));
    let tables = bulk_writes
        .parts
        .iter()
        .flat_map(|(timestamp, part)| part.map.parts(ranges).map(move |entries| (*timestamp, part, entries)));
    let (loads, tables) = (Mutex::new(bulk_writes.loads.iter()), Mutex::new(tables));
    let next_load = || loads.lock().next();
    let next = || tables.lock().next();
    thread::scope(|scope| {
        let work = || -> fjall::Result<()> {
            while let Some((timestamp, part)) = next_load() {
                write_table(*timestamp, part, part.bulk_load.iter())?;
            }
            while let Some((timestamp, part, entries)) = next() {
                write_table(timestamp, part, entries.map(Ok))?;
            }
            Ok(())
        };
        let workers: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
        let own_result = work();
        // Propagate a worker's panic so that it is handled like a panic in the committer.
        workers
            .into_iter()
            .map(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .fold(own_result, Result::and)
    })
}

fn write_table<B: AsRef<[u8]> + Into<Slice>>(
    timestamp: u64,
    part: &SiteWriteSet,
    entries: impl Iterator<Item = std::io::Result<(B, Option<B>)>>,
) -> fjall::Result<()> {
    let mut table = part.space.keyspace.start_ingestion()?;
    let mut scratch = Vec::new();
    // These keys have no committed version, so a delete can only cancel the transaction's own insert and is skipped.
    for entry in entries {
        if let (key, Some(payload)) = entry? {
            table.write(key, stamped(timestamp, payload.as_ref(), &mut scratch))?;
        }
    }
    table.finish()
}

/// Adds the removal of the intent records to the batch that commits the round.
pub(crate) fn end(shared: &Shared, bulk_writes: &BulkWrites<'_>, batch: &mut OwnedWriteBatch) {
    for intent in &bulk_writes.intent_keys {
        batch.remove(&shared.metadata, intent.clone());
    }
}

/// Undoes the bulk loads that were interrupted by a crash.
pub(crate) fn recover(db: &Database, metadata: &Keyspace) -> fjall::Result<()> {
    let intents = metadata.prefix(INTENT_PREFIX).map(fjall::Guard::into_inner).collect::<fjall::Result<Vec<_>>>()?;
    for (key, value) in intents {
        if let Some((timestamp, name, first, last)) = parse(&key, &value) {
            tracing::warn!(site = name, "undoing a load that was interrupted by a crash");
            let keyspace = db.keyspace(&keyspace_name(name), KeyspaceCreateOptions::default)?;
            undo(db, &keyspace, timestamp, first, last)?;
        }
        let mut batch = OwnedWriteBatch::with_capacity(db.clone(), 1).durability(Some(PersistMode::SyncAll));
        batch.remove(metadata, key);
        batch.commit()?;
    }
    Ok(())
}

fn parse<'a>(key: &'a [u8], value: &'a [u8]) -> Option<(u64, &'a str, &'a [u8], &'a [u8])> {
    let (timestamp, name) = key.get(INTENT_PREFIX.len()..)?.split_at_checked(8)?;
    let (length, keys) = value.split_at_checked(2)?;
    let (first, last) = keys.split_at_checked(usize::from(u16::from_le_bytes(length.try_into().ok()?)))?;
    Some((u64::from_be_bytes(timestamp.try_into().ok()?), std::str::from_utf8(name).ok()?, first, last))
}

fn undo(db: &Database, keyspace: &Keyspace, timestamp: u64, first: &[u8], last: &[u8]) -> fjall::Result<()> {
    if first > last {
        return Ok(());
    }
    let mut to_delete: Vec<Slice> = Vec::new();
    let remove = |to_delete: &mut Vec<Slice>| -> fjall::Result<()> {
        let mut batch =
            OwnedWriteBatch::with_capacity(db.clone(), to_delete.len()).durability(Some(PersistMode::SyncAll));
        for key in to_delete.drain(..) {
            batch.remove(keyspace, key);
        }
        batch.commit()
    };
    for entry in keyspace.range(first..=last) {
        let (key, value) = entry.into_inner()?;
        if value.get(..8) == Some(&timestamp.to_le_bytes()) {
            to_delete.push(key);
        }
        if to_delete.len() >= UNDO_CHUNK {
            remove(&mut to_delete)?;
        }
    }
    remove(&mut to_delete)
}
