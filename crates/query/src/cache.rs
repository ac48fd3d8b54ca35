//! A bounded cache that threads share.
//!
//! Each pair of key and value types would add a quarter of a megabyte of moka's code to the build. All caches therefore
//! store the same erased types, and only the thin [`Cache`] is generic.

use moka::Equivalent;
use std::any::Any;
use std::borrow::Borrow;
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher, RandomState};
use std::marker::PhantomData;
use std::sync::Arc;

/// A map that evicts its least useful entries when it is full.
pub struct Cache<K, V> {
    entries: Entries,
    hasher: RandomState,
    types: PhantomData<fn(K, V)>,
}

impl<K: Eq + Hash + Send + Sync + 'static, V: Send + Sync + 'static> Cache<K, V> {
    /// Creates a cache for at most `max_entries` entries.
    pub fn new(max_entries: u64) -> Self {
        Cache { entries: Entries::new(max_entries, None), hasher: RandomState::new(), types: PhantomData }
    }

    /// Creates a cache whose entries weigh at most `capacity` in total.
    pub fn weighted(capacity: u64, weigh: fn(&K, &V) -> u32) -> Self {
        let weigher: Weigher = Box::new(move |key, value| {
            weigh(key.downcast_ref().expect(OWN_TYPES), value.downcast_ref().expect(OWN_TYPES))
        });
        Cache { entries: Entries::new(capacity, Some(weigher)), hasher: RandomState::new(), types: PhantomData }
    }

    /// Returns the value of a key.
    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<Arc<V>>
    where
        K: Borrow<Q>,
    {
        let matches =
            |stored: &dyn Any| stored.downcast_ref::<K>().is_some_and(|stored| Borrow::<Q>::borrow(stored) == key);
        self.entries.get(&Lookup { hash: self.hasher.hash_one(key), matches: &matches }).map(typed)
    }

    /// Returns the value of a key, and inserts the result of `create` if it has none. Concurrent calls for the same key
    /// wait for one result.
    pub fn get_or_insert_with(&self, key: &K, create: impl FnOnce() -> V) -> Arc<V>
    where
        K: Clone,
    {
        self.get::<K>(key).unwrap_or_else(|| {
            let create = || -> Erased { Arc::new(create()) };
            typed(self.entries.get_or_insert_with(self.erase(key.clone()), Box::new(create)))
        })
    }

    /// Adds or replaces the value of a key.
    pub fn insert(&self, key: K, value: Arc<V>) {
        self.entries.insert(self.erase(key), value);
    }

    /// Removes the entry of a key.
    pub fn remove(&self, key: K) {
        self.entries.remove(&self.erase(key));
    }

    /// Removes all entries.
    pub fn clear(&self) {
        self.entries.clear();
    }

    /// Returns the entries, in no particular order.
    pub fn entries(&self) -> impl Iterator<Item = (Arc<K>, Arc<V>)> {
        self.entries.all().into_iter().map(|(key, value)| (typed::<K>(key), typed::<V>(value)))
    }

    /// Completes the pending evictions, and returns the number of entries and their total weight.
    pub fn size(&self) -> (u64, u64) {
        self.entries.size()
    }

    fn erase(&self, key: K) -> Key {
        let hash = self.hasher.hash_one(&key);
        Key { hash, value: Arc::new(key), equals: |a, b| a.downcast_ref::<K>() == b.downcast_ref::<K>() }
    }
}

const OWN_TYPES: &str = "a cache holds only its own types";

fn typed<T: Send + Sync + 'static>(erased: Erased) -> Arc<T> {
    erased.downcast().expect(OWN_TYPES)
}

type Erased = Arc<dyn Any + Send + Sync>;
type Weigher = Box<dyn Fn(&dyn Any, &dyn Any) -> u32 + Send + Sync>;

/// The only user of moka. Its methods must not be generic.
struct Entries(moka::sync::Cache<Key, Erased, BuildHasherDefault<Prehashed>>);

impl Entries {
    fn new(capacity: u64, weigher: Option<Weigher>) -> Entries {
        let mut builder = moka::sync::Cache::<Key, Erased>::builder().max_capacity(capacity);
        if let Some(weigher) = weigher {
            builder = builder.weigher(move |key: &Key, value: &Erased| weigher(&*key.value, &**value));
        }
        Entries(builder.build_with_hasher(BuildHasherDefault::default()))
    }

    fn get(&self, lookup: &Lookup<'_>) -> Option<Erased> {
        self.0.get(lookup)
    }

    fn get_or_insert_with(&self, key: Key, create: Box<dyn FnOnce() -> Erased + '_>) -> Erased {
        self.0.get_with(key, create)
    }

    fn insert(&self, key: Key, value: Erased) {
        self.0.insert(key, value);
    }

    fn remove(&self, key: &Key) {
        self.0.invalidate(key);
    }

    fn clear(&self) {
        self.0.invalidate_all();
    }

    fn all(&self) -> Vec<(Erased, Erased)> {
        self.0.iter().map(|(key, value)| (key.value.clone(), value)).collect()
    }

    fn size(&self) -> (u64, u64) {
        self.0.run_pending_tasks();
        (self.0.entry_count(), self.0.weighted_size())
    }
}

/// A stored key.
struct Key {
    hash: u64,
    value: Erased,
    equals: fn(&dyn Any, &dyn Any) -> bool,
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.hash == other.hash && (self.equals)(&*self.value, &*other.value)
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

/// A borrowed key, with which a lookup allocates nothing.
struct Lookup<'a> {
    hash: u64,
    matches: &'a dyn Fn(&dyn Any) -> bool,
}

impl Equivalent<Key> for Lookup<'_> {
    fn equivalent(&self, key: &Key) -> bool {
        self.hash == key.hash && (self.matches)(&*key.value)
    }
}

impl Hash for Lookup<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

/// Passes on the hash that a key contains.
#[derive(Default)]
struct Prehashed(u64);

impl Hasher for Prehashed {
    fn write_u64(&mut self, hash: u64) {
        self.0 = self.0.rotate_left(8) ^ hash;
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key whose values all have the same hash.
    #[derive(Clone, PartialEq, Eq)]
    struct Colliding(u32);

    impl Hash for Colliding {
        fn hash<H: Hasher>(&self, _: &mut H) {}
    }

    #[test]
    fn keys_with_equal_hashes_stay_apart() {
        let cache = Cache::<Colliding, &str>::new(10);
        cache.insert(Colliding(1), Arc::new("old"));
        cache.insert(Colliding(1), Arc::new("one"));
        assert_eq!(*cache.get_or_insert_with(&Colliding(1), || "unused"), "one");
        assert_eq!(*cache.get_or_insert_with(&Colliding(2), || "two"), "two");
        assert_eq!(cache.get(&Colliding(3)), None);
        cache.remove(Colliding(1));
        let entries: Vec<(u32, &str)> = cache.entries().map(|(key, value)| (key.0, *value)).collect();
        assert_eq!(entries, [(2, "two")]);
    }

    #[test]
    fn weights_bound_the_cache() {
        let cache = Cache::<String, u32>::weighted(100, |_, weight| *weight);
        cache.insert("small".to_owned(), Arc::new(30));
        cache.insert("too large".to_owned(), Arc::new(101));
        assert_eq!(cache.size(), (1, 30));
        assert_eq!(cache.get("small"), Some(Arc::new(30)));
        cache.clear();
        assert_eq!(cache.get("small"), None);
    }
}
