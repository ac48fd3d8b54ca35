//! Compares the indexes of a replica with its rows. The members of a replica group receive their index entries from the
//! leader, so comparing them with each other would not reveal a wrong one.
//!
//! Invariant: the check needs constant memory, because it compares sums of hashes.

use super::codec::{IndexCodec, TableCodec};
use super::large::whole_size;
use crate::kv::{Scan, View};
use atoll_model::{ColumnMask, Result};
use std::ops::Bound;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The number of entries between two pauses.
const STEP_ENTRIES: usize = 4096;

/// The number of bytes that count like one more entry.
const BYTES_PER_ENTRY: usize = 4096;

/// Divides a check into steps, and pauses between them.
pub(super) struct Steps {
    resumed_at: Instant,
    entries: usize,
}

impl Steps {
    pub(super) fn new() -> Self {
        Steps { resumed_at: Instant::now(), entries: 0 }
    }

    /// Counts an entry of this size.
    pub(super) async fn advance(&mut self, bytes: usize) {
        self.entries += 1 + bytes / BYTES_PER_ENTRY;
        if self.entries < STEP_ENTRIES {
            return;
        }
        self.entries = 0;
        atoll_scheduler::pace(self.resumed_at.elapsed()).await;
        self.resumed_at = Instant::now();
    }
}

impl TableCodec {
    /// Returns the names of the indexes that have missing or extra entries. Skips invalid indexes, which may be
    /// incomplete.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub async fn find_damaged_indexes(&self, view: &View, fragment: u32) -> Result<Vec<String>> {
        let valid = self.indexes.iter().filter(|index| index.invalid.is_none() && index.removals.is_none());
        let mut expected: Vec<(&IndexCodec, u64)> = valid.map(|index| (index, 0)).collect();
        if expected.is_empty() {
            return Ok(vec![]);
        }
        let mut steps = Steps::new();
        let terms = ColumnMask::of(self.indexes.iter().flat_map(IndexCodec::term_positions));
        let mut hashes = Vec::<u64>::new();
        let mut damaged = vec![];
        for stored in self.scan_whole_index(view, fragment, 0)? {
            let (key, stored) = stored?;
            let row = self.decode_in(view, stored.payload(), terms)?;
            for (index, sum) in &mut expected {
                for entry in self.index_entries(index, fragment, &row, &key)? {
                    hashes.push(hash_entry(index, &entry.key, &entry.payload));
                }
                // An inverted index stores a repeated term once.
                hashes.sort_unstable();
                hashes.dedup();
                *sum = hashes.drain(..).fold(*sum, u64::wrapping_add);
            }
            steps.advance(whole_size(stored.payload())).await;
        }
        for (index, mut sum) in expected {
            for entry in self.scan_whole_index(view, fragment, index.id)? {
                let (key, stored) = entry?;
                sum = sum.wrapping_sub(hash_entry(index, &key, stored.payload()));
                steps.advance(key.len()).await;
            }
            if sum != 0 {
                damaged.push(index.name.clone());
            }
        }
        Ok(damaged)
    }

    pub(super) fn scan_whole_index(&self, view: &View, fragment: u32, index: u16) -> Result<Scan> {
        let (lower, upper) = self.range(fragment, index, &Bound::Unbounded, &Bound::Unbounded)?;
        Ok(view.scan(lower.as_ref().map(|key| &**key), upper.as_ref().map(|key| &**key), false))
    }
}

fn hash_entry(index: &IndexCodec, key: &[u8], payload: &[u8]) -> u64 {
    // The encoding of covered values depends on the columns that the table had when they were written.
    if index.covered.is_empty() { xxh3_64_with_seed(payload, xxh3_64(key)) } else { xxh3_64(key) }
}
