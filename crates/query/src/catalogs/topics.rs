//! Views of topics, consumers and materialized views, including their progress and last errors.

use super::class::table_size;
use super::show_create::{self, consumer_ddl};
use super::table::{Context, Declaration, async_table, o, optional_text, t, table, time};
use crate::broker::offsets;
use crate::rows;
use crate::uuids;
use atoll_model::{Catalog, Consumer, EVENT_ID, RelationId, Row, Value, clock};
use atoll_ports::cluster::{Cluster, FragmentRef};
use atoll_ports::site::{BranchOptions, KeyRange, ScanRequest};
use atoll_ports::supervisor::{JobId, JobStatus};
use futures::{FutureExt as _, TryStreamExt as _};
use std::sync::Arc;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "topics",
            "topic_id:int8 name:text owner:text events:int8 bytes:int8 retention_seconds:int8 broker:text \
             name_at_broker:text definition:text",
            |s| {
                let topics =
                    s.catalog.topics().iter().filter_map(|(id, topic)| Some((s.catalog.tables().get(id)?, topic)));
                topics
                    .map(|(table, topic)| {
                        let (events, bytes, _) = table_size(s, table);
                        let retention = topic.retention.map_or(Value::Null, rows::number);
                        let owner = t(s.catalog.security().owner_of(table.id));
                        let [events, bytes, broker, broker_name] = match &topic.broker {
                            Some(broker_topic) => {
                                [Value::Null, Value::Null, t(&broker_topic.site), t(&broker_topic.name)]
                            }
                            None => [Value::Int8(events), Value::Int8(bytes), Value::Null, Value::Null],
                        };
                        let definition = t(show_create::topic_ddl(s, table, topic));
                        vec![
                            o(table.id.0),
                            t(&table.name),
                            owner,
                            events,
                            bytes,
                            retention,
                            broker,
                            broker_name,
                            definition,
                        ]
                    })
                    .collect()
            },
        ),
        async_table(
            "materialized_views",
            "view_id:int8 name:text owner:text rows:int8 refresh_seconds:int8 as_of:timestamptz last_error:text \
             definition:text",
            |context| view_rows(context).boxed(),
        ),
        async_table(
            "consumers",
            "consumer_id:int8 name:text topic:text owner:text waiting:int8 lag_seconds:float8 rejected:int8 \
             last_error:text definition:text batched:bool",
            |context| {
                async move {
                    let catalog = context.cluster.catalog();
                    let jobs = coordinator_jobs(&context, !catalog.consumers().is_empty()).await;
                    let mut all = vec![];
                    for consumer in
                        catalog.consumers().values().filter(|own| context.catalog.consumers().contains_key(&own.id))
                    {
                        all.push(row(&context, &catalog, consumer, &jobs).await);
                    }
                    all
                }
                .boxed()
            },
        ),
    ]
}

async fn coordinator_jobs(context: &Context<'_>, is_needed: bool) -> Vec<JobStatus> {
    if is_needed { context.cluster.monitor().coordinator_jobs().await } else { vec![] }
}

/// Returns a job's error, if the session may monitor the current owner of `table`.
fn last_error(context: &Context<'_>, jobs: &[JobStatus], job: &JobId, table: RelationId) -> Value {
    let is_visible = context.session.can_monitor(context.cluster.catalog().security().owner_of(table));
    optional_text(job.error_in(jobs).filter(|_| is_visible).map(str::to_owned))
}

async fn view_rows(context: Context<'_>) -> Vec<Row> {
    let catalog = context.catalog;
    let has_jobs = catalog.materialized().values().any(|view| view.refresh.is_some());
    let jobs = coordinator_jobs(&context, has_jobs).await;
    let views = catalog.materialized().iter().filter_map(|(id, view)| Some((catalog.tables().get(id)?, view)));
    views
        .map(|(table, view)| {
            vec![
                o(table.id.0),
                t(catalog.display_name(&table.name)),
                t(catalog.security().owner_of(table.id)),
                Value::Int8(table_size(&context, table).0),
                view.refresh.map_or(Value::Null, rows::number),
                time(view.as_of),
                last_error(&context, &jobs, &JobId::of(JobId::REFRESH, table.id), table.id),
                t(show_create::materialized_view_ddl(&context, table, view)),
            ]
        })
        .collect()
}

async fn row(context: &Context<'_>, catalog: &Catalog, consumer: &Consumer, jobs: &[JobStatus]) -> Row {
    let cluster = context.cluster;
    let (pending_count, lag) = match catalog.topics().broker_topic(consumer.topic) {
        None => match count_events(cluster, catalog, consumer.queue_table).await {
            Some((count, Some(smallest_id))) => {
                (rows::number(count), uuids::time_of(&smallest_id).map(clock::seconds_since))
            }
            Some((_, None)) => (Value::Int8(0), Some(0.0)),
            None => (Value::Null, None),
        },
        Some(_) => match backlog(cluster, consumer).await {
            Some((pending_count, since)) => {
                (rows::number(pending_count), Some(since.map_or(0.0, clock::seconds_since)))
            }
            None => (Value::Null, None),
        },
    };
    let rejected = count_events(cluster, catalog, consumer.dead_letter_table).await;
    let definition = &consumer.definition;
    vec![
        o(consumer.id.0),
        t(&definition.name),
        t(&definition.topic),
        t(catalog.security().owner_of(consumer.queue_table)),
        pending_count,
        lag.map_or(Value::Null, Value::Float8),
        rejected.map_or(Value::Null, |(count, _)| rows::number(count)),
        last_error(context, jobs, &JobId::of(JobId::CONSUMER, consumer.id), consumer.queue_table),
        t(consumer_ddl(definition)),
        Value::Bool(context.session.consumer_batching(consumer)),
    ]
}

/// Returns the result of [`offsets::backlog`], or `None` if the consumer's offsets are unavailable.
async fn backlog(cluster: &Arc<dyn Cluster>, consumer: &Consumer) -> Option<(u64, Option<i64>)> {
    let txn = cluster.begin(BranchOptions { read_only: true, ..BranchOptions::default() });
    txn.begin_statement().await.ok()?;
    let positions = offsets::read(&txn, consumer).await.ok().filter(|positions| !positions.is_empty())?;
    Some(offsets::backlog(&positions))
}

/// Maximum number of events counted per fragment. Larger counts are estimated, and can be far off right after a crash.
const MAX_COUNTED_EVENTS: u16 = 1000;

/// Returns the number of events in a table and their smallest ID, or `None` if a site is unavailable.
async fn count_events(
    cluster: &Arc<dyn Cluster>,
    catalog: &Catalog,
    table: RelationId,
) -> Option<(u64, Option<String>)> {
    let table = catalog.tables().get(&table)?;
    let txn = cluster.begin(BranchOptions { read_only: true, ..BranchOptions::default() });
    txn.begin_statement().await.ok()?;
    let mut smallest_id: Option<String> = None;
    // Fall back to the first column, because the queue and dead-letter tables of a Kafka consumer have no event ID
    // column.
    let key = table.position_of(EVENT_ID).unwrap_or(0);
    let mut count = 0;
    for (fragment_index, fragment) in table.fragments.iter().enumerate() {
        let request = ScanRequest {
            columns: vec![key],
            index: None,
            range: KeyRange::ALL,
            reverse: false,
            limit: Some(MAX_COUNTED_EVENTS.into()),
            batch_size: MAX_COUNTED_EVENTS.into(),
        };
        let mut scanned_rows = 0;
        let (_, mut rows) = txn.scan(&FragmentRef { table: table.clone(), position: fragment_index }, request).ok()?;
        while let Some(batch) = rows.try_next().await.ok()? {
            scanned_rows += batch.num_rows() as u64;
            for row in
                rows::from_batch(&batch.slice(0, batch.num_rows().min(1)), std::slice::from_ref(&table.columns[key].ty))
                    .ok()?
            {
                if let Some(Value::Text(id)) = row.into_iter().next()
                    && smallest_id.as_ref().is_none_or(|smallest_id| id < *smallest_id)
                {
                    smallest_id = Some(id);
                }
            }
        }
        count += if scanned_rows < u64::from(MAX_COUNTED_EVENTS) {
            scanned_rows
        } else {
            scanned_rows.max(cluster.sites().statistics(table, fragment.id).rows)
        };
    }
    Some((count, smallest_id))
}
