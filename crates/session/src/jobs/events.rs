//! Reads and dequeues the pending events of a topic that is stored in a table.
//!
//! Invariant: an event is locked before it is dequeued, so only one transaction can process it.

use atoll_model::{ColumnMask, Consumer, Result, Row, Table, Value};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction, WriteMode};
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange};
use atoll_query::broker::queue::{concurrent_worker_error, events_table, scan_rows};
use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

/// A pending event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    /// The event's ID.
    pub(super) id: String,
    /// The index of the fragment that stores the event and its entry in the consumer's queue table.
    fragment_index: usize,
}

/// The rows of events, in the order in which a consumer must process them.
pub(super) struct Events {
    /// The table definition that the rows match.
    pub(super) topic: Arc<Table>,
    pub(super) rows: Vec<Row>,
}

/// Returns up to `limit` pending events in order, starting after the ID `after` if it is given.
pub(super) async fn pending_events(
    txn: &Arc<dyn Transaction>,
    consumer: &Consumer,
    after: Option<&str>,
    limit: usize,
) -> Result<Vec<Event>> {
    let queue_table = events_table(txn, consumer.queue_table)?;
    let mut pending = vec![];
    for fragment_index in 0..queue_table.fragments.len() {
        let lower = after.map_or(Bound::Unbounded, |after| Bound::Excluded(vec![id(after)]));
        let range = KeyRange { lower, upper: Bound::Unbounded };
        let rows = scan_rows(txn, &queue_table, fragment_index, range, Some(limit)).await?;
        pending.extend(rows.into_iter().flatten().filter_map(|value| match value {
            Value::Text(id) => Some(Event { id, fragment_index }),
            _ => None,
        }));
    }
    pending.sort_by(|a, b| a.id.cmp(&b.id));
    pending.truncate(limit);
    Ok(pending)
}

/// Dequeues events and returns their rows. They are no longer pending once the transaction commits.
///
/// # Errors
/// `SerializationFailure` if another transaction has dequeued one of them.
pub(super) async fn take_events(txn: &Arc<dyn Transaction>, consumer: &Consumer, events: &[Event]) -> Result<Events> {
    let topic = events_table(txn, consumer.topic)?;
    let queue_table = events_table(txn, consumer.queue_table)?;
    txn.lock_table(&queue_table, TableLock::Write).await?;
    let mut by_fragment: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
    events.iter().for_each(|event| by_fragment.entry(event.fragment_index).or_default().push(&event.id));
    let mut event_rows = vec![];
    for (fragment_index, ids) in by_fragment {
        let keys: Vec<Vec<Value>> = ids.iter().map(|key| vec![id(key)]).collect();
        let fragment = FragmentRef { table: queue_table.clone(), position: fragment_index };
        let locked = txn.lock(&fragment, &keys, LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
        let deletes: Vec<RowChange> = locked.into_iter().filter_map(|l| l.row).map(RowChange::Delete).collect();
        if deletes.len() != ids.len() {
            return Err(concurrent_worker_error());
        }
        txn.write(&queue_table, deletes, WriteMode::Plain).await?;
        // The IDs are close together, so scan their range and skip the events that belong to other batches.
        let (Some(first), Some(last)) = (ids.first(), ids.last()) else { continue };
        let range = KeyRange { lower: Bound::Included(vec![id(first)]), upper: Bound::Included(vec![id(last)]) };
        let key = topic.key_positions();
        let ids: HashSet<&str> = ids.into_iter().collect();
        let is_requested = |row: &Row| key.first().is_some_and(|position| ids.contains(id_text(&row[*position])));
        event_rows.extend(scan_rows(txn, &topic, fragment_index, range, None).await?.into_iter().filter(is_requested));
    }
    // The events are sorted within each fragment, but not across fragments.
    if let Some(&key) = topic.key_positions().first() {
        event_rows.sort_by(|a, b| id_text(&a[key]).cmp(id_text(&b[key])));
    }
    Ok(Events { topic, rows: event_rows })
}

fn id(text: &str) -> Value {
    Value::Text(text.to_owned())
}

fn id_text(id: &Value) -> &str {
    if let Value::Text(text) = id { text } else { "" }
}
