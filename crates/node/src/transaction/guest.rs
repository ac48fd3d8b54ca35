//! The limits of a guest transaction, which runs a [call](super::calls) for another node's session.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::calls::CallScope;
use atoll_ports::cluster::TableLock;
use parking_lot::Mutex;

/// What distinguishes a guest from other transactions.
pub(super) struct Guest {
    pub(super) scope: CallScope,
    pub(super) used_locks: Mutex<BTreeSet<RelationId>>,
    pub(super) is_declined: AtomicBool,
}

impl Guest {
    /// Returns an error that ends the statement. It is indeterminate, so that no routine catches it.
    pub(super) fn decline(&self) -> Error {
        self.is_declined.store(true, Ordering::Relaxed);
        Error::new(ErrorKind::NotInPrerequisiteState, "the statement must run on the node of its session")
            .indeterminate()
    }

    pub(super) fn use_lock(&self, relation: RelationId, lock: TableLock) -> Result<()> {
        if lock != TableLock::Write || !self.scope.locked.contains(&relation) {
            return Err(self.decline());
        }
        self.used_locks.lock().insert(relation);
        Ok(())
    }
}
