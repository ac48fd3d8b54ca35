//! The tables as one statement sees them.
//!
//! Invariant: scans read the catalog, which the statement does not change. Writes go to a copy of the table's heap.

use super::catalog::Catalog;
use super::heap::Heap;
use atoll_model::Result;
use atoll_sql::algebra::{LockStrength, LockWait, Table, UniqueKey};
use atoll_sql::eval::{RowId, Storage, StoredRow};
use atoll_sql::types::{Datum, Settings};
use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

pub(super) struct StatementStorage<'a> {
    catalog: &'a Catalog,
    settings: &'a Settings,
    changed: RefCell<HashMap<u32, Heap>>,
}

impl<'a> StatementStorage<'a> {
    pub fn new(catalog: &'a Catalog, settings: &'a Settings) -> Self {
        StatementStorage { catalog, settings, changed: RefCell::default() }
    }

    /// Returns the new rows of each table that the statement has written to, by object ID.
    pub fn into_changes(self) -> HashMap<u32, Heap> {
        self.changed.into_inner()
    }

    fn with_current_rows<T>(&self, table: &Table, work: impl FnOnce(&mut Heap) -> Result<T>) -> Result<T> {
        let mut changed = self.changed.borrow_mut();
        let heap = match changed.entry(table.oid) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Heap::clone(self.catalog.get(table.oid)?.table()?.1)),
        };
        work(heap)
    }
}

impl Storage for StatementStorage<'_> {
    fn scan(&self, table: &Table) -> Result<Box<dyn Iterator<Item = Result<StoredRow>> + '_>> {
        let (_, heap) = self.catalog.get(table.oid)?.table()?;
        Ok(Box::new(heap.rows().cloned().map(Ok)))
    }

    fn find_conflict(&self, table: &Table, key: &UniqueKey, values: &[Datum]) -> Result<Option<StoredRow>> {
        self.with_current_rows(table, |heap| Ok(heap.find(key, values)?.cloned()))
    }

    fn insert(&self, table: &Table, values: Vec<Datum>) -> Result<RowId> {
        self.with_current_rows(table, |heap| heap.insert(table, values, self.settings))
    }

    fn update(&self, table: &Table, id: RowId, values: Vec<Datum>) -> Result<()> {
        self.with_current_rows(table, |heap| heap.update(table, id, values, self.settings))
    }

    fn delete(&self, table: &Table, id: RowId) -> Result<()> {
        self.with_current_rows(table, |heap| heap.delete(table, id))
    }

    /// No other session can hold a lock.
    fn lock(&self, _: &Table, _: RowId, _: LockStrength, _: LockWait) -> Result<bool> {
        Ok(true)
    }
}
