//! The bounded queue of one destination, and the thread that writes it in batches.
//!
//! Invariants:
//! - Records are written in the order in which they were queued.
//! - A record is written or counted as lost. With [`AuditFailure::Refuse`], a failed write loses none.

use crate::config::AuditFailure;
use metrics::{counter, gauge};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The size of the queue at which new work is refused, if the configuration asks for that.
const FULL_BYTES: usize = 8 << 20;

/// The size at which records are lost. The margin takes the records of the statements that are still running.
const MAX_BYTES: usize = 2 * FULL_BYTES;

/// The capacity that a buffer keeps after a burst.
const KEPT_BYTES: usize = 1 << 20;

/// The pause after a write, in which the next batch accumulates.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Where records go.
pub(super) trait Destination: Send {
    /// Returns the label for metrics and messages.
    fn name(&self) -> &'static str;

    /// Returns how long failed writes are repeated before their records count as lost.
    fn retry_timeout(&self) -> Duration;

    /// Writes at least the first line. After an error, the next call has the same text unless it was
    /// [given up](Destination::give_up).
    fn write(&mut self, lines: &str) -> Result<Written, String>;

    /// Forgets the lines of a failed write.
    fn give_up(&mut self);
}

/// The result of a write.
pub(super) struct Written {
    /// The length of the whole lines that need no further attempt.
    pub(super) bytes: usize,
    /// How many of them the destination has rejected for good.
    pub(super) rejected: usize,
}

#[derive(Debug, Default)]
struct State {
    lines: String,
    /// True while the thread has records that it has taken from `lines`.
    is_writing: bool,
}

#[derive(Debug)]
pub(super) struct Queue {
    name: &'static str,
    state: Mutex<State>,
    has_lines: Condvar,
    has_progressed: Condvar,
    is_failing: AtomicBool,
    is_full: AtomicBool,
}

impl Queue {
    /// Starts the thread, which runs until the process ends.
    pub(super) fn start(destination: Box<dyn Destination>, on_failure: AuditFailure) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue {
            name: destination.name(),
            state: Mutex::default(),
            has_lines: Condvar::new(),
            has_progressed: Condvar::new(),
            is_failing: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
        });
        // An alert on the first loss needs an earlier sample.
        queue.count("lost", 0);
        queue.set_failing(false);
        let writer = Writer { queue: queue.clone(), destination, on_failure, failing_since: None };
        thread::Builder::new().name("atoll-audit".into()).spawn(move || writer.run())?;
        Ok(queue)
    }

    pub(super) fn append(&self, line: &str) {
        let mut state = self.state.lock();
        let size = state.lines.len() + line.len();
        if size >= FULL_BYTES {
            self.is_full.store(true, Ordering::Relaxed);
        }
        if size > MAX_BYTES {
            drop(state);
            return self.count("lost", 1);
        }
        state.lines.push_str(line);
        drop(state);
        self.has_lines.notify_one();
    }

    /// Returns true if the destination fails, or cannot keep up.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed) || self.is_full.load(Ordering::Relaxed)
    }

    /// Waits until the queued records have been written, or a write has failed.
    pub(super) fn wait_for_attempt(&self, deadline: Instant) {
        let is_pending = |state: &mut State| state.has_records() && !self.is_failing.load(Ordering::Relaxed);
        self.has_progressed.wait_while_until(&mut self.state.lock(), is_pending, deadline);
    }

    /// Waits until no record is left, and reports those that remain.
    pub(super) fn drain(&self, deadline: Instant) {
        let result =
            self.has_progressed.wait_while_until(&mut self.state.lock(), |state| state.has_records(), deadline);
        if result.timed_out() {
            tracing::error!(destination = self.name, "audit records were lost because the server is stopping");
        }
    }

    pub(super) fn count(&self, outcome: &'static str, records: usize) {
        counter!("atoll_audit_records_total", "destination" => self.name, "outcome" => outcome)
            .increment(records as u64);
    }

    fn set_failing(&self, is_failing: bool) {
        // The lock keeps a waiter from missing the change.
        let _state = self.state.lock();
        self.is_failing.store(is_failing, Ordering::Relaxed);
        gauge!("atoll_audit_failing", "destination" => self.name).set(f64::from(u8::from(is_failing)));
        self.has_progressed.notify_all();
    }

    /// Waits for records, and exchanges them for an empty buffer.
    fn take(&self, batch: &mut String) {
        let mut state = self.state.lock();
        self.has_lines.wait_while(&mut state, |state| state.lines.is_empty());
        std::mem::swap(&mut state.lines, batch);
        state.is_writing = true;
        self.is_full.store(false, Ordering::Relaxed);
    }
}

impl State {
    fn has_records(&self) -> bool {
        self.is_writing || !self.lines.is_empty()
    }
}

struct Writer {
    queue: Arc<Queue>,
    destination: Box<dyn Destination>,
    on_failure: AuditFailure,
    failing_since: Option<Instant>,
}

impl Writer {
    fn run(mut self) {
        let mut batch = String::new();
        loop {
            self.queue.take(&mut batch);
            self.write(&batch);
            self.queue.state.lock().is_writing = false;
            self.queue.has_progressed.notify_all();
            if batch.len() < KEPT_BYTES {
                thread::sleep(BATCH_INTERVAL);
            }
            batch.clear();
            batch.shrink_to(KEPT_BYTES);
        }
    }

    fn write(&mut self, mut lines: &str) {
        let name = self.queue.name;
        while !lines.is_empty() {
            match self.destination.write(lines) {
                Ok(Written { bytes, rejected }) => {
                    let (written, rest) = lines.split_at(bytes);
                    self.queue.count("written", count_lines(written).saturating_sub(rejected));
                    self.queue.count("lost", rejected);
                    lines = rest;
                    if self.failing_since.take().is_some() {
                        tracing::info!(destination = name, "the audit log can be written again");
                        self.queue.set_failing(false);
                    }
                }
                Err(reason) => {
                    if self.failing_since.is_none() {
                        tracing::error!(destination = name, reason, "could not write the audit log");
                        self.queue.set_failing(true);
                    }
                    let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
                    if self.on_failure == AuditFailure::Count && failing_for >= self.destination.retry_timeout() {
                        self.destination.give_up();
                        return self.queue.count("lost", count_lines(lines));
                    }
                    thread::sleep(RETRY_DELAY);
                }
            }
        }
    }
}

fn count_lines(lines: &str) -> usize {
    memchr::memchr_iter(b'\n', lines.as_bytes()).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails while it has no buffer.
    struct Switchable(Arc<Mutex<Option<String>>>);

    impl Destination for Switchable {
        fn name(&self) -> &'static str {
            "test"
        }

        fn retry_timeout(&self) -> Duration {
            Duration::ZERO
        }

        fn write(&mut self, lines: &str) -> Result<Written, String> {
            self.0.lock().as_mut().ok_or("down")?.push_str(lines);
            Ok(Written { bytes: lines.len(), rejected: 0 })
        }

        fn give_up(&mut self) {}
    }

    fn deadline() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[test]
    fn a_failed_write_is_repeated_only_if_work_is_refused() -> io::Result<()> {
        for (on_failure, expected) in [(AuditFailure::Refuse, "a\nb\n"), (AuditFailure::Count, "b\n")] {
            let output = Arc::new(Mutex::new(None));
            let queue = Queue::start(Box::new(Switchable(output.clone())), on_failure)?;
            queue.append("a\n");
            queue.wait_for_attempt(deadline());
            assert!(queue.is_blocked());
            *output.lock() = Some(String::new());
            queue.append("b\n");
            queue.drain(deadline());
            assert_eq!(output.lock().as_deref(), Some(expected));
            assert!(!queue.is_blocked());
        }
        Ok(())
    }

    #[test]
    fn the_queue_of_a_stalled_destination_is_bounded() -> io::Result<()> {
        let output = Arc::new(Mutex::new(Some(String::new())));
        let queue = Queue::start(Box::new(Switchable(output.clone())), AuditFailure::Refuse)?;
        let stall = output.lock();
        let line = "x".repeat(1 << 20) + "\n";
        (0..40).for_each(|_| queue.append(&line));
        assert!(queue.state.lock().lines.len() <= MAX_BYTES);
        drop(stall);
        queue.drain(deadline());
        assert!(output.lock().as_ref().is_some_and(|written| (FULL_BYTES..=2 * MAX_BYTES).contains(&written.len())));
        Ok(())
    }
}
