//! Groups row changes into few statements: deletes, then updates, then inserts, as the site interface specifies.
//!
//! An external database checks a unique index after each row. Atoll's site interface requires the check only after a
//! whole batch of changes, so two rows may swap their values. If several updates change unique values, they are
//! therefore executed by deleting all the old rows and inserting the new ones.
//!
//! Invariant: no trigger or foreign key of an adopted table sees an update as a deletion, which could cascade.

use super::index_columns;
use atoll_model::{Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::site::RowChange;
use std::collections::HashSet;

/// Row changes grouped by operation.
pub(super) struct GroupedChanges<'a> {
    pub(super) deletes: Vec<&'a Row>,
    pub(super) updates: Vec<(&'a Row, &'a Row)>,
    pub(super) inserts: Vec<&'a Row>,
    unique_positions: Vec<usize>,
}

impl<'a> GroupedChanges<'a> {
    /// Groups the changes to a table by operation.
    pub(super) fn group(table: &Table, changes: &'a [RowChange]) -> Result<Self> {
        let unique_positions = index_columns::unique_positions(table)?;
        let mut grouped = GroupedChanges { deletes: vec![], updates: vec![], inserts: vec![], unique_positions };
        for change in changes {
            match change {
                RowChange::Insert(row) => grouped.inserts.push(row),
                RowChange::Update { old, new } => grouped.updates.push((old, new)),
                RowChange::Delete(row) => grouped.deletes.push(row),
            }
        }
        Ok(grouped)
    }

    /// Returns true if an update may take a unique value that another one gives up.
    pub(super) fn exchanges_unique_values(&self, table: &Table) -> Result<bool> {
        if self.updates.len() < 2 {
            return Ok(false);
        }
        for (index, positions) in index_columns::unique_indexes(table)? {
            let hash = |row: &Row| {
                let values: Vec<Value> = positions.iter().map(|position| row[*position].clone()).collect();
                index_columns::lock_id(table, index, &values)
            };
            let changing: Vec<(&Row, &Row)> =
                self.updates.iter().copied().filter(|(old, new)| differs(&positions, old, new)).collect();
            let freed: HashSet<u64> = changing.iter().map(|&(old, _)| hash(old)).collect();
            if changing.iter().any(|&(_, new)| freed.contains(&hash(new))) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// If several updates change unique values, replaces each of them with a deletion and an insertion.
    pub(super) fn replace_unique_updates(&mut self) {
        if self.updates.iter().filter(|(old, new)| differs(&self.unique_positions, old, new)).count() > 1 {
            let updates = std::mem::take(&mut self.updates);
            let (changing_unique, in_place): (Vec<_>, Vec<_>) =
                updates.into_iter().partition(|(old, new)| differs(&self.unique_positions, old, new));
            self.updates = in_place;
            for (old, new) in changing_unique {
                self.deletes.push(old);
                self.inserts.push(new);
            }
        }
    }

    /// Returns the rows that add new values to the primary key or a unique index.
    pub(super) fn rows_with_new_unique_values(&self) -> Vec<&'a Row> {
        let changing_unique =
            self.updates.iter().filter(|(old, new)| differs(&self.unique_positions, old, new)).map(|(_, new)| *new);
        self.inserts.iter().copied().chain(changing_unique).collect()
    }
}

fn differs(positions: &[usize], old: &Row, new: &Row) -> bool {
    positions.iter().any(|position| !old[*position].matches(&new[*position]))
}

/// Returns the approximate size of a row in bytes.
pub(super) fn row_size(row: &Row) -> usize {
    row.iter().map(Value::size).sum()
}

/// The size limits of one statement.
#[derive(Clone, Copy)]
pub(super) struct ChunkLimits {
    pub(super) rows: usize,
    pub(super) bytes: usize,
}

impl ChunkLimits {
    /// Splits `rows` into chunks within the limits. A row that exceeds the byte limit gets its own chunk.
    pub(super) fn chunks<T>(self, rows: &[T], size: impl Fn(&T) -> usize) -> Vec<&[T]> {
        let mut chunks = vec![];
        let mut rest = rows;
        while !rest.is_empty() {
            let mut bytes = 0;
            let overflow_position = rest.iter().position(|row| {
                bytes += size(row);
                bytes > self.bytes
            });
            let count = overflow_position.unwrap_or(rest.len()).clamp(1, self.rows);
            let (chunk, others) = rest.split_at(count.min(rest.len()));
            chunks.push(chunk);
            rest = others;
        }
        chunks
    }
}

/// Checks that a statement affected the expected number of rows.
///
/// # Errors
/// `SerializationFailure` if the counts differ, which means that the transaction has lost its locks.
pub(super) fn check_affected_rows(table: &Table, affected: u64, rows: usize) -> Result<()> {
    if affected == rows as u64 {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::SerializationFailure,
        format!("expected to write {rows} rows of table \"{}\", but found {affected}", table.name),
    )
    .hint("Retry the transaction.")
    .table(&table.name))
}
