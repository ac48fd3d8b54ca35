//! Merges the layers of a write set in key order, without copying their entries.
//!
//! Invariant: the newest write of a key that has not been rolled back wins. It counts as a change if any of the key's
//! writes does, because a key that is inserted after its delete has a committed version.
//! Test: `spilled_changes_match_the_model`.

use super::layer::{Data, Layer};
use super::versions::{self, Version};
use crate::kv::keys::padded;
use crate::kv::sorted::{Cursor, SortedMap};
use crate::kv::spill::SpillCursor;
use fjall::Slice;
use std::cmp::Ordering;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

/// The remaining entries of one layer's range.
enum Source {
    Map { cursor: Cursor, level: u32, is_change: bool },
    Versions { cursor: Cursor, max_level: u32 },
    Spilled { cursor: Box<SpillCursor>, max_level: u32 },
}

impl Source {
    /// Returns `None` if the layer certainly has no key in the range.
    fn of_layer(layer: &Layer, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Option<Source> {
        let Layer { level, max_level, contents, .. } = *layer;
        let is_change = contents.has_changes;
        let open = |map: &Arc<SortedMap>| Cursor::new(map.clone(), lower, upper);
        Some(match &layer.data {
            Data::Map(map) => Source::Map { cursor: open(map), level, is_change },
            Data::Unsorted(map) => Source::Map { cursor: open(map.sorted(lower, upper)?), level, is_change },
            Data::Versions(map) => Source::Versions { cursor: open(map), max_level },
            Data::Spilled(spill) => {
                Source::Spilled { cursor: Box::new(SpillCursor::new(spill, lower, upper, reverse)?), max_level }
            }
        })
    }

    #[inline]
    fn advance(&mut self, reverse: bool) -> io::Result<bool> {
        match self {
            Source::Map { cursor, .. } | Source::Versions { cursor, .. } => Ok(cursor.advance(reverse)),
            Source::Spilled { cursor, .. } => cursor.advance(),
        }
    }

    #[inline]
    fn key(&self) -> &[u8] {
        match self {
            Source::Map { cursor, .. } | Source::Versions { cursor, .. } => cursor.current().0,
            Source::Spilled { cursor, .. } => cursor.key(),
        }
    }

    /// Returns the versions of the current key that have not been rolled back, newest first.
    #[inline]
    fn versions(&self) -> impl Iterator<Item = Version<'_>> {
        let (only, record, max_level): (Option<Version<'_>>, &[u8], u32) = match self {
            Source::Map { cursor, level, is_change } => {
                (Some(Version { level: *level, is_change: *is_change, payload: cursor.current().1 }), &[][..], 0)
            }
            Source::Versions { cursor, max_level } => (None, cursor.current().1.unwrap_or_default(), *max_level),
            Source::Spilled { cursor, max_level } => (None, cursor.value(), *max_level),
        };
        only.into_iter().chain(versions::decode(record, max_level))
    }

    /// Returns false if all versions of the current key have been rolled back.
    #[inline]
    fn is_live(&self) -> bool {
        match self {
            Source::Map { .. } => true,
            Source::Versions { max_level, .. } | Source::Spilled { max_level, .. } => {
                *max_level == u32::MAX || self.versions().next().is_some()
            }
        }
    }
}

/// The write of a key that a commit would store.
pub(crate) struct Write<'a> {
    pub(crate) key: &'a [u8],
    /// `None` for a delete.
    pub(crate) payload: Option<&'a [u8]>,
    /// False if the key is known to have no committed version.
    pub(crate) is_change: bool,
}

/// A source and the first bytes of its current key. They decide most comparisons, without a visit to the source.
#[derive(Clone, Copy)]
struct Head {
    bytes: u128,
    source: usize,
}

/// A cursor that starts before its first key. It is also an iterator over copies of the keys and payloads.
pub(crate) struct Merge {
    /// Oldest first.
    sources: Vec<Source>,
    /// The sources that are at the current key, newest first.
    current: Vec<usize>,
    /// The other sources that have not ended, sorted so that the next one is last.
    waiting: Vec<Head>,
    reverse: bool,
}

impl Merge {
    pub(super) fn new<'a>(
        layers: impl Iterator<Item = &'a Layer>,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
        reverse: bool,
    ) -> Merge {
        let sources: Vec<Source> = layers.filter_map(|layer| Source::of_layer(layer, lower, upper, reverse)).collect();
        Merge { current: (0..sources.len()).collect(), sources, waiting: Vec::new(), reverse }
    }

    /// Moves to the next key. Returns false at the end.
    pub(crate) fn advance(&mut self) -> io::Result<bool> {
        loop {
            while let Some(source) = self.current.pop() {
                if !self.sources[source].advance(self.reverse)? {
                    continue;
                }
                // Rows that were written in key order come from one source for a long time.
                let is_next = self.waiting.last().is_none_or(|next| self.compare(self.head(source), *next).is_lt());
                if is_next && self.current.is_empty() && self.sources[source].is_live() {
                    self.current.push(source);
                    return Ok(true);
                }
                let head = self.head(source);
                let comes_later = |other: &Head| self.compare(*other, head).then(source.cmp(&other.source)).is_gt();
                let position = self.waiting.partition_point(comes_later);
                self.waiting.insert(position, head);
            }
            let Some(newest) = self.waiting.pop() else { return Ok(false) };
            self.current.push(newest.source);
            while let Some(&older) = self.waiting.last()
                && self.compare(older, newest).is_eq()
            {
                self.waiting.pop();
                self.current.push(older.source);
            }
            if self.current.iter().any(|source| self.sources[*source].is_live()) {
                return Ok(true);
            }
        }
    }

    #[inline]
    fn head(&self, source: usize) -> Head {
        Head { bytes: u128::from_be_bytes(padded(self.sources[source].key())), source }
    }

    /// Compares the keys of two sources in the order of the merge.
    #[inline]
    fn compare(&self, a: Head, b: Head) -> Ordering {
        let order = a.bytes.cmp(&b.bytes).then_with(|| self.sources[a.source].key().cmp(self.sources[b.source].key()));
        if self.reverse { order.reverse() } else { order }
    }

    /// Returns the current key. Like the other accessors, it requires that [`Merge::advance`] has returned true.
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.sources[self.current[0]].key()
    }

    /// Returns the versions of the current key, newest first.
    #[inline]
    pub(super) fn versions(&self) -> impl Iterator<Item = Version<'_>> {
        self.current.iter().flat_map(|source| self.sources[*source].versions())
    }

    #[inline]
    pub(crate) fn write(&self) -> Write<'_> {
        if let [only] = self.current[..]
            && let Source::Map { cursor, is_change, .. } = &self.sources[only]
        {
            let (key, payload) = cursor.current();
            return Write { key, payload, is_change: *is_change };
        }
        let mut versions = self.versions();
        let newest = versions.next().expect("a merge stops only at keys that have a version");
        let is_change = newest.is_change || versions.any(|older| older.is_change);
        Write { key: self.key(), payload: newest.payload, is_change }
    }
}

impl Iterator for Merge {
    type Item = io::Result<(Slice, Option<Slice>)>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.advance() {
            Ok(true) => {
                let Write { key, payload, .. } = self.write();
                Some(Ok((Slice::new(key), payload.map(Slice::new))))
            }
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    }
}
