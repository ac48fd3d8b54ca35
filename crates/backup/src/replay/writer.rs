//! Writes reduced changes in two passes. The first deletes each row whose unique values or fragment may change, and
//! the second inserts the new rows. No state in between violates a unique index.
//!
//! Invariant: the caller visits co-located tables before their parents in the first pass, and after them in the
//! second. A row's parent then exists whenever its fragment is looked up.

use super::context::ReplayContext;
use super::net::NetChange;
use super::rows::with_earlier_columns;
use crate::blobs;
use atoll_model::{
    BLOBS_TABLE, Blob, ClusterId, ColumnMask, Error, ErrorKind, FragmentId, RelationName, Result, Row, RowPlacement,
    Table, Value,
};
use atoll_ports::cluster::{FragmentKeys, Transaction, WriteMode};
use atoll_ports::site::{LockMode, RowChange};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The bounds on the rows of one request.
const WRITE_BYTES: usize = 1 << 20;
const WRITE_ROWS: usize = 4096;

/// Maximum number of blobs whose content is removed after one commit. The content of any others remains.
const MAX_OBSOLETE_BLOBS: usize = 100_000;

/// A row for the second pass, with the fragment from which the first has deleted it.
pub(super) type NewRow = (Option<FragmentId>, Row);

/// The key of a stored row, and the row that takes its place.
type Replacement = (Vec<Value>, Option<Row>);

/// Writes the rows of one transaction.
pub(super) struct RowWriter<'a> {
    cx: &'a ReplayContext,
    pub(super) txn: &'a dyn Transaction,
    /// The cluster that has archived the blobs.
    primary: ClusterId,
    /// The blobs whose content no row names after the commit.
    obsolete: Vec<Blob>,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(cx: &'a ReplayContext, txn: &'a dyn Transaction, primary: ClusterId) -> Self {
        RowWriter { cx, txn, primary, obsolete: vec![] }
    }

    /// Runs the first pass for changes with the columns of `later`, and returns the rows for the second. `later` is
    /// `None` if the table keeps its definition, which allows updates in place.
    pub(super) async fn remove_old(
        &mut self,
        table: &Arc<Table>,
        later: Option<&Table>,
        changes: Vec<NetChange>,
    ) -> Result<Vec<NewRow>> {
        let shape = later.unwrap_or(table);
        let mut new_rows = vec![];
        let mut by_fragment: BTreeMap<usize, Vec<Replacement>> = BTreeMap::new();
        for NetChange { old, row, exists } in changes {
            let new = exists.then_some(row);
            let Some(mut old) = old else {
                if let Some(mut row) = new {
                    self.copy_blob(shape, &mut row).await?;
                    new_rows.push((None, row));
                }
                continue;
            };
            if let Some(later) = later {
                old = with_earlier_columns(old, later, table);
            }
            let position = match table.place(&old) {
                RowPlacement::Fragment(position) => position,
                _ => self.txn.place(table, &old).await?,
            };
            by_fragment.entry(position).or_default().push((table.key_of(&old), new));
        }
        if by_fragment.is_empty() {
            return Ok(new_rows);
        }
        let mut sets: Vec<FragmentKeys> = vec![];
        let mut images = vec![];
        for (position, rows) in by_fragment {
            let (keys, new): (Vec<Vec<Value>>, Vec<Option<Row>>) = rows.into_iter().unzip();
            sets.push((position, keys));
            images.extend(new.into_iter().map(|new| (table.fragments[position].id, new)));
        }
        let locked = self.txn.lock_in_fragments(table, &sets, LockMode::Exclusive, ColumnMask::ALL).await?;
        assert_eq!(locked.len(), images.len(), "a lock returns one row for each key");
        let fixed = fixed_positions(table);
        let mut writes = Vec::with_capacity(locked.len());
        for (locked, (origin, new)) in locked.into_iter().zip(images) {
            let old = locked.row.ok_or_else(|| missing_row_error(table))?;
            let Some(mut new) = new else {
                self.discard_blob(table, &old, None)?;
                writes.push(RowChange::Delete(old));
                continue;
            };
            for (value, column) in new.iter_mut().zip(&shape.columns).filter(|(value, _)| value.is_unread()) {
                *value = old[table.position(column.id).ok_or_else(|| missing_row_error(table))?].clone();
            }
            self.copy_blob(shape, &mut new).await?;
            self.discard_blob(table, &old, Some(&new))?;
            if later.is_none() && fixed.iter().all(|position| old[*position].is_same_as(&new[*position])) {
                writes.push(RowChange::Update { old, new });
            } else {
                writes.push(RowChange::Delete(old));
                new_rows.push((Some(origin), new));
            }
        }
        self.txn.write(table, writes, WriteMode::Replay(None)).await?;
        Ok(new_rows)
    }

    /// Runs the second pass.
    pub(super) async fn insert(&self, table: &Arc<Table>, rows: Vec<NewRow>) -> Result<()> {
        let mut by_origin: BTreeMap<Option<FragmentId>, Vec<RowChange>> = BTreeMap::new();
        for (origin, row) in rows {
            if row.iter().any(Value::is_unread) {
                return Err(missing_row_error(table));
            }
            by_origin.entry(origin).or_default().push(RowChange::Insert(row));
        }
        for (origin, changes) in by_origin {
            self.txn.write(table, changes, WriteMode::Replay(origin)).await?;
        }
        Ok(())
    }

    /// If a row describes a blob, copies its content to the standby and makes the row name the copy.
    pub(super) async fn copy_blob(&self, table: &Table, row: &mut Row) -> Result<()> {
        if !has_blobs(table) {
            return Ok(());
        }
        let own = self.cx.cluster.backups().cluster();
        blobs::copy_to_standby(&self.cx.store, self.primary, own, self.cx.blobs.clone()?, table, row).await
    }

    fn discard_blob(&mut self, table: &Table, old: &Row, new: Option<&Row>) -> Result<()> {
        if has_blobs(table) && self.obsolete.len() < MAX_OBSOLETE_BLOBS {
            let blob = blobs::from_row(old)?;
            if new.map(|new| blobs::from_row(new)).transpose()?.is_none_or(|new| new.object != blob.object) {
                self.obsolete.push(blob);
            }
        }
        Ok(())
    }

    /// Removes the content of the deleted blobs. The transaction must have committed.
    pub(super) async fn remove_obsolete_blobs(self) {
        let Ok((store, site)) = &self.cx.blobs else { return };
        for blob in self.obsolete.iter().filter(|blob| blob.site == *site) {
            if let Err(error) = store.remove(&blob.object).await {
                tracing::warn!(blob = blob.id, %error, "could not remove the content of a deleted blob");
            }
        }
    }
}

fn has_blobs(table: &Table) -> bool {
    table.name == RelationName::public(BLOBS_TABLE)
}

/// Returns the positions of the values that decide a row's fragment, or that can conflict with those of another row.
fn fixed_positions(table: &Table) -> Vec<usize> {
    let unique = table.indexes.iter().filter(|index| index.unique).flat_map(|index| &index.columns);
    let mut positions = table.placement_positions();
    positions.extend(unique.chain(&table.key).filter_map(|column| table.position(*column)));
    positions
}

/// Divides items into requests of bounded size.
pub(super) fn into_requests<T>(items: Vec<T>, row: impl Fn(&T) -> &Row) -> Vec<Vec<T>> {
    let size = |value: &Value| if let Value::Unread(unread) = value { unread.bytes as usize } else { value.size() };
    let mut requests = vec![];
    let mut request = vec![];
    let mut bytes = 0;
    for item in items {
        bytes += row(&item).iter().map(size).sum::<usize>();
        request.push(item);
        if bytes >= WRITE_BYTES || request.len() >= WRITE_ROWS {
            requests.push(std::mem::take(&mut request));
            bytes = 0;
        }
    }
    if !request.is_empty() {
        requests.push(request);
    }
    requests
}

fn missing_row_error(table: &Table) -> Error {
    let message = format!("the standby lacks a row of table \"{}\" that the change log refers to", table.name);
    Error::new(ErrorKind::DataCorrupted, message).hint("Start a new standby on an empty cluster.")
}
