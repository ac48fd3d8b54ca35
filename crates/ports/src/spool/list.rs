//! A list whose first items stay in memory, and whose other items spill.

use super::allowance::Allowance;
use super::codec::{Codec, damaged};
use super::pages::{self, Pages, Reader};
use super::space::SpillSpace;
use atoll_model::{Result, probes};
use std::sync::Arc;

/// The most items from memory that [`Spool::read_from`] copies.
const MAX_COPIED_ITEMS: usize = 256;

/// A list that can grow beyond memory.
pub struct Spool<C: Codec> {
    head: Vec<C::Item>,
    allowance: Allowance,
    tail: Option<Box<Tail<C>>>,
}

#[derive(Clone)]
struct Tail<C> {
    codec: C,
    pages: Pages,
}

impl<C: Codec> Default for Spool<C> {
    fn default() -> Self {
        Spool::of(Vec::new())
    }
}

impl<C: Codec<Item: Clone>> Clone for Spool<C> {
    fn clone(&self) -> Self {
        Spool { head: self.head.clone(), allowance: self.allowance.clone(), tail: self.tail.clone() }
    }
}

impl<C: Codec> Spool<C> {
    /// Creates a list of a few items, whose memory is not counted.
    pub fn of(items: Vec<C::Item>) -> Self {
        Spool { head: items, allowance: Allowance::default(), tail: None }
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.head.len() + self.tail.as_ref().map_or(0, |tail| tail.pages.len())
    }

    /// Returns true if there are no items.
    pub fn is_empty(&self) -> bool {
        self.head.is_empty()
    }

    /// Adds an item at the end.
    ///
    /// # Errors
    /// Those of a [`SpillFile`](super::SpillFile). The list may then have the item.
    pub fn push(&mut self, item: C::Item, space: &dyn SpillSpace) -> Result<()> {
        if let Some(Tail { codec, pages }) = self.tail.as_deref_mut() {
            return pages.push(|out| codec.encode(&item, out));
        }
        let has_room = self.allowance.add(C::size(&item), space);
        self.head.push(item);
        if !has_room {
            probes::rare("spool: a list spills");
            let pages = Pages::new(space.create_file()?, pages::sequential_page_bytes());
            self.tail = Some(Box::new(Tail { codec: C::default(), pages }));
        }
        Ok(())
    }

    /// Removes the items from index `len` on.
    pub fn truncate(&mut self, len: usize) {
        if len < self.head.len() {
            self.tail = None;
            self.allowance.subtract(self.head[len..].iter().map(C::size).sum());
            self.head.truncate(len);
        } else if let Some(tail) = &mut self.tail {
            tail.pages.truncate(len - self.head.len());
        }
    }

    /// Returns copies of some consecutive items, of which the first has this index. Returns none only at the end.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn read_from(&self, index: usize) -> Result<Vec<C::Item>>
    where
        C::Item: Clone,
    {
        let Some(index) = index.checked_sub(self.head.len()) else {
            return Ok(self.head[index..].iter().take(MAX_COPIED_ITEMS).cloned().collect());
        };
        let Some(tail) = self.tail.as_ref().filter(|tail| index < tail.pages.len()) else { return Ok(Vec::new()) };
        let page = tail.pages.page_of(index);
        let indexes = tail.pages.indexes(page);
        let bytes = tail.pages.load(page)?;
        let records = pages::records(&bytes).take(indexes.len()).skip(index - indexes.start);
        let items = records.map(|record| tail.codec.decode(record)).collect::<Result<Vec<_>>>()?;
        if items.len() == indexes.end - index { Ok(items) } else { Err(damaged()) }
    }

    /// Returns a copy of one item.
    ///
    /// # Errors
    /// Those of the file system.
    ///
    /// # Panics
    /// If there is no item with this index.
    pub fn get(&self, index: usize) -> Result<C::Item>
    where
        C::Item: Clone,
    {
        match self.head.get(index) {
            Some(item) => Ok(item.clone()),
            None => Ok(self.read_from(index)?.swap_remove(0)),
        }
    }

    /// Returns the first items, which are in memory. Unless the list has spilled, these are all.
    pub fn head(&self) -> &[C::Item] {
        &self.head
    }

    /// Returns true if some items are not in memory.
    pub fn has_spilled(&self) -> bool {
        self.len() > self.head.len()
    }

    /// Returns the items if they are all in memory, and otherwise the list itself.
    ///
    /// # Errors
    /// The list, if it has spilled.
    pub fn try_into_vec(self) -> Result<Vec<C::Item>, Self> {
        if self.has_spilled() { Err(self) } else { Ok(self.head) }
    }
}

impl<C: Codec> IntoIterator for Spool<C> {
    type Item = Result<C::Item>;
    type IntoIter = IntoIter<C>;

    fn into_iter(self) -> IntoIter<C> {
        let tail = self.tail.map(|tail| {
            let Tail { codec, pages } = *tail;
            Box::new((codec, Reader::new(Arc::new(pages))))
        });
        IntoIter { head: self.head.into_iter(), _allowance: self.allowance, tail }
    }
}

/// The items of a [`Spool`], in their order.
pub struct IntoIter<C: Codec> {
    head: std::vec::IntoIter<C::Item>,
    _allowance: Allowance,
    tail: Option<Box<(C, Reader)>>,
}

impl<C: Codec> Iterator for IntoIter<C> {
    type Item = Result<C::Item>;

    fn next(&mut self) -> Option<Result<C::Item>> {
        if let Some(item) = self.head.next() {
            return Some(Ok(item));
        }
        let (codec, reader) = self.tail.as_deref_mut()?;
        match reader.advance() {
            Ok(true) => Some(codec.decode(reader.current())),
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    }
}
