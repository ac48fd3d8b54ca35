//! Lets any layer report what a statement waits for, which `pg_stat_activity` then shows.
//!
//! A session's [`Waits`] are current while its statement is polled, so the code that waits needs no argument for them.
//! Outside a statement, a report has no effect. Waits for locks are not reported here, but found in the wait-for graph.
//!
//! Invariant: a wait is shown until its guard is dropped, so it also ends when its statement is cancelled.

use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

thread_local! {
    static CURRENT: RefCell<Option<Arc<Waits>>> = const { RefCell::new(None) };
}

/// What a statement can wait for. Nodes exchange it, so add new events at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WaitEvent {
    /// A new transaction waits for its turn on an overloaded node.
    Admission,
    /// The role runs as many bulk statements as it may.
    BulkSlot,
    /// Other work must release memory.
    Memory,
    /// Compaction must catch up with the writes.
    Compaction,
    /// A member of a replica group must catch up with the writes.
    Follower,
    /// Bulk work has used its part of the disk's bandwidth.
    DiskBudget,
    /// A spill file is being written or read.
    Spill,
    /// Bulk work waits for a processor.
    Cpu,
}

impl WaitEvent {
    /// All events. If the tasks of a statement wait for several, the first is shown.
    const ALL: [WaitEvent; 8] = [
        WaitEvent::Admission,
        WaitEvent::BulkSlot,
        WaitEvent::Memory,
        WaitEvent::Compaction,
        WaitEvent::Follower,
        WaitEvent::DiskBudget,
        WaitEvent::Spill,
        WaitEvent::Cpu,
    ];

    /// Returns the values of `wait_event_type` and `wait_event`.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            WaitEvent::Admission => ("Resource", "Admission"),
            WaitEvent::BulkSlot => ("Resource", "BulkSlot"),
            WaitEvent::Memory => ("Resource", "Memory"),
            WaitEvent::Compaction => ("IO", "Compaction"),
            WaitEvent::Follower => ("IPC", "Follower"),
            WaitEvent::DiskBudget => ("IO", "DiskBudget"),
            WaitEvent::Spill => ("IO", "SpillFile"),
            WaitEvent::Cpu => ("Resource", "Cpu"),
        }
    }
}

/// The number of a session's tasks that wait for each event.
#[derive(Debug, Default)]
pub struct Waits([AtomicU32; WaitEvent::ALL.len()]);

impl Waits {
    /// Returns the event that the session is shown to wait for.
    pub fn shown(&self) -> Option<WaitEvent> {
        WaitEvent::ALL.into_iter().find(|event| self.0[*event as usize].load(Ordering::Relaxed) > 0)
    }

    /// Makes these the waits of the code that `function` runs.
    pub fn enter<T>(self: &Arc<Self>, function: impl FnOnce() -> T) -> T {
        let _entered = Entered(CURRENT.replace(Some(self.clone())));
        function()
    }
}

/// Restores the outer waits, also after a panic.
struct Entered(Option<Arc<Waits>>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Shows a wait until it is dropped.
#[derive(Debug)]
#[must_use = "the wait ends when this is dropped"]
pub struct Wait {
    waits: Option<Arc<Waits>>,
    event: WaitEvent,
}

impl Drop for Wait {
    fn drop(&mut self) {
        if let Some(waits) = &self.waits {
            waits.0[self.event as usize].fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Reports that the current statement begins to wait.
pub fn begin(event: WaitEvent) -> Wait {
    let waits = CURRENT.with_borrow(Clone::clone);
    if let Some(waits) = &waits {
        waits.0[event as usize].fetch_add(1, Ordering::Relaxed);
    }
    Wait { waits, event }
}

/// Awaits `future`, and reports a wait unless it is ready at once.
pub async fn during<F: Future>(event: WaitEvent, future: F) -> F::Output {
    let mut future = pin!(future);
    let mut wait = None;
    poll_fn(|context| {
        let poll = future.as_mut().poll(context);
        if poll.is_pending() {
            wait.get_or_insert_with(|| begin(event));
        }
        poll
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn wait_is_shown_until_its_future_is_dropped() {
        let waits = Arc::new(Waits::default());
        let mut spilling = Box::pin(during(WaitEvent::Spill, std::future::pending::<()>()));
        assert_eq!(waits.enter(|| spilling.as_mut().now_or_never()), None);
        let memory = waits.enter(|| begin(WaitEvent::Memory));
        let _of_other_code = begin(WaitEvent::Admission);
        assert_eq!(waits.shown(), Some(WaitEvent::Memory));
        drop(memory);
        assert_eq!(waits.shown(), Some(WaitEvent::Spill));
        drop(spilling);
        assert_eq!(waits.shown(), None);
    }
}
