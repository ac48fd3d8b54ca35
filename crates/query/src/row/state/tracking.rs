//! Follows the table rows behind a cursor through the later writes of its session.
//!
//! A key does not identify a row for long: an update can change it, and another row can then take it.
//!
//! Invariant: while a tracker exists, it learns of every update and delete, and of every rollback that undoes one.
//! A session therefore creates its savepoints, and rolls back to them, only through [`RowTrackers`].

use super::row_history::{Key, RowHistory};
use crate::interrupt::Interrupt;
use crate::row::bound::plan::RowPlan;
use crate::row_spool::RowSpool;
use crate::{row_address, row_id};
use atoll_model::{RelationId, Result, Row, Table, Value};
use atoll_ports::cluster::Savepoints;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::RowChange;
use atoll_ports::spool::{Rows, SpillSpace, Spool};
use atoll_sql::types::Datum;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The number of rows after which [`RowTrackers::track`] checks for an interrupt.
const INTERRUPT_ROWS: usize = 4096;

/// The trackers of a session.
#[derive(Default)]
pub struct RowTrackers(RareMutex<Vec<Weak<RowTracker>>>);

/// The table rows behind the result of one query.
pub struct RowTracker {
    /// The table of each row ID that the query returns, if it is a stored table.
    tables: Vec<Option<RelationId>>,
    skips_changed_rows: bool,
    origins: Mutex<Origins>,
    history: Mutex<RowHistory>,
    space: Arc<dyn SpillSpace>,
}

/// For each result row, its row ID in each of the tracker's tables, or NULL.
#[derive(Default)]
struct Origins {
    ids: Spool<Rows>,
    /// The spilled IDs that were read last.
    page: Vec<Row>,
    /// The index of the first row of `page`.
    page_start: usize,
}

impl Origins {
    fn get(&mut self, row: usize) -> Result<&Row> {
        if row < self.ids.head().len() {
            return Ok(&self.ids.head()[row]);
        }
        if !(self.page_start..self.page_start + self.page.len()).contains(&row) {
            self.page = self.ids.read_from(row)?;
            self.page_start = row;
        }
        Ok(&self.page[row - self.page_start])
    }
}

impl RowTrackers {
    /// Removes the row IDs from the result of a plan, and tracks their rows.
    pub(crate) fn track(
        &self,
        plan: &RowPlan,
        result: &mut RowSpool,
        space: Arc<dyn SpillSpace>,
        interrupt: &Interrupt,
    ) -> Result<Arc<RowTracker>> {
        let mut tracker = RowTracker::new(plan, RowHistory::of_listed_rows(space.clone()), space);
        let history = tracker.history.get_mut();
        for row in std::mem::take(result) {
            let mut row = row?;
            let mut ids = Row::with_capacity(tracker.tables.len());
            for (id, table) in row.drain(plan.columns.len()..).zip(&tracker.tables) {
                let Some(table) = table.filter(|_| !id.is_null()) else {
                    ids.push(Value::Null);
                    continue;
                };
                let id: &[u8] = id.get()?;
                history.add(key(table, id)?)?;
                ids.push(Value::Bytea(id.to_vec()));
            }
            tracker.origins.get_mut().ids.push(ids, &*tracker.space)?;
            result.push(row, &*tracker.space)?;
            if result.len().is_multiple_of(INTERRUPT_ROWS) {
                interrupt.check()?;
            }
        }
        Ok(self.add(tracker))
    }

    /// Tracks all rows of the tables that a query locks, for [`RowTracker::is_changed`].
    pub(crate) fn track_tables(&self, plan: &RowPlan, space: Arc<dyn SpillSpace>) -> Arc<RowTracker> {
        self.add(RowTracker::new(plan, RowHistory::of_all_rows(space.clone()), space))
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
        affected.try_for_each(|tracker| tracker.history.lock().record(table, changes.clone()))
    }

    /// Creates a savepoint of the session's transaction.
    pub fn savepoint(&self, txn: &dyn Savepoints) -> u64 {
        let savepoint = txn.savepoint();
        for tracker in self.all() {
            tracker.history.lock().savepoint(savepoint);
        }
        savepoint
    }

    /// Rolls the session's transaction back to a savepoint.
    pub fn rollback_to(&self, txn: &dyn Savepoints, savepoint: u64) {
        txn.rollback_to(savepoint);
        for tracker in self.all() {
            tracker.history.lock().rollback_to(savepoint);
        }
    }

    /// Notes the end of the transaction, which a procedure's loop can outlive.
    pub fn end_transaction(&self, committed: bool) {
        for tracker in self.all() {
            tracker.history.lock().end_transaction(committed);
        }
    }
}

fn key(table: RelationId, id: &[u8]) -> Result<Key> {
    Ok((table.0, row_id::key_bytes(id)?.into()))
}

impl RowTracker {
    fn new(plan: &RowPlan, history: RowHistory, space: Arc<dyn SpillSpace>) -> Self {
        let ids = &plan.addresses.row_ids;
        RowTracker {
            tables: ids.iter().map(|id| Some(plan.find_table(&id.table)?.table.id)).collect(),
            skips_changed_rows: ids.iter().all(|id| id.is_locked_on_fetch),
            origins: Mutex::default(),
            history: Mutex::new(history),
            space,
        }
    }

    /// Returns true if the session has updated or deleted the row with this ID since the query began.
    pub(crate) fn is_changed(&self, table: RelationId, id: &[u8]) -> Result<bool> {
        let history = self.history.lock();
        Ok(history.has_changes() && history.is_changed(&key(table, id)?)?)
    }

    /// Like [`RowTracker::skips`], for the result row with these IDs.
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
        let mut origins = self.origins.lock();
        origins.ids.push(ids.to_vec(), &*self.space)?;
        Ok(origins.ids.len() - 1)
    }

    /// Returns true if a fetch passes over the result row with this index. As in PostgreSQL, a locking query omits the
    /// rows that its own transaction has updated or deleted since the query began.
    ///
    /// # Errors
    /// Those of spilling.
    pub fn skips(&self, row: usize) -> Result<bool> {
        if !self.skips_changed_rows || !self.history.lock().has_changes() {
            return Ok(false);
        }
        self.skips_ids(self.origins.lock().get(row)?)
    }

    /// Returns the current `ctid` of the row of `table` behind a result row, or NULL if that row is deleted. Returns
    /// `None` unless the query identifies exactly one row of the table.
    ///
    /// # Errors
    /// Those of spilling.
    pub fn address(&self, row: usize, table: RelationId) -> Result<Option<Datum>> {
        let mut origins = self.origins.lock();
        let mut found = origins.get(row)?.iter().zip(&self.tables).filter(|(_, own)| **own == Some(table));
        let (Some((Value::Bytea(id), _)), None) = (found.next(), found.next()) else { return Ok(None) };
        let current = self.history.lock().current_key(&key(table, id)?)?;
        Ok(Some(current.map_or(Datum::Null, |current| row_address::of_key(&current).into())))
    }
}
