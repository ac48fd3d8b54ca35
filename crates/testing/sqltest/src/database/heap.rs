//! The rows of one table, with a hash index for each unique key.
//!
//! Invariant: rows are scanned in the order in which they were last written, as in a PostgreSQL table that has never
//! been vacuumed. A row keeps its ID when it is updated.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Table, UniqueKey};
use atoll_sql::eval::RowId;
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::{Datum, Settings};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// A position in the scan order.
type Slot = i64;

#[derive(Clone)]
pub(super) struct Row {
    pub id: RowId,
    pub values: Arc<[Datum]>,
}

#[derive(Clone, Default)]
pub(super) struct Heap {
    rows: BTreeMap<Slot, Row>,
    slots: HashMap<RowId, Slot>,
    /// The rows by the name of a unique key and their value in it. Values that contain NULL are omitted.
    index: HashMap<(Name, Vec<u8>), RowId>,
    next_slot: Slot,
}

impl Heap {
    /// Creates a heap with the given rows. Columns that a row lacks are NULL.
    pub fn build(table: &Table, rows: Vec<Vec<Datum>>, settings: &Settings) -> Result<Heap> {
        let mut heap = Heap::default();
        for mut row in rows {
            row.resize(table.columns.len(), Datum::Null);
            heap.insert(table, row, settings)?;
        }
        Ok(heap)
    }

    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.values()
    }

    /// Returns a copy of the values of all rows.
    pub fn to_rows(&self) -> Vec<Vec<Datum>> {
        self.rows().map(|row| row.values.to_vec()).collect()
    }

    /// Returns the row that equals `values` in the columns of `key`.
    pub fn find(&self, key: &UniqueKey, values: &[Datum]) -> Result<Option<&Row>> {
        let id = index_entry(key, values)?.and_then(|entry| self.index.get(&entry));
        Ok(id.and_then(|id| self.slots.get(id)).and_then(|slot| self.rows.get(slot)))
    }

    pub fn insert(&mut self, table: &Table, values: Vec<Datum>, settings: &Settings) -> Result<RowId> {
        let id = RowId::from(self.next_slot.to_be_bytes());
        self.append(table, &id, values, settings)?;
        Ok(id)
    }

    pub fn update(&mut self, table: &Table, id: &RowId, values: Vec<Datum>, settings: &Settings) -> Result<()> {
        self.delete(table, id)?;
        self.append(table, id, values, settings)
    }

    pub fn delete(&mut self, table: &Table, id: &RowId) -> Result<()> {
        let Some(row) = self.slots.remove(id).and_then(|slot| self.rows.remove(&slot)) else {
            return Err(Error::internal(format!("a row of table \"{}\" does not exist", table.name)));
        };
        for key in &table.unique_keys {
            if let Some(entry) = index_entry(key, &row.values)? {
                self.index.remove(&entry);
            }
        }
        Ok(())
    }

    /// Stores a row at the end of the scan order. After an error, the heap is inconsistent and must be discarded.
    fn append(&mut self, table: &Table, id: &RowId, values: Vec<Datum>, settings: &Settings) -> Result<()> {
        for key in &table.unique_keys {
            if let Some(entry) = index_entry(key, &values)?
                && self.index.insert(entry, id.clone()).is_some()
            {
                return Err(unique_violation(table, key, &values, settings));
            }
        }
        self.slots.insert(id.clone(), self.next_slot);
        self.rows.insert(self.next_slot, Row { id: id.clone(), values: values.into() });
        self.next_slot += 1;
        Ok(())
    }
}

fn index_entry(key: &UniqueKey, values: &[Datum]) -> Result<Option<(Name, Vec<u8>)>> {
    let mut bytes = Vec::new();
    for &column in &key.columns {
        if values[column].is_null() {
            return Ok(None);
        }
        values[column].append_key(&mut bytes)?;
    }
    Ok(Some((key.name.clone(), bytes)))
}

fn unique_violation(table: &Table, key: &UniqueKey, values: &[Datum], settings: &Settings) -> Error {
    let names: Vec<&str> = key.columns.iter().map(|&column| table.columns[column].name.as_str()).collect();
    let texts: Vec<String> = key.columns.iter().map(|&column| values[column].to_text(settings)).collect();
    Error::new(ErrorKind::UniqueViolation, format!("duplicate key value violates unique constraint \"{}\"", key.name))
        .detail(format!("Key ({})=({}) already exists.", names.join(", "), texts.join(", ")))
        .constraint(key.name.as_str())
        .table(table.name.as_str())
}
