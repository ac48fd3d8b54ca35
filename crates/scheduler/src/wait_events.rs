//! The events for which statements wait, and the record of one session's waits.
//!
//! Invariant: a wait is shown until its guard is dropped, so it also ends when its statement is cancelled.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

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
    /// Bulk work rests, because commits wait for the disk.
    DiskBudget,
    /// A spill file is being written or read.
    Spill,
}

impl WaitEvent {
    /// All events. If the tasks of a statement wait for several, the first is shown.
    const ALL: [WaitEvent; 7] = [
        WaitEvent::Admission,
        WaitEvent::BulkSlot,
        WaitEvent::Memory,
        WaitEvent::Compaction,
        WaitEvent::Follower,
        WaitEvent::DiskBudget,
        WaitEvent::Spill,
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

    /// Begins a wait.
    pub fn begin(self: &Arc<Self>, event: WaitEvent) -> Wait {
        self.0[event as usize].fetch_add(1, Ordering::Relaxed);
        Wait { waits: self.clone(), event }
    }
}

/// Shows a wait until it is dropped.
#[derive(Debug)]
#[must_use = "the wait ends when this is dropped"]
pub struct Wait {
    waits: Arc<Waits>,
    event: WaitEvent,
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.waits.0[self.event as usize].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_shown_while_any_task_waits_for_it() {
        let waits = Arc::new(Waits::default());
        let events = [WaitEvent::Spill, WaitEvent::Memory, WaitEvent::Spill];
        let [first, memory, second] = events.map(|event| waits.begin(event));
        assert_eq!(waits.shown(), Some(WaitEvent::Memory));
        drop((memory, first));
        assert_eq!(waits.shown(), Some(WaitEvent::Spill));
        drop(second);
        assert_eq!(waits.shown(), None);
    }
}
