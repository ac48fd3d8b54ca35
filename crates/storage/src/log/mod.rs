//! The node log: the logs of all replica group members of a node, in one sequence of files outside the LSM tree.
//!
//! A member's log consists of numbered batches and a small piece of metadata. Both are opaque here. One thread performs
//! the waiting writes of all members in a *round*, with one write and one flush.
//!
//! Invariants:
//! - A write is atomic, and is durable before it is visible. Test: `power_loss_keeps_all_or_none_of_the_last_round`.
//! - Writes take effect in the order of their submission, even if their callers are cancelled.
//!   Test: `waiting_writes_share_a_round_and_see_each_other`.
//!
//! # Failed writes
//!
//! Below the store's reserve of free space, appends and seals fail with 53100, and trimming continues. A round that
//! finds the disk full fails and is truncated. After any other failed write or flush, the log rejects all writes until
//! it is reopened.
//!
//! # Why not Raft Engine
//!
//! The design follows TiKV's Raft Engine. That crate panics when a flush fails, and its recovery either rejects a torn
//! tail or truncates the newest file at any damage, even before acknowledged records. It also brings protobuf 2,
//! Prometheus, rayon and a C library, and needs a second version of `nix`, which `deny.toml` forbids.

mod end;
mod file;
mod format;
mod index;
mod recovery;
#[cfg(test)]
mod tests;
mod verify;
mod writer;

pub use self::end::Unsure;
pub use self::format::{LogId, StoredLog};
pub(crate) use self::verify::{copy_readable, verify_stopped};
pub use self::writer::LogChange;
pub(crate) use self::writer::LogOptions;
use self::writer::{Request, Shared, Writer};
use atoll_model::{Error, ErrorKind, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender, TrySendError};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// The log's directory in a data directory. It is not named `log`, where operators keep and delete server logs.
pub const DIRECTORY: &str = "wal";

/// The maximum number of waiting writes. Each member has only a few, unless the disk hangs.
const MAX_WAITING_WRITES: usize = 4096;

/// The thread's stack. The waker of a write may run the caller's next step on it.
const STACK_BYTES: usize = 16 << 20;

/// The thread starts with the first write, so a store without members has neither a thread nor a directory.
enum WriterThread {
    NotStarted(Box<Writer>),
    Running(SyncSender<Request>, JoinHandle<()>),
    Stopped,
}

/// An open node log.
pub struct NodeLog {
    shared: Arc<Shared>,
    writer: Mutex<WriterThread>,
    /// The number of writes so far.
    pub(crate) submitted: AtomicU64,
}

impl NodeLog {
    /// Opens the log in `dir`. A missing directory is an empty log.
    pub(crate) fn open(dir: PathBuf, options: LogOptions) -> Result<NodeLog> {
        let recovery::Recovered { index, marks, active } = recovery::recover(&dir)?;
        let shared = Arc::new(Shared {
            dir,
            options,
            index: Mutex::new(index),
            marks: Mutex::new(marks),
            write_error: OnceLock::new(),
            damage: OnceLock::new(),
        });
        let writer = WriterThread::NotStarted(Box::new(Writer::new(shared.clone(), active)));
        Ok(NodeLog { shared, writer: Mutex::new(writer), submitted: AtomicU64::new(0) })
    }

    /// Returns the durable state of a member's log, if it exists.
    pub fn state(&self, id: LogId) -> Option<StoredLog> {
        self.shared.index.lock().state(id)
    }

    /// Returns the mark of a member's log that may have lost acknowledged writes. [`LogChange::Confirm`] clears it.
    pub fn unsure(&self, id: LogId) -> Option<Unsure> {
        self.shared.marks.lock().get(&id).copied()
    }

    /// Durably changes a member's log, and returns its new state. The write is submitted before this method returns.
    ///
    /// `decide` gets the state after all earlier writes. It runs on the log's thread, so it must not block.
    ///
    /// # Errors
    /// The error of `decide`. `DiskFull` or `Io`, after which the change may still appear when the log is reopened.
    pub fn write<F>(&self, id: LogId, decide: F) -> impl Future<Output = Result<Option<StoredLog>>> + Send + use<F>
    where
        F: FnOnce(Option<&StoredLog>) -> Result<LogChange> + Send + 'static,
    {
        let (reply, receiver) = oneshot::channel();
        let submitted = self.submit(Request { id, decide: Box::new(decide), reply });
        async move {
            submitted?;
            receiver.await.unwrap_or_else(|_| Err(closed_error()))
        }
    }

    fn submit(&self, request: Request) -> Result<()> {
        self.submitted.fetch_add(1, Ordering::Relaxed);
        let mut thread = self.writer.lock();
        *thread = match std::mem::replace(&mut *thread, WriterThread::Stopped) {
            WriterThread::NotStarted(writer) => self.start(*writer),
            other => other,
        };
        let stopped = || self.write_error().unwrap_or_else(closed_error);
        let WriterThread::Running(queue, _) = &*thread else { return Err(stopped()) };
        queue.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => {
                Error::new(ErrorKind::Io, format!("too many writes are waiting for {}", self.shared.dir.display()))
            }
            TrySendError::Disconnected(_) => stopped(),
        })
    }

    fn start(&self, writer: Writer) -> WriterThread {
        let (queue, requests) = mpsc::sync_channel(MAX_WAITING_WRITES);
        let builder = std::thread::Builder::new().name("atoll-log".into()).stack_size(STACK_BYTES);
        match builder.spawn(move || writer.run(&requests)) {
            Ok(handle) => WriterThread::Running(queue, handle),
            Err(e) => {
                self.shared.reject_writes(&Error::new(ErrorKind::Io, format!("could not start the log's thread: {e}")));
                WriterThread::Stopped
            }
        }
    }

    /// Reads the batches from `first` to `last`, and stops once it has `max_bytes`. The result is empty if the log does
    /// not have `first`. Blocks the calling thread.
    ///
    /// # Errors
    /// `DataCorrupted` or `Io`, with the file.
    pub fn read(&self, id: LogId, first: u64, last: u64, max_bytes: usize) -> Result<Vec<Bytes>> {
        loop {
            let locations = self.shared.index.lock().locate(id, first, last, max_bytes);
            let batches = file::read_batches(&self.shared.dir, &locations);
            // The writer may have moved a batch and deleted its file meanwhile.
            if batches.is_ok() || locations.iter().all(|location| self.shared.index.lock().has_file(location.file)) {
                return batches;
            }
        }
    }

    /// Reads all files, and returns an error for each damaged one. Blocks the calling thread.
    pub(crate) fn verify_files(&self, reader: &mut crate::paced_reader::PacedReader<'_>) -> Vec<Error> {
        verify::verify_open(&self.shared, reader)
    }

    /// Returns the size of the files in bytes, without preallocated space.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.shared.index.lock().usage().total
    }

    /// Returns the error with which the log rejects writes after a failure.
    pub(crate) fn write_error(&self) -> Option<Error> {
        self.shared.write_error.get().cloned()
    }

    /// Returns the damage that the log's thread has met, which no caller has seen.
    pub(crate) fn damage(&self) -> Option<Error> {
        self.shared.damage.get().cloned()
    }

    /// Completes the waiting writes and rejects later ones. Blocks the calling thread.
    pub(crate) fn close(&self) {
        let thread = std::mem::replace(&mut *self.writer.lock(), WriterThread::Stopped);
        if let WriterThread::Running(queue, handle) = thread {
            drop(queue);
            // The thread catches its own panics and records them as a write error.
            let _ = handle.join();
        }
    }
}

impl Drop for NodeLog {
    fn drop(&mut self) {
        self.close();
    }
}

fn closed_error() -> Error {
    Error::new(ErrorKind::AdminShutdown, "the store is closing")
}
