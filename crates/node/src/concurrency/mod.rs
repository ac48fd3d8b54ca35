//! Concurrency control above the sites: the open transactions and snapshots, the locks and gates at which they wait,
//! and deadlock detection. Row locks belong to the sites.

pub(crate) mod active_transactions;
pub(crate) mod admission;
pub(crate) mod advisory;
pub(crate) mod deadlocks;
pub(crate) mod long_calls;
pub(crate) mod reader_gates;
pub(crate) mod snapshot_registry;
pub(crate) mod table_locks;
pub(crate) mod writer_gate;
