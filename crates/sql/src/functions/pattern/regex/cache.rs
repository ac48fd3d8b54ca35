//! The patterns that a thread has compiled most recently.
//!
//! Invariant: the number of entries and their total size are bounded.

use super::{Flags, Regex};
use std::cell::RefCell;
use std::sync::Arc;

const MAX_ENTRIES: usize = 32;
/// The limit for the sum of [`Entry::size`]. The newest entry stays even if it exceeds the limit by itself.
const MAX_SIZE: usize = 100_000;

struct Entry {
    pattern: Box<str>,
    flags: Flags,
    regex: Arc<Regex>,
}

impl Entry {
    /// Returns a number that is roughly proportional to the memory in use.
    fn size(&self) -> usize {
        self.pattern.len() + self.regex.program.nfa.edge_count()
    }
}

thread_local! {
    /// The entries, with the most recently used one first.
    static ENTRIES: RefCell<Vec<Entry>> = const { RefCell::new(Vec::new()) };
}

/// Returns the compiled pattern if it is cached.
pub(super) fn get(pattern: &str, flags: Flags) -> Option<Arc<Regex>> {
    ENTRIES.with_borrow_mut(|entries| {
        let index = entries.iter().position(|entry| entry.flags == flags && &*entry.pattern == pattern)?;
        entries[..=index].rotate_right(1);
        Some(Arc::clone(&entries[0].regex))
    })
}

/// Adds a compiled pattern, and evicts the least recently used ones if the cache is full.
pub(super) fn insert(pattern: &str, flags: Flags, regex: Arc<Regex>) {
    ENTRIES.with_borrow_mut(|entries| {
        entries.insert(0, Entry { pattern: pattern.into(), flags, regex });
        entries.truncate(MAX_ENTRIES);
        while entries.len() > 1 && entries.iter().map(Entry::size).sum::<usize>() > MAX_SIZE {
            entries.pop();
        }
    });
}
