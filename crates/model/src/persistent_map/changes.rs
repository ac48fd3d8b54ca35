//! Finds the differences between two maps.
//!
//! Invariant: the result is correct for any two maps. Only its cost depends on how many nodes they share.

use super::{Node, PersistentMap};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::vec::IntoIter;

/// A key with its old and its new value.
pub type Change<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

/// A value whose changes a map can find.
pub trait Revision: PartialEq {
    /// Returns true if replacing one value with the other is not a change.
    fn is_same(&self, other: &Self) -> bool {
        self == other
    }
}

/// Plans and transactions recognize a definition by its address, so an equal copy is a change.
impl<T: PartialEq> Revision for Arc<T> {
    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(self, other)
    }
}

impl Revision for String {}
impl<T: PartialEq> Revision for Vec<T> {}
impl<K: PartialEq, V: PartialEq> Revision for BTreeMap<K, V> {}

impl<K: Ord, V: Revision> PersistentMap<K, V> {
    /// Returns the entries that were added, replaced or removed, in key order.
    pub fn changes_since<'a>(&'a self, base: &'a Self) -> IntoIter<Change<'a, K, V>> {
        let mut changes: Vec<Change<'a, K, V>> = Vec::new();
        if self.ptr_eq(base) {
            return changes.into_iter();
        }
        let [old_entries, new_entries] = unshared_entries(base, self);
        let mut old_entries = old_entries.into_iter().peekable();
        for (key, new) in new_entries {
            while let Some((removed, old)) = old_entries.next_if(|entry| entry.0 < *key) {
                changes.push((removed, Some(old), None));
            }
            let old = old_entries.next_if(|entry| entry.0 == *key).map(|entry| &entry.1);
            if old.is_none_or(|old| !old.is_same(new)) {
                changes.push((key, old, Some(new)));
            }
        }
        changes.extend(old_entries.map(|(removed, old)| (removed, Some(old), None)));
        changes.into_iter()
    }

    /// Returns the entries that were added or replaced.
    pub fn updated_since<'a>(&'a self, base: &'a Self) -> IntoIter<(&'a K, &'a V)> {
        Vec::from_iter(self.changes_since(base).filter_map(|(key, _, new)| Some((key, new?)))).into_iter()
    }

    /// Returns the entries whose keys `base` lacks.
    pub fn added_since<'a>(&'a self, base: &'a Self) -> IntoIter<(&'a K, &'a V)> {
        let added = self.changes_since(base).filter(|(_, old, _)| old.is_none());
        Vec::from_iter(added.filter_map(|(key, _, new)| Some((key, new?)))).into_iter()
    }

    /// Returns the keys that were added, replaced or removed.
    pub fn keys_changed_since<'a>(&'a self, base: &'a Self) -> impl Iterator<Item = &'a K> {
        self.changes_since(base).map(|(key, ..)| key)
    }
}

/// Walks both trees in step, skips the subtrees that they share, and returns the other entries of each.
fn unshared_entries<'a, K: Ord, V>(old: &'a PersistentMap<K, V>, new: &'a PersistentMap<K, V>) -> [Vec<&'a (K, V)>; 2] {
    let mut pending: [Vec<&'a Node<K, V>>; 2] = [vec![old.root.as_ref()], vec![new.root.as_ref()]];
    let mut found: [Vec<&'a (K, V)>; 2] = [Vec::new(), Vec::new()];
    loop {
        let side = match (pending[0].last().copied(), pending[1].last().copied()) {
            (Some(old), Some(new)) if std::ptr::eq(old, new) => {
                pending[0].pop();
                pending[1].pop();
                continue;
            }
            (Some(old), Some(new)) => usize::from(visiting_order(new) < visiting_order(old)),
            (old, _) => usize::from(old.is_none()),
        };
        #[cfg(test)]
        super::tests::count_visits(1);
        match pending[side].pop() {
            Some(Node::Leaf(entries)) => found[side].extend(entries.iter()),
            Some(Node::Branch(children)) => pending[side].extend(children.iter().rev().map(|child| &*child.1)),
            None => return found,
        }
    }
}

/// Orders nodes by their first key, and a node before its descendants.
fn visiting_order<K, V>(node: &Node<K, V>) -> (Option<&K>, Reverse<usize>) {
    match node {
        Node::Leaf(entries) => (entries.first().map(|(key, _)| key), Reverse(0)),
        Node::Branch(children) => {
            let (key, Reverse(height)) = visiting_order(children[0].1.as_ref());
            (key, Reverse(height + 1))
        }
    }
}
