//! Transactions that are prepared: what they have done can be committed or undone whenever their coordinator says so, also after a crash.
//!
//! Invariants:
//! * What [`PreparedSet`] holds is what [`super::record`] has on disk, or will have with the round under way. Nothing can refuse its commit:
//!   it was validated, it keeps its locks, what it has read stays as it was ([`super::reads`]), and room on the disk is kept free for it.
//! * A prepared transaction outlives the epoch that it was prepared in: the next coordinator decides about it.

use super::locks::LockOwner;
use super::reads::ReadSet;
use super::writes::WriteSet;
use atoll_model::{Error, ErrorKind, Result};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Bytes of a name at most.
const MAX_NAME: usize = 200;

/// A prepared transaction.
pub(crate) struct Prepared {
    /// When it was prepared: microseconds since 1970.
    pub(crate) since: u64,
    pub(crate) writes: WriteSet,
    /// What it has read, if it is serializable.
    pub(crate) reads: Option<ReadSet>,
    pub(crate) locks: Arc<LockOwner>,
    /// Bytes of memory that it took when it was prepared.
    pub(crate) bytes: usize,
    /// Pieces of its record before the last one.
    pub(crate) pieces: u32,
}

impl Prepared {
    /// One of which there is no record yet.
    pub(crate) fn new(since: u64, writes: WriteSet, reads: Option<ReadSet>, locks: Arc<LockOwner>) -> Prepared {
        let bytes = writes.bytes() + locks.bytes();
        Prepared { since, writes, reads, locks, bytes, pieces: 0 }
    }
}

/// What everybody may know of a prepared transaction.
pub(crate) struct Listed {
    /// As [`Prepared::since`].
    pub(crate) since: u64,
    /// In which it has written.
    pub(crate) fragments: Vec<u32>,
}

impl Listed {
    pub(crate) fn of(prepared: &Prepared) -> Listed {
        // Whoever writes rows counts them, also where their number stays the same.
        let fragments = prepared.writes.deltas().keys().map(|(_, fragment)| *fragment).collect();
        Listed { since: prepared.since, fragments }
    }
}

/// The prepared transactions of a store. The committer alone has it.
#[derive(Default)]
pub(crate) struct PreparedSet {
    by_name: HashMap<Arc<str>, Prepared>,
    bytes: usize,
    spilled: u64,
    serializable: usize,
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

    /// Bytes that all of them take, in memory and in temporary files.
    pub(crate) fn size(&self) -> u64 {
        self.bytes as u64 + self.spilled
    }

    /// Takes another, unless all would take more than `limit` bytes.
    ///
    /// # Errors
    /// `DuplicateObject`, `OutOfMemory`.
    pub(crate) fn insert(&mut self, name: &Arc<str>, prepared: Prepared, limit: usize) -> Result<()> {
        if self.by_name.contains_key(name) {
            return Err(Error::new(
                ErrorKind::DuplicateObject,
                format!("a transaction is prepared under the name \"{name}\" already"),
            ));
        }
        if self.bytes + prepared.bytes > limit {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("prepared transactions exceed the limit of {} MB", limit >> 20),
            )
            .hint(
                "Transactions stay prepared while their coordinator cannot be reached. End those that are in doubt.",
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
        Some(prepared)
    }

    /// Whether one of them has read what these writes change.
    pub(crate) fn have_read(&self, writes: &WriteSet) -> bool {
        self.serializable > 0
            && self.by_name.values().filter_map(|one| one.reads.as_ref()).any(|reads| reads.conflicts_with(writes))
    }

    /// Whether one of them writes what these reads have seen.
    pub(crate) fn change(&self, reads: &ReadSet) -> bool {
        self.by_name.values().any(|one| reads.conflicts_with(&one.writes))
    }

    /// The numbers of the owners of their locks.
    pub(crate) fn owners(&self) -> HashSet<u64> {
        self.by_name.values().map(|one| one.locks.id()).collect()
    }
}

/// Checks the name of a transaction that is to be prepared.
///
/// # Errors
/// `InvalidParameterValue`.
pub(crate) fn check_name(name: &str) -> Result<()> {
    if (1..=MAX_NAME).contains(&name.len()) && !name.contains('\0') {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::InvalidParameterValue,
        format!("the name of a prepared transaction has from 1 to {MAX_NAME} bytes, none of them zero"),
    ))
}
