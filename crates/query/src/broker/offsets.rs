//! A consumer's offsets in the partitions of a broker topic. They are stored in the consumer's queue table, one row per
//! partition.
//!
//! Invariant: offsets are advanced with a compare-and-set, in the same transaction that applies the records' effects.
//! If two workers process the same records, one of them fails.

use super::queue::{concurrent_worker_error, events_table, scan_rows};
use atoll_model::{ColumnMask, Consumer, Error, Result, Row, Value};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction, WriteMode};
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Sentinel end offset, stored if the consumer's offsets refer to a topic that has since been recreated or truncated.
pub const INVALIDATED: i64 = -1;

/// A consumer's position in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// The offset of the first pending record.
    pub next: i64,
    /// The partition's end offset at the last check, or [`INVALIDATED`].
    pub end: i64,
    /// Approximate arrival time of the record at `next`, in microseconds since the Unix epoch.
    pub since: i64,
}

impl Position {
    fn row(self, partition: i32) -> Row {
        vec![Value::Int4(partition), Value::Int8(self.next), Value::Int8(self.end), Value::TimestampTz(self.since)]
    }
}

/// Positions by partition number.
pub type Positions = BTreeMap<i32, Position>;

/// Returns the number of pending events and the time of the oldest.
pub fn backlog(positions: &Positions) -> (u64, Option<i64>) {
    let lagging = positions.values().filter(|position| position.next < position.end);
    (
        lagging.clone().map(|position| position.end.abs_diff(position.next)).sum(),
        lagging.map(|position| position.since).min(),
    )
}

/// Reads the stored positions.
///
/// # Errors
/// `SerializationFailure` if the consumer was dropped, or any error from the scan.
pub async fn read(txn: &Arc<dyn Transaction>, consumer: &Consumer) -> Result<Positions> {
    let rows = scan_rows(txn, &events_table(txn, consumer.queue_table)?, 0, KeyRange::ALL, None).await?;
    let position = |row: &Row| match row[..] {
        [Value::Int4(partition), Value::Int8(next), Value::Int8(end), Value::TimestampTz(since)] => {
            Ok((partition, Position { next, end, since }))
        }
        _ => Err(Error::internal("invalid row in consumer offsets table")),
    };
    rows.iter().map(position).collect()
}

/// Replaces the stored positions `old` with `new`.
///
/// # Errors
/// `SerializationFailure` if they were changed concurrently.
pub async fn replace(txn: &Arc<dyn Transaction>, consumer: &Consumer, old: &Positions, new: &Positions) -> Result<()> {
    let table = events_table(txn, consumer.queue_table)?;
    txn.lock_table(&table, TableLock::Write).await?;
    let changed: Vec<i32> = new.keys().copied().filter(|partition| old.get(partition) != new.get(partition)).collect();
    let keys: Vec<Row> = changed.iter().map(|partition| vec![Value::Int4(*partition)]).collect();
    let fragment = FragmentRef { table: table.clone(), position: 0 };
    let locked = txn.lock(&fragment, &keys, LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
    let mut changes = vec![];
    for (partition, stored) in changed.into_iter().zip(locked) {
        if stored.row != old.get(&partition).map(|position| position.row(partition)) {
            return Err(concurrent_worker_error());
        }
        let new = new[&partition].row(partition);
        changes.push(match stored.row {
            Some(old) => RowChange::Update { old, new },
            None => RowChange::Insert(new),
        });
    }
    txn.write(&table, changes, WriteMode::Plain).await
}
