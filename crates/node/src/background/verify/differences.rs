//! Finds the rows in which two replicas of a fragment differ.
//!
//! If the digests of a key range differ, the range is split at keys of the larger replica and the digests of the parts
//! are compared. This repeats until a range is small or most of its parts differ. The rows of that range are then read
//! in key order and merged.
//!
//! Invariants: rows are reported as missing or extra only if both replicas were read in the same order, which is
//! checked during the scan. Memory holds one batch per replica, and the bounds of [`FANOUT`] ranges per level of
//! splitting.

use super::checked_replica::CheckedReplica;
use crate::rows;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::digest::{Digest, whole_rows, write_canonical};
use atoll_ports::rows::value_at;
use atoll_ports::scheduler;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{KeyRange, ScanRequest};
use futures::{TryStreamExt as _, future};
use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

/// Maximum number of rows in a range that is compared row by row without further splitting.
const LEAF_ROWS: u64 = 2000;

/// Number of parts into which a range is split.
const FANOUT: u64 = 64;

/// Number of example keys retained for each kind of difference.
const MAX_KEYS: usize = 5;

/// The rows with one kind of difference.
#[derive(Default)]
pub(super) struct RowSample {
    pub(super) rows: u64,
    /// The keys of the first few rows.
    pub(super) keys: Vec<Vec<Value>>,
}

impl RowSample {
    fn record(&mut self, key: &[Value]) {
        self.rows += 1;
        if self.keys.len() < MAX_KEYS {
            self.keys.push(key.to_vec());
        }
    }
}

/// The differences between a replica and the reference replica.
#[derive(Default)]
pub(super) struct Differences {
    /// Rows that only the reference has.
    pub(super) missing: RowSample,
    /// Rows that only the compared replica has.
    pub(super) extra: RowSample,
    /// Rows that both have, with different values.
    pub(super) different: RowSample,
    /// Positions of the columns in which those rows differ.
    pub(super) columns: BTreeSet<usize>,
    /// True if sites may sort the key differently, so that rows were not compared.
    pub(super) is_unordered: bool,
}

/// An error from reading a replica.
pub(super) struct ReadFailure<'c> {
    pub(super) source: &'c CheckedReplica,
    pub(super) error: Error,
}

/// Compares a replica with the reference, given the digests of both.
pub(super) async fn differences<'c>(
    reference: &'c CheckedReplica,
    candidate: &'c CheckedReplica,
    digests: [Digest; 2],
) -> Result<Differences, ReadFailure<'c>> {
    let table = &reference.replica.table;
    let mut result = Differences::default();
    let key = table.key_positions();
    if key.iter().any(|position| {
        matches!(table.columns[*position].ty.base(), SqlType::Json | SqlType::Jsonb | SqlType::Array(_))
    }) {
        result.is_unordered = true;
        return Ok(result);
    }
    let pair = ReplicaPair { reference, candidate, key };
    // Ranges are pushed in reverse, so that keys are visited in order.
    let mut stack = vec![(KeyRange::ALL, digests)];
    while let Some((range, digests)) = stack.pop() {
        let row_count = max_rows(digests);
        if row_count <= LEAF_ROWS {
            pair.match_rows(&range, &mut result).await?;
            continue;
        }
        let parts = pair.split(&range, digests).await?;
        let count = parts.len();
        let mut differing = vec![];
        let mut sum = [Digest::default(); 2];
        for part in parts {
            let digests = pair.digests(&part).await?;
            sum = [0, 1].map(|side| sum[side].plus(digests[side]));
            if digests[0] != digests[1] {
                differing.push((part, digests));
            }
        }
        // Check that the split made progress. Rows written outside Atoll can prevent that: a NULL key belongs to no
        // part, and duplicate keys can produce a part that is no smaller than the whole range.
        let is_split = sum == digests && differing.iter().all(|(_, digests)| max_rows(*digests) < row_count);
        if is_split && differing.len() * 2 <= count {
            stack.extend(differing.into_iter().rev());
        } else {
            pair.match_rows(&range, &mut result).await?;
        }
    }
    Ok(result)
}

fn max_rows(digests: [Digest; 2]) -> u64 {
    digests[0].rows.max(digests[1].rows)
}

async fn digest<'c>(source: &'c CheckedReplica, range: &KeyRange) -> Result<Digest, ReadFailure<'c>> {
    source.run_step(source.branch.digest(&source.replica, range)).await.map_err(|error| ReadFailure { source, error })
}

/// Two replicas under comparison.
struct ReplicaPair<'c> {
    reference: &'c CheckedReplica,
    candidate: &'c CheckedReplica,
    key: Vec<usize>,
}

impl<'c> ReplicaPair<'c> {
    async fn digests(&self, range: &KeyRange) -> Result<[Digest; 2], ReadFailure<'c>> {
        let (in_reference, in_replica) =
            future::join(digest(self.reference, range), digest(self.candidate, range)).await;
        Ok([in_reference?, in_replica?])
    }

    /// Splits a range into parts with about equal numbers of rows in the larger replica.
    async fn split(&self, range: &KeyRange, digests: [Digest; 2]) -> Result<Vec<KeyRange>, ReadFailure<'c>> {
        let source = if digests[0].rows >= digests[1].rows { self.reference } else { self.candidate };
        let bounds = source.run_step(self.bounds(source, range, max_rows(digests).div_ceil(FANOUT))).await;
        let bounds = bounds.map_err(|error| ReadFailure { source, error })?;
        let mut parts = vec![];
        let mut lower = range.lower.clone();
        for bound in bounds {
            parts.push(KeyRange { lower, upper: Bound::Excluded(bound.clone()) });
            lower = Bound::Included(bound);
        }
        parts.push(KeyRange { lower, upper: range.upper.clone() });
        Ok(parts)
    }

    /// Returns every `step`-th key of a range, without duplicates.
    async fn bounds(&self, source: &CheckedReplica, range: &KeyRange, step: u64) -> Result<Vec<Vec<Value>>> {
        let request = ScanRequest { columns: self.key.clone(), ..whole_rows(&source.replica, range) };
        let mut batches = scheduler::paced(source.branch.scan(&source.replica, request)?);
        let types = self.key.iter().map(|position| &source.replica.table.columns[*position].ty);
        let mut bounds: Vec<Vec<Value>> = vec![];
        let mut rows_scanned: u64 = 0;
        while let Some(batch) = batches.try_next().await? {
            for row in 0..batch.num_rows() {
                rows_scanned += 1;
                if !rows_scanned.is_multiple_of(step) {
                    continue;
                }
                let cells = batch.columns().iter().zip(types.clone());
                let key: Vec<Value> = cells.map(|(array, ty)| value_at(array, row, ty)).collect::<Result<_>>()?;
                if bounds.last().is_none_or(|last| compare(last, &key).is_lt()) {
                    bounds.push(key);
                }
            }
        }
        Ok(bounds)
    }

    /// Reads a range from both replicas and matches the rows by key.
    async fn match_rows(&self, range: &KeyRange, result: &mut Differences) -> Result<(), ReadFailure<'c>> {
        let mut in_reference = RowCursor::of(self.reference, range, &self.key)?;
        let mut in_replica = RowCursor::of(self.candidate, range, &self.key)?;
        let mut a = in_reference.next().await?;
        let mut b = in_replica.next().await?;
        loop {
            let order = match (&a, &b) {
                (None, None) => return Ok(()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(a), Some(b)) => compare(&a.key, &b.key),
            };
            match (order, &a, &b) {
                (Ordering::Less, Some(a), _) => result.missing.record(&a.key),
                (Ordering::Greater, _, Some(b)) => result.extra.record(&b.key),
                (_, Some(a), Some(b)) => self.match_values(a, b, result),
                _ => {}
            }
            if order.is_le() {
                a = in_reference.next().await?;
            }
            if order.is_ge() {
                b = in_replica.next().await?;
            }
        }
    }

    /// Records the columns in which two rows with the same key differ. Compares the canonical text that digests use.
    fn match_values(&self, a: &KeyedRow, b: &KeyedRow, result: &mut Differences) {
        let columns = &self.reference.replica.table.columns;
        let text = |position: usize, value: &Value| {
            let mut text = vec![];
            write_canonical([(&columns[position].ty, value)], &mut text);
            text
        };
        let differing: Vec<usize> = (0..columns.len())
            .filter(|position| text(*position, &a.row[*position]) != text(*position, &b.row[*position]))
            .collect();
        if !differing.is_empty() {
            result.different.record(&a.key);
            result.columns.extend(differing);
        }
    }
}

/// A row with its key.
struct KeyedRow {
    key: Vec<Value>,
    row: Row,
}

/// Iterates over the rows of a replica in a key range.
struct RowCursor<'c> {
    source: &'c CheckedReplica,
    key: Vec<usize>,
    batches: BatchStream,
    buffer: VecDeque<Row>,
    last: Option<Vec<Value>>,
}

impl<'c> RowCursor<'c> {
    fn of(source: &'c CheckedReplica, range: &KeyRange, key: &[usize]) -> Result<Self, ReadFailure<'c>> {
        let batches = source.branch.scan(&source.replica, whole_rows(&source.replica, range));
        let batches = scheduler::paced(batches.map_err(|error| ReadFailure { source, error })?);
        Ok(RowCursor { source, key: key.to_vec(), batches, buffer: VecDeque::new(), last: None })
    }

    async fn next(&mut self) -> Result<Option<KeyedRow>, ReadFailure<'c>> {
        let source = self.source;
        source.run_step(self.read()).await.map_err(|error| ReadFailure { source, error })
    }

    async fn read(&mut self) -> Result<Option<KeyedRow>> {
        while self.buffer.is_empty() {
            let Some(batch) = self.batches.try_next().await? else { return Ok(None) };
            let types: Vec<&SqlType> = self.source.replica.table.columns.iter().map(|c| &c.ty).collect();
            self.buffer.extend(rows::from_batch(&batch, &types)?);
        }
        let Some(row) = self.buffer.pop_front() else { return Ok(None) };
        let key: Vec<Value> = self.key.iter().map(|position| row[*position].clone()).collect();
        if self.last.as_ref().is_some_and(|last| compare(last, &key).is_gt()) {
            return Err(Error::new(ErrorKind::DataCorrupted, "rows were not returned in key order")
                .hint("An index on the site may be corrupt."));
        }
        self.last = Some(key.clone());
        Ok(Some(KeyedRow { key, row }))
    }
}

/// Compares keys. NULLs, which can occur if constraints were dropped outside Atoll, sort last.
fn compare(a: &[Value], b: &[Value]) -> Ordering {
    let orderings = a.iter().zip(b).map(|(a, b)| match (a.is_null(), b.is_null()) {
        (false, false) => a.compare(b).unwrap_or(Ordering::Equal),
        (a, b) => a.cmp(&b),
    });
    orderings.into_iter().find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}
