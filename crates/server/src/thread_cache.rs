//! A per-thread cache of freed blocks in front of mimalloc, for the threads that serve requests.
//!
//! mimalloc hands out all free blocks of a page before it reuses one. A request makes dozens of
//! small allocations, and most of them would get memory that has left the CPU cache. This cache is
//! a stack for each size class, so the block that was freed last is reused first.
//!
//! Invariants:
//! * Every block whose layout has a [`Class`] is allocated with the length of that class, on every
//!   thread. So any thread may cache it, and use it for any layout of the class.
//! * A thread keeps at most [`BLOCKS_MAX`] blocks and [`CLASS_BYTES_MAX`] of a class, 4.6 MiB
//!   in all.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use libmimalloc_sys::{mi_free, mi_malloc};
use mimalloc::MiMalloc;

/// Length of the longest block that is cached.
const BLOCK_BYTES_MAX: usize = 8 << 10;
/// Alignment of the blocks that are cached, and the length of the shortest.
const ALIGNMENT: usize = 16;
/// Number of classes: eight up to 128 bytes, and four for each doubling from there.
const CLASSES: usize = 8 + 4 * (BLOCK_BYTES_MAX / 128).ilog2() as usize;
/// Maximum number of cached blocks of a class. With a power of two, the bottoms of all stacks would
/// compete for the same lines of the CPU cache.
const BLOCKS_MAX: usize = 248;
/// Maximum length of all cached blocks of a class.
const CLASS_BYTES_MAX: usize = 256 << 10;

thread_local! {
    /// The cache of this thread. It has no destructor, so it can be used while the thread ends.
    static CACHE: Cell<Option<&'static Cache>> = const { Cell::new(None) };
}

/// Gives this thread a cache. It is never freed, so the thread should last as long as the process.
pub(crate) fn enable() {
    if CACHE.get().is_none() {
        let depths = [const { Cell::new(0) }; CLASSES];
        let stacks = [const { [const { Cell::new(std::ptr::null_mut()) }; BLOCKS_MAX] }; CLASSES];
        CACHE.set(Some(Box::leak(Box::new(Cache { depths, stacks }))));
    }
}

/// Frees the blocks that this thread has cached: each keeps mimalloc from returning a page.
pub(crate) fn empty() {
    let Some(cache) = CACHE.get() else { return };
    for (depth, stack) in cache.depths.iter().zip(&cache.stacks) {
        for block in &stack[..usize::from(depth.take())] {
            // SAFETY: mimalloc has allocated the block, and only the cache has owned it.
            unsafe { mi_free(block.get().cast()) };
        }
    }
}

/// mimalloc behind the cache of the calling thread, if that has one.
pub(crate) struct CachingAllocator;

// SAFETY: a block comes from mimalloc, with the layout that was asked for or with the length of its
// class. mimalloc aligns blocks of these lengths to `ALIGNMENT`. A cached block has no other owner.
unsafe impl GlobalAlloc for CachingAllocator {
    // Not inlined, so that `bench/profile/counts` can count the calls.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(class) = Class::of(layout) else {
            // SAFETY: the caller's guarantees are those that it needs.
            return unsafe { MiMalloc.alloc(layout) };
        };
        let cached = CACHE.get().and_then(|cache| cache.pop(class));
        // SAFETY: any length is allowed. Asked for an alignment, it may take a longer block.
        cached.unwrap_or_else(|| unsafe { mi_malloc(class.bytes).cast() })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`; only the bytes of the new block are written.
        unsafe {
            if Class::of(layout).is_none() {
                return MiMalloc.alloc_zeroed(layout);
            }
            let block = self.alloc(layout);
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that this is a valid layout.
        let wanted = unsafe { Layout::from_size_align_unchecked(bytes, layout.align()) };
        let Some(class) = Class::of(wanted) else {
            // SAFETY: mimalloc has allocated the block, and knows its length.
            return unsafe { MiMalloc.realloc(block, layout, bytes) };
        };
        if Class::of(layout) == Some(class) {
            return block;
        }
        // SAFETY: the caller owns `block`, and both blocks have the bytes that are copied.
        unsafe {
            let moved = self.alloc(wanted);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, bytes.min(layout.size()));
                self.dealloc(block, layout);
            }
            moved
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let keep = |class| CACHE.get().is_some_and(|cache| cache.push(class, block));
        if !Class::of(layout).is_some_and(keep) {
            // SAFETY: as in `realloc`.
            unsafe { MiMalloc.dealloc(block, layout) };
        }
    }
}

/// A size class: the size to which small blocks are rounded up. It is that of mimalloc, but at
/// least [`ALIGNMENT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Class {
    index: usize,
    bytes: usize,
}

impl Class {
    /// Returns the class of a layout; `None` if such blocks are not cached.
    #[inline(always)]
    fn of(layout: Layout) -> Option<Self> {
        let last = layout.size().wrapping_sub(1);
        if last >= BLOCK_BYTES_MAX || layout.align() > ALIGNMENT {
            return None;
        }
        // Classes are a quarter of the last power of two apart, and at least the alignment.
        let step_log2 = (last | (4 * ALIGNMENT)).ilog2() - 2;
        let steps = last >> step_log2;
        let doublings = (step_log2 - ALIGNMENT.ilog2()) as usize;
        Some(Self { index: 4 * doublings + steps, bytes: (steps + 1) << step_log2 })
    }
}

/// A stack of free blocks for each class. A list through the blocks would have to read them.
struct Cache {
    depths: [Cell<u8>; CLASSES],
    stacks: [[Cell<*mut u8>; BLOCKS_MAX]; CLASSES],
}

const _: () = assert!(BLOCKS_MAX <= u8::MAX as usize);

impl Cache {
    #[inline(always)]
    fn pop(&self, class: Class) -> Option<*mut u8> {
        let depth = self.depths.get(class.index)?;
        let top = depth.get().checked_sub(1)?;
        let block = self.stacks.get(class.index)?.get(usize::from(top))?.get();
        depth.set(top);
        Some(block)
    }

    /// Keeps a block, unless its stack is full. Returns whether it did.
    #[inline(always)]
    fn push(&self, class: Class, block: *mut u8) -> bool {
        let (Some(depth), Some(stack)) =
            (self.depths.get(class.index), self.stacks.get(class.index))
        else {
            return false;
        };
        let blocks = usize::from(depth.get());
        let fits = (blocks + 1) * class.bytes <= CLASS_BYTES_MAX;
        let Some(top) = stack.get(blocks).filter(|_| fits) else { return false };
        top.set(block);
        depth.set(depth.get() + 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::task::{Context, Waker};

    use libmimalloc_sys::{mi_good_size, mi_usable_size};

    use super::*;

    /// Lengths around the borders of classes, and of the cache.
    const LENGTHS: [usize; 14] =
        [1, 8, 16, 17, 64, 65, 128, 129, 1_000, 1_025, 7_169, 8_192, 8_193, 100_000];

    /// Runs `test` on a thread of its own that has a cache.
    fn with_cache(test: impl FnOnce() + Send) {
        let cached = || {
            enable();
            test();
        };
        std::thread::scope(|scope| scope.spawn(cached).join().unwrap());
    }

    fn layout(bytes: usize, alignment: usize) -> Layout {
        Layout::from_size_align(bytes, alignment).unwrap()
    }

    fn cached_blocks(bytes: usize) -> usize {
        CACHE.get().unwrap().depths[Class::of(layout(bytes, 1)).unwrap().index].get().into()
    }

    /// Checks that `block` fits `layout`, and has the very length of its class if there is one.
    fn check(block: *mut u8, layout: Layout) {
        // SAFETY: mimalloc has allocated the block.
        let bytes = unsafe { mi_usable_size(block.cast()) };
        assert!(bytes >= layout.size(), "{layout:?}");
        assert!(block.addr().is_multiple_of(layout.align()), "{layout:?}");
        if let Some(class) = Class::of(layout) {
            assert_eq!((bytes, block.addr() % ALIGNMENT), (class.bytes, 0), "{layout:?}");
        }
    }

    #[test]
    fn each_length_has_the_shortest_class_that_holds_it_and_wastes_no_more_than_mimalloc() {
        let mut before = Class { index: 0, bytes: ALIGNMENT };
        for bytes in 1..=BLOCK_BYTES_MAX {
            let class = Class::of(layout(bytes, 1)).unwrap();
            assert_eq!(class.index, before.index + usize::from(bytes > before.bytes));
            assert!(class == before || class.index > before.index && class.bytes >= bytes);
            // SAFETY: it only calculates.
            assert_eq!(class.bytes, unsafe { mi_good_size(bytes) }.max(ALIGNMENT), "{bytes}");
            before = class;
        }
        assert_eq!(before, Class { index: CLASSES - 1, bytes: BLOCK_BYTES_MAX });
        assert_eq!(Class::of(layout(BLOCK_BYTES_MAX + 1, 1)), None);
        assert_eq!(Class::of(layout(64, 2 * ALIGNMENT)), None);
    }

    #[test]
    fn the_block_that_was_freed_last_is_used_first_also_if_another_thread_allocated_it() {
        let [first, last] = [170, 192].map(|bytes| black_box(vec![1_u8; bytes]));
        let addresses = [last.as_ptr().addr(), first.as_ptr().addr()];
        with_cache(|| {
            drop(first);
            drop(last);
            let again = [161, 180].map(|bytes| black_box(vec![1_u8; bytes]));
            assert_eq!(again.each_ref().map(|block| block.as_ptr().addr()), addresses);
        });
    }

    #[test]
    fn blocks_keep_their_content_and_fit_their_class_however_they_were_made() {
        let resize = |from: Layout, to: Layout| {
            // SAFETY: each block is used within its length, and freed once with its layout.
            unsafe {
                let block = CachingAllocator.alloc(from);
                check(block, from);
                block.write_bytes(7, from.size());
                let block = CachingAllocator.realloc(block, from, to.size());
                check(block, to);
                let kept = std::slice::from_raw_parts(block, from.size().min(to.size()));
                assert!(kept.iter().all(|byte| *byte == 7), "{from:?} to {to:?}");
                block.write_bytes(9, to.size());
                CachingAllocator.dealloc(block, to);
                let block = CachingAllocator.alloc_zeroed(to);
                check(block, to);
                assert!(std::slice::from_raw_parts(block, to.size()).iter().all(|byte| *byte == 0));
                CachingAllocator.dealloc(block, to);
            }
        };
        let all = || {
            for (alignment, from) in [1, 16, 128].into_iter().flat_map(|a| LENGTHS.map(|b| (a, b)))
            {
                for to in LENGTHS {
                    resize(layout(from, alignment), layout(to, alignment));
                }
            }
        };
        all();
        with_cache(all);
    }

    #[test]
    fn a_cache_is_bounded_and_can_be_emptied() {
        with_cache(|| {
            for (bytes, most) in [(100, BLOCKS_MAX), (8_000, CLASS_BYTES_MAX / BLOCK_BYTES_MAX)] {
                drop(black_box(vec![vec![1_u8; bytes]; most + 1]));
                assert_eq!(cached_blocks(bytes), most);
                empty();
                assert_eq!(cached_blocks(bytes), 0);
            }
        });
    }

    #[test]
    fn mimalloc_gets_the_blocks_of_an_emptied_cache_back() {
        with_cache(|| {
            let mut addresses = std::collections::BTreeSet::new();
            for _ in 0..2_000 {
                addresses.insert(black_box(vec![1_u8; 4_000]).as_ptr().addr());
                empty();
            }
            assert!(addresses.len() < 1_000, "{} blocks were never used again", addresses.len());
        });
    }

    #[test]
    fn a_thread_that_returns_memory_has_a_cache_and_empties_it() {
        let test = async {
            let mut returning = std::pin::pin!(crate::allocator::return_memory());
            let _ = returning.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            drop(black_box(vec![1_u8; 3_000]));
            assert_eq!(cached_blocks(3_000), 1);
            crate::allocator::purge(false);
            assert_eq!(cached_blocks(3_000), 0);
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        std::thread::spawn(move || runtime.block_on(test)).join().unwrap();
    }
}
