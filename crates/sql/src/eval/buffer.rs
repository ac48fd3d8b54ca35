//! The limit on rows in memory, and the keys by which they are sorted and matched.

use super::backend::MemoryPool;
use super::key_table::KeyTable;
use crate::algebra::Order;
use crate::types::{Datum, Extended, Jsonb};
use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum size of the rows that the operators of a statement keep in memory.
pub(super) const MAX_BUFFERED_BYTES: usize = 1 << 30;
/// The unit in which memory is taken from a pool.
const POOL_STEP_BYTES: usize = 1 << 20;
/// The approximate overhead of a row or a key in a collection.
const ENTRY_BYTES: usize = 48;
/// The size from which a value that several rows share is counted only once.
const MIN_SHARED_BYTES: usize = 256;
/// The capacity of a new key, which suffices for one integer or timestamp.
pub(super) const INITIAL_KEY_BYTES: usize = 16;

/// One operator's share of its statement's memory. Dropping it releases the share.
#[derive(Default)]
pub(super) struct Usage {
    own: usize,
    /// Empty if there is a pool, which counts against the node's budget itself.
    memory: Reservation,
    /// The addresses of the large values that [`Usage::add_row`] has counted.
    shared: BTreeSet<usize>,
    total: Arc<Total>,
}

#[derive(Default)]
struct Total {
    bytes: AtomicUsize,
    pool: Option<Box<dyn MemoryPool>>,
}

impl Total {
    fn record_change(&self, before: usize, after: usize) -> Result<()> {
        match &self.pool {
            Some(pool) if before / POOL_STEP_BYTES != after / POOL_STEP_BYTES => pool.resize(after),
            None if after > MAX_BUFFERED_BYTES => {
                let message = format!("intermediate results exceed the limit of {} MiB", MAX_BUFFERED_BYTES >> 20);
                Err(Error::new(ErrorKind::OutOfMemory, message))
            }
            _ => Ok(()),
        }
    }
}

impl Usage {
    pub fn new(pool: Option<Box<dyn MemoryPool>>) -> Usage {
        Usage::of(Arc::new(Total { bytes: AtomicUsize::new(0), pool }))
    }

    fn of(total: Arc<Total>) -> Usage {
        Usage { own: 0, memory: Reservation::default(), shared: BTreeSet::new(), total }
    }

    /// Returns an empty share of the same statement.
    pub fn sibling(&self) -> Usage {
        Usage::of(Arc::clone(&self.total))
    }

    /// Counts an entry with a key and values.
    pub fn add(&mut self, key: &[u8], values: &[Datum]) -> Result<()> {
        self.add_bytes(ENTRY_BYTES + key.len() + values.iter().map(Datum::memory_size).sum::<usize>())
    }

    /// Like [`Usage::add`], but counts a large value once however many rows share it. Values are recognized by their
    /// address, so the caller must keep them for as long as it adds rows, or until [`Usage::clear`].
    pub fn add_row<'v>(&mut self, key: &[u8], values: impl IntoIterator<Item = &'v Datum>) -> Result<()> {
        let mut bytes = ENTRY_BYTES + key.len();
        for value in values {
            let is_counted = address_if_large(value).is_some_and(|address| !self.shared.insert(address));
            bytes += if is_counted { size_of::<Datum>() } else { value.memory_size() };
        }
        self.add_bytes(bytes)
    }

    pub fn add_bytes(&mut self, bytes: usize) -> Result<()> {
        self.own += bytes;
        let before = self.total.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.total.record_change(before, before + bytes)?;
        if self.total.pool.is_some() { Ok(()) } else { self.memory.try_resize(self.own) }
    }

    pub fn bytes(&self) -> usize {
        self.own
    }

    /// Returns what remains of the fixed limit, which applies only to a statement without a pool.
    pub fn remaining_bytes(&self) -> usize {
        let limit = if self.total.pool.is_some() { usize::MAX } else { MAX_BUFFERED_BYTES };
        limit.saturating_sub(self.total.bytes.load(Ordering::Relaxed))
    }

    pub fn clear(&mut self) {
        if self.own == 0 {
            return;
        }
        self.memory.resize(0);
        self.shared.clear();
        let bytes = std::mem::take(&mut self.own);
        let before = self.total.bytes.fetch_sub(bytes, Ordering::Relaxed);
        // This fails only if the statement has already failed for lack of memory.
        let _ = self.total.record_change(before, before - bytes);
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns the address of the contents that the clones of a large value share.
fn address_if_large(value: &Datum) -> Option<usize> {
    let address = match value {
        Datum::Text(text) | Datum::Bpchar(text) | Datum::Json(text) => text.as_ptr().addr(),
        Datum::Bytea(bytes) => bytes.as_ptr().addr(),
        Datum::Array(array) => array.elements().as_ptr().addr(),
        Datum::Jsonb(Jsonb::Array(elements)) => Arc::as_ptr(elements).addr(),
        Datum::Jsonb(Jsonb::Object(members)) => Arc::as_ptr(members).addr(),
        _ => return None,
    };
    (value.size() >= MIN_SHARED_BYTES).then_some(address)
}

/// Returns bytes that are equal for equal lists of values, where NULL equals NULL.
pub(super) fn key<'v>(values: impl IntoIterator<Item = &'v Datum>) -> Result<Vec<u8>> {
    let mut key = Vec::with_capacity(INITIAL_KEY_BYTES);
    values.into_iter().try_for_each(|value| value.append_key(&mut key))?;
    Ok(key)
}

/// Appends bytes that sort like `value` in the given order.
pub(super) fn append_sort_key(value: &Datum, order: Order, key: &mut Vec<u8>) -> Result<()> {
    key.push(u8::from(value.is_null() != order.nulls_first));
    let start = key.len();
    value.append_key(key)?;
    if order.descending {
        // The key of a `tid` is a prefix of those with a fraction, and would stay first. Indexes store that key.
        key.extend(matches!(value, Datum::Extended(Extended::Tid(_))).then_some(0_u8));
        key[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
    Ok(())
}

/// The list on the right side of IN.
pub(super) struct ValueSet {
    keys: KeyTable,
    has_null: bool,
}

impl ValueSet {
    pub fn new(values: &[Datum]) -> Result<Self> {
        let mut keys = KeyTable::default();
        for value in values.iter().filter(|value| !value.is_null()) {
            keys.insert(&key([value])?);
        }
        Ok(ValueSet { keys, has_null: values.iter().any(Datum::is_null) })
    }

    fn is_empty(&self) -> bool {
        self.keys.len() == 0 && !self.has_null
    }

    /// Returns the result of `value IN (…)`.
    pub fn test(&self, value: &Datum) -> Result<Datum> {
        Ok(match value {
            _ if self.is_empty() => Datum::Bool(false),
            Datum::Null => Datum::Null,
            _ if self.keys.find(&key([value])?).is_some() => Datum::Bool(true),
            _ if self.has_null => Datum::Null,
            _ => Datum::Bool(false),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_value_is_counted_once() -> Result<()> {
        const BYTES: usize = 100_000;
        let [first, second] = [(); 2].map(|()| Datum::Text("x".repeat(BYTES).into()));
        let mut usage = Usage::default();
        usage.add_row(&[], &[first.clone(), second.clone(), first.clone()])?;
        usage.add_row(&[], [&second])?;
        assert_eq!(usage.bytes() / BYTES, 2);
        usage.clear();
        usage.add_row(&[], [&first])?;
        assert_eq!(usage.bytes() / BYTES, 1);
        Ok(())
    }
}
