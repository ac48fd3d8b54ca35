//! The outbox: the table in which a site stores logged changes, in the same commit as the rows.
//!
//! A transaction's changes at a site form a stream of numbered entries. A long stream is written in *pieces* while the
//! transaction runs. The rest is in the *commit record*, whose key is the transaction's stamp. A commit record without
//! a body is a *seal*.
//!
//! Invariant: every key contains the outbox's fragment ID. Row locks ignore fragments, so the branches of one
//! transaction at two outboxes in the same store would otherwise wait for each other.
//! Test: `simultaneous_commits_to_groups_of_one_host_are_distinct`.

use crate::rows;
use atoll_model::{
    Catalog, Column, ColumnId, CommitTime, Error, ErrorKind, FragmentId, OUTBOX_NAME, RelationId, RelationName, Result,
    Row, SiteEngine, SiteId, SqlType, Table, Value, costly_invariant, probes,
};
use atoll_ports::change_log::Stamp;
use atoll_ports::digest::whole_rows;
use atoll_ports::site::{
    Branch, BranchOptions, Buffering, KeyRange, LockMode, LockWait, Replica, RowChange, ScanRequest, Site,
};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

/// The size of a piece, well within the packet limits of servers.
const PIECE_BYTES: usize = 256 << 10;

/// The limits of a page of commit records.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: usize = 4 << 20;

/// Number of pieces that one transaction deletes.
const DELETED_PIECES: u32 = 16;

/// The position of the column `part`.
const PART_COLUMN: usize = 2;

/// An ID below those of the catalog's objects.
const TABLE_ID: RelationId = RelationId(2);

// An external database rejects duplicate keys anyway. There, a declared key would only cost a value lock.
static DECLARED_KEY_TABLE: LazyLock<Arc<Table>> = LazyLock::new(|| table(Some("change_log_pkey".to_owned())));
static HIDDEN_KEY_TABLE: LazyLock<Arc<Table>> = LazyLock::new(|| table(None));

/// Returns the size from which a stream is written in pieces.
pub(crate) fn piece_bytes() -> usize {
    probes::threshold("capture: bytes of a piece", 256, PIECE_BYTES)
}

fn table(primary_key: Option<String>) -> Arc<Table> {
    let columns =
        [("run", SqlType::Int8), ("number", SqlType::Int8), ("part", SqlType::Int8), ("body", SqlType::Bytea)];
    let column =
        |((name, ty), id): ((&str, SqlType), u16)| Column { not_null: true, ..Column::new(ColumnId(id), name, ty) };
    let columns = columns.into_iter().zip(1..).map(column).collect();
    let table = Table::new(TABLE_ID, RelationName::public(OUTBOX_NAME), columns);
    Arc::new(Table { key: [1, 2, 3].map(ColumnId).into(), primary_key, ..table })
}

/// The pieces that a transaction has written to an outbox.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pieces {
    pub(crate) incarnation: u32,
    pub(crate) transaction: u64,
    pub(crate) count: u32,
}

/// A committed transaction's stream at one site.
pub(crate) struct CommitRecord {
    pub(crate) stamp: Stamp,
    pub(crate) pieces: Pieces,
    /// The bytes that follow the pieces.
    pub(crate) tail: Vec<u8>,
}

impl CommitRecord {
    /// Returns an upper bound on the length of the stream, which is zero for a seal.
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.pieces.count) * piece_bytes() as u64 + self.tail.len() as u64
    }

    fn body(&self) -> Result<Vec<u8>> {
        let mut body = encode(&self.pieces, Vec::with_capacity(self.tail.len() + 20))?;
        body.extend_from_slice(&self.tail);
        Ok(body)
    }

    fn from_row(row: &Row) -> Result<CommitRecord> {
        let [Value::Int8(run), Value::Int8(time), _, Value::Bytea(body)] = row.as_slice() else {
            return Err(damaged_error());
        };
        let stamp = Stamp { run: u32::try_from(*run).map_err(|_| damaged_error())?, time: *time };
        let (pieces, tail) = match body.as_slice() {
            [] => Default::default(),
            body => postcard::take_from_bytes::<Pieces>(body).map_err(|_| damaged_error())?,
        };
        Ok(CommitRecord { stamp, pieces, tail: tail.to_vec() })
    }
}

fn insertion(mut key: Row, body: Vec<u8>) -> Vec<RowChange> {
    key.push(Value::Bytea(body));
    vec![RowChange::Insert(key)]
}

/// Appends the encoding of a value to `out`.
pub(crate) fn encode(value: &impl Serialize, mut out: Vec<u8>) -> Result<Vec<u8>> {
    postcard::to_extend(value, &mut out)
        .map_err(|error| Error::internal(format!("could not encode a change: {error}")))?;
    Ok(out)
}

pub(crate) fn damaged_error() -> Error {
    Error::new(ErrorKind::DataCorrupted, "a site holds a damaged entry of the change log")
        .hint("Turn the repository's log off and on again.")
}

/// The outbox of one site.
#[derive(Clone)]
pub(crate) struct Outbox {
    pub(crate) replica: Replica,
}

impl Outbox {
    pub(crate) fn at(catalog: &Catalog, site: SiteId) -> Option<Outbox> {
        let fragment = *catalog.change_log().as_ref()?.outboxes.get(&site)?;
        let is_external = matches!(catalog.sites().get(&site)?.engine, SiteEngine::Postgres | SiteEngine::Mysql);
        let table = Arc::clone(if is_external { &*HIDDEN_KEY_TABLE } else { &*DECLARED_KEY_TABLE });
        Some(Outbox { replica: Replica::new(site, fragment, table) })
    }

    pub(crate) fn all(catalog: &Catalog) -> Vec<Outbox> {
        catalog.logging().outboxes().filter_map(|(site, _)| Outbox::at(catalog, site)).collect()
    }

    pub(crate) fn site(&self) -> SiteId {
        self.replica.site
    }

    pub(crate) fn is_in(&self, catalog: &Catalog) -> bool {
        catalog.change_log().as_ref().is_some_and(|log| log.outboxes.get(&self.site()) == Some(&self.replica.fragment))
    }

    fn key(&self, run: i64, number: i64, part: u32) -> Vec<Value> {
        let FragmentId(fragment) = self.replica.fragment;
        [run, number, (i64::from(fragment) << 32) | i64::from(part)].map(Value::Int8).into()
    }

    fn record_key(&self, stamp: Stamp) -> Vec<Value> {
        self.key(i64::from(stamp.run), stamp.time, 0)
    }

    /// Pieces sort before all commit records.
    fn piece_key(&self, pieces: Pieces, index: u32) -> Vec<Value> {
        self.key(-i64::from(pieces.incarnation), pieces.transaction.cast_signed(), index)
    }

    async fn insert(&self, branch: &dyn Branch, key: Row, body: Vec<u8>) -> Result<()> {
        branch.apply(&self.replica, insertion(key, body)).await
    }

    /// Writes the piece that follows `earlier`.
    pub(crate) async fn write_piece(&self, branch: &dyn Branch, earlier: Pieces, bytes: Vec<u8>) -> Result<()> {
        self.insert(branch, self.piece_key(earlier, earlier.count), bytes).await
    }

    pub(crate) async fn write_record(&self, branch: &dyn Branch, record: CommitRecord) -> Result<()> {
        self.insert(branch, self.record_key(record.stamp), record.body()?).await
    }

    /// Like [`Outbox::write_record`], for a group of embedded members. The record may travel with the commit.
    pub(crate) async fn buffer_record(&self, branch: &dyn Branch, record: CommitRecord) -> Result<()> {
        let changes = insertion(self.record_key(record.stamp), record.body()?);
        // Only a seal can have taken the key, and then the commit must fail.
        branch.apply_buffered(&self.replica, changes, Buffering::EvenIfFallible).await
    }

    /// Writes a seal unless the stamp has a commit record. A transaction with this stamp can then no longer commit.
    /// The write also makes the site's earlier asynchronous commits durable.
    pub(crate) async fn seal(&self, site: &dyn Site, stamp: Stamp) -> Result<()> {
        let branch = site.begin(BranchOptions::default()).await?;
        if branch.get(&self.replica, &self.record_key(stamp)).await?.is_none() {
            self.insert(&*branch, self.record_key(stamp), vec![]).await?;
        }
        branch.commit().await.map(drop)
    }

    pub(crate) async fn read_piece(&self, site: &dyn Site, pieces: Pieces, index: u32) -> Result<Vec<u8>> {
        let branch = site.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
        match branch.get(&self.replica, &self.piece_key(pieces, index)).await?.and_then(|mut row| row.pop()) {
            Some(Value::Bytea(bytes)) => Ok(bytes),
            _ => Err(damaged_error()),
        }
    }

    /// Waits for the commits in progress that a group's snapshot at `at` must contain.
    pub(crate) async fn wait_for_commits(&self, group: &dyn Site, at: CommitTime) -> Result<()> {
        let branch = group.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
        branch.read_at(at);
        let range = KeyRange {
            lower: Bound::Excluded(self.record_key(Stamp::default())),
            upper: Bound::Included(self.record_key(Stamp { run: 1, time: 0 })),
        };
        branch.scan(&self.replica, whole_rows(&self.replica, &range))?.try_next().await.map(drop)
    }

    /// Returns the first stamp in a range.
    pub(crate) async fn first(&self, site: &dyn Site, after: Stamp, through: Stamp) -> Result<Option<Stamp>> {
        Ok(self.scan(site, after, through, 1).await?.first().map(|record| record.stamp))
    }

    /// Returns the first commit records in a range.
    pub(crate) async fn page(&self, site: &dyn Site, after: Stamp, through: Stamp) -> Result<Vec<CommitRecord>> {
        // An embedded site never yields, and callers read many pages in a row.
        tokio::task::yield_now().await;
        self.scan(site, after, through, probes::threshold("capture: records of a page", 1, PAGE_ROWS)).await
    }

    async fn scan(&self, site: &dyn Site, after: Stamp, through: Stamp, limit: usize) -> Result<Vec<CommitRecord>> {
        if after >= through {
            return Ok(vec![]);
        }
        let range = KeyRange {
            lower: Bound::Excluded(self.record_key(after)),
            upper: Bound::Included(self.record_key(through)),
        };
        let request = ScanRequest { limit: Some(limit), batch_size: 64, ..whole_rows(&self.replica, &range) };
        let types: Vec<&SqlType> = self.replica.table.columns.iter().map(|column| &column.ty).collect();
        let branch = site.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
        let mut batches = branch.scan(&self.replica, request)?;
        let mut records: Vec<CommitRecord> = vec![];
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(batch) = batches.try_next().await?
        {
            for row in rows::from_batch(&batch, &types)? {
                let record = CommitRecord::from_row(&row)?;
                let previous = records.last().map_or(after, |previous| previous.stamp);
                costly_invariant!(
                    previous < record.stamp && record.stamp <= through,
                    "the records of a page ascend within its range"
                );
                bytes += record.tail.len();
                records.push(record);
            }
        }
        Ok(records)
    }

    /// Deletes commit records. Their pieces are deleted first, because only the records lead to them.
    pub(crate) async fn delete(&self, site: &dyn Site, records: &[CommitRecord]) -> Result<()> {
        for CommitRecord { pieces, .. } in records {
            // The pieces of a huge transaction take many calls, each of which ends with a timeout.
            let is_long = pieces.count > DELETED_PIECES;
            let remaining = if is_long { self.first_piece(site, *pieces).await? } else { 0 };
            for first in (remaining..pieces.count).step_by(DELETED_PIECES as usize) {
                let indexes = first..pieces.count.min(first.saturating_add(DELETED_PIECES));
                self.delete_keys(site, indexes.map(|index| self.piece_key(*pieces, index)).collect()).await?;
            }
        }
        self.delete_keys(site, records.iter().map(|record| self.record_key(record.stamp)).collect()).await
    }

    /// Returns the index of the first piece that has not been deleted, or else their number.
    async fn first_piece(&self, site: &dyn Site, pieces: Pieces) -> Result<u32> {
        let range = KeyRange {
            lower: Bound::Included(self.piece_key(pieces, 0)),
            upper: Bound::Excluded(self.piece_key(pieces, pieces.count)),
        };
        let request = ScanRequest { columns: vec![PART_COLUMN], limit: Some(1), ..whole_rows(&self.replica, &range) };
        let branch = site.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
        let mut batches = branch.scan(&self.replica, request)?;
        while let Some(batch) = batches.try_next().await? {
            if let Some([Value::Int8(part)]) = rows::from_batch(&batch, &[&SqlType::Int8])?.first().map(Vec::as_slice) {
                // The upper half is the fragment's ID.
                return Ok(*part as u32);
            }
        }
        Ok(pieces.count)
    }

    async fn delete_keys(&self, site: &dyn Site, keys: Vec<Vec<Value>>) -> Result<()> {
        let branch = site.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await?;
        let locked = branch.lock(&self.replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
        let deletes = locked.into_iter().filter_map(|locked| locked.row).map(RowChange::Delete).collect();
        branch.apply(&self.replica, deletes).await?;
        branch.commit().await.map(drop)
    }
}
