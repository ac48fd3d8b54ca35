//! Keeps each server of a system within its memory, page cache included, and records its peak memory and disk use.
//!
//! Invariant: after a server has been restarted or replaced, [`Monitor::follow`] is called before it gets any work.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use super::cgroup::Cgroup;
use super::page_cache::{self, MemoryUse};
use super::processes::{self, Footprint};
use crate::disk;
use crate::error::{BenchError, unexpected};
use crate::servers::Server;

const SAMPLE_PERIOD: Duration = Duration::from_millis(100);
/// The size of a directory costs more to measure than memory does.
const SAMPLES_PER_DISK_SAMPLE: u64 = 30;

/// The memory of each server.
#[derive(Clone, Copy)]
pub(super) struct MemoryLimit<'a> {
    pub(super) bytes: u64,
    /// The cgroup in which each server gets its own. Without it, the monitor evicts files.
    pub(super) cgroup: Option<&'a Path>,
}

impl MemoryLimit<'_> {
    /// Tells the reader of the report how the limit was enforced.
    pub(super) fn describe(self) -> String {
        let method = if !page_cache::can_evict(&std::env::temp_dir()) {
            "**The page cache was not limited**, because the files were in memory. Set `TMPDIR` to a disk"
        } else if self.cgroup.is_some() {
            "A cgroup limited its processes and its page cache together"
        } else {
            "Its files were evicted from the page cache whenever its resident memory, plus the bytes read from the \
             disk or written since the last eviction, exceeded that. `--cgroup` is more exact"
        };
        format!("Each server had {} MiB. {method}.", self.bytes >> 20)
    }
}

/// The highest values of any one server, in bytes.
#[derive(Default)]
pub(super) struct Sizes {
    pub(super) peak_memory: u64,
    pub(super) peak_disk: u64,
    pub(super) disk: u64,
}

#[derive(Default)]
struct WatchedServer {
    process: u32,
    directory: PathBuf,
    memory: MemoryUse,
    peak_disk: u64,
}

impl WatchedServer {
    fn measure_disk(&mut self) -> u64 {
        let bytes = disk::used_bytes(&self.directory);
        self.peak_disk = self.peak_disk.max(bytes);
        bytes
    }
}

/// Watches the servers from a thread, which ends when the monitor is dropped.
pub(super) struct Monitor {
    servers: Arc<Mutex<Vec<WatchedServer>>>,
    /// One for each server, or none.
    cgroups: Vec<Cgroup>,
}

impl Monitor {
    pub(super) fn start(servers: &[Server], limit: MemoryLimit<'_>) -> Result<Self, BenchError> {
        let cgroups = servers.iter().filter_map(|_| limit.cgroup).map(|parent| Cgroup::create(parent, limit.bytes));
        let cgroups = cgroups.collect::<Result<Vec<Cgroup>, BenchError>>()?;
        let watched: Vec<WatchedServer> = servers.iter().map(|_| WatchedServer::default()).collect();
        let monitor = Self { servers: Arc::new(Mutex::new(watched)), cgroups };
        monitor.follow(servers)?;
        let shared = Arc::downgrade(&monitor.servers);
        let eviction_limit = limit.cgroup.is_none().then_some(limit.bytes);
        thread::spawn(move || watch(&shared, eviction_limit));
        Ok(monitor)
    }

    /// Watches the current processes of the servers.
    pub(super) fn follow(&self, servers: &[Server]) -> Result<(), BenchError> {
        let mut all = lock(&self.servers);
        for (index, (watched, server)) in all.iter_mut().zip(servers).enumerate() {
            let process = server.process.as_ref().ok_or_else(|| unexpected("the server has no process"))?;
            if watched.process == process.id() {
                continue;
            }
            processes::check_visible(process.id())?;
            if let Some(cgroup) = self.cgroups.get(index) {
                cgroup.add(process.id())?;
            }
            watched.process = process.id();
            watched.memory.restart();
            if watched.directory != process.directory() {
                // Another program has written these files, so the limit has not covered them.
                page_cache::evict(process.directory());
                process.directory().clone_into(&mut watched.directory);
            }
        }
        Ok(())
    }

    pub(super) fn sizes(&self) -> Sizes {
        let mut sizes = Sizes::default();
        for server in lock(&self.servers).iter_mut() {
            sizes.disk = sizes.disk.max(server.measure_disk());
            sizes.peak_disk = sizes.peak_disk.max(server.peak_disk);
            sizes.peak_memory = sizes.peak_memory.max(server.memory.peak_resident());
        }
        sizes
    }
}

fn watch(shared: &Weak<Mutex<Vec<WatchedServer>>>, eviction_limit: Option<u64>) {
    let mut samples: u64 = 0;
    while let Some(servers) = shared.upgrade() {
        for server in lock(&servers).iter_mut() {
            server.memory.observe(Footprint::of(server.process));
            if eviction_limit.is_some_and(|limit| server.memory.start_eviction(limit)) {
                page_cache::evict(&server.directory);
            }
            if samples.is_multiple_of(SAMPLES_PER_DISK_SAMPLE) {
                server.measure_disk();
            }
        }
        samples += 1;
        thread::sleep(SAMPLE_PERIOD);
    }
}

fn lock(servers: &Mutex<Vec<WatchedServer>>) -> MutexGuard<'_, Vec<WatchedServer>> {
    servers.lock().unwrap_or_else(PoisonError::into_inner)
}
