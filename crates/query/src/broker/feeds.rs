//! Reads and writes the only row of a changefeed's progress table.
//!
//! Invariant: the row is locked before it is changed, so a changefeed's job and ALTER CHANGEFEED take turns.

use atoll_model::{Error, ErrorKind, RelationId, Result, Row, Value};
use atoll_ports::changefeed::FeedProgress;
use atoll_ports::cluster::{Cluster, FragmentRef, TableLock, Transaction};
use atoll_ports::site::{BranchOptions, LockMode, LockWait, RowChange};

const KEY: Value = Value::Int4(1);

/// Reads the committed progress of a changefeed.
///
/// # Errors
/// `SerializationFailure` if the changefeed was dropped, or the error of the table's site. The same applies below.
pub async fn read(cluster: &dyn Cluster, feed: RelationId) -> Result<FeedProgress> {
    let txn = cluster.begin(BranchOptions { read_only: true, ..BranchOptions::default() });
    txn.begin_statement().await?;
    decode(txn.get(&fragment(&*txn, feed)?, &[KEY]).await?)
}

/// Locks and returns the progress of a changefeed.
///
/// # Errors
/// As [`read`].
pub async fn lock(txn: &dyn Transaction, feed: RelationId) -> Result<FeedProgress> {
    decode(lock_row(txn, &fragment(txn, feed)?).await?)
}

/// Inserts or replaces the progress of a changefeed.
///
/// # Errors
/// As [`read`].
pub async fn write(txn: &dyn Transaction, feed: RelationId, progress: &FeedProgress) -> Result<()> {
    let text = serde_json::to_string(progress).map_err(|error| Error::internal(error.to_string()))?;
    let (fragment, new) = (fragment(txn, feed)?, vec![KEY, Value::Text(text)]);
    let change = match lock_row(txn, &fragment).await? {
        Some(old) => RowChange::Update { old, new },
        None => RowChange::Insert(new),
    };
    txn.write(&fragment.table, vec![change]).await
}

async fn lock_row(txn: &dyn Transaction, fragment: &FragmentRef) -> Result<Option<Row>> {
    txn.lock_table(&fragment.table, TableLock::Write).await?;
    Ok(txn.lock(fragment, &[vec![KEY]], LockMode::Exclusive, LockWait::Wait).await?.pop().and_then(|locked| locked.row))
}

fn fragment(txn: &dyn Transaction, feed: RelationId) -> Result<FragmentRef> {
    let dropped = || Error::new(ErrorKind::SerializationFailure, "changefeed was dropped concurrently");
    Ok(FragmentRef { table: txn.catalog().tables().get(&feed).cloned().ok_or_else(dropped)?, position: 0 })
}

fn decode(row: Option<Row>) -> Result<FeedProgress> {
    let progress = match row.as_deref() {
        Some([_, Value::Text(text)]) => serde_json::from_str(text).ok(),
        _ => None,
    };
    progress.ok_or_else(|| {
        Error::new(ErrorKind::DataCorrupted, "the position of the changefeed is lost")
            .hint("Run ALTER CHANGEFEED ... RESTART.")
    })
}
