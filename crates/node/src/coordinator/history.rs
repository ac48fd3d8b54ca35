//! History of recently finished distributed transactions, for `atoll.transactions_log`.
//!
//! A commit's entry is stored in the same write that deletes its decision record, so a crash cannot lose both. A
//! rollback's entry is stored shortly after the rollback and may be lost in a crash, because presumed abort logs
//! nothing. The entry of a commit whose last agent is a replica group is kept only in memory, so that such a commit
//! writes nothing to the home site.
//!
//! Invariant: memory holds at most [`MAX_ENTRIES`] entries, and the store at most that many for each node.
//! Test: `evicted_entries_are_deleted_from_store`.

use crate::metadata::persist;
use atoll_model::{ParticipantId, Result, Timestamp, probes};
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
    #[serde(rename = "began")]
    pub(crate) started_at: Option<i64>,
    /// End time, in microseconds since the Unix epoch.
    #[serde(rename = "ended")]
    pub(crate) ended_at: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) timestamp: Option<Timestamp>,
    /// True if the entry is never stored.
    #[serde(skip)]
    pub(crate) is_transient: bool,
}

impl Entry {
    fn key(&self) -> Vec<u8> {
        [persist::HISTORY, format!("{:020}/{}", self.ended_at.max(0), self.transaction).as_bytes()].concat()
    }
}

/// The history entries, oldest first, and their persistence state.
#[derive(Default)]
pub(crate) struct History {
    entries: VecDeque<Entry>,
    /// Number of leading entries that are already stored.
    stored_count: usize,
    /// Keys of evicted entries that must still be deleted from the store.
    evicted_keys: Vec<Vec<u8>>,
}

/// History changes to be written to the store.
pub(super) struct HistoryChanges {
    new_entries: Vec<Entry>,
    evicted_keys: Vec<Vec<u8>>,
}

impl History {
    /// Loads the history stored by earlier incarnations.
    pub(crate) fn read(branch: &dyn Branch) -> Result<Self> {
        let entries: VecDeque<Entry> = persist::list(branch, "finished transaction", persist::HISTORY, FORMAT)?.into();
        let mut history = History { stored_count: entries.len(), entries, evicted_keys: vec![] };
        history.evict_excess();
        Ok(history)
    }

    pub(super) fn add(&mut self, entry: Entry) {
        self.entries.push_back(entry);
        self.evict_excess();
    }

    fn evict_excess(&mut self) {
        while self.entries.len() > probes::threshold("decision log: entries in the history", 2, MAX_ENTRIES)
            && let Some(oldest) = self.entries.pop_front()
        {
            if self.stored_count > 0 {
                self.stored_count -= 1;
                self.evicted_keys.extend((!oldest.is_transient).then(|| oldest.key()));
            }
        }
    }

    /// Returns the entries, newest first.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev()
    }

    /// Returns the unwritten changes and marks them as stored.
    pub(super) fn take_changes(&mut self) -> HistoryChanges {
        let new_entries = self.entries.range(self.stored_count..).cloned().collect();
        self.stored_count = self.entries.len();
        HistoryChanges { new_entries, evicted_keys: std::mem::take(&mut self.evicted_keys) }
    }

    /// Marks `changes` as unwritten again after a failed write.
    pub(super) fn restore_changes(&mut self, changes: HistoryChanges) {
        // Writing an entry twice or deleting a missing one is harmless.
        self.stored_count = self.stored_count.saturating_sub(changes.new_entries.len());
        self.evicted_keys.extend(changes.evicted_keys);
    }
}

impl HistoryChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.new_entries.iter().all(|entry| entry.is_transient) && self.evicted_keys.is_empty()
    }

    pub(super) fn write(&self, branch: &dyn Branch) -> Result<()> {
        for key in &self.evicted_keys {
            persist::remove(branch, key)?;
        }
        let mut durable = self.new_entries.iter().filter(|entry| !entry.is_transient);
        durable.try_for_each(|entry| persist::write(branch, &entry.key(), FORMAT, entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{ClusterId, NodeId};
    use atoll_protocol::Incarnation;

    fn entry(sequence: u64) -> Entry {
        let coordinator = Incarnation { node: NodeId(1), number: 1 };
        let transaction = TransactionId { cluster: ClusterId(1), coordinator, sequence };
        let participants = vec![];
        let ended_at = sequence as i64;
        Entry {
            transaction,
            committed: true,
            participants,
            started_at: None,
            ended_at,
            reason: None,
            timestamp: None,
            is_transient: false,
        }
    }

    #[test]
    fn evicted_entries_are_deleted_from_store() {
        let mut history = History::default();
        (0..10).for_each(|n| history.add(entry(n)));
        let first = history.take_changes();
        assert_eq!((first.new_entries.len(), first.evicted_keys.len()), (10, 0));
        assert!(history.take_changes().is_empty());
        // Exceed the limit by five, which evicts five stored entries and no new ones.
        (10..10 + MAX_ENTRIES as u64 - 5).for_each(|n| history.add(entry(n)));
        let second = history.take_changes();
        assert_eq!((second.new_entries.len(), second.evicted_keys.len()), (MAX_ENTRIES - 5, 5));
        history.restore_changes(second);
        let retried = history.take_changes();
        assert_eq!((retried.new_entries.len(), retried.evicted_keys.len()), (MAX_ENTRIES - 5, 5));
        assert_eq!(history.newest_first().map(|e| e.ended_at).next(), Some(MAX_ENTRIES as i64 + 4));
        (0..3 * MAX_ENTRIES as u64).for_each(|n| history.add(entry(n + 100_000)));
        let third = history.take_changes();
        assert_eq!((third.new_entries.len(), third.evicted_keys.len()), (MAX_ENTRIES, MAX_ENTRIES));
    }
}
