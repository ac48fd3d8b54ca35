//! Turns a transaction, or key ranges of a snapshot, into [pieces](super::piece) that another store imports.
//!
//! The writes are exported as one sorted run, which is merged from the spill files a piece at a time. The importing
//! transaction therefore sorts nothing. The size changes come first, because they allow it to spill deletes.
//!
//! Invariant: a store that imports the exports of all commits in order has the same keys, payloads and sizes, however
//! it groups them into transactions. Test: `imports_reproduce_random_transactions`.

use super::layers::{Merge, Write};
use super::locks::{HeldLock, LockMode, LockOwner};
use super::piece::{Item, PieceWriter};
use super::site_writes::{SiteWriteSet, spill_read_error};
use super::space::Space;
use super::stats::Delta;
use super::view::View;
use super::writes::WriteSet;
use atoll_model::{CommitTime, Result};
use fjall::Slice;
use std::iter::{self, Peekable};
use std::ops::{Bound, Range};
use std::vec;

type Items = Box<dyn Iterator<Item = Result<Item<Slice>>> + Send>;

/// The remaining writes of a transaction.
struct Writes {
    part: SiteWriteSet,
    merge: Option<Merge>,
    /// True if the merge is at a write that has not been exported.
    is_pending: bool,
}

impl Writes {
    /// The first call sorts the index entries of a load, so it is left to the thread that splits the first piece.
    fn merge(&mut self) -> &mut Merge {
        self.merge.get_or_insert_with(|| self.part.range(Bound::Unbounded, Bound::Unbounded, false))
    }
}

/// The remainder of an export, in the order of these fields. Later writes and commits do not change it.
pub struct Export {
    head: vec::IntoIter<Item<Slice>>,
    writes: Option<Writes>,
    tail: Peekable<Items>,
    has_load: bool,
}

/// A part of a snapshot to export.
pub struct CopiedRange {
    /// The keys.
    pub keys: Range<Vec<u8>>,
    /// The fragment whose size the keys make up, if they are rows.
    pub rows_of: Option<u32>,
    /// The fragment to whose size the payloads add, if they are its large values.
    pub values_of: Option<u32>,
}

impl Export {
    pub(super) fn of_transaction(writes: &WriteSet, space: &Space, locks: Option<&LockOwner>) -> Export {
        let part = writes.for_site(space);
        let avoids_load = writes.min_bulk_keys > 0 && part.is_some_and(|part| part.layers.is_empty());
        let threshold = avoids_load.then_some(Item::MinBulkKeys(writes.min_bulk_keys as u64));
        let deltas = writes.deltas().iter().filter(|((index, _), _)| *index == space.index);
        let sizes = deltas.map(|((_, fragment), delta)| Item::Size(*fragment, *delta));
        let head: Vec<Item<Slice>> = threshold.into_iter().chain(sizes).collect();
        let tail: Items = Box::new(locks.map(lock_items).into_iter().flatten());
        Export {
            head: head.into_iter(),
            writes: part.map(|part| Writes { part: part.clone(), merge: None, is_pending: false }),
            tail: tail.peekable(),
            has_load: writes.has_bulk_load() || locks.is_some_and(|locks| locks.spilled() > 0),
        }
    }

    /// Exports ranges of a view. `last_change` returns the time of a fragment's last change.
    pub(super) fn of_ranges(view: View, ranges: Vec<CopiedRange>, last_change: impl Fn(u32) -> CommitTime) -> Export {
        let horizon = |fragment: u32| {
            let time = last_change(fragment);
            (time > CommitTime::default()).then_some(Item::Horizon(fragment, time))
        };
        let horizons: Vec<Item<Slice>> = ranges.iter().filter_map(|range| horizon(range.rows_of?)).collect();
        let tail: Items = Box::new(ranges.into_iter().flat_map(move |range| range_items(&view, range)));
        Export { head: horizons.into_iter(), writes: None, tail: tail.peekable(), has_load: false }
    }

    /// Returns true if [`Export::split_piece`] may have to sort, or to read spill files, which blocks the thread.
    pub fn has_load(&self) -> bool {
        self.has_load
    }

    /// Returns the next piece and the remainder, if any. The piece exceeds `bytes` by at most one key and its value.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn split_piece(mut self, bytes: usize) -> Result<(Vec<u8>, Option<Export>)> {
        let mut writer = PieceWriter::new();
        while self.push_next(&mut writer)? && writer.size() < bytes {}
        let has_more =
            !self.head.as_slice().is_empty() || self.pending_writes()?.is_some() || self.tail.peek().is_some();
        Ok((writer.finish(), has_more.then_some(self)))
    }

    /// Adds the next item to a piece. Returns false if there is none.
    fn push_next(&mut self, writer: &mut PieceWriter) -> Result<bool> {
        if let Some(item) = self.head.next() {
            writer.push(&item);
            return Ok(true);
        }
        if let Some(writes) = self.pending_writes()? {
            match writes.merge().write() {
                Write { key, payload: Some(payload), is_change: true } => writer.push_change(key, payload),
                Write { key, payload, .. } => writer.push_new(key, payload),
            }
            writes.is_pending = false;
            return Ok(true);
        }
        let Some(item) = self.tail.next().transpose()? else { return Ok(false) };
        writer.push(&item);
        Ok(true)
    }

    /// Returns the writes with their merge at the next one, or `None` if all are exported.
    fn pending_writes(&mut self) -> Result<Option<&mut Writes>> {
        let Some(writes) = &mut self.writes else { return Ok(None) };
        if !writes.is_pending {
            let advanced = writes.merge().advance();
            writes.is_pending = advanced.map_err(|error| spill_read_error(&writes.part.space, &error))?;
        }
        Ok(writes.is_pending.then_some(writes))
    }
}

fn lock_items(locks: &LockOwner) -> impl Iterator<Item = Result<Item<Slice>>> + Send + use<> {
    let limits = locks.limits();
    locks.held_locks().flat_map(move |lock| {
        let (first, second) = match lock {
            Ok(HeldLock::Implicit(space, key, LockMode::Exclusive)) => (Ok(Item::RunLock(space, key)), None),
            Ok(HeldLock::Implicit(space, key, mode) | HeldLock::Explicit(space, key, mode)) => {
                (Ok(Item::Lock(space, key, mode)), None)
            }
            Ok(HeldLock::Range(space, range)) => {
                let last = Item::RangeEnd(space, range.last, range.mode);
                (Ok(Item::RangeEnd(space, range.first, range.mode)), Some(Ok(last)))
            }
            Err(error) => (Err(limits.read_error(&error)), None),
        };
        iter::once(first).chain(second)
    })
}

fn range_items(view: &View, range: CopiedRange) -> impl Iterator<Item = Result<Item<Slice>>> + use<> {
    let CopiedRange { keys, rows_of, values_of } = range;
    let rows_per_key = i64::from(rows_of.is_some());
    let mut sized = rows_of.or(values_of);
    let mut scan =
        view.scan(Bound::Included(keys.start.as_slice()), Bound::Excluded(keys.end.as_slice()), false).fuse();
    let mut size = Delta::default();
    iter::from_fn(move || match scan.next() {
        Some(Ok((key, stored))) => {
            size = Delta { rows: size.rows + rows_per_key, bytes: size.bytes + stored.payload().len() as i64 };
            Some(Ok(Item::Put(key, Slice::new(stored.payload()))))
        }
        Some(Err(error)) => Some(Err(error)),
        None => sized.take().map(|fragment| Ok(Item::Size(fragment, size))),
    })
}
