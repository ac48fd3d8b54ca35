//! Builds and runs the statements of background jobs.
//!
//! Invariant: a job's statement runs like a client's, so it is authorized, appears in `pg_stat_activity`, and can be
//! cancelled.

use crate::session::{SqlSession, generated};
use atoll_model::{Error, Result, Row, SqlType, Value};
use atoll_ports::session::{Execution, ParameterType, Prepared, Session as _};
use atoll_query::rows;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Dml, Expr, Query, SortDirection, SortKey, Statement};
use atoll_sql::types::result_text;
use futures::TryStreamExt as _;
use std::sync::Arc;

/// The type and value of a parameter.
pub(super) type Parameter = (SqlType, Value);

/// Returns a `timestamptz` parameter, given in microseconds since the Unix epoch.
pub(super) fn time(micros: i64) -> Parameter {
    (SqlType::TimestampTz(None), Value::TimestampTz(micros))
}

/// Builds `column operator $parameter`.
pub(super) fn compare(column: &str, operator: &str, parameter: u32) -> Expr {
    build::binary(build::column(column), operator, build::parameter(parameter))
}

/// Adds `ORDER BY columns LIMIT count` to a query.
pub(super) fn first_rows(query: Query, columns: &[&str], count: usize) -> Query {
    let key =
        |column: &&str| SortKey { expr: build::column(column), direction: SortDirection::Ascending, nulls_first: None };
    Query { order_by: columns.iter().map(key).collect(), limit: Some(build::integer(count as u64)), ..query }
}

/// The result of a statement.
pub(super) struct StatementOutput {
    pub(super) rows: Vec<Row>,
    /// The number of affected rows.
    pub(super) count: u64,
}

/// Commits the session's transaction, or rolls it back if the given result is an error.
pub(super) async fn finish_transaction<T>(mut session: SqlSession, result: Result<T>) -> Result<T> {
    let end_result = session.sync(result.is_err()).await;
    result.and_then(|value| end_result.map(|()| value))
}

/// Runs a query or a change as the only statement of a transaction, and returns its rows.
pub(super) async fn run_and_commit(
    mut session: SqlSession,
    statement: Dml,
    parameters: &[Parameter],
) -> Result<Vec<Row>> {
    let result = run(&mut session, statement, parameters).await;
    Ok(finish_transaction(session, result).await?.rows)
}

/// Runs a query or a change to completion.
pub(super) async fn run(session: &mut SqlSession, statement: Dml, parameters: &[Parameter]) -> Result<StatementOutput> {
    run_statement(session, Statement::Dml(statement), parameters).await
}

/// Runs a statement to completion.
pub(super) async fn run_statement(
    session: &mut SqlSession,
    statement: Statement,
    parameters: &[Parameter],
) -> Result<StatementOutput> {
    let types: Vec<_> = parameters.iter().map(|(ty, _)| Some(ParameterType::Stored(ty.clone()))).collect();
    let values = parameters.iter().map(|(_, value)| value.clone()).collect();
    let prepared = session.prepare(generated(statement), &types).await?;
    execute(session, &prepared, values).await
}

/// Runs the text of one statement to completion.
pub(super) async fn run_text(session: &mut SqlSession, sql: &str, parameters: &[Parameter]) -> Result<StatementOutput> {
    let types: Vec<_> = parameters.iter().map(|(ty, _)| Some(ParameterType::Stored(ty.clone()))).collect();
    let values = parameters.iter().map(|(_, value)| value.clone()).collect();
    let statement = session.parse(sql)?.pop().ok_or_else(|| Error::internal("internal statement is empty"))?;
    let prepared = session.prepare(statement, &types).await?;
    execute(session, &prepared, values).await
}

/// Runs a prepared statement to completion.
pub(super) async fn execute(
    session: &mut SqlSession,
    prepared: &Arc<Prepared>,
    values: Vec<Value>,
) -> Result<StatementOutput> {
    let mut rows = match session.execute(prepared, values).await? {
        Execution::Done { rows, .. } => return Ok(StatementOutput { rows: vec![], count: rows.unwrap_or_default() }),
        Execution::Rows { rows, .. } => rows,
        Execution::Batches { columns, mut stream, .. } => {
            let types: Vec<SqlType> = columns.iter().map(|column| column.ty.clone()).collect();
            let mut all = vec![];
            while let Some(batch) = stream.try_next().await? {
                all.extend(rows::from_batch(&batch, &types)?);
            }
            all
        }
        _ => return Err(Error::internal("internal statement has an unexpected result")),
    };
    rows.iter_mut().flatten().for_each(keep_exact_text);
    Ok(StatementOutput { count: rows.len() as u64, rows })
}

/// Drops the text that is meant for display, because a job may pass a result on as a parameter.
fn keep_exact_text(value: &mut Value) {
    match value {
        Value::Text(text) if result_text::is_pair(text) => *text = result_text::exact(text).to_owned(),
        Value::Array(elements) => elements.iter_mut().for_each(keep_exact_text),
        _ => {}
    }
}
