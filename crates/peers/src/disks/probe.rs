//! Measures the disk of a data directory, by flushing one block from a dedicated thread.
//!
//! The latency of commits would not do, because it also grows with their size and with the load on the processors.
//! For the same reason, the time for which the thread waits for a processor does not count.
//!
//! Invariant: reading the measurements never waits for the disk.

use super::run_queue::RunQueue;
use crate::activity::WriteActivity;
use atoll_model::{Error, ErrorKind, Result, invariant};
use atoll_ports::task::spawn_essential;
use atoll_ports::ticks;
use atoll_storage::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Pause between two flushes.
const INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a completed flush counts as recent.
const WINDOW: Duration = Duration::from_millis(1500);
/// No flush counts as shorter, because a duration of zero means that there was none.
const MIN_FLUSH: Duration = Duration::from_micros(1);
/// Time after which a flush counts as hung.
pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(3);
/// Space that must be free beyond the amount at which a group's leader rejects writes.
const SPACE_MARGIN: u64 = 32 << 20;
/// The number of consecutive good measurements after which a disk that has failed counts as working.
const GOOD_MEASUREMENTS: u32 = 8;

/// The recent measurements of a disk. Nodes exchange them, so new fields must be appended.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct DiskReport {
    /// The duration of the fastest recent flush, or `pending` if there is none.
    pub(super) fastest: Duration,
    /// The mean duration of the recent flushes.
    pub(super) mean: Duration,
    /// The age of the flush in progress.
    pub(super) pending: Duration,
    /// The number of consecutive measurements that found the disk nearly full or failing.
    pub(super) failures: u32,
}

/// The measurements of this server's disk.
#[derive(Default)]
pub struct DiskProbe(Mutex<Samples>);

#[derive(Default)]
struct Samples {
    /// The end and the duration of each recent flush.
    flushes: VecDeque<(Instant, Duration)>,
    pending_since: Option<Instant>,
    /// The start of the current series of measurements.
    measuring_since: Option<Instant>,
    is_requested: bool,
    failures: u32,
    /// The number of consecutive measurements in which the disk had space and flushed, whatever the store's state.
    successes: u32,
}

impl DiskProbe {
    /// Measures the disk on request and while `is_needed` returns true, until the probe or the store is dropped.
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn start(
        self: &Arc<Self>,
        store: &Arc<Store>,
        directory: PathBuf,
        mut is_needed: impl FnMut() -> bool + Send + 'static,
    ) -> Result<()> {
        let probe = Arc::downgrade(self);
        let store = Arc::downgrade(store);
        spawn_essential(log_hangs(probe.clone()));
        let run = move || {
            let mut file = None;
            let run_queue = RunQueue::of_this_thread();
            while let Some(probe) = probe.upgrade().filter(|_| store.strong_count() > 0) {
                let is_requested = std::mem::take(&mut probe.0.lock().is_requested);
                if is_needed() || is_requested {
                    if !accepts_writes(&store) {
                        // Overwriting a block succeeds even if no file can be created or grow.
                        file = None;
                    }
                    let attempt = || {
                        let is_working = flush(&mut file, &directory).is_ok() && has_space(&store);
                        probe.count_success(is_working);
                        is_working && accepts_writes(&store)
                    };
                    probe.measure(|| run_queue.waited(), attempt);
                } else {
                    probe.0.lock().measuring_since = None;
                }
                std::thread::sleep(INTERVAL);
            }
        };
        let run = move || invariant!(catch_unwind(AssertUnwindSafe(run)).is_ok(), "the disk probe does not panic");
        let thread = std::thread::Builder::new().name("atoll-disk".into()).spawn(run);
        thread.map(drop).map_err(|error| Error::new(ErrorKind::Io, format!("could not start the disk probe: {error}")))
    }

    /// Like [`DiskProbe::start`], and measures while the store is being written or rejects writes.
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn start_on_node(self: &Arc<Self>, store: &Arc<Store>, directory: PathBuf) -> Result<()> {
        let weak = Arc::downgrade(store);
        let mut activity = WriteActivity::default();
        let is_needed = move || weak.upgrade().is_some_and(|store| activity.check(&store)) || !accepts_writes(&weak);
        self.start(store, directory, is_needed)
    }

    /// Makes the probe measure the disk once more, even if the server is idle.
    pub fn request(&self) {
        self.0.lock().is_requested = true;
    }

    /// Waits until the disk has had free space and has flushed without an error for about two seconds from now on.
    pub async fn wait_until_working(&self) {
        self.0.lock().successes = 0;
        while self.0.lock().successes < GOOD_MEASUREMENTS {
            self.request();
            tokio::time::sleep(INTERVAL / 2).await;
        }
    }

    fn count_success(&self, is_working: bool) {
        let mut samples = self.0.lock();
        samples.successes = if is_working { samples.successes.saturating_add(1) } else { 0 };
    }

    /// Returns true if the report covers a whole window, and not only the first flushes after an idle period.
    pub(super) fn has_full_window(&self) -> bool {
        self.0.lock().measuring_since.is_some_and(|since| since.elapsed() >= WINDOW)
    }

    /// Makes [`DiskProbe::has_full_window`] wait for new measurements.
    pub(super) fn restart_window(&self) {
        self.0.lock().measuring_since = None;
    }

    /// Checks that no flush hangs.
    ///
    /// # Errors
    /// `CannotConnectNow`.
    pub fn check(&self) -> Result<()> {
        if self.report().pending < HANG_TIMEOUT { Ok(()) } else { Err(hung_error()) }
    }

    pub(super) fn report(&self) -> DiskReport {
        let samples = self.0.lock();
        let recent = samples.flushes.iter().filter(|(end, _)| end.elapsed() < WINDOW);
        let recent: Vec<Duration> = recent.map(|(_, duration)| *duration).collect();
        let pending = samples.pending_since.map_or(Duration::ZERO, |since| since.elapsed());
        DiskReport {
            fastest: recent.iter().copied().min().unwrap_or(pending),
            mean: recent.iter().sum::<Duration>() / recent.len().max(1) as u32,
            pending,
            failures: samples.failures,
        }
    }

    /// Times a flush. `waited` returns the total time for which this thread has waited for a processor.
    fn measure(&self, waited: impl Fn() -> Option<Duration>, attempt: impl FnOnce() -> bool) {
        let waited_before = waited();
        let started_at = Instant::now();
        self.0.lock().measuring_since.get_or_insert(started_at);
        self.0.lock().pending_since = Some(started_at);
        let has_succeeded = attempt();
        let elapsed = started_at.elapsed();
        let starved =
            waited().zip(waited_before).map_or(Duration::ZERO, |(after, before)| after.saturating_sub(before));
        let mut samples = self.0.lock();
        samples.pending_since = None;
        samples.is_requested |= !has_succeeded;
        samples.flushes.retain(|(end, _)| end.elapsed() < WINDOW);
        samples.flushes.push_back((Instant::now(), elapsed.saturating_sub(starved).max(MIN_FLUSH)));
        samples.failures = if has_succeeded { 0 } else { samples.failures.saturating_add(1) };
    }
}

pub(super) fn hung_error() -> Error {
    Error::new(ErrorKind::CannotConnectNow, "the disk of this server does not respond")
        .hint("Check the disk of the data directory. The server resumes when the disk does.")
}

/// Writes and flushes one block of an unlinked file, which it creates if necessary.
fn flush(slot: &mut Option<File>, directory: &Path) -> io::Result<()> {
    let file = match slot {
        Some(file) => file,
        None => {
            let path = directory.join("PROBE");
            let file = File::create(&path)?;
            fs::remove_file(path)?;
            slot.insert(file)
        }
    };
    file.write_all_at(&[1; 4096], 0)?;
    metrics::counter!("atoll_storage_flushes_total", "file" => "probe").increment(1);
    file.sync_data()
}

fn accepts_writes(store: &Weak<Store>) -> bool {
    store.upgrade().is_some_and(|store| store.write_error().is_none()) && has_space(store)
}

fn has_space(store: &Weak<Store>) -> bool {
    store.upgrade().is_some_and(|store| store.check_free_space(SPACE_MARGIN).is_ok())
}

async fn log_hangs(probe: Weak<DiskProbe>) {
    let mut was_hung = false;
    while let Some(state) = probe.upgrade().map(|probe| probe.check()) {
        match &state {
            Err(error) if !was_hung => tracing::warn!(hint = error.hint_text(), "{}", error.message()),
            Ok(()) if was_hung => tracing::info!("the disk of this server responds again"),
            _ => {}
        }
        was_hung = state.is_err();
        ticks::pause(2 * ticks::TICK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn wait_for_a_processor_does_not_count_as_a_slow_flush() {
        const DELAY: Duration = Duration::from_millis(20);
        for is_starved in [false, true] {
            let probe = DiskProbe::default();
            let starved_since = Cell::new(None);
            let waited = || Some(starved_since.get().map_or(Duration::ZERO, |since: Instant| since.elapsed() + DELAY));
            probe.measure(waited, || {
                starved_since.set(is_starved.then(Instant::now));
                std::thread::sleep(DELAY);
                true
            });
            let (_, flush) = probe.0.lock().flushes[0];
            assert_eq!((flush < DELAY, flush.is_zero()), (is_starved, false));
        }
        assert_eq!(RunQueue::of_this_thread().waited().is_some(), Path::new("/proc/self/schedstat").exists());
    }
}
