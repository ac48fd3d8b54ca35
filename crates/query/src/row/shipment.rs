//! The encoded part of a plan that runs on another node. The program keeps it for all its executions.

use atoll_ports::group::Blob;
use atoll_ports::shipping::{PlanId, ShippedTable};
use atoll_ports::site::LockWait;
use atoll_sql::algebra::{ColumnId, Expr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// The number of runs that stay on the session's node after the host has declined one.
const PAUSED_RUNS: u32 = 16;

/// The shipped part of a plan, on the session's node.
pub(super) struct Shipment {
    pub(super) id: PlanId,
    /// The plan format, a `Header` and the relation.
    pub(super) encoded: Blob,
    pub(super) tables: Vec<ShippedTable>,
    /// The address of the shipped relation in its program.
    pub(super) relation: usize,
    pub(super) columns: Vec<ColumnId>,
    /// See `References::session_calls`.
    pub(super) session_calls: Vec<Expr>,
    pub(super) lock_wait: Option<LockWait>,
    /// True if a lateral join or a recursion reads tables.
    pub(super) repeats_lookups: bool,
    /// True if a table has a vector index, whose searches depend on settings.
    pub(super) has_graphs: bool,
    pub(super) is_sent: AtomicBool,
    pub(super) pause: Pause,
}

/// Backs off from a host that declines. Its reason, such as the size of the result or its release, is likely to last.
#[derive(Default)]
pub(super) struct Pause {
    remaining_runs: AtomicU32,
}

impl Pause {
    pub(super) fn start(&self) {
        self.remaining_runs.store(PAUSED_RUNS, Ordering::Relaxed);
    }

    /// Counts a run, and returns true if it must not be shipped.
    pub(super) fn skips_run(&self) -> bool {
        self.remaining_runs.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |runs| runs.checked_sub(1)).is_ok()
    }
}
