//! Reads the live keys of a range from a snapshot, by merging the [sources](super::tree_version) of its tree.
//!
//! A tree keeps tombstones and old versions until a compaction reaches them. A cursor steps over a few of them, and seeks
//! past more: past the versions of one key, and past the [gaps](super::gaps) that earlier scans have found. It counts
//! the entries that it skips, which may cause a [compaction](super::cleanup).
//!
//! Invariant: a cursor returns what the LSM engine's own iterator would. Test: `scans_match_each_snapshot`.

#[cfg(test)]
mod tests;

use super::keys::{KeyBounds, KeySpan, is_above, is_below, is_empty, lower_bound, successor, upper_bound};
use super::range_cache::Entry;
use super::snapshots::Published;
use super::space::Space;
use super::tree_version::{RawEntries, Source};
use atoll_model::{Result, probes};
use fjall::{Readable as _, Slice};
use lsm_tree::{InternalValue, SeqNo};
use std::collections::VecDeque;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::{iter, mem};

/// The number of entries after which a cursor seeks instead of stepping, if it can.
const MAX_STEPS: u64 = 8;

/// The number of consecutive skipped entries that are worth remembering as a gap.
const MIN_GAP_ENTRIES: u64 = 32;

/// The number of entries that any scan may skip without counting toward a compaction. A busy queue always has that many.
const FREE_SKIPS: u64 = 128;

/// The live keys of a range with their stored values, in the order of a scan.
pub(super) type Entries = Box<dyn Iterator<Item = Result<Entry>> + Send>;

/// Starts to read a range that is not inverted.
pub(super) fn open(space: &Arc<Space>, snapshot: &Arc<Published>, keys: KeyBounds, reverse: bool) -> Entries {
    if snapshot.trees.sources(space).is_some() {
        return Box::new(Cursor::new(space, snapshot, keys, reverse));
    }
    let space = space.clone();
    // The space has just been opened, or a memtable that only the engine knows is being flushed.
    let entries = snapshot.snapshot.range(&space.keyspace, keys);
    let convert = move |entry: fjall::Guard| entry.into_inner().map_err(|error| space.read_error(&error));
    if reverse { Box::new(entries.rev().map(convert)) } else { Box::new(entries.map(convert)) }
}

/// Starts to read ascending, disjoint spans. Returns `None` if there are none, or if only the engine can read the tree.
pub(super) fn open_spans(space: &Arc<Space>, snapshot: &Arc<Published>, spans: Vec<KeySpan>) -> Option<Entries> {
    snapshot.trees.sources(space)?;
    let keys = (Bound::Included(spans.first()?.lower.clone()), Bound::Excluded(spans.last()?.upper.clone()));
    let mut reader =
        SpanReader { cursor: Cursor::new(space, snapshot, keys, false), spans: spans.into(), lookahead: None };
    Some(Box::new(iter::from_fn(move || reader.next_entry().transpose())))
}

/// Reads many spans with one cursor. A source is searched for a span only if its next key precedes that span.
struct SpanReader {
    cursor: Cursor,
    /// The current span, and the further ones.
    spans: VecDeque<KeySpan>,
    /// An entry that the cursor has returned. It lies beyond the current span if that ends in absent keys.
    lookahead: Option<Entry>,
}

impl SpanReader {
    fn next_entry(&mut self) -> Result<Option<Entry>> {
        if !self.cursor.is_started {
            self.cursor.start()?;
        }
        while let Some(span) = self.spans.front() {
            let key: &[u8] = match (&self.lookahead, self.cursor.readers.last()) {
                (Some((key, _)), _) => &key[..],
                (None, Some(reader)) => reader.key(),
                (None, None) => break,
            };
            if *key >= span.upper[..] {
                self.spans.pop_front();
            } else if *key < span.lower[..] {
                self.lookahead = None;
                self.cursor.seek(&span.lower)?;
            } else if self.lookahead.is_some() {
                return Ok(self.lookahead.take());
            } else {
                self.lookahead = self.cursor.next().transpose()?;
            }
        }
        Ok(None)
    }
}

/// A source that has entries left.
struct Reader {
    source: Source,
    head: InternalValue,
    rest: RawEntries,
}

impl Reader {
    fn key(&self) -> &[u8] {
        &self.head.key.user_key
    }
}

struct Cursor {
    space: Arc<Space>,
    snapshot: Arc<Published>,
    /// The snapshot has the entries with lower sequence numbers.
    seqno: SeqNo,
    /// A seek narrows the range.
    keys: KeyBounds,
    reverse: bool,
    /// Sorted so that the last one has the next key.
    readers: Vec<Reader>,
    is_started: bool,
    /// The number of entries that were taken from the readers, and of the keys that were returned.
    passed: u64,
    returned: u64,
}

impl Cursor {
    fn new(space: &Arc<Space>, snapshot: &Arc<Published>, keys: KeyBounds, reverse: bool) -> Cursor {
        Cursor {
            space: space.clone(),
            seqno: snapshot.snapshot.seqno(),
            snapshot: snapshot.clone(),
            keys,
            reverse,
            readers: Vec::new(),
            is_started: false,
            passed: 0,
            returned: 0,
        }
    }

    fn next_entry(&mut self) -> Result<Option<Entry>> {
        if !self.is_started {
            self.start()?;
        }
        let passed_before = self.passed;
        match self.next_key()? {
            Some((key, Some(value))) => Ok(Some((key, value))),
            Some((key, None)) => self.skip_absent_keys(key, passed_before),
            None => Ok(None),
        }
    }

    fn start(&mut self) -> Result<()> {
        self.is_started = true;
        let snapshot = self.snapshot.clone();
        for source in snapshot.trees.sources_of(&self.space, &self.keys) {
            self.add_reader(source.clone())?;
        }
        Ok(())
    }

    /// Continues after the absent key `first` up to the next live one, and records the range between them as a gap.
    fn skip_absent_keys(&mut self, first: Slice, passed_before: u64) -> Result<Option<Entry>> {
        let timestamp = self.snapshot.timestamp;
        let mut last = first.clone();
        // Set while a gap has taken the cursor beyond `last`.
        let mut gap_end = None;
        let mut searched_at = passed_before;
        let next = loop {
            if self.passed - searched_at >= MAX_STEPS {
                searched_at = self.passed;
                gap_end = self.space.gaps.skip(&last, self.reverse, timestamp);
                if let Some(end) = &gap_end {
                    self.seek(end)?;
                }
            }
            match self.next_key()? {
                Some((key, None)) => {
                    last = key;
                    gap_end = None;
                }
                Some((key, Some(value))) => break Some((key, value)),
                None => break None,
            }
        };
        let cost = self.passed - passed_before;
        if cost >= probes::threshold("store: skipped entries that form a gap", 2, MIN_GAP_ENTRIES) {
            let keys: Range<Slice> = if self.reverse {
                gap_end.unwrap_or(last)..successor(&first)
            } else {
                first..gap_end.unwrap_or_else(|| successor(&last))
            };
            self.space.gaps.record(&keys, timestamp, cost, &self.snapshot.timestamps_in_use());
        }
        Ok(next)
    }

    /// Returns the next key of any source, with its value if the snapshot has one.
    #[inline]
    fn next_key(&mut self) -> Result<Option<(Slice, Option<Slice>)>> {
        let Some(mut newest) = self.pop()? else { return Ok(None) };
        let seqno = self.seqno;
        let visible_seqno = |entry: &InternalValue| Some(entry.key.seqno).filter(|own| *own < seqno);
        let mut versions = 1;
        while self.readers.last().is_some_and(|reader| *reader.key() == newest.key.user_key[..]) {
            if versions == MAX_STEPS {
                return self.skip_versions(newest.key.user_key).map(Some);
            }
            versions += 1;
            if let Some(other) = self.pop()?.filter(|other| visible_seqno(other) > visible_seqno(&newest)) {
                newest = other;
            }
        }
        let is_live = visible_seqno(&newest).is_some() && !newest.is_tombstone();
        Ok(Some((newest.key.user_key, is_live.then_some(newest.value))))
    }

    /// Looks up the value of a key with many versions, and moves past them.
    fn skip_versions(&mut self, key: Slice) -> Result<(Slice, Option<Slice>)> {
        let value = self.snapshot.read(&self.space, &key)?;
        let boundary = if self.reverse { key.clone() } else { successor(&key) };
        self.seek(&boundary)?;
        Ok((key, value))
    }

    /// Moves on to the keys from `boundary` upward, or in a reverse scan to those below it.
    fn seek(&mut self, boundary: &[u8]) -> Result<()> {
        if self.reverse {
            self.keys.1 = upper_bound(Bound::Excluded(boundary));
        } else {
            self.keys.0 = lower_bound(Bound::Included(boundary));
        }
        let (lower, upper) = &self.keys;
        if is_empty(&(lower.as_ref(), upper.as_ref())) {
            self.readers.clear();
            return Ok(());
        }
        let is_ahead = |reader: &Reader| !is_below(reader.key(), lower) && !is_above(reader.key(), upper);
        let ahead_count = self.readers.partition_point(is_ahead);
        self.readers.split_off(ahead_count).into_iter().try_for_each(|reader| self.add_reader(reader.source))
    }

    fn add_reader(&mut self, source: Source) -> Result<()> {
        let mut rest = source.read(&self.keys, self.reverse);
        if let Some(head) = read_next(&mut rest, &self.space)? {
            self.readers.push(Reader { source, head, rest });
            self.sort_last_reader();
        }
        Ok(())
    }

    /// Takes the next entry from the readers.
    #[inline]
    fn pop(&mut self) -> Result<Option<InternalValue>> {
        let Some(reader) = self.readers.last_mut() else { return Ok(None) };
        self.passed += 1;
        let Some(next) = read_next(&mut reader.rest, &self.space)? else {
            return Ok(self.readers.pop().map(|reader| reader.head));
        };
        let head = mem::replace(&mut reader.head, next);
        self.sort_last_reader();
        Ok(Some(head))
    }

    /// Moves the last reader to its place. It usually stays last, because one source has many consecutive keys.
    #[inline]
    fn sort_last_reader(&mut self) {
        for position in (1..self.readers.len()).rev() {
            let order = self.readers[position].key().cmp(self.readers[position - 1].key());
            let is_in_place = if self.reverse { order.is_ge() } else { order.is_le() };
            if is_in_place {
                return;
            }
            self.readers.swap(position, position - 1);
        }
    }
}

#[inline]
fn read_next(entries: &mut RawEntries, space: &Space) -> Result<Option<InternalValue>> {
    entries.next().transpose().map_err(|error| space.read_error(&fjall::Error::from(error)))
}

impl Iterator for Cursor {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.next_entry();
        match entry {
            Ok(Some(_)) => self.returned += 1,
            Ok(None) => {}
            Err(_) => self.readers.clear(),
        }
        entry.transpose()
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        let skipped = self.passed - self.returned;
        if skipped > 0 {
            self.space.skips.add(skipped, skipped.saturating_sub(self.returned + FREE_SKIPS));
        }
    }
}
