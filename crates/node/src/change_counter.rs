//! Version numbers for fragments in external databases, derived from the writes of this node's transactions. Embedded
//! sites maintain their own versions.
//!
//! Invariant: a reader gets a version only if it is certain to see that state of the fragment. There is no version
//! while a transaction is writing to the fragment, or for a reader that started before the last write finished. Once
//! the outcome of a write is unknown, the fragment never has a version again.

use atoll_model::FragmentId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(crate) struct FragmentVersions {
    /// Number of finished writes, used as a logical clock.
    finished: AtomicU64,
    /// One entry for each fragment that was ever written.
    fragments: Mutex<HashMap<FragmentId, FragmentWriteState>>,
}

#[derive(Debug, Default)]
struct FragmentWriteState {
    /// Number of transactions that are writing to the fragment.
    writers: u32,
    /// Logical time at which the last write finished.
    last: u64,
}

impl FragmentVersions {
    /// Returns the current logical time, which a reader records when it starts.
    pub(crate) fn now(&self) -> u64 {
        self.finished.load(Ordering::SeqCst)
    }

    /// Records that a transaction is about to write to a fragment for the first time.
    pub(crate) fn begin(&self, fragment: FragmentId) {
        self.fragments.lock().entry(fragment).or_default().writers += 1;
    }

    /// Records that a writer has rolled back, or has committed and is visible everywhere.
    pub(crate) fn end(&self, fragment: FragmentId) {
        if let Some(changed) = self.fragments.lock().get_mut(&fragment) {
            changed.writers -= 1;
            changed.last = self.finished.fetch_add(1, Ordering::SeqCst) + 1;
        }
    }

    /// Returns the fragment version seen by a reader that started at `reader_start`, or `None` if it is uncertain.
    pub(crate) fn version(&self, fragment: FragmentId, since: u64) -> Option<u64> {
        match self.fragments.lock().get(&fragment) {
            None => Some(0),
            Some(changed) => (changed.writers == 0 && changed.last <= since).then_some(changed.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_version_only_for_certainly_visible_state() {
        let (changes, fragment, other) = (FragmentVersions::default(), FragmentId(1), FragmentId(2));
        let early = changes.now();
        assert_eq!(changes.version(fragment, early), Some(0));
        changes.begin(fragment);
        changes.begin(fragment);
        assert_eq!((changes.version(fragment, early), changes.version(other, early)), (None, Some(0)));
        changes.end(fragment);
        assert_eq!(changes.version(fragment, changes.now()), None, "the second writer is still active");
        changes.end(fragment);
        assert_eq!(changes.version(fragment, early), None, "the read overlapped a write");
        let now = changes.now();
        let version = changes.version(fragment, now);
        assert!(version.is_some_and(|version| version > 0));
        changes.begin(other);
        changes.end(other);
        assert_eq!(changes.version(fragment, changes.now()), version);
        assert_ne!(changes.version(other, changes.now()), version);
    }
}
