//! Runs the transactions of a consumer, which executes SQL statements for the events of a topic. Each transaction
//! dequeues events and commits the effects of those statements atomically with the dequeue.
//!
//! Invariant: the result equals running the statements once per event, in order, regardless of how events are grouped
//! into transactions.

use super::events::Events;
use super::internal::finish_transaction;
use super::program::Program;
use crate::services::consumers;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{Catalog, Consumer, Error, ErrorKind, Result, Row, Table, Value, clock};
use atoll_ports::cluster::{TableLock, Transaction, WriteMode};
use atoll_ports::site::RowChange;
use atoll_ports::supervisor::JobHandle;
use std::sync::Arc;

/// The context for running a consumer's statements.
pub(super) struct Batch<'c> {
    pub(super) engine: &'c Arc<EngineShared>,
    pub(super) catalog: &'c Catalog,
    pub(super) consumer: &'c Consumer,
    pub(super) program: &'c Program,
    pub(super) job: &'c JobHandle,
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
        let mut chunks: Vec<&[E]> = events.chunks(self.program.events_per_transaction()).rev().collect();
        while let Some(chunk) = chunks.pop() {
            let mut session = self.session()?;
            let result = self.run_statements(&mut session, queue, chunk).await;
            let dead_lettered = match (finish_transaction(session, result).await, chunk) {
                (Ok(()), _) => 0,
                (Err(error), [event]) if is_event_error(&error) => {
                    if is_syntax_error(&error) {
                        Box::pin(self.check_syntax()).await?;
                    }
                    let mut session = self.session()?;
                    let result = queue.dead_letter(self, &mut session, event, &error).await;
                    finish_transaction(session, result).await.map(|()| 1)?
                }
                (Err(error), [_, _, ..]) if is_event_error(&error) || is_batch_too_large(&error) => {
                    let (first, second) = chunk.split_at(chunk.len() / 2);
                    chunks.extend([second, first]);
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
        events: &[E],
    ) -> Result<()> {
        let events = queue.dequeue(self, session, events).await?;
        self.program.run(session, self.consumer, &events).await
    }

    /// Fails if the statements have a syntax error even without an event. DDL can cause that, for example by changing
    /// the columns that `*` stands for. The consumer must then pause instead of rejecting all events.
    async fn check_syntax(&self) -> Result<()> {
        let mut session = self.session()?;
        let result = consumers::check(&session.begin_statement().await?, &self.consumer.definition).await;
        match finish_transaction(session, result).await {
            Err(error) if is_syntax_error(&error) || !is_event_error(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn record_metrics(&self, events: usize, rejected: usize) {
        let definition = &self.consumer.definition;
        self.job.record_success();
        self.engine.jobs.consumers.update(self.consumer, |metrics| {
            metrics.processed += (events - rejected) as u64;
            metrics.dead_lettered += rejected as u64;
        });
        if rejected > 0 {
            tracing::warn!(
                consumer = definition.name,
                rejected,
                reasons = %definition.dead_letter_table_name(),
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
    pub(super) fn session(&self) -> Result<SqlSession> {
        let owner = self.catalog.security().owner_of(self.consumer.queue_table);
        SqlSession::internal(
            self.engine,
            owner,
            self.consumer.id,
            &format!("consumer {}", self.consumer.definition.name),
        )
    }
}

/// Returns true if the error was caused by the events' data, rather than by a transient or general problem.
fn is_event_error(error: &Error) -> bool {
    // Cardinality violation, data exception, integrity violation, triggered data change, check option, program limit.
    ["21", "22", "23", "27", "44", "54", "P0"].iter().any(|class| error.kind().sqlstate().starts_with(class))
        || is_syntax_error(error)
}

/// Returns true for the errors of invalid SQL text, which types such as `tsquery` and `ltree` also use for their input.
fn is_syntax_error(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Syntax | ErrorKind::InvalidName | ErrorKind::NameTooLong)
}

/// Returns true if the statement may succeed with fewer events.
fn is_batch_too_large(error: &Error) -> bool {
    error.kind() == ErrorKind::OutOfMemory
}

/// Returns the SQLSTATE and message to store with a dead-lettered event.
pub(super) fn dead_letter_reason(error: &Error) -> [Value; 2] {
    let detail = error.detail_text().map(|detail| format!(" ({detail})")).unwrap_or_default();
    // The message may quote part of a record, and text values cannot contain NUL.
    [error.sqlstate().to_owned(), format!("{}{detail}", error.message()).replace('\0', " ")].map(Value::Text)
}

/// Writes a row of a dead-letter table. Its key already exists if the consumer was rewound to the same event.
pub(super) async fn write_dead_letter(txn: &dyn Transaction, table: &Arc<Table>, new: Row) -> Result<()> {
    txn.lock_table(table, TableLock::Write).await?;
    let key: Row = table.key_positions().iter().map(|position| new[*position].clone()).collect();
    let change = match txn.find_unique(table, None, &key).await? {
        Some((_, old)) => RowChange::Update { old, new },
        None => RowChange::Insert(new),
    };
    txn.write(table, vec![change], WriteMode::Plain).await
}
