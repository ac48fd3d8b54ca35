//! Implements [`Savepoints`]: partial rollback.

use crate::transaction::{Savepoint, Txn};
use atoll_ports::cluster::Savepoints;

impl Savepoints for Txn {
    fn savepoint(&self) -> u64 {
        self.branch_set.savepoint();
        let savepoint = Savepoint {
            deferred: self.deferred_state.lock().savepoint(),
            triggers: self.trigger_events.lock().savepoint(),
            capture: self.capture_state.lock().clone(),
            outgoing: self.outgoing.lock().savepoint(),
            channel_commands: self.channel_commands.lock().savepoint(),
            catalog: self.catalog_state.lock().clone(),
        };
        let mut savepoints = self.savepoints.lock();
        savepoints.push(savepoint);
        savepoints.len() as u64 - 1
    }

    fn rollback_to(&self, savepoint: u64) {
        self.parent_cache.lock().clear();
        self.leaderless().discard_pending_catch_up();
        let savepoint_index = savepoint as usize;
        self.branch_set.rollback_to(savepoint_index);
        let mut savepoints = self.savepoints.lock();
        savepoints.truncate(savepoint_index + 1);
        let Some(savepoint) = savepoints.get(savepoint_index) else { return };
        self.deferred_state.lock().rollback_to(savepoint.deferred.clone());
        self.trigger_events.lock().rollback_to(&savepoint.triggers);
        self.capture_state.lock().clone_from(&savepoint.capture);
        self.outgoing.lock().rollback_to(savepoint.outgoing);
        self.channel_commands.lock().rollback_to(savepoint.channel_commands);
        self.catalog_state.lock().rollback_to(&savepoint.catalog, &self.node);
    }

    fn release(&self, savepoint: u64) {
        self.branch_set.release(savepoint as usize);
        self.savepoints.lock().truncate(savepoint as usize);
    }
}
