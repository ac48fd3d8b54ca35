//! Copies many chunks in one transaction, a *slice*. An embedded target commits that like any large transaction, by
//! ingesting sorted files instead of writing its journal and memtable.
//!
//! Each chunk of a slice locks, reads and writes its rows as it would alone, and the slice commits atomically. Only the
//! locks last longer. A slice therefore rolls back as soon as a transaction on any node waits for it, unless its commit
//! has begun. Rows that are busy thus pass through the journal. `NOWAIT` and `SKIP LOCKED` do not wait, so they find
//! the rows locked for the whole slice.
//!
//! All commits of a store wait while it journals one. While short work is running, chunks are therefore small, and
//! they replace a slice that turns out to be too small for an ingestion.
//!
//! Invariant: single chunks follow every slice that was not ingested, so a copy advances even if no slice succeeds.

use crate::concurrency::active_transactions::ActiveTransaction as _;
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{Result, SiteId, probes};
use atoll_ports::cluster::{CommitControl as _, Release};
use atoll_ports::scheduler;
use atoll_ports::task::{self, delay_point};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The number of rows in a chunk of a slice.
const CHUNK_ROWS: usize = 8 << 10;

/// The bounds on the rows of a slice. A store ingests 20,000 keys or more.
const MIN_SLICE_ROWS: usize = 32 << 10;
const MAX_SLICE_ROWS: usize = 256 << 10;

/// The size at which a slice of wide rows ends. A store ingests 16 MiB or more, however few keys they have.
const MAX_SLICE_BYTES: usize = 32 << 20;

/// A slice has at most the bytes that the rate limit allows in this time, because the copy pauses only afterwards.
const MAX_RATE_PAUSE: Duration = Duration::from_secs(2);

/// If that is less than this size, the files would be tiny, and the journal easily keeps up.
const MIN_SLICE_BYTES: usize = 4 << 20;

/// Slices grow if they take less time than this, and shrink if they take twice as long.
const TARGET_SLICE_DURATION: Duration = Duration::from_millis(500);

/// The size of the single chunks before the first slice, and after one that was too small to be ingested. A small table
/// thus needs no slice.
const MIN_BACKOFF_BYTES: usize = 1 << 20;

/// Their size after a rollback. Each attempt on busy rows delays a writer, and wastes the work of a slice.
const ROLLBACK_BACKOFF_BYTES: usize = 128 << 20;

/// The most that a journaled commit writes while short work is running. The committer needs a few milliseconds for it.
const SMALL_COMMIT: SliceSize = SliceSize { rows: 2 << 10, bytes: 512 << 10 };

/// The interval at which a slice checks whether a transaction waits for it.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// The timeout of that check, within one region and across several. A node that does not respond may have a waiter.
const CHECK_TIMEOUT: Duration = Duration::from_millis(250);
const DISTANT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the number of rows in a chunk of a slice.
pub(super) fn chunk_rows() -> usize {
    probes::threshold("slices: rows of a chunk", 1, CHUNK_ROWS)
}

pub(super) fn min_slice_rows() -> usize {
    probes::threshold("slices: rows of the first slice", 2, MIN_SLICE_ROWS)
}

fn min_backoff_bytes() -> usize {
    probes::threshold("slices: bytes before the first slice", 0, MIN_BACKOFF_BYTES)
}

fn rollback_backoff_bytes() -> usize {
    probes::threshold("slices: bytes after a rollback", 1, ROLLBACK_BACKOFF_BYTES)
}

/// Returns true if journaled commits must be small now. Between regions, their round trips would take too long.
pub(super) fn needs_small_commits(is_distant: bool) -> bool {
    !is_distant && scheduler::has_short_work(std::time::Instant::now())
}

/// The size of a slice, or the limit on it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SliceSize {
    pub(super) rows: usize,
    pub(super) bytes: usize,
}

impl SliceSize {
    pub(super) fn reaches(self, limit: SliceSize) -> bool {
        self.rows >= limit.rows || self.bytes >= limit.bytes
    }
}

/// The rows that a chunk or a slice has read, and how many it has written.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopySize {
    pub(super) read: SliceSize,
    pub(super) written_rows: usize,
}

impl CopySize {
    /// Returns the size of a copy that writes every row that it reads.
    pub(super) fn of_all(read: SliceSize) -> CopySize {
        CopySize { read, written_rows: read.rows }
    }

    /// Returns the number of rows like these that a small commit can cover. It is at least one.
    pub(super) fn small_commit_rows(self) -> usize {
        let rows = self.read.rows.max(self.written_rows);
        let row_bytes = (self.read.bytes / rows.max(1)).max(1);
        let max_written = (SMALL_COMMIT.bytes / row_bytes).clamp(1, SMALL_COMMIT.rows);
        (max_written * rows).checked_div(self.written_rows).unwrap_or(usize::MAX)
    }
}

/// How the rows of a filled slice reach their targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WritePath {
    Ingestion,
    Journal,
    /// The slice is rolled back, and single chunks copy its rows.
    Chunks,
}

impl WritePath {
    fn choose(size: CopySize, is_large: bool, must_be_small: bool) -> WritePath {
        if is_large {
            WritePath::Ingestion
        } else if must_be_small && size.read.rows > size.small_commit_rows() {
            WritePath::Chunks
        } else {
            WritePath::Journal
        }
    }
}

/// A slice that has all its chunks.
struct FilledSlice<T> {
    output: T,
    size: CopySize,
    path: WritePath,
}

/// The transaction of a slice.
pub(super) struct Slice {
    node: Arc<NodeContext>,
    pub(super) txn: Arc<Txn>,
}

impl Slice {
    pub(super) fn begin(node: &Arc<NodeContext>) -> Slice {
        Slice { node: node.clone(), txn: Txn::begin(node, maintenance_options()) }
    }

    /// Lets the slice notice a waiter between two chunks. A chunk at a local site may not have waited at all.
    pub(super) async fn pause(&self) {
        delay_point("slices: between two chunks").await;
        tokio::task::yield_now().await;
    }

    /// Commits the slice, unless chunks must replace it. Returns `None` if it was not completed.
    async fn fill_and_commit<T>(
        &self,
        fill: impl Future<Output = Result<Option<(T, CopySize)>>>,
    ) -> Result<Option<FilledSlice<T>>> {
        let watcher = task::spawn(wait_until_blocking(self.node.clone(), self.txn.number())).abort_on_drop();
        let built = tokio::select! {
            biased;
            built = Box::pin(self.fill_and_build(fill)) => built?,
            _ = watcher => {
                probes::rare("slices: a slice is rolled back for a waiter");
                None
            }
        };
        if built.as_ref().is_some_and(|filled| filled.path != WritePath::Chunks) {
            self.txn.commit().await?;
        }
        Ok(built)
    }

    async fn fill_and_build<T>(
        &self,
        fill: impl Future<Output = Result<Option<(T, CopySize)>>>,
    ) -> Result<Option<FilledSlice<T>>> {
        let Some((output, size)) = fill.await? else { return Ok(None) };
        delay_point("slices: between the last chunk and the build").await;
        let is_large = self.txn.build_if_large().await?;
        let must_be_small = needs_small_commits(self.node.sites.regions().are_several());
        Ok(Some(FilledSlice { output, size, path: WritePath::choose(size, is_large, must_be_small) }))
    }
}

/// Returns once another transaction waits for `txn`.
async fn wait_until_blocking(node: Arc<NodeContext>, txn: u64) {
    let check_timeout = if node.sites.regions().are_several() { DISTANT_CHECK_TIMEOUT } else { CHECK_TIMEOUT };
    let detector = node.deadlocks();
    loop {
        sleep(probes::threshold("slices: time between checks", Duration::from_millis(1), CHECK_INTERVAL)).await;
        if timeout(check_timeout, detector.is_blocking_on_any_node(txn)).await.unwrap_or(true) {
            return;
        }
    }
}

/// Decides when a copy uses slices, and adapts their size.
pub(super) struct SliceSizer {
    rows: usize,
    /// The size of the single chunks that must precede the next slice.
    pending_bytes: usize,
}

impl Default for SliceSizer {
    fn default() -> Self {
        SliceSizer { rows: min_slice_rows(), pending_bytes: min_backoff_bytes() }
    }
}

impl SliceSizer {
    /// Returns the limit on the next slice for `targets`, or `None` if a single chunk must follow.
    pub(super) fn next_limit(
        &self,
        node: &NodeContext,
        targets: impl IntoIterator<Item = SiteId>,
    ) -> Option<SliceSize> {
        let catalog = node.catalog.latest();
        let is_embedded = targets.into_iter().all(|site| catalog.sites().is_stored_embedded(site));
        let bytes = node.sites.hosts.copy_limiter.bytes_in(MAX_RATE_PAUSE).min(MAX_SLICE_BYTES);
        // A store of release 0.5.0 keeps the locks of a large transaction in memory, or locks whole ranges.
        let can_ingest = is_embedded && node.role.all_nodes_run(Release::V0_6);
        let is_due = can_ingest && self.pending_bytes == 0 && bytes >= MIN_SLICE_BYTES;
        is_due.then_some(SliceSize { rows: self.rows, bytes })
    }

    /// Runs `fill`, which adds the chunks of `slice`, and commits them. Returns `None` if the slice was rolled back:
    /// for a waiter, for short work, or because `fill` has returned `None`.
    pub(super) async fn commit<T>(
        &mut self,
        slice: &Slice,
        fill: impl Future<Output = Result<Option<(T, CopySize)>>>,
    ) -> Result<Option<(T, CopySize)>> {
        let started_at = Instant::now();
        let outcome = slice.fill_and_commit(fill).await;
        // This has no effect after a commit.
        slice.txn.rollback();
        match &outcome {
            Ok(Some(filled)) => self.record_slice(filled.path, filled.size.read, started_at.elapsed()),
            Ok(None) | Err(_) => self.record_failure(),
        }
        let committed = outcome?.filter(|filled| filled.path != WritePath::Chunks);
        Ok(committed.map(|filled| (filled.output, filled.size)))
    }

    /// Records a chunk that has committed alone.
    pub(super) fn record_chunk(&mut self, bytes: usize) {
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
    }

    fn record_slice(&mut self, path: WritePath, size: SliceSize, elapsed: Duration) {
        match path {
            WritePath::Ingestion => {
                probes::rare("slices: a slice is ingested");
                // The slices of uneven targets differ from the limit.
                self.resize(elapsed.mul_f64(self.rows as f64 / size.rows.max(1) as f64));
            }
            WritePath::Journal => self.pending_bytes = min_backoff_bytes().max(1),
            WritePath::Chunks => self.pending_bytes = size.bytes.max(1),
        }
    }

    /// Adjusts the limit, given the time of a slice that reaches it.
    fn resize(&mut self, elapsed: Duration) {
        if elapsed > TARGET_SLICE_DURATION * 2 {
            self.rows = (self.rows / 2).max(min_slice_rows());
        } else if elapsed < TARGET_SLICE_DURATION {
            self.rows = (self.rows * 2).min(MAX_SLICE_ROWS);
        }
    }

    fn record_failure(&mut self) {
        self.rows = min_slice_rows();
        self.pending_bytes = rollback_backoff_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_follow_their_duration_and_back_off_after_failures() {
        let mut sizer = SliceSizer::default();
        (0..10).for_each(|_| sizer.resize(Duration::from_millis(100)));
        assert_eq!(sizer.rows, MAX_SLICE_ROWS);
        sizer.resize(Duration::from_secs(2));
        assert_eq!(sizer.rows, MAX_SLICE_ROWS / 2);

        sizer.record_failure();
        sizer.record_chunk(MIN_BACKOFF_BYTES);
        assert_eq!((sizer.rows, sizer.pending_bytes), (MIN_SLICE_ROWS, ROLLBACK_BACKOFF_BYTES - MIN_BACKOFF_BYTES));
    }

    #[test]
    fn small_slices_of_uneven_targets_do_not_change_the_limit() {
        let rows = 4 * MIN_SLICE_ROWS;
        let mut sizer = SliceSizer { rows, pending_bytes: 0 };
        let size = SliceSize { rows: MIN_SLICE_ROWS, bytes: 3 * MIN_BACKOFF_BYTES };
        for (path, pending_bytes) in
            [(WritePath::Ingestion, 0), (WritePath::Journal, MIN_BACKOFF_BYTES), (WritePath::Chunks, size.bytes)]
        {
            sizer.record_slice(path, size, TARGET_SLICE_DURATION / 3);
            assert_eq!((sizer.rows, sizer.pending_bytes), (rows, pending_bytes), "{path:?}");
        }
    }

    #[test]
    fn chunks_replace_a_long_journaled_commit_beside_short_work() {
        for (written_rows, is_large, must_be_small, expected) in [
            (16_000, true, true, WritePath::Ingestion),
            (16_000, false, false, WritePath::Journal),
            (16_000, false, true, WritePath::Chunks),
            (100, false, true, WritePath::Journal),
            (0, false, true, WritePath::Journal),
        ] {
            let size = CopySize { read: SliceSize { rows: 16_000, bytes: 2 << 20 }, written_rows };
            assert_eq!(WritePath::choose(size, is_large, must_be_small), expected, "{written_rows}");
        }
    }
}
