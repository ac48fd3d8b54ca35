//! The buffered changes of one statement, and the order in which they are written.
//!
//! Invariant: nothing is written until every row to update or delete is locked and known to be unchanged.

use super::admission::wait_for_memory;
use crate::row::bound::plan::RowPlan;
use crate::{datums, row_id};
use atoll_model::leaderless::Rules;
use atoll_model::memory::{BUDGET, Reservation, SMALL_BYTES};
use atoll_model::{ColumnMask, Result, Row, Table, Value};
use atoll_ports::cluster::{Cluster, FragmentKeys, Transaction};
use atoll_ports::scheduler;
use atoll_ports::site::{LockMode, RowChange};
use atoll_sql::eval::RowId;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;

/// The keys that a single row without a primary key may try. A group thus gets at most this multiple of its share of
/// such rows.
const MAX_KEY_DRAWS: usize = 3;

/// Rows per write call, which bounds the size of a request to a site.
pub(crate) const CHUNK_ROWS: usize = 8192;
/// Rows in the first lock call, from which the size of the other rows is estimated.
const FIRST_LOCK_ROWS: usize = 256;
/// The most rows for which a lock call spans fragments. With more, a request for each fragment hardly matters.
const MAX_SCATTERED_ROWS: usize = 4096;

/// Returns the size of the rows in one lock call or write call. Each layer below makes a copy of them.
pub(crate) fn max_chunk_bytes() -> usize {
    (BUDGET.buffer_bytes() / 4).min(4 << 20)
}

/// A change of a stored row.
pub(crate) struct Change {
    pub(crate) id: RowId,
    /// The latest version of the row, once it is locked.
    pub(crate) old: Option<Row>,
    /// The new values by position, or `None` to delete the row.
    pub(crate) assigned: Option<Vec<(usize, Value)>>,
}

impl Change {
    fn old_bytes(&self) -> usize {
        self.old.as_deref().map_or(0, row_bytes)
    }

    fn assigned_bytes(&self) -> usize {
        self.assigned.iter().flatten().map(|(_, value)| value.size()).sum()
    }

    /// Returns the approximate size of the old and the new row.
    pub(crate) fn bytes(&self) -> usize {
        let old = self.old_bytes();
        if self.assigned.is_some() { old + old.max(self.assigned_bytes()) } else { old }
    }

    pub(crate) fn into_row_change(self, table: &Table) -> Option<RowChange> {
        let old = self.old?;
        let Some(assigned) = self.assigned else { return Some(RowChange::Delete(old)) };
        let mut new = old.clone();
        assigned.into_iter().for_each(|(position, value)| new[position] = value);
        normalize(table, &mut new);
        Some(RowChange::Update { old, new })
    }
}

/// Returns the order in which rows are locked.
pub(crate) fn compare_keys(a: &[Value], b: &[Value]) -> Ordering {
    a.iter().zip(b).filter_map(|(a, b)| a.compare(b)).fold(Ordering::Equal, Ordering::then)
}

pub(crate) fn row_bytes(row: &[Value]) -> usize {
    row.iter().map(Value::size).sum()
}

/// The changes of one table.
pub(crate) struct TableChanges {
    pub(crate) table: Arc<Table>,
    pub(crate) inserted: Vec<Row>,
    pub(crate) changed: Vec<Change>,
    pub(crate) memory: Reservation,
    /// The positions that are needed in the old rows.
    pub(crate) needed: ColumnMask,
}

impl TableChanges {
    pub(crate) fn new(table: &Arc<Table>) -> Self {
        TableChanges::needing(table, ColumnMask::ALL)
    }

    pub(crate) fn needing(table: &Arc<Table>, needed: ColumnMask) -> Self {
        TableChanges {
            table: table.clone(),
            inserted: Vec::new(),
            changed: Vec::new(),
            memory: Reservation::default(),
            needed,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inserted.is_empty() && self.changed.is_empty()
    }

    /// Returns true if a locked row has an [unread](atoll_model::UnreadValue) value.
    pub(crate) fn has_unread_values(&self) -> bool {
        self.changed.iter().flat_map(|change| &change.old).flatten().any(Value::is_unread)
    }

    /// Removes and returns all changes.
    pub(crate) fn take(&mut self) -> Self {
        let empty = TableChanges::needing(&self.table, self.needed);
        std::mem::replace(self, empty)
    }

    /// Locks the rows whose latest version is unknown, and reads it. Returns false if one of them has changed.
    pub(crate) async fn lock(&mut self, txn: &dyn Transaction) -> Result<bool> {
        // The write upgrades the lock of each row that needs it.
        let updates = self.changed.iter().any(|change| change.assigned.is_some());
        let mode = if updates { LockMode::NoKeyExclusive } else { LockMode::Exclusive };
        let mut pending: Vec<(usize, Vec<Value>, &mut Change)> = Vec::new();
        for change in self.changed.iter_mut().filter(|change| change.old.is_none()) {
            let (position, key) = row_id::locate(&change.id, &self.table, txn).await?;
            pending.push((position, key, change));
        }
        // Lock in key order, so that two statements on the same rows do not deadlock.
        pending.sort_by(|(a, a_key, _), (b, b_key, _)| a.cmp(b).then_with(|| compare_keys(a_key, b_key)));
        let total_rows = pending.len();
        let mut pending = pending.into_iter().peekable();
        let mut locked_rows = 0;
        let mut bytes = 0;
        let mut chunk_rows = FIRST_LOCK_ROWS;
        let mut is_unchanged = true;
        while let Some(&(first, ..)) = pending.peek() {
            let mut sets: Vec<FragmentKeys> = Vec::new();
            let mut chunk = Vec::new();
            while chunk.len() < chunk_rows
                && let Some((position, key, change)) =
                    pending.next_if(|(position, ..)| *position == first || total_rows <= MAX_SCATTERED_ROWS)
            {
                match sets.last_mut().filter(|(last, _)| *last == position) {
                    Some((_, keys)) => keys.push(key),
                    None => sets.push((position, vec![key])),
                }
                chunk.push(change);
            }
            let rows = txn.lock_in_fragments(&self.table, &sets, mode, self.needed).await?;
            let is_first = locked_rows == 0;
            locked_rows += chunk.len();
            for (change, locked) in chunk.into_iter().zip(rows) {
                is_unchanged &= !locked.changed && locked.row.is_some();
                change.old = locked.row;
                // The statement has counted the assigned values.
                bytes += change.bytes() - change.assigned_bytes();
            }
            let average = (bytes / locked_rows).max(1);
            chunk_rows = (max_chunk_bytes() / average).clamp(1, 8 * locked_rows.max(FIRST_LOCK_ROWS));
            // Take all the memory at once, so that statements do not each hold a part and wait for the rest.
            let expected = average * total_rows;
            if is_first && expected > SMALL_BYTES && wait_for_memory(expected + BUDGET.limit() / 8).await {
                // The estimate may exceed the limit of the role although the rows do not.
                let _ = self.memory.try_resize(expected);
            }
            self.memory.try_resize(bytes.max(self.memory.bytes()))?;
            if expected > SMALL_BYTES {
                BUDGET.record_progress();
            }
            // Free locks are granted without a wait, so a large statement would occupy its thread until it has all.
            if locked_rows > FIRST_LOCK_ROWS {
                scheduler::yield_now().await;
            }
        }
        Ok(is_unchanged)
    }

    pub(crate) fn references(&self, other: &TableChanges) -> bool {
        self.table.foreign_keys.iter().any(|key| key.parent == other.table.id)
    }

    pub(crate) fn deletes(&self) -> bool {
        self.changed.iter().any(|change| change.assigned.is_none())
    }

    /// Removes the inserted rows that take the place of no changed row, so that they can be written before the others.
    pub(crate) fn take_independent_inserts(&mut self) -> TableChanges {
        let unique = self.table.indexes.iter().filter(|index| index.unique).map(|index| &index.columns);
        let keys: Vec<Vec<usize>> = unique
            .chain([&self.table.key])
            .map(|columns| columns.iter().filter_map(|id| self.table.position(*id)).collect())
            .collect();
        let sql_key = |row: &Row, key: &[usize]| {
            key.iter().try_fold(Vec::new(), |mut bytes, at| {
                let value = datums::from_stored(row[*at].clone(), &self.table.columns[*at].ty).ok()?;
                value.append_key(&mut bytes).ok().map(|()| bytes)
            })
        };
        let unique_values = |row: &Row| -> Vec<_> { keys.iter().map(|key| sql_key(row, key)).enumerate().collect() };
        let freed: HashSet<_> = self.changed.iter().flat_map(|change| &change.old).flat_map(unique_values).collect();
        let inserted =
            self.inserted.extract_if(.., |row| !unique_values(row).iter().any(|value| freed.contains(value))).collect();
        TableChanges { inserted, ..TableChanges::new(&self.table) }
    }

    /// Returns true if several write calls have the same effect as one. Constraints are checked after each call.
    pub(crate) fn is_divisible(&self, plan: &RowPlan) -> bool {
        let table = &self.table;
        // A row can refer to any other row of the same call, but not to one of a later call.
        if self.references(self) || (!self.changed.is_empty() && table.leaderless().is_some()) {
            return false;
        }
        if self.deletes() && plan.catalog.tags().any(atoll_model::Tag::References(table.id)) {
            return false;
        }
        // An update may take a unique value that a later one gives up.
        let mut constrained = table.key.clone();
        for index in &table.indexes {
            let declared = index.declared();
            if index.unique || declared.unique || declared.is_exclusion() {
                constrained.extend(declared.columns());
                if index.expressions().next().is_some() {
                    constrained.extend(table.columns.iter().map(|column| column.id));
                }
            }
        }
        let placement = table.placement_positions();
        let mut assigned = self.changed.iter().flat_map(|change| change.assigned.iter().flatten());
        !assigned.any(|(at, _)| placement.contains(at) || constrained.contains(&table.columns[*at].id))
    }
}

/// Gives new rows their keys, if the table has no primary key.
pub(crate) fn assign_hidden_keys(table: &Table, rows: &mut [Row], cluster: &dyn Cluster, txn: &dyn Transaction) {
    if !table.has_hidden_key() || rows.is_empty() {
        return;
    }
    let hidden = table.key_positions()[0];
    if let [row] = rows
        && table.fragments.len() > 1
        && table.fragmentation.columns() == table.key
    {
        row[hidden] = key_in_written_group(table, cluster, txn);
        return;
    }
    let first = cluster.sequences().row_ids(rows.len() as u32);
    rows.iter_mut().zip(first..).for_each(|(row, id)| row[hidden] = Value::Int8(id));
}

/// Draws the hidden key of a row that may go to any fragment. An entry in a history or a log then rarely adds a
/// participant to its transaction.
fn key_in_written_group(table: &Table, cluster: &dyn Cluster, txn: &dyn Transaction) -> Value {
    let groups = txn.written_default_groups();
    let sequences = cluster.sequences();
    let is_written = |position: usize| table.fragments[position].replicas.iter().all(|site| groups.contains(site));
    let mut key = Value::Int8(sequences.row_ids(1));
    for _ in 1..MAX_KEY_DRAWS {
        if groups.is_empty() || table.place_key(&[&key]).is_none_or(is_written) {
            break;
        }
        key = Value::Int8(sequences.row_ids(1));
    }
    key
}

/// Converts a row of a leaderless table to the form in which it is stored.
pub(crate) fn normalize(table: &Table, row: &mut Row) {
    if let Some(rules) = Rules::of(table) {
        rules.normalise(row);
    }
}
