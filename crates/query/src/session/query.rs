//! Query execution: tries the fast path (a small plan) first, and falls back to the general planner.
//!
//! Invariant: an error in the first batch is returned as the statement's error, so the statement can be retried before
//! the client has received any rows.

use super::bound::Bound;
use super::context::{self, StatementContext};
use super::preparing::check_result_types;
use super::settings::Settings;
use super::{SqlSession, deadline, locking, timed_out, volatile_ctes};
use crate::dml;
use crate::pg::parse::Statement;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{BatchStream, Canceller, Execution, Prepared};
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::runtime::SpawnedTask;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use futures::{StreamExt as _, stream};
use std::pin::Pin;
use std::sync::Arc;

impl SqlSession {
    /// Applies [`cancellable_stream`] with this session's canceller and settings.
    pub(super) fn make_cancellable(&self, stream: BatchStream) -> BatchStream {
        cancellable_stream(&self.canceller, &self.settings, stream)
    }

    pub(super) async fn query(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: Vec<Value>,
    ) -> Result<Execution> {
        if bound.has_locking_clause || bound.materializes_ctes {
            return Box::pin(run_with_materialization(self.context(txn, bound, params)?, bound, prepared)).await;
        }
        let params = dml::params::with_fixed_scale(&bound.param_types, params).into_owned();
        let optimized = match bound.cached_plan(&txn.catalog()).filter(|optimized| optimized.is_compiled()) {
            Some(optimized) => optimized,
            None => Box::pin(bound.optimize(&self.context(txn, bound, vec![])?)).await?,
        };
        let small_plan = optimized.small_plan().filter(|_| self.settings.small_plans());
        let expected_short = small_plan.is_some_and(|small_plan| small_plan.is_likely_short());
        if let Some(small_plan) = small_plan
            && let Some(arguments) = optimized.arguments(&params, &bound.param_types, &bound.identity.zone)?
            && let Some(batch) = small_plan.run(&**txn, &*self.engine.cluster, arguments).await?
        {
            return stream_result(
                prepared,
                batch.schema(),
                stream::iter((batch.num_rows() > 0).then_some(Ok(batch))).boxed(),
            );
        }
        let (cx, bound, prepared) = (self.context(txn, bound, params)?, bound.clone(), prepared.clone());
        let general_query = Box::pin(async move { start_query(&cx, &bound.plan(&cx).await?, &prepared).await });
        // The query was expected to be short, so it started on a thread shared with other connections. Move it to the
        // worker runtime.
        let Some(workers) = self.engine.workers.get().filter(|_| expected_short) else { return general_query.await };
        let task = {
            let _runtime_guard = workers.enter();
            SpawnedTask::spawn(general_query)
        };
        task.join_unwind()
            .await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::AdminShutdown, "server is shutting down")))
    }
}

/// Runs a query with parts that must be materialized before planning, because they lock rows or must run exactly once.
async fn run_with_materialization(cx: StatementContext, bound: &Bound, prepared: &Prepared) -> Result<Execution> {
    let Statement::Sql(ast) = bound.statement.as_ref() else { return Err(Error::internal("statement is not a query")) };
    let mut ast = ast.as_ref().clone();
    dml::params::substitute(&mut ast, &cx.param_types, &cx.params)?;
    locking::materialize_locking_subqueries(&cx, &mut ast).await?;
    volatile_ctes::materialize_volatile_ctes(&cx, &mut ast).await?;
    if let Ast::Query(query) = &ast
        && !query.locks.is_empty()
    {
        let (_, rows) = locking::run(&cx, query).await?;
        return Ok(Execution::Rows { columns: prepared.columns.clone(), rows, tag: "SELECT" });
    }
    let plan = context::plan(&cx.state, ast).await?;
    start_query(&cx, &cx.engine.optimize(&cx.state, &plan)?, prepared).await
}

/// Starts a plan and waits for its first batch.
async fn start_query(cx: &StatementContext, plan: &LogicalPlan, prepared: &Prepared) -> Result<Execution> {
    let (schema, stream) = cx.execute(plan).await?;
    let mut stream = cancellable_stream(&cx.canceller, &cx.session_view.settings, stream).peekable();
    if let Some(Err(error)) = Pin::new(&mut stream).next_if(Result::is_err).await {
        return Err(error);
    }
    stream_result(prepared, schema, stream.boxed())
}

fn stream_result(prepared: &Prepared, schema: SchemaRef, stream: BatchStream) -> Result<Execution> {
    let types = context::types_of(&schema)?;
    check_result_types(prepared, types.iter())?;
    // A parameter's value can give a column a larger scale than the one described to the client at prepare time.
    let mut columns = prepared.columns.clone();
    for (column, ty) in columns.iter_mut().zip(types) {
        if let SqlType::Numeric(Some((_, scale))) = ty
            && matches!(column.ty.arrow(), DataType::Decimal128(_, described) if described < scale)
        {
            column.ty = ty;
        }
    }
    Ok(Execution::Batches { columns, schema, stream, tag: "SELECT" })
}

/// Wraps a stream so that it fails on a cancel request or when `statement_timeout` expires.
fn cancellable_stream(canceller: &Arc<Canceller>, settings: &Settings, stream: BatchStream) -> BatchStream {
    let canceller = canceller.clone();
    let timeout = settings.statement_timeout();
    let stop = async move {
        tokio::select! {
            () = canceller.cancelled() => context::cancelled(),
            () = deadline(timeout) => timed_out(),
        }
    };
    stream::unfold((stream, Box::pin(stop), false), |(mut stream, mut stop, ended)| async move {
        if ended {
            return None;
        }
        tokio::select! {
            biased;
            error = &mut stop => Some((Err(error), (stream, stop, true))),
            item = stream.next() => item.map(|i| { let ended = i.is_err(); (i, (stream, stop, ended)) }),
        }
    })
    .boxed()
}
