//! A consumer at work: events that wait are taken in their order, and what it makes of them is committed together with their not waiting any more.
//!
//! Invariant: nothing but the tables in the database says which events have been worked on, so whoever works, and wherever a node dies, each event counts once.

use super::batch::{Batch, Source, ended, parsed, reason, run};
use super::subscription::Subscription;
use crate::ddl::quoted;
use crate::pg::uuids;
use crate::session::{Event, Events, Shared, SqlSession};
use atoll_model::{Catalog, Consumer, EVENT_ID, Error, ErrorKind, RelationId, Result, SqlType, Table, Value};
use std::sync::Weak;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Events that one transaction takes at most.
const MOST: usize = 1000;

/// About as many bytes of them.
const MOST_BYTES: u64 = 8 << 20;

/// How often it is looked for events that nobody of this node has brought.
const PERIOD: Duration = Duration::from_millis(250);

/// An event may be committed so many microseconds after younger ones and is still found at once.
const LATE: i64 = 20_000;

/// How often it is looked for those that came even later; more rarely, if that takes long.
const LOOK_BACK: Duration = Duration::from_millis(100);

/// Events that lie farther apart, in microseconds, are not worked on together: between a late one and the others lies what has been worked on.
const APART: i64 = 1_000_000;

/// What part of the time that may take: one in so many.
const SHARE: u32 = 20;

/// How long a consumer rests that cannot work, at first and at most.
const FIRST_REST: Duration = Duration::from_millis(100);
const LONGEST_REST: Duration = Duration::from_secs(5);

/// Where a consumer is in its topic. That is a matter of speed alone: rows that were deleted lie before those that wait.
struct Place {
    /// The last event that it has taken.
    last: Option<String>,
    looked_back: Instant,
    looking_back_takes: Duration,
}

impl Place {
    /// Behind which event it looks next, and whether that is before all of them.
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

/// Works for one consumer, until it is dropped or another node leads.
pub(super) async fn work(engine: Weak<Shared>, id: RelationId) {
    let mut place = Place { last: None, looked_back: Instant::now(), looking_back_takes: Duration::ZERO };
    let (mut rest, mut subscription) = (FIRST_REST, None);
    loop {
        let Some(engine) = engine.upgrade() else { return };
        let arrived = engine.jobs.arrived.clone();
        // Whatever comes from here on wakes it.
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
                // A subscription waits at its broker.
                if is_idle && subscription.is_none() {
                    let _ = timeout(PERIOD, woken).await;
                }
            }
            // The server stops.
            Err(error) if error.kind() == ErrorKind::AdminShutdown => return,
            Err(error) => {
                if engine.jobs.fails(of, &error) {
                    tracing::warn!(consumer = consumer.definition.name, %error, "a consumer cannot work; it goes on trying");
                }
                drop((catalog, engine));
                tokio::time::sleep(rest).await;
                rest = (rest * 2).min(LONGEST_REST);
            }
        }
    }
}

/// Works on the next events of a topic's table; whether there were none.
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

/// The consumer's table of events that wait.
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
        // Another may have worked on it meanwhile.
        if run(session, parsed(&gone)?, std::slice::from_ref(&event)).await?.count == 1 {
            let [sqlstate, message] = reason(error).map(|text| (SqlType::Text, text));
            run(session, parsed(&kept)?, &[event, sqlstate, message]).await?;
        }
        Ok(())
    }
}

/// How many events are taken at once.
fn most(engine: &Shared, catalog: &Catalog, consumer: &Consumer) -> usize {
    let Some(topic) = catalog.tables.get(&consumer.topic) else { return MOST };
    let bytes: u64 = topic.fragments.iter().map(|f| engine.cluster.sites().statistics(topic, f.id).bytes).sum();
    let each = (bytes / rows(engine, topic).max(1)).max(1);
    usize::try_from(MOST_BYTES / each).unwrap_or(MOST).clamp(1, MOST)
}

/// About how many rows a table has.
fn rows(engine: &Shared, table: &Table) -> u64 {
    table.fragments.iter().map(|fragment| engine.cluster.sites().statistics(table, fragment.id).rows).sum()
}
