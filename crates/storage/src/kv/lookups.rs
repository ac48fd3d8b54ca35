//! Looks up a series of keys, such as those of the rows behind the entries of an index.
//!
//! An index on a time often lists rows in the order in which they are stored. A step of a scan is then many times
//! cheaper than a search of the tree.
//!
//! Invariant: each lookup has the result of [`View::get`]. Test: `lookups_in_any_order_find_their_keys`.

use super::scan::Scan;
use super::value::StoredValue;
use super::view::View;
use atoll_model::Result;
use fjall::util::prefix_to_range;
use std::ops::Bound;

/// The number of ascending or descending keys after which a scan is tried. Each failure doubles it.
const MIN_STREAK: u64 = 16;

/// The number of entries that a scan may read for one key.
const MAX_STEPS: usize = 4;

pub(crate) struct Lookups {
    view: View,
    /// A scan stays among the keys that share this many bytes with its first one.
    prefix_len: usize,
    previous: Vec<u8>,
    is_descending: bool,
    /// The number of keys in that order, since the scan was opened or closed.
    streak: u64,
    min_streak: u64,
    scan: Option<Box<Scan>>,
}

impl Lookups {
    pub(crate) fn new(view: View, prefix_len: usize) -> Lookups {
        // A scan would add its whole range to the read set.
        let min_streak = if view.reads.is_some() { u64::MAX } else { MIN_STREAK };
        Lookups { view, prefix_len, previous: Vec::new(), is_descending: false, streak: 0, min_streak, scan: None }
    }

    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// Returns true if the next key is probably found by a step of a scan.
    pub(crate) fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Makes the lookups of up to [`PREFETCH_KEYS`](super::PREFETCH_KEYS) next keys faster, if their rows are cached.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.view.snapshot.row_cache.prefetch(self.view.space.index, keys);
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// As [`View::get`].
    pub(crate) fn get(&mut self, key: Vec<u8>) -> Result<Option<StoredValue>> {
        let is_descending = key < self.previous;
        self.previous = key;
        if is_descending != self.is_descending {
            self.close_scan();
            self.is_descending = is_descending;
        }
        if self.scan.is_none() && self.streak >= self.min_streak {
            self.open_scan();
        }
        self.streak += 1;
        if let Some(scan) = &mut self.scan {
            for entry in scan.take(MAX_STEPS) {
                let (found, value) = entry?;
                if found[..] == self.previous[..] {
                    return Ok(Some(value));
                }
            }
            self.close_scan();
        }
        self.view.get(&self.previous)
    }

    fn open_scan(&mut self) {
        let key = self.previous.as_slice();
        let (lower, upper) = prefix_to_range(key.get(..self.prefix_len).unwrap_or(key));
        let scan = if self.is_descending {
            self.view.scan(lower.as_ref().map(|bound| &bound[..]), Bound::Included(key), true)
        } else {
            self.view.scan(Bound::Included(key), upper.as_ref().map(|bound| &bound[..]), false)
        };
        self.scan = Some(Box::new(scan));
        self.streak = 0;
    }

    fn close_scan(&mut self) {
        if self.scan.take().is_some() {
            let has_paid_off = self.streak >= MIN_STREAK;
            self.min_streak = if has_paid_off { MIN_STREAK } else { self.min_streak.saturating_mul(2) };
        }
        self.streak = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Isolation, Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn lookups_in_any_order_find_their_keys() -> Result<()> {
        let dir = tempfile::tempdir().expect("should create a directory");
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("s")?;
        let key = |row: u32| row.to_be_bytes().to_vec();
        let txn = store.begin(TxnOptions::default());
        (0..1000).try_for_each(|row| txn.put(&space, &key(row), &key(row)))?;
        txn.commit().await?;
        // Each series of rows, and whether it ends in a scan.
        let cases: [(Vec<u32>, bool); 5] = [
            ((0..1000).collect(), true),
            ((0..1000).rev().step_by(2).collect(), true),
            ((0..1000).step_by(10).collect(), false),
            ((0..1000).map(|row| row * 617 % 1000).collect(), false),
            ((300..400).chain([399, 399]).chain(960..1100).collect(), false),
        ];
        for isolation in [Isolation::ReadCommitted, Isolation::Serializable] {
            let txn = store.begin(TxnOptions { isolation, ..TxnOptions::default() });
            txn.delete(&space, &key(501))?;
            txn.put(&space, &key(603), b"own")?;
            let view = txn.view(&space);
            for (rows, ends_in_scan) in &cases {
                let mut lookups = Lookups::new(view.clone(), 2);
                for row in rows {
                    let payload = |value: StoredValue| value.payload().to_vec();
                    assert_eq!(lookups.get(key(*row))?.map(payload), view.get(&key(*row))?.map(payload), "{row}");
                }
                assert_eq!(lookups.scan.is_some(), *ends_in_scan && isolation == Isolation::ReadCommitted);
            }
        }
        Ok(())
    }
}
