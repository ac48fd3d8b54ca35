//! Runs the transactions of a consumer, which executes SQL statements for the events of a topic. Each transaction
//! dequeues events and commits the effects of those statements atomically with the dequeue.
//!
//! Invariant: the result equals running the statements once per event, in order, regardless of how events are grouped
//! into transactions.

use super::batch_plan::BatchPlan;
use crate::clock;
use crate::pg::parse;
use crate::rows;
use crate::session::context::types_of;
use crate::session::{EngineShared, Events, SqlSession};
use atoll_model::{Catalog, Consumer, Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::session::{Execution, Parsed, Session};
use futures::TryStreamExt as _;
use std::sync::Arc;

/// Maximum events in a transaction that runs the statements once per event. Bounds how long it holds its locks.
const MAX_UNBATCHED_EVENTS: usize = 100;

/// Maximum events in a transaction whose batch plan may split the events into many small batches.
const MAX_SPLIT_EVENTS: usize = 1000;

/// The context for running a consumer's statements.
pub(super) struct Batch<'c> {
    pub(super) engine: &'c Arc<EngineShared>,
    pub(super) catalog: &'c Catalog,
    pub(super) consumer: &'c Consumer,
}

/// A queue of pending events. Its changes take effect when the session commits.
pub(super) trait EventQueue<E>: Send + Sync {
    /// Dequeues `events` and returns their rows.
    fn dequeue(
        &self,
        batch: &Batch<'_>,
        session: &mut SqlSession,
        events: &[E],
    ) -> impl Future<Output = Result<Events>> + Send;

    /// Dead-letters an event.
    fn dead_letter(
        &self,
        batch: &Batch<'_>,
        session: &mut SqlSession,
        event: &E,
        error: &Error,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Called after a transaction has committed. Returns the number of events that could not be converted to a row and
    /// were therefore dead-lettered by `dequeue`.
    fn on_commit(&mut self, _events: &[E]) -> usize {
        0
    }
}

impl Batch<'_> {
    /// Processes events in order. A failing batch is bisected, so that one bad event does not block the others.
    pub(super) async fn process<E: Sync>(&self, queue: &mut impl EventQueue<E>, events: &[E]) -> Result<()> {
        if events.is_empty() {
            return Ok(());
        }
        let mut plan = self.session()?.batch_plan(self.catalog, self.consumer)?;
        let per_transaction = match &plan {
            None => MAX_UNBATCHED_EVENTS,
            Some(plan) if plan.may_split() => MAX_SPLIT_EVENTS,
            Some(_) => events.len(),
        };
        let mut chunks: Vec<&[E]> = events.chunks(per_transaction).rev().collect();
        while let Some(chunk) = chunks.pop() {
            let mut session = self.session()?;
            let result = self.run_statements(&mut session, queue, plan.as_ref(), chunk).await;
            let dead_lettered = match (finish_transaction(session, result).await, chunk) {
                (Ok(()), _) => 0,
                (Err(error), [event]) if is_event_error(&error) => {
                    let mut session = self.session()?;
                    let result = queue.dead_letter(self, &mut session, event, &error).await;
                    finish_transaction(session, result).await.map(|()| 1)?
                }
                (Err(error), [_, _, ..]) if is_event_error(&error) || is_batch_too_large(&error) => {
                    let (first, second) = chunk.split_at(chunk.len() / 2);
                    chunks.extend([second, first]);
                    continue;
                }
                // The planner may reject the batched form of a statement even though it accepts the per-event form.
                (Err(error), [_, _, ..]) if plan.is_some() && is_planning_error(&error) => {
                    tracing::debug!(consumer = self.consumer.definition.name, %error, "falling back to running statements once per event");
                    plan = None;
                    chunks.push(chunk);
                    chunks = chunks.into_iter().flat_map(unbatched_chunks).collect();
                    continue;
                }
                (Err(error), _) => return Err(error),
            };
            self.record_metrics(chunk.len(), queue.on_commit(chunk).max(dead_lettered));
        }
        Ok(())
    }

    async fn run_statements<E>(
        &self,
        session: &mut SqlSession,
        queue: &impl EventQueue<E>,
        plan: Option<&BatchPlan>,
        events: &[E],
    ) -> Result<()> {
        let events = queue.dequeue(self, session, events).await?;
        session.check_plan(self.catalog, self.consumer, plan)?;
        session.process_events(&self.consumer.definition, plan, &events).await?;
        // Check again, because concurrent DDL can commit until the statements have locked their tables.
        session.check_plan(self.catalog, self.consumer, plan)
    }

    fn record_metrics(&self, events: usize, rejected: usize) {
        let definition = &self.consumer.definition;
        self.engine.jobs.record_success(self.consumer.queue_table);
        self.engine.jobs.consumers.update(self.consumer, |metrics| {
            metrics.processed += (events - rejected) as u64;
            metrics.dead_lettered += rejected as u64;
        });
        if rejected > 0 {
            tracing::warn!(
                consumer = definition.name,
                rejected,
                reasons = definition.dead_letter_table_name(),
                "events were dead-lettered"
            );
        }
    }

    /// Updates the backlog metrics. `since` is the time of the oldest pending event.
    pub(super) fn record_backlog(&self, pending_count: u64, since: Option<i64>) {
        let lag = since.map_or(0.0, clock::seconds_since);
        self.engine.statement_stats.history.record_lag(lag);
        self.engine.jobs.consumers.update(self.consumer, |metrics| {
            metrics.pending = Some(pending_count);
            metrics.lag_seconds = Some(lag);
        });
    }

    /// Opens a session with the privileges of the consumer's owner.
    pub(super) fn session(&self) -> Result<Box<SqlSession>> {
        let owner = self.catalog.owner_of(self.consumer.queue_table);
        self.engine.internal_session(owner, self.consumer.id, &format!("consumer {}", self.consumer.definition.name))
    }
}

/// Returns true if the error was caused by the events' data, rather than by a transient or general problem.
fn is_event_error(error: &Error) -> bool {
    // Cardinality violation, data exception, integrity violation, program limit.
    ["21", "22", "23", "54"].iter().any(|class| error.kind().sqlstate().starts_with(class))
}

/// Splits events into chunks, in reverse order, for transactions that run the statements once per event.
fn unbatched_chunks<E>(events: &[E]) -> Vec<&[E]> {
    events.chunks(MAX_UNBATCHED_EVENTS).rev().collect()
}

/// True for unsupported features, invalid statements and internal errors.
fn is_planning_error(error: &Error) -> bool {
    ["0A", "42", "XX"].iter().any(|class| error.kind().sqlstate().starts_with(class))
}

/// Returns true if the statement may succeed with fewer events.
fn is_batch_too_large(error: &Error) -> bool {
    error.kind() == ErrorKind::OutOfMemory
}

/// Returns the SQLSTATE and message to store with a dead-lettered event.
pub(super) fn dead_letter_reason(error: &Error) -> [Value; 2] {
    let detail = error.detail_text().map(|detail| format!(" ({detail})")).unwrap_or_default();
    // The message may quote part of a record, and text values cannot contain NUL.
    [error.kind().sqlstate().to_owned(), format!("{}{detail}", error.message()).replace('\0', " ")].map(Value::Text)
}

/// The result of a statement.
#[derive(Default)]
pub(super) struct StatementOutput {
    pub(super) rows: Vec<Row>,
    /// The number of affected rows.
    pub(super) count: u64,
}

/// Commits the session's transaction, or rolls it back if the given result is an error.
pub(super) async fn finish_transaction<T>(mut session: Box<SqlSession>, result: Result<T>) -> Result<T> {
    let end_result = session.sync(result.is_err()).await;
    result.and_then(|value| end_result.map(|()| value))
}

/// Runs a statement to completion.
pub(super) async fn run(
    session: &mut dyn Session,
    statement: Parsed,
    parameters: &[(SqlType, Value)],
) -> Result<StatementOutput> {
    let types: Vec<_> = parameters.iter().map(|(ty, _)| Some(ty.clone())).collect();
    let values = parameters.iter().map(|(_, value)| value.clone()).collect();
    let prepared = session.prepare(statement, &types).await?;
    match session.execute(&prepared, values).await? {
        Execution::Done { rows, .. } => Ok(StatementOutput { rows: vec![], count: rows.unwrap_or_default() }),
        Execution::Rows { rows, .. } => Ok(StatementOutput { count: rows.len() as u64, rows }),
        Execution::Batches { stream, .. } => {
            let batches: Vec<_> = stream.try_collect().await?;
            let mut outcome = StatementOutput::default();
            for batch in &batches {
                outcome.rows.extend(rows::from_batch(batch, &types_of(batch.schema_ref())?)?);
            }
            Ok(outcome)
        }
        _ => Err(Error::internal("consumer statement is neither a query nor a data-modifying statement")),
    }
}

/// Parses an internally generated statement.
pub(super) fn parse_internal(sql: &str) -> Result<Parsed> {
    let item = parse::parse(sql)?.pop().ok_or_else(|| Error::internal("internal statement is empty"))?;
    Ok(Parsed { sql: sql.into(), tree: Arc::new(item.statement) })
}
