//! Merges [sorted](super::sort) entries into an index that writers maintain.
//!
//! Invariants:
//! - An entry is looked up and written only under its lock.
//!   Test: `entry_of_an_open_writer_is_merged_after_its_outcome`.
//! - A transaction waits only for its first lock, so it causes no deadlock, and no writer waits behind another one.
//!   Test: `entry_of_an_open_writer_is_merged_after_its_outcome`.

use super::entries::{STEP_ENTRIES, duplicate_error};
use super::removals::removal_prefix;
use super::sort::SortedEntry;
use crate::kv::{LockMode, LockWait, Slice, StoredValue, View};
use crate::rows::codec::{IndexCodec, TableCodec};
use crate::rows::context::WriteContext;
use crate::rows::key::key_prefix;
use crate::rows::row::corrupt;
use crate::rows::write::KEY_PREFIX_LEN;
use atoll_model::{ColumnMask, Error, Result, probes};
use std::ops::Bound;

/// The number of locks that other transactions may refuse before the rest of a batch is skipped. A request can cost
/// the holder memory, and a large update holds all of them.
const MAX_REFUSED_LOCKS: usize = 64;

/// The result of a merge.
#[derive(Debug, Default)]
pub struct MergedEntries {
    /// The number of entries that need no further merge.
    pub entries: usize,
    /// A batch of the entries that could not be locked.
    pub skipped: Vec<u8>,
}

impl TableCodec {
    /// Adds the entries of a batch that have neither been added nor removed by a writer. If `waits` is true, waits for
    /// the lock of the first.
    ///
    /// # Errors
    /// `UniqueViolation` for a duplicate, and those of a lock or a write.
    pub async fn merge_entries(
        &self,
        context: WriteContext<'_>,
        index: u16,
        batch: &[u8],
        waits: bool,
    ) -> Result<MergedEntries> {
        let WriteContext { txn, space, fragment, wait } = context;
        let merge = Merge { codec: self, index: self.index(index)?, context };
        let entries = SortedEntry::parse_all(batch)?;
        if !entries.is_sorted_by(|a, b| a.key <= b.key && a.record < b.record) {
            return Err(Error::internal("a batch of index entries is not sorted"));
        }
        txn.begin_index_build(space, fragment);
        if let Some(first) = entries.first().filter(|_| waits)
            && !txn.lock(self.lock_namespace(index), first.key, LockMode::Exclusive, wait).await?
        {
            return Err(self.lock_not_available());
        }
        let mut skipped = Vec::new();
        for run in entries.chunks(probes::threshold("index build: entries that are locked together", 1, STEP_ENTRIES)) {
            let locked = merge.lock(run, &mut skipped).await?;
            merge.write(&merge.missing(&locked)?)?;
            tokio::task::yield_now().await;
        }
        let mut merged = MergedEntries { entries: entries.len() - skipped.len(), skipped: Vec::new() };
        skipped.iter().for_each(|entry| entry.push_to(&mut merged.skipped));
        Ok(merged)
    }
}

struct Merge<'a> {
    codec: &'a TableCodec,
    index: &'a IndexCodec,
    context: WriteContext<'a>,
}

impl Merge<'_> {
    /// Returns the entries that it has locked without waiting, and adds the others to `skipped`.
    async fn lock<'e>(
        &self,
        run: &[SortedEntry<'e>],
        skipped: &mut Vec<SortedEntry<'e>>,
    ) -> Result<Vec<SortedEntry<'e>>> {
        let txn = self.context.txn;
        let namespace = self.codec.lock_namespace(self.index.id);
        let mut keys: Vec<&[u8]> = run.iter().map(|entry| entry.key).collect();
        keys.dedup();
        if skipped.len() < MAX_REFUSED_LOCKS && txn.lock_run(namespace, &keys, LockWait::Never).await? {
            return Ok(run.to_vec());
        }
        probes::rare("index build: a writer has locked a sorted entry");
        let mut locked = Vec::new();
        for entry in run {
            let may_lock = skipped.len() < MAX_REFUSED_LOCKS;
            if may_lock && txn.lock(namespace, entry.key, LockMode::Exclusive, LockWait::Never).await? {
                locked.push(*entry);
            } else {
                skipped.push(*entry);
            }
        }
        Ok(locked)
    }

    /// Returns those of the locked entries that the index lacks, and that their rows still have.
    fn missing<'e>(&self, locked: &[SortedEntry<'e>]) -> Result<Vec<SortedEntry<'e>>> {
        let WriteContext { txn, space, fragment, .. } = self.context;
        let (Some(first), Some(last)) = (locked.first(), locked.last()) else { return Ok(vec![]) };
        let view = txn.newest_view(space);
        let count = locked.len();
        let removals = Lookup::new(&view, removal_prefix(self.index, fragment)?, first.record, last.record, count)?;
        let existing = Lookup::new(&view, key_prefix(fragment, self.index.id), first.key, last.key, count)?;
        let mut missing: Vec<SortedEntry<'e>> = Vec::with_capacity(count);
        for entry in locked {
            if removals.get(entry.record)?.is_some() {
                probes::rare("index build: a writer has removed a sorted entry");
            } else if let Some(stored) = existing.get(entry.key)? {
                let Some(row_key) = entry.row_key() else { continue };
                let key = [existing.prefix.as_slice(), entry.key].concat();
                let owner = self.codec.row_key_of_entry(self.index, fragment, &key, stored.payload())?;
                if owner[KEY_PREFIX_LEN..] != *row_key {
                    return Err(self.duplicate_error(&view, row_key)?);
                }
            } else if missing.last().is_some_and(|previous| previous.key == entry.key) {
                return Err(self.duplicate_error(&view, entry.row_key().unwrap_or_default())?);
            } else {
                missing.push(*entry);
            }
        }
        Ok(missing)
    }

    fn write(&self, entries: &[SortedEntry<'_>]) -> Result<()> {
        let WriteContext { txn, space, fragment, .. } = self.context;
        let prefix = key_prefix(fragment, self.index.id);
        let mut keys = Vec::new();
        for entry in entries {
            keys.extend_from_slice(&prefix);
            keys.extend_from_slice(entry.key);
        }
        let mut rest = keys.as_slice();
        let mut pairs: Vec<(&[u8], &[u8])> = Vec::with_capacity(entries.len());
        for entry in entries {
            let (key, later) = rest.split_at(prefix.len() + entry.key.len());
            pairs.push((key, entry.payload));
            rest = later;
        }
        txn.writer(space)?.put_all_new(&pairs)
    }

    /// Describes the values of a row whose entry is locked, and has no removal record. `row_key` lacks its prefix.
    fn duplicate_error(&self, view: &View, row_key: &[u8]) -> Result<Error> {
        let key = [key_prefix(self.context.fragment, 0).as_slice(), row_key].concat();
        let stored = view.get(&key)?.ok_or_else(|| self.codec.with_table_name(corrupt("index entry without row")))?;
        let row = self.codec.decode_in(view, stored.payload(), ColumnMask::NONE)?;
        Ok(duplicate_error(self.codec, self.index, &row))
    }
}

/// Looks up keys in a range. Writers have usually stored few keys there, so one scan replaces all lookups.
struct Lookup<'a> {
    view: &'a View,
    prefix: Vec<u8>,
    /// The contents of the range, unless there are too many.
    scanned: Option<Vec<(Slice, StoredValue)>>,
}

impl<'a> Lookup<'a> {
    /// Prepares about `count` lookups from `first` through `last`. All keys lack the prefix.
    fn new(view: &'a View, prefix: Vec<u8>, first: &[u8], last: &[u8], count: usize) -> Result<Self> {
        let lower = [prefix.as_slice(), first].concat();
        let upper = [prefix.as_slice(), last].concat();
        let scan = view.scan(Bound::Included(lower.as_slice()), Bound::Included(upper.as_slice()), false);
        let limit = 2 * count;
        let contents = scan.take(limit).collect::<Result<Vec<_>>>()?;
        Ok(Lookup { view, prefix, scanned: (contents.len() < limit).then_some(contents) })
    }

    fn get(&self, key: &[u8]) -> Result<Option<StoredValue>> {
        let Some(scanned) = &self.scanned else { return self.view.get(&[self.prefix.as_slice(), key].concat()) };
        let position = scanned.binary_search_by(|(own, _)| own[KEY_PREFIX_LEN..].cmp(key));
        Ok(position.ok().map(|position| scanned[position].1.clone()))
    }
}
