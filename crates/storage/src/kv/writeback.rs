//! Spreads the disk work for the LSM engine's files over time, while short work is running. The engine itself causes
//! two bursts that delay commits:
//!
//! - It syncs a file only when that is complete, and a commit's flush waits for all of it. A thread here syncs the file
//!   as it grows.
//! - It deletes replaced files under a lock that commits need. Freeing their blocks takes most of that time, so the
//!   thread keeps them open, and closes one at a time afterwards.
//!
//! The thread changes no file, so the engine's guarantees do not depend on it. Errors are therefore ignored. The
//! system also reports them to the engine's own descriptor of a file.

use super::compaction::Compactions;
use crate::synced_writer::SYNC_BYTES;
use fjall::{AbstractTree as _, AnyTree};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{Table, TableId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The time between two steps while files are being written, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(5);
const IDLE_INTERVAL: Duration = Duration::from_millis(25);
/// The interval at which the thread checks for short work, while there is none.
const DORMANT_INTERVAL: Duration = Duration::from_millis(500);

/// The growth after which a file is synced. It may grow as much again before the next step.
const STEP_BYTES: u64 = SYNC_BYTES as u64 / 2;

/// The time without growth after which a file counts as complete. A compaction rests for less.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The number of a tree's newest files that may still be growing when it is first observed.
const RECENT_FILES: TableId = 8;

/// The most replaced files that are kept open, and the time between closing two of them.
const MAX_OPEN_FILES: usize = 64;
const CLOSE_INTERVAL: Duration = Duration::from_millis(20);

/// The thread of one store.
pub(super) struct Writeback(Mutex<Option<(Sender<()>, JoinHandle<()>)>>);

impl Writeback {
    /// Without a thread, the store only has longer pauses.
    pub(super) fn start(compactions: Arc<Compactions>) -> Writeback {
        let (sender, receiver) = mpsc::channel();
        let run = move || {
            let mut files = Files::default();
            let mut pause = DORMANT_INTERVAL;
            while receiver.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let now = Instant::now();
                pause = if atoll_scheduler::has_short_work(now) {
                    files.step(compactions.trees(), now)
                } else {
                    files = Files::default();
                    DORMANT_INTERVAL
                };
            }
        };
        let thread = thread::Builder::new().name("atoll-writeback".into()).spawn(run);
        Writeback(Mutex::new(thread.ok().map(|thread| (sender, thread))))
    }

    /// Ends the thread, which keeps trees open. Blocks the calling thread.
    pub(super) fn stop(&self) {
        let running = self.0.lock().take();
        if let Some((sender, thread)) = running {
            drop(sender);
            // A panic has already been logged.
            let _ = thread.join();
        }
    }
}

/// A file that may still be growing.
struct GrowingFile {
    path: PathBuf,
    length: u64,
    synced_length: u64,
    grown_at: Instant,
}

impl GrowingFile {
    /// Syncs the file if it has grown enough. Returns false once it seems to be complete.
    fn step(&mut self, now: Instant) -> bool {
        // The engine takes a number before it creates the file.
        let length = fs::metadata(&self.path).map_or(0, |metadata| metadata.len());
        if length > self.length {
            self.length = length;
            self.grown_at = now;
        }
        if length >= self.synced_length + STEP_BYTES {
            self.synced_length = length;
            let _ = File::open(&self.path).and_then(|file| file.sync_data());
        }
        now.saturating_duration_since(self.grown_at) < MAX_PAUSE
    }
}

/// What the last step has seen of a tree.
struct SeenTree {
    next_id: TableId,
    version: Option<u64>,
    /// The engine cannot delete these before the next step has opened them.
    tables: Vec<Table>,
}

/// The files that the thread attends to.
#[derive(Default)]
struct Files {
    /// The trees, by their directories.
    trees: BTreeMap<PathBuf, SeenTree>,
    growing: Vec<GrowingFile>,
    replaced: Vec<File>,
    closed_at: Option<Instant>,
}

impl Files {
    /// Returns the time until the next step.
    fn step(&mut self, trees: Vec<(AnyTree, PathBuf)>, now: Instant) -> Duration {
        for (tree, directory) in trees {
            self.observe(&tree, &directory, now);
        }
        self.growing.retain_mut(|file| file.step(now));
        if self.closed_at.is_none_or(|at| now.saturating_duration_since(at) >= CLOSE_INTERVAL) {
            self.closed_at = Some(now);
            self.close_one();
        }
        if self.growing.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL }
    }

    /// Finds the files that the engine has begun or replaced since the last step.
    fn observe(&mut self, tree: &AnyTree, directory: &Path, now: Instant) {
        let next_id = tree.next_table_id();
        let unseen = || SeenTree { next_id: next_id.saturating_sub(RECENT_FILES), version: None, tables: Vec::new() };
        let seen = self.trees.entry(directory.to_path_buf()).or_insert_with(unseen);
        for id in std::mem::replace(&mut seen.next_id, next_id)..next_id {
            let path = directory.join(TABLES_FOLDER).join(id.to_string());
            self.growing.push(GrowingFile { path, length: 0, synced_length: 0, grown_at: now });
        }
        let version = tree.current_version();
        if seen.version.replace(version.id()) == Some(version.id()) {
            return;
        }
        for table in std::mem::replace(&mut seen.tables, version.iter_tables().cloned().collect()) {
            let is_slow_to_free = table.is_deleted.load(Ordering::Acquire) && table.metadata.file_size >= STEP_BYTES;
            if is_slow_to_free && self.replaced.len() < MAX_OPEN_FILES {
                self.replaced.extend(File::open(&*table.path));
            }
        }
    }

    /// Closes a file that the engine has deleted. Snapshots may still read the others.
    fn close_one(&mut self) {
        let is_deleted = |file: &File| !file.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        if let Some(position) = self.replaced.iter().position(is_deleted) {
            self.replaced.swap_remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fjall::{Database, Keyspace, KeyspaceCreateOptions};

    type TestResult = Result<(), Box<dyn std::error::Error>>;

    fn step(files: &mut Files, keyspace: &Keyspace, now: Instant) -> Duration {
        files.step(vec![(keyspace.tree.clone(), keyspace.path().to_path_buf())], now)
    }

    #[test]
    fn files_are_synced_as_they_grow_and_closed_one_at_a_time() -> TestResult {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("site", KeyspaceCreateOptions::default)?;
        let mut files = Files::default();
        let started_at = Instant::now();
        assert_eq!(step(&mut files, &keyspace, started_at), IDLE_INTERVAL);

        // These do not compress.
        let value: Vec<u8> = (0..STEP_BYTES).map(|_| rand::random()).collect();
        for count in 1..=2 {
            let mut run = keyspace.tree.ingestion()?;
            (0..3_u8).try_for_each(|key| run.write([key], value.as_slice()))?;
            assert_eq!(step(&mut files, &keyspace, started_at), BUSY_INTERVAL);
            assert_eq!(files.growing.iter().filter(|file| file.synced_length >= STEP_BYTES).count(), count);
            run.finish()?;
        }
        step(&mut files, &keyspace, started_at);
        assert_eq!(step(&mut files, &keyspace, started_at + MAX_PAUSE), IDLE_INTERVAL);

        keyspace.tree.major_compact(u64::MAX, 0)?;
        let mut now = started_at + 2 * MAX_PAUSE;
        step(&mut files, &keyspace, now);
        assert_eq!(files.replaced.len(), 2, "an earlier version still has the files");
        keyspace.tree.get_version_history_lock().maintenance(keyspace.path(), u64::MAX)?;
        for (pause, open) in [(CLOSE_INTERVAL, 1), (Duration::ZERO, 1), (CLOSE_INTERVAL, 0)] {
            now += pause;
            step(&mut files, &keyspace, now);
            assert_eq!(files.replaced.len(), open);
        }
        Ok(())
    }
}
