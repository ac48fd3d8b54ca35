//! Observes whether short work is running, and whether the disk or a quota of processor time holds it up.
//!
//! Invariant: without short work, bulk work never rests.

use crate::pressure::{FlushLatency, Pressure};
use crate::system;
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A statement that takes longer is no sign of short work. This allows for its waits.
const MAX_SHORT_STATEMENT: Duration = Duration::from_millis(20);
/// The time for which more short work is expected.
const SHORT_WORK_HORIZON: Duration = Duration::from_millis(100);
/// The time after which bulk work asks for a new sign of short work. Each costs the short work a cache miss.
const SIGN_INTERVAL: Duration = Duration::from_millis(10);

/// The interval at which a pressure changes. It is also the usual period of a quota.
const PERIOD: Duration = Duration::from_millis(100);
/// The part of a quota that the process may use. At the quota, the system stops all its threads until the period ends.
const MAX_QUOTA_USE: f64 = 0.9;
/// The longest rests, as multiples of the work.
const MAX_QUOTA_REST_FACTOR: u32 = 3;
const MAX_DISK_REST_FACTOR: u32 = 1;

static HAS_SHORT_WORK: AtomicBool = AtomicBool::new(false);
static LOAD: OnceLock<Load> = OnceLock::new();

thread_local! {
    /// The thread's count at its last call of [`has_read_disk`].
    static BLOCKS_READ: Cell<u64> = const { Cell::new(0) };
}

struct Load {
    started_at: Instant,
    /// When bulk work has last found a sign of short work, in microseconds since `started_at`.
    short_work_seen_at: AtomicU64,
    disk: Mutex<Disk>,
    quota: Option<Mutex<Quota>>,
}

struct Disk {
    period_start: Instant,
    latency: FlushLatency,
    pressure: Pressure,
}

struct Quota {
    cores: f64,
    period_start: Instant,
    /// The time of the process at `period_start`.
    used: Duration,
    pressure: Pressure,
}

impl Disk {
    fn advance(&mut self, now: Instant) {
        if now.saturating_duration_since(self.period_start) >= PERIOD {
            self.period_start = now;
            self.pressure.record_period(self.latency.end_period());
        }
    }
}

impl Quota {
    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.period_start);
        if elapsed >= PERIOD {
            let before = std::mem::replace(&mut self.used, system::process_time());
            let cores = self.used.saturating_sub(before).div_duration_f64(elapsed);
            self.period_start = now;
            self.pressure.record_period(cores > self.cores * MAX_QUOTA_USE);
        }
    }
}

/// Starts to observe. `quota` is in cores.
pub(crate) fn start(quota: Option<f64>) {
    let now = Instant::now();
    let disk = Disk { period_start: now, latency: FlushLatency::new(), pressure: Pressure::new(MAX_DISK_REST_FACTOR) };
    let quota = quota.map(|cores| {
        let pressure = Pressure::new(MAX_QUOTA_REST_FACTOR);
        Mutex::new(Quota { cores, period_start: now, used: system::process_time(), pressure })
    });
    LOAD.get_or_init(|| Load { started_at: now, short_work_seen_at: AtomicU64::new(0), disk: Mutex::new(disk), quota });
}

pub(crate) fn is_started() -> bool {
    LOAD.get().is_some()
}

/// Records that a statement or a request of another node has ended.
#[inline]
pub fn record_statement(elapsed: Duration) {
    if elapsed <= MAX_SHORT_STATEMENT {
        record_short_work();
    }
}

/// Records that small commits have waited for a flush since `started_at`. A large flush is slow by itself.
pub fn record_flush(started_at: Instant) {
    record_short_work();
    // A commit does not wait for a bulk thread, which may have been preempted.
    if let Some(mut disk) = LOAD.get().and_then(|load| load.disk.try_lock()) {
        let now = Instant::now();
        disk.latency.record(now - started_at);
        disk.advance(now);
    }
}

#[inline]
fn record_short_work() {
    if !HAS_SHORT_WORK.load(Relaxed) {
        HAS_SHORT_WORK.store(true, Relaxed);
    }
}

/// Returns true if short work has run lately.
pub fn has_short_work(now: Instant) -> bool {
    let Some(load) = LOAD.get() else { return false };
    let micros = now.saturating_duration_since(load.started_at).as_micros() as u64;
    let age = Duration::from_micros(micros.saturating_sub(load.short_work_seen_at.load(Relaxed)));
    if age >= SIGN_INTERVAL && HAS_SHORT_WORK.load(Relaxed) {
        HAS_SHORT_WORK.store(false, Relaxed);
        load.short_work_seen_at.store(micros, Relaxed);
        return true;
    }
    age < SHORT_WORK_HORIZON
}

/// Returns true if the calling thread has read from a disk since its last call, which costs a system call. Reads from
/// the operating system's cache do not count, and none do until the scheduler has [started](crate::start).
pub fn has_read_disk() -> bool {
    if !is_started() {
        return false;
    }
    let blocks = system::blocks_read();
    BLOCKS_READ.replace(blocks) != blocks
}

/// Returns the rest that leaves a part of the quota to short work.
pub(crate) fn quota_rest(now: Instant, worked: Duration) -> Duration {
    let quota = LOAD.get().and_then(|load| load.quota.as_ref());
    let Some(quota) = quota.filter(|_| has_short_work(now)) else { return Duration::ZERO };
    let mut quota = quota.lock();
    quota.advance(now);
    quota.pressure.rest_after(worked)
}

/// Returns the rest that leaves the disk to commits.
pub(crate) fn disk_rest(now: Instant, worked: Duration) -> Duration {
    let Some(load) = LOAD.get().filter(|_| has_short_work(now)) else { return Duration::ZERO };
    let mut disk = load.disk.lock();
    disk.advance(now);
    disk.pressure.rest_after(worked)
}
