//! Runs the statements, other than queries and changes, that need a transaction.
//!
//! Invariant: the caller has checked the privileges of the statement's plan. Each command checks any others.

use super::block::TransactionBlock;
use super::bound::Portal;
use super::cursor::Cursors;
use super::transaction::outside_block;
use crate::statement::StatementContext;
use crate::{commands, ddl, privileges};
use atoll_model::{Error, ErrorKind, RelationName, Result, SYSTEM_SCHEMA, SqlType, Value};
use atoll_ports::cluster::TableLock;
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::read::ExplainOptions;
use atoll_query::row;
use atoll_sql::syntax::tree::{QualifiedName, Statement, TableLockMode, TableReference};

pub(super) async fn run(
    cx: &StatementContext,
    block: &TransactionBlock,
    cursors: &mut Cursors,
    portal: Portal<'_>,
) -> Result<Execution> {
    let (syntax, plan) = (&portal.bound.syntax, portal.bound.plan.as_ref());
    let parameters = plan.map(|plan| plan.parameters(portal.values, portal.types, cx.view.transaction_start));
    let parameters = parameters.transpose()?.unwrap_or_default();
    let done = |tag| Ok(Execution::Done { tag, rows: None });
    match (&syntax.statement, plan) {
        (Statement::Explain { options, .. }, Some(plan)) => {
            let lines = row::explain(plan, cx.run_context(), &parameters, &ExplainOptions::parse(options)?).await?;
            let rows = lines.into_iter().map(|line| vec![Value::Text(line)]).collect();
            Ok(Execution::Rows { columns: explain_columns(), rows, tag: "EXPLAIN" })
        }
        (Statement::DeclareCursor(declare), Some(plan)) => {
            if !declare.hold && !block.is_open() {
                return Err(outside_block("DECLARE CURSOR"));
            }
            // Without BEGIN, the transaction of a cursor WITH HOLD may end with this statement.
            let reads_all = declare.hold && !block.current.is_explicit();
            cursors.declare(cx, declare, &portal.prepared.sql, plan, parameters, reads_all).await?;
            done("DECLARE CURSOR")
        }
        (Statement::CreateTable(create), Some(plan)) => {
            commands::materialized::create_table_as(cx, create, &syntax.text, plan, &parameters).await
        }
        (Statement::Copy(copy), _) => commands::copy::run(cx, copy, plan.cloned().zip(Some(parameters))).await,
        (Statement::Lock { .. }, _) if !block.is_open() => Err(outside_block("LOCK TABLE")),
        (Statement::Lock { no_wait: true, .. }, _) => Err(Error::unsupported("LOCK TABLE ... NOWAIT is not supported")
            .hint("Use SET LOCAL lock_timeout before LOCK TABLE.")),
        (Statement::Lock { tables, mode, no_wait: false }, _) => {
            lock_tables(cx, tables, *mode).await?;
            done("LOCK TABLE")
        }
        (Statement::SetConstraints { names, deferred }, _) => {
            if block.is_open_or_warn("SET CONSTRAINTS") {
                let names: Vec<String> = names.iter().map(|name| name.name.to_string()).collect();
                cx.txn.set_constraints((!names.is_empty()).then_some(&names[..]), *deferred).await?;
            }
            done("SET CONSTRAINTS")
        }
        (statement, _) => commands::run_ddl(cx, statement, &syntax.text).await,
    }
}

pub(super) fn explain_columns() -> Vec<ResultColumn> {
    vec![ResultColumn::new("QUERY PLAN", SqlType::Text)]
}

/// Executes LOCK TABLE. Modes that do not conflict with writers take no lock, because reads need none and writes take
/// their own. A lock always covers a whole table, so ONLY makes no difference.
async fn lock_tables(cx: &StatementContext, tables: &[TableReference], mode: TableLockMode) -> Result<()> {
    let lock = match mode {
        TableLockMode::AccessShare | TableLockMode::RowShare => None,
        TableLockMode::RowExclusive => Some(TableLock::Write),
        _ => Some(TableLock::Exclusive),
    };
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
