//! The statements, other than queries and changes, that both clients and routines can run in a transaction.
//!
//! Invariant: each command checks the privileges that it needs beyond those of the statement's plan.

use super::event_triggers::{self, Command};
use super::{explain, extensions};
use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{Error, Result, effort};
use atoll_ports::session::Execution;
use atoll_query::row::{self, AuthorizedPlan, ClientRoutes};
use atoll_sql::syntax::tree::{CopyRelation, Dml, Statement, TableSource};
use atoll_sql::types::Datum;
use std::borrow::Cow;

/// Returns the query or change that a statement runs, if any.
pub(crate) fn dml_of(statement: &Statement) -> Result<Option<Cow<'_, Dml>>> {
    let query = match statement {
        Statement::Dml(dml) => return Ok(Some(Cow::Borrowed(dml))),
        Statement::Copy(copy) if let CopyRelation::Query(dml) = &copy.relation => return Ok(Some(Cow::Borrowed(dml))),
        Statement::Explain { statement, .. } => {
            return match &**statement {
                Statement::Dml(_) | Statement::DeclareCursor(_) | Statement::CreateTable(_) => dml_of(statement),
                Statement::Execute(_) => Err(Error::unsupported("EXPLAIN EXECUTE is not supported in this context")),
                _ => Ok(None),
            };
        }
        Statement::DeclareCursor(declare) => Box::new(declare.query.clone()),
        Statement::CreateTable(create) if let Some(query) = &create.query => match &query.source {
            TableSource::Query(query) => query.clone(),
            TableSource::Execute(_) => {
                return Err(Error::unsupported("CREATE TABLE AS EXECUTE is not supported in this context"));
            }
        },
        _ => return Ok(None),
    };
    Ok(Some(Cow::Owned(Dml::Query(query))))
}

/// Runs a statement that was parsed from `text`. `plan` is that of its [query](dml_of).
pub(crate) async fn run(
    cx: &StatementContext,
    statement: &Statement,
    text: &str,
    plan: Option<AuthorizedPlan<'_>>,
    parameters: Vec<Datum>,
) -> Result<Execution> {
    let Some(extension) = cx.view.session.extension_script.get() else {
        return run_with_events(cx, statement, text, plan, parameters).await;
    };
    let execution = Box::pin(run_with_events(cx, statement, text, plan, parameters)).await?;
    let executed = explain::executed(statement);
    cx.with_binder(|binder| ddl::extension_members::check_skipped(binder, executed, extension))?;
    Ok(execution)
}

async fn run_with_events(
    cx: &StatementContext,
    statement: &Statement,
    text: &str,
    plan: Option<AuthorizedPlan<'_>>,
    parameters: Vec<Datum>,
) -> Result<Execution> {
    if !event_triggers::exist(cx) {
        return run_alone(cx, statement, text, plan, parameters).await;
    }
    let executed = explain::executed(statement);
    let command = Box::pin(Command::start(cx, executed)).await?;
    let execution = Box::pin(run_alone(cx, statement, text, plan, parameters)).await.map_err(Error::after_effects)?;
    Box::pin(command.end(cx)).await.map(|()| execution)
}

/// Runs a statement without its event triggers.
async fn run_alone(
    cx: &StatementContext,
    statement: &Statement,
    text: &str,
    plan: Option<AuthorizedPlan<'_>>,
    parameters: Vec<Datum>,
) -> Result<Execution> {
    let done = |tag| Ok(Execution::Done { tag, rows: None });
    match (statement, plan) {
        (Statement::Explain { options, statement }, _) => {
            Box::pin(explain::run(cx, options, statement, text, plan, &parameters, ClientRoutes::default())).await
        }
        (Statement::CreateTable(create), Some(plan)) => {
            super::materialized::create_table_as(cx, &cx.run_context(), create, text, plan, &parameters).await
        }
        (Statement::CreateDatabase { name, options }, _) => {
            Box::pin(super::template::create_database(cx, statement, name, options, text)).await
        }
        (Statement::CreateExtension(create), _) => {
            extensions::create(cx, create, &[]).await?;
            done("CREATE EXTENSION")
        }
        (Statement::UpdateExtension { name, version }, _) => {
            Box::pin(extensions::update(cx, name, version.as_deref())).await?;
            done("ALTER EXTENSION")
        }
        (Statement::UndoTransaction { id, options }, _) => Box::pin(super::undo::run(cx, id, options)).await,
        (Statement::Lock { tables, mode, no_wait }, _) => {
            super::lock_table::run(cx, tables, *mode, *no_wait).await?;
            done("LOCK TABLE")
        }
        (Statement::SetConstraints { names, deferred }, _) => {
            let names = cx.with_binder(|binder| ddl::constraint_names(binder, names))?;
            let checked = cx.txn.set_constraints((!names.is_empty()).then_some(&names[..]), *deferred).await;
            checked.map_err(|error| row::redact_violation(error, &*cx.txn, cx.identity(), &[]))?;
            row::fire_deferred_triggers(&cx.run_context(), false).await?;
            done("SET CONSTRAINTS")
        }
        _ => {
            // A routine that runs DDL is not short.
            effort::add_steps(effort::MILLISECOND);
            super::run_ddl(cx, statement, text).await
        }
    }
}
