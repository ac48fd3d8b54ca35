//! The queued calls of AFTER triggers, and their format in spill files.
//!
//! Invariant: a codec keeps the definitions and the roles of its events in memory, and writes only their indexes.

use crate::row::bound::rules::TableRules;
use crate::row::state::context::RunContext;
use atoll_model::{Error, Result, TriggerEvent};
use atoll_ports::cluster::TriggerEventCodec;
use atoll_ports::spool::{self, Codec};
use atoll_sql::eval::RowEvent;
use atoll_sql::types::{Datum, ExactFormat};
use parking_lot::Mutex;
use std::any::Any;
use std::borrow::Cow;
use std::sync::Arc;

/// The number of origins among which a codec looks for that of an event.
const MAX_SEARCHED_ORIGINS: usize = 256;

pub(super) enum Entry {
    Row(Arc<QueuedRow>),
    Statement(Arc<TableRules>, TriggerEvent, EventRole),
}

/// The [isolated role](crate::access::SessionAccess::isolated_role) that has caused an event, if any.
#[derive(Clone, PartialEq)]
pub(super) struct EventRole(pub Option<Arc<str>>);

impl EventRole {
    pub fn of(cx: &RunContext) -> EventRole {
        EventRole(cx.session.isolated_role())
    }

    /// Returns the role unless it is the current one.
    pub fn other_than(&self, cx: &RunContext) -> Option<&str> {
        self.0.as_deref().filter(|_| self.0 != cx.session.isolated_role())
    }

    /// Returns the context in which the event's trigger runs.
    pub fn context<'a>(&self, cx: &'a RunContext) -> Cow<'a, RunContext> {
        match self.other_than(cx) {
            Some(role) => Cow::Owned(RunContext { session: cx.session.restricted_to(role), ..cx.clone() }),
            None => Cow::Borrowed(cx),
        }
    }
}

/// A call of a row trigger.
pub(super) struct QueuedRow {
    pub rules: Arc<TableRules>,
    pub trigger: usize,
    pub old: Option<Vec<Datum>>,
    pub old_version: Option<u32>,
    pub new: Option<Vec<Datum>>,
    pub role: EventRole,
}

impl QueuedRow {
    pub fn event(&self) -> RowEvent<'_> {
        RowEvent {
            table: &self.rules.table,
            old: self.old.as_deref(),
            old_version: self.old_version,
            new: self.new.as_deref(),
            assigned: &[],
        }
    }

    pub fn size(&self) -> usize {
        size_of::<QueuedRow>() + self.old.iter().chain(&self.new).flatten().map(Datum::memory_size).sum::<usize>()
    }
}

/// The codec of a statement's queue.
#[derive(Clone, Default)]
pub(super) struct Entries {
    origins: Vec<(Arc<TableRules>, EventRole)>,
    values: ExactFormat,
}

impl Entries {
    fn encode_origin(&mut self, rules: &Arc<TableRules>, role: &EventRole, out: &mut Vec<u8>) -> Result<()> {
        // A long transaction can have many origins, of which only the latest ones are likely to recur.
        let mut recent = self.origins.iter().enumerate().rev().take(MAX_SEARCHED_ORIGINS);
        let known = recent.find(|(_, (own_rules, own_role))| Arc::ptr_eq(own_rules, rules) && own_role == role);
        let index = known.map_or(self.origins.len(), |(index, _)| index);
        if index == self.origins.len() {
            self.origins.push((rules.clone(), role.clone()));
        }
        spool::encode(&index, out)
    }

    fn decode_origin(&self, bytes: &mut &[u8]) -> Result<(Arc<TableRules>, EventRole)> {
        let index: usize = spool::decode(bytes)?;
        self.origins.get(index).cloned().ok_or_else(|| Error::internal("a spilled trigger event has no table"))
    }

    fn encode_row(&mut self, row: &QueuedRow, out: &mut Vec<u8>) -> Result<()> {
        self.encode_origin(&row.rules, &row.role, out)?;
        spool::encode(&(row.trigger, row.old_version, row.old.is_some(), row.new.is_some()), out)?;
        row.old.iter().chain(&row.new).for_each(|values| self.values.encode(values, out));
        Ok(())
    }

    fn decode_row(&self, mut bytes: &[u8]) -> Result<QueuedRow> {
        let (rules, role) = self.decode_origin(&mut bytes)?;
        let (trigger, old_version, has_old, has_new): (usize, Option<u32>, bool, bool) = spool::decode(&mut bytes)?;
        let old = if has_old { Some(self.values.decode(&mut bytes)?) } else { None };
        let new = if has_new { Some(self.values.decode(&mut bytes)?) } else { None };
        Ok(QueuedRow { rules, trigger, old, old_version, new, role })
    }
}

impl Codec for Entries {
    type Item = Entry;

    fn size(entry: &Entry) -> usize {
        size_of::<Entry>() + if let Entry::Row(row) = entry { row.size() } else { 0 }
    }

    fn encode(&mut self, entry: &Entry, out: &mut Vec<u8>) -> Result<()> {
        match entry {
            Entry::Row(row) => {
                spool::encode(&None::<TriggerEvent>, out)?;
                self.encode_row(row, out)
            }
            Entry::Statement(rules, event, role) => {
                spool::encode(&Some(*event), out)?;
                self.encode_origin(rules, role, out)
            }
        }
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Entry> {
        let statement: Option<TriggerEvent> = spool::decode(&mut bytes)?;
        let Some(event) = statement else { return Ok(Entry::Row(Arc::new(self.decode_row(bytes)?))) };
        let (rules, role) = self.decode_origin(&mut bytes)?;
        Ok(Entry::Statement(rules, event, role))
    }
}

/// The codec of a transaction's deferred events.
struct DeferredRows(Mutex<Entries>);

pub(super) fn new_deferred_codec() -> Arc<dyn TriggerEventCodec> {
    Arc::new(DeferredRows(Mutex::default()))
}

pub(super) fn other_event_type() -> Error {
    Error::internal("a trigger event has another type")
}

impl TriggerEventCodec for DeferredRows {
    fn encode(&self, event: &(dyn Any + Send + Sync), out: &mut Vec<u8>) -> Result<()> {
        self.0.lock().encode_row(event.downcast_ref::<QueuedRow>().ok_or_else(other_event_type)?, out)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Arc<dyn Any + Send + Sync>> {
        let row = self.0.lock().decode_row(bytes)?;
        Ok(Arc::new(row))
    }
}
