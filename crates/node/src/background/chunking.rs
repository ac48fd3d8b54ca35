//! The driver of the backfills of replicas and repartitions. It sizes and paces their chunks, and retries failed steps.
//!
//! A chunk locks its rows until it commits. It stays short however large the table is, because all writers may need the
//! same few rows. A large copy to embedded sites commits many chunks together, as [slices](super::slices).
//!
//! Invariant: a chunk has at least one row, so a backfill can always advance.

use super::slices::{CopySize, SliceSizer, needs_small_commits};
use crate::cluster::term::term_ended;
use crate::shared::context::NodeContext;
use crate::sites::copy_limit::CopyLimiter;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::scheduler;
use atoll_ports::site::{Branch, BranchOptions};
use atoll_ports::supervisor::JobHandle;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Number of rows in the first chunk.
const INITIAL_CHUNK_ROWS: usize = 500;

/// Maximum number of rows in a chunk.
const MAX_CHUNK_ROWS: usize = 16 << 10;

/// Chunks grow if they take less time than this, and shrink if they take four times as long. A chunk's duration is the
/// time for which it can block writers.
const TARGET_CHUNK_DURATION: Duration = Duration::from_millis(40);

/// Upper bound on the measured fixed cost of a chunk. A single-row chunk that takes longer has waited for a lock.
const MAX_OVERHEAD: Duration = Duration::from_secs(1);

/// The same bound if the round trips can cross regions.
const MAX_DISTANT_OVERHEAD: Duration = Duration::from_secs(5);

/// A task that copies rows in steps, on behalf of a manager `M`.
#[dyn_async]
pub(super) trait Backfill<M> {
    async fn step(&mut self, manager: &M, sizer: BatchSizer, slices: &mut SliceSizer) -> Result<StepOutcome>;

    /// Reports the error of a step, and gives up if it is permanent. Returns the minimum delay before the next step.
    async fn handle_error(&mut self, manager: &M, error: Error) -> Duration;
}

pub(super) enum StepOutcome {
    /// A chunk was committed. It could block writers for `duration`.
    Chunk {
        duration: Duration,
        size: CopySize,
    },
    /// A slice of `bytes` was committed.
    Slice {
        bytes: usize,
    },
    /// Another transaction has locked the first row of the chunk.
    Locked,
    Continue,
    RetryAfter(Duration),
    End,
}

/// Runs a backfill until it ends or its manager is dropped. `wake` cuts short the delay before a retry.
pub(super) async fn run<M>(
    mut task: impl Backfill<M>,
    manager: Weak<M>,
    mut sizer: BatchSizer,
    limiter: Arc<CopyLimiter>,
    wake: Arc<Notify>,
    job: JobHandle,
) {
    let mut slices = SliceSizer::default();
    while let Some(manager) = manager.upgrade() {
        let started_at = Instant::now();
        let mut retry_delay = None;
        let mut copied_bytes = None;
        match task.step(&manager, sizer, &mut slices).await {
            Ok(StepOutcome::Chunk { duration, size }) => {
                sizer.record_duration(duration);
                let must_be_small = needs_small_commits(sizer.is_distant);
                sizer.record_size(size, must_be_small);
                slices.record_chunk(size.read.bytes);
                copied_bytes = Some(size.read.bytes);
                scheduler::pace(started_at.elapsed()).await;
            }
            Ok(StepOutcome::Slice { bytes }) => {
                copied_bytes = Some(bytes);
                scheduler::pace(started_at.elapsed()).await;
            }
            Ok(StepOutcome::Locked) => sizer.shrink_to_one(),
            Ok(StepOutcome::Continue) => {}
            Ok(StepOutcome::RetryAfter(delay)) => retry_delay = Some(delay),
            Ok(StepOutcome::End) => return,
            Err(error) => {
                if is_transient(&error) {
                    probes::rare("backfill: a step is repeated after a transient error");
                    sizer.shrink();
                }
                let backoff = job.record_failure(&error);
                retry_delay = Some(task.handle_error(&manager, error).await.max(backoff));
            }
        }
        drop(manager);
        if let Some(bytes) = copied_bytes {
            limiter.pause_after(bytes).await;
        }
        match retry_delay {
            Some(delay) => _ = timeout(delay, wake.notified()).await,
            None => job.record_success(),
        }
    }
}

/// Begins the write of a checkpoint. It can be asynchronous, because a checkpoint may lag behind the rows.
pub(super) async fn checkpoint_branch(node: &NodeContext) -> Result<Arc<dyn Branch>> {
    if node.role.term.is_none() {
        return node.home.site.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await;
    }
    // The next coordinator may restart the backfill, so this write must not arrive after it has taken over.
    node.home.coordinator_branch(node.role.coordinator_epoch().ok_or_else(term_ended)?).await
}

/// Returns true if a task that copies rows should try again after the error.
pub(crate) fn is_transient(error: &Error) -> bool {
    use ErrorKind::*;
    let kind = error.kind();
    kind.is_conflict()
        || kind.is_outage()
        || matches!(kind, TooManyConnections | DiskFull | OutOfMemory | StatementCompletionUnknown | UniqueViolation)
}

fn max_chunk_rows() -> usize {
    probes::threshold("backfill: rows of a chunk", 1, MAX_CHUNK_ROWS)
}

/// Adapts the number of rows per chunk, so that chunks and other transactions do not block each other for long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchSizer {
    rows: usize,
    /// The limit that keeps the commit of a chunk from delaying short work.
    max_rows: usize,
    /// Duration of the last single-row chunk, which approximates the fixed cost of the round trips and the commit.
    overhead: Duration,
    /// True in a cluster with several regions, where that cost can exceed any fixed target.
    is_distant: bool,
    /// The size and the duration of a slow chunk, while a single-row chunk measures the fixed cost again.
    slow_chunk: Option<(usize, Duration)>,
}

impl Default for BatchSizer {
    fn default() -> Self {
        BatchSizer {
            rows: INITIAL_CHUNK_ROWS.min(max_chunk_rows()),
            max_rows: usize::MAX,
            overhead: Duration::ZERO,
            is_distant: false,
            slow_chunk: None,
        }
    }
}

impl BatchSizer {
    pub(super) fn new(node: &NodeContext) -> Self {
        BatchSizer { is_distant: node.sites.regions().are_several(), ..BatchSizer::default() }
    }

    pub(crate) fn rows(self) -> usize {
        self.rows_at_least(1)
    }

    /// Like [`BatchSizer::rows`], but only short work makes the result less than `min_rows`.
    pub(super) fn rows_at_least(self, min_rows: usize) -> usize {
        self.rows.max(min_rows).min(self.max_rows)
    }

    /// Returns true if the next chunk may wait for a row lock. Only a single-row chunk may, because it holds no other
    /// row lock at that site and so cannot deadlock there.
    pub(crate) fn may_wait_for_lock(self) -> bool {
        self.rows == 1
    }

    /// Limits the next chunk, on the assumption that its rows resemble those of the last one.
    fn record_size(&mut self, size: CopySize, must_be_small: bool) {
        self.max_rows = if must_be_small { size.small_commit_rows() } else { usize::MAX };
    }

    /// Adjusts the size after a chunk that completed in `elapsed`.
    fn record_duration(&mut self, elapsed: Duration) {
        if self.is_distant {
            return self.record_distant_duration(elapsed);
        }
        if self.rows == 1 {
            self.overhead = elapsed.min(MAX_OVERHEAD);
        }
        // Allow for the fixed overhead. Otherwise the size would never grow on a slow link or disk.
        let target = TARGET_CHUNK_DURATION.max(self.overhead * 2);
        if elapsed < target {
            self.rows = (self.rows * 2).min(max_chunk_rows());
        } else if elapsed > target * 4 {
            self.rows = (self.rows / 2).max(1);
        }
    }

    /// Judges a chunk by the time beyond its fixed cost. Halving a chunk would not save a single round trip.
    fn record_distant_duration(&mut self, elapsed: Duration) {
        let is_single_row = self.rows == 1;
        if is_single_row {
            self.overhead = elapsed.min(MAX_DISTANT_OVERHEAD);
        }
        let (rows, elapsed) = self.slow_chunk.take().unwrap_or((self.rows, elapsed));
        let target = TARGET_CHUNK_DURATION + self.overhead / 4;
        let spent = elapsed.saturating_sub(self.overhead);
        self.rows = if spent < target {
            (rows * 2).min(max_chunk_rows())
        } else if spent <= target * 4 {
            rows
        } else if is_single_row {
            (rows / 2).max(1)
        } else {
            self.slow_chunk = Some((rows, elapsed));
            1
        };
    }

    /// Shrinks the next chunk to one row, because another transaction has locked its first row.
    fn shrink_to_one(&mut self) {
        self.rows = 1;
        self.slow_chunk = None;
    }

    /// Shrinks the next chunk after a transient error.
    fn shrink(&mut self) {
        self.rows = (self.rows / 4).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::background::slices::SliceSize;

    #[test]
    fn chunks_write_little_beside_short_work() {
        let mut sizer = BatchSizer { rows: MAX_CHUNK_ROWS, ..BatchSizer::default() };
        for (row_bytes, written_rows, must_be_small, expected) in [
            (100, 1000, true, 2048),
            (4 << 10, 1000, true, 128),
            (1 << 20, 1000, true, 1),
            (100, 500, true, 4096),
            (100, 0, true, MAX_CHUNK_ROWS),
            (100, 1000, false, MAX_CHUNK_ROWS),
        ] {
            let read = SliceSize { rows: 1000, bytes: 1000 * row_bytes };
            sizer.record_size(CopySize { read, written_rows }, must_be_small);
            assert_eq!([sizer.rows(), sizer.rows_at_least(4096)], [expected; 2], "{row_bytes}, {written_rows}");
        }
    }

    #[test]
    fn round_trips_between_regions_do_not_shrink_the_chunks() {
        let chunks_for = |total: usize, row_time: Duration| {
            let mut sizer = BatchSizer { is_distant: true, ..BatchSizer::default() };
            let mut sizes = vec![];
            while sizes.iter().sum::<usize>() < total {
                sizes.push(sizer.rows());
                sizer.record_duration(Duration::from_millis(2400) + row_time * sizer.rows() as u32);
            }
            sizes
        };
        assert_eq!(chunks_for(3000, Duration::from_micros(10)), [500, 1, 1000, 2000]);
        assert_eq!(chunks_for(1000, Duration::from_millis(10)), [500, 1, 250, 250]);
    }

    #[test]
    fn chunks_shrink_under_contention_and_grow_again() {
        let mut sizer = BatchSizer::default();
        sizer.shrink();
        assert_eq!((sizer.rows(), sizer.may_wait_for_lock()), (INITIAL_CHUNK_ROWS / 4, false));
        sizer.shrink_to_one();
        assert!(sizer.may_wait_for_lock());
        sizer.shrink();
        assert!(sizer.may_wait_for_lock());
        for _ in 0..20 {
            sizer.record_duration(Duration::from_millis(1));
        }
        let max_rows = sizer.rows();
        assert!(max_rows > INITIAL_CHUNK_ROWS);
        sizer.record_duration(Duration::from_millis(100));
        assert_eq!(sizer.rows(), max_rows);
        sizer.record_duration(Duration::from_secs(1));
        assert_eq!(sizer.rows(), max_rows / 2);
    }

    #[test]
    fn chunks_grow_again_on_a_slow_link() {
        for overhead in [100, 300, 1500].map(Duration::from_millis) {
            let mut sizer = BatchSizer::default();
            sizer.shrink_to_one();
            for _ in 0..20 {
                sizer.record_duration(
                    overhead + Duration::from_micros(100) * u32::try_from(sizer.rows()).expect("a chunk is small"),
                );
            }
            assert!(sizer.rows() > INITIAL_CHUNK_ROWS, "{} rows with an overhead of {overhead:?}", sizer.rows());
        }
    }
}
