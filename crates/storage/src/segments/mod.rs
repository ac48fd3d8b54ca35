//! Column segments: disposable copies of key ranges that make analytical scans fast. Rows remain the source of truth.
//!
//! A segment copies its range as of a snapshot T, and the committer logs every key that is later written there.
//!
//! Index scans, reverse scans and scans with a limit read only rows. A serializable scan adds its whole range to the
//! read set, including the blocks that it skips. A replica's last segment ends directly after its last row, so appended
//! rows are not logged.
//!
//! Invariant: in a snapshot S ≥ T, the range consists of the segment's rows without the logged keys, and the rows that
//! S shows for those keys. Wherever that cannot be computed, a scan reads rows.

mod builder;
mod directory;
mod inspect;
mod merge;
mod patch;
mod read_ahead;
mod replica;
mod scan;
mod schedule;
mod segment;
mod strata;

pub(crate) use directory::verify_saved;
pub use inspect::SummaryLimit;
pub use replica::ReplicaRef;
pub use scan::MergedScan;

use crate::columns::{Filter, Statistics};
use crate::kv::{Space, Store, Txn, TxnOptions, View};
use crate::rows::ScanPlan;
use atoll_model::{Error, Result, Value};
use builder::Builder;
use directory::Directory;
use replica::Replica;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};

/// The description of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The name of the site's key space.
    pub space: String,
    /// The fragment's ID.
    pub fragment: u32,
    /// The number in the name of the file.
    pub id: u64,
    /// The number of rows in the file.
    pub rows: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The number of rows that have been inserted, updated or deleted in its range since it was built.
    pub changed_rows: u64,
    /// The time of the build, in microseconds since the Unix epoch.
    pub built_at: u64,
}

/// Totals since the segments were opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentCounters {
    /// The segments that were built.
    pub built: u64,
    /// The builds that failed.
    pub build_failures: u64,
    /// The segments that were discarded because they were damaged or missing.
    pub damaged: u64,
    /// The rows that finished scans have read or skipped in segments.
    pub rows_from_segments: u64,
    /// The rows that finished scans have read from the row store.
    pub rows_from_store: u64,
}

/// The column segments of a store. Dropping it stops the builder and waits for it.
pub struct Segments {
    store: Arc<Store>,
    directory: Arc<Directory>,
    builder: Option<JoinHandle<()>>,
}

impl Segments {
    /// Opens a store's segments, with `cache_bytes` of memory for blocks and patches. A size of 0 disables segments and
    /// removes those that exist. If there are many, most become available only after this returns.
    pub fn open(store: Arc<Store>, cache_bytes: u64) -> Segments {
        let directory = Arc::new(Directory::open(&store, cache_bytes));
        let start = || {
            let builder = Builder { store: store.clone(), directory: directory.clone() };
            let thread = thread::Builder::new().name("atoll-segments".into()).spawn(move || builder.run());
            thread.inspect_err(|error| tracing::warn!(%error, "could not start the builder of column segments")).ok()
        };
        let builder = (cache_bytes > 0).then(start).flatten();
        if builder.is_none() {
            directory.scheduler.stop();
        }
        Segments { store, directory, builder }
    }

    /// Returns the rows of [`TableCodec::scan`](crate::rows::TableCodec::scan) that pass all `filters`, in the same
    /// order. Scans of an index, in reverse or with a limit do not use segments. `view` must be a view of the
    /// replica's space. A `jsonb` value may have the [binary form](atoll_model::jsonb).
    ///
    /// # Errors
    /// `DatatypeMismatch` if a bound does not match the column types.
    pub fn scan(
        &self,
        replica: ReplicaRef<'_>,
        view: View,
        plan: &ScanPlan,
        filters: Vec<Filter>,
    ) -> Result<MergedScan> {
        MergedScan::new(self.directory.clone(), replica.into(), view, plan, &filters)
    }

    /// Returns fewer than `parts` ascending primary keys within a scan's range that divide its blocks about evenly.
    /// Each key is the inclusive start of a part.
    ///
    /// # Errors
    /// `DatatypeMismatch`, `DataCorrupted` or `Io`.
    pub fn split_keys(&self, replica: ReplicaRef<'_>, plan: &ScanPlan, parts: usize) -> Result<Vec<Vec<Value>>> {
        let replica = Replica::from(replica);
        let Some(span) = scan::segment_span(&replica, plan)? else { return Ok(Vec::new()) };
        inspect::split_keys(&self.directory, &replica, &self.newest_view(&replica.space), &span, parts)
    }

    /// Builds the missing and stale segments of a replica's committed rows, ahead of all automatic builds. It builds
    /// none if more than `unscanned_bytes` lack them, and scans have not read half as many rows.
    ///
    /// # Errors
    /// `DiskFull`, `DataCorrupted`, `Io` or `AdminShutdown`. Scans are not affected.
    pub async fn analyze(&self, replica: ReplicaRef<'_>) -> Result<()> {
        let built = self.directory.scheduler.request_build(&replica.into());
        built.await.unwrap_or(Ok(()))
    }

    /// Builds the missing and stale segments of a replica of any size, at the pace of an automatic build. A failure is
    /// only logged. If the future is dropped, the build ends after its current segment.
    pub async fn build_in_background(&self, replica: ReplicaRef<'_>) {
        // The builder sends nothing.
        let _ = self.directory.scheduler.request_background_build(&replica.into()).await;
    }

    /// Records that a transaction has inserted `rows` at once. Segments are built when loading has paused.
    pub fn note_load(&self, replica: ReplicaRef<'_>, rows: usize) {
        if rows >= self.directory.options.min_rows {
            self.directory.scheduler.add(&replica.into(), 0, rows as u64);
        }
    }

    /// Returns the number of rows in a replica's segments.
    pub fn covered_rows(&self, space: &Space, fragment: u32) -> u64 {
        self.directory.covered_rows((space.index, fragment))
    }

    /// Returns the statistics of a replica's segments and its other rows. If those exceed the limit, it returns the
    /// statistics of a few rows from all over the replica. Blocks the thread.
    ///
    /// # Errors
    /// `DataCorrupted` or `Io` if rows cannot be read.
    pub fn summary(&self, replica: ReplicaRef<'_>, limit: SummaryLimit) -> Result<Statistics> {
        let size = self.store.fragment_size(replica.space, replica.fragment);
        inspect::summary(&self.directory, &replica.into(), &self.newest_view(replica.space), size, limit)
    }

    /// Compares a replica's segments with its rows. Discards those that differ or are damaged, and returns their number.
    /// Blocks the thread.
    ///
    /// # Errors
    /// `DataCorrupted` or `Io` if rows cannot be read.
    pub fn verify(&self, replica: ReplicaRef<'_>, txn: &Txn) -> Result<usize> {
        inspect::verify(&self.directory, &replica.into(), &txn.view(replica.space))
    }

    /// Reads all files from the disk, discards the damaged segments, and returns an error for each. `pace` gets the size
    /// of each file that was read, and ends the work by returning false. Blocks the thread.
    pub fn verify_files(&self, pace: &mut dyn FnMut(u64) -> bool) -> Vec<Error> {
        let mut errors = Vec::new();
        // A strong reference would keep the file of a replaced segment until the end.
        let segments: Vec<_> = self.directory.all().iter().map(Arc::downgrade).collect();
        for segment in segments.iter().filter_map(Weak::upgrade) {
            if let Err(error) = segment.file.verify_on_disk() {
                self.directory.discard_damaged(&segment.range, &error);
                errors.push(error);
            }
            if !pace(segment.file.file_bytes()) {
                break;
            }
        }
        errors
    }

    /// Lists all segments. Those of one replica are consecutive and in key order.
    pub fn list(&self) -> Vec<SegmentInfo> {
        let segments = self.directory.all().into_iter().map(|segment| SegmentInfo {
            space: segment.range.space.name().to_owned(),
            fragment: segment.descriptor.fragment,
            id: segment.range.id,
            rows: segment.file.rows().into(),
            bytes: segment.file.file_bytes(),
            changed_rows: segment.range.changed_keys() as u64,
            built_at: segment.descriptor.built_at,
        });
        segments.collect()
    }

    /// Returns the current totals.
    pub fn counters(&self) -> SegmentCounters {
        let counters = &self.directory.counters;
        SegmentCounters {
            built: counters.built.load(Ordering::Relaxed),
            build_failures: counters.build_failures.load(Ordering::Relaxed),
            damaged: counters.damaged.load(Ordering::Relaxed),
            rows_from_segments: counters.rows_from_segments.load(Ordering::Relaxed),
            rows_from_store: counters.rows_from_store.load(Ordering::Relaxed),
        }
    }

    fn newest_view(&self, space: &Arc<Space>) -> View {
        self.store.begin(TxnOptions::default()).view(space)
    }
}

impl Drop for Segments {
    fn drop(&mut self) {
        self.directory.scheduler.stop();
        if let Some(builder) = self.builder.take() {
            // The builder catches the panics of its builds.
            let _ = builder.join();
        }
    }
}
