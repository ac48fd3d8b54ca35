//! CREATE INDEX CONCURRENTLY, REINDEX CONCURRENTLY and VALIDATE CONSTRAINT outside a transaction block. Each runs as a
//! series of transactions.
//!
//! An index passes through three states. Each starts with a short exclusive lock on the table, so all writers agree on
//! the state.
//!
//! 1. It is invalid. Writers write no entries on embedded sites, and external databases build their own B-trees.
//! 2. It has a *pending* flag, a hidden column that is true in all older rows and NULL in new ones. Writers maintain
//!    the entries of the rows without the flag, and the build clears it with ordinary updates.
//! 3. It is valid. No write sets the flag, so the build is complete when one snapshot has none.
//!
//! Invariant: a transaction that locks the catalog or excludes a table's writers reads no rows.

mod build;

use super::event_triggers::{self, Command};
use super::outcome::{done, with_table_schema};
use super::{data_steps, index_progress, locks, phase, reindex, steps};
use crate::ddl::{self, Binder, BoundDdl, DdlStep, Upgrade};
use crate::privileges;
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, Error, NewIndex, RelationId, RelationName, Result, SiteEngine, Table, TableChange,
};
use atoll_ports::progress::{IndexCommand, IndexPhase, Progress};
use atoll_ports::session::{Execution, Notice};
use atoll_sql::syntax::tree::{Reindex, Statement, TableAction};
use build::Target;

/// Returns true if [`run`] must run a statement that is alone in its transaction. An event trigger must be able to undo
/// ALTER TABLE, which then needs a single transaction.
pub(crate) fn applies(cx: &StatementContext, statement: &Statement) -> bool {
    is_requested(statement) && !(matches!(statement, Statement::AlterTable(_)) && event_triggers::exist(cx))
}

/// Returns true for a statement that should not block writers.
fn is_requested(statement: &Statement) -> bool {
    match statement {
        Statement::CreateIndex(create) => create.concurrently,
        Statement::Reindex(reindex) => {
            let option = reindex.options.iter().rfind(|option| option.name == "concurrently");
            option.is_some_and(|option| matches!(super::copy::boolean(option), Ok(true)))
        }
        Statement::AlterTable(alter) => {
            alter.actions.iter().all(|own| matches!(own, TableAction::ValidateConstraint(_)))
        }
        _ => false,
    }
}

/// Warns if a statement that runs in the client's transaction has asked for a concurrent build.
pub(super) fn warn_in_block(cx: &StatementContext, statement: &Statement) {
    if is_requested(statement) && !matches!(statement, Statement::AlterTable(_)) {
        warn(cx, "inside a transaction block");
    }
}

fn warn(cx: &StatementContext, circumstance: &str) {
    let message = format!("CONCURRENTLY has no effect {circumstance}, so writes to the table wait for the commit");
    cx.notice(Notice::new("WARNING", "01000", message));
}

/// Runs a statement for which [`applies`] is true. The transaction of `cx` stays unused.
pub(crate) async fn run(cx: &StatementContext, statement: &Statement, text: &str) -> Result<Execution> {
    if !event_triggers::exist(cx) {
        return run_alone(cx, statement, text).await;
    }
    let start = |cx: StatementContext| async move { Command::start(&cx, statement).await };
    let command = &phase::shared(cx, start).await?;
    let execution = Box::pin(run_alone(cx, statement, text)).await?;
    let end = |cx: StatementContext| async move { command.end(&cx).await };
    phase::shared(cx, end).await.map(|()| execution)
}

/// Runs a statement without its event triggers.
async fn run_alone(cx: &StatementContext, statement: &Statement, text: &str) -> Result<Execution> {
    cx.with_binder(|binder| privileges::check_before_binding(statement, &cx.authorization(), binder))?;
    let bind =
        |binder: &Binder<'_>| ddl::bind(statement, binder)?.ok_or_else(|| Error::internal("statement is not DDL"));
    let result = match statement {
        Statement::Reindex(statement) => reindex_all(cx, statement).await.map(|()| done("REINDEX")),
        Statement::CreateIndex(_) => create_index(cx, statement, text, &bind).await.map(|()| done("CREATE INDEX")),
        _ => validate(cx, text, &bind).await.map(|()| done("ALTER TABLE")),
    };
    result.map_err(|error| with_table_schema(cx, statement, error))
}

type Bind<'a> = &'a (dyn Fn(&Binder<'_>) -> Result<BoundDdl> + Sync);

/// Binds a statement under its locks, and waits for the current writers of its table.
async fn bind_after_writers(cx: &StatementContext, text: &str, bind: Bind<'_>) -> Result<BoundDdl> {
    let bound = steps::bind_with(cx, text, bind).await?;
    let catalog = cx.catalog();
    let command = bound.steps.iter().find_map(DdlStep::command);
    if let Some(CatalogCommand::CreateIndex { table, .. } | CatalogCommand::AlterTable { table, .. }) = command
        && let Some(table) = catalog.table(table)
    {
        cx.txn.wait_for_writers(table.id).await?;
    }
    Ok(bound)
}

async fn create_index(cx: &StatementContext, statement: &Statement, text: &str, bind: Bind<'_>) -> Result<()> {
    let progress =
        &index_progress::start(cx, IndexCommand::CreateConcurrently, locks::target(cx, statement).as_deref());
    let declare = |cx: StatementContext| async move {
        progress.update(|state| state.phase = IndexPhase::WaitingToBuild);
        let mut bound = bind_after_writers(&cx, text, bind).await?;
        progress.update(|state| state.phase = IndexPhase::Building);
        let mut indexed = None;
        for step in &mut bound.steps {
            if let DdlStep::Apply(CatalogCommand::CreateIndex { table, index }) = step {
                index.concurrently = can_build_concurrently(&cx, table);
                indexed = index.concurrently.then(|| table.clone());
            }
        }
        Box::pin(steps::execute(&cx, bound)).await?;
        let table = indexed.and_then(|name| cx.catalog().table(name).cloned());
        Ok(table.and_then(|table| {
            let index = table.declared_indexes().last()?;
            Some((Target { table: table.id, index: index.id }, index.name.clone()))
        }))
    };
    let Some((target, name)) = phase::exclusive(cx, declare).await? else { return Ok(()) };
    let result = target.complete(cx, progress).await.or_else(|error| target.ignore_if_rebuilt(cx, &name, error));
    result.map_err(|error| match error.hint_text() {
        Some(_) => error,
        None => error.hint("The index is invalid. Drop it, or complete it with REINDEX INDEX CONCURRENTLY."),
    })
}

/// Warns and returns false if a table's index can only be built at once.
fn can_build_concurrently(cx: &StatementContext, name: &RelationName) -> bool {
    let catalog = cx.catalog();
    let Some(table) = catalog.table(name).filter(|_| !catalog.schemas().is_temporary(name.schema())) else {
        return false;
    };
    let circumstance = if table.leaderless().is_some() || catalog.topics().contains_key(&table.id) {
        "on a leaderless table or a topic"
    } else if has_external_member(&catalog, table) {
        "in a replica group of external databases"
    } else {
        return true;
    };
    warn(cx, circumstance);
    false
}

fn has_external_member(catalog: &Catalog, table: &Table) -> bool {
    let sites = table.fragments.iter().flat_map(|fragment| fragment.all_replicas());
    let mut members =
        sites.filter(|site| catalog.sites().is_group(*site)).flat_map(|group| catalog.sites().storage_sites(group));
    members.any(|site| catalog.sites().get(&site).is_some_and(|site| site.engine != SiteEngine::Embedded))
}

async fn reindex_all(cx: &StatementContext, statement: &Reindex) -> Result<()> {
    reindex::check_options(statement)?;
    for (id, name) in cx.with_binder(|binder| ddl::reindex_targets(binder, statement))? {
        let table = reindex::current_table(&cx.catalog(), id)?;
        let progress = index_progress::start(cx, IndexCommand::ReindexConcurrently, Some(&*table));
        index_progress::set_index(&progress, &cx.catalog(), &table, &name);
        if let Some(index) = table.indexes.iter().find(|index| index.name == name) {
            let target = Target { table: id, index: index.id };
            let ignore_if_rebuilt = |error| target.ignore_if_rebuilt(cx, &name, error);
            if index.invalid {
                target.complete(cx, &progress).await.or_else(ignore_if_rebuilt)?;
            } else if reindex::has_other_sort_keys(cx, &table, &name) {
                warn(cx, "on an index with sort keys of another version");
                renew(cx, id, &name, &progress).await?;
            } else if !index.hidden.is_empty() {
                target.update_rows(cx, &progress).await.or_else(ignore_if_rebuilt)?;
            }
        }
        if reindex::find_upgrade(cx, id, &name)?.is_some() {
            Box::pin(upgrade(cx, id, &name, &progress)).await?;
        }
        if !reindex::global_indexes_named(&table, &name).is_empty() {
            rebuild_global(cx, id, &name).await?;
        }
    }
    Ok(())
}

async fn renew(cx: &StatementContext, table: RelationId, name: &str, progress: &Progress) -> Result<()> {
    let rebuild = |cx: StatementContext| async move {
        cx.txn.wait_for_writers(table).await?;
        locks::lock_relations(&cx, &[table]).await?;
        reindex::renew(&cx, table, name, progress).await
    };
    phase::exclusive(cx, rebuild).await
}

async fn rebuild_global(cx: &StatementContext, table: RelationId, name: &str) -> Result<()> {
    let replace = |cx: StatementContext| async move {
        cx.txn.wait_for_writers(table).await?;
        locks::lock_relations(&cx, &[table]).await?;
        reindex::rebuild_global(&cx, table, name).await
    };
    phase::exclusive(cx, replace).await
}

/// Builds the new part of an outdated index. Queries use the old one meanwhile.
async fn upgrade(cx: &StatementContext, table: RelationId, name: &str, progress: &Progress) -> Result<()> {
    let declare = |cx: StatementContext| async move {
        cx.txn.wait_for_writers(table).await?;
        locks::lock_relations(&cx, &[table]).await?;
        let Some(upgrade) = reindex::find_upgrade(&cx, table, name)? else { return Ok(None) };
        let definition = reindex::current_table(&cx.catalog(), table)?;
        let is_constraint = matches!(&upgrade, Upgrade::Layout(_, new) if new.constraint);
        if is_constraint {
            warn(&cx, "on an exclusion constraint");
        }
        if is_constraint || !can_build_concurrently(&cx, &definition.name) {
            return reindex::upgrade_at_once(&cx, table, upgrade, progress).await.map(|()| None);
        }
        Ok(Some(match upgrade {
            Upgrade::Order(order) => (None, reindex::set_order(&cx, table, order, true).await?),
            Upgrade::Layout(old, new) => {
                (Some(old), reindex::create(&cx, table, NewIndex { concurrently: true, ..new }, progress).await?)
            }
        }))
    };
    let Some((old, new)) = phase::exclusive(cx, declare).await? else { return Ok(()) };
    Target { table, index: new }.complete(cx, progress).await?;
    let Some(old) = old else { return Ok(()) };
    let session = &cx.view.session;
    for message in session.new_graphs.wait(&*cx.shared.cluster, &session.commands).await? {
        cx.notice(Notice::new("WARNING", "01000", message));
    }
    let replace = |cx: StatementContext| async move {
        cx.txn.wait_for_writers(table).await?;
        locks::lock_relations(&cx, &[table]).await?;
        reindex::alter(&cx, table, TableChange::ReplaceIndex { old, new }).await
    };
    phase::exclusive(cx, replace).await
}

async fn validate(cx: &StatementContext, text: &str, bind: Bind<'_>) -> Result<()> {
    let scan = |cx: StatementContext| async move {
        let catalog = cx.catalog();
        let bound = cx.with_binder(bind)?;
        privileges::check_steps(&bound.steps, &catalog, cx.identity())?;
        for position in data_steps::enforced_checks(&catalog, &catalog, &bound.steps) {
            data_steps::check_enforced(&cx, &bound.steps[position]).await?;
        }
        Ok((catalog, bound.steps.iter().filter_map(DdlStep::command).cloned().collect::<Vec<_>>()))
    };
    let (scanned, commands) = &phase::shared(cx, scan).await?;
    let mark = |cx: StatementContext| async move {
        let mut bound = bind_after_writers(&cx, text, bind).await?;
        // If DDL has intervened, the rows are checked again.
        if bound.steps.iter().filter_map(DdlStep::command).eq(commands) {
            for position in data_steps::enforced_checks(&cx.catalog(), scanned, &bound.steps).into_iter().rev() {
                bound.steps.remove(position);
            }
        }
        Box::pin(steps::execute(&cx, bound)).await
    };
    phase::exclusive(cx, mark).await
}
