//! Builds an index over the existing rows of a fragment.
//!
//! The entries are written unsorted, so a duplicate key is not noticed when it is written. Instead, a unique index
//! counts its keys by hash before and after sorting, which keeps one entry for each key. Only if a count differs are the
//! rows read again, to find the duplicate for the error message.
//!
//! Invariant: the build reads the latest rows instead of its snapshot, because the index must be complete for later
//! transactions.

use super::codec::{IndexCodec, IndexEntry, TableCodec};
use super::context::WriteContext;
use super::key::describe;
use super::large::SplitRow;
use super::row::RowReader;
use crate::kv::Scan;
use atoll_model::{ColumnMask, Error, ErrorKind, Result, Value};
use std::collections::HashSet;
use xxhash_rust::xxh3::xxh3_64;

/// The number of entries to read before other tasks may run, and the build can be cancelled.
const STEP_ENTRIES: usize = 4096;

/// The number of hash buckets in which keys are counted.
const BUCKETS: usize = 1 << 15;

/// The number of buckets in which a duplicate is searched. It bounds the keys that the search keeps in memory.
const SEARCHED_BUCKETS: usize = 32;

fn bucket(key: &[u8]) -> usize {
    xxh3_64(key) as usize % BUCKETS
}

/// The build of one index of one replica.
pub(super) struct IndexBuild<'a> {
    pub(super) codec: &'a TableCodec,
    pub(super) index: &'a IndexCodec,
    pub(super) context: WriteContext<'a>,
}

impl IndexBuild<'_> {
    pub(super) async fn run(&self) -> Result<()> {
        let WriteContext { txn, space, fragment, .. } = self.context;
        txn.begin_index_build(space, fragment);
        let mut counts = self.index.unique.then(|| vec![0i32; BUCKETS]);
        self.for_each_entry(|entry, _| {
            if let Some(counts) = &mut counts {
                counts[bucket(&entry.key)] += 1;
            }
            txn.writer(space)?.append(&entry.key, &entry.payload)
        })
        .await?;
        match counts {
            Some(counts) => self.check_unique(counts).await,
            None => Ok(()),
        }
    }

    async fn check_unique(&self, mut counts: Vec<i32>) -> Result<()> {
        for (position, entry) in self.scan(self.index.id)?.enumerate() {
            let (key, stored) = entry?;
            counts[bucket(&key)] -= i32::from(stored.timestamp().is_none());
            pause(position).await;
        }
        let suspects: Vec<usize> = (0..BUCKETS).filter(|bucket| counts[*bucket] > 0).take(SEARCHED_BUCKETS).collect();
        if suspects.is_empty() {
            return Ok(());
        }
        let mut seen = HashSet::new();
        self.for_each_entry(|entry, row| {
            let is_repeated = suspects.contains(&bucket(&entry.key)) && !seen.insert(entry.key);
            if is_repeated { Err(self.duplicate_error(row)) } else { Ok(()) }
        })
        .await?;
        Err(Error::internal(format!("index \"{}\" lost entries while it was built", self.index.name)))
    }

    /// Visits the index entries of all rows. Columns that the entries do not depend on have any value in the row.
    async fn for_each_entry(&self, mut visit: impl FnMut(IndexEntry, &[Value]) -> Result<()>) -> Result<()> {
        let codec = self.codec;
        let index = self.index;
        let is_leaderless = codec.table.leaderless().is_some();
        let positions: Vec<usize> =
            (0..codec.slots.len()).filter(|position| is_leaderless || index.reads(*position)).collect();
        let mut row = vec![Value::Null; codec.slots.len()];
        let view = self.context.txn.newest_view(self.context.space);
        for (number, stored) in codec.scan_whole_index(&view, self.context.fragment, 0)?.enumerate() {
            let (key, stored) = stored?;
            if SplitRow::of(stored.payload())?.is_some() {
                row = codec.decode_in(&view, stored.payload(), ColumnMask::of(index.terms))?;
            } else {
                self.decode(stored.payload(), &positions, &mut row).map_err(|error| codec.with_table_name(error))?;
            }
            if is_leaderless {
                codec.check_mergeable(&row)?;
            }
            codec.index_entries(index, self.context.fragment, &row, &key)?.try_for_each(|entry| visit(entry, &row))?;
            pause(number).await;
        }
        Ok(())
    }

    fn decode(&self, payload: &[u8], positions: &[usize], row: &mut [Value]) -> Result<()> {
        let reader = RowReader::new(payload)?;
        for &position in positions {
            let (slot, ty) = &self.codec.slots[position];
            row[position] = reader.value(*slot, ty, &self.codec.table.columns[position].missing)?;
        }
        Ok(())
    }

    fn scan(&self, index: u16) -> Result<Scan> {
        let WriteContext { txn, space, fragment, .. } = self.context;
        self.codec.scan_whole_index(&txn.newest_view(space), fragment, index)
    }

    fn duplicate_error(&self, row: &[Value]) -> Error {
        let table = &self.codec.table;
        let index = self.index;
        let columns = index.columns.iter().map(|(i, ty)| (table.columns[*i].name.as_str(), ty, &row[*i]));
        Error::new(ErrorKind::UniqueViolation, format!("could not create unique index \"{}\"", index.name))
            .detail(format!("Key {} is duplicated.", describe(columns)))
            .constraint(&index.name)
            .table(&table.name)
    }
}

/// Yields if the entry at `position` is the last of a step.
async fn pause(position: usize) {
    if position % STEP_ENTRIES == STEP_ENTRIES - 1 {
        tokio::task::yield_now().await;
    }
}
