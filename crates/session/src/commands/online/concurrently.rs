//! CREATE INDEX CONCURRENTLY outside a transaction block. It builds its index like any online schema change, but on a
//! table of any size and at any site. As in PostgreSQL, the index is not hidden, and stays invalid if the build fails.

use super::index_build::Target;
use crate::commands::event_triggers::{self, Command};
use crate::commands::outcome::{done, with_table_schema};
use crate::commands::{index_progress, locks, phase, reindex, steps};
use crate::ddl::{self, Binder, DdlStep};
use crate::privileges;
use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, Error, RelationName, Result, SiteEngine, Table};
use atoll_ports::progress::{IndexCommand, IndexPhase};
use atoll_ports::session::Execution;
use atoll_sql::syntax::tree::Statement;

/// Returns true if [`run`] must run a statement that is alone in its transaction.
pub(crate) fn applies(statement: &Statement) -> bool {
    matches!(statement, Statement::CreateIndex(create) if create.concurrently)
}

/// Warns if a statement that runs in the client's transaction has asked for a concurrent build.
pub(in crate::commands) fn warn_in_block(cx: &StatementContext, statement: &Statement) {
    if applies(statement) {
        reindex::warn_of_blocking(cx, reindex::IN_BLOCK);
    }
}

/// Runs a statement for which [`applies`] is true. The transaction of `cx` stays unused.
pub(crate) async fn run(cx: &StatementContext, statement: &Statement, text: &str) -> Result<Execution> {
    let mut command = None;
    if event_triggers::exist(cx) {
        let start = |cx: StatementContext| async move { Command::start(&cx, statement).await };
        command = Some(phase::run(cx, start).await?);
    }
    Box::pin(create_index(cx, statement, text)).await.map_err(|error| with_table_schema(cx, statement, error))?;
    if let Some(command) = &command {
        phase::run(cx, |cx: StatementContext| async move { command.end(&cx).await }).await?;
    }
    Ok(done("CREATE INDEX"))
}

async fn create_index(cx: &StatementContext, statement: &Statement, text: &str) -> Result<()> {
    cx.with_binder(|binder| privileges::check_before_binding(statement, &cx.authorization(), binder))?;
    let progress =
        &index_progress::start(cx, IndexCommand::CreateConcurrently, locks::target(cx, statement).as_deref());
    let bind =
        &|binder: &Binder<'_>| ddl::bind(statement, binder)?.ok_or_else(|| Error::internal("statement is not DDL"));
    let declare = |cx: StatementContext| async move {
        progress.update(|state| state.phase = IndexPhase::WaitingToBuild);
        let mut bound = steps::bind_with(&cx, text, bind).await?;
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
    let Some((target, name)) = phase::run(cx, declare).await? else { return Ok(()) };
    // The declaration has committed. Its report would hide that of the build.
    cx.view.session.commands.end_statement();
    progress.update(|state| state.phase = IndexPhase::Building);
    let build = async {
        target.fill(cx, progress).await?;
        target.advance(cx, true).await
    };
    let result = build.await.or_else(|error| target.ignore_if_rebuilt(cx, &name, error));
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
    reindex::warn_of_blocking(cx, circumstance);
    false
}

fn has_external_member(catalog: &Catalog, table: &Table) -> bool {
    let sites = table.fragments.iter().flat_map(|fragment| fragment.all_replicas());
    let mut members =
        sites.filter(|site| catalog.sites().is_group(*site)).flat_map(|group| catalog.sites().storage_sites(group));
    members.any(|site| catalog.sites().get(&site).is_some_and(|site| site.engine != SiteEngine::Embedded))
}
