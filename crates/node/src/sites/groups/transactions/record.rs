//! The record of a transaction's operations and locks at a replica group, from which its log entry is made.
//!
//! Only the end of the record stays in memory. The rest is logged in parts while the transaction runs. For the node
//! log, it lists only the changed fragments and the footprint, because the leader's store exports the rest.
//!
//! Invariants:
//! - An entry refers only to parts that are committed in the log. Checked in `driver::log_part`.
//! - The log is pinned from before the first part until the transaction has ended, so every member that applies the
//!   entry still has the parts. Checked in `finish`.

use crate::sites::groups::log::clock::{Writes, row_hash};
use crate::sites::groups::log::columns_version::ColumnsVersion;
use crate::sites::groups::log::entry::{
    self, CommitMarker, Extent, Image, Lock, LogPin, Op, Part, TransactionWork, WrittenFragment,
};
use crate::sites::groups::log::footprint::Footprint;
use crate::sites::groups::replication::driver::off_runtime;
use crate::sites::groups::replication::member_handle::{BranchGuard, MemberHandle};
use atoll_model::memory::Reservation;
use atoll_model::{FragmentId, Result, Value, invariant, probes};
use atoll_ports::site::{LockMode, Replica, RowChange};
use atoll_ports::task;
use atoll_protocol::group::Index;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use std::sync::Arc;
use std::time::Duration;

/// Size in memory at which the end of a record is logged as a part.
const PART_BYTES: usize = 2 << 20;
/// Number of hashes in a footprint beyond which it lists only fragments.
const MAX_FOOTPRINT: usize = 1 << 21;
/// Number of written rows beyond which a read of any row of their fragments waits for the commit.
const MAX_LISTED_ROWS: usize = 128;

/// Resolves to the index of a part's batch once that batch is committed.
pub(crate) type PartIndex = Shared<BoxFuture<'static, Result<Index>>>;

/// The writes that a branch has logged and built before its commit.
pub(crate) struct EarlyExport {
    pub(crate) parts: Arc<Vec<Op>>,
    pub(crate) pin: Option<LogPin>,
    /// The marker that the branch has written.
    pub(crate) marker: CommitMarker,
    /// True if the parts include the locks, as those of a prepare must.
    pub(crate) has_locks: bool,
    /// A second branch on the leader. It takes the later writes, and holds their locks until the commit is visible.
    pub(crate) later_writes: BranchGuard,
}

/// What a transaction has done so far.
#[derive(Default)]
pub(crate) struct Record {
    parts: Vec<(PartIndex, Extent)>,
    pin: Option<LogPin>,
    /// The operations and locks after the last part.
    tail: Part,
    /// The size of the tail's operations, and of its locks.
    op_bytes: usize,
    lock_bytes: usize,
    footprint: Footprint,
    written: Vec<WrittenFragment>,
    /// The hashes of written rows.
    rows: Vec<u64>,
    has_unlisted_rows: bool,
    /// See [`Writes::allowance`].
    allowance: Duration,
    /// The number of rows and values that it has locked, including those that a rollback has released.
    pub(crate) lock_count: usize,
    pub(crate) early_export: Option<EarlyExport>,
}

/// The length of a record, to which it can be cut back.
#[derive(Clone, Copy)]
pub(crate) struct RecordLength {
    parts: usize,
    tail: Extent,
    op_bytes: usize,
    lock_bytes: usize,
    footprint: usize,
    written: usize,
    rows: usize,
}

impl Record {
    pub(crate) fn add_op(&mut self, op: Op) {
        self.op_bytes += match &op {
            Op::Write(_, images) => images.iter().map(Image::size).sum(),
            Op::Define { table, .. } => table.len(),
            _ => 0,
        };
        self.tail.ops.push(op);
    }

    /// Records a change of about `bytes` for the node log.
    pub(crate) fn add_written(&mut self, replica: &Replica, bytes: usize, is_redefined: bool) {
        self.op_bytes += bytes;
        let last = self.written.iter().rfind(|written| written.fragment == replica.fragment);
        if is_redefined || last.is_none_or(|last| ColumnsVersion::of(&last.table) < ColumnsVersion::of(&replica.table))
        {
            let fragment = replica.fragment;
            let table = replica.table.clone();
            self.written.push(WrittenFragment { fragment, table, is_redefined });
        }
    }

    /// Lists the rows that `changes` writes, unless there are too many.
    pub(crate) fn list_rows(&mut self, replica: &Replica, changes: &[RowChange]) {
        let max_rows = probes::threshold("groups: listed rows of a commit", 1, MAX_LISTED_ROWS);
        self.has_unlisted_rows |= self.rows.len() + changes.len() > max_rows;
        if self.has_unlisted_rows {
            return;
        }
        let key = replica.table.key_positions();
        let hash = |row: &[Value]| row_hash(replica.fragment, key.iter().map(|position| &row[*position]));
        for change in changes {
            match change {
                RowChange::Insert(row) | RowChange::Delete(row) => self.rows.push(hash(row)),
                RowChange::Update { old, new } => self.rows.extend([hash(old), hash(new)]),
            }
        }
        self.rows.dedup();
    }

    pub(crate) fn set_allowance(&mut self, allowance: Duration) {
        self.allowance = allowance;
    }

    /// Returns true if the transaction has certainly written a row.
    pub(crate) fn has_written(&self, row: u64) -> bool {
        self.rows.contains(&row)
    }

    pub(crate) fn add_lock(&mut self, leader: &MemberHandle, lock: impl FnOnce() -> Lock) {
        if leader.driver.uses_node_log {
            return;
        }
        let lock = lock();
        self.lock_bytes += match &lock {
            Lock::Rows(_, keys, _) => keys.iter().flatten().map(Value::size).sum::<usize>(),
            Lock::Value(_, _, values, _) => values.iter().map(Value::size).sum(),
        };
        self.tail.locks.push(lock);
    }

    /// Records an operation on a whole fragment in the footprint.
    pub(crate) fn claim_fragment(&mut self, fragment: FragmentId) {
        self.footprint.add_fragment(fragment, LockMode::Exclusive);
    }

    /// Records that rows of a fragment are locked. Returns the footprint if the caller must list them in it.
    pub(crate) fn claim_rows(&mut self, leader: &MemberHandle, fragment: FragmentId) -> Option<&mut Footprint> {
        if leader.is_resident || self.footprint.len() >= MAX_FOOTPRINT {
            self.footprint.add_unlisted(fragment);
            return None;
        }
        self.footprint.add_fragment(fragment, LockMode::Shared);
        Some(&mut self.footprint)
    }

    /// Starts to log the tail if it is full. Returns the previous part, which the caller must await to bound memory.
    pub(crate) fn spill(&mut self, leader: &MemberHandle) -> Option<PartIndex> {
        if leader.driver.uses_node_log || self.op_bytes + self.lock_bytes < PART_BYTES {
            return None;
        }
        // The part is in memory as rows and in encoded form.
        let mut memory = Reservation::default();
        memory.resize(2 * (self.op_bytes + self.lock_bytes));
        self.pin.get_or_insert_with(|| leader.driver.pin_log());
        let previous = self.parts.last().map(|(index, _)| index.clone());
        let extent = self.tail.extent();
        let part = std::mem::take(&mut self.tail);
        let leader = leader.clone();
        let logging = async move {
            let bytes = off_runtime(move || entry::encode_into(&part, vec![])).await?;
            leader.log_part(bytes).await
        };
        let index = task::spawn(logging.inspect(move |_| drop(memory))).result();
        self.parts.push((index.boxed().shared(), extent));
        (self.op_bytes, self.lock_bytes) = (0, 0);
        previous
    }

    pub(crate) fn length(&self) -> RecordLength {
        RecordLength {
            parts: self.parts.len(),
            tail: self.tail.extent(),
            op_bytes: self.op_bytes,
            lock_bytes: self.lock_bytes,
            footprint: self.footprint.len(),
            written: self.written.len(),
            rows: self.rows.len(),
        }
    }

    pub(crate) fn truncate(&mut self, length: RecordLength) {
        self.footprint.truncate(length.footprint);
        self.written.truncate(length.written);
        self.rows.truncate(length.rows);
        let Some((_, extent)) = self.parts.get_mut(length.parts) else {
            self.tail.truncate(length.tail);
            (self.op_bytes, self.lock_bytes) = (length.op_bytes, length.lock_bytes);
            return;
        };
        // The tail of that time has become this part.
        *extent = length.tail;
        self.parts.truncate(length.parts + usize::from(length.tail != Extent::default()));
        (self.tail, self.op_bytes, self.lock_bytes) = (Part::default(), 0, 0);
    }

    /// Returns the approximate size of the record in bytes.
    pub(crate) fn size(&self) -> u64 {
        (self.parts.len() * PART_BYTES + self.op_bytes) as u64
    }

    pub(crate) fn has_ops(&self) -> bool {
        !self.written.is_empty() || !self.tail.ops.is_empty() || self.parts.iter().any(|(_, extent)| extent.ops > 0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        // Every lock and every write is in the footprint.
        self.footprint.len() == 0
    }

    pub(crate) fn footprint(&self) -> &Footprint {
        &self.footprint
    }

    /// Waits until all parts are logged, and returns the contents of the transaction's entry.
    pub(crate) async fn finish(self) -> Result<TransactionWork> {
        let Record { parts, pin, tail, footprint, written, rows, has_unlisted_rows, allowance, .. } = self;
        invariant!(parts.is_empty() || pin.is_some(), "a transaction with parts has pinned the log");
        let mut ops = Vec::with_capacity(parts.len() + tail.ops.len());
        for (index, extent) in parts {
            ops.push(Op::Part(index.await?, extent));
        }
        ops.extend(tail.ops);
        let fragments = written.iter().map(|written| written.fragment).collect();
        Ok(TransactionWork {
            writes: Writes { fragments, rows: (!has_unlisted_rows).then_some(rows), allowance, ..Writes::default() },
            ops: Arc::new(ops),
            locks: tail.locks,
            footprint,
            pin,
            written,
            ..TransactionWork::default()
        })
    }
}
