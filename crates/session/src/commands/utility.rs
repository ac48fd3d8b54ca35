//! The statements, other than queries and changes, that both clients and routines can run in a transaction.
//!
//! Invariant: the caller has checked the privileges of the statement's plan. Each command checks any others.

use super::event_triggers::{self, Command};
use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{Error, Result, SqlType, Value, effort};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::read::ExplainOptions;
use atoll_query::row::{self, RowPlan};
use atoll_sql::syntax::tree::{CopyRelation, Dml, Statement, TableSource};
use atoll_sql::types::Datum;
use std::borrow::Cow;
use std::sync::Arc;

/// Returns the query or change that a statement runs, if any.
pub(crate) fn dml_of(statement: &Statement) -> Result<Option<Cow<'_, Dml>>> {
    let query = match statement {
        Statement::Dml(dml) => return Ok(Some(Cow::Borrowed(dml))),
        Statement::Copy(copy) if let CopyRelation::Query(dml) = &copy.relation => return Ok(Some(Cow::Borrowed(dml))),
        Statement::Explain { statement, .. } => {
            let command = match &**statement {
                Statement::Dml(_) => return dml_of(statement),
                Statement::Execute(_) => "EXECUTE in this context",
                Statement::DeclareCursor(_) => "DECLARE",
                Statement::RefreshMaterializedView { .. } => "REFRESH",
                _ => "CREATE",
            };
            return Err(Error::unsupported(format!("EXPLAIN {command} is not supported")));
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
    plan: Option<&Arc<RowPlan>>,
    parameters: Vec<Datum>,
) -> Result<Execution> {
    if !event_triggers::exist(cx) {
        return run_alone(cx, statement, text, plan, parameters).await;
    }
    let command = Box::pin(Command::start(cx, statement)).await?;
    let execution = Box::pin(run_alone(cx, statement, text, plan, parameters)).await.map_err(Error::after_effects)?;
    Box::pin(command.end(cx, statement)).await.map(|()| execution)
}

/// Runs a statement without its event triggers.
async fn run_alone(
    cx: &StatementContext,
    statement: &Statement,
    text: &str,
    plan: Option<&Arc<RowPlan>>,
    parameters: Vec<Datum>,
) -> Result<Execution> {
    let done = |tag| Ok(Execution::Done { tag, rows: None });
    match (statement, plan) {
        (Statement::Explain { options, .. }, Some(plan)) => {
            let options = ExplainOptions::parse(options, cx.settings().explains_internally())?;
            let lines = row::explain(plan, cx.run_context(), &parameters, &options).await?;
            let rows = lines.into_iter().map(|line| vec![Value::Text(line)]).collect();
            Ok(Execution::Rows { columns: explain_columns(&options).into(), rows, tag: "EXPLAIN" })
        }
        (Statement::CreateTable(create), Some(plan)) => {
            super::materialized::create_table_as(cx, create, text, plan, &parameters).await
        }
        (Statement::CreateDatabase { name, options }, _) => {
            Box::pin(super::template::create_database(cx, statement, name, options, text)).await
        }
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

/// Returns the result column of EXPLAIN. The internal format keeps the type that it had in earlier releases.
pub(crate) fn explain_columns(options: &ExplainOptions) -> Vec<ResultColumn> {
    vec![ResultColumn::new("QUERY PLAN", if options.json && !options.internal { SqlType::Json } else { SqlType::Text })]
}
