//! The changes of one table that have outgrown memory.
//!
//! Invariant: the changes of stored rows are read in the order of their fragments and keys. The store's spills of
//! locks and writes then hardly overlap.

use super::change::{CHUNK_ROWS, Change, compare_keys, max_chunk_bytes};
use crate::row_id;
use atoll_model::{Result, Row, Table, Value};
use atoll_ports::scheduler;
use atoll_ports::spool::{self, Allowance, Codec, Merge, Rows, SortedRuns, SpillSpace, Spool};
use atoll_sql::eval::RowId;
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// Returns the size of the spilled changes that are in memory at a time.
pub(crate) fn chunk_bytes(space: &dyn SpillSpace) -> usize {
    max_chunk_bytes().min(Allowance::limit(space))
}

/// Changes of stored rows, and what is known about them without reading them.
pub(super) struct SpilledChanges {
    runs: SortedRuns<OrderedChanges>,
    pub(super) len: usize,
    pub(super) has_unlocked: bool,
    pub(super) has_stale: bool,
    pub(super) has_unread_values: bool,
    pub(super) deletes: bool,
    /// The positions that any update assigns.
    pub(super) assigned: BTreeSet<usize>,
}

/// All changes of a table.
pub(super) struct Spilled {
    pub(super) changed: SpilledChanges,
    pub(super) inserted: Spool<Rows>,
}

impl SpilledChanges {
    pub(super) fn new(space: &dyn SpillSpace) -> Result<Self> {
        Ok(SpilledChanges {
            runs: SortedRuns::new(space)?,
            len: 0,
            has_unlocked: false,
            has_stale: false,
            has_unread_values: false,
            deletes: false,
            assigned: BTreeSet::new(),
        })
    }

    pub(super) fn push(&mut self, table: &Table, mut change: Change, space: &dyn SpillSpace) -> Result<()> {
        scheduler::step();
        self.len += 1;
        self.has_unlocked |= change.old.is_none();
        self.has_stale |= change.is_stale;
        self.has_unread_values |= change.has_unread_values();
        self.deletes |= change.assigned.is_none();
        self.assigned.extend(change.assigned.iter().flatten().map(|(position, _)| *position));
        let (position, key) = row_id::lock_order(&mut change.id, table)?;
        self.runs.push(OrderedChange { position, key, change }, space)
    }

    /// Returns the changes, which also stay in this collection.
    pub(super) fn read(&mut self, space: &dyn SpillSpace) -> Result<ChangeReader> {
        Ok(ChangeReader { buffered: Vec::new().into_iter(), spilled: Some(Box::new(self.runs.read(space)?)) })
    }
}

/// Reads changes of stored rows.
pub(crate) struct ChangeReader {
    buffered: std::vec::IntoIter<Change>,
    spilled: Option<Box<Merge<OrderedChanges>>>,
}

impl ChangeReader {
    pub(super) fn of(changes: Vec<Change>) -> ChangeReader {
        ChangeReader { buffered: changes.into_iter(), spilled: None }
    }

    /// Returns the next changes, or `None` at the end.
    pub(crate) fn next_chunk(&mut self, max_rows: usize, max_bytes: usize) -> Result<Option<Vec<Change>>> {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while chunk.len() < max_rows.min(CHUNK_ROWS)
            && bytes < max_bytes
            && let Some(change) = self.next().transpose()?
        {
            bytes += change.bytes().max(change.memory_size());
            chunk.push(change);
        }
        Ok(Some(chunk).filter(|chunk| !chunk.is_empty()))
    }
}

impl Iterator for ChangeReader {
    type Item = Result<Change>;

    fn next(&mut self) -> Option<Result<Change>> {
        scheduler::step();
        match &mut self.spilled {
            Some(spilled) => Some(spilled.next()?.map(|ordered| ordered.change)),
            None => self.buffered.next().map(Ok),
        }
    }
}

struct OrderedChange {
    position: usize,
    key: Vec<Value>,
    change: Change,
}

impl Ord for OrderedChange {
    fn cmp(&self, other: &Self) -> Ordering {
        self.position.cmp(&other.position).then_with(|| compare_keys(&self.key, &other.key))
    }
}

impl PartialOrd for OrderedChange {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for OrderedChange {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for OrderedChange {}

#[derive(Clone, Default)]
struct OrderedChanges;

impl Codec for OrderedChanges {
    type Item = OrderedChange;

    fn size(item: &OrderedChange) -> usize {
        Rows::size(&item.key) + item.change.memory_size()
    }

    fn encode(&mut self, item: &OrderedChange, out: &mut Vec<u8>) -> Result<()> {
        let Change { id, old, assigned, is_stale } = &item.change;
        spool::encode(&(item.position, &item.key, &id[..], old, assigned, is_stale), out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<OrderedChange> {
        let (position, key, id): (usize, Vec<Value>, &[u8]) = spool::decode(&mut bytes)?;
        let old: Option<Row> = spool::decode(&mut bytes)?;
        let assigned: Option<Vec<(usize, Value)>> = spool::decode(&mut bytes)?;
        let is_stale: bool = spool::decode(&mut bytes)?;
        Ok(OrderedChange { position, key, change: Change { id: RowId::from(id), old, assigned, is_stale } })
    }
}
