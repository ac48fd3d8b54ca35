//! Runs statements on the row executor.
//!
//! Invariant: a plan's privileges are checked against the catalog in which it runs.

use super::bound::{Bound, Kind};
use super::preparing::check_result_types;
use super::routing::{self, Executor};
use super::{SqlSession, text_rows};
use crate::pg::parse::{self, Statement};
use crate::privileges;
use crate::read::{ExplainOptions, Interrupt};
use crate::row::{self, RowPlan, RunContext};
use atoll_model::{Error, ErrorKind, Result, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{BatchStream, Execution, Prepared, ResultColumn};
use atoll_sql::types::Datum;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::runtime::SpawnedTask;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;

use std::time::{Duration, Instant};

impl SqlSession {
    fn run_context(&self, txn: &Arc<dyn Transaction>, timeout: Duration) -> RunContext {
        RunContext {
            txn: txn.clone(),
            engine: self.engine.read_engine.clone(),
            started_at: crate::clock::now(),
            allows_batches: self.settings.executor() != Executor::Rows,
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
        let cx = self.run_context(txn, self.settings.statement_timeout());
        if self.may_be_large_query(plan) {
            return self.run_query(plan, cx, parameters).await;
        }
        let result = row::run(plan, cx, parameters).await;
        if !plan.may_be_large {
            plan.history.record_duration(started_at.elapsed());
        }
        Ok(match result? {
            Execution::Batches { columns, schema, stream, tag } => {
                Execution::Batches { columns, schema, stream: self.make_cancellable(stream), tag }
            }
            other => other,
        })
    }

    pub(super) fn may_be_large_query(&self, plan: &RowPlan) -> bool {
        plan.may_be_large && !plan.writes() && self.settings.executor() != Executor::Rows
    }

    /// Runs a query of unknown size.
    async fn run_query(&mut self, plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
        let (started_at, is_inline, columns) = (Instant::now(), plan.history.is_likely_short(), plan.columns.clone());
        // A remote site gets one statement from the batch executor, instead of one for each lookup.
        let may_be_small = self.settings.small_plans() && !plan.has_effects && !plan.reads_remote_site(&*cx.cluster);
        if may_be_small
            && plan.history.begin_run()
            && let Some(rows) = row::run_small(plan, &cx, &parameters).await?
        {
            plan.history.record_duration(started_at.elapsed());
            return Ok(Execution::Rows { columns, rows, tag: "SELECT" });
        }
        let query = Box::pin(cx.interrupt.clone().scope(row::run_large(plan.clone(), cx, parameters)));
        let stream = match self.engine.workers.get().filter(|_| is_inline) {
            None => query.await?,
            // The query has started on a thread that it shares with other connections.
            Some(workers) => {
                let task = {
                    let _runtime_guard = workers.enter();
                    SpawnedTask::spawn(query)
                };
                task.join_unwind()
                    .await
                    .map_err(|_| Error::new(ErrorKind::AdminShutdown, "server is shutting down"))??
            }
        };
        let (schema, stream) = (Arc::new(Schema::empty()), self.make_cancellable(stream));
        Ok(Execution::Batches { columns, schema, stream, tag: "SELECT" })
    }

    /// Starts the query of a cursor. Each FETCH has its own timeout.
    pub(super) async fn open_row_cursor(
        &mut self,
        txn: &Arc<dyn Transaction>,
        plan: &Arc<RowPlan>,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<BatchStream> {
        if plan.writes() {
            return Err(Error::unsupported("DECLARE CURSOR must not contain data-modifying statements in WITH"));
        }
        let parameters = plan.parameters(params, &prepared.param_types, self.current.start_time())?;
        let cx = self.run_context(txn, Duration::ZERO);
        Ok(if self.may_be_large_query(plan) {
            row::run_large(plan.clone(), cx, parameters).await?
        } else {
            row::open_cursor(plan, cx, parameters)
        })
    }

    /// Binds the query or change within EXPLAIN or COPY, and checks its privileges. Returns `None` if that is left to
    /// the planner.
    fn bind_inner(&self, txn: &dyn Transaction, prepared: &Prepared) -> Result<Option<Arc<RowPlan>>> {
        let (catalog, identity) = (txn.catalog(), self.identity());
        let bind = |text: String| RowPlan::bind(&text, &self.engine.definitions(&catalog), identity, &[]).ok();
        let Some(plan) = parse::inner_statement(&prepared.sql).and_then(bind) else { return Ok(None) };
        privileges::check_accesses(plan.accesses(), &self.authorization_context(catalog), &identity.current_user)?;
        Ok(Some(Arc::new(plan)))
    }

    /// Starts the query of `COPY (…) TO`, unless it needs the planner.
    pub(super) async fn start_copy_query(
        &mut self,
        txn: &Arc<dyn Transaction>,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<Option<(Vec<ResultColumn>, BatchStream)>> {
        let plan = self.bind_inner(&**txn, prepared)?.filter(|plan| plan.is_preferred() && !plan.writes_or_locks());
        let Some(plan) = plan else { return Ok(None) };
        let parameters = plan.parameters(params, &prepared.param_types, self.current.start_time())?;
        let cx = self.run_context(txn, self.settings.statement_timeout());
        Ok(Some((plan.columns.clone(), row::run_large(plan, cx, parameters).await?)))
    }

    /// Runs EXPLAIN. For a statement that writes or locks, it shows the planner's plan if there is one.
    pub(super) async fn explain_any(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<Execution> {
        let Some(plan) = self.bind_inner(&**txn, prepared)? else {
            return self.explain(txn, bound, params.to_vec()).await;
        };
        if self.settings.executor() != Executor::Rows && (plan.writes_or_locks() || !plan.is_preferred()) {
            match self.explain(txn, bound, params.to_vec()).await {
                Err(error) if routing::may_be_planner_limit(&error) => {}
                result => return result,
            }
        }
        let parameters = plan.parameters(params, &prepared.param_types, self.current.start_time())?;
        let cx = self.run_context(txn, self.settings.statement_timeout());
        let lines = row::explain(&plan, cx, &parameters, &explain_options(&bound.statement)?).await?;
        Ok(text_rows("QUERY PLAN", lines, "EXPLAIN"))
    }

    /// Runs a query through the planner after it has run out of memory. The planner can spill some operators to disk
    /// that have no lowering, such as a grouped `string_agg`.
    pub(super) async fn retry_with_planner(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Bound,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<Execution> {
        let declared: Vec<_> = prepared.param_types.iter().cloned().map(Some).collect();
        let planned =
            self.bind_for(Executor::Planner, prepared.sql.clone(), bound.statement.clone(), &declared).await?;
        check_result_types(prepared, planned.columns.iter().map(|column| &column.ty))?;
        let bound = planned.plan.clone().downcast::<Bound>().ok().filter(|bound| matches!(bound.kind, Kind::Query));
        let bound = bound.ok_or_else(|| Error::unsupported("the planner cannot run this query"))?;
        self.query(txn, &bound, &planned, params.to_vec()).await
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
        let mut plan = match bound.alternative.as_ref().filter(|_| routing::may_be_planner_limit(&error)) {
            Some(Ok(plan)) => plan.clone(),
            Some(Err(rejection))
                if error.kind() != ErrorKind::NumericOutOfRange && routing::is_better(rejection, &error) =>
            {
                return Err(rejection.error.clone().without_position());
            }
            _ => return Err(error),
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
        self.run_rows(txn, &plan, prepared, params).await.map_err(|second| row::better_error(error, second))
    }
}

fn explain_options(statement: &Statement) -> Result<ExplainOptions> {
    match statement {
        Statement::Sql(ast) if let Ast::Explain { analyze, verbose, format, options, .. } = ast.as_ref() => {
            ExplainOptions::parse(*analyze, *verbose, format.as_ref(), options.as_deref())
        }
        _ => Err(Error::internal("statement is not EXPLAIN")),
    }
}
