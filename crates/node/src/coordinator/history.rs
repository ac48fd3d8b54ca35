//! History of recently finished distributed transactions, for `atoll.transactions_log`.
//!
//! A commit's entry is stored in the same write that deletes its decision record, so a crash cannot lose both. A
//! rollback's entry is stored shortly after the rollback and may be lost in a crash, because presumed abort logs
//! nothing.
//!
//! Invariant: memory and the store each hold at most [`MAX_ENTRIES`] entries.

use crate::persist;
use atoll_model::{ParticipantId, Result, Timestamp};
use atoll_ports::site::Branch;
use atoll_protocol::TransactionId;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

const FORMAT: u32 = 1;

/// Maximum number of entries retained.
const MAX_ENTRIES: usize = 1000;

/// A finished transaction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) transaction: TransactionId,
    pub(crate) committed: bool,
    pub(crate) participants: Vec<ParticipantId>,
    /// Start time of the commit, in microseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) began: Option<i64>,
    /// End time, in microseconds since the Unix epoch.
    pub(crate) ended: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) timestamp: Option<Timestamp>,
}

impl Entry {
    fn key(&self) -> Vec<u8> {
        [persist::HISTORY, format!("{:020}/{}", self.ended.max(0), self.transaction).as_bytes()].concat()
    }
}

/// The history entries, oldest first, and their persistence state.
#[derive(Default)]
pub(crate) struct History {
    entries: VecDeque<Entry>,
    /// Number of leading entries that are already stored.
    stored: usize,
    /// Keys of evicted entries that must still be deleted from the store.
    stale: Vec<Vec<u8>>,
}

/// History changes to be written to the store.
pub(super) struct HistoryChanges {
    new: Vec<Entry>,
    stale: Vec<Vec<u8>>,
}

impl History {
    /// Loads the history stored by earlier incarnations.
    pub(crate) fn read(branch: &dyn Branch) -> Result<Self> {
        let entries: VecDeque<Entry> = persist::list(branch, "finished transaction", persist::HISTORY, FORMAT)?.into();
        let mut history = History { stored: entries.len(), entries, stale: vec![] };
        history.trim();
        Ok(history)
    }

    pub(super) fn add(&mut self, entry: Entry) {
        self.entries.push_back(entry);
        self.trim();
    }

    fn trim(&mut self) {
        while self.entries.len() > MAX_ENTRIES
            && let Some(oldest) = self.entries.pop_front()
        {
            if self.stored > 0 {
                self.stored -= 1;
                self.stale.push(oldest.key());
            }
        }
    }

    /// Returns the entries, newest first.
    pub(super) fn newest(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev()
    }

    /// Returns the unwritten changes and marks them as stored.
    pub(super) fn take_changes(&mut self) -> HistoryChanges {
        let new = self.entries.range(self.stored..).cloned().collect();
        self.stored = self.entries.len();
        HistoryChanges { new, stale: std::mem::take(&mut self.stale) }
    }

    /// Marks `changes` as unwritten again after a failed write.
    pub(super) fn restore_changes(&mut self, changes: HistoryChanges) {
        // Writing an entry twice or deleting a missing one is harmless.
        self.stored = self.stored.saturating_sub(changes.new.len());
        self.stale.extend(changes.stale);
    }
}

impl HistoryChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.new.is_empty() && self.stale.is_empty()
    }

    pub(super) fn write(&self, branch: &dyn Branch) -> Result<()> {
        for key in &self.stale {
            persist::remove(branch, key)?;
        }
        self.new.iter().try_for_each(|entry| persist::write(branch, &entry.key(), FORMAT, entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{ClusterId, NodeId};
    use atoll_protocol::Incarnation;

    fn entry(sequence: u64) -> Entry {
        let coordinator = Incarnation { node: NodeId(1), run: 1 };
        let transaction = TransactionId { cluster: ClusterId(1), coordinator, sequence };
        let (participants, ended) = (vec![], sequence as i64);
        Entry { transaction, committed: true, participants, began: None, ended, reason: None, timestamp: None }
    }

    #[test]
    fn evicted_entries_are_deleted_from_store() {
        let mut history = History::default();
        (0..10).for_each(|n| history.add(entry(n)));
        let first = history.take_changes();
        assert_eq!((first.new.len(), first.stale.len()), (10, 0));
        assert!(history.take_changes().is_empty());
        // Exceed the limit by five, which evicts five stored entries and no new ones.
        (10..10 + MAX_ENTRIES as u64 - 5).for_each(|n| history.add(entry(n)));
        let second = history.take_changes();
        assert_eq!((second.new.len(), second.stale.len()), (MAX_ENTRIES - 5, 5));
        history.restore_changes(second);
        let again = history.take_changes();
        assert_eq!((again.new.len(), again.stale.len()), (MAX_ENTRIES - 5, 5));
        assert_eq!(history.newest().map(|e| e.ended).next(), Some(MAX_ENTRIES as i64 + 4));
        (0..3 * MAX_ENTRIES as u64).for_each(|n| history.add(entry(n + 100_000)));
        let third = history.take_changes();
        assert_eq!((third.new.len(), third.stale.len()), (MAX_ENTRIES, MAX_ENTRIES));
    }
}
