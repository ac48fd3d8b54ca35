//! The clock and timer task that drive the protocol state machines.
//!
//! The clock keeps running while the host is suspended (`CLOCK_BOOTTIME`). Leases require this, because a node that is
//! suspended past the end of its lease must detect that when it resumes. Timers do not run during suspension, but they
//! only wake the state machines, which then read the clock.
//!
//! Invariant: the task holds a weak reference to its driver and exits when the driver is dropped.

use atoll_ports::task::spawn_essential;
use atoll_protocol::Time;
use nix::time::{ClockId, clock_gettime};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
/// On macOS, this clock keeps running while the host is suspended.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// A clock that measures the time since its creation. It adds the time for which the host was suspended to the timers'
/// clock, so it also follows the virtual time of a simulation.
#[derive(Clone, Copy, Debug)]
struct Clock {
    timer_start: tokio::time::Instant,
    running_start: std::time::Instant,
    total_start: Duration,
}

impl Clock {
    fn new() -> Clock {
        let timer_start = tokio::time::Instant::now();
        let running_start = std::time::Instant::now();
        Clock { timer_start, running_start, total_start: Clock::read() }
    }

    fn read() -> Duration {
        clock_gettime(CLOCK).expect("this clock exists on every supported platform").into()
    }

    fn now(self) -> Time {
        // The order of the readings ensures that a delay between them never counts as a suspension.
        let suspended = Clock::read().saturating_sub(self.total_start + self.running_start.elapsed());
        Time::default() + (self.timer_start.elapsed() + suspended)
    }

    async fn until(self, time: Option<Time>) {
        match time {
            Some(time) => tokio::time::sleep(time.since(self.now())).await,
            None => std::future::pending().await,
        }
    }
}

/// A state machine together with the code that executes its effects.
pub(crate) trait Driver: Send + Sync + 'static {
    /// Returns the driver's timer.
    fn alarm(&self) -> &Alarm;

    /// Returns the time at which the state machine needs its next tick.
    fn wake_at(&self) -> Option<Time>;

    /// Sends a tick to the state machine.
    fn tick(&self);
}

/// A timer that ticks a driver at the requested times.
#[derive(Debug)]
pub(crate) struct Alarm {
    clock: Clock,
    changed: Arc<Notify>,
}

impl Alarm {
    /// Creates a timer that is not running yet.
    pub(crate) fn new() -> Alarm {
        Alarm { clock: Clock::new(), changed: Arc::default() }
    }

    /// Returns the current time for the state machine.
    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Notifies the timer that the driver's wake-up time may have changed.
    pub(crate) fn reset(&self) {
        self.changed.notify_one();
    }

    /// Spawns the task that ticks the driver until it is dropped.
    pub(crate) fn spawn<D: Driver>(driver: &Arc<D>) {
        let Alarm { clock, changed } = driver.alarm();
        spawn_essential(run(Arc::downgrade(driver), *clock, changed.clone()));
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // Wake the task so that it detects the drop and exits.
        self.changed.notify_one();
    }
}

async fn run<D: Driver>(driver: Weak<D>, clock: Clock, changed: Arc<Notify>) {
    loop {
        let Some(wake_time) = driver.upgrade().map(|driver| driver.wake_at()) else { return };
        tokio::select! {
            () = clock.until(wake_time) => {}
            () = changed.notified() => continue,
        }
        let Some(driver) = driver.upgrade() else { return };
        driver.tick();
    }
}
