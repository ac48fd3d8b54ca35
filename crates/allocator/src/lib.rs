//! The global allocator: mimalloc, behind a small cache of freed blocks for each thread.
//!
//! mimalloc hands out all free blocks of a page before it reuses one that was just freed. Short statements therefore
//! cycle through megabytes, and most of their allocations miss the processor's caches. The cache returns the most
//! recently freed block first, so that a statement works in the memory of the previous one.
//!
//! Invariants:
//! - A block that has a size class is as large as that class, whatever size was requested.
//! - A cached block is in exactly one list, that of its class.
//! - A thread caches less than a megabyte, and frees it when it ends.

#![expect(unsafe_code, reason = "an allocator has no safe interface")]

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr;

/// The size of the smallest class. mimalloc gives this alignment to all blocks of at least this size. Its functions for
/// aligned blocks are slower, and often take a block of the next class.
const ALIGN: usize = 16;
const CLASS_COUNT: usize = 36;
const MAX_CLASS_BYTES: usize = class_bytes(CLASS_COUNT - 1);

/// The limits of one list. The number of blocks is small, because each can keep mimalloc from freeing a page.
const MAX_LIST_BYTES: usize = 16 << 10;
const MAX_LIST_BLOCKS: usize = 128;

/// Returns the block size of a class. These are mimalloc's own sizes, so rounding up wastes no further memory: steps of
/// 16 bytes up to 128, and then four steps for each power of two.
const fn class_bytes(class: usize) -> usize {
    if class < 8 { (class + 1) * ALIGN } else { (5 + class % 4) << (class / 4 + 3) }
}

/// The smallest class that holds each multiple of [`ALIGN`].
static CLASS_BY_SIZE: [u8; MAX_CLASS_BYTES / ALIGN + 1] = {
    let mut classes = [0; MAX_CLASS_BYTES / ALIGN + 1];
    let mut class = 0;
    let mut units = 0;
    while units < classes.len() {
        if class_bytes(class) < units * ALIGN {
            class += 1;
        }
        classes[units] = class as u8;
        units += 1;
    }
    classes
};

#[inline]
fn class_of(layout: Layout) -> Option<usize> {
    let has_class = layout.size() <= MAX_CLASS_BYTES && layout.align() <= ALIGN;
    has_class.then(|| usize::from(CLASS_BY_SIZE[layout.size().div_ceil(ALIGN)]))
}

/// The number of blocks that each list holds.
static CAPACITY_BY_CLASS: [u8; CLASS_COUNT] = {
    let mut capacities = [0; CLASS_COUNT];
    let mut class = 0;
    while class < CLASS_COUNT {
        let blocks = MAX_LIST_BYTES.div_ceil(class_bytes(class));
        capacities[class] = if blocks < MAX_LIST_BLOCKS { blocks as u8 } else { MAX_LIST_BLOCKS as u8 };
        class += 1;
    }
    capacities
};

/// A stack of free blocks for each class. Links inside the blocks would make each allocation wait for a read of memory
/// that its caller only writes.
struct ThreadCache {
    lengths: [Cell<u8>; CLASS_COUNT],
    lists: [[Cell<*mut u8>; MAX_LIST_BLOCKS]; CLASS_COUNT],
}

impl ThreadCache {
    const fn new() -> ThreadCache {
        ThreadCache {
            lengths: [const { Cell::new(0) }; CLASS_COUNT],
            lists: [const { [const { Cell::new(ptr::null_mut()) }; MAX_LIST_BLOCKS] }; CLASS_COUNT],
        }
    }

    #[inline]
    fn pop(&self, class: usize) -> Option<*mut u8> {
        let last = self.lengths[class].get().checked_sub(1)?;
        self.lengths[class].set(last);
        Some(self.lists[class][usize::from(last)].get())
    }

    /// Adds a block. Returns false if its list is full.
    ///
    /// # Safety
    /// The caller must own the block, which must have this class.
    #[inline]
    unsafe fn push(&self, class: usize, block: *mut u8) -> bool {
        let length = self.lengths[class].get();
        if length >= CAPACITY_BY_CLASS[class] {
            return false;
        }
        self.lists[class][usize::from(length)].set(block);
        self.lengths[class].set(length + 1);
        true
    }
}

impl Drop for ThreadCache {
    fn drop(&mut self) {
        for class in 0..CLASS_COUNT {
            while let Some(block) = self.pop(class) {
                // SAFETY: mimalloc has allocated the block, and nothing else refers to it.
                unsafe { mi_free(block.cast()) };
            }
        }
    }
}

thread_local! {
    // The standard library guarantees that a thread-local variable does not use the global allocator.
    static CACHE: ThreadCache = const { ThreadCache::new() };
}

/// The type of the `#[global_allocator]`.
pub struct Allocator;

// SAFETY: a block of a class satisfies every layout that has the class, and `dealloc` finds the same class as `alloc`.
// A layout without a class is either larger than `ALIGN` bytes or allocated with its own alignment. mimalloc lets any
// thread free a block.
//
// The methods are never inlined, so that `scripts/count-instructions` can count their calls.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = class_of(layout);
        if let Some(class) = class
            && let Ok(Some(block)) = CACHE.try_with(|cache| cache.pop(class))
        {
            return block;
        }
        let size = class.map_or(layout.size(), class_bytes);
        // SAFETY: these functions accept any size, and the alignment of a layout is a power of two.
        let block =
            unsafe { if layout.align() <= ALIGN { mi_malloc(size) } else { mi_malloc_aligned(size, layout.align()) } };
        block.cast()
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let size = layout.size();
        if class_of(layout).is_none() {
            // SAFETY: as in `alloc`.
            let block = unsafe {
                if layout.align() <= ALIGN { mi_zalloc(size) } else { mi_zalloc_aligned(size, layout.align()) }
            };
            return block.cast();
        }
        // SAFETY: the caller gives the same guarantees, and the new block has at least the requested size.
        unsafe {
            let block = self.alloc(layout);
            if !block.is_null() {
                block.write_bytes(0, size);
            }
            block
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if let Some(class) = class_of(layout)
            // SAFETY: the caller gives up the block, which has this class.
            && CACHE.try_with(|cache| unsafe { cache.push(class, block) }).unwrap_or(false)
        {
            return;
        }
        // SAFETY: the caller gives up the block, which mimalloc has allocated.
        unsafe { mi_free(block.cast()) };
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let align = layout.align();
        // SAFETY: the caller guarantees that the new size is valid with this alignment.
        let new_layout = unsafe { Layout::from_size_align_unchecked(new_size, align) };
        match (class_of(layout), class_of(new_layout)) {
            // SAFETY: the caller owns the block, which mimalloc has allocated.
            (None, None) if align <= ALIGN => unsafe { mi_realloc(block.cast(), new_size).cast() },
            // SAFETY: as above.
            (None, None) => unsafe { mi_realloc_aligned(block.cast(), new_size, align).cast() },
            (old, new) if old == new => block,
            // SAFETY: the two blocks are distinct, and each has at least the copied size.
            _ => unsafe {
                let new_block = self.alloc(new_layout);
                if !new_block.is_null() {
                    ptr::copy_nonoverlapping(block, new_block, layout.size().min(new_size));
                    self.dealloc(block, layout);
                }
                new_block
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[test]
    fn each_size_has_the_smallest_class_that_holds_it() {
        let class = |size, align| class_of(Layout::from_size_align(size, align).expect("the layout should be valid"));
        for size in 1..=MAX_CLASS_BYTES {
            assert_eq!(class(size, ALIGN), (0..CLASS_COUNT).find(|class| class_bytes(*class) >= size), "{size}");
        }
        assert_eq!(class(MAX_CLASS_BYTES + 1, 1), None);
        assert_eq!(class(64, 2 * ALIGN), None);
    }

    #[test]
    fn large_blocks_are_zeroed_and_keep_their_contents() {
        drop(std::hint::black_box(vec![1_u8; 100_000]));
        let mut bytes = vec![0_u8; 100_000];
        bytes.resize(300_000, 7);
        bytes.resize(1_000_000, 7);
        assert_eq!(bytes.partition_point(|byte| *byte == 0), 100_000);
        assert_eq!(bytes.iter().map(|byte| usize::from(*byte)).sum::<usize>(), 7 * 900_000);
    }

    #[test]
    fn blocks_are_aligned() {
        for align in [1, 8, ALIGN, 2 * ALIGN, 4096] {
            for size in (1..200).chain([1000, MAX_CLASS_BYTES, MAX_CLASS_BYTES + 1, 1 << 20]) {
                let layout = Layout::from_size_align(size, align).expect("the layout should be valid");
                // SAFETY: the size is not zero.
                let blocks =
                    unsafe { [ALLOCATOR.alloc(layout), ALLOCATOR.alloc(layout), ALLOCATOR.alloc_zeroed(layout)] };
                for block in blocks {
                    assert!(!block.is_null() && block.addr().is_multiple_of(align.max(ALIGN)), "{layout:?}");
                    // SAFETY: the block was allocated with this layout.
                    unsafe { ALLOCATOR.dealloc(block, layout) };
                }
            }
        }
    }

    #[test]
    fn cache_of_a_thread_is_bounded() {
        let bytes: usize =
            (0..CLASS_COUNT).map(|class| usize::from(CAPACITY_BY_CLASS[class]) * class_bytes(class)).sum();
        assert!(bytes < 1 << 20, "{bytes}");

        let boxes: Vec<Box<u64>> = (0..1000).map(Box::new).collect();
        drop(std::hint::black_box(boxes));
        let blocks = CACHE.with(|own| std::iter::from_fn(|| own.pop(0)).count());
        assert_eq!(blocks, MAX_LIST_BLOCKS);
    }

    #[test]
    fn contents_survive_growing_shrinking_and_a_change_of_thread() {
        let expected = |length: usize| (0..length).map(|position| (position % 251) as u8);
        let grow = move || {
            let mut bytes = Vec::new();
            for byte in expected(2 * MAX_CLASS_BYTES) {
                bytes.reserve_exact(1);
                bytes.push(byte);
            }
            bytes
        };
        let mut bytes = std::thread::spawn(grow).join().expect("the thread should not panic");
        for length in (1..=bytes.len()).rev().step_by(97) {
            bytes.truncate(length);
            bytes.shrink_to_fit();
            assert!(bytes.iter().copied().eq(expected(length)), "{length}");
        }
    }

    #[test]
    fn freed_block_is_reused_first_and_zeroed_on_request() {
        let used = std::hint::black_box(vec![0xff_u8; 100]);
        let address = used.as_ptr().addr();
        drop(used);
        let zeroed = std::hint::black_box(vec![0_u8; 110]);
        assert_eq!(zeroed.as_ptr().addr(), address);
        assert_eq!(zeroed, [0; 110]);
    }
}
