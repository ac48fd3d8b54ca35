//! The cache of what statements have derived from a sample.
//!
//! Invariant: the entries of all samples together, with their keys, take at most [`MAX_TOTAL_BYTES`].

use super::combinations::Combinations;
use super::distribution::Distribution;
use super::term_counts::TermCounts;
use crate::algebra::Expr;
use crate::types::Datum;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

const MAX_TOTAL_BYTES: usize = 64 << 20;
/// A larger entry would displace too many others, and is not kept.
const MAX_ENTRY_BYTES: usize = MAX_TOTAL_BYTES / 4;
/// The number of results of one kind that a sample keeps.
const MAX_ENTRIES: usize = 32;

/// The entries of all samples, in the order in which they are evicted.
static LEDGER: Mutex<Ledger> = Mutex::new(Ledger { charges: VecDeque::new(), bytes: 0 });

/// A key or a result.
pub(super) trait Measured: Send + Sync + 'static {
    /// Returns the approximate number of bytes that the value keeps in memory.
    fn bytes(&self) -> usize;
}

impl Measured for Expr {
    fn bytes(&self) -> usize {
        let mut bytes = 0;
        self.walk(&mut |part| bytes += size_of::<Expr>() + part.as_constant().map_or(0, Datum::memory_size));
        bytes
    }
}

impl Measured for (Expr, u32) {
    fn bytes(&self) -> usize {
        self.0.bytes()
    }
}

impl Measured for Vec<Datum> {
    fn bytes(&self) -> usize {
        self.iter().map(Datum::memory_size).sum()
    }
}

impl Measured for Vec<usize> {
    fn bytes(&self) -> usize {
        size_of_val(self.as_slice())
    }
}

impl Measured for Combinations {
    fn bytes(&self) -> usize {
        self.memory_size()
    }
}

impl Measured for Distribution {
    fn bytes(&self) -> usize {
        self.memory_size()
    }
}

impl Measured for TermCounts {
    fn bytes(&self) -> usize {
        self.memory_size()
    }
}

/// A key and its result, until they are evicted. The result is `None` if it could not be computed.
type Slot<K, T> = Mutex<Option<(K, Option<Arc<T>>)>>;

trait Evictable: Send + Sync {
    fn evict(&self);
}

impl<E: Send> Evictable for Mutex<Option<E>> {
    fn evict(&self) {
        *self.lock() = None;
    }
}

/// The size of each entry. One that its sample has dropped counts until its turn comes.
struct Ledger {
    charges: VecDeque<(Weak<dyn Evictable>, usize)>,
    bytes: usize,
}

impl Ledger {
    fn charge(&mut self, entry: Weak<dyn Evictable>, bytes: usize) {
        self.charges.push_back((entry, bytes));
        self.bytes += bytes;
        while self.bytes > MAX_TOTAL_BYTES
            && let Some((oldest, freed)) = self.charges.pop_front()
        {
            self.bytes -= freed;
            if let Some(oldest) = oldest.upgrade() {
                oldest.evict();
            }
        }
    }
}

/// The latest results of one kind, each for an expression.
pub(super) struct Results<T, K = Expr>(Mutex<VecDeque<Arc<Slot<K, T>>>>);

impl<T: Measured, K: Measured + Clone + PartialEq> Results<T, K> {
    pub(super) fn new() -> Self {
        Results(Mutex::default())
    }

    /// Returns the result for a key. A new result or failure is kept if `is_final` holds after it has been computed.
    pub(super) fn get_or_compute(
        &self,
        key: &K,
        compute: &dyn Fn() -> Option<T>,
        is_final: &dyn Fn() -> bool,
    ) -> Option<Arc<T>> {
        if let Some(known) = self.find(key) {
            return known;
        }
        // Other statements must not wait for the lock meanwhile.
        let result = compute().map(Arc::new);
        let bytes = size_of::<Slot<K, T>>() + key.bytes() + result.as_deref().map_or(0, T::bytes);
        if bytes <= MAX_ENTRY_BYTES && is_final() {
            let slot: Arc<Slot<K, T>> = Arc::new(Mutex::new(Some((key.clone(), result.clone()))));
            let charged: Weak<Slot<K, T>> = Arc::downgrade(&slot);
            LEDGER.lock().charge(charged, bytes);
            let mut slots = self.0.lock();
            slots.push_front(slot);
            slots.truncate(MAX_ENTRIES);
        }
        result
    }

    fn find(&self, key: &K) -> Option<Option<Arc<T>>> {
        let slots = self.0.lock();
        slots.iter().find_map(|slot| slot.lock().as_ref().filter(|(own, _)| own == key).map(|entry| entry.1.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::TypeId;

    struct Large;

    impl Measured for Large {
        fn bytes(&self) -> usize {
            MAX_TOTAL_BYTES / 8
        }
    }

    #[test]
    fn the_results_of_one_sample_evict_those_of_another() {
        let key = Expr::constant(true, TypeId::BOOL);
        let samples: Vec<Results<Large>> = (0..10).map(|_| Results::new()).collect();
        for sample in &samples {
            sample.get_or_compute(&key, &|| Some(Large), &|| true);
        }
        assert!(samples[0].find(&key).is_none());
        assert!(samples[9].find(&key).is_some());
    }
}
