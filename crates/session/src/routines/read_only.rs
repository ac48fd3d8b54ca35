//! Rejects the writes of a routine's statement after the transaction has become read-only.
//!
//! Invariant: the statements that wait for the routine can still write. As in PostgreSQL, only their start counts.

use atoll_model::Result;
use atoll_ports::cluster::Transaction;
use atoll_query::row::RunContext;
use std::sync::Arc;

/// Keeps a transaction read-only until it is dropped.
pub(super) struct ReadOnlyGuard(Arc<dyn Transaction>);

impl ReadOnlyGuard {
    /// Returns `None` if the transaction is read-only already.
    pub(super) async fn enter(cx: &RunContext) -> Result<Option<ReadOnlyGuard>> {
        if cx.txn.options().read_only {
            return Ok(None);
        }
        cx.txn.require_own_node()?;
        cx.nesting.settle(cx).await?;
        cx.txn.set_read_only(true);
        Ok(Some(ReadOnlyGuard(cx.txn.clone())))
    }
}

impl Drop for ReadOnlyGuard {
    fn drop(&mut self) {
        self.0.set_read_only(false);
    }
}
