//! Computes the hidden columns of an index for the existing rows. Writing them adds the index's entries.
//!
//! A row that does not satisfy the predicate of a partial index is not written. It can remain pending, because its
//! hidden columns are NULL either way, and a writer that changes their inputs computes them all.
//!
//! Invariant: only the latest version of a row is written, under the table's exclusive lock or under the row's lock.

use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::execution::computed::Computer;
use crate::row::state::context::RunContext;
use crate::rows;
use crate::schema::is_embedded;
use arrow::array::{Array as _, RecordBatch};
use atoll_model::{ColumnMask, Error, HiddenValue, Index, Result, Row, SqlType, Table, Value, derived_values, probes};
use atoll_ports::cluster::{FragmentRef, TableLock, WriteMode};
use atoll_ports::join::join_all;
use atoll_ports::progress::Progress;
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, ScanRequest};
use atoll_ports::task::delay_point;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

const CHUNK_ROWS: usize = 1024;

/// The size of the rows in the chunk of a concurrent pass, according to the fragment's statistics.
const MAX_CHUNK_BYTES: u64 = 8 << 20;

/// The number of fragments of a cluster's table that are read and written together.
const CONCURRENT_FRAGMENTS: usize = 4;

type Key = Vec<Value>;

/// The position of a fragment, and the last key that was read from it.
type Cursor = (usize, Option<Key>);

/// One transaction's part in the build of an index. Each method can fail with the errors of the index's expressions,
/// and with a violation of its constraint.
pub struct IndexBuild<'a> {
    cx: RunContext,
    plan: Arc<RowPlan>,
    table: &'a Arc<Table>,
    index: &'a Index,
}

impl<'a> IndexBuild<'a> {
    /// Prepares the evaluation of the index's expressions, with the definitions and the role of an
    /// [empty plan](RowPlan::empty).
    pub fn new(cx: RunContext, plan: AuthorizedPlan<'_>, table: &'a Arc<Table>, index: &'a Index) -> Self {
        IndexBuild { cx, plan: plan.as_arc().clone(), table, index }
    }

    /// Locks the table against writers, and updates all rows.
    ///
    /// # Errors
    /// Also 40001 if the snapshot lacks committed rows.
    pub async fn update_all(&self, progress: &Progress) -> Result<()> {
        let txn = &self.cx.txn;
        txn.lock_definitions(std::slice::from_ref(self.table)).await?;
        txn.check_sees_all_rows(self.table).await?;
        let is_clustered = self.cx.cluster.term() != 0 && is_embedded(&txn.catalog(), self.table);
        let concurrency = if is_clustered { CONCURRENT_FRAGMENTS } else { 1 };
        let mut unfinished: VecDeque<Cursor> = self.table.indexed_fragments(self.index).map(|at| (at, None)).collect();
        while !unfinished.is_empty() {
            let cursors = unfinished.drain(..concurrency.min(unfinished.len())).collect();
            for cursor in self.update_next_chunks(cursors, progress).await?.into_iter().rev() {
                unfinished.push_front(cursor);
            }
        }
        Ok(())
    }

    /// Updates one chunk of each fragment, with one write. Returns the cursors of those that may have more rows.
    async fn update_next_chunks(&self, cursors: Vec<Cursor>, progress: &Progress) -> Result<Vec<Cursor>> {
        let columns = &Vec::from_iter(0..self.table.columns.len());
        let mut reads = Vec::with_capacity(cursors.len());
        for (position, after) in cursors {
            reads.push(async move { (position, self.chunk(position, after, columns, CHUNK_ROWS).await) });
        }
        let mut advanced = Vec::new();
        let mut keys = Vec::new();
        let mut all_old = Vec::new();
        let mut all_new = Vec::new();
        let mut count = 0;
        for (position, rows) in join_all(reads).await {
            let rows = rows?;
            let Some(last) = rows.last() else { continue };
            advanced.push((position, Some(self.table.key_of(last))));
            count += rows.len() as u64;
            let (old, new) = self.changes(rows).await?;
            if !old.is_empty() {
                keys.push((position, self.keys(&old)));
                all_old.extend(old);
                all_new.extend(new);
            }
        }
        if !keys.is_empty() {
            self.cx.txn.lock_in_fragments(self.table, &keys, LockMode::NoKeyExclusive, ColumnMask::NONE).await?;
            self.write(all_old, all_new).await?;
        }
        progress.update(|state| state.rows += count);
        Ok(advanced)
    }

    /// Updates up to `max_rows` further rows of a fragment, apart from those that other transactions have locked. Returns
    /// the last key that was read, the number of rows that were read, and the keys that were skipped.
    ///
    /// # Errors
    /// Also 40001 if the table's definition has changed.
    pub async fn update_chunk(
        &self,
        position: usize,
        after: Option<Key>,
        max_rows: usize,
    ) -> Result<(Option<Key>, u64, Vec<Key>)> {
        self.cx.txn.lock_table(self.table, TableLock::Write).await?;
        let size = self.cx.cluster.sites().statistics(self.table, self.table.fragments[position].id);
        let fitting_rows = MAX_CHUNK_BYTES / (size.bytes / size.rows.max(1)).max(1);
        let limit = max_rows.min(fitting_rows as usize).max(1);
        let rows = self.chunk(position, after, &self.examined_columns()?, limit).await?;
        delay_point("index build: between the read of a chunk and its locks").await;
        let last = rows.last().map(|row| self.table.key_of(row));
        let count = rows.len() as u64;
        let keys = self.keys(&self.outdated(rows).await?);
        Ok((last, count, self.update_rows(position, keys, LockWait::SkipLocked).await?))
    }

    /// Replaces the hidden columns in the detail of a unique violation that a site has reported. That takes a search
    /// for a row with their values.
    ///
    /// # Errors
    /// Those of a scan.
    pub async fn with_declared_key(&self, error: Error) -> Result<Error> {
        let computer = Computer::new(&self.plan, &self.cx, self.table)?;
        let mut columns = computer.inputs(self.index)?;
        columns.extend(self.index.columns.iter().filter_map(|id| self.table.position(*id)));
        columns.sort_unstable();
        columns.dedup();
        let mut batches = self.scan_all(&columns);
        while let Some(batch) = batches.try_next().await? {
            let rows = self.rows_of(&batch, &columns)?;
            if computer.violating_row(&error, &rows).is_some() {
                let error = computer.with_declared_key(error, &rows).await;
                return Ok(error.while_building_index(&self.index.name, self.table.name.as_str()));
            }
        }
        Ok(error)
    }

    /// Evaluates the expressions of the index for the rows in a consistent snapshot of all fragments, if they can fail.
    ///
    /// # Errors
    /// Also those of a scan.
    pub async fn check_expressions(&self, progress: &Progress) -> Result<()> {
        let computer = Computer::new(&self.plan, &self.cx, self.table)?;
        if !computer.may_fail(self.index) {
            return Ok(());
        }
        let mut columns = computer.inputs(self.index)?;
        columns.extend(self.table.key_positions());
        columns.sort_unstable();
        columns.dedup();
        let mut batches = self.scan_all(&columns);
        while let Some(batch) = batches.try_next().await? {
            let mut rows = self.rows_of(&batch, &columns)?;
            computer.fill(std::slice::from_ref(self.index), &mut rows).await?;
            progress.add_rows(batch.num_rows() as u64);
        }
        Ok(())
    }

    /// Returns true if the index has a predicate, and no entry for a row whose hidden columns are NULL.
    fn is_partial(&self) -> bool {
        self.index.definition.as_ref().is_some_and(|definition| definition.predicate.is_some())
            && (self.index.hidden_column(HiddenValue::Member).is_some() || !self.index.is_btree())
    }

    /// Returns the positions of the key, and of the columns that [`IndexBuild::outdated`] needs.
    fn examined_columns(&self) -> Result<Vec<usize>> {
        let mut columns = self.table.key_positions();
        columns.extend(self.index.hidden.iter().filter_map(|(id, _)| self.table.position(*id)));
        if !self.index.invalid || self.is_partial() {
            columns.extend(Computer::new(&self.plan, &self.cx, self.table)?.inputs(self.index)?);
        }
        columns.sort_unstable();
        columns.dedup();
        Ok(columns)
    }

    /// Returns those of the rows that must be updated. Their hidden columns may have changed.
    async fn outdated(&self, mut rows: Vec<Row>) -> Result<Vec<Row>> {
        if !self.index.invalid {
            return Ok(self.changes(rows).await?.0);
        }
        rows.retain(|row| self.index.is_pending(self.table, row));
        if self.is_partial() && !rows.is_empty() {
            Computer::new(&self.plan, &self.cx, self.table)?.fill(std::slice::from_ref(self.index), &mut rows).await?;
            let hidden: Vec<usize> = self.index.hidden.iter().filter_map(|(id, _)| self.table.position(*id)).collect();
            rows.retain(|row| hidden.iter().any(|position| !row[*position].is_null()));
        }
        Ok(rows)
    }

    /// Locks and updates rows of a fragment. Returns the keys that were skipped.
    ///
    /// # Errors
    /// As `update_chunk`.
    pub async fn update_rows(&self, position: usize, keys: Vec<Key>, wait: LockWait) -> Result<Vec<Key>> {
        let txn = &self.cx.txn;
        let mut rows = Vec::new();
        let mut skipped = Vec::new();
        if keys.is_empty() {
            return Ok(skipped);
        }
        // The write must not wait for a stronger lock.
        let mode = if self.index.unique { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        let locks = txn.lock(&self.fragment(position), &keys, mode, wait, ColumnMask::ALL).await?;
        for (key, lock) in keys.into_iter().zip(locks) {
            if lock.locked { rows.extend(lock.row) } else { skipped.push(key) }
        }
        // The parent of a co-located row can be as new as the row.
        txn.begin_statement().await?;
        let (old, new) = self.changes(rows).await?;
        self.write(old, new).await.map(|()| skipped)
    }

    /// Returns true if a consistent snapshot of all fragments has a [pending](HiddenValue::Pending) row that must be
    /// updated.
    ///
    /// # Errors
    /// Those of a scan.
    pub async fn has_pending_rows(&self, progress: &Progress) -> Result<bool> {
        let flag = self.index.hidden_column(HiddenValue::Pending).and_then(|id| self.table.position(id));
        let Some(flag) = flag else { return Ok(false) };
        let columns = if self.is_partial() { self.examined_columns()? } else { vec![flag] };
        let flag_column = columns.partition_point(|position| *position < flag);
        let mut batches = self.scan_all(&columns);
        while let Some(batch) = batches.try_next().await? {
            let has_flags = batch.column(flag_column).null_count() < batch.num_rows();
            if has_flags && !self.outdated(self.rows_of(&batch, &columns)?).await?.is_empty() {
                return Ok(true);
            }
            progress.add_rows(batch.num_rows() as u64);
        }
        Ok(false)
    }

    /// Reads some columns of all indexed fragments in one snapshot, and lets other tasks run between the batches.
    fn scan_all(&self, columns: &[usize]) -> BoxStream<'_, Result<RecordBatch>> {
        let fragments: Vec<_> =
            self.table.indexed_fragments(self.index).map(|position| self.fragment(position)).collect();
        // The snapshot covers the sites that are known before the first read.
        for fragment in &fragments {
            self.cx.txn.site_for_read(fragment);
        }
        let request = request(columns.to_vec());
        let scan = move |fragment: FragmentRef| self.cx.txn.scan(&fragment, request.clone()).map(|(_, rows)| rows);
        let pause = move |batch: RecordBatch| async move {
            tokio::task::yield_now().await;
            self.cx.interrupt.check().map(|()| batch)
        };
        stream::iter(fragments).map(scan).try_flatten().and_then(pause).boxed()
    }

    fn fragment(&self, position: usize) -> FragmentRef {
        FragmentRef { table: self.table.clone(), position }
    }

    fn keys(&self, rows: &[Row]) -> Vec<Key> {
        rows.iter().map(|row| self.table.key_of(row)).collect()
    }

    /// Reads the next rows with a scan of their own, so that no scan is open during a write.
    async fn chunk(&self, position: usize, after: Option<Key>, columns: &[usize], limit: usize) -> Result<Vec<Row>> {
        let range = KeyRange { lower: after.map_or(Bound::Unbounded, Bound::Excluded), ..KeyRange::ALL };
        let limit = probes::threshold("index build: rows of a chunk", 1, limit);
        let request = ScanRequest { range, limit: Some(limit), ..request(columns.to_vec()) };
        let mut batches = self.cx.txn.scan(&self.fragment(position), request)?.1;
        let mut chunk = Vec::new();
        while let Some(batch) = batches.try_next().await? {
            chunk.extend(self.rows_of(&batch, columns)?);
        }
        Ok(chunk)
    }

    /// Converts a batch with the columns at some ascending positions to rows, which have NULL in the others.
    fn rows_of(&self, batch: &RecordBatch, columns: &[usize]) -> Result<Vec<Row>> {
        let types: Vec<SqlType> = columns.iter().map(|position| self.table.columns[*position].ty.clone()).collect();
        let mut rows = rows::from_batch(batch, &types)?;
        if columns.len() < self.table.columns.len() {
            for row in &mut rows {
                let values = std::mem::replace(row, vec![Value::Null; self.table.columns.len()]);
                columns.iter().zip(values).for_each(|(position, value)| row[*position] = value);
            }
        }
        Ok(rows)
    }

    /// Returns the old and the new versions of the rows whose hidden columns are outdated.
    async fn changes(&self, mut old: Vec<Row>) -> Result<(Vec<Row>, Vec<Row>)> {
        let terms = self.index.hidden_column(HiddenValue::Terms).and_then(|id| self.table.position(id));
        if let Some(terms) = terms.filter(|_| !self.index.invalid) {
            old.retain(|row| !derived_values::is_marker(&row[terms]));
        }
        let mut new = old.clone();
        Computer::new(&self.plan, &self.cx, self.table)?.fill(std::slice::from_ref(self.index), &mut new).await?;
        Ok(old.into_iter().zip(new).filter(|(old, new)| old != new).unzip())
    }

    async fn write(&self, old: Vec<Row>, new: Vec<Row>) -> Result<()> {
        // Only the error of a unique index names a row.
        let named = if self.index.unique { new.clone() } else { Vec::new() };
        let changes = old.into_iter().zip(new).map(|(old, new)| RowChange::Update { old, new }).collect();
        let Err(error) = self.cx.txn.write(self.table, changes, WriteMode::IndexValues).await else { return Ok(()) };
        let error = Computer::new(&self.plan, &self.cx, self.table)?.with_declared_key(error, &named).await;
        Err(error.while_building_index(&self.index.name, self.table.name.as_str()))
    }
}

fn request(columns: Vec<usize>) -> ScanRequest {
    ScanRequest { columns, index: None, range: KeyRange::ALL, reverse: false, limit: None, batch_size: CHUNK_ROWS }
}
