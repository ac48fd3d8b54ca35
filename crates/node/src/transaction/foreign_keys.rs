//! Finds the rows on either side of a foreign key, and reports its violations.

use atoll_model::{
    ColumnId, DetailValues, Error, ErrorKind, ForeignKey, IndexId, Result, SqlType, Table, Value, probes,
};
use atoll_ports::counters::{self, Subject};
use atoll_ports::site::{Branch, KeyRange, Replica, ScanRequest};
use futures::TryStreamExt;
use std::ops::Bound;

use crate::rows::references::{self, KeyComparison};
use crate::rows::{self, Describe, Key};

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

/// Like [`missing_parent_error`], for the values that a key compares. It shows them only if they are the visible ones.
pub(super) fn missing_key_error(child: &Table, key: &ForeignKey, values: &[Value], parent: &Table) -> Error {
    let error = missing_parent_error(child, &key.name, key.compared_columns(), values, parent);
    if key.options.compared.is_none() {
        return error;
    }
    error.detail(missing_parent_detail(parent)).showing(DetailValues::None)
}

/// Returns the error for a parent row whose removed values a child row still references (23503).
pub(super) fn still_referenced_error(child: &Table, key: &ForeignKey, values: &[Value], parent: &Table) -> Error {
    let message = format!(
        "update or delete on table \"{}\" violates foreign key constraint \"{}\" on table \"{}\"",
        parent.name, key.name, child.name
    );
    let described = parent.describe(&key.parent_columns, values);
    Error::new(ErrorKind::ForeignKeyViolation, message)
        .detail(format!("Key {described} is still referenced from table \"{}\".", child.name))
        .showing(DetailValues::Key {
            table: parent.id,
            columns: key.parent_columns.clone(),
            redacted: format!("Key is still referenced from table \"{}\".", child.name),
        })
        .constraint(&key.name)
        .table(&child.name)
}

fn missing_parent_detail(parent: &Table) -> String {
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

    /// Returns disjoint ranges that include all entries with the foreign key's values, which must be trimmed. Each
    /// column that ignores trailing spaces adds the range of the entries in which it is the first to have any.
    fn ranges(&self, values: &[Value], comparison: KeyComparison) -> Vec<KeyRange> {
        let prefix = self.prefix(values);
        let mut ranges = vec![];
        for (at, value) in prefix.iter().enumerate() {
            if let Value::Text(string) = value
                && comparison.is_padded(self.permutation[at])
            {
                // Strings sort by their bytes, and `!` follows the space.
                let lower = Bound::Included(vec![Value::Text(format!("{string} "))]);
                let upper = Bound::Excluded(vec![Value::Text(format!("{string}!"))]);
                ranges.push(KeyRange { lower, upper }.with_prefix(&prefix[..at]));
            }
        }
        ranges.insert(0, KeyRange::prefix(prefix));
        ranges
    }
}

/// Receives the primary key of a row, and returns false to end the search.
pub(super) type KeySink<'a> = &'a mut (dyn FnMut(Key) -> Result<bool> + Send);

/// Visits the primary keys of a replica's rows that have the given values. Uses the primary key or an index if one
/// starts with those columns. The values may come from the other side of a foreign key. Returns false if the sink
/// has ended the search.
pub(super) async fn visit_matching_keys(
    branch: &dyn Branch,
    replica: &Replica,
    positions: &[usize],
    columns: &[ColumnId],
    values: &[Value],
    comparison: KeyComparison,
    sink: KeySink<'_>,
) -> Result<bool> {
    let table = &replica.table;
    let Some(stored) = comparison.convert(values, table, columns) else { return Ok(true) };
    let is_searchable = values.iter().zip(positions).all(|(v, p)| references::is_searchable(v, &table.columns[*p].ty));
    let (index, ranges) = match CoveringIndex::for_columns(table, columns).filter(|_| is_searchable) {
        Some(covering) => (covering.index, covering.ranges(&stored, comparison)),
        None => (None, vec![KeyRange::ALL]),
    };
    let matches = |own: &[Value]| comparison.matches(own, values);
    for range in ranges {
        if !visit_keys(branch, replica, positions, (index, range), &matches, &mut *sink).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Visits the primary keys of the rows in a range whose values at `positions` match. Returns false if the sink has
/// ended the search.
pub(super) async fn visit_keys(
    branch: &dyn Branch,
    replica: &Replica,
    positions: &[usize],
    (index, range): (Option<IndexId>, KeyRange),
    matches: &(dyn Fn(&[Value]) -> bool + Sync),
    sink: KeySink<'_>,
) -> Result<bool> {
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
    while let Some(batch) = batches.try_next().await? {
        counters::add_scans(table.name.schema(), subject, 0, batch.num_rows() as u64);
        for mut row in rows::from_batch(&batch, &types)? {
            if matches(&row.split_off(key.len())) && !sink(row)? {
                return Ok(false);
            }
        }
        // The scan of an embedded site never waits, so nothing else would let the statement be cancelled.
        if batch.num_rows() >= SCAN_BATCH_ROWS {
            tokio::task::yield_now().await;
        }
    }
    Ok(true)
}
