//! Execution of the steps of a bound DDL statement.
//!
//! Invariant: privileges are checked before the first step, and again once the catalog is locked. The generated queries
//! and changes are not checked separately, because the role need not be able to read a table that it owns.

use super::unreplicated;
use crate::ddl::{self, Binder, BoundDdl, DdlStep};
use crate::privileges;
use crate::statement::StatementContext;
use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, CatalogCommand, EXACT_TYPES_FORMAT, Error, RelationName, Result, TableChange,
};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::Notice;
use atoll_query::row::{BindOptions, RowPlan};
use atoll_sql::syntax::tree::Dml;
use std::sync::Arc;

/// Binds a statement against the transaction's current catalog. New columns get exact types, unless a node may be
/// unable to read them.
pub(super) async fn bind_with(
    cx: &StatementContext,
    text: &str,
    bind: impl Fn(&Binder<'_>) -> Result<BoundDdl>,
) -> Result<BoundDdl> {
    let definitions = cx.definitions();
    let binder = |exact_types| Binder {
        session: Some(&*cx.view),
        exact_types,
        ..Binder::new(&definitions, cx.identity(), text)
    };
    let bound = bind(&binder(true))?;
    let needs_newer_format = bound.steps.iter().any(adds_exact_column) && !definitions.catalog().uses_exact_types();
    if !needs_newer_format || cx.shared.cluster.maintenance().supports_catalog_format(EXACT_TYPES_FORMAT).await {
        return Ok(bound);
    }
    let mut bound = bind(&binder(false))?;
    bound.notices.push(Notice {
        severity: "NOTICE",
        sqlstate: "00000",
        message: "the new numeric, interval, jsonb and array columns have the limits of earlier releases".to_owned(),
        hint: Some("To avoid these limits, create the columns while all nodes are upgraded and running."),
    });
    Ok(bound)
}

fn adds_exact_column(step: &DdlStep) -> bool {
    let DdlStep::Apply(command) = step else { return false };
    let columns = match command {
        CatalogCommand::CreateTable(table)
        | CatalogCommand::CreateTopic { table, .. }
        | CatalogCommand::CreateMaterialized { table, .. } => table.columns.as_slice(),
        CatalogCommand::AlterTable { change: TableChange::AddColumn(column), .. } => std::slice::from_ref(column),
        _ => &[],
    };
    columns.iter().any(|column| column.ty.is_exact())
}

/// Authorizes and executes the steps of a statement. Each step sees the catalog that the previous ones produced.
pub(super) async fn execute(cx: &StatementContext, bound: BoundDdl) -> Result<()> {
    let BoundDdl { steps, notices, tag } = bound;
    let initial_catalog = cx.catalog();
    privileges::check_steps(&steps, &initial_catalog, cx.identity())?;
    // Some DDL statements have no catalog command, but must still be checked against the latest catalog.
    recheck_privileges(cx, &steps, &initial_catalog)?;
    notices.into_iter().for_each(|notice| cx.notice(notice));
    let mut is_first_command = true;
    for step in &steps {
        match step {
            DdlStep::Apply(command) => {
                apply_as_owner(&cx.txn, command.clone(), &cx.identity().current_user).await?;
                if std::mem::take(&mut is_first_command) {
                    recheck_privileges(cx, &steps, &initial_catalog)?;
                }
                cx.shared.external.prepare(&cx.catalog(), command).await?;
                // ALTER TABLE also creates a table when it rewrites one, but sends no notice.
                if tag == "CREATE TABLE" {
                    unreplicated::notify(cx, command);
                }
            }
            DdlStep::Check { locked_tables, query, error } => {
                if finds_row(cx, locked_tables, query).await? {
                    return Err(error.clone());
                }
            }
            DdlStep::Run(statement) => drop(cx.execute(&bind_generated(cx, statement)?, vec![]).await?),
            DdlStep::Restart { sequence, value } => restart_sequence(cx, &initial_catalog, sequence, *value).await?,
        }
    }
    for message in cx.catalog().newly_disabled_endpoints(&initial_catalog) {
        cx.notice(Notice { severity: "WARNING", sqlstate: "01000", message, hint: None });
    }
    Ok(())
}

/// Rechecks privileges if the catalog has changed since `checked`. The first command acquires the catalog lock, and may
/// have waited for other DDL that changed the privileges.
fn recheck_privileges(cx: &StatementContext, steps: &[DdlStep], checked: &Catalog) -> Result<()> {
    let latest = cx.shared.cluster.catalog();
    if latest.version <= checked.version { Ok(()) } else { privileges::check_steps(steps, &latest, cx.identity()) }
}

fn bind_generated(cx: &StatementContext, statement: &Dml) -> Result<Arc<RowPlan>> {
    cx.bind(statement, BindOptions { is_internal: true, ..BindOptions::default() }).map_err(Error::without_position)
}

/// Locks tables against writes, and then returns true if `query` finds a row.
async fn finds_row(cx: &StatementContext, locked_tables: &[RelationName], query: &Dml) -> Result<bool> {
    let catalog = cx.catalog();
    let tables: Vec<_> = locked_tables.iter().filter_map(|name| catalog.table(name).cloned()).collect();
    cx.txn.lock_definitions(&tables).await?;
    Ok(!cx.rows(&bind_generated(cx, query)?, &[]).await?.is_empty())
}

async fn restart_sequence(
    cx: &StatementContext,
    initial_catalog: &Catalog,
    name: &RelationName,
    value: i64,
) -> Result<()> {
    let id = cx.catalog().sequence(name).map(|sequence| sequence.id).ok_or_else(|| ddl::undefined_table(name))?;
    cx.shared.cluster.sequences().set_sequence(id, value, false).await?;
    // RESTART gives the sequence a new ID, but must not change its `currval`.
    if let Some(previous) = initial_catalog.sequence(name) {
        cx.carry_over_currval(previous.id, id);
    }
    Ok(())
}

/// Applies an authorized catalog command, and makes `owner` the owner of the objects that it creates.
pub(super) async fn apply_as_owner(txn: &Arc<dyn Transaction>, command: CatalogCommand, owner: &str) -> Result<()> {
    let created = match &command {
        CatalogCommand::CreateTable(new) => vec![new.name.clone()],
        CatalogCommand::CreateTopic { table, .. } | CatalogCommand::CreateMaterialized { table, .. } => {
            vec![table.name.clone()]
        }
        CatalogCommand::CreateSequence(new) => vec![new.name.clone()],
        // A replaced object keeps its owner.
        CatalogCommand::CreateView { name, .. } if txn.catalog().view(name).is_none() => vec![name.clone()],
        CatalogCommand::CreateEndpoint { definition, .. } if txn.catalog().endpoint(&definition.name()).is_none() => {
            vec![RelationName::public(&definition.name())]
        }
        CatalogCommand::CreateConsumer { definition, .. } if txn.catalog().consumer(&definition.name).is_none() => {
            vec![definition.queue_table_name(), definition.dead_letter_table_name()]
        }
        _ => vec![],
    };
    txn.apply(command).await?;
    if owner != BOOTSTRAP_ROLE {
        for relation in created {
            txn.apply(CatalogCommand::SetOwner { relation, owner: owner.into() }).await?;
        }
    }
    Ok(())
}
