//! Writes the steps of a reversal, in an order in which no valid final state violates a constraint on the way.
//!
//! All deletions come first, from children to parents, because they free unique values. Each table then gets its
//! updates and insertions, from parents to children. Foreign keys are checked at the end.

use super::caller::Caller;
use super::chunks::{Changes, next_chunk};
use super::policies::RowPolicy;
use super::steps::{TableSteps, as_new_row};
use crate::row::bound::rules::insert_of;
use crate::row::execution::backend::TransactionBackend;
use crate::row::execution::computed;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row::tables::constraints::Constraints;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, ColumnId, Error, Fragmentation, PolicyCommand, RelationId, Result, Row, Table, Tag, Value};
use atoll_ports::cluster::{ParentChanges, PostponedChanges, RowRules};
use atoll_ports::scheduler;
use atoll_ports::site::RowChange;
use atoll_ports::spool::Spool;
use atoll_sql::eval::Evaluator;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

pub(super) async fn run(caller: Caller<'_>, steps: Vec<TableSteps>) -> Result<()> {
    let mut steps = parents_first(caller.definitions.catalog(), steps);
    let writer = Writer { caller, rules: Rules { cx: caller.cx, is_partial: true, postponed: Mutex::default() } };
    for own in steps.iter_mut().rev() {
        let deletes = take(&mut own.deletes);
        writer.write_all(own, deletes, PolicyCommand::Delete).await?;
    }
    for mut own in steps {
        let updates = take(&mut own.updates);
        writer.write_all(&own, updates, PolicyCommand::Update).await?;
        writer.exchange(&mut own).await?;
        let reinserts = take(&mut own.reinserts);
        writer.write_all(&own, reinserts, PolicyCommand::Update).await?;
        let inserts = take(&mut own.inserts);
        writer.write_all(&own, inserts, PolicyCommand::Insert).await?;
    }
    let postponed = take(&mut *writer.rules.postponed.lock());
    let rules = Rules { cx: caller.cx, is_partial: false, postponed: Mutex::default() };
    caller.cx.txn.complete_writes(postponed, &rules).await
}

/// Orders tables after those that they reference. Foreign keys can form a cycle, but co-location cannot.
fn parents_first(catalog: &Catalog, steps: Vec<TableSteps>) -> Vec<TableSteps> {
    let mut pending: BTreeMap<RelationId, TableSteps> = steps.into_iter().map(|own| (own.table.id, own)).collect();
    let mut ordered = Vec::new();
    let mut path = Vec::new();
    while let Some(own) = path.pop().or_else(|| pending.pop_first().map(|(_, own)| own)) {
        let parent = own.table.foreign_keys.iter().find_map(|key| pending.remove(&key.parent));
        match parent {
            Some(parent) => path.extend([own, parent]),
            None => ordered.push(own),
        }
    }
    ordered.sort_by_key(|own| colocation_depth(catalog, &own.table));
    ordered
}

fn colocation_depth(catalog: &Catalog, table: &Table) -> usize {
    let Fragmentation::Derived { parent, .. } = &table.fragmentation else { return 0 };
    catalog.tables().get(parent).map_or(0, |parent| 1 + colocation_depth(catalog, parent))
}

struct Writer<'a> {
    caller: Caller<'a>,
    rules: Rules<'a>,
}

impl Writer<'_> {
    /// Writes changes, whose new rows must pass the policies of `command`.
    async fn write_all(&self, steps: &TableSteps, changes: Spool<Changes>, command: PolicyCommand) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let policy = RowPolicy::bind(self.caller, &steps.table, command, true)?;
        let mut changes = changes.into_iter();
        loop {
            let chunk = next_chunk(&mut changes, self.caller.cx)?;
            if chunk.is_empty() {
                return Ok(());
            }
            self.write(steps, chunk, &policy).await?;
        }
    }

    /// Writes the updates of unique values. The rows of one write can exchange their values, but those of different
    /// writes cannot. Unless there is only one, the old rows are therefore deleted, and the new ones inserted later.
    async fn exchange(&self, steps: &mut TableSteps) -> Result<()> {
        let cx = self.caller.cx;
        let table = steps.table.clone();
        let count = steps.exchanges.len();
        let policy = RowPolicy::bind(self.caller, &table, PolicyCommand::Update, true)?;
        let mut changes = take(&mut steps.exchanges).into_iter();
        let has_children = self.caller.definitions.catalog().tags().any(Tag::DerivedFrom(table.id));
        // Co-located rows follow their parent only if that is updated.
        let pinned = if has_children { table.placement_positions() } else { Vec::new() };
        let mut moves = Spool::<Changes>::default();
        loop {
            let chunk = next_chunk(&mut changes, cx)?;
            if chunk.is_empty() {
                return self.write_all(steps, moves, PolicyCommand::Update).await;
            }
            if chunk.len() == count {
                return self.write(steps, chunk, &policy).await;
            }
            let mut deletes = Vec::new();
            for change in chunk {
                match change {
                    RowChange::Update { old, new } if pinned.iter().all(|at| old[*at].matches(&new[*at])) => {
                        steps.reinserts.push(RowChange::Insert(as_new_row(&table, new)?), cx)?;
                        deletes.push(RowChange::Delete(old));
                    }
                    other => moves.push(other, cx)?,
                }
            }
            if !deletes.is_empty() {
                self.write(steps, deletes, &policy).await?;
            }
        }
    }

    async fn write(&self, steps: &TableSteps, mut changes: Vec<RowChange>, policy: &RowPolicy) -> Result<()> {
        let cx = self.caller.cx;
        let TableSteps { table, plan, .. } = steps;
        let mut rows: Vec<Row> = changes.iter_mut().filter_map(new_row).map(take).collect();
        computed::fill_generated(plan, cx, table, &mut rows).await?;
        // As for any statement, policies come before the constraints, whose errors can show the row.
        for row in &rows {
            policy.check(self.caller, row).await?;
        }
        let (modify, _) = insert_of(plan)?;
        let constraints = Constraints::of(modify);
        let environment = StatementEnvironment::new(plan, cx);
        let mut backend = TransactionBackend::for_expressions(plan, cx);
        let mut evaluator = Evaluator::new(&plan.algebra, &[], &mut backend, &environment);
        constraints.check(&mut evaluator, plan.table(&modify.table)?, &rows, &cx.interrupt).await?;
        changes.iter_mut().filter_map(new_row).zip(rows).for_each(|(place, row)| *place = row);
        cx.nesting.record(table, changes.iter())?;
        computed::write(plan, cx, table, changes, Some(&self.rules)).await?;
        scheduler::yield_now().await;
        Ok(())
    }
}

fn new_row(change: &mut RowChange) -> Option<&mut Row> {
    match change {
        RowChange::Insert(new) | RowChange::Update { new, .. } => Some(new),
        RowChange::Delete(_) => None,
    }
}

/// Checks foreign keys without running their actions.
struct Rules<'a> {
    cx: &'a RunContext,
    is_partial: bool,
    postponed: Mutex<PostponedChanges>,
}

#[dyn_async]
impl RowRules for Rules<'_> {
    fn skips_foreign_keys(&self, _: &Table) -> bool {
        false
    }

    fn skips_actions(&self) -> bool {
        true
    }

    fn is_partial(&self) -> bool {
        self.is_partial
    }

    fn is_chunk(&self) -> bool {
        false
    }

    fn postpone(&self, changes: ParentChanges) -> Result<()> {
        self.postponed.lock().push(changes, self.cx)
    }

    async fn default_value(&self, table: &Arc<Table>, _position: usize) -> Result<Value> {
        Err(unexpected_action(table))
    }

    async fn complete(
        &self,
        table: &Arc<Table>,
        _columns: &[ColumnId],
        _changes: Vec<RowChange>,
    ) -> Result<Vec<Option<RowChange>>> {
        Err(unexpected_action(table))
    }
}

fn unexpected_action(table: &Table) -> Error {
    Error::internal(format!("a reversal has caused a foreign key action on table \"{}\"", table.name))
}
