//! The persistent state of a replica group's member, stored in one table. It is accessed through the `Site` port, so it
//! works the same on every engine. Embedded members have it only until their
//! [upgrade](crate::sites::groups::upgrade).
//!
//! To *seal* a member is to make it promise to reject older epochs.
//!
//! Invariant: a transaction that changes the log has locked the promise row and found its own epoch there. A write from
//! an older epoch therefore either completes before a seal or has no effect. The same holds for an abandoned append of
//! the current epoch, because each write gives the promise row a random suffix, and an append compares the whole row.
//! Tests: `replaced_driver_is_fenced_on_postgres`, `replaced_driver_is_fenced_on_mariadb`.

use super::log_table::{
    CHUNK_ROWS, RowKind, batches, body, integer_column, key, kind_range, log_table, marker_from_key, row,
    scan_full_rows, scan_keys,
};
use crate::rows;
use crate::sites::groups::log::entry::{self, Batch, CommitMarker, corruption_error};
use crate::sites::groups::log::log_store::{AppliedPosition, Inspection, LogStore, MAX_TRANSFER_BYTES};
use atoll_macros::dyn_async;
use atoll_model::{
    ClusterId, Error, ErrorKind, FragmentId, RelationId, Result, Row, SiteEngine, SiteId, SqlType, Value,
};
use atoll_ports::group::RESTORE_COUNT;
use atoll_ports::site::{
    Branch, BranchOptions, GuardedInsert, LockMode, LockWait, Replica, RowChange, ScanRequest, Site,
};
use atoll_protocol::group::{Epoch, History, Index, MemberLog, MemberRole};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of bytes of a batch per row, well within the servers' packet limits.
const MAX_PIECE_BYTES: usize = 256 << 10;
/// Lock timeout for a member's internal transactions, which are retried.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// A sentinel restore count that never occurs in a store. It marks a member whose rollback was detected by a probe.
const ROLLED_BACK: u64 = u64::MAX;

/// The cluster, group and member to which a log table belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogOwner {
    pub(crate) cluster: ClusterId,
    pub(crate) group: SiteId,
    pub(crate) member: SiteId,
}

/// A member's promised epoch and log metadata.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Promise {
    owner: LogOwner,
    epoch: Epoch,
    pub(crate) role: MemberRole,
    pub(crate) history: History,
    pub(crate) trimmed: Index,
}

impl Promise {
    fn check(&self, epoch: Epoch) -> Result<()> {
        match self.epoch.cmp(&epoch) {
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(fenced_error()),
            Ordering::Less => Err(corruption_error("the promised epoch was lost")),
        }
    }
}

/// Returns the fragment in which members store a group's log. It is unique because sites and fragments share one ID
/// space.
pub(crate) fn log_fragment(group: SiteId) -> FragmentId {
    FragmentId(group.0)
}

/// The log table on one member.
pub(crate) struct MemberStore {
    site: Arc<dyn Site>,
    replica: Replica,
    owner: LogOwner,
    /// The promise row as this store last wrote it, and the trim point in it.
    written_promise: Mutex<Option<(Row, Index)>>,
}

impl MemberStore {
    pub(crate) fn new(site: Arc<dyn Site>, owner: LogOwner, id: RelationId, group: &str) -> MemberStore {
        // Only embedded sites need a declared primary key to reject duplicates. On external databases it would cost an
        // extra value lock.
        let table = log_table(id, group, site.engine() == SiteEngine::Embedded);
        let replica = Replica::new(owner.member, log_fragment(owner.group), table);
        MemberStore { site, replica, owner, written_promise: Mutex::default() }
    }

    /// Begins an internal transaction on the member.
    pub(crate) async fn begin(&self) -> Result<Arc<dyn Branch>> {
        self.site.begin(BranchOptions { lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() }).await
    }

    /// Begins a read-only transaction on the member.
    pub(crate) async fn begin_read_only(&self) -> Result<Arc<dyn Branch>> {
        self.site.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await
    }

    /// Returns true if the member has an initialized log table.
    ///
    /// # Errors
    /// `DuplicateTable` if the table belongs to another member or cluster.
    pub(crate) async fn exists(&self) -> Result<bool> {
        match self.get::<Promise>(&*self.begin_read_only().await?, RowKind::Promise).await {
            Ok(Some(promise)) => self.check_owner(&promise).map(|()| true),
            Ok(None) => Ok(false),
            Err(error) if matches!(error.kind(), ErrorKind::UndefinedTable | ErrorKind::InvalidCatalog) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Creates the table with an empty log. Returns the uncommitted transaction.
    pub(crate) async fn create(&self, epoch: Epoch, role: MemberRole) -> Result<Arc<dyn Branch>> {
        let branch = self.begin().await?;
        branch.define(&self.replica, None).await?;
        let promise = Promise { owner: self.owner, epoch, role, history: History::default(), trimmed: 0 };
        let mut rows = vec![
            row(RowKind::Promise, 0, 0, entry::encode(&promise)?),
            row(RowKind::Applied, 0, 0, entry::encode(&AppliedPosition::default())?),
            row(RowKind::Probe, 0, 0, vec![]),
        ];
        let count = self.restore_count(&*branch).await?;
        if count != 0 {
            rows.push(row(RowKind::RestoreCount, 0, 0, entry::encode(&count)?));
        }
        branch.apply(&self.replica, rows.into_iter().map(RowChange::Insert).collect()).await?;
        Ok(branch)
    }

    /// Removes the table.
    pub(crate) async fn purge(&self) -> Result<()> {
        self.site.purge(self.replica.fragment).await
    }

    fn check_owner(&self, promise: &Promise) -> Result<()> {
        if promise.owner == self.owner {
            return Ok(());
        }
        let is_same_cluster = promise.owner.cluster == self.owner.cluster;
        Err(shared_location_error(if is_same_cluster { "another member" } else { "another Atoll cluster" }))
    }

    /// Makes the member promise to reject older epochs, and returns its log state.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a later epoch was promised.
    pub(crate) async fn seal(&self, epoch: Epoch) -> Result<MemberLog> {
        let branch = self.begin().await?;
        let (old, promise) = self.lock::<Promise>(&*branch, RowKind::Promise).await?;
        self.check_owner(&promise)?;
        if promise.epoch > epoch {
            return Err(fenced_error());
        }
        // The lock excludes appends, so a new snapshot sees the end of the log.
        branch.begin_statement();
        let log = self.read_log_state(&*branch, promise.clone()).await?;
        self.commit_promise(&*branch, old, &Promise { epoch, ..promise }).await?;
        Ok(log)
    }

    async fn read_log_state(&self, branch: &dyn Branch, promise: Promise) -> Result<MemberLog> {
        let newest = ScanRequest { reverse: true, limit: Some(1), ..scan_keys(kind_range(RowKind::Batch)) };
        let newest = self.scan(branch, newest)?.try_collect::<Vec<_>>().await?;
        let Promise { role, history, trimmed, .. } = promise;
        Ok(MemberLog {
            role,
            history,
            trimmed,
            last: newest.first().map_or(0, |key| integer_column(key, 1)).max(trimmed),
            discarded_through: None,
        })
    }

    /// Reads the state of a member that has the table.
    pub(crate) async fn inspect(&self) -> Result<Inspection> {
        let branch = self.begin_read_only().await?;
        // Read the applied position before the promise, so that it includes nothing that was applied under a later
        // promise.
        let applied = self.applied(&*branch).await?;
        let promise = self.get::<Promise>(&*branch, RowKind::Promise).await?.ok_or_else(missing_table_error)?;
        let epoch = promise.epoch;
        let is_marked_stale = self.is_marked_stale(&*branch).await?;
        Ok(Inspection { epoch, log: self.read_log_state(&*branch, promise).await?, applied, is_marked_stale })
    }

    /// Returns true if the member is known to have been rolled back since it was built.
    pub(crate) async fn is_marked_stale(&self, branch: &dyn Branch) -> Result<bool> {
        let count_at_build = self.get::<u64>(branch, RowKind::RestoreCount).await?.unwrap_or(0);
        Ok(count_at_build != self.restore_count(branch).await?)
    }

    /// Returns the restore count of the member's store. Only embedded sites have one.
    async fn restore_count(&self, branch: &dyn Branch) -> Result<u64> {
        if self.site.engine() != SiteEngine::Embedded {
            return Ok(0);
        }
        let counter_replica = Replica { fragment: RESTORE_COUNT, ..self.replica.clone() };
        Ok(branch
            .get(&counter_replica, &key(RowKind::RestoreCount, 0, 0))
            .await?
            .map_or(0, |row| integer_column(&row, 0)))
    }

    async fn record_restore_count(&self, branch: &dyn Branch, count: u64) -> Result<()> {
        let old = self.lock_row(branch, key(RowKind::RestoreCount, 0, 0)).await?;
        let new = row(RowKind::RestoreCount, 0, 0, entry::encode(&count)?);
        let changes = rows::row_change(old, Some(new)).into_iter().collect();
        branch.apply(&self.replica, changes).await
    }

    /// Makes a sealed member with complete rows a voter, although it may have lost batches.
    pub(crate) async fn promote(&self, epoch: Epoch) -> Result<()> {
        let Inspection { log, applied, .. } = self.inspect().await?;
        let branch = self.begin().await?;
        self.record_restore_count(&*branch, self.restore_count(&*branch).await?).await?;
        let mut trimmed = log.trimmed;
        if applied.index > log.last {
            // The member was just rebuilt and never received the batches that its rows reflect. Its log starts after
            // them.
            trimmed = applied.index;
            self.advance_applied(&*branch, applied, AppliedPosition { index: trimmed, checkpoint: trimmed }).await?;
        }
        self.update_promise_and_commit(&*branch, epoch, |promise| {
            (promise.role, promise.trimmed) = (MemberRole::Voter, trimmed)
        })
        .await
    }

    /// Locks the promise and checks its epoch, so that `branch` may change the log or the promise.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a later epoch was promised.
    async fn lock_promise(&self, branch: &dyn Branch, epoch: Epoch) -> Result<(Row, Promise)> {
        let (row, promise) = self.lock::<Promise>(branch, RowKind::Promise).await?;
        promise.check(epoch).map(|()| (row, promise))
    }

    /// Changes the promise, and commits the branch.
    pub(crate) async fn update_promise_and_commit(
        &self,
        branch: &dyn Branch,
        epoch: Epoch,
        change: impl FnOnce(&mut Promise),
    ) -> Result<()> {
        let (old, mut promise) = self.lock_promise(branch, epoch).await?;
        change(&mut promise);
        self.commit_promise(branch, old, &promise).await
    }

    /// Replaces the locked promise row, and commits the branch.
    async fn commit_promise(&self, branch: &dyn Branch, old: Row, promise: &Promise) -> Result<()> {
        let new = row(RowKind::Promise, 0, 0, entry::encode(&(promise, rand::random::<u64>()))?);
        branch.apply(&self.replica, vec![RowChange::Update { old, new: new.clone() }]).await?;
        branch.commit().await?;
        *self.written_promise.lock() = Some((new, promise.trimmed));
        Ok(())
    }

    /// Deletes the batches after index `keep`, and stores the history of those that will follow.
    pub(crate) async fn align(&self, epoch: Epoch, keep: Index, history: History) -> Result<()> {
        let branch = self.begin().await?;
        self.lock_promise(&*branch, epoch).await?;
        branch.begin_statement();
        let tail = self.scan(&*branch, scan_keys(batches(keep + 1, Index::MAX >> 1)))?.try_collect::<Vec<_>>().await?;
        self.delete(&*branch, &tail).await?;
        self.update_promise_and_commit(&*branch, epoch, |promise| promise.history = history).await
    }

    /// Appends batches to the log, which this store must have aligned in `epoch`.
    pub(crate) async fn append(&self, epoch: Epoch, batches: &[Batch]) -> Result<()> {
        let pieces = |batch: &Batch| -> Vec<Row> {
            let piece = |(bytes, piece): (&[u8], u64)| row(RowKind::Batch, batch.index, piece, bytes.to_vec());
            batch.body.chunks(MAX_PIECE_BYTES).zip(0..).map(piece).collect()
        };
        let (guard, trimmed) = self.written_promise.lock().clone().ok_or_else(missing_table_error)?;
        // On an external database this check would cost a round trip, and the probe count detects a rollback instead.
        let predecessor = batches
            .first()
            .filter(|first| first.index - 1 > trimmed && self.site.engine() == SiteEngine::Embedded)
            .map(|first| key(RowKind::Batch, first.index - 1, 0));
        let insert = GuardedInsert { guard, predecessor, rows: batches.iter().flat_map(pieces).collect() };
        if self.site.insert_guarded(&self.replica, insert).await? {
            return Ok(());
        }
        self.read_promise().await?.check(epoch)?;
        Err(rolled_back_error())
    }

    async fn read_promise(&self) -> Result<Promise> {
        let key = key(RowKind::Promise, 0, 0);
        let stored = match self.site.read(&self.replica, &key, &[0, 1, 2, 3]).await {
            // Another node's store declines the read while a prepared transaction has a marker in this table.
            Err(error) if error.kind() == ErrorKind::LockTimeout && self.site.engine() == SiteEngine::Embedded => {
                self.begin_read_only().await?.get(&self.replica, &key).await?
            }
            result => result?,
        };
        entry::decode(body(&stored.ok_or_else(missing_table_error)?))
    }

    /// Returns the batches from `first` to `last`: at least one, and at most about [`MAX_TRANSFER_BYTES`] bytes.
    pub(crate) async fn batches(&self, first: Index, last: Index) -> Result<Vec<Batch>> {
        let branch = self.begin_read_only().await?;
        // Limit the range, because some engines read the whole requested range ahead.
        let mut rows = self.scan(&*branch, scan_full_rows(batches(first, last.min(first + 1023))))?;
        let mut bodies = Vec::<Vec<u8>>::new();
        let mut bytes = 0;
        while let Some(row) = rows.try_next().await? {
            let next = first + bodies.len() as u64;
            let piece = body(&row);
            match (integer_column(&row, 1), integer_column(&row, 2), bodies.last_mut()) {
                (_, 0, _) if bytes >= MAX_TRANSFER_BYTES => break,
                (index, 0, _) if index == next => bodies.push(piece.to_vec()),
                (index, 1.., Some(last_body)) if index + 1 == next => last_body.extend_from_slice(piece),
                _ => break,
            }
            bytes += piece.len();
        }
        if bodies.is_empty() {
            return Err(corruption_error(format!("batch {first} is missing")));
        }
        Ok(bodies.into_iter().zip(first..).map(|(body, index)| Batch { index, body: body.into() }).collect())
    }

    /// Deletes some of the trimmed batches after `from`. Returns the index up to which all are deleted.
    pub(crate) async fn collect_garbage(&self, from: Index) -> Result<Index> {
        let branch = self.begin().await?;
        let trimmed = self.get::<Promise>(&*branch, RowKind::Promise).await?.map_or(0, |promise| promise.trimmed);
        let request =
            ScanRequest { limit: Some(8 * CHUNK_ROWS), ..scan_keys(batches(from + 1, trimmed.max(from + 1))) };
        let mut garbage = self.scan(&*branch, request)?.try_collect::<Vec<_>>().await?;
        garbage.retain(|key| integer_column(key, 1) <= trimmed);
        self.delete(&*branch, &garbage).await?;
        branch.commit().await?;
        Ok(garbage.get(8 * CHUNK_ROWS - 1).map_or(trimmed, |key| integer_column(key, 1) - 1))
    }

    /// Makes a durable write to check that the member is writable and still in `epoch`. Returns the new probe count.
    ///
    /// `previous` is the result of the last probe, or 0. A member with a lower count was rolled back, and is marked
    /// stale.
    pub(crate) async fn probe(&self, epoch: Epoch, previous: i64) -> Result<i64> {
        let branch = self.begin().await?;
        let old = self.lock_row(&*branch, key(RowKind::Probe, 0, 0)).await?.ok_or_else(missing_table_error)?;
        self.get::<Promise>(&*branch, RowKind::Promise).await?.ok_or_else(missing_table_error)?.check(epoch)?;
        // The row is empty before the first probe.
        let count = entry::decode::<i64>(body(&old)).unwrap_or(0);
        if count < previous {
            self.record_restore_count(&*branch, ROLLED_BACK).await?;
            branch.commit().await?;
            return Err(rolled_back_error());
        }
        self.replace(&*branch, old, &(count + 1)).await?;
        branch.commit().await.map(|_| count + 1)
    }

    /// Returns the applied position that `branch` sees.
    pub(crate) async fn applied(&self, branch: &dyn Branch) -> Result<AppliedPosition> {
        self.get(branch, RowKind::Applied).await?.ok_or_else(missing_table_error)
    }

    /// Advances [`AppliedPosition`] in `branch`. Fails if it no longer equals `from`.
    pub(crate) async fn advance_applied(
        &self,
        branch: &dyn Branch,
        from: AppliedPosition,
        to: AppliedPosition,
    ) -> Result<()> {
        let (old, current) = self.lock::<AppliedPosition>(branch, RowKind::Applied).await?;
        if current != from {
            return Err(Error::new(ErrorKind::SerializationFailure, "log batches were applied concurrently"));
        }
        self.replace(branch, old, &to).await
    }

    /// Inserts commit markers. Waits for any transaction that has inserted one of them, and fails if that transaction
    /// commits.
    pub(crate) async fn insert_markers(&self, branch: &dyn Branch, markers: &[CommitMarker]) -> Result<()> {
        let insert =
            |marker: &CommitMarker| RowChange::Insert(row(RowKind::CommitMarker, marker.epoch, marker.number, vec![]));
        branch.apply(&self.replica, markers.iter().map(insert).collect()).await
    }

    /// Deletes commit markers and returns those that existed.
    pub(crate) async fn delete_markers(
        &self,
        branch: &dyn Branch,
        markers: &[CommitMarker],
    ) -> Result<Vec<CommitMarker>> {
        let keys: Vec<_> =
            markers.iter().map(|marker| key(RowKind::CommitMarker, marker.epoch, marker.number)).collect();
        Ok(self.delete_chunk(branch, &keys).await?.iter().map(|key| marker_from_key(key)).collect())
    }

    /// Returns the commit markers that `branch` sees.
    pub(crate) async fn markers(&self, branch: &dyn Branch) -> Result<Vec<CommitMarker>> {
        self.scan(branch, scan_keys(kind_range(RowKind::CommitMarker)))?
            .map_ok(|key| marker_from_key(&key))
            .try_collect()
            .await
    }

    /// Returns the fragments that `branch` sees, each with its logged table definition.
    pub(crate) async fn definitions(&self, branch: &dyn Branch) -> Result<Vec<(FragmentId, String)>> {
        let read = |row: Result<Row>| {
            let row = row?;
            Ok((
                FragmentId(u32::try_from(integer_column(&row, 1)).map_err(corruption_error)?),
                entry::decode(body(&row))?,
            ))
        };
        self.scan(branch, scan_full_rows(kind_range(RowKind::Definition)))?.map(read).try_collect().await
    }

    /// Records a fragment's table definition, or deletes it if `table` is `None`. Returns true if there was one before.
    pub(crate) async fn set_definition(
        &self,
        branch: &dyn Branch,
        fragment: FragmentId,
        table: Option<&str>,
    ) -> Result<bool> {
        let old = self.lock_row(branch, key(RowKind::Definition, fragment.0.into(), 0)).await?;
        let new = table.map(|table| entry::encode(&table)).transpose()?;
        let existed = old.is_some();
        let change = rows::row_change(old, new.map(|body| row(RowKind::Definition, fragment.0.into(), 0, body)));
        branch.apply(&self.replica, change.into_iter().collect()).await?;
        Ok(existed)
    }

    async fn get<T: DeserializeOwned>(&self, branch: &dyn Branch, kind: RowKind) -> Result<Option<T>> {
        branch.get(&self.replica, &key(kind, 0, 0)).await?.map(|row| entry::decode(body(&row))).transpose()
    }

    async fn lock<T: DeserializeOwned>(&self, branch: &dyn Branch, kind: RowKind) -> Result<(Row, T)> {
        let row = self.lock_row(branch, key(kind, 0, 0)).await?.ok_or_else(missing_table_error)?;
        let value = entry::decode(body(&row))?;
        Ok((row, value))
    }

    async fn lock_row(&self, branch: &dyn Branch, key: Vec<Value>) -> Result<Option<Row>> {
        let mut locked = branch.lock(&self.replica, &[key], LockMode::Exclusive, LockWait::Wait).await?;
        Ok(locked.pop().and_then(|locked| locked.row))
    }

    async fn replace(&self, branch: &dyn Branch, old: Row, value: &(impl Serialize + Sync)) -> Result<()> {
        let new = old[..3].iter().cloned().chain([Value::Bytea(entry::encode(value)?)]).collect();
        branch.apply(&self.replica, vec![RowChange::Update { old, new }]).await
    }

    /// Deletes rows in chunks, because they may be large.
    async fn delete(&self, branch: &dyn Branch, keys: &[Vec<Value>]) -> Result<()> {
        for keys in keys.chunks(CHUNK_ROWS) {
            self.delete_chunk(branch, keys).await?;
        }
        Ok(())
    }

    /// Deletes rows in one call, and returns the keys of those that existed.
    async fn delete_chunk(&self, branch: &dyn Branch, keys: &[Vec<Value>]) -> Result<Vec<Vec<Value>>> {
        if keys.is_empty() {
            return Ok(vec![]);
        }
        let locked = branch.lock(&self.replica, keys, LockMode::Exclusive, LockWait::Wait).await?;
        let rows: Vec<Row> = locked.into_iter().filter_map(|locked| locked.row).collect();
        let deleted_keys = rows.iter().map(|row| row[..3].to_vec()).collect();
        branch.apply(&self.replica, rows.into_iter().map(RowChange::Delete).collect()).await?;
        Ok(deleted_keys)
    }

    fn scan(&self, branch: &dyn Branch, request: ScanRequest) -> Result<BoxStream<'static, Result<Row>>> {
        let table = self.replica.table.clone();
        let columns = request.columns.len();
        let rows = branch.scan(&self.replica, request)?.map(move |batch| {
            let types: Vec<&SqlType> = table.columns[..columns].iter().map(|column| &column.ty).collect();
            Ok::<_, Error>(stream::iter(rows::from_batch(&batch?, &types)?.into_iter().map(Ok)))
        });
        Ok(rows.try_flatten().boxed())
    }
}

fn fenced_error() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "a driver with a later epoch has sealed the member")
}

fn rolled_back_error() -> Error {
    corruption_error("the member was rolled back to an older state")
}

fn missing_table_error() -> Error {
    corruption_error("the group's log table is missing")
}

/// Returns the error for a member whose tables are in the same location as another owner's.
pub(crate) fn shared_location_error(other_owner: &str) -> Error {
    Error::new(ErrorKind::DuplicateTable, format!("site stores its tables in the same location as {other_owner}"))
        .hint("Each member needs its own server. Atoll clusters that share a server each need their own \"schema\".")
}

#[dyn_async]
impl LogStore for MemberStore {
    async fn exists(&self) -> Result<bool> {
        MemberStore::exists(self).await
    }

    async fn inspect(&self) -> Result<Inspection> {
        MemberStore::inspect(self).await
    }

    async fn create(&self, epoch: Epoch, role: MemberRole) -> Result<()> {
        let branch = MemberStore::create(self, epoch, role).await?;
        branch.commit().await.map(drop)
    }

    async fn seal(&self, epoch: Epoch) -> Result<(MemberLog, bool)> {
        let log = MemberStore::seal(self, epoch).await?;
        let branch = self.begin_read_only().await?;
        Ok((log, self.is_marked_stale(&*branch).await?))
    }

    async fn align(&self, epoch: Epoch, keep: Index, history: History) -> Result<AppliedPosition> {
        MemberStore::align(self, epoch, keep, history).await?;
        let branch = self.begin_read_only().await?;
        self.applied(&*branch).await
    }

    async fn append(&self, epoch: Epoch, batches: &[Batch], _limit: Index) -> Result<Option<AppliedPosition>> {
        MemberStore::append(self, epoch, batches).await.map(|()| None)
    }

    async fn trim(&self, epoch: Epoch, through: Index) -> Result<()> {
        let branch = self.begin().await?;
        self.update_promise_and_commit(&*branch, epoch, |promise| promise.trimmed = through).await
    }

    async fn set_role(&self, epoch: Epoch, role: MemberRole) -> Result<()> {
        let branch = self.begin().await?;
        self.update_promise_and_commit(&*branch, epoch, |promise| promise.role = role).await
    }

    async fn promote(&self, epoch: Epoch) -> Result<()> {
        MemberStore::promote(self, epoch).await
    }

    async fn batches(&self, first: Index, last: Index) -> Result<Vec<Batch>> {
        MemberStore::batches(self, first, last).await
    }

    async fn markers(&self) -> Result<Vec<CommitMarker>> {
        let branch = self.begin_read_only().await?;
        MemberStore::markers(self, &*branch).await
    }

    async fn definitions(&self) -> Result<Vec<(FragmentId, String)>> {
        let branch = self.begin_read_only().await?;
        MemberStore::definitions(self, &*branch).await
    }
}
