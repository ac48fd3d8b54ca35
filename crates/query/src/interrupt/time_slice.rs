//! Keeps a long computation from taking a worker of the runtime, or the node's memory, from other statements.
//!
//! An expression cannot suspend its task, and one batch of rows can take minutes. A statement may thus never reach the
//! [scheduler]'s pool. A worker that does not return to the runtime hands its other tasks to a new thread instead.
//!
//! Invariant: within a time slice, a check only reads the clock.

use super::resident_memory::GrowthMonitor;
use atoll_model::Result;
use atoll_ports::scheduler;
use atoll_ports::task::{self, Task};
use std::cell::RefCell;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

const TIME_SLICE: Duration = Duration::from_millis(10);
/// The time that another thread has to take over. If none does, the next slice makes another attempt.
const HANDOVER_DELAY: Duration = Duration::from_micros(200);

thread_local! {
    static SLICE: RefCell<TimeSlice> = RefCell::default();
}

#[derive(Default)]
struct TimeSlice {
    ends_at: Option<Instant>,
    /// An empty task from the start of the slice. It finishes as soon as this thread's other tasks can run.
    probe: Option<Task<()>>,
    memory: GrowthMonitor,
}

fn has_workers() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Lets other tasks run and measures the memory, if this thread's time slice has ended.
///
/// # Errors
/// 53200 if the statement must stop because the node is running out of memory.
pub(super) fn check_time_slice(now: Instant) -> Result<()> {
    scheduler::checkpoint(now);
    SLICE.with_borrow_mut(|slice| {
        if slice.ends_at.is_some_and(|end| now < end) {
            return slice.memory.check();
        }
        slice.ends_at = Some(now + TIME_SLICE);
        if has_workers() && !scheduler::is_pool_thread() {
            if slice.probe.as_ref().is_some_and(|probe| !probe.is_finished()) {
                block_in_place(|| std::thread::sleep(HANDOVER_DELAY));
            }
            slice.probe = Some(task::spawn_unboxed(async {}));
        }
        slice.memory.measure(has_workers())
    })
}
