//! The statements, other than queries and changes, that both clients and routines can run in a transaction.
//!
//! Invariant: the caller has checked the privileges of the statement's plan. Each command checks any others.

use crate::statement::StatementContext;
use crate::{ddl, privileges};
use atoll_model::{Error, ErrorKind, RelationName, Result, SYSTEM_SCHEMA, SqlType, Value};
use atoll_ports::cluster::TableLock;
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::read::ExplainOptions;
use atoll_query::row::{self, RowPlan};
use atoll_sql::syntax::tree::{
    CopyRelation, Dml, QualifiedName, Statement, TableLockMode, TableReference, TableSource,
};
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
                Statement::Execute(_) => "EXECUTE in a routine",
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
                return Err(Error::unsupported("CREATE TABLE AS EXECUTE in a routine is not supported"));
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
    let done = |tag| Ok(Execution::Done { tag, rows: None });
    match (statement, plan) {
        (Statement::Explain { options, .. }, Some(plan)) => {
            let lines = row::explain(plan, cx.run_context(), &parameters, &ExplainOptions::parse(options)?).await?;
            let rows = lines.into_iter().map(|line| vec![Value::Text(line)]).collect();
            Ok(Execution::Rows { columns: explain_columns(), rows, tag: "EXPLAIN" })
        }
        (Statement::CreateTable(create), Some(plan)) => {
            super::materialized::create_table_as(cx, create, text, plan, &parameters).await
        }
        (Statement::Lock { tables, mode, no_wait }, _) => {
            lock_tables(cx, tables, *mode, *no_wait).await?;
            done("LOCK TABLE")
        }
        (Statement::SetConstraints { names, deferred }, _) => {
            let names = cx.with_binder(|binder| ddl::constraint_names(binder, names))?;
            let checked = cx.txn.set_constraints((!names.is_empty()).then_some(&names[..]), *deferred).await;
            checked.map_err(|error| row::redact_violation(error, &*cx.txn, cx.identity(), &[]))?;
            row::fire_deferred_triggers(&cx.run_context(), false).await?;
            done("SET CONSTRAINTS")
        }
        _ => super::run_ddl(cx, statement, text).await,
    }
}

pub(crate) fn explain_columns() -> Vec<ResultColumn> {
    vec![ResultColumn::new("QUERY PLAN", SqlType::Text)]
}

/// Executes LOCK TABLE. Modes that do not conflict with writers take no lock, because reads need none and writes take
/// their own. A lock always covers a whole table, so ONLY makes no difference.
async fn lock_tables(
    cx: &StatementContext,
    tables: &[TableReference],
    mode: TableLockMode,
    no_wait: bool,
) -> Result<()> {
    let lock = match mode {
        TableLockMode::AccessShare | TableLockMode::RowShare => None,
        TableLockMode::RowExclusive => Some(TableLock::Write),
        _ => Some(TableLock::Exclusive),
    };
    if no_wait && lock.is_some() {
        return Err(Error::unsupported("LOCK TABLE ... NOWAIT is not supported in this mode")
            .hint("Use SET LOCAL lock_timeout before LOCK TABLE."));
    }
    let names = tables.iter().map(|table| catalog_name(cx, &table.name)).collect::<Result<Vec<_>>>()?;
    for name in &names {
        privileges::check_lock(&cx.authorization(), &cx.identity().current_user, name, mode)?;
    }
    for name in names {
        let catalog = cx.catalog();
        let table = match (catalog.table(&name), catalog.fragment(&name)) {
            (Some(table), _) | (_, Some((table, _))) => table,
            _ if catalog.names.contains_key(&name) => {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table")));
            }
            _ => return Err(ddl::undefined_table(&name)),
        };
        if let Some(lock) = lock {
            cx.txn.lock_table(table, lock).await?;
        }
    }
    Ok(())
}

/// Returns the catalog's name for a table of a user schema or of `atoll`.
fn catalog_name(cx: &StatementContext, name: &QualifiedName) -> Result<RelationName> {
    match name.qualifiers.as_slice() {
        [schema] if schema == "atoll" => Ok(RelationName::public(&format!("{SYSTEM_SCHEMA}{}", name.name))),
        _ => cx.with_binder(|binder| binder.relation_name(name)),
    }
}
