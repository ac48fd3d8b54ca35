//! A client's CALL and DO, whose routines may end the transaction.
//!
//! Invariant: they may do so only if the statement is alone in its transaction. It is not retried afterwards.

use super::block::TransactionBlock;
use super::bound::Portal;
use super::control;
use super::cursor::Cursors;
use crate::routines::{self, TransactionControl};
use crate::statement::StatementContext;
use atoll_model::{Error, Result};
use atoll_ports::session::Execution;
use atoll_query::row::AuthorizedPlan;
use atoll_sql::syntax::tree::Statement;
use futures::future::BoxFuture;
use tokio::sync::Mutex;

struct Control<'a>(Mutex<(&'a mut TransactionBlock, &'a mut Cursors)>);

impl TransactionControl for Control<'_> {
    fn end(&self, commit: bool, chain: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut session = self.0.lock().await;
            let (block, cursors) = &mut *session;
            block.apply_pending_settings();
            let options = block.options();
            control::end_transaction(block, cursors, commit).await?;
            if chain {
                block.set_options(options)?;
            }
            block.transaction()?.begin_statement().await
        })
    }

    fn context(&self) -> BoxFuture<'_, Result<StatementContext>> {
        Box::pin(async move {
            let mut session = self.0.lock().await;
            let (block, cursors) = &mut *session;
            block.transaction().map(|txn| block.context(txn, cursors.rows()))
        })
    }
}

pub(super) async fn run(
    cx: &StatementContext,
    block: &mut TransactionBlock,
    cursors: &mut Cursors,
    portal: Portal<'_>,
    plan: Option<AuthorizedPlan<'_>>,
    is_first: bool,
) -> Result<Execution> {
    let control = (is_first && !block.is_open()).then_some(Control(Mutex::new((block, cursors))));
    let control = control.as_ref().map(|control| control as &dyn TransactionControl);
    match (&portal.bound.syntax.statement, plan) {
        (Statement::Do { language, code }, _) => {
            routines::run_block(cx, language.as_deref(), code, control).await?;
            Ok(Execution::Done { tag: "DO", rows: None })
        }
        (_, Some(plan)) => {
            let parameters = plan.parameters(portal.values, portal.types, cx.view.transaction_start)?;
            routines::call(cx, plan, &parameters, control).await
        }
        (_, None) => Err(Error::internal("CALL has no plan")),
    }
}
