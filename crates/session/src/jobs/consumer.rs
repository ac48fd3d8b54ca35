//! The consumer loop. Pending events are processed in order, and their effects are committed atomically with their
//! removal from the queue.
//!
//! The write path adds the IDs of a topic's new rows to each consumer's queue table. No log position is needed, so
//! producers may commit in any order.
//!
//! Invariant: only the database tables record which events have been processed. Each event therefore takes effect
//! exactly once, regardless of which node processes it or when a node fails.

use super::batch::{Batch, EventQueue, dead_letter_reason, write_dead_letter};
use super::events::{Event, Events, pending_events, take_events};
use super::internal::{compare, finish_transaction, run};
use super::program::Program;
use super::rounds::next_round;
use super::subscription::Subscription;
use crate::ddl::public_name;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{Catalog, Consumer, EVENT_ID, Error, RelationId, Result, SqlType, Table, Value, clock};
use atoll_ports::supervisor::JobHandle;
use atoll_query::broker::queue::events_table;
use atoll_query::uuids;
use atoll_sql::syntax::build;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Maximum events per transaction.
const MAX_BATCH_EVENTS: usize = 1000;

/// Approximate maximum bytes of events per transaction.
const MAX_BATCH_BYTES: u64 = 8 << 20;

/// Polling interval for events that were committed through other nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An event that commits up to this many microseconds after newer ones is still found by the next scan.
const LATE_COMMIT_MICROS: i64 = 20_000;

/// Minimum interval between scans from the start of the queue, which find events that committed even later.
const FULL_SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Events further apart than this, in microseconds, go into separate batches. Otherwise the batch's key range would
/// include many events that were already processed.
const MAX_GAP_MICROS: i64 = 1_000_000;

/// Limits scans from the start of the queue to `1 / FULL_SCAN_TIME_DIVISOR` of the elapsed time.
const FULL_SCAN_TIME_DIVISOR: u32 = 20;

/// A consumer's scan position in its queue table. It is only an optimization: scans use it to skip the deleted rows
/// that precede the pending ones.
struct ScanPosition {
    /// The ID of the last event processed.
    last: Option<String>,
    last_full_scan: Instant,
    full_scan_duration: Duration,
}

impl ScanPosition {
    /// Returns the event ID after which to scan, and whether this is a scan from the start.
    fn next(&self) -> (Option<String>, bool) {
        let is_full_scan_due =
            self.last_full_scan.elapsed() > FULL_SCAN_INTERVAL.max(self.full_scan_duration * FULL_SCAN_TIME_DIVISOR);
        match self.last.as_deref().and_then(uuids::time_of) {
            Some(time) if !is_full_scan_due => (Some(uuids::min_for_time(time - LATE_COMMIT_MICROS)), false),
            _ => (None, true),
        }
    }

    /// True if an incremental scan indicates that ALTER CONSUMER has requeued older events.
    fn is_rewound(&self, events: &[Event], is_full: bool) -> bool {
        let Some(last) = &self.last else { return false };
        events.iter().any(|event| event.id == *last) || (is_full && events.last().is_some_and(|event| event.id < *last))
    }
}

/// The state that a consumer keeps between its transactions.
struct Worker {
    job: JobHandle,
    position: ScanPosition,
    subscription: Option<Subscription>,
    program: Option<Program>,
}

impl Worker {
    /// Processes the next events. Returns true if no events are pending.
    async fn step(&mut self, engine: &Arc<EngineShared>, catalog: &Arc<Catalog>, consumer: &Consumer) -> Result<bool> {
        let subscription = self.subscription.take();
        let program = match self.program.take().filter(|program| program.version == catalog.version()) {
            Some(program) => program,
            None => Program::new(&engine.definitions(catalog), consumer)?,
        };
        let batch = Batch { engine, catalog, consumer, program: self.program.insert(program), job: &self.job };
        if catalog.topics().broker_topic(consumer.topic).is_none() {
            return process_next_events(&batch, &mut self.position).await;
        }
        Ok(self.subscription.insert(Subscription::step(subscription, &batch).await?).is_idle())
    }
}

/// Runs one consumer until it is dropped or this node stops being the coordinator.
pub(super) async fn run_consumer(engine: Weak<EngineShared>, id: RelationId, job: JobHandle) {
    let position = ScanPosition { last: None, last_full_scan: Instant::now(), full_scan_duration: Duration::ZERO };
    let mut worker = Worker { job, position, subscription: None, program: None };
    let mut delay = Duration::ZERO;
    while let Some(engine) = next_round(&engine, std::mem::take(&mut delay)).await {
        let events_committed = engine.jobs.events_committed.clone();
        // Register before scanning, so that no notification is missed.
        let notified = events_committed.notified();
        let catalog = engine.cluster.catalog();
        let Some(consumer) = catalog.consumers().get(&id) else { return };
        worker.job.set_name(&consumer.definition.name);
        // A consumer that has never made progress must have metrics too.
        engine.jobs.consumers.update(consumer, |_| {});
        let is_idle = worker.step(&engine, &catalog, consumer).await;
        drop((catalog, engine));
        match is_idle {
            Ok(true) => {
                worker.job.record_success();
                // A subscription already waits in its fetch from the broker.
                if worker.subscription.is_none() {
                    let _ = timeout(POLL_INTERVAL, notified).await;
                }
            }
            Ok(false) => {}
            Err(error) => delay = worker.job.record_failure(&error),
        }
    }
}

/// Processes the next events of a topic stored in a table. Returns true if there were none.
async fn process_next_events(batch: &Batch<'_>, position: &mut ScanPosition) -> Result<bool> {
    let Batch { engine, catalog, consumer, .. } = *batch;
    let (after_id, is_full_scan) = position.next();
    let started = Instant::now();
    let mut session = batch.session()?;
    let limit = batch_limit(engine, catalog, consumer);
    let events = pending_events(&session.begin_statement().await?.txn, consumer, after_id.as_deref(), limit).await;
    let events = finish_transaction(session, events).await?;
    let is_full = events.len() == limit;
    if !is_full_scan && position.is_rewound(&events, is_full) {
        // ALTER CONSUMER has requeued older events. They must be processed first, so restart the scan from the
        // beginning.
        position.last = None;
        return Ok(false);
    }
    if is_full_scan {
        (position.last_full_scan, position.full_scan_duration) = (Instant::now(), started.elapsed());
    }
    let pending_count = catalog.tables().get(&consumer.queue_table).map_or(0, |table| estimated_rows(engine, table));
    batch.record_backlog(pending_count, events.first().and_then(|event| uuids::time_of(&event.id)));
    for part in events.chunk_by(are_close_in_time) {
        batch.process(&mut PendingEvents, part).await?;
    }
    let last = events.last().map(|last| last.id.clone());
    // After a full batch, continue from its last event even if the position was further ahead, because more pending
    // events may follow it.
    position.last = if is_full { last } else { position.last.take().max(last) };
    Ok(events.is_empty())
}

fn are_close_in_time(event: &Event, next: &Event) -> bool {
    uuids::time_of(&event.id).zip(uuids::time_of(&next.id)).is_some_and(|(time, next)| next - time < MAX_GAP_MICROS)
}

/// The consumer's queue table, which lists its pending events.
struct PendingEvents;

impl EventQueue<Event> for PendingEvents {
    async fn dequeue(&self, batch: &Batch<'_>, session: &mut SqlSession, events: &[Event]) -> Result<Events> {
        take_events(&session.begin_statement().await?.txn, batch.consumer, events).await
    }

    async fn dead_letter(
        &self,
        batch: &Batch<'_>,
        session: &mut SqlSession,
        event: &Event,
        error: &Error,
    ) -> Result<()> {
        let queue_table = public_name(&batch.consumer.definition.queue_table_name());
        let dequeue = build::delete(queue_table, Some(compare(EVENT_ID, "=", 1)));
        let id = Value::Text(event.id.clone());
        // Another worker may have processed the event concurrently.
        if run(session, dequeue.into(), &[(SqlType::Uuid, id.clone())]).await?.count != 1 {
            return Ok(());
        }
        let txn = session.begin_statement().await?.txn;
        let table = events_table(&txn, batch.consumer.dead_letter_table)?;
        let [sqlstate, reason] = dead_letter_reason(error);
        write_dead_letter(&*txn, &table, vec![id, Value::TimestampTz(clock::now()), sqlstate, reason]).await
    }
}

/// Returns the number of events to fetch per batch, based on their average size.
fn batch_limit(engine: &EngineShared, catalog: &Catalog, consumer: &Consumer) -> usize {
    let Some(topic) = catalog.tables().get(&consumer.topic) else { return MAX_BATCH_EVENTS };
    let bytes: u64 = topic.fragments.iter().map(|f| engine.cluster.sites().statistics(topic, f.id).bytes).sum();
    let bytes_per_event = (bytes / estimated_rows(engine, topic).max(1)).max(1);
    usize::try_from(MAX_BATCH_BYTES / bytes_per_event).unwrap_or(MAX_BATCH_EVENTS).clamp(1, MAX_BATCH_EVENTS)
}

/// Returns the estimated row count of a table.
fn estimated_rows(engine: &EngineShared, table: &Table) -> u64 {
    table.fragments.iter().map(|fragment| engine.cluster.sites().statistics(table, fragment.id).rows).sum()
}
