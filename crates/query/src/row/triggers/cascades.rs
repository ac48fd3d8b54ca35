//! Applies triggers, generated columns and constraints to the rows that foreign key actions change.
//!
//! Invariant: these rows join the event queue and the transition tables of the statement that caused the action.
//! Policies do not apply to them. As in PostgreSQL, the functions before the write run as the table's owner.

use crate::datums;
use crate::row::bound::rules::{RuleCache, TableRules, insert_of};
use crate::row::execution::backend::TransactionBackend;
use crate::row::execution::computed;
use crate::row::nested::{Frame, is_same_row, modified_by_trigger};
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use atoll_macros::dyn_async;
use atoll_model::{ColumnId, ColumnMask, Error, ErrorKind, Result, Table, TriggerEvent, TriggerTiming, Value};
use atoll_ports::cluster::{FragmentRef, ParentChanges, RowRules};
use atoll_ports::site::{LockMode, LockWait, RowChange};
use atoll_sql::algebra::Modify;
use atoll_sql::eval::{Evaluator, RowEvent};
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The rules for one write of a statement.
pub(crate) struct Cascades<'a> {
    pub frame: &'a Frame,
    pub is_partial: bool,
}

#[dyn_async]
impl RowRules for Cascades<'_> {
    fn skips_foreign_keys(&self, table: &Table) -> bool {
        self.frame.summary.rules.skips_foreign_keys(table.id)
    }

    fn skips_actions(&self) -> bool {
        false
    }

    fn is_partial(&self) -> bool {
        self.is_partial
    }

    fn is_chunk(&self) -> bool {
        false
    }

    fn postpone(&self, changes: ParentChanges) -> Result<()> {
        self.frame.postponed.lock().push(changes, &self.frame.cx)
    }

    async fn default_value(&self, table: &Arc<Table>, position: usize) -> Result<Value> {
        self.frame.summary.rules.check_definition(table)?;
        let cx = &self.as_owner_of(table);
        let plan = self.frame.summary.rules.table(table.id)?.insert_plan()?;
        let index = table.columns[..position].iter().filter(|column| !column.hidden).count();
        let environment = StatementEnvironment::new(&plan, cx);
        let (_, defaults) = insert_of(&plan)?;
        let mut backend = TransactionBackend::for_expressions(&plan, cx);
        let mut evaluator = Evaluator::new(&plan.algebra, &[], &mut backend, &environment);
        datums::to_stored(&evaluator.evaluate(&defaults[index]).await?, &table.columns[position].ty)
    }

    async fn complete(
        &self,
        table: &Arc<Table>,
        columns: &[ColumnId],
        changes: Vec<RowChange>,
    ) -> Result<Vec<Option<RowChange>>> {
        let Frame { cx, summary, events, .. } = self.frame;
        let event = if columns.is_empty() { TriggerEvent::Delete } else { TriggerEvent::Update };
        let has_triggers = summary.rules.triggers(table.id).any(|trigger| trigger.may_fire_for(event));
        if !has_triggers && (columns.is_empty() || !RuleCache::has_expressions(table)) {
            cx.nesting.record(table, changes.iter())?;
            return Ok(changes.into_iter().map(Some).collect());
        }
        summary.rules.check_definition(table)?;
        let cx = &self.as_owner_of(table);
        let rules = summary.rules.table(table.id)?;
        let writes = cx.nesting.writes();
        let assigned = rules.indexes(columns);
        let mut completed = Vec::with_capacity(changes.len());
        let is_own_operation = summary.triggered.iter().any(|(id, own, _)| (*id, *own) == (table.id, event));
        if !is_own_operation && !events.has_statement(table.id, event) {
            rules.fire_for_statement(cx, TriggerTiming::Before, event, &assigned, None).await?;
        }
        let plan = rules.insert_plan()?;
        let mut modify = insert_of(&plan)?.0.clone();
        modify.check_domains_of(&assigned);
        for change in changes {
            completed.push(self.complete_row(cx, &rules, &modify, &assigned, change).await?);
        }
        events.add_statement(cx, &rules, event, &assigned)?;
        if cx.nesting.writes() != writes {
            self.check_unmodified(table, &completed).await?;
        }
        cx.nesting.record(table, completed.iter().flatten())?;
        Ok(completed)
    }
}

impl Cascades<'_> {
    fn as_owner_of(&self, table: &Table) -> RunContext {
        RunContext { session: self.frame.cx.session.as_owner_of(table.id), ..self.frame.cx.clone() }
    }

    async fn complete_row(
        &self,
        cx: &RunContext,
        rules: &Arc<TableRules>,
        modify: &Modify,
        assigned: &[usize],
        mut change: RowChange,
    ) -> Result<Option<RowChange>> {
        let plan = rules.insert_plan()?;
        let stored = plan.table(&modify.table)?;
        let (old, new) = match &change {
            RowChange::Update { old, new } => (old, Some(stored.to_datums(new.clone())?)),
            RowChange::Delete(old) => (old, None),
            RowChange::Insert(_) => return Ok(Some(change)),
        };
        if let Some(new) = &new {
            check_modifiers(modify, assigned, new)?;
        }
        let old_version = match stored.table.row_version_position().and_then(|position| old.get(position)) {
            Some(Value::Int8(version)) => u32::try_from(*version).ok(),
            _ => None,
        };
        let old = stored.to_datums(old.clone())?;
        let event = RowEvent { table: &rules.table, old: Some(&old), old_version, new: new.as_deref(), assigned };
        let Some(mut values) = rules.fire_before_row(cx, event).await? else { return Ok(None) };
        if let RowChange::Update { new: row, .. } = &mut change {
            let environment = StatementEnvironment::new(&plan, cx);
            let mut backend = TransactionBackend::for_expressions(&plan, cx);
            let mut evaluator = Evaluator::new(&plan.algebra, &[], &mut backend, &environment);
            let is_readable = || self.frame.cx.session.may_select(stored.table.id);
            let completed = evaluator.complete(modify, &old, values).await;
            values = completed.map_err(|error| if is_readable() { error } else { error.without_detail() })?;
            for (index, value) in values.iter().enumerate() {
                if assigned.contains(&index) || *value != old[index] {
                    row[stored.visible[index]] = datums::to_stored(value, &stored.column(index).ty)?;
                }
            }
            computed::fill_hidden(&plan, cx, &stored.table, std::slice::from_mut(row)).await?;
        }
        let event = RowEvent { new: event.new.and(Some(values.as_slice())), ..event };
        self.frame.events.add_row(cx, rules, event).await?;
        Ok(Some(change))
    }

    /// Checks that no trigger has changed a row that the action is about to change.
    async fn check_unmodified(&self, table: &Arc<Table>, changes: &[Option<RowChange>]) -> Result<()> {
        for change in changes {
            let Some(RowChange::Update { old, .. } | RowChange::Delete(old)) = change else { continue };
            let keys = [table.key_of(old)];
            let mut current = None;
            // A co-located row cannot be placed once its parent is gone.
            let placed = self.frame.cx.txn.place(table, old).await.ok();
            for position in placed.into_iter().chain(0..table.fragments.len()) {
                let fragment = FragmentRef { table: table.clone(), position };
                let txn = &self.frame.cx.txn;
                let mut locked =
                    txn.lock(&fragment, &keys, LockMode::NoKeyExclusive, LockWait::Wait, ColumnMask::ALL).await?;
                current = locked.pop().and_then(|locked| locked.row);
                if current.is_some() {
                    break;
                }
            }
            if !is_same_row(current.as_ref(), Some(old)) {
                return Err(modified_by_trigger(matches!(change, Some(RowChange::Delete(_)))));
            }
        }
        Ok(())
    }
}

/// Checks that the assigned values fit the modifiers that their stored types lack, such as an interval's precision.
fn check_modifiers(modify: &Modify, assigned: &[usize], new: &[Datum]) -> Result<()> {
    for index in assigned {
        let column = &modify.table.columns[*index];
        let value = &new[*index];
        let fitted = value.clone().with_modifier(column.ty.base(), false)?;
        if fitted != *value && fitted.compare(value)?.is_ne() {
            let message = format!("update on table \"{}\" violates a foreign key constraint", modify.table.name);
            let detail = format!("Column \"{}\" cannot hold the new value of the key.", column.name);
            return Err(Error::new(ErrorKind::ForeignKeyViolation, message).detail(detail));
        }
    }
    Ok(())
}
