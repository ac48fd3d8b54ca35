//! Reads of one space at a fixed point in a transaction.
//!
//! Invariants:
//! - The contents of a view never change. Test: `heavy_writes_and_purges_drop_segments_under_a_running_scan`.
//! - Its reads count toward the read set of a serializable transaction. Test: `serializable_prevents_phantoms`.

use super::cursor;
use super::keys::{KeySpan, MAX_KEY, lower_bound, upper_bound};
use super::reads::ReadSet;
use super::scan::Scan;
use super::site_writes::SiteWriteSet;
use super::snapshots::Published;
use super::space::Space;
use super::undo::Past;
use super::value::StoredValue;
use atoll_model::Result;
use fjall::Slice;
use fjall::util::prefix_to_range;
use parking_lot::Mutex;
use std::ops::Bound;
use std::sync::Arc;

/// A frozen view of one space as a transaction sees it. Later statements and writes are not reflected. It can outlive
/// the transaction and be read from other threads.
#[derive(Clone)]
pub struct View {
    pub(super) space: Arc<Space>,
    pub(super) snapshot: Arc<Published>,
    /// The commits of the snapshot that the view excludes. If present, only their fragment may be read.
    pub(super) past: Option<Arc<Past>>,
    pub(super) own_writes: Option<SiteWriteSet>,
    pub(super) reads: Option<Arc<Mutex<ReadSet>>>,
    pub(super) uses_range_cache: bool,
}

impl View {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn get(&self, key: &[u8]) -> Result<Option<StoredValue>> {
        if let Some(own_writes) = self.own_writes.as_ref().map_or(Ok(None), |own_writes| own_writes.get(key))? {
            return Ok(own_writes.map(StoredValue::uncommitted));
        }
        if let Some(reads) = &self.reads {
            reads.lock().record_key(&self.space, key);
        }
        let mut stored = self.snapshot.read(&self.space, key)?;
        if let Some(past) = &self.past {
            stored = past.value(key, stored)?;
        }
        stored.map(|bytes| StoredValue::committed(bytes, &self.space)).transpose()
    }

    /// Returns the timestamp of the view's snapshot.
    pub fn timestamp(&self) -> u64 {
        self.snapshot.timestamp
    }

    /// Returns a timestamp up to which the view has all commits of its snapshot. A view of a past time lacks some or
    /// all of the later ones.
    pub fn complete_through(&self) -> u64 {
        self.past.as_ref().map_or(u64::MAX, |past| past.unchanged_through()).min(self.timestamp())
    }

    /// Returns a view whose scans neither read nor fill the range cache.
    #[must_use]
    pub fn without_range_cache(self) -> View {
        View { uses_range_cache: false, ..self }
    }

    /// Returns the keys of a span that the transaction has written, or `None` if there may be more than `limit`.
    pub(crate) fn own_keys(&self, span: &KeySpan, limit: usize) -> Option<Vec<Slice>> {
        self.own_writes.as_ref().map_or(Some(Vec::new()), |own_writes| own_writes.keys_in(span, limit))
    }

    /// Returns a view of the whole snapshot, without the transaction's own writes.
    pub(crate) fn committed(&self) -> View {
        View { past: None, own_writes: None, ..self.clone() }
    }

    /// Adds a whole span to the read set, and returns a view that records no further reads.
    pub(crate) fn having_read(self, span: &KeySpan) -> View {
        let (lower, upper) = span.bounds();
        self.record_range_read(lower_bound(lower), upper_bound(upper));
        View { reads: None, ..self }
    }

    /// Like [`View::having_read`], for several spans. They are computed only if the view has a read set.
    pub(crate) fn having_read_all(self, spans: impl Iterator<Item = KeySpan>) -> View {
        if self.reads.is_some() {
            for span in spans {
                let (lower, upper) = span.bounds();
                self.record_range_read(lower_bound(lower), upper_bound(upper));
            }
        }
        View { reads: None, ..self }
    }

    /// Scans a span in ascending order.
    pub(crate) fn scan_span(&self, span: &KeySpan) -> Scan {
        let (lower, upper) = span.bounds();
        self.scan(lower, upper, false)
    }

    /// Returns true if the view shows its snapshot as it is, and has no read set.
    pub(crate) fn is_plain(&self) -> bool {
        self.past.is_none() && self.own_writes.is_none() && self.reads.is_none()
    }

    /// Scans spans in one pass, past the range cache. Returns `None` if each needs a scan of its own, as it does unless
    /// they are ascending and disjoint, and the view is [plain](View::is_plain).
    pub(crate) fn scan_spans(&self, spans: Vec<KeySpan>) -> Option<Scan> {
        let is_valid = |span: &KeySpan| span.lower < span.upper && span.lower.len().max(span.upper.len()) <= MAX_KEY;
        let are_ordered = spans.windows(2).all(|pair| pair[0].upper <= pair[1].lower);
        if !(self.is_plain() && are_ordered && spans.iter().all(is_valid)) {
            return None;
        }
        cursor::open_spans(&self.space, &self.snapshot, spans).map(|entries| Scan::of_entries(&self.space, entries))
    }

    /// Adds a range to the read set without reading it.
    fn record_range_read(&self, lower: Bound<Slice>, upper: Bound<Slice>) {
        if let Some(reads) = &self.reads {
            reads.lock().record_range(&self.space, (lower, upper));
        }
    }

    /// Scans a range in key order.
    pub fn scan(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Scan {
        let lower = lower_bound(lower);
        let upper = upper_bound(upper);
        self.start_scan(lower, upper, reverse, false)
    }

    /// Like [`View::scan`], through the range cache. Use it for scans that are usually short.
    pub(crate) fn scan_cached(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Scan {
        let lower = lower_bound(lower);
        let upper = upper_bound(upper);
        self.start_scan(lower, upper, reverse, true)
    }

    /// Scans the keys with a prefix, through the range cache.
    pub(crate) fn scan_prefix(&self, prefix: &[u8], reverse: bool) -> Scan {
        if prefix.len() > MAX_KEY {
            // No key is that long, so the range is empty.
            return self.scan(Bound::Included(prefix), Bound::Excluded(prefix), reverse);
        }
        let (lower, upper) = prefix_to_range(prefix);
        self.start_scan(lower, upper, reverse, true)
    }

    fn start_scan(&self, lower: Bound<Slice>, upper: Bound<Slice>, reverse: bool, uses_cache: bool) -> Scan {
        self.record_range_read(lower.clone(), upper.clone());
        let View { space, snapshot, past, own_writes, .. } = self;
        let uses_cache = uses_cache && self.uses_range_cache;
        Scan::new(space, snapshot, past.as_ref(), own_writes.as_ref(), (lower, upper), reverse, uses_cache)
    }
}
