//! The earlier states of cursors or descriptors, for the statements that may start again.
//!
//! Invariant: each live mark has the state that an item had when the mark was made, if the item has been used since.

use atoll_query::access::CursorMark;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

/// The state of an item is `None` if it was not open.
type States<K, V> = HashMap<K, Option<V>>;

pub(super) struct UndoLog<K, V>(Vec<(Weak<()>, States<K, V>)>);

impl<K, V> Default for UndoLog<K, V> {
    fn default() -> Self {
        UndoLog(Vec::new())
    }
}

impl<K: Clone + Eq + Hash, V> UndoLog<K, V> {
    pub(super) fn begin(&mut self, mark: &CursorMark) {
        self.remove_dropped_marks();
        self.0.push((Arc::downgrade(mark), HashMap::new()));
    }

    /// Call this before an item changes.
    pub(super) fn record(&mut self, key: &K, state: impl Fn() -> Option<V>) {
        self.remove_dropped_marks();
        for (_, states) in &mut self.0 {
            states.entry(key.clone()).or_insert_with(&state);
        }
    }

    /// Forgets the items that have been both opened and closed since a mark, which bounds the log.
    pub(super) fn compact(&mut self, is_open: impl Fn(&K) -> bool) {
        for (_, states) in &mut self.0 {
            states.retain(|key, state| state.is_some() || is_open(key));
        }
    }

    /// Returns the states to restore. The mark stays valid.
    pub(super) fn take(&mut self, mark: &CursorMark) -> States<K, V> {
        let found = self.0.iter_mut().find(|(own, _)| own.ptr_eq(&Arc::downgrade(mark)));
        found.map(|(_, states)| std::mem::take(states)).unwrap_or_default()
    }

    fn remove_dropped_marks(&mut self) {
        self.0.retain(|(mark, _)| mark.strong_count() > 0);
    }
}
