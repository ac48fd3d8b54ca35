//! An ordered map whose clones share their unchanged parts: a B+ tree that copies the path to each changed entry.
//!
//! Invariants:
//! - A change never affects a clone.
//! - All leaves have the same depth, and only the root can be empty. Nodes are never merged, so the height is
//!   logarithmic in the number of insertions.

mod changes;
mod iter;
#[cfg(test)]
pub(crate) mod tests;

pub use changes::{Change, Revision};
pub use iter::{Iter, Keys, Values};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

/// Maximum number of entries or children in a node.
const NODE_CAPACITY: usize = 24;

/// An ordered map that is cloned in constant time, and that [finds its changes](PersistentMap::changes_since) without
/// visiting the other entries. It is serialized like a `BTreeMap`.
#[derive(Clone)]
pub struct PersistentMap<K, V> {
    root: Arc<Node<K, V>>,
    len: usize,
}

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

/// A subtree with a lower bound of its keys. The bound of a branch's first child is ignored.
type Child<K, V> = (K, Arc<Node<K, V>>);

fn search<K: Ord, V>(entries: &[(K, V)], key: &K) -> Result<usize, usize> {
    entries.binary_search_by(|(other, _)| other.cmp(key))
}

fn child_position<K: Ord, V>(children: &[Child<K, V>], key: &K) -> usize {
    children[1..].partition_point(|(bound, _)| bound <= key)
}

/// Removes the upper half of an overfull node, and returns it with its first key.
fn split<K: Clone, T>(entries: &mut Vec<(K, T)>) -> Option<(K, Vec<(K, T)>)> {
    if entries.len() <= NODE_CAPACITY {
        return None;
    }
    let upper = entries.split_off(entries.len() / 2);
    Some((upper[0].0.clone(), upper))
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self {
            Node::Leaf(entries) => {
                let position = search(entries, key).ok()?;
                Some(&mut entries[position].1)
            }
            Node::Branch(children) => {
                let position = child_position(children, key);
                Arc::make_mut(&mut children[position].1).get_mut(key)
            }
        }
    }

    /// Adds a new key. Returns the new sibling if the node was split.
    fn add(&mut self, key: K, value: V) -> Option<Child<K, V>> {
        match self {
            Node::Leaf(entries) => {
                let position = entries.partition_point(|(other, _)| *other < key);
                entries.insert(position, (key, value));
                split(entries).map(|(bound, upper)| (bound, Arc::new(Node::Leaf(upper))))
            }
            Node::Branch(children) => {
                let position = child_position(children, &key);
                let sibling = Arc::make_mut(&mut children[position].1).add(key, value)?;
                children.insert(position + 1, sibling);
                split(children).map(|(bound, upper)| (bound, Arc::new(Node::Branch(upper))))
            }
        }
    }

    /// Removes a key. Returns its value, and true if the node is now empty.
    fn remove(&mut self, key: &K) -> Option<(V, bool)> {
        match self {
            Node::Leaf(entries) => {
                let position = search(entries, key).ok()?;
                Some((entries.remove(position).1, entries.is_empty()))
            }
            Node::Branch(children) => {
                let position = child_position(children, key);
                let (value, is_empty) = Arc::make_mut(&mut children[position].1).remove(key)?;
                if is_empty {
                    children.remove(position);
                }
                Some((value, children.is_empty()))
            }
        }
    }

    fn collect_values<'a>(&'a mut self, values: &mut Vec<&'a mut V>) {
        match self {
            Node::Leaf(entries) => values.extend(entries.iter_mut().map(|entry| &mut entry.1)),
            Node::Branch(children) => {
                for (_, child) in children {
                    Arc::make_mut(child).collect_values(values);
                }
            }
        }
    }
}

impl<K, V> PersistentMap<K, V> {
    /// Creates an empty map.
    pub fn new() -> Self {
        PersistentMap { root: Arc::new(Node::Leaf(Vec::new())), len: 0 }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns true if one map is an untouched clone of the other.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.root, &other.root)
    }
}

impl<K: Ord, V> PersistentMap<K, V> {
    /// Returns the value of a key.
    pub fn get(&self, key: &K) -> Option<&V> {
        let mut node: &Node<K, V> = &self.root;
        loop {
            match node {
                Node::Leaf(entries) => return search(entries, key).ok().map(|position| &entries[position].1),
                Node::Branch(children) => node = children[child_position(children, key)].1.as_ref(),
            }
        }
    }

    /// Returns true if the map has a key.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }
}

impl<K: Ord + Clone, V: Clone> PersistentMap<K, V> {
    /// Returns the value of a key for changing it.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.get(key)?;
        Arc::make_mut(&mut self.root).get_mut(key)
    }

    /// Like [`PersistentMap::get_mut`], but inserts the default value for a missing key.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        Arc::make_mut(&mut self.root).get_mut(&key).expect("the key was inserted")
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(existing) = self.get_mut(&key) {
            return Some(std::mem::replace(existing, value));
        }
        if let Some(sibling) = Arc::make_mut(&mut self.root).add(key, value) {
            let first = (sibling.0.clone(), self.root.clone());
            self.root = Arc::new(Node::Branch(vec![first, sibling]));
        }
        self.len += 1;
        None
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        let (value, _) = Arc::make_mut(&mut self.root).remove(key)?;
        self.len -= 1;
        loop {
            let only_child = match self.root.as_ref() {
                Node::Branch(children) if children.len() == 1 => children[0].1.clone(),
                _ => return Some(value),
            };
            self.root = only_child;
        }
    }

    /// Changes the value of a key, if there is one, and removes it if `keep` returns false.
    pub fn retain_entry(&mut self, key: &K, keep: impl FnOnce(&mut V) -> bool) {
        if !self.get_mut(key).is_none_or(keep) {
            self.remove(key);
        }
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let before = self.clone();
        for (key, value) in &before {
            if !keep(key, value) {
                self.remove(key);
            }
        }
    }

    /// Returns all values for changing them. This copies the whole map.
    pub fn values_mut(&mut self) -> std::vec::IntoIter<&mut V> {
        #[cfg(test)]
        tests::count_visits(self.len);
        let mut values = Vec::with_capacity(self.len);
        Arc::make_mut(&mut self.root).collect_values(&mut values);
        values.into_iter()
    }
}

impl<K, V> Default for PersistentMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> std::ops::Index<&K> for PersistentMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the caller knows that the key exists")
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for PersistentMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.ptr_eq(other) || (self.len == other.len && self.iter().eq(other.iter()))
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for PersistentMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for PersistentMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for PersistentMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord + Clone, V: Clone, const N: usize> From<[(K, V); N]> for PersistentMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K: Serialize, V: Serialize> Serialize for PersistentMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, K: Deserialize<'de> + Ord + Clone, V: Deserialize<'de> + Clone> Deserialize<'de> for PersistentMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MapVisitor(PhantomData))
    }
}

struct MapVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de> + Ord + Clone, V: Deserialize<'de> + Clone> Visitor<'de> for MapVisitor<K, V> {
    type Value = PersistentMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut map = PersistentMap::new();
        while let Some((key, value)) = entries.next_entry::<K, V>()? {
            map.insert(key, value);
        }
        Ok(map)
    }
}
