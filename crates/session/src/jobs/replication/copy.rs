//! The initial copy of a subscription's tables.
//!
//! Invariant: a copy's snapshot contains every transaction that the slot will not send for its table.

use super::worker::Worker;
use super::writer::{BatchSize, Writer};
use crate::services::subscriptions::{connect, target};
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::publisher::{PublishedTable, Publisher, TableCopy};
use atoll_ports::task::{TaskError, TaskSet};
use atoll_query::subscriptions;
use futures::TryStreamExt as _;
use std::sync::Arc;

/// Maximum number of tables that a subscription copies at the same time.
const MAX_PARALLEL_COPIES: usize = 4;

/// Copies the tables that have no copy yet.
pub(super) async fn copy_tables(worker: &Arc<Worker>, publisher: &dyn Publisher) -> Result<()> {
    // A transaction becomes visible only some time after its commit record, which may precede the slot. An open one
    // may also have changed a table before that was published.
    publisher.wait_for_writers().await?;
    let published = publisher.tables(&worker.subscription.publications).await?;
    let mut pending = pending_tables(worker, &published)?;
    let mut running = TaskSet::default();
    loop {
        while running.len() < MAX_PARALLEL_COPIES
            && let Some(table) = pending.pop()
        {
            running.spawn(copy_with_context(worker.clone(), table));
        }
        let Some(finished) = running.join_next().await else { return Ok(()) };
        finished.map_err(TaskError::into_error)??;
    }
}

fn pending_tables(worker: &Worker, published: &[PublishedTable]) -> Result<Vec<PublishedTable>> {
    let pending = worker.subscription.tables.iter().filter(|(_, table)| table.copied.is_none());
    let tables = pending.map(|(oid, table)| {
        published.iter().find(|other| other.oid == *oid).cloned().ok_or_else(|| {
            let message = format!("table \"{}.{}\" is no longer published", table.schema, table.name);
            Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("Run ALTER SUBSCRIPTION ... REFRESH PUBLICATION.")
        })
    });
    tables.collect()
}

async fn copy_with_context(worker: Arc<Worker>, table: PublishedTable) -> Result<()> {
    let result = Box::pin(copy_table(&worker, &table)).await;
    result.map_err(|error| error.context(format!("could not copy table \"{}.{}\"", table.schema, table.name)))
}

async fn copy_table(worker: &Worker, table: &PublishedTable) -> Result<()> {
    let engine = worker.engine()?;
    let subscription = &worker.subscription;
    let PublishedTable { schema, name, columns, .. } = table;
    let catalog = engine.cluster.catalog();
    let (stored, is_partition) = target(&catalog, subscription.database, schema, name, columns)?;
    // The partitions of a table may be copied at the same time, so each needs its own process ID.
    let fragment = stored.fragments.iter().find(|fragment| is_partition && fragment.name == *name);
    let relation = fragment.map_or(stored.id, |fragment| RelationId(fragment.id.0));
    let publisher = connect(&engine, subscription).await?;
    let TableCopy { snapshot, mut rows } = publisher.begin_copy(table).await?;

    let mut writer = Writer::new(worker, relation)?;
    // This spares the transaction from remembering all rows for the checks of deferred constraints.
    writer.transaction().await?.tolerate_transient_conflicts();
    let mut copy = writer.copy(stored.id, schema, name, columns).await?;
    let mut batch = vec![];
    let mut size = BatchSize::default();
    while let Some(row) = rows.try_next().await? {
        size.add(&row);
        batch.push(row);
        if size.is_full() {
            size = BatchSize::default();
            copy.push(std::mem::take(&mut batch)).await?;
        }
    }
    if !batch.is_empty() {
        copy.push(batch).await?;
    }
    copy.finish().await?;
    publisher.finish_copy().await?;

    let txn = writer.transaction().await?;
    let mut current = worker.lock(&*txn).await?;
    let entry = current.tables.get_mut(&table.oid).filter(|entry| entry.copied.is_none());
    entry.ok_or_else(subscriptions::changed_concurrently)?.copied = Some(snapshot);
    subscriptions::write(&*txn, worker.id, &current).await?;
    writer.commit().await
}
