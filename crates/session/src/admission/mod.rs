//! Makes new transactions wait while the thread that runs them is overloaded.
//!
//! A thread is overloaded if a task that is ready to run must wait long for it. A small sample of the transactions
//! measures that delay. If it is long, all new transactions pass through a [`Queue`], and those that have begun get
//! the thread first. They thus hold their locks and memory no longer than under a load that the thread can carry.
//!
//! Invariant: a transaction holds nothing once it has started. One that is idle, or waits for a lock, a disk or another
//! node, therefore keeps no other from starting.

mod queue;

use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::waits::{self, WaitEvent};
use futures::FutureExt as _;
use metrics::{counter, describe_counter};
use parking_lot::Mutex;
use queue::{Queue, Ticket};
use std::cell::Cell;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The delay of a ready task from which its thread counts as overloaded.
const TARGET_DELAY: Duration = Duration::from_millis(10);
/// One in this many new transactions measures the delay.
const SAMPLE_INTERVAL: usize = 128;

thread_local! {
    static GATE: Arc<Gate> = Arc::new(Gate::new());
    /// The number of new transactions that may still start before the next sample.
    static UNSAMPLED: Cell<usize> = const { Cell::new(0) };
}

/// The queue of one thread. A waiter's task may move to another thread, and still leaves this queue.
struct Gate {
    /// Each waiter receives the time of its release.
    queue: Mutex<Queue<oneshot::Sender<Instant>>>,
    /// A copy of [`Queue::is_mandatory`], which every new transaction reads.
    is_mandatory: AtomicBool,
}

impl Gate {
    fn new() -> Gate {
        let target_delay = probes::threshold("admission: target delay", Duration::ZERO, TARGET_DELAY);
        Gate { queue: Mutex::new(Queue::new(target_delay)), is_mandatory: AtomicBool::new(false) }
    }

    /// Wakes the waiters whose turn has come.
    fn advance(&self) {
        let now = Instant::now();
        let mut queue = self.queue.lock();
        let released: Vec<_> = std::iter::from_fn(|| queue.release_next()).collect();
        self.is_mandatory.store(queue.is_mandatory(), Ordering::Relaxed);
        drop(queue);
        for waiter in released {
            // A waiter that has been cancelled leaves by itself.
            let _ = waiter.send(now);
        }
    }
}

/// A waiter's place in a queue. Dropping it lets the next waiter proceed.
struct Place {
    gate: Arc<Gate>,
    ticket: Ticket,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.gate.queue.lock().leave(self.ticket);
        self.gate.advance();
    }
}

/// Counts a new transaction. Returns true if it must [wait for its turn](wait_for_turn).
#[inline]
pub(crate) fn must_wait() -> bool {
    let Some(unsampled) = UNSAMPLED.get().checked_sub(1) else {
        UNSAMPLED.set(probes::threshold("admission: sample interval", 1, SAMPLE_INTERVAL) - 1);
        return true;
    };
    UNSAMPLED.set(unsampled);
    GATE.with(|gate| gate.is_mandatory.load(Ordering::Relaxed))
}

/// Waits until a new transaction may start. The wait has no limit of its own, so a slow node fails no client.
///
/// # Errors
/// `TooManyConnections` if the queue is full.
pub(crate) async fn wait_for_turn() -> Result<()> {
    let gate = GATE.with(Arc::clone);
    let (sender, mut receiver) = oneshot::channel();
    let ticket = gate.queue.lock().join(sender);
    let ticket = ticket.ok_or_else(reject)?;
    let place = Place { gate, ticket };
    let mut is_first_poll = true;
    let mut _wait = None;
    let released_at = poll_fn(|context| {
        // Listen before the release. Even a waiter that is released at once then goes behind the tasks that are ready.
        let poll = receiver.poll_unpin(context);
        if poll.is_pending() && std::mem::take(&mut is_first_poll) {
            place.gate.advance();
            if place.gate.queue.lock().is_waiting(ticket) {
                record("queued");
                _wait = waits::begin(WaitEvent::Admission);
            }
        }
        poll
    })
    .await
    .expect("a queue drops a waiter only when it leaves");
    place.gate.queue.lock().record_delay(released_at.elapsed());
    Ok(())
}

fn reject() -> Error {
    record("rejected");
    Error::new(ErrorKind::TooManyConnections, "could not start the transaction because the server is overloaded")
        .detail("Too many transactions are waiting to start.")
        .hint("The transaction has had no effect. Retry it after a pause.")
}

fn record(event: &'static str) {
    const NAME: &str = "atoll_admission_transactions_total";
    static DESCRIPTION: LazyLock<()> =
        LazyLock::new(|| describe_counter!(NAME, "New transactions that an overloaded node has queued or rejected"));
    LazyLock::force(&DESCRIPTION);
    counter!(NAME, "event" => event).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::task;

    #[tokio::test]
    async fn waiters_start_in_order_and_a_cancelled_one_holds_nothing() -> Result<()> {
        let mut cancelled: Vec<_> = (0..20).map(|_| Box::pin(wait_for_turn())).collect();
        for waiter in &mut cancelled {
            assert!(futures::poll!(waiter.as_mut()).is_pending());
        }
        let started = Arc::new(Mutex::new(Vec::new()));
        let start = |number: usize| {
            let started = started.clone();
            task::spawn(async move { wait_for_turn().await.map(|()| started.lock().push(number)) })
        };
        let tasks: Vec<_> = (0..20).map(start).collect();
        tokio::task::yield_now().await;
        assert!(started.lock().is_empty());
        assert!(must_wait() && must_wait());
        drop(cancelled);
        for task in tasks {
            task.result().await?;
        }
        assert_eq!(*started.lock(), (0..20).collect::<Vec<_>>());
        assert!(!must_wait());
        Ok(())
    }
}
