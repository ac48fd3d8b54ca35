//! Finds the rows on either side of a foreign key, and reports a missing parent.

use atoll_model::{ColumnId, DetailValues, Error, ErrorKind, IndexId, Result, SqlType, Table, Value, probes};
use atoll_ports::counters::{self, Subject};
use atoll_ports::site::{Branch, KeyRange, Replica, ScanRequest};
use futures::TryStreamExt;
use std::ops::Bound;

use crate::rows::references;
use crate::rows::{self, Describe};

pub(super) const SCAN_BATCH_ROWS: usize = 1024;

/// The unique index in which the parent row of a foreign key is looked up.
pub(super) struct ParentIndex {
    pub(super) index: Option<IndexId>,
    /// For each index column, its position among the foreign key's columns.
    pub(super) permutation: Vec<usize>,
}

impl ParentIndex {
    pub(super) fn for_columns(parent: &Table, columns: &[ColumnId]) -> Result<Self> {
        let permuted = |index_columns: &[ColumnId]| -> Option<Vec<usize>> {
            if index_columns.len() != columns.len() {
                return None;
            }
            index_columns.iter().map(|c| columns.iter().position(|x| x == c)).collect()
        };
        if !parent.has_hidden_key()
            && let Some(permutation) = permuted(&parent.key)
        {
            return Ok(ParentIndex { index: None, permutation });
        }
        parent
            .valid_indexes()
            .filter(|i| i.unique)
            .find_map(|i| permuted(&i.columns).map(|permutation| ParentIndex { index: Some(i.id), permutation }))
            .ok_or_else(|| {
                Error::internal(format!(
                    "table \"{}\" has no unique index for the referenced columns of a foreign key",
                    parent.name
                ))
            })
    }
}

/// Returns the error for a child row without a parent (23503).
pub(super) fn missing_parent_error(
    child: &Table,
    name: &str,
    columns: &[ColumnId],
    values: &[Value],
    parent: &Table,
) -> Error {
    Error::new(
        ErrorKind::ForeignKeyViolation,
        format!("insert or update on table \"{}\" violates foreign key constraint \"{name}\"", child.name),
    )
    .detail(format!("Key {} is not present in table \"{}\".", child.describe(columns, values), parent.name))
    .showing(DetailValues::Key { table: child.id, columns: columns.to_vec(), redacted: missing_parent_detail(parent) })
    .constraint(name)
    .table(&child.name)
}

pub(super) fn missing_parent_detail(parent: &Table) -> String {
    format!("Key is not present in table \"{}\".", parent.name)
}

/// A B-tree whose first columns are those of a foreign key, in any order.
pub(super) struct CoveringIndex {
    /// `None` for the primary key.
    pub(super) index: Option<IndexId>,
    /// For each of these first columns, its position among the foreign key's columns.
    permutation: Vec<usize>,
}

impl CoveringIndex {
    pub(super) fn for_columns(table: &Table, columns: &[ColumnId]) -> Option<Self> {
        let covering = |index: Option<IndexId>, index_columns: &[ColumnId]| {
            let first = index_columns.get(..columns.len())?.iter();
            let permutation = first.map(|c| columns.iter().position(|x| x == c)).collect::<Option<_>>()?;
            Some(CoveringIndex { index, permutation })
        };
        covering(None, &table.key).or_else(|| table.valid_indexes().find_map(|i| covering(Some(i.id), &i.columns)))
    }

    /// Returns the prefix of the entries that have the foreign key's values.
    pub(super) fn prefix(&self, values: &[Value]) -> Vec<Value> {
        self.permutation.iter().map(|at| values[*at].clone()).collect()
    }
}

/// Returns the primary keys of a replica's rows that have the given values. Uses the primary key or an index if one
/// starts with those columns. The values may come from the other side of a foreign key.
pub(super) async fn matching_keys(
    branch: &dyn Branch,
    replica: &Replica,
    positions: &[usize],
    columns: &[ColumnId],
    values: &[Value],
) -> Result<Vec<Vec<Value>>> {
    let table = &replica.table;
    let Some(stored) = references::convert_all(values, table, columns) else { return Ok(vec![]) };
    let is_searchable = values.iter().zip(positions).all(|(v, p)| references::is_searchable(v, &table.columns[*p].ty));
    let (index, range) = match CoveringIndex::for_columns(table, columns).filter(|_| is_searchable) {
        Some(covering) => (covering.index, KeyRange::prefix(covering.prefix(&stored))),
        None => (None, KeyRange::ALL),
    };
    let matches = |own: &[Value]| own.iter().zip(values).all(|(a, b)| references::are_equal(a, b));
    scan_keys(branch, replica, positions, (index, range), &matches, usize::MAX).await
}

/// Returns the primary keys of the rows in a range whose values at `positions` match. Ends once it has `limit` keys.
pub(super) async fn scan_keys(
    branch: &dyn Branch,
    replica: &Replica,
    positions: &[usize],
    (index, range): (Option<IndexId>, KeyRange),
    matches: &(dyn Fn(&[Value]) -> bool + Sync),
    limit: usize,
) -> Result<Vec<Vec<Value>>> {
    let table = &replica.table;
    let subject = Subject::of_scan(table.id, index, range.lower != Bound::Unbounded);
    counters::add_scans(table.name.schema(), subject, 1, 0);
    let key = table.key_positions();
    let scan_positions: Vec<usize> = key.iter().chain(positions).copied().collect();
    let types: Vec<&SqlType> = scan_positions.iter().map(|p| &table.columns[*p].ty).collect();
    let request = ScanRequest {
        columns: scan_positions.clone(),
        index,
        range,
        reverse: false,
        limit: None,
        batch_size: probes::threshold("foreign key: rows in a batch of children", 1, SCAN_BATCH_ROWS),
    };
    let mut batches = branch.scan(replica, request)?;
    let mut keys = vec![];
    while keys.len() < limit
        && let Some(batch) = batches.try_next().await?
    {
        counters::add_scans(table.name.schema(), subject, 0, batch.num_rows() as u64);
        for mut row in rows::from_batch(&batch, &types)? {
            if matches(&row.split_off(key.len())) {
                keys.push(row);
            }
        }
    }
    Ok(keys)
}
