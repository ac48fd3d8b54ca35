//! Fires the triggers of one table or view.
//!
//! Invariant: triggers with the same timing fire in the order of their names.

use super::built_in;
use crate::access::{TransitionTable, TriggerCall};
use crate::row::bound::partition_router::left_partition;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::rules::{BoundTrigger, ReorderedPartition, Scope, TableRules};
use crate::row::bound::trigger_columns::{accepts_unread, restore_unread, without_unread};
use crate::row::execution::backend::TransactionBackend;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row_spool::RowSpool;
use crate::schema;
use atoll_model::{Error, ErrorKind, Result, TriggerEvent, TriggerFunction, TriggerTiming};
use atoll_sql::algebra::Relation;
use atoll_sql::eval::{Evaluator, RowEvent};
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The rows that one operation of a statement has changed in a table.
#[derive(Default)]
pub(crate) struct Transitions {
    pub old: Arc<RowSpool>,
    pub new: Arc<RowSpool>,
}

/// Returns the operation that changes a row in this way.
pub(super) fn event_of(row: RowEvent<'_>) -> TriggerEvent {
    match (row.old, row.new) {
        (None, _) => TriggerEvent::Insert,
        (_, None) => TriggerEvent::Delete,
        _ => TriggerEvent::Update,
    }
}

impl TableRules {
    /// Fires the BEFORE or INSTEAD OF triggers for a row. Returns the row to continue with, or `None` to skip it.
    pub async fn fire_before_row(&self, cx: &RunContext, row: RowEvent<'_>) -> Result<Option<Vec<Datum>>> {
        let Some(current) = self.fire_early(cx, row, Scope::All).await? else { return Ok(None) };
        let row = RowEvent { new: row.new.and(Some(current.as_slice())), ..row };
        if !self.moves(row, &cx.interrupt)? {
            return Ok(Some(current));
        }
        if self.fire_early(cx, RowEvent { new: None, ..row }, Scope::Partitions).await?.is_none() {
            return Ok(None);
        }
        let inserted = self.fire_early(cx, RowEvent { old: None, ..row }, Scope::Partitions).await?;
        inserted
            .map(Some)
            .ok_or_else(|| Error::unsupported("a trigger cannot skip a row that moves into its partition"))
    }

    async fn fire_early(&self, cx: &RunContext, row: RowEvent<'_>, scope: Scope) -> Result<Option<Vec<Datum>>> {
        let event = event_of(row);
        let mut current = row.new.or(row.old).unwrap_or_default().to_vec();
        let mut position = self.position(row, &cx.interrupt)?;
        for trigger in &self.triggers {
            let definition = &trigger.definition;
            let is_due = definition.timing != TriggerTiming::After && self.covers(definition, scope, position);
            let row = RowEvent { new: row.new.and(Some(current.as_slice())), ..row };
            if is_due && trigger.applies(cx, event, row).await? {
                let Some(returned) = self.call(cx, trigger, event, row, None).await? else { return Ok(None) };
                let next = self.position(RowEvent { new: Some(returned.as_slice()), ..row }, &cx.interrupt)?;
                if let Some(fragment) = definition.fragment().filter(|_| next != position) {
                    return Err(left_partition(fragment));
                }
                (current, position) = (returned, next);
            }
        }
        Ok(Some(current))
    }

    pub fn fire_for_statement<'a>(
        &'a self,
        cx: &'a RunContext,
        timing: TriggerTiming,
        event: TriggerEvent,
        assigned: &'a [usize],
        transitions: Option<&'a Transitions>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let row = RowEvent { table: &self.table, old: None, old_version: None, new: None, assigned };
            for trigger in &self.triggers {
                let is_due = !trigger.definition.for_each_row && trigger.definition.timing == timing;
                if is_due && trigger.applies(cx, event, row).await? {
                    self.call(cx, trigger, event, row, transitions).await?;
                }
            }
            Ok(())
        })
    }

    pub(super) async fn call(
        &self,
        cx: &RunContext,
        trigger: &BoundTrigger,
        event: TriggerEvent,
        row: RowEvent<'_>,
        transitions: Option<&Transitions>,
    ) -> Result<Option<Vec<Datum>>> {
        cx.interrupt.check()?;
        tokio::task::coop::consume_budget().await;
        let has_unread = row.old.into_iter().chain(row.new).flatten().any(Datum::is_unread);
        if has_unread && !accepts_unread(&cx.txn.catalog(), &trigger.definition, row) {
            let name = trigger.definition.declared_name();
            let message = format!("the function of trigger \"{name}\" has changed since the statement began");
            return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction."));
        }
        let function = match &trigger.definition.function {
            TriggerFunction::Routine(function) => *function,
            TriggerFunction::BuiltIn(name) => return built_in::call(cx, self, trigger, name, row).await,
        };
        let trigger = &*trigger.definition;
        let mut transition_tables = Vec::new();
        if let Some(Transitions { old, new }) = transitions {
            for (name, rows) in [(&trigger.old_table, old), (&trigger.new_table, new)] {
                let table = name.as_ref().map(|name| schema::transition_table(name, self.table.columns.clone()));
                transition_tables.extend(table.map(|table| TransitionTable { table, rows: rows.clone() }));
            }
        }
        let table = &self.table;
        let reordered = self.reordered_partition(row, &cx.interrupt)?;
        let row_type = reordered.map_or(&self.row_type, |partition| &partition.row_type);
        let masked_old = row.old.filter(|_| has_unread).map(without_unread);
        let masked_new = row.new.filter(|_| has_unread).map(without_unread);
        let old = masked_old.as_deref().or(row.old);
        let new = masked_new.as_deref().or(row.new);
        let listed = |values: Option<&[Datum]>| Some(reordered?.table.listed(values?).cloned().collect::<Vec<_>>());
        let listed_old = listed(old);
        let listed_new = listed(new);
        let old = listed_old.as_deref().or(old);
        let new = listed_new.as_deref().or(new);
        let partition = self.router.as_ref().map_or(Ok(None), |router| router.relation(trigger, row, &cx.interrupt))?;
        let _depth = DepthGuard::enter(&cx.nesting.trigger_depth);
        let old_version = old.and(row.old_version);
        let new_version = (new.is_some() && self.has_versions).then(|| cx.txn.row_version());
        let call = TriggerCall {
            function,
            trigger,
            event,
            table,
            row_type,
            partition,
            old,
            new,
            old_version,
            new_version,
            transition_tables,
        };
        let mut returned = cx.session.call_trigger(call).await?;
        if let (Some(values), Some(ReorderedPartition { table, .. })) = (&mut returned, reordered) {
            *values = (0..values.len()).map(|index| values[table.listed_position(index)].clone()).collect();
        }
        Ok(if has_unread { returned.map(|values| restore_unread(values, row)) } else { returned })
    }
}

impl BoundTrigger {
    /// Returns true if the trigger's events, columns and condition match a change.
    pub async fn applies(&self, cx: &RunContext, event: TriggerEvent, row: RowEvent<'_>) -> Result<bool> {
        let has_column = event != TriggerEvent::Update
            || self.columns.is_empty()
            || self.columns.iter().any(|column| row.assigned.contains(column));
        match &self.condition {
            _ if !has_column || !self.events.contains(&event) => Ok(false),
            Some(condition) => is_true(condition, cx, row).await,
            None => Ok(true),
        }
    }
}

/// Evaluates a plan of `Context::trigger_condition`.
fn is_true<'a>(plan: &'a RowPlan, cx: &'a RunContext, row: RowEvent<'a>) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let [_, Relation::Map(_, conditions), Relation::Values { columns, .. }] = plan.algebra.root.operators()[..]
        else {
            return Err(Error::internal("the condition of a trigger has an unexpected plan"));
        };
        let environment = StatementEnvironment::new(plan, cx);
        let mut backend = TransactionBackend::for_expressions(plan, cx);
        let mut evaluator = Evaluator::new(&plan.algebra, &[], &mut backend, &environment);
        let (old, new) = columns.split_at(columns.len() / 2);
        let values = old.iter().zip(row.old.unwrap_or_default()).chain(new.iter().zip(row.new.unwrap_or_default()));
        values.for_each(|(column, value)| evaluator.set(*column, value.clone()));
        Ok(evaluator.evaluate(&conditions[0].1).await? == Datum::Bool(true))
    })
}

/// Counts a running trigger function until it is dropped.
struct DepthGuard<'a>(&'a AtomicUsize);

impl<'a> DepthGuard<'a> {
    fn enter(depth: &'a AtomicUsize) -> Self {
        depth.fetch_add(1, Ordering::Relaxed);
        DepthGuard(depth)
    }
}

impl Drop for DepthGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
