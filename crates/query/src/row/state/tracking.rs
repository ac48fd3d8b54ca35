//! Follows the table rows behind a cursor through the later writes of its session.
//!
//! A key does not identify a row for long: an update can change it, and another row can then take it.
//!
//! Invariant: while a tracker exists, it learns of every update and delete, and of every rollback that undoes one.
//! A session therefore creates its savepoints, and rolls back to them, only through [`RowTrackers`].

use crate::row::bound::plan::RowPlan;
use crate::row::buffers::usage::Usage;
use crate::row_spool::RowSpool;
use crate::{row_address, row_id};
use atoll_model::{RelationId, Result, Row, Table, Value};
use atoll_ports::cluster::Savepoints;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::RowChange;
use atoll_ports::spool::SpillSpace;
use atoll_sql::types::Datum;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// The approximate memory of a tracked row, without its key.
const TRACKED_ROW_BYTES: usize = 112;

/// A table and the encoded key of one of its rows.
type Key = (RelationId, Arc<[u8]>);

/// The trackers of a session.
#[derive(Default)]
pub struct RowTrackers(RareMutex<Vec<Weak<RowTracker>>>);

/// The table rows behind the result of one query.
pub struct RowTracker {
    /// The table of each row ID that the query returns, if it is a stored table.
    tables: Vec<Option<RelationId>>,
    skips_changed_rows: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// For each result row and each of the tracker's tables, an index in `rows`.
    origins: Vec<Option<usize>>,
    rows: Vec<TrackedRow>,
    by_key: HashMap<Key, usize>,
    /// If all rows are tracked, those in `rows` by the key that they had when the query began.
    by_first_key: HashMap<Key, usize>,
    /// The earlier states of rows. It has at most one entry for each write of the transaction.
    undo_log: Vec<(usize, TrackedRow)>,
    /// The savepoints since the query, each with the length that the log had.
    savepoints: Vec<(u64, usize)>,
    /// True once the query's transaction has ended. PostgreSQL fetches all remaining rows at that point.
    is_held: bool,
    /// True if the query is still running, so that any row may be in its result.
    tracks_all_rows: bool,
    /// The memory for the rows of a complete result.
    usage: Usage,
}

#[derive(Clone, PartialEq)]
struct TrackedRow {
    /// `None` if the row is deleted.
    key: Option<Key>,
    is_changed: bool,
}

impl RowTrackers {
    /// Removes the row IDs from the result of a plan, and tracks their rows. Returns `None` if the plan has no IDs.
    ///
    /// # Errors
    /// 22023 if `result` is not that of the plan, and 53200 if its keys do not fit in memory.
    pub fn track(
        &self,
        plan: &RowPlan,
        result: &mut RowSpool,
        space: &dyn SpillSpace,
    ) -> Result<Option<Arc<RowTracker>>> {
        if plan.addresses.row_ids.is_empty() {
            return Ok(None);
        }
        let tables = tables(plan);
        let mut state = State::default();
        for row in std::mem::take(result) {
            let mut row = row?;
            for (id, table) in row.drain(plan.columns.len()..).zip(&tables) {
                let origin = match table {
                    Some(table) if !id.is_null() => {
                        let key = row_id::key_bytes(id.get()?)?;
                        state.usage.add_bytes(TRACKED_ROW_BYTES + key.len())?;
                        Some(state.add((*table, key.into())))
                    }
                    _ => None,
                };
                state.origins.push(origin);
            }
            result.push(row, space)?;
        }
        let skips_changed_rows = skips_changed_rows(plan);
        Ok(Some(self.add(RowTracker { tables, skips_changed_rows, state: Mutex::new(state) })))
    }

    /// Tracks all rows of the tables that a query locks, for [`RowTracker::is_changed`].
    pub(crate) fn track_tables(&self, plan: &RowPlan) -> Arc<RowTracker> {
        let state = Mutex::new(State { tracks_all_rows: true, ..State::default() });
        self.add(RowTracker { tables: tables(plan), skips_changed_rows: skips_changed_rows(plan), state })
    }

    fn add(&self, tracker: RowTracker) -> Arc<RowTracker> {
        let tracker = Arc::new(tracker);
        let mut trackers = self.0.lock();
        trackers.retain(|tracker| tracker.strong_count() > 0);
        trackers.push(Arc::downgrade(&tracker));
        tracker
    }

    fn all(&self) -> Vec<Arc<RowTracker>> {
        self.0.if_used(|trackers| trackers.iter().filter_map(Weak::upgrade).collect()).unwrap_or_default()
    }

    /// Returns true if no cursor tracks its rows.
    pub fn is_empty(&self) -> bool {
        !self.0.is_used_and(|trackers| trackers.iter().any(|tracker| tracker.strong_count() > 0))
    }

    /// Returns true if a cursor tracks rows of this table.
    pub(crate) fn tracks(&self, table: RelationId) -> bool {
        self.all().iter().any(|tracker| tracker.tables.contains(&Some(table)))
    }

    pub(crate) fn record<'c>(&self, table: &Table, changes: impl Iterator<Item = &'c RowChange> + Clone) -> Result<()> {
        let mut affected = self.all().into_iter().filter(|tracker| tracker.tables.contains(&Some(table.id)));
        affected.try_for_each(|tracker| tracker.state.lock().record(table, changes.clone()))
    }

    /// Creates a savepoint of the session's transaction.
    pub fn savepoint(&self, txn: &dyn Savepoints) -> u64 {
        let savepoint = txn.savepoint();
        for tracker in self.all() {
            let State { savepoints, undo_log, .. } = &mut *tracker.state.lock();
            // Those with the same or a higher number have been released.
            savepoints.retain(|(other, _)| *other < savepoint);
            savepoints.push((savepoint, undo_log.len()));
        }
        savepoint
    }

    /// Rolls the session's transaction back to a savepoint.
    pub fn rollback_to(&self, txn: &dyn Savepoints, savepoint: u64) {
        txn.rollback_to(savepoint);
        for tracker in self.all() {
            let mut state = tracker.state.lock();
            let length = state.savepoints.iter().find(|(own, _)| *own == savepoint).map_or(0, |(_, length)| *length);
            state.undo(length);
        }
    }

    /// Notes the end of the transaction, which a procedure's loop can outlive.
    pub fn end_transaction(&self, committed: bool) {
        for tracker in self.all() {
            let mut state = tracker.state.lock();
            state.is_held = true;
            if !committed {
                state.undo(0);
            }
            state.undo_log.clear();
            state.savepoints.clear();
        }
    }
}

fn tables(plan: &RowPlan) -> Vec<Option<RelationId>> {
    plan.addresses.row_ids.iter().map(|id| Some(plan.find_table(&id.table)?.table.id)).collect()
}

fn skips_changed_rows(plan: &RowPlan) -> bool {
    plan.addresses.row_ids.iter().all(|id| id.is_locked_on_fetch)
}

impl RowTracker {
    /// Returns true if the session has updated or deleted the row with this ID since [`RowTrackers::track_tables`].
    pub(crate) fn is_changed(&self, table: RelationId, id: &[u8]) -> Result<bool> {
        let key: Key = (table, row_id::key_bytes(id)?.into());
        let state = self.state.lock();
        Ok(state.by_first_key.get(&key).is_some_and(|index| state.rows[*index].is_changed))
    }

    /// Like [`RowTracker::skips`], for a running query's result row with these IDs.
    pub(crate) fn skips_ids(&self, ids: &[Value]) -> Result<bool> {
        for (id, table) in ids.iter().zip(&self.tables) {
            if let (Value::Bytea(id), Some(table)) = (id, table)
                && self.is_changed(*table, id)?
            {
                return Ok(self.skips_changed_rows);
            }
        }
        Ok(false)
    }

    /// Adds a result row of a running query, given its IDs. Returns its index.
    pub(crate) fn add_result_row(&self, ids: &[Value]) -> Result<usize> {
        let mut state = self.state.lock();
        let mut origins = vec![None; self.tables.len()];
        for ((id, table), origin) in ids.iter().zip(&self.tables).zip(&mut origins) {
            if let (Value::Bytea(id), Some(table)) = (id, table) {
                *origin = Some(state.original((*table, row_id::key_bytes(id)?.into())));
            }
        }
        let index = state.origins.len().checked_div(origins.len()).unwrap_or(0);
        state.origins.extend(origins);
        Ok(index)
    }

    fn origins<'s>(&self, state: &'s State, row: usize) -> &'s [Option<usize>] {
        &state.origins[row * self.tables.len()..][..self.tables.len()]
    }

    /// Returns true if a fetch passes over the result row with this index. As in PostgreSQL, a locking query omits the
    /// rows that its own transaction has updated or deleted since the query began.
    pub fn skips(&self, row: usize) -> bool {
        let state = self.state.lock();
        self.skips_changed_rows && self.origins(&state, row).iter().flatten().any(|index| state.rows[*index].is_changed)
    }

    /// Returns the current `ctid` of the row of `table` behind a result row, or NULL if that row is deleted. Returns
    /// `None` unless the query identifies exactly one row of the table.
    pub fn address(&self, row: usize, table: RelationId) -> Option<Datum> {
        let state = self.state.lock();
        let mut found = self.origins(&state, row).iter().zip(&self.tables).filter(|(_, own)| **own == Some(table));
        let (Some((Some(index), _)), None) = (found.next(), found.next()) else { return None };
        Some(state.rows[*index].key.as_ref().map_or(Datum::Null, |(_, key)| row_address::of_key(key).into()))
    }
}

impl State {
    fn add(&mut self, key: Key) -> usize {
        *self.by_key.entry(key.clone()).or_insert_with(|| {
            self.rows.push(TrackedRow { key: Some(key), is_changed: false });
            self.rows.len() - 1
        })
    }

    /// Returns the row that had `key` when the running query began.
    fn original(&mut self, key: Key) -> usize {
        if let Some(index) = self.by_first_key.get(&key) {
            return *index;
        }
        let index = self.add(key.clone());
        self.by_first_key.insert(key, index);
        index
    }

    fn record<'c>(&mut self, table: &Table, changes: impl Iterator<Item = &'c RowChange>) -> Result<()> {
        let key_of = |row: &Row| -> Result<Key> {
            Ok((table.id, row_id::key_bytes(&row_id::encode(0, &table.key_of(row))?)?.into()))
        };
        // Find all rows before moving any, because one can take the old key of another.
        let mut changed = Vec::new();
        for change in changes {
            let (old, new) = match change {
                RowChange::Insert(_) => continue,
                RowChange::Update { old, new } => (old, Some(new)),
                RowChange::Delete(old) => (old, None),
            };
            let key = key_of(old)?;
            let index = match self.by_key.get(&key).copied() {
                Some(index) => index,
                // A row that has taken the key of a tracked one is newer than the query.
                None if self.tracks_all_rows && !self.by_first_key.contains_key(&key) => self.original(key),
                None => continue,
            };
            changed.push((index, TrackedRow { key: new.map(key_of).transpose()?, is_changed: true }));
        }
        for (index, row) in changed {
            let earlier = self.replace(index, row);
            if earlier != self.rows[index] {
                self.undo_log.push((index, earlier));
            }
        }
        Ok(())
    }

    fn undo(&mut self, length: usize) {
        while self.undo_log.len() > length
            && let Some((index, row)) = self.undo_log.pop()
        {
            self.replace(index, row);
        }
    }

    fn replace(&mut self, index: usize, mut row: TrackedRow) -> TrackedRow {
        let current = &mut self.rows[index];
        if let Some(key) = &current.key
            && self.by_key.get(key) == Some(&index)
        {
            self.by_key.remove(key);
        }
        self.by_key.extend(row.key.clone().map(|key| (key, index)));
        if self.is_held {
            row.is_changed = current.is_changed;
        }
        std::mem::replace(current, row)
    }
}
