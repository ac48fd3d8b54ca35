//! The transaction that publishes a batch of a changefeed and stores its progress.
//!
//! Invariants: events in a table have increasing IDs, so consumers process them in order. They are inserted as the
//! topic's owner, who controls its triggers and defaults.

use super::envelope::Envelope;
use crate::ddl::public_name;
use crate::jobs::internal::{Parameter, finish_transaction, run};
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{Changefeed, EVENT_ID, Result, SqlType, Value};
use atoll_ports::broker::NewRecord;
use atoll_ports::changefeed::FeedProgress;
use atoll_query::broker::feeds;
use atoll_query::broker::queue::{concurrent_worker_error, events_table};
use atoll_query::uuids;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::Select;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;
use uuid::Uuid;

/// Publishes events and replaces the progress `old` with `new`.
///
/// # Errors
/// `SerializationFailure` if the progress has changed.
pub(super) fn publish<'a>(
    engine: &'a Arc<EngineShared>,
    feed: &'a Changefeed,
    old: &'a FeedProgress,
    mut new: FeedProgress,
    events: Vec<Envelope>,
) -> BoxFuture<'a, Result<()>> {
    async move {
        let catalog = engine.cluster.catalog();
        let name = format!("changefeed {}", feed.name);
        let mut session = SqlSession::internal(engine, catalog.security().owner_of(feed.topic), feed.id, &name)?;
        let work = async {
            let txn = session.begin_statement().await?.txn;
            if feeds::lock::<FeedProgress>(&*txn, feed.id).await? != *old {
                return Err(concurrent_worker_error());
            }
            match catalog.topics().broker_topic(feed.topic) {
                _ if events.is_empty() => feeds::write(&*txn, feed.id, &new).await,
                Some(_) => {
                    feeds::write(&*txn, feed.id, &new).await?;
                    let (broker, topic) = engine.external.broker(&catalog, feed.topic)?;
                    broker.send_without_gaps(&topic.name, records(events, feed.tombstones)).await
                }
                None => {
                    let ids = event_ids(events.len(), old.last_event.as_deref());
                    new.last_event = ids.last().cloned();
                    feeds::write(&*txn, feed.id, &new).await?;
                    insert(&mut session, &events_table(&txn, feed.topic)?.name, events, ids).await
                }
            }
        };
        let result = work.await;
        finish_transaction(session, result).await
    }
    .boxed()
}

fn records(events: Vec<Envelope>, has_tombstones: bool) -> Vec<NewRecord> {
    let mut records = Vec::with_capacity(events.len());
    for event in events {
        // A compacted topic rejects a record without a key. A unique key also keeps the record from being compacted.
        let key = event.key.clone().or_else(|| has_tombstones.then(|| format!("{{{}}}", event.sequence)));
        records.push(NewRecord { key, value: Some(event.to_json()), partition: event.key.is_none().then_some(0) });
        if has_tombstones && event.op == Envelope::DELETE && event.key.is_some() {
            records.push(NewRecord { key: event.key, value: None, partition: None });
        }
    }
    records
}

/// Returns ascending IDs after `last`, even if that comes from a coordinator whose clock was ahead.
fn event_ids(count: usize, last: Option<&str>) -> Vec<String> {
    let mut previous = last.and_then(|last| Uuid::parse_str(last).ok()).unwrap_or_default();
    let next_id = |_: usize| {
        previous = uuids::next_after(previous);
        previous.to_string()
    };
    (0..count).map(next_id).collect()
}

/// Runs `INSERT INTO topic (…) SELECT unnest($1), …`.
async fn insert(session: &mut SqlSession, topic: &str, events: Vec<Envelope>, ids: Vec<String>) -> Result<()> {
    let mut columns: [Vec<Value>; 7] = Default::default();
    for (Envelope { key, op, before, after, source, ts_ms, .. }, id) in events.into_iter().zip(ids) {
        let [key, before, after] = [key, before, after].map(|json| json.map_or(Value::Null, Value::Text));
        let row =
            [key, Value::Text(op.into()), before, after, Value::Text(source), Value::Int8(ts_ms), Value::Text(id)];
        columns.iter_mut().zip(row).for_each(|(column, value)| column.push(value));
    }
    let json = || SqlType::Json;
    let types = [json(), SqlType::Text, json(), json(), json(), SqlType::Int8, SqlType::Uuid];
    let parameters: Vec<Parameter> =
        types.into_iter().zip(columns).map(|(ty, values)| (SqlType::Array(ty.into()), Value::Array(values))).collect();
    let targets = build::targets((1..=parameters.len() as u32).map(|n| build::call("unnest", [build::parameter(n)])));
    let names = Changefeed::TOPIC_COLUMNS.map(|(name, _)| name).into_iter().chain([EVENT_ID]);
    let insert = build::insert(public_name(topic), names, Select { targets, ..Select::default() }.into());
    run(session, insert.into(), &parameters).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::clock;

    #[test]
    fn events_follow_one_from_a_clock_that_was_ahead() {
        let future = clock::now() + 3_600_000_000;
        let last = uuids::min_for_time(future);
        let ids = event_ids(5000, Some(&last));
        assert!(last < ids[0] && ids.is_sorted_by(|a, b| a < b));
        assert!(ids[4999] < uuids::min_for_time(future + 2000), "the IDs advance no more than necessary");
        assert!(event_ids(1, None)[0] < last, "other IDs still follow the clock");
    }
}
