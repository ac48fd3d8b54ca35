//! What it takes to make one copy of a fragment what another is: no I/O, so that it can be tested by hand.
//!
//! A fragment is gone through in *chunks* of its key's order. Of both copies a run of rows is read, each as its site shows it at that moment;
//! [`compare`] cuts the runs where both are known and tells the keys at which they differ. Whoever writes the rows then locks these keys at
//! the copy that serves, and decides anew by what is there ([`change`]).
//!
//! Why keys that are equal need no lock: every transaction that writes a row since the copy was begun writes it at both copies, atomically.
//! If one has, the row is the same at both for good; if none has, the row at the serving copy has not changed, and what was read of it is
//! what it is.
//!
//! Invariant: a chunk ends at a key up to which both runs are complete, so that "not in the run" means "not in the copy".

use crate::rows::{Key, Run, compare_keys, same};
use atoll_model::{Error, Result, Row, Table};
use std::cmp::Ordering;

/// What comparing two runs tells.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Chunk {
    /// Keys at which the copies differ, in order.
    pub(crate) differing: Vec<Key>,
    /// The last key that was compared; `None`: everything was.
    pub(crate) end: Option<Key>,
    /// Rows of the serving copy that were compared.
    pub(crate) rows: u64,
}

/// Compares two runs from the same place on.
pub(crate) fn compare(table: &Table, serving: &Run, building: &Run) -> Result<Chunk> {
    let (left, right) = (keyed(table, serving)?, keyed(table, building)?);
    let end = match (last(&left, serving), last(&right, building)) {
        (Some(a), Some(b)) => Some(if compare_keys(a, b) == Ordering::Greater { b } else { a }),
        (a, b) => a.or(b),
    };
    let within = |key: &Key| end.is_none_or(|end| compare_keys(key, end) != Ordering::Greater);
    let mut left = left.iter().filter(|(key, _)| within(key)).peekable();
    let mut right = right.iter().filter(|(key, _)| within(key)).peekable();
    let (mut differing, mut rows) = (vec![], 0);
    loop {
        let side = match (left.peek(), right.peek()) {
            (None, None) => break,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((a, _)), Some((b, _))) => compare_keys(a, b),
        };
        let ours = if side == Ordering::Greater { None } else { left.next() };
        let theirs = if side == Ordering::Less { None } else { right.next() };
        rows += u64::from(ours.is_some());
        match (ours, theirs) {
            (Some((_, a)), Some((_, b))) if same(a, b) => {}
            (Some((key, _)), _) | (None, Some((key, _))) => differing.push(key.clone()),
            (None, None) => {}
        }
    }
    Ok(Chunk { differing, end: end.cloned(), rows })
}

fn keyed<'a>(table: &Table, run: &'a Run) -> Result<Vec<(Key, &'a Row)>> {
    let rows: Vec<(Key, &Row)> = run.rows.iter().map(|row| (table.key_of(row), row)).collect();
    let ascends = rows.is_sorted_by(|(a, _), (b, _)| compare_keys(a, b) == Ordering::Less);
    if ascends {
        Ok(rows)
    } else {
        Err(Error::internal(format!("a site gave rows of \"{}\" out of order", table.name)))
    }
}

/// The key up to which a run tells what is there; `None`: it tells all.
fn last<'a>(rows: &'a [(Key, &Row)], run: &Run) -> Option<&'a Key> {
    if run.whole { None } else { rows.last().map(|(key, _)| key) }
}

#[cfg(test)]
mod tests;
