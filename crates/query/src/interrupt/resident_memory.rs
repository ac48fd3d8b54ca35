//! Stops a statement that makes the process grow beyond its memory.
//!
//! Buffers of rows reserve their memory. Variables, arguments, operands and plans do not, because values share their
//! bytes, and measuring them would slow down every expression. They count through the size of the process.
//!
//! Invariant: only growth fails a statement. The allocator keeps freed memory for a while, so size alone says little.

use atoll_model::Result;
use atoll_model::memory::BUDGET;
use atoll_ports::scheduler;
use atoll_ports::waits::{self, WaitEvent};
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The sixteenths of the node's memory above which growth fails a statement, and above which a routine cannot catch
/// that error and continue.
const LIMIT_SIXTEENTHS: usize = 13;
const CRITICAL_SIXTEENTHS: usize = 14;
/// The growth after one statement has failed at which the next one fails.
const TOLERATED_GROWTH_BYTES: usize = 4 << 20;
/// The time that a statement waits for the process to shrink before it fails. Buffers in transit drain meanwhile, and
/// the allocator returns unused memory after one second.
const MAX_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The smallest size of the process since a statement last failed.
static BASELINE: AtomicUsize = AtomicUsize::new(0);

/// Returns the resident memory of the process without mapped files, or `None` if the system does not report it.
pub fn resident_bytes() -> Option<usize> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes: usize = status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// Returns the number of times that this thread has touched new memory.
fn page_faults() -> Option<u64> {
    let stat = fs::read_to_string("/proc/thread-self/stat").ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(7)?.parse().ok().filter(|faults| *faults > 0)
}

/// Blocks until the process has at most `bytes`. Returns false if it stays larger.
fn wait_until_within(bytes: usize) -> bool {
    let _wait = waits::begin(WaitEvent::Memory);
    let started_at = Instant::now();
    while resident_bytes().is_some_and(|resident| resident > bytes) {
        if started_at.elapsed() > MAX_WAIT {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Detects whether the work on one thread makes the process too large.
#[derive(Default)]
pub(super) struct GrowthMonitor {
    page_faults: Option<u64>,
    is_critical: bool,
}

impl GrowthMonitor {
    /// Fails if the process has grown beyond its limit, and this thread has had a part in that since the last call.
    /// A worker of the runtime first waits for the process to shrink.
    pub(super) fn measure(&mut self, is_worker: bool) -> Result<()> {
        self.is_critical = false;
        let resident = resident_bytes().unwrap_or(0);
        let sixteenth = BUDGET.total() / 16;
        let baseline = BASELINE.fetch_min(resident, Ordering::Relaxed);
        if resident <= BUDGET.limit() {
            return Ok(());
        }
        let faults_before = std::mem::replace(&mut self.page_faults, page_faults());
        let has_allocated = self.page_faults.is_none() || self.page_faults != faults_before;
        let limit = (sixteenth * LIMIT_SIXTEENTHS).max(baseline + TOLERATED_GROWTH_BYTES);
        if !has_allocated || resident <= limit || (is_worker && scheduler::run_blocking(|| wait_until_within(limit))) {
            return Ok(());
        }
        BASELINE.store(resident, Ordering::Relaxed);
        self.is_critical = resident > sixteenth * CRITICAL_SIXTEENTHS;
        Err(BUDGET.shortage())
    }

    /// Repeats the error of the last measurement if it was critical.
    pub(super) fn check(&self) -> Result<()> {
        if self.is_critical { Err(BUDGET.shortage()) } else { Ok(()) }
    }
}
