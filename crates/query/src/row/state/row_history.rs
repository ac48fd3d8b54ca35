//! What a session has done to the table rows behind one query. All of it can spill.
//!
//! A row is identified by its *first key*, which it had when the query began.
//!
//! Invariant: each change of an entry is in the undo log. If the log cannot be applied, all later lookups fail.

use crate::row_id;
use atoll_model::{Error, Result, Row, Table};
use atoll_ports::site::RowChange;
use atoll_ports::spool::{self, Codec, SpillMap, SpillSpace, Spool};
use std::sync::Arc;

/// The number of records that a rollback reads at a time.
const UNDO_BATCH: usize = 256;

/// The encoded values of a primary key.
type KeyBytes = Arc<[u8]>;

/// The ID of a table, and the key of one of its rows.
pub(super) type Key = (u32, KeyBytes);

/// What is known about one key.
#[derive(Clone, Default, PartialEq)]
struct Entry {
    /// The first key of the tracked row that has this key now.
    holder: Option<KeyBytes>,
    /// The current key of the row whose first key this is. `None` if it is deleted or not tracked.
    current: Option<KeyBytes>,
    /// True if that row has been updated or deleted.
    is_changed: bool,
}

impl Entry {
    fn unchanged(key: &Key) -> Entry {
        Entry { holder: Some(key.1.clone()), current: Some(key.1.clone()), is_changed: false }
    }
}

pub(super) struct RowHistory {
    entries: SpillMap<KeyBytes, Entries>,
    /// The earlier values of entries.
    undo_log: Spool<UndoRecords>,
    /// The savepoints since the query, each with the length that the log had.
    savepoints: Vec<(u64, usize)>,
    /// True once the query's transaction has ended. PostgreSQL fetches all remaining rows at that point.
    is_held: bool,
    /// True if a key without an entry belongs to an unchanged row, and not to an untracked one.
    tracks_all_rows: bool,
    has_changes: bool,
    /// The error of a rollback that is incomplete.
    failure: Option<Error>,
    space: Arc<dyn SpillSpace>,
}

impl RowHistory {
    /// Tracks the rows that are passed to [`RowHistory::add`].
    pub(super) fn of_listed_rows(space: Arc<dyn SpillSpace>) -> Self {
        RowHistory {
            entries: SpillMap::default(),
            undo_log: Spool::default(),
            savepoints: Vec::new(),
            is_held: false,
            tracks_all_rows: false,
            has_changes: false,
            failure: None,
            space,
        }
    }

    /// Tracks every row, because any may be in the result of a query that is still running.
    pub(super) fn of_all_rows(space: Arc<dyn SpillSpace>) -> Self {
        RowHistory { tracks_all_rows: true, ..RowHistory::of_listed_rows(space) }
    }

    /// Adds a row. No change must have been recorded yet.
    pub(super) fn add(&mut self, key: Key) -> Result<()> {
        let entry = Entry::unchanged(&key);
        self.entries.insert(key, entry, &*self.space)
    }

    /// Returns false if no tracked row has ever been changed.
    pub(super) fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Returns true if a row has been updated or deleted.
    pub(super) fn is_changed(&self, first_key: &Key) -> Result<bool> {
        Ok(self.entry(first_key)?.is_changed)
    }

    /// Returns the key that a row has now, unless it is deleted.
    pub(super) fn current_key(&self, first_key: &Key) -> Result<Option<Arc<[u8]>>> {
        Ok(self.entry(first_key)?.current)
    }

    fn entry(&self, key: &Key) -> Result<Entry> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        Ok(match self.entries.get(key)? {
            Some(entry) => entry,
            None if self.tracks_all_rows => Entry::unchanged(key),
            None => Entry::default(),
        })
    }

    /// Follows the changes of one write.
    pub(super) fn record<'c>(&mut self, table: &Table, changes: impl Iterator<Item = &'c RowChange>) -> Result<()> {
        // Only the cursor fails then, and not the session's writes.
        if self.failure.is_some() {
            return Ok(());
        }
        let key_of = |row: &Row| -> Result<Key> {
            Ok((table.id.0, row_id::key_bytes(&row_id::encode(0, &table.key_of(row))?)?.into()))
        };
        // Find all rows before moving any, because one can take the old key of another.
        let mut changed = Vec::new();
        for change in changes {
            let (old, new) = match change {
                RowChange::Insert(_) => continue,
                RowChange::Update { old, new } => (old, Some(new)),
                RowChange::Delete(old) => (old, None),
            };
            let old_key = key_of(old)?;
            if let Some(first_key) = self.entry(&old_key)?.holder {
                changed.push(((table.id.0, first_key), old_key, new.map(key_of).transpose()?));
            }
        }
        for (first_key, old_key, new_key) in changed {
            self.move_row(first_key, old_key, new_key)?;
        }
        Ok(())
    }

    /// Records the update of a row, or its deletion if it has no new key.
    fn move_row(&mut self, first_key: Key, old_key: Key, new_key: Option<Key>) -> Result<()> {
        self.has_changes = true;
        let current = new_key.as_ref().map(|(_, bytes)| bytes.clone());
        if new_key.as_ref() != Some(&old_key) {
            let own = Some(first_key.1.clone());
            // Another row of the same write may have taken the key already.
            self.modify(old_key, |entry| {
                if entry.holder == own {
                    entry.holder = None;
                }
            })?;
            if let Some(new_key) = new_key {
                self.modify(new_key, |entry| entry.holder = own)?;
            }
        }
        let is_held = self.is_held;
        self.modify(first_key, |entry| {
            entry.current = current;
            entry.is_changed |= !is_held;
        })
    }

    fn modify(&mut self, key: Key, change: impl FnOnce(&mut Entry)) -> Result<()> {
        let earlier = self.entry(&key)?;
        let mut entry = earlier.clone();
        change(&mut entry);
        if entry == earlier {
            return Ok(());
        }
        // The log comes first, so that the rollback after an error finds every change.
        self.undo_log.push((key.clone(), earlier), &*self.space)?;
        self.entries.insert(key, entry, &*self.space)
    }

    pub(super) fn savepoint(&mut self, savepoint: u64) {
        // Those with the same or a higher number have been released.
        self.savepoints.retain(|(other, _)| *other < savepoint);
        self.savepoints.push((savepoint, self.undo_log.len()));
    }

    pub(super) fn rollback_to(&mut self, savepoint: u64) {
        let length = self.savepoints.iter().find(|(own, _)| *own == savepoint).map_or(0, |(_, length)| *length);
        self.undo(length);
    }

    pub(super) fn end_transaction(&mut self, committed: bool) {
        self.is_held = true;
        if !committed {
            self.undo(0);
        }
        self.undo_log = Spool::default();
        self.savepoints.clear();
    }

    /// Applies the log backward, until it has this length.
    fn undo(&mut self, length: usize) {
        while self.failure.is_none() && self.undo_log.len() > length {
            let start = self.undo_log.len().saturating_sub(UNDO_BATCH).max(length);
            self.failure = self.undo_batch(start).err();
        }
    }

    fn undo_batch(&mut self, start: usize) -> Result<()> {
        let mut records = Vec::new();
        while start + records.len() < self.undo_log.len() {
            let further = self.undo_log.read_from(start + records.len())?;
            records.extend(further);
        }
        for (key, mut earlier) in records.into_iter().rev() {
            if self.is_held {
                earlier.is_changed = self.is_changed(&key)?;
            }
            self.entries.insert(key, earlier, &*self.space)?;
        }
        self.undo_log.truncate(start);
        Ok(())
    }
}

#[derive(Clone, Default)]
struct Entries;

impl Codec for Entries {
    type Item = Entry;

    fn size(entry: &Entry) -> usize {
        let key_bytes = |key: &Option<KeyBytes>| key.as_ref().map_or(0, |key| key.len());
        size_of::<Entry>() + key_bytes(&entry.holder) + key_bytes(&entry.current)
    }

    fn encode(&mut self, entry: &Entry, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(&(entry.holder.as_deref(), entry.current.as_deref(), entry.is_changed), out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Entry> {
        let holder: Option<&[u8]> = spool::decode(&mut bytes)?;
        let current: Option<&[u8]> = spool::decode(&mut bytes)?;
        let is_changed = spool::decode(&mut bytes)?;
        Ok(Entry { holder: holder.map(KeyBytes::from), current: current.map(KeyBytes::from), is_changed })
    }
}

#[derive(Clone, Default)]
struct UndoRecords;

impl Codec for UndoRecords {
    type Item = (Key, Entry);

    fn size((key, entry): &(Key, Entry)) -> usize {
        size_of::<Key>() + key.1.len() + Entries::size(entry)
    }

    fn encode(&mut self, (key, entry): &(Key, Entry), out: &mut Vec<u8>) -> Result<()> {
        spool::encode(&(key.0, &*key.1), out)?;
        Entries.encode(entry, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<(Key, Entry)> {
        let table: u32 = spool::decode(&mut bytes)?;
        let key: &[u8] = spool::decode(&mut bytes)?;
        Ok(((table, KeyBytes::from(key)), Entries.decode(bytes)?))
    }
}
