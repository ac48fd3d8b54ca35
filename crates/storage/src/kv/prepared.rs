//! Prepared transactions, which can be committed or rolled back whenever their transaction coordinator decides, even
//! after a crash.
//!
//! Invariants:
//! * The contents of [`PreparedSet`] match what [`super::record`] has on disk, or will have after the current group
//!   commit. Tests: `prepared_transactions_match_the_model`, `prepared_transactions_survive_kill`.
//! * The commit of a prepared transaction cannot be rejected. It has been validated, it holds its locks, its read set
//!   is protected ([`super::reads`]), and disk space is reserved for it.
//!   Tests: `prepared_transactions_finish_on_full_disk_and_have_memory_limit`,
//!   `protects_read_set_of_prepared_transaction`.
//! * A prepared transaction survives a change of the cluster's coordinator (a new epoch), and the next coordinator
//!   resolves it. Test: `releases_locks_of_older_epochs`.

use super::locks::LockOwner;
use super::reads::ReadSet;
use super::writes::WriteSet;
use atoll_model::{CommitTime, Error, ErrorKind, Result, invariant};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

/// The maximum length of a name, in bytes.
const MAX_NAME_BYTES: usize = 200;

/// A prepared transaction.
pub(crate) struct Prepared {
    /// The time at which it was prepared, in microseconds since the Unix epoch.
    pub(crate) prepared_at: u64,
    pub(crate) writes: WriteSet,
    /// The read set, if the transaction is serializable.
    pub(crate) reads: Option<ReadSet>,
    pub(crate) locks: Arc<LockOwner>,
    /// The memory that it used when it was prepared, in bytes.
    pub(crate) bytes: usize,
    /// The number of pieces in which its durable record is stored, excluding the last piece.
    pub(crate) pieces: u32,
}

impl Prepared {
    /// Creates a prepared transaction whose record has not been written yet.
    pub(crate) fn new(
        prepared_at: u64,
        mut writes: WriteSet,
        reads: Option<ReadSet>,
        locks: Arc<LockOwner>,
    ) -> Prepared {
        writes.is_essential = true;
        let bytes = writes.bytes() + locks.bytes();
        Prepared { prepared_at, writes, reads, locks, bytes, pieces: 0 }
    }
}

/// A serializable transaction that is [staged](super::Txn::stage). It conflicts with others like a prepared one, but has
/// no record, because a replica group's log makes it durable.
pub(crate) struct Staged {
    /// The timestamp of its snapshot.
    pub(crate) snapshot: u64,
    pub(crate) reads: ReadSet,
    pub(crate) writes: WriteSet,
}

/// The summary of a prepared transaction that is shared with other threads.
pub(crate) struct PreparedSummary {
    /// The time at which it was prepared, in microseconds since the Unix epoch.
    pub(crate) prepared_at: u64,
    /// The fragments that it has written.
    pub(crate) fragments: Vec<u32>,
    /// A time that its commit will exceed.
    pub(crate) clock: CommitTime,
}

impl PreparedSummary {
    pub(crate) fn of(prepared: &Prepared, clock: CommitTime) -> PreparedSummary {
        // Every written fragment has a size delta, even if its row count is unchanged.
        let fragments = prepared.writes.deltas().keys().map(|(_, fragment)| *fragment).collect();
        PreparedSummary { prepared_at: prepared.prepared_at, fragments, clock }
    }
}

/// The prepared transactions of a store, owned by the committer.
#[derive(Default)]
pub(crate) struct PreparedSet {
    by_name: HashMap<Arc<str>, Prepared>,
    bytes: usize,
    spilled: u64,
    serializable: usize,
    staged: Vec<Weak<Staged>>,
}

impl PreparedSet {
    pub(crate) fn get(&self, name: &str) -> Option<&Prepared> {
        self.by_name.get(name)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Prepared> {
        self.by_name.get_mut(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Prepared)> {
        self.by_name.iter()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Returns the total size of the prepared transactions in bytes, in memory and in temporary files.
    pub(crate) fn size(&self) -> u64 {
        self.bytes as u64 + self.spilled
    }

    /// Adds a transaction unless the total memory would exceed `limit` bytes.
    ///
    /// # Errors
    /// `DuplicateObject`, `OutOfMemory`.
    pub(crate) fn insert(&mut self, name: &Arc<str>, prepared: Prepared, limit: usize) -> Result<()> {
        if self.by_name.contains_key(name) {
            return Err(Error::new(
                ErrorKind::DuplicateObject,
                format!("transaction identifier \"{name}\" is already in use"),
            ));
        }
        if self.bytes + prepared.bytes > limit {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("prepared transactions exceed the limit of {} MB", limit >> 20),
            )
            .hint(
                "Transactions remain prepared while their coordinator is unreachable. Resolve the in-doubt \
transactions.",
            ));
        }
        self.bytes += prepared.bytes;
        self.spilled += prepared.writes.spilled();
        self.serializable += usize::from(prepared.reads.is_some());
        self.by_name.insert(name.clone(), prepared);
        Ok(())
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<Prepared> {
        let prepared = self.by_name.remove(name)?;
        self.serializable -= usize::from(prepared.reads.is_some());
        self.bytes -= prepared.bytes;
        self.spilled -= prepared.writes.spilled();
        invariant!(
            self.serializable <= self.by_name.len(),
            "each protected read set belongs to a prepared transaction"
        );
        invariant!(self.bytes == 0 || !self.by_name.is_empty(), "only prepared transactions count toward the limit");
        Some(prepared)
    }

    /// Adds a staged transaction, which leaves the set when it is dropped.
    pub(crate) fn stage(&mut self, staged: &Arc<Staged>) {
        self.staged.retain(|other| other.strong_count() > 0);
        self.staged.push(Arc::downgrade(staged));
    }

    /// Returns true if a prepared or staged transaction has read something that `writes` changes.
    pub(crate) fn conflicts_with_writes(&self, writes: &WriteSet) -> bool {
        let mut read_sets = self.by_name.values().filter_map(|prepared| prepared.reads.as_ref());
        (self.serializable > 0 && read_sets.any(|reads| reads.conflicts_with(writes)))
            || self.staged.iter().filter_map(Weak::upgrade).any(|staged| staged.reads.conflicts_with(writes))
    }

    /// Returns true if a prepared or staged transaction writes something in `reads`.
    pub(crate) fn conflicts_with_reads(&self, reads: &ReadSet) -> bool {
        self.by_name.values().any(|prepared| reads.conflicts_with(&prepared.writes))
            || self.staged.iter().filter_map(Weak::upgrade).any(|staged| reads.conflicts_with(&staged.writes))
    }

    /// Returns the IDs of the prepared transactions' lock owners.
    pub(crate) fn owners(&self) -> HashSet<u64> {
        self.by_name.values().map(|prepared| prepared.locks.id()).collect()
    }
}

/// Validates the name of a transaction that is about to be prepared.
///
/// # Errors
/// `InvalidParameterValue`.
pub(crate) fn check_name(name: &str) -> Result<()> {
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains('\0') {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::InvalidParameterValue,
        format!("prepared transaction name must be 1 to {MAX_NAME_BYTES} bytes long and contain no zero bytes"),
    ))
}
