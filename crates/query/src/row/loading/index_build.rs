//! Computes the hidden columns of an index for the existing rows. Writing them adds the index's entries.
//!
//! Invariant: only the latest version of a row is written, under the table's exclusive lock or under the row's lock.

use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::execution::computed::Computer;
use crate::row::state::context::RunContext;
use crate::rows;
use crate::schema::is_embedded;
use arrow::array::Array as _;
use atoll_model::{ColumnMask, HiddenValue, Index, Result, Row, SqlType, Table, Value, probes};
use atoll_ports::cluster::{FragmentRef, TableLock, WriteMode};
use atoll_ports::join::join_all;
use atoll_ports::progress::Progress;
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, ScanRequest};
use atoll_ports::task::delay_point;
use futures::TryStreamExt;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

const CHUNK_ROWS: usize = 1024;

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
        let mut unfinished: VecDeque<Cursor> = (0..self.table.fragments.len()).map(|at| (at, None)).collect();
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
        let mut reads = Vec::with_capacity(cursors.len());
        for (position, after) in cursors {
            reads.push(async move { (position, self.chunk(position, after).await) });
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

    /// Updates the next rows of a fragment, apart from those that other transactions have locked. Returns the last key
    /// that was read, the number of rows that were read, and the keys that were skipped.
    ///
    /// # Errors
    /// Also 40001 if the table's definition has changed.
    pub async fn update_chunk(&self, position: usize, after: Option<Key>) -> Result<(Option<Key>, u64, Vec<Key>)> {
        self.cx.txn.lock_table(self.table, TableLock::Write).await?;
        let mut rows = self.chunk(position, after).await?;
        delay_point("index build: between the read of a chunk and its locks").await;
        let last = rows.last().map(|row| self.table.key_of(row));
        let count = rows.len() as u64;
        if self.index.invalid {
            rows.retain(|row| self.index.is_pending(self.table, row));
        } else {
            rows = self.changes(rows).await?.0;
        }
        Ok((last, count, self.update_rows(position, self.keys(&rows), LockWait::SkipLocked).await?))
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

    /// Returns true if a consistent snapshot of all fragments has a [pending](HiddenValue::Pending) row.
    ///
    /// # Errors
    /// Those of a scan.
    pub async fn has_pending_rows(&self) -> Result<bool> {
        let flag = self.index.hidden_column(HiddenValue::Pending).and_then(|id| self.table.position(id));
        let Some(flag) = flag else { return Ok(false) };
        let fragments: Vec<_> = (0..self.table.fragments.len()).map(|position| self.fragment(position)).collect();
        for fragment in &fragments {
            self.cx.txn.site_for_read(fragment);
        }
        for fragment in &fragments {
            let mut batches = self.cx.txn.scan(fragment, request(vec![flag]))?.1;
            while let Some(batch) = batches.try_next().await? {
                if batch.column(0).null_count() < batch.num_rows() {
                    return Ok(true);
                }
                tokio::task::yield_now().await;
            }
        }
        Ok(false)
    }

    fn fragment(&self, position: usize) -> FragmentRef {
        FragmentRef { table: self.table.clone(), position }
    }

    fn keys(&self, rows: &[Row]) -> Vec<Key> {
        rows.iter().map(|row| self.table.key_of(row)).collect()
    }

    /// Reads the next rows with a scan of their own, so that no scan is open during a write.
    async fn chunk(&self, position: usize, after: Option<Key>) -> Result<Vec<Row>> {
        let range = KeyRange { lower: after.map_or(Bound::Unbounded, Bound::Excluded), ..KeyRange::ALL };
        let types: Vec<SqlType> = self.table.columns.iter().map(|column| column.ty.clone()).collect();
        let limit = probes::threshold("index build: rows of a chunk", 1, CHUNK_ROWS);
        let request = ScanRequest { range, limit: Some(limit), ..request((0..types.len()).collect()) };
        let mut batches = self.cx.txn.scan(&self.fragment(position), request)?.1;
        let mut chunk = Vec::new();
        while let Some(batch) = batches.try_next().await? {
            chunk.extend(rows::from_batch(&batch, &types)?);
        }
        Ok(chunk)
    }

    /// Returns the old and the new versions of the rows whose hidden columns are outdated.
    async fn changes(&self, old: Vec<Row>) -> Result<(Vec<Row>, Vec<Row>)> {
        let mut new = old.clone();
        Computer::new(&self.plan, &self.cx, self.table)?.fill(std::slice::from_ref(self.index), &mut new).await?;
        Ok(old.into_iter().zip(new).filter(|(old, new)| old != new).unzip())
    }

    async fn write(&self, old: Vec<Row>, new: Vec<Row>) -> Result<()> {
        let changes = old.into_iter().zip(new.clone()).map(|(old, new)| RowChange::Update { old, new }).collect();
        let Err(error) = self.cx.txn.write(self.table, changes, WriteMode::IndexValues).await else { return Ok(()) };
        let error = Computer::new(&self.plan, &self.cx, self.table)?.with_declared_key(error, &new).await;
        Err(error.while_building_index(&self.index.name, self.table.name.as_str()))
    }
}

fn request(columns: Vec<usize>) -> ScanRequest {
    ScanRequest { columns, index: None, range: KeyRange::ALL, reverse: false, limit: None, batch_size: CHUNK_ROWS }
}
