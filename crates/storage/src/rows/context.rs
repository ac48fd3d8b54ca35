//! The transaction and the replica to which a write applies.

use std::sync::Arc;

use crate::kv::{LockWait, Space, Txn};

/// The transaction, replica and lock wait policy for a write.
#[derive(Clone, Copy)]
pub struct WriteContext<'a> {
    /// The transaction.
    pub txn: &'a Txn,
    /// The site's key space.
    pub space: &'a Arc<Space>,
    /// The fragment.
    pub fragment: u32,
    /// How long to wait for locks.
    pub wait: LockWait,
}
