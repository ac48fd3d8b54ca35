//! The points at which a search for bugs observes and steers the server: rare branches, thresholds and delays.
//!
//! Invariant: without a [`Probe`], which only the simulator installs, these functions have no effect. With one, the
//! server must still be correct: a delay stands for a slow thread, and a threshold only decides how often a path runs.

use std::sync::OnceLock;
use std::time::Duration;

/// The search's side of the points. All names are string literals, which the simulator also finds in the source.
pub trait Probe: Send + Sync {
    /// Records that a rare branch was taken.
    fn reach(&self, branch: &'static str);

    /// Returns the time for which the caller must wait at a point, if at all.
    fn delay(&self, point: &'static str) -> Option<Duration>;

    /// Returns a value in `least..=usual`, which is the same for all calls with this name.
    fn threshold(&self, name: &'static str, least: u64, usual: u64) -> u64;
}

static PROBE: OnceLock<Box<dyn Probe>> = OnceLock::new();

/// Installs the process's probe.
///
/// # Panics
/// If the process already has one.
pub fn install(probe: Box<dyn Probe>) {
    assert!(PROBE.set(probe).is_ok(), "a process has at most one probe");
}

/// Marks a branch that runs only after a fault or a race. The simulator reports the marks that it never reaches.
#[inline]
pub fn rare(branch: &'static str) {
    if let Some(probe) = PROBE.get() {
        probe.reach(branch);
    }
}

/// Returns the time for which the caller must wait at a point. Most callers use `atoll_ports::task::delay_point`.
#[inline]
pub fn delay(point: &'static str) -> Option<Duration> {
    PROBE.get()?.delay(point)
}

/// Returns `usual`, or under a probe any value down to `least`, so that the path beyond the threshold runs often.
#[inline]
pub fn threshold<T: Threshold>(name: &'static str, least: T, usual: T) -> T {
    match PROBE.get() {
        None => usual,
        Some(probe) => T::from_count(probe.threshold(name, least.to_count().min(usual.to_count()), usual.to_count())),
    }
}

/// A size, a number or a period that a probe can lower.
pub trait Threshold: Copy {
    /// Converts the value to a number, which saturates.
    fn to_count(self) -> u64;

    /// The inverse of [`Threshold::to_count`].
    fn from_count(count: u64) -> Self;
}

impl Threshold for u64 {
    fn to_count(self) -> u64 {
        self
    }

    fn from_count(count: u64) -> Self {
        count
    }
}

impl Threshold for usize {
    fn to_count(self) -> u64 {
        u64::try_from(self).unwrap_or(u64::MAX)
    }

    fn from_count(count: u64) -> Self {
        usize::try_from(count).unwrap_or(usize::MAX)
    }
}

impl Threshold for Duration {
    fn to_count(self) -> u64 {
        u64::try_from(self.as_micros()).unwrap_or(u64::MAX)
    }

    fn from_count(count: u64) -> Self {
        Duration::from_micros(count)
    }
}
