//! Consumes a topic at a broker. The effects of the fetched records are committed atomically with the consumer's
//! offsets.
//!
//! Invariants: an offset advances past a record only in the transaction that applies or dead-letters it. After any
//! error the subscription is dropped, and the next one resumes from the stored offsets. If the broker has lost pending
//! records, the consumer stops and reports an error.

use super::batch::{Batch, EventQueue, dead_letter_reason, write_dead_letter};
use super::events::Events;
use super::internal::{compare, finish_transaction, first_rows, run, run_and_commit};
use crate::ddl::public_name;
use crate::session::SqlSession;
use atoll_model::{BrokerTopic, Error, ErrorKind, Result, Row, SqlType, Table, Value, clock};
use atoll_ports::broker::{Broker, Reader, Record};
use atoll_query::broker;
use atoll_query::broker::offsets::{self, INVALIDATED, Position, Positions};
use atoll_query::broker::queue::{concurrent_worker_error, events_table};
use atoll_sql::syntax::tree::{ExprKind, Literal};
use atoll_sql::syntax::{build, quote_identifier};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum interval between refreshes of the broker's end offsets and of the stored positions.
const OFFSET_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Number of dead-lettered records retried per batch.
const RETRY_BATCH_SIZE: usize = 100;

/// The column of the dead-letter table that holds the record's key. Tables created by older releases lack it.
const RECORD_KEY: &str = "record_key";

/// A consumer's open subscription to a topic.
pub(super) struct Subscription {
    broker: Arc<dyn Broker>,
    reader: Box<dyn Reader>,
    /// The stored positions. The reader is at the same offsets.
    positions: Positions,
    next_refresh: Instant,
}

/// A record, and its event or decoding error.
type DecodedRecord = (Record, Result<Row>);

/// Returns the topic of the batch's consumer.
fn topic<'c>(batch: &Batch<'c>) -> Result<(&'c Arc<Table>, &'c BrokerTopic)> {
    let id = batch.consumer.topic;
    batch
        .catalog
        .tables()
        .get(&id)
        .zip(batch.catalog.topics().broker_topic(id))
        .ok_or_else(|| Error::internal("topic of consumer is missing from the catalog"))
}

fn decode_records(batch: &Batch<'_>, records: Vec<Record>) -> Result<Vec<DecodedRecord>> {
    let (table, broker_topic) = topic(batch)?;
    let with_event = |record| {
        let event = broker::decode_event(table, broker_topic, &record);
        (record, event)
    };
    Ok(records.into_iter().map(with_event).collect())
}

fn has_key_column(dead_letter_table: &Table) -> bool {
    dead_letter_table.position_of(RECORD_KEY).is_some()
}

fn next_offsets(positions: &Positions) -> Vec<i64> {
    positions.values().map(|position| position.next).collect()
}

impl Subscription {
    /// Waits briefly for the next records and processes them. `last` is the subscription that the previous call
    /// returned, if any.
    pub(super) async fn step(last: Option<Subscription>, batch: &Batch<'_>) -> Result<Subscription> {
        let (broker, broker_topic) = batch.engine.external.broker(batch.catalog, batch.consumer.topic)?;
        let mut subscription = match last.filter(|last| Arc::ptr_eq(&last.broker, &broker)) {
            Some(last) if Instant::now() < last.next_refresh => last,
            last => {
                retry_dead_letters(batch).await?;
                let started = Instant::now();
                let positions = refresh_positions(batch, &*broker, broker_topic).await?;
                // With many partitions or a high-latency broker, limit offset refreshes to about a tenth of the elapsed
                // time.
                let next_refresh = Instant::now()
                    + (10 * started.elapsed()).clamp(OFFSET_REFRESH_INTERVAL, 10 * OFFSET_REFRESH_INTERVAL);
                let reader = match last.filter(|last| next_offsets(&last.positions) == next_offsets(&positions)) {
                    Some(last) => last.reader,
                    None => broker.read(&broker_topic.name, &next_offsets(&positions)).await?,
                };
                Subscription { broker, reader, positions, next_refresh }
            }
        };
        let fetched = subscription.reader.fetch().await?;
        batch.process(&mut subscription.positions, &decode_records(batch, fetched.records)?).await?;
        // Advance to the reader's offsets, because the last records may be followed by offsets that have no record.
        let mut advanced = subscription.positions.clone();
        for (position, offset) in advanced.values_mut().zip(fetched.offsets) {
            position.next = offset;
            position.end = position.end.max(offset);
        }
        store_positions(batch, &subscription.positions, &advanced).await?;
        Ok(Subscription { positions: advanced, ..subscription })
    }

    /// Returns true if no records are pending.
    pub(super) fn is_idle(&self) -> bool {
        offsets::backlog(&self.positions).0 == 0
    }
}

async fn store_positions(batch: &Batch<'_>, old: &Positions, new: &Positions) -> Result<()> {
    if old == new {
        return Ok(());
    }
    let mut session = batch.session()?;
    let result = offsets::replace(&session.begin_statement().await?.txn, batch.consumer, old, new).await;
    finish_transaction(session, result).await
}

/// Updates the stored positions from the broker's partition offsets. A new partition is read from its oldest record.
async fn refresh_positions(batch: &Batch<'_>, broker: &dyn Broker, broker_topic: &BrokerTopic) -> Result<Positions> {
    let mut session = batch.session()?;
    let stored = offsets::read(&session.begin_statement().await?.txn, batch.consumer).await;
    let stored = finish_transaction(session, stored).await?;
    let extents = broker.extents(&broker_topic.name).await?;
    // A partition's end offset never decreases. If one has, the topic was recreated, and the offsets of all partitions
    // are invalid.
    let is_recreated =
        (0..).zip(&extents).any(|(partition, extent)| stored.get(&partition).is_some_and(|old| extent.end < old.end));
    let mut positions = Positions::new();
    let mut gaps = vec![];
    let mut seeks = vec![];
    for (partition, extent) in (0..).zip(extents) {
        let new = Position { next: extent.start, end: extent.start, since: clock::now() };
        let old = stored.get(&partition).copied().unwrap_or(new);
        let has_new_backlog = old.end <= old.next && old.next < extent.end;
        let since = if has_new_backlog { new.since } else { old.since };
        // Persist the invalidation, so that the consumer stays stopped when the new topic grows beyond the old offsets.
        let is_invalidated = is_recreated || old.end == INVALIDATED;
        let end = if is_invalidated { INVALIDATED } else { extent.end };
        positions.insert(partition, Position { end, since, ..old });
        if is_invalidated || !(extent.start..=extent.end).contains(&old.next) {
            gaps.push(format!(
                "partition {partition} has offsets {} to {}, but the next offset to read is {}",
                extent.start, extent.end, old.next
            ));
            let resume = if is_invalidated { extent.start } else { old.next.min(extent.end).max(extent.start) };
            seeks.push(format!("PARTITION {partition} TO {resume}"));
        }
    }
    store_positions(batch, &stored, &positions).await?;
    let (pending_count, since) = offsets::backlog(&positions);
    batch.record_backlog(pending_count, since);
    if gaps.is_empty() {
        return Ok(positions);
    }
    let name = quote_identifier(&batch.consumer.definition.name);
    let gaps = gaps.join("; ");
    let seeks = seeks.join(", ");
    let remedy = if positions.values().any(|position| position.end == INVALIDATED) {
        " because it was recreated or truncated; to read all of its current records, run"
    } else {
        "; to skip them, run"
    };
    let message = format!(
        "topic \"{}\" at site \"{}\" has lost records ({gaps}){remedy}: ALTER CONSUMER {name} SEEK {seeks}",
        broker_topic.name, broker_topic.site
    );
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message))
}

/// Processes the dead-lettered records that are marked for retry.
async fn retry_dead_letters(batch: &Batch<'_>) -> Result<()> {
    let dead_letter_table = public_name(&batch.consumer.definition.dead_letter_table_name());
    let has_keys =
        batch.catalog.tables().get(&batch.consumer.dead_letter_table).is_some_and(|table| has_key_column(table));
    let key = if has_keys { build::column(RECORD_KEY) } else { ExprKind::Literal(Literal::Null).into() };
    let [partition, offset, time, value] = ["partition", "record_offset", "record_at", "value"].map(build::column);
    let marked = build::select(
        [partition, offset, time, value, key],
        build::table(dead_letter_table),
        Some(build::column("retry")),
    );
    let find = first_rows(marked, &["partition", "record_offset"], RETRY_BATCH_SIZE);
    loop {
        let rows = run_and_commit(batch.session()?, find.clone().into(), &[]).await?;
        let record = |row: Row| match <[Value; 5]>::try_from(row) {
            Ok([Value::Int4(partition), Value::Int8(offset), Value::TimestampTz(time), Value::Bytea(value), key]) => {
                let key = if let Value::Bytea(key) = key { Some(key) } else { None };
                Ok(Record { partition, offset, time, key, value: Some(value) })
            }
            _ => Err(Error::internal("invalid row in dead-letter table")),
        };
        let records = rows.into_iter().map(record).collect::<Result<Vec<_>>>()?;
        if records.is_empty() {
            return Ok(());
        }
        batch.process(&mut RetryQueue, &decode_records(batch, records)?).await?;
    }
}

/// Dead-letters the records that could not be decoded, and returns the events of the others.
async fn events(batch: &Batch<'_>, session: &mut SqlSession, records: &[DecodedRecord]) -> Result<Events> {
    for (record, error) in records.iter().filter_map(|(record, event)| Some((record, event.as_ref().err()?))) {
        dead_letter(batch, session, record, error).await?;
    }
    let rows = records.iter().filter_map(|(_, event)| event.as_ref().ok().cloned()).collect();
    Ok(Events { topic: topic(batch)?.0.clone(), rows })
}

async fn dead_letter(batch: &Batch<'_>, session: &mut SqlSession, record: &Record, error: &Error) -> Result<()> {
    let txn = session.begin_statement().await?.txn;
    let table = events_table(&txn, batch.consumer.dead_letter_table)?;
    let mut new = vec![Value::Int4(record.partition), Value::Int8(record.offset)];
    let value = record.value.clone().unwrap_or_default();
    new.extend([Value::TimestampTz(record.time), Value::Bytea(value), Value::Bool(false)]);
    new.push(Value::TimestampTz(clock::now()));
    new.extend(dead_letter_reason(error));
    if has_key_column(&table) {
        new.push(record.key.clone().map_or(Value::Null, Value::Bytea));
    }
    write_dead_letter(&*txn, &table, new).await
}

/// A queue of pending records.
trait RecordQueue: Send + Sync {
    /// Dequeues `records` in the session's transaction.
    fn remove(
        &self,
        batch: &Batch<'_>,
        session: &mut SqlSession,
        records: &[DecodedRecord],
    ) -> impl Future<Output = Result<()>> + Send;

    /// Updates in-memory state after the dequeue has committed.
    fn removed(&mut self, _records: &[DecodedRecord]) {}
}

impl RecordQueue for Positions {
    async fn remove(&self, batch: &Batch<'_>, session: &mut SqlSession, records: &[DecodedRecord]) -> Result<()> {
        let mut advanced = self.clone();
        advanced.removed(records);
        offsets::replace(&session.begin_statement().await?.txn, batch.consumer, self, &advanced).await
    }

    fn removed(&mut self, records: &[DecodedRecord]) {
        for (record, _) in records {
            let next = record.offset + 1;
            self.entry(record.partition)
                .and_modify(|position| *position = Position { next, end: position.end.max(next), since: record.time });
        }
    }
}

/// The queue of dead-lettered records that are marked for retry.
struct RetryQueue;

impl RecordQueue for RetryQueue {
    async fn remove(&self, batch: &Batch<'_>, session: &mut SqlSession, records: &[DecodedRecord]) -> Result<()> {
        let dead_letter_table = public_name(&batch.consumer.definition.dead_letter_table_name());
        let filter =
            build::and([compare("partition", "=", 1), compare("record_offset", "=", 2), build::column("retry")]);
        let delete = build::delete(dead_letter_table, Some(filter));
        for (record, _) in records {
            let key = [(SqlType::Int4, Value::Int4(record.partition)), (SqlType::Int8, Value::Int8(record.offset))];
            if run(session, delete.clone().into(), &key).await?.count != 1 {
                return Err(concurrent_worker_error());
            }
        }
        Ok(())
    }
}

impl<Q: RecordQueue> EventQueue<DecodedRecord> for Q {
    async fn dequeue(&self, batch: &Batch<'_>, session: &mut SqlSession, records: &[DecodedRecord]) -> Result<Events> {
        self.remove(batch, session, records).await?;
        events(batch, session, records).await
    }

    async fn dead_letter(
        &self,
        batch: &Batch<'_>,
        session: &mut SqlSession,
        record: &DecodedRecord,
        error: &Error,
    ) -> Result<()> {
        self.remove(batch, session, std::slice::from_ref(record)).await?;
        dead_letter(batch, session, &record.0, error).await
    }

    fn on_commit(&mut self, records: &[DecodedRecord]) -> usize {
        self.removed(records);
        records.iter().filter(|(_, event)| event.is_err()).count()
    }
}
