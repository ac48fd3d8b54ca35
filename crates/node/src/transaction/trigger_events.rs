//! The events of deferred constraint triggers, which the query layer fires before the commit.
//!
//! Invariant: a rollback to a savepoint restores exactly the events that were pending there.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::cluster::DeferredTrigger;
use std::collections::BTreeSet;

/// Maximum size of the events of one transaction.
const MAX_BYTES: usize = 1 << 30;

#[derive(Default)]
pub(super) struct TriggerEvents {
    events: Vec<DeferredTrigger>,
    /// The indexes of the events that have not been taken.
    pending: BTreeSet<usize>,
    /// The indexes of the other events, in the order in which they were taken.
    taken: Vec<usize>,
    bytes: usize,
}

/// The numbers of events and of taken events.
pub(super) type TriggerSavepoint = (usize, usize);

impl TriggerEvents {
    pub(super) fn push(&mut self, event: DeferredTrigger) -> Result<()> {
        if self.bytes + event.bytes > MAX_BYTES {
            let message = format!("the events of deferred triggers exceed the limit of {} MiB", MAX_BYTES >> 20);
            return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Use SET CONSTRAINTS ALL IMMEDIATE first."));
        }
        self.bytes += event.bytes;
        self.pending.insert(self.events.len());
        self.events.push(event);
        Ok(())
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn pending_tables(&self) -> Vec<atoll_model::RelationId> {
        let tables: BTreeSet<_> = self.pending.iter().map(|at| self.events[*at].table).collect();
        tables.into_iter().collect()
    }

    pub(super) fn take(&mut self, is_due: impl Fn(&DeferredTrigger) -> bool) -> Vec<DeferredTrigger> {
        let (due, pending): (BTreeSet<usize>, _) = self.pending.iter().partition(|at| is_due(&self.events[**at]));
        self.pending = pending;
        self.taken.extend(&due);
        due.into_iter().map(|at| self.events[at].clone()).collect()
    }

    pub(super) fn savepoint(&self) -> TriggerSavepoint {
        (self.events.len(), self.taken.len())
    }

    pub(super) fn rollback_to(&mut self, (events, taken): TriggerSavepoint) {
        self.pending.extend(self.taken.drain(taken..));
        self.pending.split_off(&events);
        self.bytes -= self.events.drain(events..).map(|event| event.bytes).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{Deferral, RelationId};
    use std::sync::Arc;

    fn event(name: &str, bytes: usize) -> DeferredTrigger {
        let table = RelationId(1);
        let deferral = Deferral::Deferred;
        DeferredTrigger { table, name: name.into(), deferral, event: Arc::new(()), bytes }
    }

    #[test]
    fn a_rollback_restores_taken_events_and_forgets_later_ones() -> Result<()> {
        let mut events = TriggerEvents::default();
        events.push(event("early", 1))?;
        let savepoint = events.savepoint();
        events.push(event("late", MAX_BYTES - 1))?;
        assert!(events.push(event("excess", 1)).is_err());
        assert_eq!(events.take(|_| true).len(), 2);
        assert!(!events.has_pending());

        events.rollback_to(savepoint);
        events.push(event("new", 1))?;
        let names: Vec<String> = events.take(|_| true).into_iter().map(|event| event.name).collect();
        assert_eq!(names, ["early", "new"]);
        Ok(())
    }
}
