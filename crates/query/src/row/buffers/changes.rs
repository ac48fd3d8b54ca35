//! The changes that one statement has made to a table, until they are written.
//!
//! Invariants:
//! - Nothing is written until every row to update or delete is locked and known to be unchanged.
//! - The changes are either all in memory, or all spilled.

use super::change::{Change, row_bytes};
use super::locking::Locker;
use super::spilled::{ChangeReader, Spilled, SpilledChanges, chunk_bytes};
use crate::datums;
use crate::row::bound::plan::RowPlan;
use atoll_model::{ColumnMask, Result, Row, Table, Value, probes};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::progress::Progress;
use atoll_ports::spool::{Allowance, Flags, Rows, SpillMap, SpillSpace, Spool};
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// The keys that a single row without a primary key may try. A group thus gets at most this multiple of its share of
/// such rows.
const MAX_KEY_DRAWS: usize = 3;
/// The number of spilled changes that are read between two checks for an interrupt.
const INTERRUPT_ROWS: usize = 1024;

/// Checks a change whose row has been read again, given the version that it had before.
pub(crate) type VersionCheck = fn(&Change, Option<&Row>) -> Result<()>;

/// What locking needs from a statement.
pub(crate) trait LockContext: SpillSpace {
    fn transaction(&self) -> &dyn Transaction;

    /// Reports work on a table until the result is dropped.
    fn report_work(&self, table: &Table) -> Progress;
}

/// The changes of one table.
pub(crate) struct TableChanges {
    pub(crate) table: Arc<Table>,
    /// The new rows, unless the changes have spilled.
    pub(crate) inserted: Vec<Row>,
    /// The changes of stored rows, unless they have spilled.
    pub(crate) changed: Vec<Change>,
    /// The positions that are needed in the old rows.
    pub(crate) needed: ColumnMask,
    allowance: Allowance,
    /// True if a further change makes all of them spill.
    is_full: bool,
    spilled: Option<Box<Spilled>>,
}

impl TableChanges {
    pub(crate) fn needing(table: &Arc<Table>, needed: ColumnMask) -> Self {
        TableChanges {
            table: table.clone(),
            inserted: Vec::new(),
            changed: Vec::new(),
            needed,
            allowance: Allowance::default(),
            is_full: false,
            spilled: None,
        }
    }

    /// Creates the insertion of rows that are known to fit in memory.
    pub(crate) fn inserting(table: &Arc<Table>, inserted: Vec<Row>) -> Self {
        TableChanges { inserted, ..TableChanges::needing(table, ColumnMask::ALL) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inserted.is_empty() && self.changed.is_empty() && self.spilled.is_none()
    }

    pub(crate) fn has_spilled(&self) -> bool {
        self.spilled.is_some()
    }

    /// Returns true if a statement that may write its rows early should do so now.
    pub(crate) fn is_due(&self) -> bool {
        self.is_full
    }

    /// Returns the number of stored rows to update or delete.
    pub(crate) fn changed_rows(&self) -> usize {
        self.spilled.as_ref().map_or(self.changed.len(), |spilled| spilled.changed.len)
    }

    /// Adds a new row. Returns the number of new rows.
    pub(crate) fn insert(&mut self, row: Row, space: &dyn SpillSpace) -> Result<usize> {
        self.make_room(size_of::<Row>() + row_bytes(&row), space)?;
        let Some(spilled) = &mut self.spilled else {
            self.inserted.push(row);
            return Ok(self.inserted.len());
        };
        spilled.inserted.push(row, space)?;
        Ok(spilled.inserted.len())
    }

    /// Adds the change of a stored row.
    pub(crate) fn change(&mut self, change: Change, space: &dyn SpillSpace) -> Result<()> {
        self.make_room(change.memory_size(), space)?;
        let Some(spilled) = &mut self.spilled else {
            self.changed.push(change);
            return Ok(());
        };
        spilled.changed.push(&self.table, change, space)
    }

    fn make_room(&mut self, bytes: usize, space: &dyn SpillSpace) -> Result<()> {
        if self.is_full {
            return self.spill(space);
        }
        self.is_full = !self.allowance.add(bytes, space);
        Ok(())
    }

    fn spill(&mut self, space: &dyn SpillSpace) -> Result<()> {
        if self.spilled.is_some() {
            return Ok(());
        }
        probes::rare("statement: changes spill");
        self.is_full = true;
        self.allowance.clear();
        let mut spilled = Box::new(Spilled { changed: SpilledChanges::new(space)?, inserted: Spool::default() });
        for change in std::mem::take(&mut self.changed) {
            spilled.changed.push(&self.table, change, space)?;
        }
        for row in std::mem::take(&mut self.inserted) {
            spilled.inserted.push(row, space)?;
        }
        self.spilled = Some(spilled);
        Ok(())
    }

    /// Removes and returns all changes.
    pub(crate) fn take(&mut self) -> Self {
        let empty = TableChanges::needing(&self.table, self.needed);
        std::mem::replace(self, empty)
    }

    /// Returns the changes of stored rows, and the new rows.
    pub(crate) fn into_parts(self, space: &dyn SpillSpace) -> Result<(ChangeReader, Spool<Rows>)> {
        let Some(spilled) = self.spilled else { return Ok((ChangeReader::of(self.changed), Spool::of(self.inserted))) };
        let Spilled { mut changed, inserted } = *spilled;
        Ok((changed.read(space)?, inserted))
    }

    /// Calls `visit` for each change of a stored row.
    pub(crate) fn for_each_change(
        &mut self,
        space: &dyn SpillSpace,
        visit: &mut dyn FnMut(&Change) -> Result<()>,
    ) -> Result<()> {
        let Some(spilled) = &mut self.spilled else { return self.changed.iter().try_for_each(visit) };
        for (index, change) in spilled.changed.read(space)?.enumerate() {
            visit(&change?)?;
            if index % INTERRUPT_ROWS == 0 {
                space.check_interrupt()?;
            }
        }
        Ok(())
    }

    /// Returns true if a locked row has an [unread](atoll_model::UnreadValue) value.
    pub(crate) fn has_unread_values(&self) -> bool {
        self.changed.iter().any(Change::has_unread_values)
            || self.spilled.as_ref().is_some_and(|spilled| spilled.changed.has_unread_values)
    }

    /// Returns true if a row is not locked yet or, after [`TableChanges::lock`], no longer exists.
    pub(crate) fn lacks_old_rows(&self) -> bool {
        self.changed.iter().any(|change| change.old.is_none())
            || self.spilled.as_ref().is_some_and(|spilled| spilled.changed.has_unlocked)
    }

    /// Locks the rows whose latest version is unknown, and reads it. Returns false if one of them has changed.
    pub(crate) async fn lock(&mut self, cx: &dyn LockContext) -> Result<bool> {
        if self.spilled.is_none() {
            let allowance = &mut self.allowance;
            let mut has_room = |bytes: usize| allowance.add(bytes, cx);
            if Locker::new(cx.transaction(), &self.table, self.needed).lock(&mut self.changed, &mut has_room).await? {
                return Ok(!self.changed.iter().any(|change| change.is_stale));
            }
            self.spill(cx)?;
        }
        if self.lacks_old_rows() {
            Box::pin(self.lock_spilled(cx, None)).await?;
        }
        Ok(self.spilled.as_ref().is_none_or(|spilled| !spilled.changed.has_stale))
    }

    /// Reads the locked rows again, which other writes of the transaction may have changed.
    pub(crate) async fn read_again(&mut self, cx: &dyn LockContext) -> Result<()> {
        if self.spilled.is_some() {
            let accept: VersionCheck = |_, _| Ok(());
            return Box::pin(self.lock_spilled(cx, Some(accept))).await;
        }
        for change in &mut self.changed {
            let locked_bytes = change.bytes().saturating_sub(change.assigned_bytes());
            self.allowance.subtract(locked_bytes);
            change.old = None;
        }
        self.lock(cx).await.map(drop)
    }

    /// Like [`TableChanges::read_again`], but checks each row.
    pub(crate) async fn check_versions(&mut self, cx: &dyn LockContext, check: VersionCheck) -> Result<()> {
        if self.spilled.is_some() {
            return Box::pin(self.lock_spilled(cx, Some(check))).await;
        }
        lock_chunk(&mut Locker::new(cx.transaction(), &self.table, self.needed), &mut self.changed, Some(check)).await
    }

    async fn lock_spilled(&mut self, cx: &dyn LockContext, check: Option<VersionCheck>) -> Result<()> {
        let Some(spilled) = &mut self.spilled else { return Ok(()) };
        let progress = cx.report_work(&self.table);
        progress.begin_phase("locking rows", spilled.changed.len as u64);
        let mut reader = std::mem::replace(&mut spilled.changed, SpilledChanges::new(cx)?).read(cx)?;
        let mut locker = Locker::new(cx.transaction(), &self.table, self.needed);
        let max_bytes = chunk_bytes(cx);
        while let Some(mut chunk) = reader.next_chunk(locker.rows_in(max_bytes), max_bytes)? {
            lock_chunk(&mut locker, &mut chunk, check).await?;
            progress.add_rows(chunk.len() as u64);
            for change in chunk {
                spilled.changed.push(&self.table, change, cx)?;
            }
            cx.check_interrupt()?;
            delay_point("statement: has locked a chunk of spilled changes").await;
        }
        Ok(())
    }

    pub(crate) fn references(&self, other: &TableChanges) -> bool {
        self.table.foreign_keys.iter().any(|key| key.parent == other.table.id)
    }

    pub(crate) fn deletes(&self) -> bool {
        self.changed.iter().any(|change| change.assigned.is_none())
            || self.spilled.as_ref().is_some_and(|spilled| spilled.changed.deletes)
    }

    /// Returns true if an update assigns a column whose position passes a test.
    pub(crate) fn assigns(&self, test: impl Fn(usize) -> bool) -> bool {
        let buffered = self.changed.iter().flat_map(|change| change.assigned.iter().flatten()).map(|(at, _)| *at);
        buffered.chain(self.spilled.iter().flat_map(|spilled| spilled.changed.assigned.iter().copied())).any(test)
    }

    /// Removes the inserted rows that take the place of no changed row, so that they can be written before the others.
    pub(crate) fn take_independent_inserts(&mut self, space: &dyn SpillSpace) -> Result<TableChanges> {
        let table = self.table.clone();
        let mut independent = TableChanges::needing(&table, ColumnMask::ALL);
        let inserted = match &mut self.spilled {
            Some(spilled) => std::mem::take(&mut spilled.inserted),
            None => Spool::of(std::mem::take(&mut self.inserted)),
        };
        if inserted.is_empty() {
            return Ok(independent);
        }
        let unique = table.indexes.iter().filter(|index| index.unique).map(|index| &index.columns);
        let keys: Vec<Vec<usize>> = unique
            .chain([&table.key])
            .map(|columns| columns.iter().filter_map(|id| table.position(*id)).collect())
            .collect();
        let sql_key = |row: &Row, key: &[usize]| {
            key.iter().try_fold(Vec::new(), |mut bytes, at| {
                let value = datums::from_stored(row[*at].clone(), &table.columns[*at].ty).ok()?;
                value.append_key(&mut bytes).ok().map(|()| bytes)
            })
        };
        let unique_values = |row: &Row| -> Vec<(u32, Vec<u8>)> {
            (0..).zip(keys.iter().map(|key| sql_key(row, key).unwrap_or_default())).collect()
        };
        let mut freed = SpillMap::<Vec<u8>, Flags>::default();
        self.for_each_change(space, &mut |change| {
            change.old.iter().flat_map(&unique_values).try_for_each(|value| freed.insert(value, true, space))
        })?;
        for row in inserted {
            let row = row?;
            let mut takes_freed_value = false;
            for value in unique_values(&row) {
                takes_freed_value |= freed.get(&value)?.is_some();
            }
            let target = if takes_freed_value { &mut *self } else { &mut independent };
            target.insert(row, space)?;
            space.check_interrupt()?;
        }
        Ok(independent)
    }

    /// Returns true if several write calls have the same effect as one. Constraints are checked after each call.
    pub(crate) fn is_divisible(&self, plan: &RowPlan) -> bool {
        let table = &self.table;
        // A row can refer to any other row of the same call, but not to one of a later call.
        if self.references(self) {
            return false;
        }
        if self.deletes() && plan.catalog.tags().any(atoll_model::Tag::References(table.id)) {
            return false;
        }
        !self.assigns_unique_values()
    }

    /// Returns true if an update may take a key or a unique value that a later one gives up.
    pub(crate) fn assigns_unique_values(&self) -> bool {
        let table = &self.table;
        // Its rows keep their keys, and it has no other unique values.
        if table.leaderless().is_some() {
            return false;
        }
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
        self.assigns(|at| placement.contains(&at) || constrained.contains(&table.columns[at].id))
    }
}

/// Locks the rows of changes that fit in memory. With a `check`, it also reads those again that are already locked.
async fn lock_chunk(locker: &mut Locker<'_>, changes: &mut [Change], check: Option<VersionCheck>) -> Result<()> {
    let mut earlier: Vec<Option<Row>> = Vec::new();
    if check.is_some() {
        earlier.extend(changes.iter_mut().map(|change| change.old.take()));
    }
    locker.lock(changes, &mut |_| true).await?;
    let Some(check) = check else { return Ok(()) };
    changes.iter().zip(&earlier).try_for_each(|(change, earlier)| check(change, earlier.as_ref()))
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
    let draw = || Value::Int8(sequences.row_ids(1));
    let mut key = draw();
    for _ in 1..MAX_KEY_DRAWS {
        if groups.is_empty() || table.place_key(&[&key]).is_none_or(is_written) {
            break;
        }
        key = draw();
    }
    key
}
