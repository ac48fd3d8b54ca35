//! Builds an index in the transaction that has locked its table.
//!
//! The entries are written unsorted, so a duplicate key is not noticed when it is written. Instead, a unique index
//! counts its keys by hash before and after sorting, which keeps one entry for each key. Only if a count differs are the
//! rows read again, to find the duplicate for the error message.

use super::entries::{EntryScan, ScannedRows, duplicate_error, pause};
use crate::rows::codec::TableCodec;
use crate::rows::context::WriteContext;
use atoll_model::{Error, IndexId, Result};
use std::collections::HashSet;
use xxhash_rust::xxh3::xxh3_64;

/// The number of hash buckets in which keys are counted.
const BUCKETS: usize = 1 << 15;

/// The number of buckets in which a duplicate is searched. It bounds the keys that the search keeps in memory.
const SEARCHED_BUCKETS: usize = 32;

fn bucket(key: &[u8]) -> usize {
    xxh3_64(key) as usize % BUCKETS
}

/// The build of one index of one replica. The caller must have locked the table against writers.
pub struct IndexBuild {
    scan: EntryScan,
    /// Present if the index is unique.
    counts: Option<Vec<i32>>,
}

impl IndexBuild {
    /// Starts the build.
    ///
    /// # Errors
    /// `Internal` if writers do not maintain such an index.
    pub fn new(codec: &TableCodec, context: WriteContext<'_>, index: u16) -> Result<Self> {
        context.txn.begin_index_build(context.space, context.fragment);
        let counts = codec.index(index)?.unique.then(|| vec![0; BUCKETS]);
        Ok(IndexBuild { scan: EntryScan::new(codec, context, index)?, counts })
    }

    /// Writes the entries of the next `max_rows` rows. The other arguments must be those of [`IndexBuild::new`].
    ///
    /// # Errors
    /// `UniqueViolation` from the last step, `ProgramLimit` for a key that is too long, and those of a write.
    pub async fn advance(
        &mut self,
        codec: &TableCodec,
        context: WriteContext<'_>,
        max_rows: usize,
    ) -> Result<ScannedRows> {
        let IndexBuild { scan, counts } = self;
        let scanning = scan.advance(codec, max_rows, |entry, _, _| {
            if let Some(counts) = counts.as_mut() {
                counts[bucket(&entry.key)] += 1;
            }
            context.txn.writer(context.space)?.append(&entry.key, &entry.payload)
        });
        let scanned = scanning.await?;
        if scanned.is_last
            && let Some(counts) = counts.take()
        {
            check_unique(codec, context, scan.index, counts).await?;
        }
        Ok(scanned)
    }
}

impl TableCodec {
    /// Writes the index entries for all rows of a fragment. The caller must have locked the table against writers.
    ///
    /// # Errors
    /// Returns `UniqueViolation` for a duplicate key, and the errors of a write.
    pub async fn build_index(&self, context: WriteContext<'_>, index: u16) -> Result<()> {
        if self.table.index(IndexId(index)).is_some_and(|own| !own.is_maintained()) {
            return Ok(());
        }
        IndexBuild::new(self, context, index)?.advance(self, context, usize::MAX).await.map(drop)
    }
}

async fn check_unique(codec: &TableCodec, context: WriteContext<'_>, index: u16, mut counts: Vec<i32>) -> Result<()> {
    let entries = codec.scan_whole_index(&context.txn.newest_view(context.space), context.fragment, index)?;
    for (position, entry) in entries.enumerate() {
        let (key, stored) = entry?;
        counts[bucket(&key)] -= i32::from(stored.timestamp().is_none());
        pause(position).await;
    }
    let suspects: Vec<usize> = (0..BUCKETS).filter(|bucket| counts[*bucket] > 0).take(SEARCHED_BUCKETS).collect();
    if suspects.is_empty() {
        return Ok(());
    }
    let mut scan = EntryScan::new(codec, context, index)?;
    let index = codec.index(index)?;
    let mut seen = HashSet::new();
    let search = scan.advance(codec, usize::MAX, |entry, _, row| {
        let is_repeated = suspects.contains(&bucket(&entry.key)) && !seen.insert(entry.key);
        if is_repeated { Err(duplicate_error(codec, index, row)) } else { Ok(()) }
    });
    search.await?;
    Err(Error::internal(format!("index \"{}\" lost entries while it was built", index.name)))
}
