//! A transaction's branch at a replica group: a branch on the leader, and a record of its operations.
//!
//! Invariants: a transaction can commit only if the record matches what the branch wrote. A member's response is
//! returned only if that member still had its role (leader or follower) when the response arrived.

use super::check::{self, MemberSnapshots};
use super::entry::{Image, Lock, Op, TransactionWork};
use super::footprint::Footprint;
use super::leader::{BranchGuard, Leader, MemberHandle};
use super::member::encode_table;
use super::row_limit;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, FragmentId, IndexId, Result, Row, Table, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, Isolation, KeyRange, LockMode, LockWait, LockedRow, Meta, PlacementCheck,
    PreparedName, ReadConsistency, Replica, RowChange, ScanRequest,
};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Maximum number of bytes that a transaction can write to a group. Its log entry is held in memory, and each member
/// stores it in one transaction.
const MAX_WRITE_BYTES: usize = 256 << 20;

/// A branch at a replica group.
pub(super) struct GroupBranch {
    handle: MemberHandle,
    /// `None` if the branch reads from a follower.
    leader: Option<Arc<Leader>>,
    options: BranchOptions,
    /// The branch on the member. It is rolled back when [`BranchRecord::open`] is dropped.
    branch: Arc<dyn Branch>,
    record: Mutex<BranchRecord>,
    /// Snapshots of all members, taken when they are first compared.
    snapshots: OnceCell<MemberSnapshots>,
}

#[derive(Default)]
struct BranchRecord {
    /// `None` once the branch has ended.
    open: Option<BranchGuard>,
    ops: Vec<Op>,
    locks: Vec<Lock>,
    footprint: Footprint,
    bytes: usize,
    /// Number of write calls that have started but not succeeded.
    unfinished: usize,
    savepoints: Vec<Savepoint>,
}

/// The member's savepoint, and the size of the record when it was set.
#[derive(Clone, Copy)]
struct Savepoint {
    member_savepoint: u64,
    ops: usize,
    locks: usize,
    footprint: usize,
    bytes: usize,
}

impl GroupBranch {
    pub(super) async fn begin(
        handle: MemberHandle,
        leader: Option<Arc<Leader>>,
        options: BranchOptions,
    ) -> Result<Arc<dyn Branch>> {
        Ok(Arc::new(Self::open(handle, leader, options).await?))
    }

    async fn open(handle: MemberHandle, leader: Option<Arc<Leader>>, options: BranchOptions) -> Result<GroupBranch> {
        let open = handle.begin(BranchOptions { read_consistency: ReadConsistency::Cluster, ..options }).await?;
        let (branch, record) =
            (open.shared(), Mutex::new(BranchRecord { open: Some(open), ..BranchRecord::default() }));
        Ok(GroupBranch { handle, leader, options, branch, record, snapshots: OnceCell::new() })
    }

    /// Purges a fragment on the leader and logs the purge, unless it was already purged.
    pub(super) async fn purge(leader: Arc<Leader>, fragment: FragmentId) -> Result<()> {
        let this = Self::open(leader.handle.clone(), Some(leader), BranchOptions::default()).await?;
        let member = &this.handle.member;
        if this.handle.call(member.store.define(&*this.branch, fragment, None)).await? {
            this.alter(fragment, Op::Purge(fragment), member.site.purge(fragment)).await?;
            this.commit().await?;
        }
        Ok(())
    }

    fn member_replica(&self, at: &Replica) -> Replica {
        self.handle.member.replica(at)
    }

    fn leader(&self) -> Result<&Arc<Leader>> {
        self.leader.as_ref().ok_or_else(|| {
            Error::new(
                ErrorKind::ReadOnlyTransaction,
                "cannot write or lock rows in a transaction that reads from a follower",
            )
            .hint("Run SET atoll.read_consistency = 'cluster' first.")
        })
    }

    /// Records a write operation and then performs it.
    async fn write(&self, op: Op, bytes: usize, call: impl Future<Output = Result<()>>) -> Result<()> {
        self.leader()?;
        {
            let mut record = self.record.lock();
            record.ops.push(op);
            record.unfinished += 1;
            record.bytes += bytes;
            if record.bytes > MAX_WRITE_BYTES {
                let (most, group) = (MAX_WRITE_BYTES >> 20, self.handle.driver.name());
                let message = format!("a transaction cannot write more than {most} MiB to replica group \"{group}\"");
                return Err(Error::new(ErrorKind::ProgramLimit, message)
                    .hint("Split the work into several transactions, as atoll load does."));
            }
        }
        self.handle.call(call).await?;
        let mut record = self.record.lock();
        record.unfinished = record.unfinished.saturating_sub(1);
        Ok(())
    }

    /// Records and performs an operation on a whole fragment. First waits for in-flight commits, because a commit whose
    /// client has timed out no longer holds a table lock.
    async fn alter(&self, fragment: FragmentId, op: Op, call: impl Future<Output = Result<()>>) -> Result<()> {
        let mut whole = Footprint::default();
        whole.add_fragment(fragment, LockMode::Exclusive);
        drop(self.leader()?.wait_for_conflicts(whole, self.options).await?);
        self.record.lock().footprint.add_fragment(fragment, LockMode::Exclusive);
        self.write(op, 0, call).await
    }

    /// Wraps a member's result stream so that it fails when the member loses its role.
    fn guard_stream(&self, batches: Result<BatchStream>) -> Result<BatchStream> {
        let next = async |(handle, mut batches): (MemberHandle, BatchStream)| {
            let batch = handle.call(async { batches.next().await.transpose() }).await?;
            Ok(batch.map(|batch| (batch, (handle, batches))))
        };
        Ok(stream::try_unfold((self.handle.clone(), self.handle.check(batches)?), next).boxed())
    }

    /// Ends the branch and returns its recorded work.
    fn end(&self) -> Result<(BranchGuard, TransactionWork)> {
        let BranchRecord { open, ops, locks, footprint, unfinished, .. } = std::mem::take(&mut *self.record.lock());
        let open = open.ok_or_else(|| Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended"))?;
        self.handle.check(Ok(()))?;
        if unfinished > 0 {
            return Err(Error::new(
                ErrorKind::InFailedTransaction,
                "the transaction was rolled back because one of its writes failed",
            ));
        }
        Ok((open, TransactionWork { ops: Arc::new(ops), locks, footprint }))
    }
}

#[dyn_async]
impl Branch for GroupBranch {
    fn snapshot(&self) -> Timestamp {
        self.branch.snapshot()
    }

    fn begin_statement(&self) {
        self.branch.begin_statement();
    }

    async fn take_snapshot(&self) -> Result<()> {
        self.handle.call(self.branch.take_snapshot()).await
    }

    async fn get(&self, at: &Replica, key: &[Value]) -> Result<Option<Row>> {
        self.handle.call(self.branch.get(&self.member_replica(at), key)).await
    }

    fn scan(&self, at: &Replica, request: ScanRequest) -> Result<BatchStream> {
        self.guard_stream(self.branch.scan(&self.member_replica(at), request))
    }

    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        self.guard_stream(self.branch.query(query.map_replicas(|at| Ok::<_, Error>(self.member_replica(&at)))?))
    }

    async fn lock(&self, at: &Replica, keys: &[Vec<Value>], mode: LockMode, wait: LockWait) -> Result<Vec<LockedRow>> {
        self.leader()?;
        let rows = self.handle.call(self.branch.lock(&self.member_replica(at), keys, mode, wait)).await?;
        let held = keys.iter().zip(&rows).filter(|(_, row)| row.locked && row.row.is_some());
        let held: Vec<Vec<Value>> = held.map(|(key, _)| key.clone()).collect();
        let mut record = self.record.lock();
        held.iter().for_each(|key| record.footprint.add(&at.table, None, key, mode));
        if !held.is_empty() {
            record.footprint.add_fragment(at.fragment, LockMode::Shared);
            record.locks.push(Lock::Rows(at.fragment, held, mode));
        }
        Ok(rows)
    }

    async fn find_unique(
        &self,
        at: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.leader()?;
        let row = self.handle.call(self.branch.find_unique(&self.member_replica(at), index, values, mode)).await?;
        if !values.iter().any(Value::is_null) {
            let mut record = self.record.lock();
            record.footprint.add_fragment(at.fragment, LockMode::Shared);
            record.footprint.add(&at.table, index, values, mode);
            row.iter().for_each(|row| record.footprint.add(&at.table, None, &at.table.key_of(row), mode));
            record.locks.push(Lock::Value(at.fragment, index, values.to_vec(), mode));
        }
        Ok(row)
    }

    async fn apply(&self, at: &Replica, changes: Vec<RowChange>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        row_limit::check(&self.handle, &at.table, &changes).await?;
        {
            let footprint = &mut self.record.lock().footprint;
            footprint.add_fragment(at.fragment, LockMode::Shared);
            footprint.add_changes(&at.table, &changes);
        }
        let images = Image::of(&at.table, &changes);
        let bytes = images.iter().map(Image::size).sum();
        self.write(Op::Write(at.fragment, images), bytes, self.branch.apply(&self.member_replica(at), changes)).await
    }

    async fn build_index(&self, at: &Replica, index: IndexId) -> Result<()> {
        self.alter(
            at.fragment,
            Op::BuildIndex(at.fragment, index),
            self.branch.build_index(&self.member_replica(at), index),
        )
        .await
    }

    async fn define(&self, at: &Replica, before: Option<&Table>) -> Result<()> {
        let (member, fragment, table) = (&self.handle.member, at.fragment, encode_table(&at.table)?);
        if before.is_none() && at.table.fragments.iter().any(|f| f.id == fragment && f.adopted.contains_key(&at.site)) {
            check::check_adoption(&self.handle.driver, at).await?;
        }
        let op = Op::Define { fragment, table: table.clone(), is_new: before.is_none() };
        let defining = async {
            self.branch
                .define(&self.member_replica(at), before.map(|before| member.translate(before)).as_ref())
                .await?;
            member.store.define(&*self.branch, fragment, Some(&table)).await.map(drop)
        };
        self.alter(fragment, op, defining).await
    }

    async fn misplaced(&self, at: &Replica) -> Result<PlacementCheck> {
        self.handle.call(self.branch.misplaced(&self.member_replica(at))).await
    }

    async fn native_digest(&self, at: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        self.handle.call(self.branch.native_digest(&self.member_replica(at), range)).await
    }

    /// Returns the leader's schema drift, plus that of the other members and any differences between the members' rows.
    async fn drift(&self, at: &Replica) -> Result<Vec<Drift>> {
        let mut drift = self.handle.call(self.branch.drift(&self.member_replica(at))).await?;
        if drift.iter().all(|drift| drift.readable) {
            let snapshots = self.snapshots.get_or_init(|| MemberSnapshots::take(&self.handle)).await;
            drift.extend(snapshots.differences(at).await);
        }
        Ok(drift)
    }

    async fn clear(&self, at: &Replica) -> Result<()> {
        self.alter(at.fragment, Op::Clear(at.fragment), self.branch.clear(&self.member_replica(at))).await
    }

    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn lock_owner(&self) -> u64 {
        if self.leader.is_some() { self.branch.lock_owner() } else { 0 }
    }

    fn blocked_by(&self) -> Vec<u64> {
        self.branch.blocked_by()
    }

    fn savepoint(&self) -> u64 {
        let BranchRecord { ops, locks, footprint, bytes, savepoints, .. } = &mut *self.record.lock();
        let member_savepoint = self.branch.savepoint();
        savepoints.push(Savepoint {
            member_savepoint,
            ops: ops.len(),
            locks: locks.len(),
            footprint: footprint.len(),
            bytes: *bytes,
        });
        savepoints.len() as u64 - 1
    }

    fn rollback_to(&self, savepoint: u64) {
        let (mut record, position) = (self.record.lock(), savepoint as usize);
        let Some(Savepoint { member_savepoint, ops, locks, footprint, bytes }) =
            record.savepoints.get(position).copied()
        else {
            return;
        };
        self.branch.rollback_to(member_savepoint);
        record.savepoints.truncate(position + 1);
        record.ops.truncate(ops);
        record.locks.truncate(locks);
        record.footprint.truncate(footprint);
        (record.bytes, record.unfinished) = (bytes, 0);
    }

    fn has_writes(&self) -> bool {
        !self.record.lock().ops.is_empty()
    }

    fn has_locks(&self) -> bool {
        // Only the member tracks the reads of a serializable transaction. After a leader change, its commit fails.
        let protects_reads = self.options.isolation == Isolation::Serializable && self.branch.has_locks();
        // Use the record, because the member's branch may have been rolled back by a leader change.
        let record = self.record.lock();
        protects_reads || !record.ops.is_empty() || !record.locks.is_empty()
    }

    async fn commit(&self) -> Result<Timestamp> {
        if !self.has_locks() && self.options.isolation != Isolation::Serializable && self.handle.ended.is_cancelled() {
            // The reads remain valid as of their snapshot, even though the leader has changed.
            self.rollback();
            return Ok(self.snapshot());
        }
        let (open, work) = self.end()?;
        if work.ops.is_empty() {
            return self.handle.call(open.commit()).await;
        }
        self.leader()?.clone().commit(open, work, self.options).await
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        let (open, work) = self.end()?;
        self.leader()?.clone().prepare(name.clone(), open, work, self.options).await
    }

    fn rollback(&self) {
        drop(std::mem::take(&mut *self.record.lock()));
    }
}
