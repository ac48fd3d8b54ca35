//! Range scans that merge a transaction's own writes over its snapshot, in key order.
//!
//! Invariant: for equal keys the transaction's own write wins, and its own delete hides the committed value. A scan
//! owns its sources, so it can outlive the transaction and move to another thread. Test: `model::behaves_as_a_map`.

use super::cursor::{self, Entries};
use super::keys::{MAX_KEY, is_empty};
use super::layers::Merge;
use super::range_cache::{self, CachedEntries, Recording};
use super::site_writes::{SiteWriteSet, spill_read_error};
use super::snapshots::Published;
use super::space::Space;
use super::undo::{Overlay, Past};
use super::value::StoredValue;
use atoll_model::Result;
use fjall::Slice;
use std::cmp::Ordering;
use std::iter::Peekable;
use std::ops::{Bound, Range};
use std::sync::Arc;

/// An iterator over keys and values.
pub struct Scan {
    space: Arc<Space>,
    base: Base,
    /// Present if the scan must undo commits.
    overlay: Option<Box<Overlay>>,
    reverse: bool,
    own_writes: Option<Peekable<Merge>>,
    /// A committed entry that was read ahead. It is held here while the transaction's own writes with earlier keys are
    /// returned.
    lookahead: Option<(Slice, Slice)>,
}

/// The remaining entries of the snapshot.
enum Base {
    /// The recording is present while the range may fit in the range cache.
    Tree(Entries, Option<Box<Recording>>),
    /// Entries from the range cache, and the keys that remain to be read after them.
    Cached(CachedEntries, Range<Slice>, Arc<Published>),
    Ended,
}

fn bytes(bound: &Bound<Slice>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| key.as_ref())
}

impl Scan {
    pub(crate) fn new(
        space: &Arc<Space>,
        snapshot: &Arc<Published>,
        past: Option<&Arc<Past>>,
        own_writes: Option<&SiteWriteSet>,
        (lower, upper): (Bound<Slice>, Bound<Slice>),
        reverse: bool,
        uses_cache: bool,
    ) -> Scan {
        let overlay = past.map(|past| Box::new(Overlay::new(past, &(lower.clone(), upper.clone()), reverse)));
        let empty = is_empty(&(lower.as_ref(), upper.as_ref()));
        let own_writes = own_writes.map(|own| own.range(bytes(&lower), bytes(&upper), reverse).peekable());
        let base = match (lower, upper) {
            // The LSM engine may not accept inverted bounds.
            _ if empty => Base::Ended,
            (Bound::Included(start), Bound::Excluded(end))
                if uses_cache && range_cache::is_in_one_shard(&start, &end) =>
            {
                Base::Cached(CachedEntries::default(), start..end, snapshot.clone())
            }
            bounds => Base::Tree(cursor::open(space, snapshot, bounds, reverse), None),
        };
        Scan { space: space.clone(), base, overlay, reverse, own_writes, lookahead: None }
    }

    /// Creates an ascending scan of committed entries.
    pub(super) fn of_entries(space: &Arc<Space>, entries: Entries) -> Scan {
        let base = Base::Tree(entries, None);
        Scan { space: space.clone(), base, overlay: None, reverse: false, own_writes: None, lookahead: None }
    }

    /// Returns true if the scan is ascending, and takes all its entries from the range cache at present.
    pub(crate) fn is_cached(&self) -> bool {
        matches!(self.base, Base::Cached(..)) && !self.reverse && self.overlay.is_none() && self.own_writes.is_none()
    }

    /// Moves a [cached](Scan::is_cached) scan past the keys that precede `key`. Returns false for any other scan.
    pub(crate) fn skip_cached(&mut self, key: &[u8]) -> bool {
        let may_skip = self.is_cached() && key.len() <= MAX_KEY;
        match &mut self.base {
            Base::Cached(entries, keys, _) if may_skip => {
                entries.skip_below(key);
                if keys.start[..] < *key {
                    keys.start = Slice::new(key);
                }
                true
            }
            _ => false,
        }
    }

    /// Passes up to `count` entries, and returns their number. Cached ones are only counted.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub(crate) fn skip_entries(&mut self, count: usize) -> Result<usize> {
        let has_only_base = self.overlay.is_none() && self.own_writes.is_none();
        let mut skipped = 0;
        while skipped < count {
            match &mut self.base {
                Base::Cached(entries, ..) if has_only_base => skipped += entries.skip(count - skipped, self.reverse),
                Base::Tree(_, Some(recording)) => recording.allow_skips(),
                _ => {}
            }
            if skipped == count || self.next().transpose()?.is_none() {
                break;
            }
            skipped += 1;
        }
        Ok(skipped)
    }

    fn committed(&mut self) -> Option<Result<(Slice, Slice)>> {
        if let Some(entry) = self.lookahead.take() {
            return Some(Ok(entry));
        }
        let Some(mut overlay) = self.overlay.take() else { return self.current() };
        let entry = overlay.next_entry(|| self.current());
        if entry.is_ok() {
            self.overlay = Some(overlay);
        } else {
            self.base = Base::Ended;
        }
        entry.transpose()
    }

    /// Returns the next entry of the snapshot.
    #[inline]
    fn current(&mut self) -> Option<Result<(Slice, Slice)>> {
        let (entries, recording) = loop {
            match &mut self.base {
                Base::Tree(entries, recording) => break (entries, recording),
                Base::Cached(entries, ..) => match entries.next_entry(self.reverse) {
                    Some(entry) => return Some(Ok(entry)),
                    None => self.open_remaining_keys(),
                },
                Base::Ended => return None,
            }
        };
        match entries.next() {
            None => {
                if let Some(recording) = recording.take() {
                    recording.finish(self.reverse, true);
                }
                self.base = Base::Ended;
                None
            }
            Some(Ok(entry)) => {
                if recording.as_mut().is_some_and(|recording| !recording.push(&entry)) {
                    *recording = None;
                }
                Some(Ok(entry))
            }
            Some(Err(e)) => {
                self.base = Base::Ended;
                Some(Err(e))
            }
        }
    }

    /// Continues with the next cached range. If there is none, the tree supplies all remaining entries.
    fn open_remaining_keys(&mut self) {
        let Base::Cached(entries, keys, snapshot) = &mut self.base else { return };
        let cache = &snapshot.range_cache;
        let space = self.space.index;
        let timestamp = snapshot.timestamp;
        if keys.start >= keys.end {
            self.base = Base::Ended;
        } else if let Some(next) = cache.read(space, keys, self.reverse, timestamp) {
            *entries = next;
        } else {
            let recording = Recording::start(cache, space, keys.clone(), timestamp);
            let bounds = (Bound::Included(keys.start.clone()), Bound::Excluded(keys.end.clone()));
            self.base = Base::Tree(cursor::open(&self.space, snapshot, bounds, self.reverse), recording);
        }
    }

    fn merged(&mut self) -> Option<Result<(Slice, StoredValue)>> {
        loop {
            let committed = match self.committed() {
                Some(Ok(entry)) => Some(entry),
                Some(Err(e)) => return Some(Err(e)),
                None => None,
            };
            let own_writes = self.own_writes.as_mut()?;
            let ordering = match (&committed, own_writes.peek()) {
                (None, None) => return None,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) | (_, Some(Err(_))) => Ordering::Greater,
                (Some((c, _)), Some(Ok((o, _)))) if self.reverse => o.cmp(c),
                (Some((c, _)), Some(Ok((o, _)))) => c.cmp(o),
            };
            if ordering == Ordering::Less {
                return committed.map(|(k, v)| Ok((k, StoredValue::committed(v, &self.space)?)));
            }
            if ordering == Ordering::Greater {
                self.lookahead = committed;
            }
            match own_writes.next()? {
                Ok((key, Some(payload))) => return Some(Ok((key, StoredValue::uncommitted(payload)))),
                Ok((_, None)) => {}
                Err(error) => return Some(Err(spill_read_error(&self.space, &error))),
            }
        }
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        if let Base::Tree(_, recording) = &mut self.base
            && let Some(recording) = recording.take()
        {
            recording.finish(self.reverse, false);
        }
    }
}

impl Iterator for Scan {
    type Item = Result<(Slice, StoredValue)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.own_writes.is_some() {
            return self.merged();
        }
        let entry = self.committed()?;
        Some(entry.and_then(|(k, v)| Ok((k, StoredValue::committed(v, &self.space)?))))
    }
}
