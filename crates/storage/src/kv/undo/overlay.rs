//! Scans at a past time, which merge the undo records of a range over its current values.
//!
//! A scan holds one key for each generation, and skips the other versions of a frequently written key with a seek.
//!
//! Invariant: of a key's records after the time, the first one in the oldest generation wins.
//! Test: `reads_at_past_times_match_the_model`.

use super::format;
use super::past::Past;
use crate::kv::keys::{is_empty, lower_bound, upper_bound};
use crate::kv::reads::{Range, contains};
use atoll_model::{CommitTime, Result, probes};
use fjall::{Readable as _, Slice};
use std::cmp::Ordering;
use std::iter::{self, Peekable};
use std::ops::Bound;
use std::sync::Arc;

/// The number of records of one key after which seeking is faster than stepping.
const MAX_STEPS: usize = 32;

/// The number of keys without a later record after which a scan first tries to get a list of the others.
const MIN_UNCHANGED_KEYS: usize = 128;

/// A key and its stored value.
type Entry = (Slice, Slice);

/// A key, and the value of its oldest record after the time. Keys that have only earlier records are reported too, so
/// that a scan which stops early has not searched far ahead.
type Undone = (Slice, Option<Slice>);

type Records = Box<dyn Iterator<Item = Result<Undone>> + Send>;

fn scan_order(a: &[u8], b: &[u8], reverse: bool) -> Ordering {
    if reverse { b.cmp(a) } else { a.cmp(b) }
}

/// Returns the keys with records in a range, in scan order.
pub(super) fn records(past: &Arc<Past>, range: &Range, reverse: bool) -> Records {
    if let Some(keys) = &past.changes.keys {
        return look_up(past, keys.iter().filter(|key| contains(range, key)).cloned().collect(), reverse);
    }
    let cursor = |generation: &u64| Cursor::new(past.clone(), *generation, range.clone(), reverse);
    let cursors: Vec<Cursor> = past.changes.generations.iter().map(cursor).collect();
    let merge = Merge { needs_advance: (0..cursors.len()).collect(), cursors, heads: Vec::new(), reverse };
    let mut walk = Walk { past: past.clone(), range: range.clone(), merge, unchanged_keys: 0, rest: None };
    Box::new(iter::from_fn(move || walk.next_key().transpose()))
}

/// Searches for the record of each of these ascending keys.
fn look_up(past: &Arc<Past>, mut keys: Vec<Slice>, reverse: bool) -> Records {
    if reverse {
        keys.reverse();
    }
    let past = past.clone();
    Box::new(keys.into_iter().map(move |key| past.record(&key).map(|record| (key, record))))
}

/// Reads all records of a range, until it is cheaper to look up only the recent ones. The head of a queue has earlier
/// records for each job that a generation has seen.
struct Walk {
    past: Arc<Past>,
    range: Range,
    merge: Merge,
    /// The number of keys so far that have only earlier records.
    unchanged_keys: usize,
    /// Replaces the merge.
    rest: Option<Records>,
}

impl Walk {
    fn next_key(&mut self) -> Result<Option<Undone>> {
        if let Some(rest) = &mut self.rest {
            return rest.next().transpose();
        }
        let undone = self.merge.next_key()?;
        let Some((key, None)) = &undone else { return Ok(undone) };
        self.unchanged_keys += 1;
        let min_keys = probes::threshold("undo: unchanged keys before a scan lists the others", 1, MIN_UNCHANGED_KEYS);
        if self.unchanged_keys >= min_keys && self.unchanged_keys.is_power_of_two() {
            let reverse = self.merge.reverse;
            let start = if reverse { &mut self.range.1 } else { &mut self.range.0 };
            *start = Bound::Excluded(key.clone());
            let keys = self.past.changed_keys(&self.range, self.unchanged_keys);
            self.rest = keys.map(|keys| look_up(&self.past, keys, reverse));
        }
        Ok(undone)
    }
}

/// Reads the records of one generation.
struct Cursor {
    past: Arc<Past>,
    generation: u64,
    range: Range,
    reverse: bool,
    /// `None` at the end.
    entries: Option<fjall::Iter>,
    lookahead: Option<Entry>,
}

impl Cursor {
    fn new(past: Arc<Past>, generation: u64, range: Range, reverse: bool) -> Cursor {
        let mut cursor = Cursor { past, generation, range, reverse, entries: None, lookahead: None };
        cursor.seek();
        cursor
    }

    /// Moves to the start of the range.
    fn seek(&mut self) {
        let Past { records, snapshot, space, .. } = &*self.past;
        let before = |key: &[u8]| format::record_key(self.generation, space, key, CommitTime::default());
        let after = |key: &[u8]| format::record_key(self.generation, space, key, CommitTime::MAX);
        let lower = match &self.range.0 {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => before(&[]),
        };
        let upper = match &self.range.1 {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => before(key),
            Bound::Unbounded => format::records_end(self.generation, space),
        };
        let lower = lower_bound(Bound::Included(lower.as_slice()));
        let upper = upper_bound(Bound::Excluded(upper.as_slice()));
        let has_keys = !is_empty(&(lower.as_ref(), upper.as_ref()));
        self.entries = has_keys.then(|| snapshot.snapshot.range(records, (lower, upper)));
    }

    fn next_record(&mut self) -> Result<Option<Entry>> {
        if self.lookahead.is_some() {
            return Ok(self.lookahead.take());
        }
        let Some(entries) = &mut self.entries else { return Ok(None) };
        let entry = if self.reverse { entries.next_back() } else { entries.next() };
        if entry.is_none() {
            self.entries = None;
        }
        entry.map(fjall::Guard::into_inner).transpose().map_err(|error| self.past.read_error(&error))
    }

    fn next_key(&mut self) -> Result<Option<Undone>> {
        let Some((first, value)) = self.next_record()? else { return Ok(None) };
        let (head, time) = format::split(&first);
        let at = format::encode_time(self.past.at);
        let key = format::key_of(&self.past.space, head);
        let mut oldest = (time > at.as_slice()).then_some(value);
        for _ in 0..probes::threshold("undo: records of a key before a seek", 2, MAX_STEPS) {
            self.lookahead = self.next_record()?;
            let Some((record, value)) = self.lookahead.take_if(|entry| format::split(&entry.0).0 == head) else {
                return Ok(Some((key, oldest)));
            };
            if format::split(&record).1 > at.as_slice() && (self.reverse || oldest.is_none()) {
                oldest = Some(value);
            }
        }
        let start = if self.reverse { &mut self.range.1 } else { &mut self.range.0 };
        *start = Bound::Excluded(key.clone());
        self.seek();
        self.past.record_in(self.generation, &key).map(|record| Some((key, record)))
    }
}

/// Merges the cursors of the generations.
struct Merge {
    /// Oldest first.
    cursors: Vec<Cursor>,
    /// The next key of each cursor with the cursor's index, sorted so that the next one to use is last.
    heads: Vec<(Undone, usize)>,
    needs_advance: Vec<usize>,
    reverse: bool,
}

impl Merge {
    fn next_key(&mut self) -> Result<Option<Undone>> {
        while let Some(index) = self.needs_advance.pop() {
            let Some(undone) = self.cursors[index].next_key()? else { continue };
            let position = self.heads.partition_point(|((key, _), other)| {
                scan_order(key, &undone.0, self.reverse).then(other.cmp(&index)).is_gt()
            });
            self.heads.insert(position, (undone, index));
        }
        let Some(((key, mut oldest), index)) = self.heads.pop() else { return Ok(None) };
        self.needs_advance.push(index);
        while let Some(((_, record), index)) = self.heads.pop_if(|((other, _), _)| *other == key) {
            oldest = oldest.or(record);
            self.needs_advance.push(index);
        }
        Ok(Some((key, oldest)))
    }
}

/// Turns the current entries of a range into those at a past time.
pub(crate) struct Overlay {
    past: Arc<Past>,
    records: Peekable<Records>,
    /// A current entry that was read ahead.
    lookahead: Option<Entry>,
    reverse: bool,
}

impl Overlay {
    pub(crate) fn new(past: &Arc<Past>, range: &Range, reverse: bool) -> Overlay {
        Overlay { past: past.clone(), records: records(past, range, reverse).peekable(), lookahead: None, reverse }
    }

    /// Returns the next past entry. `current` returns the next current one.
    pub(crate) fn next_entry(&mut self, mut current: impl FnMut() -> Option<Result<Entry>>) -> Result<Option<Entry>> {
        loop {
            if self.lookahead.is_none() {
                self.lookahead = current().transpose()?;
            }
            let is_due = |undone: &Result<Undone>| match (undone, &self.lookahead) {
                (Ok((key, _)), Some((next, _))) => scan_order(key, next, self.reverse).is_le(),
                _ => true,
            };
            let entry = match self.records.next_if(is_due).transpose()? {
                Some((key, Some(previous))) => {
                    self.lookahead.take_if(|(next, _)| *next == key);
                    Some((key, previous))
                }
                Some((_, None)) => continue,
                None => self.lookahead.take(),
            };
            if entry.as_ref().is_none_or(|(_, stored)| self.past.is_visible(stored)) {
                return Ok(entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, Timing, TxnOptions};

    #[tokio::test]
    async fn scan_looks_up_recent_records_instead_of_passing_many_earlier_ones() -> Result<()> {
        const FRAGMENT: u32 = 7;
        let dir = tempfile::tempdir().expect("should create a directory");
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("s")?;
        let key = |row: u32| Slice::from([FRAGMENT.to_be_bytes(), row.to_be_bytes()].concat());
        // The last commit has too many keys for the list that each read gets.
        for (time, mut rows) in [(1, 0..6000), (3, 3000..3100), (4, 10_000..12_000)] {
            let txn = store.begin(TxnOptions::default());
            txn.record_size_change(&space, FRAGMENT, 0, 0);
            rows.try_for_each(|row| txn.put(&space, &key(row), b"job"))?;
            txn.set_timing(Timing::At(CommitTime::at(time)));
            txn.commit().await?;
        }
        let snapshot = store.shared.published.load_full();
        let past = Past::find(&store.shared.undo, &snapshot, &space, FRAGMENT, CommitTime::at(2))?;
        let past = Arc::new(past.expect("the fragment has changed"));
        assert!(past.changes.keys.is_none());
        let range = (Bound::Included(key(0)), Bound::Excluded(key(6000)));
        for reverse in [false, true] {
            let undone = records(&past, &range, reverse).collect::<Result<Vec<Undone>>>()?;
            assert_eq!(undone.len(), MIN_UNCHANGED_KEYS + 100);
            let mut changed: Vec<Slice> =
                undone.into_iter().filter_map(|(key, record)| record.and(Some(key))).collect();
            if reverse {
                changed.reverse();
            }
            assert_eq!(changed, (3000..3100).map(key).collect::<Vec<_>>());
        }
        Ok(())
    }
}
