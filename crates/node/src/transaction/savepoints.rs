//! Lets a statement release the locks that it has just taken, so that it does not hold them while it waits for others.
//!
//! Invariant: the transaction does no other work in an included branch meanwhile, because that would be undone too.

use atoll_ports::site::Branch;
use std::sync::Arc;

/// A savepoint in each included branch. Dropping it keeps the work.
pub(super) struct Savepoints {
    is_enabled: bool,
    branches: Vec<(Arc<dyn Branch>, u64)>,
}

impl Savepoints {
    /// Unless it `is_enabled`, it sets no savepoint and undoes nothing.
    pub(super) fn new(is_enabled: bool) -> Self {
        Savepoints { is_enabled, branches: vec![] }
    }

    /// Sets a savepoint in a branch of the embedded engine, unless it has one.
    pub(super) fn include(&mut self, branch: &Arc<dyn Branch>) {
        if self.is_enabled && !self.branches.iter().any(|(own, _)| Arc::ptr_eq(own, branch)) {
            self.branches.push((branch.clone(), branch.savepoint()));
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(super) fn can_undo(&self) -> bool {
        !self.branches.is_empty()
    }

    /// Undoes the work in the included branches, and forgets them.
    pub(super) fn undo(&mut self) {
        for (branch, savepoint) in self.branches.drain(..).rev() {
            branch.rollback_to(savepoint);
            branch.release(savepoint);
        }
    }
}

impl Drop for Savepoints {
    fn drop(&mut self) {
        self.branches.iter().for_each(|(branch, savepoint)| branch.release(*savepoint));
    }
}
