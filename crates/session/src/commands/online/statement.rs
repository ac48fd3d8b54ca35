//! Prepares ALTER TABLE and CREATE INDEX, and binds their switch.

use super::column_fill::ColumnWork;
use super::plan::{Plan, plan};
use super::preparation::{self, Completed, Stages};
use super::rekey;
use super::task::{self, Task, Work};
use crate::commands::{blocking, locks, steps};
use crate::ddl::{self, Binder, BoundDdl, DdlStep};
use crate::privileges;
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Footprint, PreparationStep, PreparedPart, RekeyStep, RelationId, Result,
    Table, TableChange, probes,
};
use atoll_query::schema::Definitions;
use atoll_sql::syntax::tree::{ColumnAction, Statement, TableAction};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The tasks of a statement, each with its hidden parts.
type Declared = Vec<(Task, Vec<PreparedPart>)>;

/// Prepares a statement if that spares the writers of a large table a wait. Returns the steps of its switch, under
/// their locks, or `None` if the statement must run as it is.
pub(in crate::commands) async fn prepare(
    cx: &StatementContext,
    statement: &Statement,
    text: &str,
) -> Result<Option<BoundDdl>> {
    let Some(table) = locks::altered_table(cx, statement) else { return Ok(None) };
    if moves_partitions(statement) || !blocking::is_shared(cx, &table) || table.leaderless().is_some() {
        return Ok(None);
    }
    let is_staged = AtomicBool::new(false);
    let mut change = Change { statement, text, table: table.id, converted: vec![], is_staged: &is_staged };
    change.check_privileges(cx)?;
    if changes_types(statement) {
        let Some(converted) = Box::pin(change.choose_conversions(cx, &table)).await? else { return Ok(None) };
        change.converted = converted;
    }
    if !change.should_prepare(cx, &table).await {
        return Ok(None);
    }
    let initial_catalog = cx.catalog();
    let Some(completed) = preparation::run(cx, table.id, &change).await? else { return Ok(None) };
    locks::lock_relations(cx, &[table.id]).await?;
    change.check_privileges(cx)?;
    let mut bound = steps::bind_with(cx, text, &|binder| change.bind_switch(binder, &completed)).await?;
    if let Some(fill) = column_work(&completed.declared) {
        check_same_routines(&initial_catalog, &cx.txn.latest_catalog(), &fill.expressions())?;
        // The table must not stay locked while a later step waits for the writers of another one.
        cx.txn.lock_changed_tables(bound.steps.iter().filter_map(DdlStep::command).cloned().collect()).await?;
        Box::pin(fill.finish(cx, table.id, &mut bound.steps)).await?;
    }
    Ok(Some(bound))
}

/// Fails if a routine that the expressions call has been replaced. Each version may have computed some of the rows.
fn check_same_routines(before: &Catalog, after: &Catalog, expressions: &[String]) -> Result<()> {
    for (_, old, new) in after.routines().changes_since(before.routines()) {
        if let Some(routine) = old.filter(|old| new.is_some_and(|new| new != *old))
            && expressions.iter().any(|expression| preparation::mentions(expression, routine.name.as_str()))
        {
            let message = format!("function \"{}\" was changed while the statement was running", routine.name);
            return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the statement."));
        }
    }
    Ok(())
}

/// Returns the shadow columns of a statement.
fn column_work(declared: &Declared) -> Option<&ColumnWork> {
    declared.iter().find_map(|(task, _)| match &task.work {
        Work::Columns { fill, .. } => fill.as_deref(),
        _ => None,
    })
}

/// Returns true if the declared tasks serve those of a new plan.
fn serves(declared: &Declared, tasks: &[Task]) -> bool {
    tasks.len() == declared.len() && tasks.iter().zip(declared).all(|(task, (done, _))| task.is_served_by(done))
}

fn moves_partitions(statement: &Statement) -> bool {
    let moves =
        |action: &TableAction| matches!(action, TableAction::AttachPartition(_) | TableAction::DetachPartition { .. });
    matches!(statement, Statement::AlterTable(alter) if alter.actions.iter().any(moves))
}

fn changes_types(statement: &Statement) -> bool {
    let sets_type = |action: &TableAction| match action {
        TableAction::AlterColumn { action, .. } => matches!(**action, ColumnAction::SetType { .. }),
        _ => false,
    };
    matches!(statement, Statement::AlterTable(alter) if alter.actions.iter().any(sets_type))
}

/// A statement with the table that it alters.
struct Change<'a> {
    statement: &'a Statement,
    text: &'a str,
    table: RelationId,
    /// The integer columns that it converts instead of widening them in place.
    converted: Vec<String>,
    /// True if the last rekey has staged the rows for a changefeed.
    is_staged: &'a AtomicBool,
}

impl Change<'_> {
    fn check_privileges(&self, cx: &StatementContext) -> Result<()> {
        cx.with_binder(|binder| privileges::check_before_binding(self.statement, &cx.authorization(), binder))
    }

    fn bind(&self, binder: &Binder<'_>) -> Result<BoundDdl> {
        let binder = Binder { converted_columns: &self.converted, ..*binder };
        ddl::bind(self.statement, &binder)?.ok_or_else(|| Error::internal("statement is not DDL"))
    }

    /// Binds, authorizes and plans the statement, as if the table had no hidden parts.
    fn plan(&self, binder: &Binder<'_>) -> Result<(BoundDdl, Option<Plan>)> {
        let mut definitions = binder.definitions.clone();
        if let Some(table) = binder.catalog.tables().get(&self.table).filter(|table| table.preparation.is_some()) {
            definitions = Arc::new(Definitions::new(Arc::new(binder.catalog.apply(&discard(table, vec![]))?)));
        }
        let binder = Binder { catalog: definitions.catalog(), definitions: &definitions, ..*binder };
        let bound = self.bind(&binder)?;
        privileges::check_steps(&bound.steps, binder.catalog, binder.identity)?;
        // The steps report the errors of their commands when they run.
        let table = binder.catalog.tables().get(&self.table);
        let planned = table.and_then(|table| plan(binder.catalog, table, &bound.steps).ok());
        Ok((bound, planned))
    }

    /// Chooses the widened columns to convert. A conversion writes every row, but it can be prepared where a widening
    /// in place would block. Returns `None` if the statement must rewrite many rows under its lock either way.
    async fn choose_conversions(&self, cx: &StatementContext, table: &Arc<Table>) -> Result<Option<Vec<String>>> {
        let widened = self.widened_columns(cx);
        if widened.is_empty()
            || !preparation::can_hide_parts(cx, table)
            || !preparation::can_delegate(cx, table, Footprint::default())
            || !blocking::is_large(cx, table, 0..table.fragments.len()).await
        {
            return Ok(Some(vec![]));
        }
        let mut required = vec![];
        let mut optional = vec![];
        for column in &widened {
            if blocking::widening_is_large(cx, table, column).await? {
                required.push(column.clone());
            } else {
                optional.push(column.clone());
            }
        }
        // The cheapest choice comes first.
        let mut choices = vec![required.clone()];
        for column in optional {
            choices.push([required.clone(), vec![column]].concat());
        }
        choices.push(widened);
        for converted in choices {
            let change = Change { converted, ..*self };
            if change.covers_all_steps(cx) && (change.converted.is_empty() || change.should_prepare(cx, table).await) {
                return Ok(Some(change.converted));
            }
        }
        Ok(required.is_empty().then(Vec::new))
    }

    /// Returns the columns that the statement widens in place, unless a rekey copies their rows anyway.
    fn widened_columns(&self, cx: &StatementContext) -> Vec<String> {
        let planned = steps::with_exact_binder(cx, self.text, |binder| self.plan(binder));
        let Ok((bound, Some(Plan { rekey: None, .. }))) = planned else { return vec![] };
        let catalog = cx.catalog();
        let widened = bound.steps.iter().filter_map(|step| blocking::widened_by(&catalog, step));
        widened.map(|(_, column)| column.name.clone()).collect()
    }

    fn covers_all_steps(&self, cx: &StatementContext) -> bool {
        let planned = steps::with_exact_binder(cx, self.text, |binder| self.plan(binder));
        let Ok((bound, Some(planned))) = planned else { return false };
        planned.covers(&cx.catalog(), &bound.steps)
    }

    async fn should_prepare(&self, cx: &StatementContext, table: &Arc<Table>) -> bool {
        let planned = steps::with_exact_binder(cx, self.text, |binder| self.plan(binder));
        let Ok((bound, Some(Plan { tasks, result, .. }))) = planned else { return false };
        let expressions: Vec<String> = tasks.iter().flat_map(Task::expressions).collect();
        let columns = tasks.iter().filter(|task| matches!(task.work, Work::Columns { .. }));
        let values: Vec<String> = columns.flat_map(Task::expressions).collect();
        if tasks.is_empty()
            || values.iter().any(|expression| preparation::value_depends_on_own_changes(cx, expression))
            || expressions.iter().any(|expression| preparation::depends_on_own_changes(cx, expression))
            || preparation::types_depend_on_own_changes(cx, table, &result, &expressions)
            || !preparation::can_delegate(cx, table, locks::footprint_of(&cx.catalog(), result, &bound.steps))
        {
            return false;
        }
        // VALIDATE CONSTRAINT blocks no writer in PostgreSQL either.
        if !tasks.iter().any(Task::needs_hidden_parts) {
            return true;
        }
        preparation::can_hide_parts(cx, table) && blocking::is_large(cx, table, 0..table.fragments.len()).await
    }

    /// Binds the statement, and replaces the steps whose work is done.
    fn bind_switch(&self, binder: &Binder<'_>, completed: &Completed<Declared>) -> Result<BoundDdl> {
        let (mut bound, planned) = self.plan(binder)?;
        let Some(table) = binder.catalog.tables().get(&self.table) else { return Ok(bound) };
        // A changefeed may have been created since the copy.
        let lacks_events = binder.catalog.logging().has_changefeed(table.id) && !self.is_staged.load(Ordering::Relaxed);
        let planned = planned.filter(|own| {
            completed.holds_in(binder.catalog)
                && serves(&completed.declared, &own.tasks)
                && own
                    .rekey
                    .as_ref()
                    .is_none_or(|rekey| !lacks_events && rekey.is_served_by(binder.catalog, table, &own.result))
        });
        let mut kept = vec![];
        if let Some(planned) = planned {
            for (task, (_, parts)) in planned.tasks.iter().zip(&completed.declared).rev() {
                bound.steps.splice(task.steps.clone(), task.switch(table, parts));
                kept.extend(parts.iter().filter(|part| task::is_published(part)).cloned());
            }
            if planned.rekey.is_some() {
                bound.steps = rekey::switch(table, bound.steps);
                return Ok(bound);
            }
        } else {
            probes::rare("schema change: the work is outdated at the switch");
        }
        if table.preparation.is_some()
            && (kept.len() < table.hidden_parts().len() || !table.partition_members.is_empty())
        {
            bound.steps.insert(0, DdlStep::Replace(discard(table, kept)));
        }
        Ok(bound)
    }

    /// Plans the statement in the catalog of a side transaction, and returns the step that creates its targets. The
    /// constants are those of the statement's own transaction, so `now()` has the value that the switch will see.
    fn first_rekey_step(
        &self,
        cx: &StatementContext,
        side: &StatementContext,
        declared: &Declared,
    ) -> Result<Option<RekeyStep>> {
        let definitions = side.definitions();
        steps::with_exact_binder(cx, self.text, |binder| {
            let binder = Binder { catalog: definitions.catalog(), definitions: &definitions, ..*binder };
            match self.plan(&binder)?.1 {
                Some(Plan { tasks, result, rekey: Some(rekey) }) if serves(declared, &tasks) => {
                    rekey.first_step(&binder, self.table, result)
                }
                _ => Ok(None),
            }
        })
    }

    async fn declare_tasks(&self, cx: &StatementContext) -> Result<(Declared, Vec<PreparedPart>)> {
        self.check_privileges(cx)?;
        // The locks of the whole statement keep the objects that the parts use from being dropped.
        let bound = steps::bind_with(cx, self.text, &|binder| self.bind(binder)).await?;
        let catalog = cx.catalog();
        let tasks = match catalog.tables().get(&self.table) {
            Some(table) => plan(&catalog, table, &bound.steps)?.tasks,
            None => vec![],
        };
        let mut declared = vec![];
        let mut all_parts = vec![];
        for task in tasks {
            let parts = task.declare(cx, self.table).await?;
            all_parts.extend(parts.iter().cloned());
            declared.push((task, parts));
        }
        Ok((declared, all_parts))
    }
}

impl Stages for Change<'_> {
    type Declared = Declared;

    fn declare<'a>(&'a self, cx: &'a StatementContext) -> BoxFuture<'a, Result<(Declared, Vec<PreparedPart>)>> {
        Box::pin(self.declare_tasks(cx))
    }

    fn work<'a>(&'a self, cx: &'a StatementContext, declared: &'a Declared) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for (task, parts) in declared {
                task.work(cx, self.table, parts).await?;
            }
            if declared.iter().any(|(task, _)| task.work == Work::Targets) {
                let first_step = |side: &StatementContext| self.first_rekey_step(cx, side, declared);
                let is_staged = Box::pin(rekey::copy(cx, self.table, &first_step, column_work(declared))).await?;
                self.is_staged.store(is_staged, Ordering::Relaxed);
            }
            Ok(())
        })
    }
}

fn discard(table: &Table, kept: Vec<PreparedPart>) -> CatalogCommand {
    let change = TableChange::Preparation(PreparationStep::Discard { kept });
    CatalogCommand::AlterTable { table: table.name.clone(), change }
}
