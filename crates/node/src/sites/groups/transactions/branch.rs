//! A transaction's branch at a replica group: a branch on the leader, and a record of its operations.
//!
//! Invariants:
//! - A transaction can commit only if the record matches what the branch wrote.
//!   Tests: `large_transaction_is_atomic_after_crash_at_any_step`, `table_operations_on_postgresql`.
//! - A member's response is returned only if that member still had its role (leader or follower) when the response
//!   arrived. Test: `member_changes_on_postgresql`.
//!
//! Only a resident leader has all four lock modes. Any other takes shared and exclusive locks: a new leader must be able
//! to hold the locks of all prepared transactions at once, and a MySQL server has no other modes.

use super::leader::Leader;
use super::reads::BranchReads;
use super::record::{Record, RecordLength};
use super::throttle::{Throttle, wait_for_followers};
use super::votes::sole_vote;
use crate::sites::groups::embedded::decisions;
use crate::sites::groups::embedded::write_time::WriteTime;
use crate::sites::groups::log::clock::{Awaited, Scope, row_hash};
use crate::sites::groups::log::columns_version::can_read_rows_of;
use crate::sites::groups::log::entry::{Image, Lock, Op};
use crate::sites::groups::log::footprint::{Footprint, Rivals};
use crate::sites::groups::replication::check::{self, MemberSnapshots};
use crate::sites::groups::replication::member::encode_table;
use crate::sites::groups::replication::member_handle::{Batches, BranchGuard, MemberHandle};
use crate::sites::groups::replication::row_limit;
use atoll_macros::dyn_async;
use atoll_model::{
    CommitTime, Error, ErrorKind, FragmentId, IndexId, OUTBOX_NAME, Result, Row, Table, Timestamp, Value, hash_values,
    probes,
};
use atoll_ports::digest::Digest;
use atoll_ports::exchange::BranchViews;
use atoll_ports::group::VoteRequest;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, EmbeddedReads, EmbeddedWrites, ExternalTables, IndexStep, IndexStepResult,
    IndexSteps, Isolation, KeyRange, LargeCommits, LockMode, LockWait, LockedRow, Meta, PlacementCheck, PreparedName,
    QueryPushdown, RangeScan, ReadConsistency, Replica, RowChange, RowStream, ScanFilter, ScanRequest, Shipping,
    UpdatePushdown, Voting,
};
use atoll_ports::task::delay_point;
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;

/// The usual number of groups with a member on one node. A large load writes about as much to each of them.
pub(crate) const GROUPS_PER_NODE: u64 = 3;

/// The number of locks from which a branch is large, even if it writes little. A prepare logs them.
const MIN_LARGE_LOCKS: usize = 100_000;

/// A branch at a replica group.
pub(crate) struct GroupBranch {
    handle: MemberHandle,
    /// `None` if the branch reads from a follower.
    leader: Option<Arc<Leader>>,
    options: BranchOptions,
    /// The branch on the member. It is rolled back when [`BranchRecord::guard`] is dropped.
    branch: Arc<dyn Branch>,
    record: Mutex<BranchRecord>,
    /// `None` on a follower, on a standalone server, and for external databases.
    reads: Option<BranchReads>,
    /// Snapshots of all members, taken when they are first compared.
    snapshots: OnceCell<MemberSnapshots>,
    write_time: WriteTime,
    throttle: Throttle,
    /// The branch of [`EarlyExport::later_writes`](super::record::EarlyExport::later_writes).
    later_writes: OnceLock<Arc<dyn Branch>>,
}

#[derive(Default)]
struct BranchRecord {
    /// `None` once the branch has ended.
    guard: Option<BranchGuard>,
    work: Record,
    /// Number of write calls that have started but not succeeded.
    unfinished_writes: usize,
    savepoints: Vec<Savepoint>,
    /// True once its writes are being exported. It can then no longer roll back to a savepoint.
    is_exported: bool,
}

/// The member's savepoint, and the size of the record when it was set.
#[derive(Clone, Copy)]
struct Savepoint {
    member_savepoint: u64,
    length: RecordLength,
}

impl GroupBranch {
    pub(crate) async fn begin(
        handle: MemberHandle,
        leader: Option<Arc<Leader>>,
        options: BranchOptions,
    ) -> Result<Arc<dyn Branch>> {
        Ok(Arc::new(Self::open(handle, leader, options).await?))
    }

    async fn open(handle: MemberHandle, leader: Option<Arc<Leader>>, options: BranchOptions) -> Result<GroupBranch> {
        let reader = leader.clone().filter(|_| handle.driver.is_on_nodes);
        let had_prepares = reader.as_ref().is_some_and(|leader| leader.clock.prepared_in(Scope::Group).is_some());
        let guard = handle.begin(BranchOptions { read_consistency: ReadConsistency::Cluster, ..options }).await?;
        let branch = guard.clone_branch();
        let record = Mutex::new(BranchRecord { guard: Some(guard), ..BranchRecord::default() });
        Ok(GroupBranch {
            reads: reader.map(|leader| BranchReads::new(leader, branch.clone(), options.isolation, had_prepares)),
            handle,
            leader,
            options,
            branch,
            record,
            snapshots: OnceCell::new(),
            write_time: WriteTime::default(),
            throttle: Throttle::default(),
            later_writes: OnceLock::new(),
        })
    }

    /// Purges a fragment on the leader and logs the purge, unless it was already purged. `check_dropped` runs while no
    /// other definition of the fragment can commit.
    pub(crate) async fn purge(
        leader: Arc<Leader>,
        fragment: FragmentId,
        check_dropped: impl FnOnce() -> Result<()> + Send,
    ) -> Result<()> {
        if leader.handle.driver.uses_node_log {
            return leader.log_purge(fragment, check_dropped).await;
        }
        let this = Self::open(leader.handle.clone(), Some(leader), BranchOptions::default()).await?;
        let member = &this.handle.member;
        if this.handle.call(member.store.set_definition(&*this.branch, fragment, None)).await? {
            check_dropped()?;
            this.write_whole_fragment(fragment, |work| work.add_op(Op::Purge(fragment)), member.site.purge(fragment))
                .await?;
            this.commit().await?;
        }
        Ok(())
    }

    fn member_replica(&self, replica: &Replica) -> Replica {
        self.handle.member.replica(replica)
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

    fn supported_mode(&self, mode: LockMode) -> LockMode {
        if self.handle.is_resident { mode } else { mode.to_shared_or_exclusive() }
    }

    /// Rejects a write before the disk is full, because members that cannot append would also stop serving reads.
    fn check_free_space(&self, replica: &Replica) -> Result<()> {
        // Recovery must be able to write decisions. A built commit already has its space.
        let is_exempt =
            replica.fragment == decisions::replica(replica.site).fragment || self.later_writes.get().is_some();
        if !self.handle.is_resident || is_exempt {
            return Ok(());
        }
        let size = self.record.lock().work.size();
        self.handle.member.site.check_free_space(GROUPS_PER_NODE * size)
    }

    /// Rejects a lock or a definition that the log would lack.
    fn check_not_exported(&self) -> Result<()> {
        match self.later_writes.get() {
            Some(_) => Err(Error::internal("a branch can only insert rows after its commit is built")),
            None => Ok(()),
        }
    }

    /// Logs the end of the record as a part, if it has become large.
    async fn spill(&self) -> Result<()> {
        let previous_part = self.record.lock().work.spill(&self.handle);
        match previous_part {
            Some(part) => part.await.map(drop),
            None => Ok(()),
        }
    }

    /// Records a write operation and then performs it.
    async fn write(&self, add: impl FnOnce(&mut Record), call: impl Future<Output = Result<()>>) -> Result<()> {
        self.begin_change().await?;
        {
            let mut record = self.record.lock();
            add(&mut record.work);
            record.unfinished_writes += 1;
        }
        let _timer = self.write_time.start();
        self.handle.call(call).await?;
        self.spill().await?;
        let mut record = self.record.lock();
        record.unfinished_writes = record.unfinished_writes.saturating_sub(1);
        Ok(())
    }

    /// Waits for the in-flight commits to a fragment. A commit whose client has timed out no longer holds a table lock.
    async fn wait_for_commits(&self, fragment: FragmentId) -> Result<()> {
        self.wait_for_conflicts(fragment, LockMode::Exclusive, Rivals::All).await
    }

    /// Waits for the in-flight commits that conflict with a lock on a whole fragment.
    async fn wait_for_conflicts(&self, fragment: FragmentId, mode: LockMode, rivals: Rivals) -> Result<()> {
        let mut footprint = Footprint::default();
        footprint.add_fragment(fragment, mode);
        self.leader()?.wait_for_conflicts(footprint, rivals, self.options).await.map(drop)
    }

    /// Performs an operation on a whole fragment, and records it unless it concerns neither rows nor a logged
    /// definition. DDL on a table that has never had rows thus commits without the group.
    async fn write_whole_fragment(
        &self,
        fragment: FragmentId,
        add: impl FnOnce(&mut Record),
        call: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        self.check_not_exported()?;
        self.wait_for_commits(fragment).await?;
        let record = |work: &mut Record| {
            work.claim_fragment(fragment);
            add(work);
        };
        if !self.leader()?.awaits_first_write(fragment) {
            return self.write(record, call).await;
        }
        delay_point("groups: before DDL on a fragment that has never had rows").await;
        self.write(|_| (), call).await?;
        if self.branch.has_writes() {
            record(&mut self.record.lock().work);
        } else {
            probes::rare("groups: DDL on a fragment without rows is not logged");
        }
        Ok(())
    }

    /// Records an operation on a whole fragment.
    fn add_ddl(&self, work: &mut Record, replica: &Replica, op: Op) {
        if self.handle.driver.uses_node_log {
            work.add_written(replica, 0, matches!(op, Op::Define { .. }));
        } else {
            work.add_op(op);
        }
    }

    /// Waits until the branch may lock or write.
    async fn begin_change(&self) -> Result<()> {
        if let Some(reads) = &self.reads {
            reads.start_scans().await;
        }
        self.leader().map(drop)
    }

    /// See [`Throttle::delay_change`].
    fn delay_change(&self, replica: &Replica) -> Option<Duration> {
        let writers = &self.leader.as_ref()?.backlog_writers;
        let is_shared = replica.table.name.as_str() == OUTBOX_NAME;
        self.throttle.delay_change(writers, replica.fragment, is_shared, || self.handle.follower_backlog())
    }

    /// See [`Throttle::delay_write`].
    fn delay_write(&self, replica: &Replica, changes: usize, bytes: usize) -> Option<Duration> {
        let writers = &self.leader.as_ref()?.backlog_writers;
        self.throttle.delay_write(writers, replica.fragment, changes, bytes, || self.handle.follower_backlog())
    }

    /// Like [`GroupBranch::begin_change`], and waits for lagging followers and for DDL whose commit has changed the
    /// fragment.
    ///
    /// The catalog can show that DDL after a restart has ended its table locks. Its row locks do not protect its rows,
    /// because they may belong to a staging table.
    async fn begin_row_change(&self, replica: &Replica) -> Result<()> {
        self.begin_change().await?;
        if let Some(delay) = self.delay_change(replica) {
            wait_for_followers(delay).await;
        }
        let fragment = replica.fragment;
        if self.leader()?.in_flight.has_claim_on(fragment) {
            probes::rare("groups: a writer waits for the commit of DDL");
            Box::pin(self.wait_for_conflicts(fragment, LockMode::Shared, Rivals::Listed)).await?;
        }
        Ok(())
    }

    /// Returns the prepared transactions that may have inserted rows without locking them, which a hidden key allows.
    /// The caller can know such a row from another replica, where its transaction has already finished.
    fn unlocked_inserts(&self, replica: &Replica) -> Option<Awaited> {
        let leader = self.leader.as_ref().filter(|_| replica.table.has_hidden_key())?;
        leader.clock.prepared_in(Scope::Fragment(replica.fragment)).map(Awaited::Prepared)
    }

    async fn wait_for_row(&self, inserts: Awaited, replica: &Replica, key: &[Value]) -> Result<()> {
        // Only the groups that have `reads` track their commits in progress.
        let Some(reads) = &self.reads else { return Ok(()) };
        reads.wait_for_commits(inserts, Scope::Row(replica.fragment, row_hash(replica.fragment, key))).await
    }

    /// Precedes a lock that must not wait. A holder whose client has been told of the commit must not count as one.
    async fn await_committed_holders(
        &self,
        member_replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
    ) -> Result<()> {
        let clock = &self.leader()?.clock;
        if clock.expects_verdicts() {
            let rows = self.handle.call(self.branch.lock(member_replica, keys, mode, LockWait::SkipLocked)).await?;
            if rows.iter().any(|row| !row.locked) {
                clock.wait_for_verdicts().await;
            }
        }
        Ok(())
    }

    /// Waits until a whole replica may be read, and returns the member's replica.
    async fn readable(&self, replica: &Replica) -> Result<Replica> {
        if let Some(reads) = &self.reads {
            reads.wait(Scope::Fragment(replica.fragment)).await?;
        }
        Ok(self.member_replica(replica))
    }

    fn start_scan<T: Send + 'static>(
        &self,
        replica: &Replica,
        start: impl FnOnce(&dyn Branch, &Replica) -> Result<Batches<T>> + Send + 'static,
    ) -> Result<Batches<T>> {
        self.start_scan_within([Scope::Fragment(replica.fragment)], replica, start)
    }

    fn start_scan_within<T: Send + 'static>(
        &self,
        scopes: impl AsRef<[Scope]> + Send + Sync + 'static,
        replica: &Replica,
        start: impl FnOnce(&dyn Branch, &Replica) -> Result<Batches<T>> + Send + 'static,
    ) -> Result<Batches<T>> {
        let member_replica = self.member_replica(replica);
        match &self.reads {
            Some(reads) => reads.scan(scopes, move |branch| start(branch, &member_replica)),
            None => self.handle.guard_stream(start(&*self.branch, &member_replica)),
        }
    }

    /// Ends the branch and returns its recorded work.
    fn end(&self) -> Result<(BranchGuard, Record)> {
        let BranchRecord { guard, work, unfinished_writes, .. } = std::mem::take(&mut *self.record.lock());
        let guard = guard.ok_or_else(Error::transaction_ended)?;
        self.handle.check(Ok(()))?;
        if unfinished_writes > 0 {
            return Err(Error::new(
                ErrorKind::InFailedTransaction,
                "the transaction was rolled back because one of its writes failed",
            ));
        }
        Ok((guard, work))
    }
}

/// Returns what a scan of one fragment covers. Like lookups, ranges of single keys need not wait for other rows.
fn scopes_of(replica: &Replica, scan: &RangeScan) -> Vec<Scope> {
    let row = |range: &KeyRange| {
        let key = range.only_key(replica.table.key.len()).filter(|_| scan.index.is_none())?;
        Some(Scope::Row(replica.fragment, row_hash(replica.fragment, key)))
    };
    let rows: Option<Vec<Scope>> = scan.sequences.iter().flat_map(|sequence| &sequence.ranges).map(row).collect();
    rows.unwrap_or_else(|| vec![Scope::Fragment(replica.fragment)])
}

fn is_absent(row: &LockedRow) -> bool {
    row.locked && row.row.is_none()
}

fn new_row_size(change: &RowChange) -> usize {
    match change {
        RowChange::Insert(new) | RowChange::Update { new, .. } => new.iter().map(Value::size).sum(),
        RowChange::Delete(_) => 0,
    }
}

#[dyn_async]
impl Branch for GroupBranch {
    fn snapshot(&self) -> Timestamp {
        self.branch.snapshot()
    }

    fn begin_statement(&self) {
        match &self.reads {
            Some(reads) if self.options.isolation == Isolation::ReadCommitted => reads.change_snapshot(None),
            _ => self.branch.begin_statement(),
        }
    }

    async fn take_snapshot(&self) -> Result<()> {
        // A serializable branch on another node makes this request before it sends its timestamp.
        if let Some(reads) = self.reads.as_ref().filter(|_| self.options.isolation != Isolation::Serializable) {
            reads.fix_snapshot().await?;
        }
        self.handle.call(self.branch.take_snapshot()).await
    }

    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>> {
        if let Some(reads) = &self.reads {
            let row = row_hash(replica.fragment, key);
            let is_own_row = self.record.lock().work.has_written(row);
            if !is_own_row {
                reads.wait(Scope::Row(replica.fragment, row)).await?;
            }
        }
        self.handle.call(self.branch.get(&self.member_replica(replica), key)).await
    }

    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
        self.start_scan(replica, move |branch, replica| branch.scan(replica, request))
    }

    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        self.check_not_exported()?;
        self.begin_row_change(replica).await?;
        let mode = self.supported_mode(mode);
        let inserts = self.unlocked_inserts(replica);
        let member_replica = self.member_replica(replica);
        if wait != LockWait::Wait {
            Box::pin(self.await_committed_holders(&member_replica, keys, mode)).await?;
        }
        let mut rows = self.handle.call(self.branch.lock(&member_replica, keys, mode, wait)).await?;
        if let Some(inserts) = inserts
            && rows.iter().any(is_absent)
        {
            for (key, row) in keys.iter().zip(&rows) {
                if is_absent(row) {
                    self.wait_for_row(inserts, replica, key).await?;
                }
            }
            rows = self.handle.call(self.branch.lock(&member_replica, keys, mode, wait)).await?;
        }
        if keys.iter().zip(&rows).any(|(key, row)| key.is_empty() && row.locked) {
            // The transaction relies on the fragment's key lock, so it must not outlive this leader.
            self.record.lock().work.claim_rows(&self.handle, replica.fragment);
        }
        let locked_keys = keys.iter().zip(&rows).filter(|(_, row)| row.locked && row.row.is_some());
        let locked_keys: Vec<Vec<Value>> = locked_keys.map(|(key, _)| key.clone()).collect();
        if !locked_keys.is_empty() {
            let work = &mut self.record.lock().work;
            work.lock_count += locked_keys.len();
            if let Some(footprint) = work.claim_rows(&self.handle, replica.fragment) {
                locked_keys.iter().for_each(|key| footprint.add(&replica.table, None, key, mode));
            }
            work.add_lock(&self.handle, || Lock::Rows(replica.fragment, locked_keys, mode));
        }
        self.spill().await?;
        Ok(rows)
    }

    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.check_not_exported()?;
        self.begin_row_change(replica).await?;
        let mode = self.supported_mode(mode);
        if let Some(inserts) = self.unlocked_inserts(replica).filter(|_| index.is_none()) {
            self.wait_for_row(inserts, replica, values).await?;
        }
        let row = self.handle.call(self.branch.find_unique(&self.member_replica(replica), index, values, mode)).await?;
        if !values.iter().any(Value::is_null) {
            let work = &mut self.record.lock().work;
            work.lock_count += 1;
            if let Some(footprint) = work.claim_rows(&self.handle, replica.fragment) {
                footprint.add(&replica.table, index, values, mode);
                row.iter().for_each(|row| footprint.add(&replica.table, None, &replica.table.key_of(row), mode));
            }
            work.add_lock(&self.handle, || Lock::Value(replica.fragment, index, values.to_vec(), mode));
        }
        self.spill().await?;
        Ok(row)
    }

    async fn apply(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        if !self.handle.driver.uses_node_log && changes.iter().any(RowChange::has_unread_values) {
            return Err(Error::internal("a log of whole rows has received a value that was not read"));
        }
        row_limit::check(&self.handle, &replica.table, &changes).await?;
        self.check_free_space(replica)?;
        self.begin_row_change(replica).await?;
        if let Some(inserts) = self.unlocked_inserts(replica) {
            for change in &changes {
                if let RowChange::Update { old, .. } | RowChange::Delete(old) = change {
                    self.wait_for_row(inserts, replica, &replica.table.key_of(old)).await?;
                }
            }
        }
        if let Some(footprint) = self.record.lock().work.claim_rows(&self.handle, replica.fragment) {
            footprint.add_changes(&replica.table, &changes);
        }
        if self.reads.is_some() {
            self.record.lock().work.list_rows(replica, &changes);
        }
        let images = (!self.handle.driver.uses_node_log).then(|| Image::from_changes(&replica.table, &changes));
        let bytes = changes.iter().map(new_row_size).sum::<usize>();
        if let Some(delay) = self.delay_write(replica, changes.len(), bytes) {
            wait_for_followers(delay).await;
        }
        let add = move |work: &mut Record| match images {
            Some(images) => work.add_op(Op::Write(replica.fragment, images)),
            None => work.add_written(replica, bytes, false),
        };
        let member_replica = self.member_replica(replica);
        let inserts = changes.iter().filter(|change| matches!(change, RowChange::Insert(_))).count();
        if inserts > 1
            && let Some(store) = self.handle.member.site.local_store()
        {
            store.note_load(&member_replica, inserts);
        }
        let branch = self.later_writes.get().unwrap_or(&self.branch);
        self.write(add, branch.apply(&member_replica, changes)).await
    }

    async fn build_index(&self, replica: &Replica, index: IndexId) -> Result<()> {
        self.write_whole_fragment(
            replica.fragment,
            |work| self.add_ddl(work, replica, Op::BuildIndex(replica.fragment, index)),
            self.branch.build_index(&self.member_replica(replica), index),
        )
        .await
    }

    async fn define(&self, replica: &Replica, before: Option<&Table>) -> Result<()> {
        let member = &self.handle.member;
        let fragment = replica.fragment;
        if self.handle.driver.uses_node_log && before.is_some_and(|before| can_read_rows_of(before, &replica.table)) {
            self.wait_for_commits(fragment).await?;
            delay_point("groups: after a definition that is not logged").await;
            return Ok(());
        }
        let table = encode_table(&replica.table)?;
        if before.is_none()
            && replica.table.fragments.iter().any(|f| f.id == fragment && f.adopted.contains_key(&replica.site))
        {
            check::check_adoption(&self.handle.driver, replica).await?;
        }
        let op = Op::Define { fragment, table: table.clone(), is_new: before.is_none() };
        let define_on_member = async {
            self.branch
                .define(&self.member_replica(replica), before.map(|before| member.translate(before)).as_ref())
                .await?;
            if member.node_log.is_some() {
                return Ok(());
            }
            member.store.set_definition(&*self.branch, fragment, Some(&table)).await.map(drop)
        };
        self.write_whole_fragment(fragment, |work| self.add_ddl(work, replica, op), define_on_member).await
    }

    /// Returns the leader's schema drift (the differences between its table and the catalog's definition), plus that of
    /// the other members and any differences between the members' rows.
    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        let mut drift = self.handle.call(self.branch.drift(&self.readable(replica).await?)).await?;
        if drift.iter().all(|drift| drift.readable) {
            let snapshots = self.snapshots.get_or_try_init(|| MemberSnapshots::take(&self.handle)).await?;
            drift.extend(snapshots.differences(replica).await);
        }
        Ok(drift)
    }

    fn lock_owner(&self) -> u64 {
        if self.leader.is_some() { self.branch.lock_owner() } else { 0 }
    }

    fn blocked_by(&self) -> Vec<u64> {
        let mut blockers = self.branch.blocked_by();
        blockers.extend(self.reads.as_ref().and_then(BranchReads::blocker));
        blockers
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.branch.set_lock_timeout(timeout);
    }

    fn savepoint(&self) -> u64 {
        let BranchRecord { work, savepoints, .. } = &mut *self.record.lock();
        savepoints.push(Savepoint { member_savepoint: self.branch.savepoint(), length: work.length() });
        savepoints.len() as u64 - 1
    }

    fn rollback_to(&self, savepoint: u64) {
        let mut record = self.record.lock();
        if record.is_exported {
            drop(record);
            return self.rollback();
        }
        let position = savepoint as usize;
        let Some(Savepoint { member_savepoint, length }) = record.savepoints.get(position).copied() else { return };
        self.branch.rollback_to(member_savepoint);
        record.savepoints.truncate(position + 1);
        record.work.truncate(length);
        record.unfinished_writes = 0;
    }

    fn release(&self, savepoint: u64) {
        let mut record = self.record.lock();
        if let Some(released) = record.savepoints.get(savepoint as usize) {
            self.branch.release(released.member_savepoint);
        }
        record.savepoints.truncate(savepoint as usize);
    }

    fn has_writes(&self) -> bool {
        self.record.lock().work.has_ops()
    }

    fn has_locks(&self) -> bool {
        // The reads of a serializable transaction are tracked only by the member, not by the record. After a leader
        // change, the transaction's commit fails.
        let protects_reads = self.options.isolation == Isolation::Serializable && self.branch.has_locks();
        // Use the record, because the member's branch may have been rolled back by a leader change.
        protects_reads || !self.record.lock().work.is_empty()
    }

    async fn commit(&self) -> Result<Timestamp> {
        if !self.has_locks() && self.options.isolation != Isolation::Serializable && self.handle.ended.is_cancelled() {
            // The reads remain valid as of their snapshot, even though the leader has changed.
            self.rollback();
            return Ok(self.snapshot());
        }
        let (guard, work) = self.end()?;
        if !work.has_ops() {
            return self.handle.call(guard.commit()).await;
        }
        self.leader()?.clone().commit(guard, work, self.options).await
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        let (guard, work) = self.end()?;
        let leader = self.leader()?.clone();
        // The coordinator takes the timestamp after all prepares, so it exceeds every proposal.
        let vote = leader.uses_timestamps().then(|| sole_vote(CommitTime::default()));
        leader.prepare(name.clone(), guard, work, self.options, vote).await.map(drop)
    }

    fn rollback(&self) {
        drop(std::mem::take(&mut *self.record.lock()));
    }

    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
        Some(self)
    }

    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
        None
    }

    fn index_steps(&self) -> Option<&dyn IndexSteps> {
        // A log of rows can only record that each member builds the whole index.
        if self.handle.driver.uses_node_log { Some(self) } else { None }
    }

    fn external_tables(&self) -> Option<&dyn ExternalTables> {
        Some(self)
    }

    fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
        // With `reads`, the caller runs the query over this branch's scans, which wait for commits in progress.
        if self.reads.is_some() { None } else { Some(self) }
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        None
    }

    fn shipping(&self) -> Option<&dyn Shipping> {
        None
    }

    fn large_commits(&self) -> Option<&dyn LargeCommits> {
        Some(self)
    }

    fn voting(&self) -> Option<&dyn Voting> {
        Some(self)
    }
}

#[dyn_async]
impl EmbeddedReads for GroupBranch {
    fn read_at(&self, at: CommitTime) {
        if let Some(reads) = &self.reads {
            reads.change_snapshot(Some(at));
        }
    }

    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        self.start_scan(replica, move |branch, replica| branch.scan_rows(replica, request))
    }

    fn scan_ranges(&self, replica: &Replica, scan: RangeScan) -> Result<RowStream> {
        scan.for_each_sequence(replica, &mut |replica, scan| {
            let scopes = scopes_of(replica, &scan);
            self.start_scan_within(scopes, replica, move |branch, replica| branch.scan_ranges(replica, scan))
        })
    }

    fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        self.start_scan(replica, move |branch, replica| branch.scan_filtered(replica, request, filter))
    }

    /// The member's role is checked once the views are frozen. They remain valid as of their snapshot.
    async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>> {
        let mut member_replicas = Vec::with_capacity(replicas.len());
        for replica in replicas {
            member_replicas.push(self.readable(replica).await?);
        }
        let views = self.handle.call(self.branch.share_views(&member_replicas, plan_format)).await?;
        let handle = self.handle.clone();
        let translate =
            move |error: Error| if error.kind() == ErrorKind::StoreDamaged { handle.give_way(error) } else { error };
        Ok(views.map(|views| BranchViews { guard: views.guard.map(translate).boxed(), ..views }))
    }

    /// Combines the member's version with its ID, because each member counts versions separately.
    async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        // A prepared transaction may have committed a newer state.
        let fragment = Scope::Fragment(replica.fragment);
        if self.leader.as_ref().is_some_and(|leader| leader.clock.prepared_in(fragment).is_some()) {
            return Ok(None);
        }
        let version = self.handle.call(self.branch.version(&self.readable(replica).await?)).await?;
        let member = hash_values(&[&Value::Int8(self.handle.member.id().0.into())]);
        Ok(version.map(|version| version ^ member))
    }
}

#[dyn_async]
impl IndexSteps for GroupBranch {
    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        self.leader()?;
        let member_replica = self.member_replica(replica);
        let mut result = IndexStepResult::default();
        let call = async {
            result = self.branch.index_step(&member_replica, index, step).await?;
            Ok::<(), Error>(())
        };
        match step {
            IndexStep::Sort { .. } | IndexStep::Read => self.handle.call(call).await?,
            IndexStep::Write { is_first: true } => {
                self.write_whole_fragment(replica.fragment, |work| work.add_written(replica, 0, false), call).await?;
            }
            IndexStep::Write { is_first: false } => {
                let add = |work: &mut Record| {
                    // The first step may have had nothing to record.
                    work.claim_fragment(replica.fragment);
                    work.add_written(replica, 0, false);
                };
                self.write(add, call).await?;
            }
            IndexStep::Merge { entries, .. } => {
                self.check_free_space(replica)?;
                if let Some(delay) = self.delay_change(replica).max(self.delay_write(replica, 0, entries.0.len())) {
                    wait_for_followers(delay).await;
                }
                // A footprint cannot list the locks of entries.
                if let Some(footprint) = self.record.lock().work.claim_rows(&self.handle, replica.fragment) {
                    footprint.add_fragment(replica.fragment, LockMode::Exclusive);
                }
                self.write(|work| work.add_written(replica, entries.0.len(), false), call).await?;
            }
        }
        Ok(result)
    }
}

#[dyn_async]
impl ExternalTables for GroupBranch {
    async fn misplaced(&self, replica: &Replica) -> Result<PlacementCheck> {
        self.handle.call(self.branch.misplaced(&self.readable(replica).await?)).await
    }

    async fn native_digest(&self, replica: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        self.handle.call(self.branch.native_digest(&self.readable(replica).await?, range)).await
    }

    async fn clear(&self, replica: &Replica) -> Result<()> {
        self.write_whole_fragment(
            replica.fragment,
            |work| self.add_ddl(work, replica, Op::Clear(replica.fragment)),
            self.branch.clear(&self.member_replica(replica)),
        )
        .await
    }
}

impl QueryPushdown for GroupBranch {
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        self.handle.guard_stream(
            self.branch.query(query.map_replicas(|replica| Ok::<_, Error>(self.member_replica(&replica)))?),
        )
    }
}

#[dyn_async]
impl LargeCommits for GroupBranch {
    /// Any other leader can lose the branch's locks, so it exports only after the commit has registered its footprint.
    fn is_large(&self) -> bool {
        if !self.handle.is_resident || self.leader.is_none() {
            return false;
        }
        let lock_count = self.record.lock().work.lock_count;
        lock_count >= probes::threshold("groups: locks of a large branch", 4, MIN_LARGE_LOCKS) || self.branch.is_large()
    }

    async fn build_commit(&self, may_prepare: bool) -> Result<()> {
        // The locks of a branch that neither writes nor prepares are never logged.
        if !self.is_large() || !(may_prepare || self.has_writes()) {
            return Ok(());
        }
        self.check_not_exported()?;
        self.begin_change().await?;
        {
            let mut record = self.record.lock();
            record.is_exported = true;
            record.unfinished_writes += 1;
        }
        let export = self.leader()?.build_early(&*self.branch, self.options, may_prepare).await?;
        self.later_writes.get_or_init(|| export.later_writes.clone_branch());
        let mut record = self.record.lock();
        if record.guard.is_none() {
            return Err(Error::transaction_ended());
        }
        record.work.early_export = Some(export);
        record.unfinished_writes -= 1;
        Ok(())
    }

    fn commit_allowance(&self) -> Duration {
        self.write_time.commit_allowance()
    }
}

#[dyn_async]
impl Voting for GroupBranch {
    async fn vote(&self, request: VoteRequest) -> Result<CommitTime> {
        let (guard, work) = self.end()?;
        self.leader()?.clone().vote(request, guard, work, self.options).await
    }
}
