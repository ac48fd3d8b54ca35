//! Looks for one row of a regional table in this node's region, before any other region is asked.
//!
//! Each fragment is read at its own time, without a timestamp. A row that has the unique values is the only one then.
//!
//! Invariant: a miss proves nothing, because the row may be moving. All fragments are then searched in one snapshot.

use super::Run;
use crate::metrics;
use crate::row::bound::point_plan::Operation;
use crate::row::buffers::locking::leaves_region;
use crate::row::tables::stored_table::StoredTable;
use atoll_model::{ColumnMask, Error, IndexId, Result, Row, Value};
use atoll_ports::cluster::{TableLock, WriteMode};
use atoll_ports::site::{LockMode, LockWait, RowChange};
use std::ops::Range;

impl Run<'_> {
    /// Returns those of some fragments that belong to this node's region.
    fn fragments_in_region(&self, stored: &StoredTable, fragments: Range<usize>) -> Vec<usize> {
        let regions = self.cx.cluster.regions();
        let Some(local) = regions.local() else { return Vec::new() };
        let placement = self.plan.catalog.placement();
        fragments.filter(|position| placement.region_of(&stored.table.fragments[*position]) == Some(local)).collect()
    }

    /// Returns the fragment and the row with a primary key. Only the values at `positions` are read.
    pub(super) async fn find_key_in_region(
        &self,
        stored: &StoredTable,
        (key, fragments): (&[Value], Range<usize>),
        positions: &[usize],
    ) -> Result<Option<(usize, Row)>> {
        for position in self.fragments_in_region(stored, fragments) {
            if let Some(row) = self.cx.txn.get_single_row(&stored.fragment(position), key, positions).await? {
                return Ok(Some((position, row)));
            }
            self.cx.txn.begin_statement().await?;
        }
        Ok(None)
    }

    /// Returns the fragment of the row with the values of a unique index, and its values at `positions`.
    async fn find_in_region(
        &self,
        index: IndexId,
        values: &[Value],
        positions: &[usize],
    ) -> Result<Option<(usize, Row)>> {
        let stored = &*self.point.table;
        let txn = self.cx.txn;
        let is_usable = self.plan.can_use_all_indexes(txn) && stored.earlier_layout(txn).is_none();
        if !is_usable || values.iter().any(Value::is_null) {
            return Ok(None);
        }
        for position in self.fragments_in_region(stored, stored.positions()) {
            txn.set_reads_announced(true);
            let mut rows = self.search_index(&stored.fragment(position), index, values.to_vec(), positions).await?;
            if let Some(row) = rows.pop() {
                return Ok(Some((position, row)));
            }
            // The next search must not join this one's snapshot.
            txn.begin_statement().await?;
        }
        Ok(None)
    }

    /// Runs a query by a unique index. Returns `None` if the evaluator must run it.
    pub(super) async fn select_in_region(
        &self,
        index: Option<IndexId>,
        positions: &[usize],
    ) -> Result<Option<Vec<Row>>> {
        let Some((index, values)) = index.and_then(|id| Some((id, self.index_key(id)?))) else { return Ok(None) };
        let Some((_, row)) = self.find_in_region(index, &values, positions).await? else { return Ok(None) };
        self.count_lookup(Some(index), true);
        metrics::record_statement(1);
        Ok(Some(vec![self.result_row(positions, row.into_iter())?]))
    }

    /// Updates or deletes a row by a unique index, or else by its primary key. Returns false if the evaluator must.
    pub(super) async fn change_in_region(&self, index: Option<IndexId>) -> Result<bool> {
        let table = &self.point.table.table;
        let Some(old) = self.lock_in_region(index).await? else { return Ok(false) };
        match &self.point.operation {
            Operation::Update(update) => self.update_locked(update, old).await?,
            Operation::Delete => self.cx.txn.write(table, vec![RowChange::Delete(old)], WriteMode::Plain).await?,
            Operation::Select(_) | Operation::Insert(..) => return Err(Error::internal("no row is to be changed")),
        }
        self.count_lookup(index, true);
        metrics::record_statement(1);
        Ok(true)
    }

    /// Returns true if the change is known to take its row out of a fragment.
    fn removes_row(&self, fragment: usize) -> bool {
        let Operation::Update(update) = &self.point.operation else { return true };
        let table = &self.point.table.table;
        let mut constants = update.values.iter().filter(|(_, expr)| expr.is_constant());
        let assignment = constants.find(|(at, _)| table.region_column() == Some(table.columns[*at].id));
        assignment.is_some_and(|(at, expr)| {
            let value = self.value(expr, &table.columns[*at].ty);
            matches!(value, Ok(Some(value)) if leaves_region(table, fragment, *at, &value))
        })
    }

    /// Locks the table and the row, and returns the row's latest version if that still has the searched values.
    async fn lock_in_region(&self, index: Option<IndexId>) -> Result<Option<Row>> {
        let stored = &*self.point.table;
        let txn = self.cx.txn;
        txn.check_writable(&stored.table)?;
        txn.lock_table(&stored.table, TableLock::Write).await?;
        let mut searched: Vec<(usize, Value)> = Vec::new();
        let found = if let Some(index) = index {
            let Some(values) = self.index_key(index) else { return Ok(None) };
            let columns = stored.table.index(index).into_iter().flat_map(|own| &own.columns);
            searched.extend(columns.filter_map(|column| stored.table.position(*column)).zip(values.iter().cloned()));
            self.find_in_region(index, &values, &stored.key).await?
        } else {
            // The evaluator raises an error of the key only if the table has rows.
            let Ok((key, fragments)) = self.key_and_fragments(stored) else { return Ok(None) };
            let found = self.find_key_in_region(stored, (&key, fragments), &stored.key).await?;
            found.map(|(position, _)| (position, key))
        };
        let Some((position, key)) = found else { return Ok(None) };
        let mode = if self.removes_row(position) { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        let locked = txn.lock(&stored.fragment(position), &[key], mode, LockWait::Wait, ColumnMask::ALL).await?.pop();
        let has_values = |row: &Row| searched.iter().all(|(at, value)| row[*at].matches(value));
        let latest = locked.and_then(|locked| locked.row).filter(has_values);
        if latest.is_none() {
            txn.begin_statement().await?;
        }
        Ok(latest)
    }
}
