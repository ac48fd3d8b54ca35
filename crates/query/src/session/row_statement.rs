//! Runs statements on the row executor.
//!
//! Invariant: a plan's privileges are checked against the catalog in which it runs.

use super::bound::Bound;
use super::preparing::check_result_types;
use super::routing::{self, Executor};
use super::{SqlSession, text_rows};
use crate::pg::parse::{self, Statement};
use crate::privileges;
use crate::read::{ExplainOptions, Interrupt};
use crate::row::{self, RowPlan, RunContext};
use atoll_model::{Error, ErrorKind, Result, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{BatchStream, Execution, Prepared};
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;
use std::time::{Duration, Instant};

impl SqlSession {
    fn run_context(&self, txn: &Arc<dyn Transaction>, timeout: Duration) -> RunContext {
        RunContext {
            txn: txn.clone(),
            cluster: self.engine.cluster.clone(),
            session: self.view(txn),
            interrupt: Interrupt::new(self.canceller.clone(), timeout),
        }
    }

    pub(super) async fn run_rows(
        &mut self,
        txn: &Arc<dyn Transaction>,
        plan: &Arc<RowPlan>,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<Execution> {
        let started_at = Instant::now();
        let parameters = plan.parameters(params, &prepared.param_types, self.current.start_time())?;
        let result = row::run(plan, self.run_context(txn, self.settings.statement_timeout()), parameters).await;
        plan.record_duration(started_at.elapsed());
        Ok(match result? {
            Execution::Batches { columns, schema, stream, tag } => {
                Execution::Batches { columns, schema, stream: self.make_cancellable(stream), tag }
            }
            other => other,
        })
    }

    /// Starts the query of a cursor. Each FETCH has its own timeout.
    pub(super) fn open_row_cursor(
        &self,
        txn: &Arc<dyn Transaction>,
        plan: &Arc<RowPlan>,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<BatchStream> {
        if plan.writes() {
            return Err(Error::unsupported("DECLARE CURSOR must not contain data-modifying statements in WITH"));
        }
        let parameters = plan.parameters(params, &prepared.param_types, self.current.start_time())?;
        Ok(row::open_cursor(plan, self.run_context(txn, Duration::ZERO), parameters))
    }

    /// Runs EXPLAIN. It shows the row executor's plan if the planner has none, or if `atoll.executor` is `rows`.
    pub(super) async fn explain_any(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<Execution> {
        let planned = match self.settings.executor() {
            Executor::Rows => None,
            _ => Some(self.explain(txn, bound, params.to_vec()).await),
        };
        let (catalog, identity) = (txn.catalog(), self.identity());
        let needs_row_plan =
            planned.as_ref().is_none_or(|result| result.as_ref().is_err_and(routing::may_be_planner_limit));
        let text = (needs_row_plan && is_plain_explain(&bound.statement))
            .then_some(&*prepared.sql)
            .and_then(parse::inner_statement);

        let plan = text.and_then(|text| RowPlan::bind(&text, &self.engine.definitions(&catalog), identity, &[]).ok());
        match (plan, planned) {
            (Some(plan), _) => {
                privileges::check_accesses(
                    plan.accesses(),
                    &self.authorization_context(catalog),
                    &identity.current_user,
                )?;
                Ok(text_rows("QUERY PLAN", row::explain(&plan), "EXPLAIN"))
            }
            (None, Some(result)) => result,
            (None, None) => self.explain(txn, bound, params.to_vec()).await,
        }
    }

    /// Runs a statement on the row executor after the planner has failed with `error` before it changed anything. The
    /// planner finds some of its limits only when it runs a statement.
    pub(super) async fn retry_with_rows(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Bound,
        prepared: &Prepared,
        params: &[Value],
        error: Error,
    ) -> Result<Execution> {
        let Some(mut plan) = bound.alternative.clone().filter(|_| routing::may_be_planner_limit(&error)) else {
            return Err(error);
        };
        let catalog = txn.catalog();
        if !plan.is_valid_for(&catalog, self.identity()) {
            let definitions = self.engine.definitions(&catalog);
            match RowPlan::bind(&prepared.sql, &definitions, self.identity(), &plan.declared_types) {
                Ok(rebound) => plan = Arc::new(rebound),
                Err(_) => return Err(error),
            }
        }
        if error.kind() == ErrorKind::NumericOutOfRange && !plan.computes_numerics() {
            return Err(error);
        }
        let has_effects = txn.take_replica_accesses().iter().any(|access| access.writes);
        let may_have_effects = plan.is_volatile() && !error.kind().sqlstate().starts_with(['0', '4']);
        if has_effects || may_have_effects || check_result_types(prepared, plan.columns.iter().map(|c| &c.ty)).is_err()
        {
            return Err(error);
        }
        privileges::check_accesses(
            plan.accesses(),
            &self.authorization_context(catalog),
            &self.identity().current_user,
        )?;
        // An error at a site may have aborted the transaction there, and the planner needs less memory.
        self.run_rows(txn, &plan, prepared, params).await.map_err(|second| {
            if second.kind().sqlstate().starts_with("25") || second.kind() == ErrorKind::OutOfMemory {
                error
            } else {
                second
            }
        })
    }
}

/// Returns true for an EXPLAIN that neither runs its statement nor asks for JSON.
fn is_plain_explain(statement: &Statement) -> bool {
    let Statement::Sql(ast) = statement else { return false };
    let Ast::Explain { analyze, verbose, format, options, .. } = ast.as_ref() else { return false };
    ExplainOptions::parse(*analyze, *verbose, format.as_ref(), options.as_deref())
        .is_ok_and(|options| !options.analyze && !options.json)
}
