//! Writes rows, maintains their index entries and enforces uniqueness.
//!
//! A transaction that inserts a row locks its key. A transaction that inserts *or removes* a unique value locks that
//! value. An insert therefore waits for a transaction that is removing the value, as in PostgreSQL, and uniqueness is
//! checked against committed data only. The caller must lock the rows that it updates or deletes
//! ([`TableCodec::lock_rows`]), at least in `NoKeyExclusive` mode.
//!
//! Invariant: a row is deleted, or one of its unique keys is changed, only under an `Exclusive` lock.
//! [`TableCodec::apply`] upgrades the caller's lock if necessary. Test: `row_locks::on_embedded_sites`.
//!
//! Invariant: in a serializable transaction, a check of a key passes only if it would also pass in the snapshot
//! ([`check_unchanged`]). Test: `random_schedules_on_one_server`, in `serializable_write_rejects_freed_key.sql`.
//!
//! Invariant: a transaction with one snapshot never adds a key that a row of that snapshot still has. Its write would
//! hide the old row in one index, but not in the others. Test: `freed_keys_are_refused`.

use super::codec::{IndexCodec, IndexEntry, TableCodec};
use super::context::WriteContext;
use super::row::{RowEncoder, corrupt};
use crate::kv::{Isolation, LockMode, Writer};
use atoll_model::{ColumnMask, Error, ErrorKind, Result, Row, Value, probes, runs_costly_checks};
use std::ops::Bound;

/// Length of the fragment and index prefix of a storage key. Locks are taken on the rest of the key.
pub(super) const KEY_PREFIX_LEN: usize = 6;

/// The bit that marks the lock namespace for the fragments of a table. No namespace of an index has it.
const FRAGMENT_LOCKS: u64 = 1 << 48;

/// Minimum number of new keys in one call that triggers bulk locking and a uniqueness check with a single scan.
const BULK_KEY_THRESHOLD: usize = 32;

/// The size in bytes from which encoded new rows are written together.
const INSERT_GROUP_BYTES: usize = 32 << 10;

/// The number of removed index entries that are deleted together.
const MAX_REMOVED_ENTRIES: usize = 8192;

/// A change to one row. The old row must be the stored one. It may have [unread](atoll_model::UnreadValue) values,
/// which the new row can repeat unless its key differs.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Inserts a row.
    Insert(Row),
    /// Replaces a row.
    Update {
        /// The current row.
        old: Row,
        /// The replacement row.
        new: Row,
    },
    /// Deletes a row.
    Delete(Row),
}

/// The result of locking a row.
#[derive(Clone, Debug, PartialEq)]
pub struct RowLockResult {
    /// False if another transaction holds the lock and the caller chose not to wait.
    pub locked: bool,
    /// The latest version of the row.
    pub row: Option<Row>,
    /// True if the latest version differs from the version in the snapshot.
    pub changed: bool,
}

/// A row that is about to be written.
struct PendingRow<'a> {
    row: &'a Row,
    key: Vec<u8>,
    /// The row that it replaces.
    old: Option<&'a Row>,
    /// True if the key is new and must be checked for uniqueness.
    new_key: bool,
}

impl TableCodec {
    /// Locks rows by key and reads their latest versions. `needed` is that of [`TableCodec::get`].
    ///
    /// A key without values names a lock of the fragment, which conflicts with no lock of a row.
    ///
    /// # Errors
    /// Returns `LockTimeout`, `Deadlock` or `SerializationFailure` on a conflict, and `DataCorrupted` or `Io` if the
    /// read fails.
    pub async fn lock_rows(
        &self,
        context: WriteContext<'_>,
        keys: &[Vec<Value>],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<RowLockResult>> {
        let WriteContext { txn, space, fragment, wait } = context;
        let mut results = Vec::with_capacity(keys.len());
        // Leaderless rows are never read at a past time.
        let timed_fragment = self.table.leaderless().is_none().then_some(fragment);
        for values in keys {
            if values.is_empty() {
                let namespace = self.lock_namespace(0) | FRAGMENT_LOCKS;
                let locked = txn.lock(namespace, &fragment.to_be_bytes(), mode, wait).await?;
                results.push(RowLockResult { locked, row: None, changed: false });
                continue;
            }
            let key = self.row_key(fragment, values)?;
            if !txn.lock(self.lock_namespace(0), &key[KEY_PREFIX_LEN..], mode, wait).await? {
                results.push(RowLockResult { locked: false, row: None, changed: false });
                continue;
            }
            let (latest, changed) = txn.read_locked(space, &key, timed_fragment)?;
            let row = self.read_row(latest, needed, || txn.newest_view(space))?;
            results.push(RowLockResult { locked: true, row, changed });
        }
        Ok(results)
    }

    /// Locks `values` in a unique index (0 is the primary key) and returns the latest row that has them. The shared
    /// modes, which foreign key checks use, also lock a row that already has them.
    ///
    /// # Errors
    /// See [`TableCodec::lock_rows`].
    pub async fn find_unique(
        &self,
        context: WriteContext<'_>,
        index: u16,
        values: &[Value],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Option<Row>> {
        let WriteContext { txn, space, fragment, .. } = context;
        let is_shared = matches!(mode, LockMode::KeyShared | LockMode::Shared);
        let read_locked_key = |key: &[u8]| -> Result<_> {
            let latest = txn.latest(space, key)?;
            // In the exclusive modes, a row is a duplicate. The caller reports it, or locks it and thus checks it.
            if is_shared || latest.is_none() {
                check_unchanged(context, key)?;
            }
            Ok(latest)
        };
        let stored = if index == 0 {
            if values.iter().any(Value::is_null) {
                return Ok(None);
            }
            let key = self.row_key(fragment, values)?;
            self.lock_key(context, 0, &key, mode).await?;
            read_locked_key(&key)?
        } else {
            let codec = self.index(index)?;
            let Some(key) = self.unique_entry_key(codec, fragment, values)? else { return Ok(None) };
            if is_shared && let Some(entry) = txn.latest(space, &key)? {
                // A writer locks the row first. It would deadlock with a transaction that has only the value, and then
                // changes the row.
                let row_key = self.row_key_of_entry(codec, fragment, &key, entry.payload())?;
                self.lock_key(context, 0, &row_key, mode).await?;
            }
            self.lock_key(context, index, &key, mode).await?;
            let Some(entry) = read_locked_key(&key)? else { return Ok(None) };
            let row_key = self.row_key_of_entry(codec, fragment, &key, entry.payload())?;
            txn.latest(space, &row_key)?
        };
        match self.read_row(stored, needed, || txn.newest_view(space))? {
            Some(row) => Ok(Some(row)),
            None if index == 0 => Ok(None),
            None => Err(self.with_table_name(corrupt("index entry without row"))),
        }
    }

    /// Locks a storage key of `index`. With `LockWait::Never`, fails if another transaction holds the lock.
    pub(super) async fn lock_key(
        &self,
        context: WriteContext<'_>,
        index: u16,
        key: &[u8],
        mode: LockMode,
    ) -> Result<()> {
        if context.txn.lock(self.lock_namespace(index), &key[KEY_PREFIX_LEN..], mode, context.wait).await? {
            return Ok(());
        }
        Err(self.lock_not_available())
    }

    /// Builds the error for a lock that is unavailable under `NOWAIT`.
    pub fn lock_not_available(&self) -> Error {
        let table = &self.table.name;
        Error::new(ErrorKind::LockTimeout, format!("could not obtain lock on row in relation \"{table}\""))
    }

    /// Applies changes. Removes all old rows and index entries first, then checks and writes the new ones.
    ///
    /// # Errors
    /// Returns `UniqueViolation` for a duplicate key, `LockTimeout` or `Deadlock` on a lock conflict, and `OutOfMemory`
    /// if the transaction grows too large. A serializable transaction gets `SerializationFailure` for a key that was
    /// freed after its snapshot.
    pub async fn apply(&self, context: WriteContext<'_>, changes: &[Change]) -> Result<()> {
        let WriteContext { txn, space, fragment, .. } = context;
        let mut encoder = RowEncoder::default();
        let mut payload = Vec::with_capacity(128);
        let mut pending_rows = Vec::with_capacity(changes.len());
        let mut removed = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        for change in changes {
            atoll_scheduler::step();
            match change {
                Change::Insert(row) => {
                    let key = self.key_of(fragment, row)?;
                    pending_rows.push(PendingRow { row, key, old: None, new_key: true });
                    rows += 1;
                }
                Change::Update { old, new } => {
                    let from = self.key_of(fragment, old)?;
                    let to = self.key_of(fragment, new)?;
                    let new_key = from != to;
                    if new_key
                        || self.indexes.iter().any(|index| index.unique && self.entry_keys_differ(index, old, new))
                    {
                        self.lock_key(context, 0, &from, LockMode::Exclusive).await?;
                    }
                    for index in self.indexes.iter().filter(|index| new_key || self.entry_keys_differ(index, old, new))
                    {
                        self.remove_entries(context, index, old, &from, &mut removed).await?;
                    }
                    if new_key {
                        if self.has_large_values(old) {
                            bytes -= self.delete_large_values(context, &from)?;
                        }
                        txn.delete(space, &from)?;
                    }
                    pending_rows.push(PendingRow { row: new, key: to, old: Some(old), new_key });
                }
                Change::Delete(row) => {
                    let key = self.key_of(fragment, row)?;
                    self.lock_key(context, 0, &key, LockMode::Exclusive).await?;
                    for index in &self.indexes {
                        self.remove_entries(context, index, row, &key, &mut removed).await?;
                    }
                    if self.has_large_values(row) {
                        bytes -= self.delete_large_values(context, &key)?;
                    } else {
                        payload.clear();
                        encoder.encode(&self.slots, row, &mut payload)?;
                        bytes -= payload.len() as i64;
                    }
                    txn.delete(space, &key)?;
                    rows -= 1;
                }
            }
        }
        delete_in_order(context, &mut removed)?;
        // Hidden row IDs are never reused, so they need no uniqueness check.
        if !self.table.has_hidden_key() {
            let new_keys: Vec<_> =
                pending_rows.iter().filter(|i| i.new_key).map(|i| (i.key.as_slice(), i.row)).collect();
            self.lock_and_check_unique(context, None, &new_keys).await?;
        }
        let is_plain_insert = |pending: &PendingRow<'_>| pending.old.is_none() && !self.has_large_values(pending.row);
        if pending_rows.len() >= min_bulk_keys() && pending_rows.iter().all(is_plain_insert) {
            bytes += self.insert_rows(context, &pending_rows)?;
        } else {
            let mut writer = txn.writer(space)?;
            for PendingRow { row, key, old, new_key } in &pending_rows {
                if self.has_large_values(row) || old.is_some_and(|old| self.has_large_values(old)) {
                    // The writer blocks the transaction's reads.
                    drop(writer);
                    let replaced = old.filter(|_| !*new_key).map(Vec::as_slice);
                    bytes += self.put_large_row(context, key, row, replaced)?;
                    writer = txn.writer(space)?;
                    continue;
                }
                payload.clear();
                encoder.encode(&self.slots, row, &mut payload)?;
                if *new_key {
                    writer.put_new(key, &payload)?;
                } else {
                    writer.put(key, &payload)?;
                }
                if old.is_none() {
                    bytes += payload.len() as i64;
                }
            }
        }
        for index in &self.indexes {
            let mut entries = Vec::with_capacity(pending_rows.len());
            for PendingRow { row, key, old, new_key } in &pending_rows {
                atoll_scheduler::step();
                if *new_key || old.is_none_or(|old| self.entry_keys_differ(index, old, row)) {
                    entries.extend(self.index_entries(index, fragment, row, key)?.map(|entry| (entry, *row)));
                } else if let Some(old) = old.filter(|_| !index.covered.is_empty())
                    && let Some(entry) = self.index_entries(index, fragment, row, key)?.next()
                    && entry.payload != self.covered_values(index, old)?
                {
                    txn.put(space, &entry.key, &entry.payload)?;
                }
            }
            self.add_entries(context, index, &entries).await?;
        }
        txn.record_size_change(space, fragment, rows, bytes);
        if runs_costly_checks() {
            self.check_writes(context, changes)?;
        }
        Ok(())
    }

    /// Writes new rows that have no large values. Returns their size in bytes.
    fn insert_rows(&self, context: WriteContext<'_>, mut rows: &[PendingRow<'_>]) -> Result<i64> {
        let mut writer = context.txn.writer(context.space)?;
        let mut encoder = RowEncoder::default();
        let mut payloads: Vec<u8> = Vec::new();
        let mut spans = Vec::new();
        let mut bytes = 0;
        while !rows.is_empty() {
            payloads.clear();
            while payloads.len() < INSERT_GROUP_BYTES
                && let Some(pending) = rows.split_off_first()
            {
                atoll_scheduler::step();
                let start = payloads.len();
                encoder.encode(&self.slots, pending.row, &mut payloads)?;
                spans.push((pending.key.as_slice(), start..payloads.len()));
            }
            let entries: Vec<(&[u8], &[u8])> = spans.drain(..).map(|(key, span)| (key, &payloads[span])).collect();
            writer.put_all_new(&entries)?;
            bytes += payloads.len() as i64;
        }
        Ok(bytes)
    }

    /// Adds the keys of a row's entries to those that will be [deleted](delete_in_order).
    async fn remove_entries(
        &self,
        context: WriteContext<'_>,
        index: &IndexCodec,
        row: &[Value],
        row_key: &[u8],
        removed: &mut Vec<Vec<u8>>,
    ) -> Result<()> {
        let WriteContext { txn, space, .. } = context;
        let with_terms = match index.unread_terms(row) {
            Some(needed) => self.read_row(txn.latest(space, row_key)?, needed, || txn.newest_view(space))?,
            None => None,
        };
        let row = with_terms.as_deref().unwrap_or(row);
        if index.removals.is_some() {
            // The future of every write would otherwise have room for this.
            return Box::pin(self.record_removals(context, index, row, row_key, removed)).await;
        }
        for entry in self.index_entries(index, context.fragment, row, row_key)? {
            if entry.exclusive {
                self.lock_key(context, index.id, &entry.key, LockMode::Exclusive).await?;
            }
            removed.push(entry.key);
        }
        if removed.len() < MAX_REMOVED_ENTRIES { Ok(()) } else { delete_in_order(context, removed) }
    }

    async fn add_entries(
        &self,
        context: WriteContext<'_>,
        index: &IndexCodec,
        entries: &[(IndexEntry, &Row)],
    ) -> Result<()> {
        if index.unique {
            let new_keys: Vec<_> =
                entries.iter().filter(|(e, _)| e.exclusive).map(|(e, row)| (e.key.as_slice(), *row)).collect();
            self.lock_and_check_unique(context, Some(index), &new_keys).await?;
        }
        // An entry that contains the row key cannot exist yet: either the row is new or the old entry was removed
        // earlier.
        let mut writer = context.txn.writer(context.space)?;
        // Later uniqueness checks read the entries of a unique index, so they are kept in order.
        let write = if index.unique { Writer::put_new } else { Writer::append };
        entries.iter().try_for_each(|(entry, _)| write(&mut writer, &entry.key, &entry.payload))
    }

    /// Locks new primary keys or unique index keys and checks that they do not exist yet.
    async fn lock_and_check_unique(
        &self,
        context: WriteContext<'_>,
        index: Option<&IndexCodec>,
        new_keys: &[(&[u8], &Row)],
    ) -> Result<()> {
        let index_id = index.map_or(0, |index| index.id);
        let mut sorted: Vec<usize> = (0..new_keys.len()).collect();
        if !new_keys.is_sorted_by(|a, b| a.0 < b.0) {
            sorted.sort_unstable_by_key(|i| new_keys[*i].0);
            if let Some(pair) = sorted.windows(2).find(|pair| new_keys[pair[0]].0 == new_keys[pair[1]].0) {
                return Err(self.unique_violation(index, new_keys[pair[1]].1));
            }
        }
        if sorted.len() >= min_bulk_keys() {
            let keys: Vec<&[u8]> = sorted.iter().map(|i| &new_keys[*i].0[KEY_PREFIX_LEN..]).collect();
            if !context.txn.lock_run(self.lock_namespace(index_id), &keys, context.wait).await? {
                return Err(self.lock_not_available());
            }
        } else {
            for i in &sorted {
                self.lock_key(context, index_id, new_keys[*i].0, LockMode::Exclusive).await?;
            }
        }
        match find_existing_key(context, new_keys, &sorted)? {
            Some(i) => Err(self.unique_violation(index, new_keys[i].1)),
            None => Ok(()),
        }
    }
}

fn min_bulk_keys() -> usize {
    probes::threshold("rows: new keys that are locked and written together", 2, BULK_KEY_THRESHOLD)
}

/// Takes keys and deletes them. The write set appends ascending keys, and must search and move entries for others.
fn delete_in_order(context: WriteContext<'_>, keys: &mut Vec<Vec<u8>>) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    keys.sort_unstable();
    context.txn.preload(context.space, keys);
    let mut writer = context.txn.writer(context.space)?;
    keys.drain(..).try_for_each(|key| writer.delete(&key))
}

/// Returns the position in `new_keys` of a key that already exists, if any. `sorted` lists the positions in ascending
/// key order.
fn find_existing_key(context: WriteContext<'_>, new_keys: &[(&[u8], &Row)], sorted: &[usize]) -> Result<Option<usize>> {
    let mut remaining = sorted;
    // Above `ReadCommitted`, each key is also compared with the snapshot, and may be recorded in a read set.
    let has_one_snapshot = context.txn.options().isolation != Isolation::ReadCommitted;
    if let [first, .., last] = sorted
        && sorted.len() >= min_bulk_keys()
        && !has_one_snapshot
    {
        // New keys are often greater than all existing keys, as in a load in key order. Few entries then fall between
        // the first and last new key, and scanning them is cheaper than one point read per key. If the scan finds many
        // entries, fall back to point reads.
        let mut budget = sorted.len() / 2;
        let view = context.txn.newest_view(context.space);
        let mut scan_completed = true;
        for entry in view.scan(Bound::Included(new_keys[*first].0), Bound::Included(new_keys[*last].0), false) {
            let (key, _) = entry?;
            while let [next, rest @ ..] = remaining
                && new_keys[*next].0 < key.as_ref()
            {
                remaining = rest;
            }
            if remaining.first().is_some_and(|next| new_keys[*next].0 == key.as_ref()) {
                return Ok(remaining.first().copied());
            }
            if budget == 0 {
                scan_completed = false;
                break;
            }
            budget -= 1;
        }
        if scan_completed {
            return Ok(None);
        }
    }
    for i in remaining {
        if context.txn.latest(context.space, new_keys[*i].0)?.is_some() {
            return Ok(Some(*i));
        }
        if has_one_snapshot {
            // At these levels, a change is an error.
            context.txn.changed(context.space, new_keys[*i].0)?;
        }
    }
    Ok(None)
}

/// Fails a serializable transaction if another has changed a locked key since its snapshot.
///
/// Checks of keys read the latest state. The validation at commit does not cover them, because it skips a transaction
/// that has rolled back all its writes to a savepoint.
fn check_unchanged(context: WriteContext<'_>, key: &[u8]) -> Result<()> {
    if context.txn.options().isolation == Isolation::Serializable {
        // At this level, a change is an error.
        context.txn.changed(context.space, key)?;
    }
    Ok(())
}
