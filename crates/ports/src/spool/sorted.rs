//! An external merge sort, for items that are known not to fit in memory.
//!
//! Invariant: equal items keep the order in which they were added.

use super::allowance::Allowance;
use super::codec::Codec;
use super::pages::{self, Pages, Reader};
use super::space::{SpillFile, SpillSpace};
use atoll_model::{Result, probes};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// The number of items that a merge writes between two checks for an interrupt.
pub(super) const INTERRUPT_ITEMS: usize = 1024;

/// Returns the most runs that are read together. Each needs a page in memory.
fn max_merged_runs() -> usize {
    probes::threshold("spool: runs in a merge", 2, 64)
}

/// Items in sorted runs. Those that arrive in ascending order form a single run, and need no buffer.
pub struct SortedRuns<C: Codec> {
    codec: C,
    file: Arc<dyn SpillFile>,
    finished: Vec<Arc<Pages>>,
    /// The run that can still grow, and its last item.
    open: Pages,
    last: Option<C::Item>,
    /// The items since the first that did not continue the open run.
    unsorted: Vec<C::Item>,
    allowance: Allowance,
}

impl<C: Codec<Item: Ord>> SortedRuns<C> {
    /// Creates an empty collection with a file.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn new(space: &dyn SpillSpace) -> Result<Self> {
        let file = space.create_file()?;
        Ok(SortedRuns {
            codec: C::default(),
            open: new_run(&file),
            file,
            finished: Vec::new(),
            last: None,
            unsorted: Vec::new(),
            allowance: Allowance::default(),
        })
    }

    /// Adds an item.
    ///
    /// # Errors
    /// Those of a [`SpillFile`].
    pub fn push(&mut self, item: C::Item, space: &dyn SpillSpace) -> Result<()> {
        if self.unsorted.is_empty() && self.last.as_ref().is_none_or(|last| *last <= item) {
            return self.append(item);
        }
        let has_room = self.allowance.add(C::size(&item), space);
        self.unsorted.push(item);
        if has_room { Ok(()) } else { self.write_unsorted() }
    }

    fn append(&mut self, item: C::Item) -> Result<()> {
        let codec = &mut self.codec;
        self.open.push(|out| codec.encode(&item, out))?;
        self.last = Some(item);
        Ok(())
    }

    fn write_unsorted(&mut self) -> Result<()> {
        self.finish_run()?;
        let mut items = std::mem::take(&mut self.unsorted);
        items.sort();
        items.into_iter().try_for_each(|item| self.append(item))?;
        self.allowance.clear();
        Ok(())
    }

    fn finish_run(&mut self) -> Result<()> {
        if self.last.take().is_some() {
            self.open.finish()?;
            let run = std::mem::replace(&mut self.open, new_run(&self.file));
            self.finished.push(Arc::new(run));
        }
        Ok(())
    }

    /// Returns the items that have been added so far, in ascending order. They also stay in this collection.
    ///
    /// # Errors
    /// Those of a [`SpillFile`], and those of an interrupt.
    pub fn read(&mut self, space: &dyn SpillSpace) -> Result<Merge<C>> {
        self.write_unsorted()?;
        self.finish_run()?;
        while self.finished.len() > max_merged_runs() {
            probes::rare("spool: a sort needs a further pass");
            // The previous file is freed after each pass.
            self.file = space.create_file()?;
            self.open = new_run(&self.file);
            for runs in std::mem::take(&mut self.finished).chunks(max_merged_runs()) {
                for item in Merge::new(runs, self.codec.clone())? {
                    self.append(item?)?;
                    if self.open.len().is_multiple_of(INTERRUPT_ITEMS) {
                        space.check_interrupt()?;
                    }
                }
                self.finish_run()?;
            }
        }
        Merge::new(&self.finished, self.codec.clone())
    }
}

fn new_run(file: &Arc<dyn SpillFile>) -> Pages {
    Pages::new(file.clone(), pages::sequential_page_bytes())
}

/// The items of [`SortedRuns`], in ascending order.
pub struct Merge<C: Codec> {
    codec: C,
    readers: Vec<Reader>,
    /// The current item of each reader, with the index of that reader. Earlier runs thus win ties.
    heap: BinaryHeap<Reverse<(C::Item, usize)>>,
}

impl<C: Codec<Item: Ord>> Merge<C> {
    fn new(runs: &[Arc<Pages>], codec: C) -> Result<Self> {
        let readers = runs.iter().cloned().map(Reader::new).collect();
        let mut merge = Merge { codec, readers, heap: BinaryHeap::new() };
        (0..runs.len()).try_for_each(|index| merge.advance(index))?;
        Ok(merge)
    }

    fn advance(&mut self, index: usize) -> Result<()> {
        let reader = &mut self.readers[index];
        if reader.advance()? {
            self.heap.push(Reverse((self.codec.decode(reader.current())?, index)));
        }
        Ok(())
    }
}

impl<C: Codec<Item: Ord>> Iterator for Merge<C> {
    type Item = Result<C::Item>;

    fn next(&mut self) -> Option<Result<C::Item>> {
        let Reverse((item, index)) = self.heap.pop()?;
        Some(self.advance(index).map(|()| item))
    }
}
