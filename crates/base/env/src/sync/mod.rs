//! Locks and atomics: real ones, or ones that a model checker schedules.
//!
//! Code whose interleavings should be explored takes `Mutex`, `Condvar` and atomics from here. In
//! every ordinary build these are the types of [`lock`](crate::lock) and of the standard library.
//! Built with `--cfg shuttle` (a target directory of its own, `make storm-storage`) each use is a
//! point at which shuttle may switch to another thread, and a failing schedule can be replayed.
//!
//! Why shuttle and not loom: the memtable's links are stored in the raw memory of an arena, which
//! loom's atomics cannot be, since they are objects with an identity; and arc-swap and the block
//! cache are third-party code that loom cannot look into. Here an atomic keeps its layout and gains
//! a switch before every use. The price is the weak memory orders: shuttle runs only sequentially
//! consistent schedules. The storage engine's `memtable/node.rs` explains its memory orders.
//!
//! Must never know: what is protected.

#[cfg(not(shuttle))]
mod real {
    pub use std::hint::spin_loop;
    pub use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, AtomicUsize, Ordering};

    pub use crate::lock::{Condvar, Mutex, MutexGuard};

    /// A point at which another thread may run; does nothing in an ordinary build.
    #[inline(always)]
    pub fn interleave() {}
}

#[cfg(shuttle)]
#[path = "scheduled.rs"]
mod scheduled;

#[cfg(not(shuttle))]
pub use real::{
    AtomicBool, AtomicPtr, AtomicU64, AtomicUsize, Condvar, Mutex, MutexGuard, Ordering,
    interleave, spin_loop,
};
#[cfg(shuttle)]
pub use scheduled::{
    AtomicBool, AtomicPtr, AtomicU64, AtomicUsize, Condvar, Mutex, MutexGuard, Ordering,
    interleave, spin_loop,
};
