//! The thread that writes the node log and reclaims its space.
//!
//! Files are deleted from the oldest on, so a record never outlives a later one that overrides it. If most of the log
//! is garbage, the rounds also copy the remaining batches of the oldest file.
//!
//! Invariant: a log that is not trimmed keeps only about twice its own size on disk.
//! Test: `untrimmed_log_does_not_pin_the_garbage_of_others`.

use super::end::{self, Marks, RecordedEnd};
use super::file::{self, ActiveFile, WriteFailure};
use super::format::{FILE_HEADER_BYTES, Frame, LogId, StoredLog};
use super::index::LogIndex;
use crate::delay::delay_point;
use crate::disk_space::available_space;
use crate::end_record::EndRecord;
use atoll_model::{Error, ErrorKind, Result, costly_invariant, invariant, probes};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The size of a frame above which further writes wait for the next round.
const MAX_ROUND_BYTES: usize = 8 << 20;
/// The bytes of old batches that a round copies. It copies more after a larger round, in order to keep up.
const MIN_COPY_BYTES: usize = 256 << 10;
/// The pause in reclaiming space after an error.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval between checks of free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Each appended byte is written to the log, and later to the store's journal and to an SSTable.
const WRITE_AMPLIFICATION: u64 = 3;

/// A change to a member's log.
#[derive(Clone, Debug)]
pub enum LogChange {
    /// Adds batches at the end of an existing log. Without batches, nothing is written.
    Append(Vec<Bytes>),
    /// Creates the log or replaces its state. The new range of batches must be empty or within the old one.
    Set(StoredLog),
    /// Removes the log.
    Remove,
    /// Clears the log's [`Unsure`](super::Unsure) mark.
    Confirm,
}

/// The sizes of a node log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOptions {
    /// The size in bytes at which the next file is started.
    pub(crate) file_bytes: u64,
    /// The free disk space in bytes that appends must leave. Other changes may use it, because trimming frees space.
    pub(crate) disk_reserve: u64,
}

impl LogOptions {
    pub(crate) fn new(disk_reserve: u64) -> LogOptions {
        LogOptions { file_bytes: probes::threshold("log: bytes in a file", 32 << 10, 16 << 20), disk_reserve }
    }
}

/// The state that readers share with the writer.
pub(super) struct Shared {
    pub(super) dir: PathBuf,
    pub(super) options: LogOptions,
    /// It is never locked during I/O.
    pub(super) index: Mutex<LogIndex>,
    /// Like the index, it is never locked during I/O.
    pub(super) marks: Mutex<Marks>,
    pub(super) write_error: OnceLock<Error>,
    /// The first damage that has kept the writer from reclaiming a file.
    pub(super) damage: OnceLock<Error>,
}

impl Shared {
    /// Rejects all further writes, because the state of the files is unknown.
    pub(super) fn reject_writes(&self, cause: &Error) {
        tracing::error!(error = %cause, "node log no longer accepts writes");
        self.write_error.get_or_init(|| {
            cause
                .reworded(format!("writes are disabled after an earlier write failure: {}", cause.message()))
                .hint("Fix the cause, and restart Atoll unless it restarts itself. Reads are not affected.")
        });
    }
}

type Decide = Box<dyn FnOnce(Option<&StoredLog>) -> Result<LogChange> + Send>;
type Reply = oneshot::Sender<Result<Option<StoredLog>>>;

/// See [`NodeLog::write`](super::NodeLog::write).
pub(super) struct Request {
    pub(super) id: LogId,
    pub(super) decide: Decide,
    pub(super) reply: Reply,
}

/// The writes that are flushed together.
struct Round {
    frame: Frame,
    /// The states after the accepted writes.
    states: BTreeMap<LogId, Option<StoredLog>>,
    /// The logs that lose their marks once the frame is durable.
    confirmed: Vec<LogId>,
}

/// The state that the thread owns.
pub(super) struct Writer {
    shared: Arc<Shared>,
    active: Option<ActiveFile>,
    end_record: EndRecord,
    /// The bytes that the requests of the last round wrote.
    last_round_bytes: usize,
    /// A file that has left the index but may still exist.
    obsolete_file: Option<u64>,
    /// The time before which no space is reclaimed.
    reclaim_at: Instant,
    space_checked: Option<Instant>,
    space_left: u64,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, active: Option<ActiveFile>) -> Writer {
        Writer {
            end_record: end::record(&shared.dir),
            shared,
            active,
            last_round_bytes: 0,
            obsolete_file: None,
            reclaim_at: Instant::now(),
            space_checked: None,
            space_left: 0,
        }
    }

    /// Performs requests until the queue is closed.
    pub(super) fn run(mut self, requests: &Receiver<Request>) {
        if catch_unwind(AssertUnwindSafe(|| self.serve(requests))).is_err() {
            self.shared.reject_writes(&Error::panicked("the log's thread failed"));
        }
        if let Some(error) = self.shared.write_error.get() {
            for request in requests {
                let _ = request.reply.send(Err(error.clone()));
            }
        }
    }

    fn serve(&mut self, requests: &Receiver<Request>) {
        while self.shared.write_error.get().is_none() {
            let reclaimable = self.reclaimable_file();
            let reclaim_in = reclaimable.map(|_| self.reclaim_at.saturating_duration_since(Instant::now()));
            let received = match reclaim_in {
                Some(timeout) => requests.recv_timeout(timeout),
                None => requests.recv().map_err(RecvTimeoutError::from),
            };
            if matches!(received, Err(RecvTimeoutError::Disconnected)) {
                return;
            }
            // Copies come first in the frame, because the round's requests may replace the copied batches.
            let mut frame = Frame::new();
            if let Some(file) = reclaimable.filter(|_| self.reclaim_at <= Instant::now())
                && let Err(error) = self.reclaim(file, &mut frame)
            {
                tracing::warn!(%error, "could not reclaim space in the node log");
                self.reclaim_at = Instant::now() + RETRY_DELAY;
                if error.kind() == ErrorKind::DataCorrupted {
                    self.shared.damage.get_or_init(|| error);
                }
            }
            self.round(frame, received.into_iter().chain(requests.try_iter()));
        }
    }

    /// Returns the oldest file if it is unused, or if its batches should be copied.
    fn reclaimable_file(&self) -> Option<u64> {
        self.obsolete_file.or_else(|| {
            let index = self.shared.index.lock();
            let (file, oldest) = index.oldest_file()?;
            let all = index.usage();
            (oldest.live == 0 || all.total > 2 * (all.live + self.shared.options.file_bytes)).then_some(file)
        })
    }

    /// Copies some batches of the oldest file into `frame`, or deletes the file if it has none.
    fn reclaim(&mut self, file: u64, frame: &mut Frame) -> Result<()> {
        let (names, locations) = self.shared.index.lock().batches_in(file, self.last_round_bytes.max(MIN_COPY_BYTES));
        if locations.is_empty() {
            let active = self.active.as_ref().map(|active| active.position.file);
            invariant!(
                active.is_some_and(|active| file < active),
                "log file {file} is deleted only after the next began"
            );
            self.shared.index.lock().remove_file(file);
            self.obsolete_file = Some(file);
            file::delete(&self.shared.dir, file)?;
            (self.obsolete_file, self.space_checked) = (None, None);
        }
        for ((id, index), batch) in names.into_iter().zip(file::read_batches(&self.shared.dir, &locations)?) {
            probes::rare("log: a batch is copied out of the oldest file");
            frame.push_batch(id, index, &batch);
        }
        Ok(())
    }

    fn round(&mut self, frame: Frame, requests: impl Iterator<Item = Request>) {
        let copied_bytes = frame.payload().len();
        let mut round = Round { frame, states: BTreeMap::new(), confirmed: vec![] };
        let mut replies = vec![];
        for Request { id, decide, reply } in requests {
            replies.push((reply, self.accept(&mut round, id, decide)));
            self.last_round_bytes = round.frame.payload().len() - copied_bytes;
            if self.last_round_bytes >= probes::threshold("log: bytes in a round", 1, MAX_ROUND_BYTES) {
                break;
            }
        }
        delay_point("log: before a round is written");
        let written = self.write(&mut round.frame).map_err(|failure| match failure {
            WriteFailure::Unchanged(error) => {
                probes::rare("log: a round fails and leaves the log unchanged");
                // The copies may be what does not fit on the disk.
                if copied_bytes > 0 {
                    self.reclaim_at = Instant::now() + RETRY_DELAY;
                }
                error
            }
            WriteFailure::Unknown(error) => {
                probes::rare("log: a round fails with an unknown outcome");
                self.shared.reject_writes(&error);
                error
            }
        });
        if written.is_ok() {
            costly_invariant!(
                round.states.iter().all(|(id, state)| self.shared.index.lock().state(*id) == *state),
                "the frame of a round leads to the states that its callers are told"
            );
            self.clear_marks(&round.confirmed);
        }
        delay_point("log: before a round is acknowledged");
        // No lock may be held here, because a reply can run the caller's next step.
        for (reply, outcome) in replies {
            // The receiver is gone if the caller was cancelled.
            let _ = reply.send(written.clone().and(outcome));
        }
    }

    /// Adds a request's change to the round, and returns the resulting state.
    fn accept(&mut self, round: &mut Round, id: LogId, decide: Decide) -> Result<Option<StoredLog>> {
        let state = round.states.entry(id).or_insert_with(|| self.shared.index.lock().state(id));
        match decide(state.as_ref())? {
            LogChange::Append(batches) => {
                let state = state.as_mut().ok_or_else(|| Error::internal("cannot append to a missing log"))?;
                self.take_disk_space(batches.iter().map(Bytes::len).sum::<usize>() as u64)?;
                for batch in &batches {
                    state.last += 1;
                    round.frame.push_batch(id, state.last, batch);
                }
            }
            LogChange::Set(new) => {
                let is_subset =
                    |old: &StoredLog| (old.trimmed..new.last).contains(&new.trimmed) && new.last <= old.last;
                if new.trimmed != new.last && !state.as_ref().is_some_and(is_subset) {
                    return Err(Error::internal(format!("log lacks batches between {} and {}", new.trimmed, new.last)));
                }
                *state = Some(new);
                round.frame.push_state(id, state.clone());
            }
            LogChange::Remove => {
                if state.take().is_some() {
                    round.frame.push_state(id, None);
                    round.confirmed.push(id);
                }
            }
            LogChange::Confirm => round.confirmed.push(id),
        }
        Ok(state.clone())
    }

    fn take_disk_space(&mut self, bytes: u64) -> Result<()> {
        let dir = &self.shared.dir;
        if self.space_checked.is_none_or(|checked_at| checked_at.elapsed() > DISK_CHECK_INTERVAL) {
            // If the file system does not report free space, assume that there is enough.
            self.space_left = available_space(dir).unwrap_or(u64::MAX);
            self.space_checked = Some(Instant::now());
        }
        let needed = self.shared.options.disk_reserve.saturating_add(WRITE_AMPLIFICATION * bytes);
        if bytes > 0 && self.space_left < needed {
            let message = format!("less than {} MB of disk space left for {}", needed >> 20, dir.display());
            return Err(Error::new(ErrorKind::DiskFull, message).hint("Free some disk space and retry."));
        }
        self.space_left -= bytes;
        Ok(())
    }

    /// Makes a frame durable and then visible.
    fn write(&mut self, frame: &mut Frame) -> Result<(), WriteFailure> {
        if frame.payload().is_empty() {
            return Ok(());
        }
        if self.active.as_ref().is_none_or(|active| active.position.offset >= self.shared.options.file_bytes) {
            self.start_file()?;
        }
        let active = self.active.as_mut().expect("a file was just started if there was none");
        let position = active.position;
        active.append(frame)?;
        invariant!(active.position.frame == position.frame + 1, "the frames of the log are numbered consecutively");
        self.publish(position.file, position.offset, frame);
        self.record_end(false);
        Ok(())
    }

    fn start_file(&mut self) -> Result<(), WriteFailure> {
        let number = self.active.as_ref().map_or(1, |active| active.position.frame);
        let mut frame = self.shared.index.lock().first_frame();
        self.active = Some(ActiveFile::create(&self.shared.dir, number, &mut frame)?);
        self.publish(number, FILE_HEADER_BYTES as u64, &frame);
        // The previous file still has its end marker, so only the record shows that this one exists.
        self.record_end(true);
        Ok(())
    }

    fn clear_marks(&mut self, logs: &[LogId]) {
        let mut has_changed = false;
        for id in logs {
            has_changed |= self.shared.marks.lock().remove(id).is_some();
        }
        if has_changed {
            self.record_end(true);
        }
    }

    /// Records the frames so far, which are durable. After an error, the record is older or invalid. Both are safe.
    fn record_end(&mut self, is_durable: bool) {
        let Some(active) = &self.active else { return };
        let marks = self.shared.marks.lock().clone();
        let end = RecordedEnd::new(active.position.frame, &self.shared.index.lock(), marks);
        if let Err(error) = end.write(&mut self.end_record, is_durable) {
            tracing::debug!(%error, "could not record the end of the node log");
        }
    }

    fn publish(&self, file: u64, offset: u64, frame: &Frame) {
        let mut index = self.shared.index.lock();
        let is_valid = index.apply(file, offset, frame.payload()).is_some() && index.is_complete();
        invariant!(is_valid, "the frame at offset {offset} of log file {file} leaves no gap in any log");
    }
}
