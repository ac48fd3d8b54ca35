//! The events of AFTER triggers, which wait for the end of their statement or transaction.
//!
//! Invariants:
//! - A statement trigger fires once for each table and operation, after the last row trigger for them.
//! - In a job that isolates owners, a trigger runs as the role that has caused its event.

use super::events::{Entries, Entry, EventRole, QueuedRow, new_deferred_codec, other_event_type};
use super::table::{Transitions, event_of};
use crate::row::bound::rules::{Scope, TableRules};
use crate::row::state::context::RunContext;
use atoll_model::{Error, ErrorKind, RelationId, Result, TriggerEvent, TriggerTiming};
use atoll_ports::cluster::DeferredTrigger;
use atoll_ports::spool::Spool;
use atoll_sql::eval::RowEvent;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The events of one statement.
#[derive(Default)]
pub(crate) struct EventQueue(Mutex<QueueState>);

#[derive(Default)]
struct QueueState {
    entries: Spool<Entries>,
    operations: BTreeMap<(RelationId, TriggerEvent), Operation>,
}

/// The changes of one kind to one table.
#[derive(Default)]
struct Operation {
    transitions: Transitions,
    assigned: Vec<usize>,
    /// The index of the last [`Entry::Statement`], which supersedes the earlier ones.
    last_entry: Option<usize>,
}

impl EventQueue {
    /// Queues the row triggers for a change, and adds the row to the transition tables.
    pub async fn add_row(&self, cx: &RunContext, rules: &Arc<TableRules>, row: RowEvent<'_>) -> Result<()> {
        if !rules.moves(row, &cx.interrupt)? {
            return self.add_for(cx, rules, row, Scope::All).await;
        }
        self.add_for(cx, rules, RowEvent { new: None, ..row }, Scope::Partitions).await?;
        self.add_for(cx, rules, RowEvent { old: None, ..row }, Scope::Partitions).await?;
        self.add_for(cx, rules, row, Scope::Table).await
    }

    async fn add_for(&self, cx: &RunContext, rules: &Arc<TableRules>, row: RowEvent<'_>, scope: Scope) -> Result<()> {
        let position = rules.position(row, &cx.interrupt)?;
        let event = event_of(row);
        let mut keeps_old = false;
        let mut keeps_new = false;
        for (index, trigger) in rules.triggers.iter().enumerate() {
            let definition = &trigger.definition;
            if definition.timing != TriggerTiming::After || !definition.events.contains(&event) {
                continue;
            }
            keeps_old |= definition.old_table.is_some();
            keeps_new |= definition.new_table.is_some();
            if rules.covers(definition, scope, position) && trigger.applies(cx, event, row).await? {
                let old = row.old.map(<[Datum]>::to_vec);
                let new = row.new.map(<[Datum]>::to_vec);
                let queued = QueuedRow {
                    rules: rules.clone(),
                    trigger: index,
                    old,
                    old_version: row.old_version,
                    new,
                    role: EventRole::of(cx),
                };
                self.0.lock().entries.push(Entry::Row(Arc::new(queued)), cx)?;
            }
        }
        if (keeps_old || keeps_new) && scope != Scope::Partitions {
            let mut state = self.0.lock();
            let Transitions { old, new } = &mut state.operations.entry((rules.id(), event)).or_default().transitions;
            for (rows, values) in [(old, row.old.filter(|_| keeps_old)), (new, row.new.filter(|_| keeps_new))] {
                if let Some(values) = values {
                    Arc::make_mut(rows).push(values.to_vec(), cx)?;
                }
            }
        }
        Ok(())
    }

    /// Queues the statement triggers for an operation, or moves them to the end of the queue.
    pub fn add_statement(
        &self,
        cx: &RunContext,
        rules: &Arc<TableRules>,
        event: TriggerEvent,
        assigned: &[usize],
    ) -> Result<()> {
        let QueueState { entries, operations } = &mut *self.0.lock();
        let operation = operations.entry((rules.id(), event)).or_default();
        operation.assigned.retain(|column| !assigned.contains(column));
        operation.assigned.extend(assigned);
        operation.last_entry = Some(entries.len());
        entries.push(Entry::Statement(rules.clone(), event, EventRole::of(cx)), cx)
    }

    pub(super) fn has_statement(&self, table: RelationId, event: TriggerEvent) -> bool {
        self.0.lock().operations.get(&(table, event)).is_some_and(|operation| operation.last_entry.is_some())
    }

    /// Fires the queued triggers, and passes the deferred ones to the transaction.
    pub fn fire<'a>(&self, cx: &'a RunContext) -> BoxFuture<'a, Result<()>> {
        let QueueState { entries, operations } = std::mem::take(&mut *self.0.lock());
        Box::pin(async move {
            for (index, entry) in entries.into_iter().enumerate() {
                match entry? {
                    Entry::Row(row) if row.defer(cx)? => {}
                    Entry::Row(row) => {
                        let operation = operations.get(&(row.rules.id(), event_of(row.event())));
                        row.fire(cx, operation.map(|operation| &operation.transitions)).await?;
                    }
                    Entry::Statement(rules, event, role) => {
                        let last = operations.get(&(rules.id(), event)).filter(|own| own.last_entry == Some(index));
                        let Some(Operation { transitions, assigned, .. }) = last else { continue };
                        let cx = role.context(cx);
                        rules.fire_for_statement(&cx, TriggerTiming::After, event, assigned, Some(transitions)).await?;
                    }
                }
            }
            Ok(())
        })
    }
}

impl QueuedRow {
    /// Passes the call to the transaction if the trigger is deferred there. Returns true if so.
    fn defer(self: &Arc<Self>, cx: &RunContext) -> Result<bool> {
        let trigger = &self.rules.triggers[self.trigger].definition;
        let Some(deferral) = trigger.constraint else { return Ok(false) };
        let table = self.rules.id();
        let name = trigger.declared_name().clone();
        let bytes = self.size();
        let deferred =
            DeferredTrigger { table, name, deferral, event: self.clone(), bytes, new_codec: new_deferred_codec };
        let is_deferred = cx.txn.defer_trigger(deferred)?;
        if is_deferred && self.role.0.is_none() && cx.session.is_restricted() {
            // The trigger would run later with the privileges of the role that commits.
            return Err(restricted_operation());
        }
        Ok(is_deferred)
    }

    async fn fire(&self, cx: &RunContext, transitions: Option<&Transitions>) -> Result<()> {
        let row = self.event();
        let cx = self.role.context(cx);
        self.rules.call(&cx, &self.rules.triggers[self.trigger], event_of(row), row, transitions).await.map(drop)
    }
}

fn restricted_operation() -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, "cannot fire deferred trigger within security-restricted operation")
}

/// Fires the deferred triggers that SET CONSTRAINTS has made immediate, or all of them before a commit.
///
/// # Errors
/// Those of the triggers.
pub async fn fire_deferred_triggers(cx: &RunContext, is_commit: bool) -> Result<()> {
    // The triggers can queue further events.
    while let Some(mut due) = cx.txn.take_deferred_triggers(is_commit) {
        loop {
            let events = cx.txn.read_deferred_triggers(&mut due)?;
            if events.is_empty() {
                break;
            }
            for event in events {
                fire_deferred(cx, event, is_commit).await?;
            }
        }
    }
    Ok(())
}

async fn fire_deferred(cx: &RunContext, deferred: DeferredTrigger, is_commit: bool) -> Result<()> {
    let row = deferred.event.downcast::<QueuedRow>().map_err(|_| other_event_type())?;
    if !is_commit && row.role.other_than(cx).is_some() {
        // The trigger would run with the settings of another role's code.
        return Err(restricted_operation());
    }
    let id = row.rules.triggers[row.trigger].definition.id;
    if cx.txn.catalog().triggers().of(deferred.table).iter().any(|trigger| trigger.id == id) {
        row.fire(cx, None).await.map_err(Error::after_effects)?;
    }
    Ok(())
}
