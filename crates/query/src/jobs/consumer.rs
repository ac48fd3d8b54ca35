//! The consumer loop. Pending events are processed in order, and their effects are committed atomically with their
//! removal from the queue.
//!
//! Invariant: only the database tables record which events have been processed. Each event therefore takes effect
//! exactly once, regardless of which node processes it or when a node fails.

use super::batch::{Batch, Source, ended, parsed, reason, run};
use super::subscription::Subscription;
use crate::ddl::quoted;
use crate::pg::uuids;
use crate::session::{Event, Events, Shared, SqlSession};
use atoll_model::{Catalog, Consumer, EVENT_ID, Error, ErrorKind, RelationId, Result, SqlType, Table, Value};
use std::sync::Weak;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Maximum events per transaction.
const MOST: usize = 1000;

/// Approximate maximum bytes of events per transaction.
const MOST_BYTES: u64 = 8 << 20;

/// Polling interval for events that were committed through other nodes.
const PERIOD: Duration = Duration::from_millis(250);

/// An event that commits up to this many microseconds after newer ones is still found by the next scan.
const LATE: i64 = 20_000;

/// Minimum interval between scans from the start of the queue, which find events that committed even later.
const LOOK_BACK: Duration = Duration::from_millis(100);

/// Events further apart than this, in microseconds, go into separate batches. The range between a late event and the
/// others holds events that were already processed.
const APART: i64 = 1_000_000;

/// Scans from the start may take at most one part in this many of the time.
const SHARE: u32 = 20;

/// Initial retry delay of a failing consumer. It doubles up to the maximum below.
const FIRST_REST: Duration = Duration::from_millis(100);
const LONGEST_REST: Duration = Duration::from_secs(5);

/// A consumer's scan position. Only an optimization, to skip the deleted rows that precede the pending ones.
struct Place {
    /// The ID of the last event processed.
    last: Option<String>,
    looked_back: Instant,
    looking_back_takes: Duration,
}

impl Place {
    /// Returns the event ID after which to scan, and whether this is a scan from the start.
    fn next(&self) -> (Option<String>, bool) {
        let is_time = self.looked_back.elapsed() > LOOK_BACK.max(self.looking_back_takes * SHARE);
        match self.last.as_deref().and_then(uuids::time_of) {
            Some(time) if !is_time => (Some(uuids::first_of(time - LATE)), false),
            _ => (None, true),
        }
    }

    /// True if a search near the position has found signs that ALTER CONSUMER queued older events again.
    fn is_rewound(&self, found: &[Event], is_full: bool) -> bool {
        let Some(last) = &self.last else { return false };
        found.iter().any(|event| event.id == *last) || (is_full && found.last().is_some_and(|event| event.id < *last))
    }
}

/// Runs one consumer until it is dropped or this node stops being the coordinator.
pub(super) async fn work(engine: Weak<Shared>, id: RelationId) {
    let mut place = Place { last: None, looked_back: Instant::now(), looking_back_takes: Duration::ZERO };
    let (mut rest, mut subscription) = (FIRST_REST, None);
    loop {
        let Some(engine) = engine.upgrade() else { return };
        let arrived = engine.jobs.arrived.clone();
        // Register before scanning, so that no notification is missed.
        let woken = arrived.notified();
        let catalog = engine.cluster.catalog();
        let Some(consumer) = catalog.consumers.get(&id).filter(|_| engine.cluster.leads()) else { return };
        let of = consumer.waiting;
        let batch = Batch { engine: &engine, catalog: &catalog, consumer };
        let is_idle = match catalog.at_broker(consumer.topic) {
            Some(_) => {
                Subscription::step(subscription.take(), &batch).await.map(|next| subscription.insert(next).is_idle())
            }
            None => once(&batch, &mut place).await,
        };
        let fails = is_idle.is_err() || engine.jobs.trouble(of).is_some();
        engine.jobs.consumers.update(consumer, |metrics| metrics.failing = fails);
        match is_idle {
            Ok(is_idle) => {
                if is_idle {
                    engine.jobs.works(of);
                }
                if engine.jobs.trouble(of).is_none() {
                    rest = FIRST_REST;
                }
                drop((catalog, engine));
                // A subscription already waits in its fetch from the broker.
                if is_idle && subscription.is_none() {
                    let _ = timeout(PERIOD, woken).await;
                }
            }
            // The server is shutting down.
            Err(error) if error.kind() == ErrorKind::AdminShutdown => return,
            Err(error) => {
                if engine.jobs.fails(of, &error) {
                    tracing::warn!(consumer = consumer.definition.name, %error, "consumer failed, retrying");
                }
                drop((catalog, engine));
                tokio::time::sleep(rest).await;
                rest = (rest * 2).min(LONGEST_REST);
            }
        }
    }
}

/// Processes the next events of a topic stored in a table. Returns true if there were none.
async fn once(batch: &Batch<'_>, place: &mut Place) -> Result<bool> {
    let Batch { engine, catalog, consumer } = *batch;
    let (behind, is_first) = place.next();
    let began = Instant::now();
    let mut session = batch.session()?;
    let limit = most(engine, catalog, consumer);
    let events = session.events_behind(consumer, behind.as_deref(), limit).await;
    let events = ended(session, events).await?;
    let is_full = events.len() == limit;
    if !is_first && place.is_rewound(&events, is_full) {
        // The older events must be processed first.
        place.last = None;
        return Ok(false);
    }
    if is_first {
        (place.looked_back, place.looking_back_takes) = (Instant::now(), began.elapsed());
    }
    let waiting = catalog.tables.get(&consumer.waiting).map_or(0, |table| rows(engine, table));
    batch.show_backlog(waiting, events.first().and_then(|event| uuids::time_of(&event.id)));
    for part in events.chunk_by(lie_close) {
        batch.work_on(&mut Waiting, part).await?;
    }
    let last = events.last().map(|last| last.id.clone());
    // After a full batch more events may follow it directly, even if the position was already further ahead.
    place.last = if is_full { last } else { place.last.take().max(last) };
    Ok(events.is_empty())
}

fn lie_close(event: &Event, next: &Event) -> bool {
    uuids::time_of(&event.id).zip(uuids::time_of(&next.id)).is_some_and(|(time, next)| next - time < APART)
}

/// The consumer's table of pending events.
struct Waiting;

impl Source<Event> for Waiting {
    async fn take(&self, batch: &Batch<'_>, session: &mut SqlSession, events: &[Event]) -> Result<Events> {
        session.take_events(batch.consumer, events).await
    }

    async fn reject(&self, batch: &Batch<'_>, session: &mut SqlSession, event: &Event, error: &Error) -> Result<()> {
        let definition = &batch.consumer.definition;
        let (waiting, rejected) = (quoted(&definition.waiting()), quoted(&definition.rejected()));
        let gone = format!("DELETE FROM {waiting} WHERE {EVENT_ID} = $1");
        let kept = format!(
            "INSERT INTO {rejected} VALUES ($1, clock_timestamp(), $2, $3) ON CONFLICT ({EVENT_ID}) DO UPDATE \
             SET rejected_at = excluded.rejected_at, sqlstate = excluded.sqlstate, reason = excluded.reason"
        );
        let event = (SqlType::Uuid, Value::Text(event.id.clone()));
        // Another worker may have processed the event concurrently.
        if run(session, parsed(&gone)?, std::slice::from_ref(&event)).await?.count == 1 {
            let [sqlstate, message] = reason(error).map(|text| (SqlType::Text, text));
            run(session, parsed(&kept)?, &[event, sqlstate, message]).await?;
        }
        Ok(())
    }
}

/// Returns the number of events to fetch per batch, based on their average size.
fn most(engine: &Shared, catalog: &Catalog, consumer: &Consumer) -> usize {
    let Some(topic) = catalog.tables.get(&consumer.topic) else { return MOST };
    let bytes: u64 = topic.fragments.iter().map(|f| engine.cluster.sites().statistics(topic, f.id).bytes).sum();
    let each = (bytes / rows(engine, topic).max(1)).max(1);
    usize::try_from(MOST_BYTES / each).unwrap_or(MOST).clamp(1, MOST)
}

/// Returns the estimated row count of a table.
fn rows(engine: &Shared, table: &Table) -> u64 {
    table.fragments.iter().map(|fragment| engine.cluster.sites().statistics(table, fragment.id).rows).sum()
}
