//! Finds the row with which a row of INSERT … ON CONFLICT conflicts.
//!
//! Invariants:
//! - A lookup sees the statement's buffered changes as if they had been written.
//! - A lookup locks its values, so no other transaction can create a conflict before the write.

use super::stored_table::StoredTable;
use crate::{datums, row_id};
use atoll_model::{Result, Row};
use atoll_ports::cluster::Transaction;
use atoll_ports::site::{LockMode, LockWait};
use atoll_sql::algebra::{self, UniqueKey};
use atoll_sql::eval::{RowId, StoredRow};
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::Datum;
use std::collections::{HashMap, HashSet};

#[derive(Default)]
pub(super) struct Conflicts {
    /// True if the statement has DO UPDATE.
    updates: bool,
    /// The rows that the statement has inserted or updated, by the name of a unique key and their value in it.
    written: HashMap<(Name, Vec<u8>), RowId>,
    /// The stored rows that the statement has updated or deleted.
    replaced: HashSet<(u32, RowId)>,
    /// The stored row that the last lookup found and locked.
    found: Option<(RowId, Row)>,
}

impl Conflicts {
    pub(super) fn new(updates: bool) -> Self {
        Conflicts { updates, ..Conflicts::default() }
    }

    /// Records a row that the statement has inserted or updated.
    pub(super) fn record_new_version(&mut self, table: &algebra::Table, id: &RowId, values: &[Datum]) -> Result<()> {
        for key in &table.unique_keys {
            self.written.extend(unique_value(key, values)?.map(|value| (value, id.clone())));
        }
        Ok(())
    }

    /// Records a stored row that the statement updates or deletes. Returns it if the last lookup has locked it.
    pub(super) fn record_old_version(&mut self, table: &algebra::Table, id: &RowId) -> Option<Row> {
        self.replaced.insert((table.oid, id.clone()));
        self.found.take().filter(|(found, _)| found == id).map(|(_, row)| row)
    }

    /// Returns the latest row that equals `row` in the columns of `key`.
    pub(super) async fn find(
        &mut self,
        txn: &dyn Transaction,
        stored: &StoredTable,
        key: &UniqueKey,
        row: &[Datum],
    ) -> Result<Option<StoredRow>> {
        let (table, Some(value)) = (&stored.table, unique_value(key, row)?) else { return Ok(None) };
        if let Some(id) = self.written.get(&value) {
            // The evaluator skips or rejects a row that it has written, so it needs no values.
            return Ok(Some(StoredRow { id: Some(id.clone()), values: Vec::new() }));
        }
        let values = key.columns.iter().map(|at| datums::to_stored(&row[*at], &stored.column(*at).ty));
        let values = values.collect::<Result<Vec<_>>>()?;
        let index = table.indexes.iter().find(|index| !key.primary && index.name == key.name).map(|index| index.id);
        let Some((position, mut found)) = txn.find_unique(table, index, &values).await? else { return Ok(None) };
        let keys = [table.key_of(&found)];
        // The lock on the value of an index keeps the row in its place, but does not protect its other columns.
        if self.updates && index.is_some() {
            let mut locked =
                txn.lock(&stored.fragment(position), &keys, LockMode::NoKeyExclusive, LockWait::Wait).await?;
            let Some(latest) = locked.pop().and_then(|locked| locked.row) else { return Ok(None) };
            found = latest;
        }
        let id = row_id::encode(position, &keys[0])?;
        if self.replaced.contains(&(table.id.0, id.clone())) {
            return Ok(None);
        }
        let values = stored.to_datums(found.clone())?;
        self.found = Some((id.clone(), found));
        Ok(Some(StoredRow { id: Some(id), values }))
    }
}

/// Returns what identifies a row's value in a unique key, or `None` if a part is NULL.
fn unique_value(key: &UniqueKey, row: &[Datum]) -> Result<Option<(Name, Vec<u8>)>> {
    let mut bytes = Vec::new();
    for value in key.columns.iter().map(|at| &row[*at]) {
        if value.is_null() {
            return Ok(None);
        }
        value.append_key(&mut bytes)?;
    }
    Ok(Some((key.name.clone(), bytes)))
}
