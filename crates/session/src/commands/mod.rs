//! Execution of DDL, COPY and the statements that administer the cluster.
//!
//! Invariant: each command checks its own privileges before it changes anything.

pub(crate) mod analyze;
mod blocking;
mod changefeed;
pub(crate) mod cluster;
mod computed;
pub(crate) mod copy;
mod copy_files;
mod copy_listing;
mod data_steps;
mod deferred;
mod derived_index;
mod event_triggers;
pub(crate) mod explain;
pub(crate) mod extension_members;
mod extensions;
mod index_fill;
mod index_progress;
pub(crate) mod large_load;
mod large_objects;
mod lock_table;
mod locks;
pub(crate) mod materialized;
mod namespaces;
mod object_ids;
pub(crate) mod online;
mod outcome;
mod ownership;
mod phase;
mod read_progress;
mod reindex;
pub(crate) mod row_versions;
mod staging;
mod steps;
pub(crate) mod subscription;
mod template;
pub(crate) mod temporary;
pub(crate) mod triggers;
pub(crate) mod undo;
mod unreplicated;
mod unsupported;
pub(crate) mod utility;

pub(crate) use namespaces::{login_lock, run_ddl};

use crate::ddl::{self, BoundDdl};
use crate::statement::{StatementContext, channels};
use crate::{privileges, services};
use atoll_model::{BOOTSTRAP_ROLE, Error, ErrorKind, Result};
use atoll_ports::session::Execution;
use atoll_ports::site::Isolation;
use atoll_sql::syntax::tree::{ImportForeignSchema, Statement};
use outcome::{done, with_table_schema};

/// Binds and runs a DDL statement that was parsed from `text`.
async fn bind_and_run(cx: &StatementContext, statement: &Statement, text: &str) -> Result<Execution> {
    if let Some(tag) = Box::pin(large_objects::run(cx, statement)).await? {
        return Ok(done(tag));
    }
    online::concurrently::warn_in_block(cx, statement);
    let prepared = Box::pin(online::prepare(cx, statement, text)).await;
    if let Some(switch) = prepared.map_err(|error| with_table_schema(cx, statement, error))? {
        return execute(cx, statement, switch).await;
    }
    loop {
        cx.with_binder(|binder| privileges::check_before_binding(statement, &cx.authorization(), binder))?;
        if !locks::lock_target(cx, statement).await? {
            break;
        }
    }
    let bound = match statement {
        // A refresh never blocks readers, with or without CONCURRENTLY.
        Statement::RefreshMaterializedView { name, with_data, concurrently } => {
            // No refresh blocks readers.
            if *concurrently && !*with_data {
                let message = "REFRESH options CONCURRENTLY and WITH NO DATA cannot be used together";
                return Err(Error::new(ErrorKind::Syntax, message));
            }
            return materialized::refresh(cx, name, *with_data).await;
        }
        Statement::Changefeed(name, action) => return Box::pin(changefeed::run(cx, name, action, text)).await,
        Statement::Listen(name) => return channels::listen(&cx.view, name).map(|()| done("LISTEN")),
        Statement::Unlisten(name) => return channels::unlisten(&cx.view, name.as_deref()).map(|()| done("UNLISTEN")),
        Statement::Notify { channel, payload } => {
            return channels::notify(&cx.view, channel, payload.as_deref().unwrap_or("")).map(|()| done("NOTIFY"));
        }
        Statement::Reindex(statement) => return Box::pin(online::reindex(cx, statement)).await,
        Statement::ImportForeignSchema(import) => bind_import(cx, import, text).await?,
        _ => {
            check_consumer(cx, statement).await?;
            let unsupported = || unsupported::error(statement);
            steps::bind_with(cx, text, &|binder| ddl::bind(statement, binder)?.ok_or_else(unsupported)).await?
        }
    };
    execute(cx, statement, bound).await
}

async fn execute(cx: &StatementContext, statement: &Statement, bound: BoundDdl) -> Result<Execution> {
    let tag = bound.tag;
    Box::pin(steps::execute(cx, bound)).await.map_err(|error| with_table_schema(cx, statement, error))?;
    Ok(done(tag))
}

/// Creates the current database's tables of large objects in the session's transaction, unless they exist.
pub(crate) async fn create_large_object_tables(cx: &StatementContext) -> Result<()> {
    let run = cx.run_context();
    let cx = cx.restricted_to(BOOTSTRAP_ROLE);
    run.nesting.begin_utility(&run).await?;
    steps::execute(&cx, steps::bind_with(&cx, "", &large_objects::bind_tables).await?).await
}

/// Fetches the definitions of a site's tables, and binds their adoption.
async fn bind_import(cx: &StatementContext, import: &ImportForeignSchema, text: &str) -> Result<BoundDdl> {
    ddl::check_import(import)?;
    let catalog = cx.catalog();
    let site = catalog
        .sites()
        .named(&import.server)
        .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("site \"{}\" does not exist", import.server)))?;
    let tables = cx.shared.cluster.sites().site_tables(site.id, &import.schema).await?;
    steps::bind_with(cx, text, &|binder| ddl::import_schema(binder, site, import, &tables)).await
}

/// Makes the checks of CREATE CONSUMER and ALTER CONSUMER that need the transaction.
async fn check_consumer(cx: &StatementContext, statement: &Statement) -> Result<()> {
    let is_consumer_ddl = matches!(statement, Statement::CreateConsumer(_) | Statement::AlterConsumer { .. });
    if is_consumer_ddl && cx.txn.options().isolation != Isolation::ReadCommitted {
        // Events committed after the transaction's snapshot would be missed.
        let message = "consumers can only be created or altered at isolation level READ COMMITTED";
        return Err(Error::new(ErrorKind::ActiveTransaction, message));
    }
    if let Statement::CreateConsumer(create) = statement {
        services::consumers::check(cx, &cx.with_binder(|binder| ddl::consumer_definition(binder, create))?).await?;
    }
    Ok(())
}
