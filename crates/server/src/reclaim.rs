//! Counts the store's memory against the node's budget, and frees what other work needs.
//!
//! Invariant: the column cache reserves nothing. It keeps only memory that is otherwise unused.

use crate::allocator;
use crate::memory::MemorySizes;
use atoll_model::memory::{BUDGET, Reservation};
use atoll_ports::supervisor;
use atoll_ports::ticks;
use atoll_query::interrupt::resident_bytes;
use atoll_storage::Store;
use metrics::{Unit, describe_gauge, gauge};
use std::sync::Weak;
use std::time::Duration;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

const INTERVAL: Duration = Duration::from_millis(100);
/// The interval while the reserved memory is steady and far below the budget.
const IDLE_INTERVAL: Duration = Duration::from_millis(300);
/// Reserved memory is steady if it changes by less than this between two checks.
const STEADY_BYTES: usize = 1 << 20;

/// Enforces a budget until the store is dropped. The store is opened without one, because recovery must not fail.
pub fn start(store: Weak<Store>, sizes: MemorySizes) {
    BUDGET.set_total(sizes.budget().as_usize());
    supervisor::spawn("memory", move |_| run(store.clone()));
}

async fn run(store: Weak<Store>) {
    describe_gauge!("atoll_memory_reserved_bytes", Unit::Bytes, "Memory that counts against the node's budget");
    let mut memory = Reservation::default();
    let mut reserved = 0;
    while let Some(store) = store.upgrade() {
        let trimmed = store.clone();
        let mut trimming = spawn_blocking(move || trimmed.trim_memory(free_unused()));
        match timeout(INTERVAL, &mut trimming).await {
            Ok(outcome) => count(&mut memory, outcome),
            // The trim waits for a large commit, and that is when the store grows fastest.
            Err(_) => {
                while !trimming.is_finished() {
                    let measured = store.clone();
                    count(&mut memory, spawn_blocking(move || measured.measure_memory(free_unused())).await);
                    ticks::pause(INTERVAL).await;
                }
            }
        }
        drop(store);
        let previous = std::mem::replace(&mut reserved, BUDGET.reserved());
        let is_idle = reserved.abs_diff(previous) < STEADY_BYTES && reserved < BUDGET.total() / 4;
        ticks::pause(if is_idle { IDLE_INTERVAL } else { INTERVAL }).await;
    }
}

/// Reserves the memory that the store has reported. A store that has failed reports that itself.
fn count(memory: &mut Reservation, outcome: Result<atoll_model::Result<u64>, JoinError>) {
    if let Ok(Ok(bytes)) = outcome {
        memory.resize(usize::try_from(bytes).unwrap_or(0));
    }
    gauge!("atoll_memory_reserved_bytes").set(BUDGET.reserved() as f64);
}

/// Makes the allocator free unused memory if the process is large. Returns the bytes by which it may still grow.
fn free_unused() -> i64 {
    let is_scarce = allocator::adapt(resident_bytes().unwrap_or(0), BUDGET.total());
    is_scarce.then(resident_bytes).flatten().map_or(i64::MAX, |resident| BUDGET.limit() as i64 - resident as i64)
}
