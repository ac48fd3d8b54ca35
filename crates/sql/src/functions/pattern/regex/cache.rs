//! The patterns that a thread has compiled most recently.
//!
//! Invariant: the number of entries and their total size are bounded.

use super::{Flags, Regex, compile, parser};
use std::cell::RefCell;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use atoll_model::Result;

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

impl Regex {
    /// Compiles a pattern, or takes it from the thread's cache.
    ///
    /// # Errors
    /// 2201B if the pattern is invalid or too complex.
    pub(crate) fn cached(pattern: &str, flags: Flags) -> Result<Arc<Regex>> {
        if let Some(regex) = get(pattern, flags) {
            return Ok(regex);
        }
        let program = compile::compile(parser::parse(pattern, flags)?)?;
        let regex = Arc::new(Regex { program, uses: AtomicUsize::new(0), dfa: OnceLock::new() });
        insert(pattern, flags, Arc::clone(&regex));
        Ok(regex)
    }
}
