//! Runs the statements, other than queries and changes, that need a transaction.
//!
//! Invariant: each command checks the privileges that it needs beyond those of the statement's plan.

use super::block::TransactionBlock;
use super::bound::Portal;
use super::cursor::Cursors;
use super::routing::Client;
use super::transaction::outside_block;
use crate::commands;
use crate::statement::StatementContext;
use atoll_model::Result;
use atoll_ports::session::Execution;
use atoll_query::row::AuthorizedPlan;
use atoll_sql::syntax::tree::Statement;

pub(super) async fn run(
    cx: &StatementContext,
    block: &TransactionBlock,
    cursors: &mut Cursors,
    portal: Portal<'_>,
    plan: Option<AuthorizedPlan<'_>>,
    is_first: bool,
) -> Result<Execution> {
    let syntax = &portal.bound.syntax;
    let parameters = plan.map(|plan| plan.parameters(portal.values, portal.types, cx.view.transaction_start));
    let parameters = parameters.transpose()?.unwrap_or_default();
    let done = |tag| Ok(Execution::Done { tag, rows: None });
    match (&syntax.statement, plan) {
        (Statement::DeclareCursor(declare), Some(plan)) => {
            if !declare.hold && !block.is_open() {
                return Err(outside_block("DECLARE CURSOR"));
            }
            // Without BEGIN, the transaction of a cursor WITH HOLD may end with this statement.
            let reads_all = declare.hold && !block.current.is_explicit();
            cursors.declare(cx, declare, &portal.prepared.sql, plan, parameters, reads_all).await?;
            done("DECLARE CURSOR")
        }
        (Statement::Explain { options, statement }, Some(plan)) if matches!(**statement, Statement::Dml(_)) => {
            let client = Client::new(block, cursors, &cx.txn, portal, is_first).routes(&plan)?;
            Box::pin(commands::explain::run(cx, options, statement, &syntax.text, Some(plan), &parameters, client))
                .await
        }
        (Statement::Copy(copy), _) => commands::copy::run(cx, copy, plan.zip(Some(parameters))).await,
        (Statement::Subscription(name, action), _) => {
            let is_in_block = block.is_open();
            Box::pin(commands::subscription::run(cx, name, action, is_in_block)).await
        }
        (Statement::Lock { .. }, _) if !block.is_open() => Err(outside_block("LOCK TABLE")),
        (Statement::SetConstraints { .. }, _) if !block.is_open_or_warn("SET CONSTRAINTS") => done("SET CONSTRAINTS"),
        (statement, _) => commands::utility::run(cx, statement, &syntax.text, plan, parameters).await,
    }
}
