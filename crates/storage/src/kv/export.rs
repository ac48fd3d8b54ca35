//! Turns a transaction, or key ranges of a snapshot, into [pieces](super::piece) that another store imports.
//!
//! A load is exported as one sorted run, which is merged from its spill files a piece at a time. The importing
//! transaction appends the run to its own bulk-load buffer, so it sorts nothing and commits by ingestion.
//!
//! Invariant: a store that imports the exports of all commits in order has the same keys, payloads and sizes, however
//! it groups them into transactions. Test: `imports_reproduce_random_transactions`.

use super::load::Chunk;
use super::locks::{HeldLock, LockMode, LockOwner};
use super::piece::{Item, PieceWriter};
use super::site_writes::{SiteWriteSet, spill_read_error};
use super::sorted::{Cursor, PageRun, SortedMap};
use super::space::Space;
use super::stats::Delta;
use super::view::View;
use super::writes::WriteSet;
use atoll_model::{CommitTime, Result};
use fjall::Slice;
use std::iter::{self, Peekable};
use std::ops::{Bound, Range};
use std::sync::Arc;

/// One or more items of an export.
enum Step {
    Item(Item<Slice>),
    /// Keys without a committed version.
    NewKeys(PageRun),
}

type Steps = Box<dyn Iterator<Item = Result<Step>> + Send>;

/// The remainder of an export. Later writes and commits do not change it.
pub struct Export {
    /// The rest of the current step.
    new_keys: Option<PageRun>,
    steps: Peekable<Steps>,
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
        let deltas = writes.deltas().iter().filter(|((index, _), _)| *index == space.index);
        let sizes: Vec<_> = deltas.map(|((_, fragment), delta)| Item::Size(*fragment, *delta)).collect();
        let others = sizes.into_iter().map(Ok).chain(locks.map(lock_items).into_iter().flatten());
        let others = others.map(|item| item.map(Step::Item));
        let part = writes.for_site(space).cloned();
        let avoids_load = writes.min_bulk_keys > 0 && part.as_ref().is_some_and(|part| part.bulk_load.is_empty());
        let threshold = avoids_load.then_some(Item::MinBulkKeys(writes.min_bulk_keys as u64));
        let changes = threshold.into_iter().map(Step::Item).map(Ok).chain(part.into_iter().flat_map(write_steps));
        let steps: Steps = Box::new(changes.chain(others));
        Export {
            new_keys: None,
            steps: steps.peekable(),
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
        let contents = ranges.into_iter().flat_map(move |range| range_items(&view, range));
        let items = horizons.into_iter().map(Ok).chain(contents);
        let steps: Steps = Box::new(items.map(|item: Result<Item<Slice>>| item.map(Step::Item)));
        Export { new_keys: None, steps: steps.peekable(), has_load: false }
    }

    /// Returns true if [`Export::split_piece`] may have to sort the keys of a load, which blocks the thread.
    pub fn has_load(&self) -> bool {
        self.has_load
    }

    /// Returns the next piece and the remainder, if any. The piece exceeds `bytes` by at most one key and its value.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn split_piece(mut self, bytes: usize) -> Result<(Vec<u8>, Option<Export>)> {
        let mut writer = PieceWriter::new();
        loop {
            if let Some((key, payload)) = self.new_keys.as_mut().and_then(PageRun::next_entry) {
                writer.push_new(key, payload);
            } else {
                match self.steps.next().transpose()? {
                    Some(Step::Item(item)) => writer.push(&item),
                    Some(Step::NewKeys(run)) => {
                        self.new_keys = Some(run);
                        continue;
                    }
                    None => break,
                }
            }
            if writer.size() >= bytes {
                break;
            }
        }
        let has_more = self.new_keys.as_ref().is_some_and(|run| !run.is_empty()) || self.steps.peek().is_some();
        Ok((writer.finish(), has_more.then_some(self)))
    }
}

fn entries(map: Arc<SortedMap>) -> Cursor {
    Cursor::new(map, Bound::Unbounded, Bound::Unbounded)
}

/// Returns the new keys in order, and then the other writes, which take precedence.
fn write_steps(part: SiteWriteSet) -> impl Iterator<Item = Result<Step>> {
    let SiteWriteSet { space, map, fresh, bulk_load, .. } = part;
    let (new, changed) = if fresh { (map, Arc::default()) } else { (Arc::default(), map) };
    let chunks = bulk_load.range(new, Bound::Unbounded, Bound::Unbounded, false).into_chunks();
    let inserts = chunks.map(move |chunk| match chunk {
        Ok(Chunk::Run(run)) => Ok(Step::NewKeys(run)),
        Ok(Chunk::One((key, Some(payload)))) => Ok(Step::Item(Item::Insert(key, payload))),
        Ok(Chunk::One((key, None))) => Ok(Step::Item(Item::Delete(key))),
        Err(error) => Err(spill_read_error(&space, &error)),
    });
    inserts.chain(entries(changed).map(|write| match write {
        (key, Some(payload)) => Ok(Step::Item(Item::Put(key, payload))),
        (key, None) => Ok(Step::Item(Item::Delete(key))),
    }))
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
