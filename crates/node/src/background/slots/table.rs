//! The table of the change stream. Its rows are chunks, keyed by their ends, and the head.
//!
//! It is an ordinary table, so it is replicated, moved and repaired like any other.
//!
//! Invariant: a transaction that changes anything beyond the head locks the head and checks its writer. A deposed
//! merger therefore cannot mix its chunks with those of its successor.

use super::format::{Chunk, HEADER_BYTES, Header, chunk_bytes};
use crate::rows;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{
    ColumnMask, Error, ErrorKind, RelationId, Result, Row, SqlType, Value, costly_invariant, invariant, probes,
};
use atoll_ports::change_log::Stamp;
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, FragmentRef, ReadPlacement as _, RowLocks as _, RowReads as _,
    RowWrites as _, SnapshotControl as _, WriteMode,
};
use atoll_ports::site::{BranchOptions, KeyRange, LockMode, LockWait, RowChange, ScanRequest};
use futures::TryStreamExt as _;
use std::ops::{Bound, Range};
use std::sync::Arc;

const HEAD_KEY: u64 = 0;

/// The types of the columns: the end, the restart position, the two parts of the stamp, and the body.
const TYPES: [SqlType; 5] = [SqlType::Int8, SqlType::Int8, SqlType::Int8, SqlType::Int8, SqlType::Bytea];
const BODY_COLUMN: usize = 4;

/// The end of the complete part of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) table: RelationId,
    pub(super) lsn: u64,
    /// The stamp up to which the stream has the transactions.
    pub(super) stamp: Stamp,
    /// A random number that identifies the merger that may append.
    pub(super) writer: u64,
}

impl Head {
    fn to_row(self) -> Row {
        to_row(Chunk { end: HEAD_KEY, restart: self.lsn, after: self.stamp, body: self.writer.to_be_bytes().into() })
    }

    fn from_row(table: RelationId, row: Row) -> Result<Head> {
        let Chunk { restart, after, body, .. } = from_row(row)?;
        let writer = u64::from_be_bytes(body.try_into().map_err(|_| damaged_error())?);
        Ok(Head { table, lsn: restart, stamp: after, writer })
    }
}

/// Returns the range of LSNs that one transaction reads or deletes. It has the end of at least one chunk.
fn page_bytes() -> u64 {
    4 * chunk_bytes() as u64
}

fn number(lsn: u64) -> Value {
    Value::Int8(lsn.cast_signed())
}

fn to_row(Chunk { end, restart, after, body }: Chunk) -> Row {
    vec![number(end), number(restart), Value::Int8(after.run.into()), Value::Int8(after.time), Value::Bytea(body)]
}

/// Converts a row, which may lack the body.
fn from_row(mut row: Row) -> Result<Chunk> {
    let body = match row.get_mut(BODY_COLUMN) {
        Some(Value::Bytea(body)) => std::mem::take(body),
        _ => vec![],
    };
    let [Value::Int8(end), Value::Int8(restart), Value::Int8(run), Value::Int8(time), ..] = row.as_slice() else {
        return Err(damaged_error());
    };
    let after = Stamp { run: u32::try_from(*run).map_err(|_| damaged_error())?, time: *time };
    Ok(Chunk { end: end.cast_unsigned(), restart: restart.cast_unsigned(), after, body })
}

pub(super) fn damaged_error() -> Error {
    Error::new(ErrorKind::DataCorrupted, "the change stream is damaged or incomplete")
        .hint("Drop all replication slots, and create them again.")
}

/// Access to the table.
#[derive(Clone, Copy)]
pub(super) struct StreamTable<'a> {
    pub(super) node: &'a Arc<NodeContext>,
    pub(super) id: RelationId,
}

impl<'a> StreamTable<'a> {
    /// Returns the table of the latest catalog, if it has one.
    pub(super) fn current(node: &'a Arc<NodeContext>) -> Option<StreamTable<'a>> {
        node.catalog.latest().logging().stream().map(|table| StreamTable { node, id: table.id })
    }

    async fn begin(self, read_only: bool) -> Result<Access> {
        let txn = Txn::begin(self.node, BranchOptions { read_only, ..BranchOptions::default() });
        txn.begin_statement().await?;
        let table = txn.catalog().tables().get(&self.id).cloned();
        let table = table.ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "the change stream has ended"))?;
        Ok(Access { txn, fragment: FragmentRef { table, position: 0 } })
    }

    /// Returns the first chunks that end after one LSN and at or before another.
    pub(super) async fn page(self, after: u64, through: u64) -> Result<Vec<Chunk>> {
        self.begin(true).await?.scan(after, through.min(after + page_bytes()), None, TYPES.len()).await
    }

    /// Like [`StreamTable::page`], but returns only one chunk, without its body.
    pub(super) async fn first(self, after: u64, through: u64) -> Result<Option<Chunk>> {
        if after >= through {
            return Ok(None);
        }
        Ok(self.begin(true).await?.scan(after, through, Some(1), BODY_COLUMN).await?.pop())
    }

    /// Returns the LSNs of the transaction with which the chunk at `lsn` starts. `end` is that of the stream.
    pub(super) async fn transaction_at(self, lsn: u64, end: u64) -> Result<Option<Range<u64>>> {
        let Some(Chunk { restart, .. }) = self.first(lsn, end).await? else { return Ok(None) };
        let first = self.begin(true).await?.scan(restart, end, Some(1), TYPES.len()).await?.pop();
        let header = first.and_then(|chunk| Some(Header::read(&mut chunk.body.get(..HEADER_BYTES)?)));
        Ok(header.map(|header| restart..restart + header.length))
    }

    /// Returns the stored head, after any commit in progress.
    pub(super) async fn head(self) -> Result<Option<Head>> {
        let row = self.begin(false).await?.lock(&[HEAD_KEY]).await?.pop();
        row.map(|row| Head::from_row(self.id, row)).transpose()
    }

    /// Adds chunks and replaces the head, provided that it still is `old`.
    pub(super) async fn write(self, old: Option<Head>, new: Head, chunks: Vec<Chunk>) -> Result<()> {
        let access = self.begin(false).await?;
        access.check_head(old).await?;
        if let Some(old) = old {
            invariant!(chunks.iter().all(|chunk| chunk.restart >= old.lsn), "the bytes up to the head never change");
            costly_invariant!(old.lsn <= new.lsn && old.stamp <= new.stamp, "the head never moves back");
        }
        let mut changes: Vec<RowChange> = chunks.into_iter().map(to_row).map(RowChange::Insert).collect();
        changes.push(match old {
            Some(old) => RowChange::Update { old: old.to_row(), new: new.to_row() },
            None => RowChange::Insert(new.to_row()),
        });
        access.commit(changes).await
    }

    /// Deletes the chunks that an interrupted merger has left beyond the head.
    pub(super) async fn delete_incomplete(self, head: Head) -> Result<()> {
        self.delete(head.lsn, i64::MAX.cast_unsigned(), Some(head)).await
    }

    /// Deletes the chunks that end in a range. With `head`, it checks that this is still the head.
    pub(super) async fn delete(self, mut after: u64, through: u64, head: Option<Head>) -> Result<()> {
        while let Some(first) = self.first(after, through).await? {
            let last = through.min(first.end + page_bytes());
            let access = self.begin(false).await?;
            if head.is_some() {
                probes::rare("slots: an interrupted round has left chunks beyond the head");
                access.check_head(head).await?;
            }
            let chunks = access.scan(after, last, None, BODY_COLUMN).await?;
            let keys: Vec<u64> = chunks.iter().map(|chunk| chunk.end).collect();
            let deletes = access.lock(&keys).await?.into_iter().map(RowChange::Delete).collect();
            access.commit(deletes).await?;
            after = last;
        }
        Ok(())
    }
}

/// A transaction on the table.
struct Access {
    txn: Arc<Txn>,
    fragment: FragmentRef,
}

impl Access {
    async fn scan(&self, after: u64, through: u64, limit: Option<usize>, columns: usize) -> Result<Vec<Chunk>> {
        // An embedded site never yields, and callers read many pages in a row.
        tokio::task::yield_now().await;
        let range =
            KeyRange { lower: Bound::Excluded(vec![number(after)]), upper: Bound::Included(vec![number(through)]) };
        let request =
            ScanRequest { columns: (0..columns).collect(), index: None, range, reverse: false, limit, batch_size: 256 };
        // A read of one announced participant needs no timestamp.
        self.txn.set_reads_announced(true);
        self.txn.site_for_read(&self.fragment);
        let (_, mut batches) = self.txn.scan(&self.fragment, request)?;
        let types = TYPES;
        let mut chunks = vec![];
        while let Some(batch) = batches.try_next().await? {
            for row in rows::from_batch(&batch, &types.each_ref()[..columns])? {
                chunks.push(from_row(row)?);
            }
        }
        Ok(chunks)
    }

    /// Locks rows, and returns those that exist.
    async fn lock(&self, keys: &[u64]) -> Result<Vec<Row>> {
        let keys: Vec<Row> = keys.iter().map(|key| vec![number(*key)]).collect();
        let locked = self.txn.lock(&self.fragment, &keys, LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
        Ok(locked.into_iter().filter_map(|locked| locked.row).collect())
    }

    async fn check_head(&self, expected: Option<Head>) -> Result<()> {
        if self.lock(&[HEAD_KEY]).await?.pop() == expected.map(Head::to_row) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::SerializationFailure, "another node has taken over the change stream"))
    }

    async fn commit(self, changes: Vec<RowChange>) -> Result<()> {
        self.txn.write(&self.fragment.table, changes, WriteMode::Plain).await?;
        self.txn.commit().await.map(drop)
    }
}
