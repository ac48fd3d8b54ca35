//! The encoded part of a plan that runs on another node. The program keeps it for all its executions.

use super::history::History;
use atoll_ports::group::Blob;
use atoll_ports::shipping::{PlanId, ShippedTable};
use atoll_ports::site::LockWait;
use atoll_sql::algebra::{ColumnId, Expr};
use std::sync::atomic::AtomicBool;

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
    pub(super) is_sent: AtomicBool,
    /// A declined run counts as a large one.
    pub(super) history: History,
}
