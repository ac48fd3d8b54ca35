//! Implements [`DeferredConstraints`]: the checks and triggers that wait for the commit.

use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::{RelationId, RelationName, Result};
use atoll_ports::cluster::{DeferredConstraints, DeferredTrigger, DueTriggers};

#[dyn_async]
impl DeferredConstraints for Txn {
    async fn set_constraints(&self, names: Option<&[RelationName]>, deferred: bool) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().set_deferred(names, deferred)).await
    }

    fn tolerate_transient_conflicts(&self) {
        self.deferred_state.lock().tolerate_transient_conflicts();
    }

    fn defer_trigger(&self, trigger: DeferredTrigger) -> Result<bool> {
        let is_deferred = self.deferred_state.lock().defers_trigger(&trigger);
        if is_deferred { self.trigger_events.lock().push(trigger, &self.node.spill).map(|()| true) } else { Ok(false) }
    }

    fn has_deferred_triggers(&self) -> bool {
        self.trigger_events.is_used_and(|events| events.has_pending())
    }

    fn deferred_trigger_tables(&self) -> Vec<RelationId> {
        self.trigger_events.lock().pending_tables()
    }

    fn take_deferred_triggers(&self, all: bool) -> Option<DueTriggers> {
        let deferred = self.deferred_state.lock();
        self.trigger_events.lock().take(|trigger| all || !deferred.defers_trigger(trigger))
    }

    fn read_deferred_triggers(&self, due: &mut DueTriggers) -> Result<Vec<DeferredTrigger>> {
        self.trigger_events.lock().read(due)
    }
}
