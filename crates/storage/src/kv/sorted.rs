//! An ordered map of byte strings, optimized for very many entries that arrive mostly in key order. It consists of
//! slotted pages under a flat directory.
//!
//! A large transaction passes all of its writes through it. An entry therefore costs only its bytes and a slot, with no
//! separate allocation, and appending after the last written entry takes two comparisons. Other positions are found by
//! binary search over the pages and then over a page's slots. Inserting in the middle moves slots but not records.
//!
//! Invariant: no page is empty. Keys ascend within and across pages. A page's records take at most [`PAGE_BYTES`] bytes
//! unless it has only one record. Test: `sorted::behaves_as_a_map`.

use fjall::Slice;
use std::mem;
use std::ops::{Bound, Range};
use std::sync::Arc;

/// The capacity of a page in record bytes, enough for a few hundred small rows.
const PAGE_BYTES: usize = 16 << 10;

/// The length of the prefix that the keys of one index of one fragment share. Only performance depends on it.
pub(crate) const INDEX_PREFIX_LEN: usize = 6;

/// The payload length that means no payload.
const NO_PAYLOAD: u32 = u32::MAX;

/// The maximum payload length.
pub(crate) const MAX_PAYLOAD: usize = NO_PAYLOAD as usize - 1;

/// A key and its payload.
pub(crate) type Entry<'a> = (&'a [u8], Option<&'a [u8]>);

/// A key that is being inserted, and its payload.
pub(crate) type NewEntry<'a> = (&'a [u8], &'a [u8]);

/// The location of a record, which consists of the key followed by the payload.
#[derive(Clone, Copy)]
struct Slot {
    /// The first key bytes after the page's common prefix. They decide most comparisons.
    head: u32,
    start: u32,
    payload: u32,
    key: u16,
}

/// A slotted page. Records are in insertion order, and slots are in key order.
#[derive(Clone, Default)]
struct Page {
    records: Vec<u8>,
    slots: Vec<Slot>,
    /// The length of the prefix that all keys in the page share.
    prefix_len: usize,
    /// The number of record bytes that no slot references.
    garbage: usize,
}

/// Packs the first four bytes of a key suffix into an order-preserving integer.
fn head(rest: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| rest.get(index).copied().unwrap_or_default()))
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Page {
    /// Creates a page with capacity for a record of `record` bytes and for slightly more than `slots` entries.
    fn with_capacity(record: usize, slots: usize) -> Page {
        let records = Vec::with_capacity(record.max(PAGE_BYTES));
        Page { records, slots: Vec::with_capacity(slots + slots / 8), ..Page::default() }
    }

    fn key(&self, slot: Slot) -> &[u8] {
        let start = slot.start as usize;
        &self.records[start..start + usize::from(slot.key)]
    }

    fn payload(&self, slot: Slot) -> Option<&[u8]> {
        let start = slot.start as usize + usize::from(slot.key);
        (slot.payload != NO_PAYLOAD).then(|| &self.records[start..start + slot.payload as usize])
    }

    fn entry(&self, slot: Slot) -> Entry<'_> {
        (self.key(slot), self.payload(slot))
    }

    fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.slots.iter().map(|slot| self.entry(*slot))
    }

    fn first_key(&self) -> &[u8] {
        self.slots.first().map_or(&[], |slot| self.key(*slot))
    }

    fn last_key(&self) -> &[u8] {
        self.slots.last().map_or(&[], |slot| self.key(*slot))
    }

    /// Returns the slot of `key`, or the position at which it would be inserted.
    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let first = self.first_key();
        match key.strip_prefix(&first[..self.prefix_len]) {
            Some(rest) => {
                let head = head(rest);
                self.slots.binary_search_by(|slot| slot.head.cmp(&head).then_with(|| self.key(*slot).cmp(key)))
            }
            // The key lacks the common prefix, so it sorts before or after all keys in the page.
            None => Err(if key < first { 0 } else { self.slots.len() }),
        }
    }

    /// Shortens the page's common prefix so that `key` shares it.
    fn shrink_prefix(&mut self, key: &[u8]) {
        let first = self.first_key();
        if self.slots.is_empty() {
            self.prefix_len = key.len();
        } else if !key.starts_with(&first[..self.prefix_len]) {
            self.prefix_len = common_prefix_len(first, key);
            for index in 0..self.slots.len() {
                self.slots[index].head = head(&self.key(self.slots[index])[self.prefix_len..]);
            }
        }
    }

    /// Returns the page's memory footprint in bytes.
    fn bytes(&self) -> usize {
        self.records.capacity() + self.slots.capacity() * size_of::<Slot>()
    }

    fn fits(&self, record: usize) -> bool {
        self.slots.is_empty() || self.records.len() + record <= PAGE_BYTES
    }

    fn insert(&mut self, index: usize, entry: Entry<'_>) {
        self.shrink_prefix(entry.0);
        let slot = self.push_record(entry);
        self.slots.insert(index, slot);
    }

    /// Returns the number of leading entries that continue the page in key order, and fit in its free memory.
    fn count_appendable(&self, entries: &[NewEntry<'_>]) -> usize {
        let mut free = self.records.capacity().min(PAGE_BYTES).saturating_sub(self.records.len());
        let mut previous = self.last_key();
        let mut count = 0;
        for &(key, payload) in entries.iter().take(self.slots.capacity() - self.slots.len()) {
            let record = key.len() + payload.len();
            if record > free || key <= previous {
                break;
            }
            free -= record;
            previous = key;
            count += 1;
        }
        count
    }

    /// Adds [appendable](Page::count_appendable) entries.
    fn append(&mut self, entries: &[NewEntry<'_>]) {
        let Some(&(last, _)) = entries.last() else { return };
        // The other keys lie between the page's first key and this one, so they share the prefix too.
        self.shrink_prefix(last);
        for &(key, payload) in entries {
            let slot = self.push_record((key, Some(payload)));
            self.slots.push(slot);
        }
    }

    /// Stores the record of a key that has the page's prefix.
    fn push_record(&mut self, (key, payload): Entry<'_>) -> Slot {
        // The casts are safe: the page size bounds the offset, and the caller bounds the key and payload lengths.
        let slot = Slot {
            head: head(&key[self.prefix_len..]),
            start: self.records.len() as u32,
            payload: payload.map_or(NO_PAYLOAD, |payload| payload.len() as u32),
            key: key.len() as u16,
        };
        self.records.extend_from_slice(key);
        self.records.extend_from_slice(payload.unwrap_or_default());
        slot
    }

    fn remove(&mut self, index: usize) {
        let slot = self.slots.remove(index);
        let (key, payload) = self.entry(slot);
        self.garbage += key.len() + payload.map_or(0, <[u8]>::len);
    }

    /// Replaces an entry's payload in place. Returns false if the new payload is larger.
    fn overwrite(&mut self, index: usize, payload: Option<&[u8]>) -> bool {
        let slot = self.slots[index];
        let old_len = self.payload(slot).map_or(0, <[u8]>::len);
        let bytes = payload.unwrap_or_default();
        if bytes.len() > old_len {
            return false;
        }
        let start = slot.start as usize + usize::from(slot.key);
        self.records[start..start + bytes.len()].copy_from_slice(bytes);
        self.slots[index].payload = payload.map_or(NO_PAYLOAD, |_| bytes.len() as u32);
        self.garbage += old_len - bytes.len();
        true
    }

    /// Copies a range of entries into a new page without garbage.
    fn copy_range(&self, slots: Range<usize>) -> Page {
        let mut part = Page::with_capacity(0, self.slots.len());
        for slot in &self.slots[slots] {
            part.insert(part.slots.len(), self.entry(*slot));
        }
        part
    }
}

/// A directory entry for one page.
#[derive(Clone)]
struct DirectoryEntry {
    /// The lower fence key. All keys of earlier pages are below it, and no key of this page is, except in the first
    /// page.
    fence_key: Slice,
    /// The page, shared copy-on-write with clones of the map.
    page: Arc<Page>,
}

/// An ordered map from keys to optional payloads.
#[derive(Clone, Default)]
pub(crate) struct SortedMap {
    pages: Vec<DirectoryEntry>,
    len: usize,
    bytes: usize,
    /// The most recently written page, where the next entry most likely belongs.
    last: usize,
}

impl SortedMap {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns the memory footprint of the pages in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn first_key(&self) -> Option<&[u8]> {
        self.pages.first().map(|directory_entry| directory_entry.page.first_key())
    }

    pub(crate) fn last_key(&self) -> Option<&[u8]> {
        self.pages.last().map(|directory_entry| directory_entry.page.last_key())
    }

    /// Returns the first key at or after `key`.
    pub(crate) fn first_key_from(&self, key: &[u8]) -> Option<&[u8]> {
        self.entry_at(self.position(key, false)).map(|(key, _)| key)
    }

    /// Returns `None` if the key is absent, and `Some(None)` if it has no payload.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let DirectoryEntry { page, .. } = self.pages.get(self.page_of(key))?;
        page.find(key).ok().map(|index| page.payload(page.slots[index]))
    }

    /// Needs no search for a key that continues the last write, as the keys of a load do.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.last_key().is_some_and(|last| key <= last) && self.locate(key).1.is_ok()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Entry<'_>> {
        self.pages.iter().flat_map(|directory_entry| directory_entry.page.entries())
    }

    /// Splits the entries into at most `count` consecutive parts of similar size.
    pub(crate) fn parts(&self, count: usize) -> impl Iterator<Item = impl Iterator<Item = Entry<'_>>> {
        let pages = self.pages.len().div_ceil(count.max(1)).max(1);
        self.pages.chunks(pages).map(|part| part.iter().flat_map(|directory_entry| directory_entry.page.entries()))
    }

    /// Inserts or replaces an entry. The key must be at most `u16::MAX` bytes long, and the payload at most
    /// [`MAX_PAYLOAD`].
    pub(crate) fn set(&mut self, key: &[u8], payload: Option<&[u8]>) {
        let (page_index, slot_index) = self.locate(key);
        let slot_index = match slot_index {
            Ok(slot) if self.change(page_index, |page| page.overwrite(slot, payload)) => return,
            Ok(slot) => {
                self.remove_at(page_index, slot);
                return self.set(key, payload);
            }
            Err(slot_index) => slot_index,
        };
        let record = key.len() + payload.map_or(0, <[u8]>::len);
        let (page_index, slot_index) = match self.pages.get(page_index).map(|directory_entry| &directory_entry.page) {
            None => {
                // Most transactions are small, so the first page starts empty and grows on demand.
                self.insert_page(0, Slice::new(key), Page::default());
                (0, 0)
            }
            Some(page) if page.fits(record) => (page_index, slot_index),
            Some(page) if slot_index == page.slots.len() => {
                let next = Page::with_capacity(record, page.slots.len());
                self.insert_page(page_index + 1, Slice::new(key), next);
                (page_index + 1, 0)
            }
            Some(page) if page.slots.len() == 1 => {
                // Insert a new page before the single-record page, so that its record is not copied.
                let existing_key = Slice::new(page.first_key());
                let from = mem::replace(&mut self.pages[page_index].fence_key, existing_key);
                self.insert_page(page_index, from, Page::with_capacity(record, 0));
                (page_index, 0)
            }
            Some(page) => {
                // A split between two indexes lets further keys of the first one be appended.
                let shares_index = |slot: usize| common_prefix_len(page.key(page.slots[slot]), key) >= INDEX_PREFIX_LEN;
                let ends_index = slot_index > 0 && shares_index(slot_index - 1) && !shares_index(slot_index);
                let middle = if ends_index { slot_index } else { page.slots.len() / 2 };
                self.split(page_index, middle);
                return self.set(key, payload);
            }
        };
        self.change(page_index, |page| page.insert(slot_index, (key, payload)));
        self.len += 1;
    }

    /// Inserts the leading entries that belong at the end of the most recently written page and fit in its free memory.
    /// None of them is a key of `excluded`. Returns their number.
    pub(crate) fn fill_page(&mut self, entries: &[NewEntry<'_>], excluded: &SortedMap) -> usize {
        let Some(DirectoryEntry { page, .. }) = self.pages.get(self.last) else { return 0 };
        let mut run = &entries[..page.count_appendable(entries)];
        let Some(&(first, _)) = run.first() else { return 0 };
        let next_fence = self.pages.get(self.last + 1).map(|next| &next.fence_key[..]);
        let next_excluded = excluded.entry_at(excluded.position(first, false)).map(|(key, _)| key);
        for end in [next_fence, next_excluded].into_iter().flatten() {
            run = &run[..run.partition_point(|&(key, _)| key < end)];
        }
        self.change(self.last, |page| page.append(run));
        self.len += run.len();
        run.len()
    }

    /// Removes a key.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let (index, Ok(slot)) = self.locate(key) {
            self.remove_at(index, slot);
        }
    }

    /// Returns the page where `key` is or belongs (0 if there are no pages), and its slot or insertion position there.
    fn locate(&self, key: &[u8]) -> (usize, Result<usize, usize>) {
        let next = self.pages.get(self.last + 1);
        if let Some(DirectoryEntry { page, .. }) = self.pages.get(self.last)
            && page.last_key() < key
            && next.is_none_or(|next| key < next.fence_key.as_ref())
        {
            return (self.last, Err(page.slots.len()));
        }
        let page_index = self.page_near_last(key).unwrap_or_else(|| self.page_of(key));
        (page_index, self.pages.get(page_index).map_or(Err(0), |directory_entry| directory_entry.page.find(key)))
    }

    /// Returns the page of a key if it is the most recently written one or the next, as for a sorted batch of changes.
    fn page_near_last(&self, key: &[u8]) -> Option<usize> {
        let nearby = self.pages.get(self.last..)?.iter().take(3);
        let passed = nearby.take_while(|directory_entry| directory_entry.fence_key.as_ref() <= key).count();
        // The fence of the first page is no lower bound, so it can be above that of the second.
        (self.last > 0 && (1..3).contains(&passed)).then(|| self.last + passed - 1)
    }

    fn page_of(&self, key: &[u8]) -> usize {
        self.pages.partition_point(|directory_entry| directory_entry.fence_key.as_ref() <= key).saturating_sub(1)
    }

    fn change<R>(&mut self, page_index: usize, change: impl FnOnce(&mut Page) -> R) -> R {
        // Recompute the size, because copy-on-write may shrink the page.
        self.bytes -= self.pages[page_index].page.bytes();
        let page = Arc::make_mut(&mut self.pages[page_index].page);
        let result = change(page);
        self.bytes += page.bytes();
        self.last = page_index;
        result
    }

    fn remove_at(&mut self, page_index: usize, slot: usize) {
        self.change(page_index, |page| page.remove(slot));
        self.len -= 1;
        if self.pages[page_index].page.slots.is_empty() {
            self.bytes -= self.pages.remove(page_index).page.bytes();
        }
    }

    fn insert_page(&mut self, page_index: usize, fence_key: Slice, page: Page) {
        self.bytes += page.bytes();
        self.pages.insert(page_index, DirectoryEntry { fence_key, page: Arc::new(page) });
    }

    /// Splits a page before the slot `middle`, or only compacts it if more than half of it is garbage.
    fn split(&mut self, page_index: usize, middle: usize) {
        let DirectoryEntry { fence_key, page } = self.pages.remove(page_index);
        self.bytes -= page.bytes();
        let end = page.slots.len();
        let middle = if page.garbage > page.records.len() / 2 { end } else { middle };
        self.insert_page(page_index, fence_key, page.copy_range(0..middle));
        if middle < end {
            let fence_key = Slice::new(page.key(page.slots[middle]));
            self.insert_page(page_index + 1, fence_key, page.copy_range(middle..end));
        }
    }

    fn entry_at(&self, position: Position) -> Option<Entry<'_>> {
        let DirectoryEntry { page, .. } = self.pages.get(position.page)?;
        Some(page.entry(*page.slots.get(position.slot)?))
    }

    /// Returns the position of the first entry at or after `key`, or strictly after it if `after` is true.
    fn position(&self, key: &[u8], after: bool) -> Position {
        let page_index = self.page_of(key);
        let Some(DirectoryEntry { page, .. }) = self.pages.get(page_index) else { return Position::default() };
        let slot = page.find(key).map_or_else(|slot| slot, |slot| slot + usize::from(after));
        if slot < page.slots.len() {
            Position { page: page_index, slot }
        } else {
            Position { page: page_index + 1, slot: 0 }
        }
    }
}

/// The position of an entry. A page index past the last page marks the end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Position {
    page: usize,
    slot: usize,
}

/// A double-ended iterator over a range of a map. It owns a reference to the map.
pub(crate) struct Cursor {
    map: Arc<SortedMap>,
    from: Position,
    to: Position,
    current: Position,
}

impl Cursor {
    /// Creates a cursor over the entries within the bounds. It is empty if they are inverted.
    pub(crate) fn new(map: Arc<SortedMap>, lower: Bound<&[u8]>, upper: Bound<&[u8]>) -> Cursor {
        let from = match lower {
            Bound::Included(key) => map.position(key, false),
            Bound::Excluded(key) => map.position(key, true),
            Bound::Unbounded => Position::default(),
        };
        let to = match upper {
            Bound::Included(key) => map.position(key, true),
            Bound::Excluded(key) => map.position(key, false),
            Bound::Unbounded => Position { page: map.pages.len(), slot: 0 },
        };
        Cursor { map, from, to, current: from }
    }

    /// Moves to the next entry from the front, or from the back. Returns false if there is none.
    #[inline]
    pub(crate) fn advance(&mut self, reverse: bool) -> bool {
        if self.from >= self.to {
            return false;
        }
        if reverse {
            if self.to.slot == 0 {
                self.to.page -= 1;
                self.to.slot = self.map.pages[self.to.page].page.slots.len();
            }
            self.to.slot -= 1;
            self.current = self.to;
        } else {
            self.current = self.from;
            self.from.slot += 1;
            if self.from.slot == self.map.pages[self.from.page].page.slots.len() {
                self.from = Position { page: self.from.page + 1, slot: 0 };
            }
        }
        true
    }

    /// Returns the entry to which the cursor has [advanced](Cursor::advance).
    #[inline]
    pub(crate) fn current(&self) -> Entry<'_> {
        let page = &self.map.pages[self.current.page].page;
        page.entry(page.slots[self.current.slot])
    }

    fn copy_current(&self) -> (Slice, Option<Slice>) {
        let (key, payload) = self.current();
        (Slice::new(key), payload.map(Slice::new))
    }
}

impl Iterator for Cursor {
    type Item = (Slice, Option<Slice>);

    fn next(&mut self) -> Option<Self::Item> {
        self.advance(false).then(|| self.copy_current())
    }
}

impl DoubleEndedIterator for Cursor {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.advance(true).then(|| self.copy_current())
    }
}

#[cfg(test)]
mod tests;
