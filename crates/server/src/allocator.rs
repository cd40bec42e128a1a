//! The global allocator (mimalloc), and the policy for returning freed memory to the system.
//!
//! Flushes and compactions free and allocate megabytes all the time. Memory that was returned to
//! the system comes back through page faults and is zeroed each time. With mimalloc's default purge
//! delay of one second, that took 45% of the CPU time of a bulk load. So freed memory is kept for
//! longer. It is bounded by the peak usage of the process.
//!
//! Large blocks, such as those of very large responses, are an exception. A block of 128 MiB
//! is rarely followed by another that fits into its place, so both would stay resident. Large
//! blocks therefore come from the system, and go back to it when they are freed. Their page faults
//! cost little compared with the work on so many bytes. Since they cannot reuse the kept memory,
//! that is purged before a large block is allocated, at most once a second.
//!
//! mimalloc purges only when a thread fills or frees a page of blocks, which hardly ever happens in
//! an idle process. So threads also purge periodically. An idle process keeps nothing for the next
//! burst of load, whose first page faults are few.
//!
//! Huge pages are disabled. They save little CPU time and cost a third of the memory: if two
//! megabytes are mapped for a few kilobytes, no memory budget holds.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::{c_int, c_long};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use libmimalloc_sys::{mi_collect, mi_option_set};
use rustix::time::{ClockId, clock_gettime};

use crate::thread_cache::{self, CachingAllocator};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The second of the monotonic clock in which memory was last purged for a large block.
static PURGED_FOR_LARGE_AT: AtomicI64 = AtomicI64::new(0);

/// Number of `mi_option_purge_delay` in `mimalloc.h`; the bindings do not name it.
const PURGE_DELAY: c_int = 15;
/// Number of `mi_option_arena_max_object_size`, which is read at each allocation of a large block.
const KEPT_SIZE_MAX: c_int = 45;
/// Time that a busy process keeps freed memory for reuse before it is returned to the system, ms.
const PURGE_DELAY_MS: c_long = 10_000;
/// Size of the largest block that is kept for reuse. It covers the largest request, and a buffer
/// that has doubled for the largest value. Otherwise one client would cause a purge every second,
/// and page faults for all. It must exceed the 4 MiB pages that the allocator uses for blocks of up
/// to 512 KiB: it cannot refill pages outside of its own arenas.
const KEPT_KIB_MAX: c_long = 24 * 1_024;

/// Interval of purges. They return what was freed long enough ago, or everything in an idle
/// process.
const RETURN_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest time between two returns by one thread; less than the interval, which varies a little.
const RETURN_INTERVAL_MIN: Duration = Duration::from_secs(4);
/// A process is idle while it uses less than one core divided by this.
const IDLE_SHARE: u32 = 10;

thread_local! {
    /// The time of this thread's last purge, and the CPU time that the process had used then; zeros
    /// before the first purge.
    static RETURNED: Cell<[Duration; 2]> = const { Cell::new([Duration::ZERO; 2]) };
}

/// mimalloc behind a per-thread cache ([`CachingAllocator`]), with a purge of the kept memory
/// before each large allocation.
struct Allocator;

// SAFETY: each method passes its arguments on to `CachingAllocator`, and `purge_if_large` does not
// allocate.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        purge_if_large(layout.size());
        // SAFETY: the caller's guarantees are those that it needs.
        unsafe { CachingAllocator.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        purge_if_large(layout.size());
        // SAFETY: as in `alloc`.
        unsafe { CachingAllocator.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        purge_if_large(bytes);
        // SAFETY: as in `alloc`; it has allocated the block.
        unsafe { CachingAllocator.realloc(block, layout, bytes) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as in `realloc`.
        unsafe { CachingAllocator.dealloc(block, layout) }
    }
}

/// Purges the kept memory if a block of `bytes` is too large to use it, at most once a second.
#[inline(always)]
fn purge_if_large(bytes: usize) {
    if bytes > KEPT_KIB_MAX as usize * 1_024 {
        let second = clock_gettime(ClockId::Monotonic).tv_sec;
        if PURGED_FOR_LARGE_AT.swap(second, Ordering::Relaxed) != second {
            purge(true);
        }
    }
}

/// Calls [`return_memory_of_thread`] periodically. Also enables the thread's cache of freed blocks,
/// which these calls empty.
pub async fn return_memory() -> Infallible {
    thread_cache::enable();
    let mut beat = holdfast_runtime::interval(RETURN_INTERVAL);
    loop {
        beat.tick().await;
        return_memory_of_thread();
    }
}

/// Returns freed memory to the system: that of the whole process, and what other threads have freed
/// of the memory that the calling one has allocated. Does nothing if this thread did so some
/// seconds ago.
pub fn return_memory_of_thread() {
    let now = time_of(ClockId::Monotonic);
    let last = RETURNED.get();
    let [last_at, _] = last;
    if now.saturating_sub(last_at) >= RETURN_INTERVAL_MIN {
        let this = [now, time_of(ClockId::ProcessCPUTime)];
        RETURNED.set(this);
        purge(is_idle(last, this));
    }
}

/// Whether the process was idle between two purges. Always false for the first purge: the clock has
/// run since the machine booted, and the process may have been busy all its life.
fn is_idle([last_at, last_used]: [Duration; 2], [now, used]: [Duration; 2]) -> bool {
    let passed = now.saturating_sub(last_at);
    !last_at.is_zero() && used.saturating_sub(last_used) < passed / IDLE_SHARE
}

fn time_of(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// Returns the memory that was freed before the purge delay, or `all` that is free.
pub(crate) fn purge(all: bool) {
    thread_cache::empty();
    // SAFETY: it may be called at any time.
    unsafe { mi_collect(all) };
}

/// Configures the allocator, unless the environment does (`MIMALLOC_PURGE_DELAY`, ms;
/// `MIMALLOC_ARENA_MAX_OBJECT_SIZE`, bytes or `5MiB`; `MIMALLOC_ALLOW_THP`, 1 for huge pages).
pub fn set_up() {
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        // An error only means that the system has no huge pages.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    let options = [
        ("MIMALLOC_PURGE_DELAY", PURGE_DELAY, PURGE_DELAY_MS),
        ("MIMALLOC_ARENA_MAX_OBJECT_SIZE", KEPT_SIZE_MAX, KEPT_KIB_MAX),
    ];
    for (variable, option, value) in options {
        if std::env::var_os(variable).is_none() {
            // SAFETY: the option exists, and options are plain numbers that any thread may set.
            unsafe { mi_option_set(option, value) };
        }
    }
}

#[cfg(test)]
mod tests {
    use libmimalloc_sys::mi_option_get;

    use super::*;

    /// Returns the memory that this process uses, KiB.
    fn resident_kib() -> u64 {
        let text = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }

    #[test]
    fn a_process_is_calm_if_it_has_done_little_since_the_last_return() {
        let at = |seconds, used_ms| [Duration::from_secs(seconds), Duration::from_millis(used_ms)];
        assert!(is_idle(at(9_000, 70_000), at(9_005, 70_499)));
        assert!(!is_idle(at(9_000, 70_000), at(9_005, 70_500)));
        assert!(!is_idle(at(0, 0), at(9_000, 70_000)), "it may have been started a minute ago");
    }

    #[test]
    fn long_blocks_go_back_when_they_are_freed_and_others_when_the_process_is_calm() {
        // SAFETY: both options exist.
        let read = || [PURGE_DELAY, KEPT_SIZE_MAX].map(|option| unsafe { mi_option_get(option) });
        let defaults = [1_000, 2 << 20];
        assert_eq!(read(), defaults, "mimalloc's; with other numbers these were other options");
        set_up();
        assert_eq!(read(), [PURGE_DELAY_MS, KEPT_KIB_MAX]);
        assert_eq!(rustix::thread::transparent_huge_pages_are_disabled(), Ok(true));
        let block = std::hint::black_box(vec![7_u8; 64 << 20]);
        let used = resident_kib();
        drop(block);
        let given_back = used.saturating_sub(resident_kib());
        assert!(given_back > 60_000, "{given_back} of 65,536 KiB");
        let blocks = std::hint::black_box(vec![vec![7_u8; 1 << 20]; 64]);
        let used = resident_kib();
        drop(blocks);
        purge(true);
        let given_back = used.saturating_sub(resident_kib());
        assert!(given_back > 60_000, "{given_back} of 65,536 KiB in short blocks");
        // Part of this test, since the options and the memory are those of the whole process.
        drop(std::hint::black_box(vec![vec![7_u8; 1 << 20]; 64]));
        let kept = resident_kib();
        PURGED_FOR_LARGE_AT.store(0, Ordering::Relaxed);
        let _block = std::hint::black_box(vec![7_u8; 64 << 20]);
        let more = resident_kib().saturating_sub(kept);
        assert!(more < 16_000, "a long block took {more} KiB on top of the kept memory");
    }
}
