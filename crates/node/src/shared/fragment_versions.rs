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
    finished_writes: AtomicU64,
    /// One entry for each fragment that was ever written.
    fragments: Mutex<HashMap<FragmentId, FragmentWriteState>>,
}

#[derive(Debug, Default)]
struct FragmentWriteState {
    /// Number of transactions that are writing to the fragment.
    writers: u32,
    /// Logical time at which the last write finished.
    last_write_time: u64,
}

impl FragmentVersions {
    /// Returns the current logical time, which a reader records when it starts.
    pub(crate) fn now(&self) -> u64 {
        self.finished_writes.load(Ordering::SeqCst)
    }

    /// Records that a transaction is about to write to a fragment for the first time.
    pub(crate) fn begin_write(&self, fragment: FragmentId) {
        self.fragments.lock().entry(fragment).or_default().writers += 1;
    }

    /// Records that a writer has rolled back, or has committed and is visible everywhere.
    pub(crate) fn end_write(&self, fragment: FragmentId) {
        if let Some(state) = self.fragments.lock().get_mut(&fragment) {
            state.writers -= 1;
            state.last_write_time = self.finished_writes.fetch_add(1, Ordering::SeqCst) + 1;
        }
    }

    /// Returns the fragment version seen by a reader that started at `reader_start`, or `None` if it is uncertain.
    pub(crate) fn version(&self, fragment: FragmentId, reader_start: u64) -> Option<u64> {
        match self.fragments.lock().get(&fragment) {
            None => Some(0),
            Some(state) => {
                (state.writers == 0 && state.last_write_time <= reader_start).then_some(state.last_write_time)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_no_version_if_read_overlaps_write() {
        let versions = FragmentVersions::default();
        let fragment = FragmentId(1);
        let other = FragmentId(2);
        let early = versions.now();
        assert_eq!(versions.version(fragment, early), Some(0));
        versions.begin_write(fragment);
        versions.begin_write(fragment);
        assert_eq!((versions.version(fragment, early), versions.version(other, early)), (None, Some(0)));
        versions.end_write(fragment);
        assert_eq!(versions.version(fragment, versions.now()), None, "the second writer is still active");
        versions.end_write(fragment);
        assert_eq!(versions.version(fragment, early), None, "the read overlapped a write");
        let now = versions.now();
        let version = versions.version(fragment, now);
        assert!(version.is_some_and(|version| version > 0));
        versions.begin_write(other);
        versions.end_write(other);
        assert_eq!(versions.version(fragment, versions.now()), version);
        assert_ne!(versions.version(other, versions.now()), version);
    }
}
