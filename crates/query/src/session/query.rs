//! Runs the queries that only DataFusion's SQL planner can bind.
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
use atoll_model::{Error, Result, SqlType, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{BatchStream, Canceller, Execution, Prepared};
use datafusion::arrow::datatypes::{DataType, SchemaRef};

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
        let cx = self.context(txn, bound, params)?;
        Box::pin(async move { start_query(&cx, &bound.plan(&cx).await?, prepared).await }).await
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
