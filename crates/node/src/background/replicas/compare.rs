//! Computes the changes that make one replica of a fragment equal to another. Performs no I/O.
//!
//! A fragment is processed in *chunks* in key order. A *run* of consecutive rows is read from each replica, each at its
//! site's current snapshot. [`compare`] truncates the runs to the range that both cover and returns the keys at which
//! they differ. The caller locks those keys on the serving replica and recomputes each change from the current rows
//! ([`row_change`](crate::rows::row_change)).
//!
//! Keys with equal rows need no lock, because every transaction since the start of the backfill writes a row to both
//! replicas atomically. If a transaction has written the row, it stays equal on both. Otherwise the row on the serving
//! replica is unchanged, so the value that was read is current.
//!
//! Invariant: a chunk ends at a key up to which both runs are complete, so a key that is absent from a run is absent
//! from its replica.

use crate::rows::{Key, RowRun, compare_keys, identical_rows};
use atoll_model::{Error, Result, Row, Table, Value};
use atoll_ports::site::RowChange;
use std::cmp::Ordering;

/// The result of comparing two runs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ChunkDiff {
    /// Keys at which the replicas differ, in order.
    pub(crate) differing: Vec<Key>,
    /// The last key compared, or `None` if the comparison reached the end of the fragment.
    pub(crate) end: Option<Key>,
    /// Number of rows of the serving replica that were compared.
    pub(crate) rows: u64,
}

/// Compares two runs that start at the same key.
pub(crate) fn compare(table: &Table, source: &RowRun, target: &RowRun) -> Result<ChunkDiff> {
    let left = with_keys(table, source)?;
    let right = with_keys(table, target)?;
    let end = match (last_covered_key(&left, source), last_covered_key(&right, target)) {
        (Some(a), Some(b)) => Some(if compare_keys(a, b) == Ordering::Greater { b } else { a }),
        (a, b) => a.or(b),
    };
    let within = |key: &Key| end.is_none_or(|end| compare_keys(key, end) != Ordering::Greater);
    let mut left = left.iter().filter(|(key, _)| within(key)).peekable();
    let mut right = right.iter().filter(|(key, _)| within(key)).peekable();
    let mut differing = vec![];
    let mut rows = 0;
    loop {
        let side = match (left.peek(), right.peek()) {
            (None, None) => break,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((a, _)), Some((b, _))) => compare_keys(a, b),
        };
        let left_row = if side == Ordering::Greater { None } else { left.next() };
        let right_row = if side == Ordering::Less { None } else { right.next() };
        rows += u64::from(left_row.is_some());
        match (left_row, right_row) {
            (Some((_, a)), Some((_, b))) if identical_rows(a, b) => {}
            (Some((key, _)), _) | (None, Some((key, _))) => differing.push(key.clone()),
            (None, None) => {}
        }
    }
    Ok(ChunkDiff { differing, end: end.cloned(), rows })
}

/// Returns true if a change only sets the sign of a zero. Not all engines store that, so a copy may never achieve it.
pub(crate) fn changes_only_zero_signs(change: &RowChange) -> bool {
    let RowChange::Update { old, new } = change else { return false };
    let is_kept = |(old, new): (&Value, &Value)| old == new || (!matches!(old, Value::Exact(_)) && old.matches(new));
    old.len() == new.len() && old.iter().zip(new).all(is_kept)
}

fn with_keys<'a>(table: &Table, run: &'a RowRun) -> Result<Vec<(Key, &'a Row)>> {
    let rows: Vec<(Key, &Row)> = run.rows.iter().map(|row| (table.key_of(row), row)).collect();
    let is_sorted = rows.is_sorted_by(|(a, _), (b, _)| compare_keys(a, b) == Ordering::Less);
    if is_sorted {
        Ok(rows)
    } else {
        Err(Error::internal(format!("a site returned rows of table \"{}\" out of order", table.name)))
    }
}

/// Returns the last key that a run covers, or `None` if it reaches the end of the replica.
fn last_covered_key<'a>(rows: &'a [(Key, &Row)], run: &RowRun) -> Option<&'a Key> {
    if run.reaches_end { None } else { rows.last().map(|(key, _)| key) }
}

#[cfg(test)]
mod tests;
