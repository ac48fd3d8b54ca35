//! The events of deferred constraint triggers, which the query layer fires before the commit.
//!
//! Invariants:
//! - The events of a trigger are taken together, so all from its first pending one on are pending.
//!   Test: `a_rollback_restores_taken_events_and_forgets_later_ones`.
//! - A rollback to a savepoint restores exactly the events that were pending there.
//!   Test: `a_rollback_restores_taken_events_and_forgets_later_ones`.

use atoll_model::{Error, RelationId, Result};
use atoll_ports::cluster::{DeferredTrigger, DueTriggers, TriggerEventCodec};
use atoll_ports::spool::{self, Codec, SpillSpace, Spool};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The first pending event of each trigger that has any, with its index. Savepoints share it.
type Pending = Option<Arc<[(usize, DeferredTrigger)]>>;

#[derive(Default)]
pub(super) struct TriggerEvents {
    /// All events of the transaction, including those that have been taken. Few transactions have any.
    events: Option<Box<Spool<Events>>>,
    pending: Pending,
}

/// The number of events, and the pending ones.
pub(super) type TriggerSavepoint = (usize, Pending);

impl TriggerEvents {
    pub(super) fn push(&mut self, event: DeferredTrigger, space: &dyn SpillSpace) -> Result<()> {
        if !self.pending().iter().any(|(_, first)| first.has_trigger_of(&event)) {
            let added = (self.len(), event.clone());
            self.pending = Some(self.pending().iter().cloned().chain([added]).collect());
        }
        self.events.get_or_insert_default().push(event, space)
    }

    fn len(&self) -> usize {
        self.events.as_ref().map_or(0, |events| events.len())
    }

    fn pending(&self) -> &[(usize, DeferredTrigger)] {
        self.pending.as_deref().unwrap_or_default()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending().is_empty()
    }

    pub(super) fn pending_tables(&self) -> Vec<RelationId> {
        let tables: BTreeSet<_> = self.pending().iter().map(|(_, first)| first.table).collect();
        tables.into_iter().collect()
    }

    pub(super) fn take(&mut self, is_due: impl Fn(&DeferredTrigger) -> bool) -> Option<DueTriggers> {
        let (first_events, pending): (Vec<_>, Vec<_>) =
            self.pending().iter().cloned().partition(|(_, first)| is_due(first));
        let start = first_events.iter().map(|(index, _)| *index).min()?;
        self.pending = Some(pending.into());
        Some(DueTriggers { first_events, unread: start..self.len() })
    }

    /// Returns the next of the taken events, or none at their end.
    pub(super) fn read(&self, due: &mut DueTriggers) -> Result<Vec<DeferredTrigger>> {
        let mut found = Vec::new();
        while found.is_empty()
            && !due.unread.is_empty()
            && let Some(events) = &self.events
        {
            let next = events.read_from(due.unread.start)?;
            if next.is_empty() {
                return Err(Error::internal("the events of deferred triggers were rolled back while they fired"));
            }
            for (event, index) in next.into_iter().zip(&mut due.unread) {
                if due.first_events.iter().any(|(start, first)| *start <= index && first.has_trigger_of(&event)) {
                    found.push(event);
                }
            }
        }
        Ok(found)
    }

    pub(super) fn savepoint(&self) -> TriggerSavepoint {
        (self.len(), self.pending.clone())
    }

    pub(super) fn rollback_to(&mut self, (len, pending): &TriggerSavepoint) {
        self.pending.clone_from(pending);
        if let Some(events) = &mut self.events {
            events.truncate(*len);
        }
    }
}

#[derive(Clone, Default)]
struct Events {
    /// One event of each trigger, which has the fields that all its events share.
    triggers: Vec<DeferredTrigger>,
    codec: Option<Arc<dyn TriggerEventCodec>>,
}

impl Codec for Events {
    type Item = DeferredTrigger;

    fn size(event: &DeferredTrigger) -> usize {
        size_of::<DeferredTrigger>() + event.name.len() + event.bytes
    }

    fn encode(&mut self, event: &DeferredTrigger, out: &mut Vec<u8>) -> Result<()> {
        let index = self.triggers.iter().position(|known| known.has_trigger_of(event)).unwrap_or(self.triggers.len());
        if index == self.triggers.len() {
            self.triggers.push(event.clone());
        }
        spool::encode(&(index, event.bytes), out)?;
        self.codec.get_or_insert_with(event.new_codec).encode(&*event.event, out)
    }

    fn decode(&self, mut input: &[u8]) -> Result<DeferredTrigger> {
        let (index, bytes): (usize, usize) = spool::decode(&mut input)?;
        let (Some(trigger), Some(codec)) = (self.triggers.get(index), &self.codec) else {
            return Err(Error::internal("a spilled event has no trigger"));
        };
        Ok(DeferredTrigger { event: codec.decode(input)?, bytes, ..trigger.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::spill_space::NodeSpillSpace;
    use atoll_model::Deferral;

    fn push(events: &mut TriggerEvents, name: &str, number: usize) -> Result<()> {
        let event = DeferredTrigger {
            table: RelationId(1),
            name: name.into(),
            deferral: Deferral::Deferred,
            event: Arc::new(()),
            bytes: number,
            new_codec: || unreachable!("the events fit in memory"),
        };
        events.push(event, &NodeSpillSpace::default())
    }

    fn take(events: &mut TriggerEvents, names: &[&str]) -> Result<Vec<usize>> {
        let Some(mut due) = events.take(|event| names.contains(&event.name.as_str())) else { return Ok(Vec::new()) };
        let numbers = events.read(&mut due)?.iter().map(|event| event.bytes).collect();
        assert!(events.read(&mut due)?.is_empty());
        Ok(numbers)
    }

    #[test]
    fn a_rollback_restores_taken_events_and_forgets_later_ones() -> Result<()> {
        let mut events = TriggerEvents::default();
        push(&mut events, "a", 1)?;
        let savepoint = events.savepoint();
        push(&mut events, "b", 2)?;
        push(&mut events, "a", 3)?;
        assert_eq!(take(&mut events, &["b"])?, [2]);
        push(&mut events, "b", 4)?;
        assert_eq!(take(&mut events, &["a", "b"])?, [1, 3, 4]);
        assert!(!events.has_pending());

        events.rollback_to(&savepoint);
        push(&mut events, "b", 5)?;
        assert_eq!(take(&mut events, &["a", "b"])?, [1, 5]);
        Ok(())
    }
}
