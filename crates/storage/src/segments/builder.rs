//! The thread that builds segments. It first opens those that the start of the store has not waited for.
//!
//! A build starts at ANALYZE, after a large load, or once scans have read enough rows without a current segment. In a
//! replica group, a load causes a build only on the leader, and a new leader requests the segments that another member
//! had. A failed build affects neither commits nor scans.
//!
//! Invariants:
//! - A range is registered with the tracker before its snapshot is taken, so each write is in the file or in the log.
//! - A file is synced before its range is installed and saved.
//! - Scans and loads start a build only when their row count reaches half the number of rows without a segment. Such a
//!   build therefore costs at most a constant factor of the work that it would have saved.

use super::directory::{Directory, Piece};
use super::read_ahead::read_ahead;
use super::replica::Replica;
use super::schedule::{Demand, Job};
use super::segment::{Descriptor, TrackedSegment};
use crate::columns::{ColumnScan, SegmentWriter};
use crate::error::io_error;
use crate::kv::{FragmentSize, KeySpan, Slice, Store, TrackedRange, TxnOptions, View};
use atoll_model::{Error, ErrorKind, Result};
use atoll_scheduler::BulkThread;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The size of the stored rows at which a segment ends, in bytes.
const SEGMENT_BYTES: u64 = 64 << 20;

/// A segment is small if it is filled to less than this fraction (1/4).
const SMALL_DIVISOR: usize = 4;

/// The number of rows between checks for a stop.
const STOP_CHECK_ROWS: usize = 1024;

/// How long the builder waits for the commit of a load, and the interval at which it checks.
const LOAD_COMMIT_TIMEOUT: Duration = Duration::from_secs(120);
const LOAD_COMMIT_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum time between a failed build and the next automatic one for the same replica.
const RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) struct Builder {
    pub(super) store: Arc<Store>,
    pub(super) directory: Arc<Directory>,
}

impl Builder {
    /// Works until the scheduler is stopped.
    pub(super) fn run(self) {
        // The sweep for a range that is abandoned meanwhile follows, as the first job.
        while !self.directory.scheduler.is_stopped() && self.directory.open_next() {}
        while let Some(job) = self.directory.scheduler.next_job() {
            match job {
                Job::Sweep => self.directory.sweep(),
                Job::Build(demand) if demand.is_requested() => self.serve(demand),
                Job::Build(demand) if !self.is_justified(&demand) => self.decline(demand),
                Job::Build(demand) if !demand.waiters.is_empty() => self.serve(demand),
                Job::Build(demand) => self.examine(demand),
            }
        }
    }

    /// Returns the approximate size of the rows that are in no segment.
    fn uncovered(&self, replica: &Replica) -> FragmentSize {
        let all = self.store.fragment_size(&replica.space, replica.fragment);
        let rows = all.rows.saturating_sub(self.directory.covered_rows(replica.key()));
        FragmentSize { rows, bytes: (all.bytes / all.rows.max(1)).saturating_mul(rows), ..all }
    }

    /// Returns false for a large build that no scans have asked for. Many large tables are only read by key, and
    /// segments can double their space.
    fn is_justified(&self, demand: &Demand) -> bool {
        let uncovered = self.uncovered(&demand.replica);
        uncovered.bytes <= self.directory.options.unscanned_bytes || demand.scanned >= uncovered.rows / 2
    }

    fn decline(&self, demand: Demand) {
        self.directory.scheduler.postpone(&demand, None);
        for waiter in demand.waiters {
            // The statement may have been cancelled.
            let _ = waiter.send(Ok(()));
        }
    }

    /// Decides whether an automatic build is worthwhile now.
    fn examine(&self, demand: Demand) {
        let replica = &demand.replica;
        let scheduler = &self.directory.scheduler;
        let uncovered = self.uncovered(replica).rows;
        if demand.scanned == 0 && uncovered <= demand.loaded / 2 {
            if demand.loaded_at.is_some_and(|loaded_at| loaded_at.elapsed() < LOAD_COMMIT_TIMEOUT) {
                scheduler.postpone(&demand, Some(LOAD_COMMIT_INTERVAL));
            }
        } else if demand.scanned + demand.loaded < uncovered / 2 {
            scheduler.postpone(&demand, None);
        } else {
            self.serve(demand);
        }
    }

    fn serve(&self, mut demand: Demand) {
        let scheduler = &self.directory.scheduler;
        let result = catch_unwind(AssertUnwindSafe(|| self.build_replica(&demand)))
            .unwrap_or_else(|_| Err(Error::panicked("the builder of column segments panicked")));
        match &result {
            Ok(false) => scheduler.postpone(&demand, Some(Duration::ZERO)),
            Err(error) if error.kind() != ErrorKind::AdminShutdown => {
                let table = &demand.replica.codec.table().name;
                tracing::warn!(%error, %table, "could not build column segments; scans read rows instead");
                self.directory.counters.build_failures.fetch_add(1, Ordering::Relaxed);
                // Only further scans cause another attempt.
                (demand.scanned, demand.loaded, demand.loaded_at) = (0, 0, None);
                demand.requester = None;
                scheduler.postpone(&demand, Some(RETRY_DELAY));
            }
            _ => {}
        }
        for waiter in demand.waiters {
            // The statement may have been cancelled.
            let _ = waiter.send(result.clone().map(drop));
        }
    }

    /// Builds the missing and stale segments of a replica. Returns false if it gave way to other work, or if its
    /// request was withdrawn.
    fn build_replica(&self, demand: &Demand) -> Result<bool> {
        let replica = &demand.replica;
        let planned_at = self.store.timestamp();
        let mut thread = BulkThread::enter();
        for run in self.runs(replica)? {
            let mut remaining = self.occupied_span(replica, &run)?;
            while let Some(span) = remaining {
                thread.resume();
                remaining = self.build_segment(replica, &span)?.map(|lower| KeySpan { lower, upper: span.upper });
                self.directory.sweep();
                let is_awaited = demand.waiters.iter().any(|waiter| !waiter.is_closed());
                if !is_awaited
                    && (demand.is_withdrawn() || !self.directory.scheduler.pause(thread.yield_and_plan_rest()))
                {
                    return Ok(false);
                }
            }
            // A segment whose rows were all deleted has not been replaced.
            let segments = self.directory.pieces(replica.key(), &run).into_iter().filter_map(|piece| piece.segment);
            for segment in segments.filter(|segment| segment.descriptor.built_at <= planned_at) {
                self.directory.tracker.abandon(&segment.range);
            }
        }
        Ok(true)
    }

    /// Returns the spans to build. Each consists of consecutive outdated pieces and their small neighbors.
    fn runs(&self, replica: &Replica) -> Result<Vec<KeySpan>> {
        let options = &self.directory.options;
        let view = self.view(replica);
        let all_columns = ColumnScan::new(&replica.codec, &replica.all_columns(), &[])?;
        let mut runs: Vec<(KeySpan, bool)> = Vec::new();
        for Piece { span, segment } in self.directory.pieces(replica.key(), &replica.span()) {
            let is_outdated = match &segment {
                Some(segment) => segment.is_stale(options) || !segment.file.covers(&all_columns),
                None => view.scan_span(&span).take(options.min_rows).count() == options.min_rows,
            };
            if !is_outdated && segment.is_some_and(|segment| !segment.descriptor.is_small) {
                continue;
            }
            match runs.last_mut() {
                Some((run, is_needed)) if run.upper == span.lower => {
                    run.upper = span.upper;
                    *is_needed |= is_outdated;
                }
                _ => runs.push((span, is_outdated)),
            }
        }
        Ok(runs.into_iter().filter_map(|(run, is_needed)| is_needed.then_some(run)).collect())
    }

    /// Returns the part of a run that gets segments, if it has rows. A replica's last segment ends directly after its
    /// last row, so that appended rows are not logged.
    fn occupied_span(&self, replica: &Replica, run: &KeySpan) -> Result<Option<KeySpan>> {
        let (lower, upper) = run.bounds();
        let Some((last, _)) = self.view(replica).scan(lower, upper, true).next().transpose()? else { return Ok(None) };
        let after_last: Slice = last.iter().copied().chain([0]).collect();
        Ok(Some(KeySpan::new(&run.lower, if run.upper == replica.span().upper { &after_last } else { &run.upper })))
    }

    /// Builds one segment from the beginning of `span`. Returns the first key that did not fit, if any.
    fn build_segment(&self, replica: &Replica, span: &KeySpan) -> Result<Option<Slice>> {
        let Directory { path, tracker, options, .. } = &*self.directory;
        self.store.check_free_space(SEGMENT_BYTES)?;
        std::fs::create_dir_all(path).map_err(|error| io_error("creating", path, &error))?;
        let range = TrackedRange::new(self.store.await_round()?, replica.space.clone());
        tracker.register(range.clone(), span.clone(), options.segment_rows);
        self.write_segment(replica, span, &range).inspect_err(|_| tracker.abandon(&range))
    }

    fn write_segment(&self, replica: &Replica, span: &KeySpan, range: &Arc<TrackedRange>) -> Result<Option<Slice>> {
        let Directory { tracker, options, scheduler, blocks, .. } = &*self.directory;
        self.store.await_round()?;
        let view = self.view(replica);
        let path = self.directory.file_path(range);
        let mut writer = SegmentWriter::create(path, replica.codec.clone(), options.block_rows)?;
        let next_key = read_ahead(view.scan_span(span), |entries| {
            for (rows, row) in entries.enumerate() {
                atoll_scheduler::step();
                let (key, value) = row?;
                if rows >= options.segment_rows || writer.row_bytes() >= SEGMENT_BYTES {
                    return Ok(Some(Slice::new(&key)));
                }
                if rows.is_multiple_of(STOP_CHECK_ROWS) && scheduler.is_stopped() {
                    return Err(Error::new(ErrorKind::AdminShutdown, "the store is closing"));
                }
                writer.push(&key, &replica.codec.whole_payload(&view, value.payload())?)?;
            }
            Ok(None)
        })?;
        if writer.rows() == 0 {
            tracker.abandon(range);
            return Ok(None);
        }
        let is_small = (writer.rows() as usize) < options.segment_rows / SMALL_DIVISOR
            && writer.row_bytes() < SEGMENT_BYTES / SMALL_DIVISOR as u64;
        let file = writer.finish(blocks)?;
        let descriptor = Descriptor {
            fragment: replica.fragment,
            lower: span.lower.to_vec(),
            upper: next_key.as_ref().unwrap_or(&span.upper).to_vec(),
            built_at: view.timestamp(),
            checksum: file.checksum(),
            is_small,
        };
        self.install(TrackedSegment::new(file, range.clone(), descriptor))?;
        Ok(next_key)
    }

    /// Makes a segment visible and durable, unless too many of its rows changed while it was written.
    fn install(&self, segment: Arc<TrackedSegment>) -> Result<()> {
        let Directory { tracker, options, counters, .. } = &*self.directory;
        let payload = postcard::to_vec(&segment.descriptor).map_err(|error| Error::internal(error.to_string()))?;
        if tracker.install(&segment.range, segment.upper().clone(), segment.max_changes(options), payload) {
            self.directory.insert(segment);
            counters.built.fetch_add(1, Ordering::Relaxed);
            self.store.await_round()?;
        }
        Ok(())
    }

    fn view(&self, replica: &Replica) -> View {
        self.store.begin(TxnOptions::default()).view(&replica.space)
    }
}
