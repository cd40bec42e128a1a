//! Lets a simulation shrink, or *squeeze*, limits and timeouts, so that it reaches the code that
//! handles them.
//!
//! Code uses `holdfast_env::squeezed!("disk pool", 4_096, 4)` as a limit. This is 4,096 everywhere
//! except on the thread of a simulation that has called [`begin`]. There it is 4 for half of all
//! seeds, chosen independently for each name.
//!
//! Invariants:
//! * An ordinary process always gets the usual value; it pays one relaxed load.
//! * One name gives one value for as long as a simulation runs: replicas on one thread agree.
//! Source: the knobs of FoundationDB, which its simulation sets to extreme values.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of simulations in the process that squeeze limits.
static SQUEEZING: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Squeezes limits on its thread until it is dropped.
#[derive(Debug)]
pub struct SqueezeGuard(());

/// Squeezes limits on this thread, by `seed`; one at a time.
pub fn begin(seed: u64) -> SqueezeGuard {
    SEED.set(Some(seed));
    SQUEEZING.fetch_add(1, Ordering::Relaxed);
    SqueezeGuard(())
}

impl Drop for SqueezeGuard {
    fn drop(&mut self) {
        SQUEEZING.fetch_sub(1, Ordering::Relaxed);
        SEED.set(None);
    }
}

/// Whether the limit called `name` is squeezed on this thread; for [`squeezed!`](crate::squeezed).
#[inline]
pub fn is_squeezed(name: &str) -> bool {
    SQUEEZING.load(Ordering::Relaxed) > 0 && is_drawn(name)
}

#[cold]
fn is_drawn(name: &str) -> bool {
    SEED.get().is_some_and(|seed| {
        // FNV-1a over the name, begun with the seed; the high bits are mixed best.
        let mixed = name.bytes().fold(seed ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 63 == 1
    })
}

/// Returns the usual value of a limit, or the small one if a simulation squeezes the limit `name`.
#[macro_export]
macro_rules! squeezed {
    ($name:literal, $usual:expr, $small:expr) => {
        if $crate::squeeze::is_squeezed($name) { $small } else { $usual }
    };
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Threads are under test.
mod tests {
    use super::*;

    const NAMES: [&str; 8] = ["a", "b", "queue", "session", "watches", "parts", "table", "beat"];

    #[test]
    fn only_the_thread_that_squeezes_gets_small_values_and_only_while_it_does() {
        let squeezed = || NAMES.iter().filter(|name| is_squeezed(name)).count();
        assert_eq!(squeezed(), 0);
        let squeezing = begin(7);
        assert!(squeezed() > 0);
        let elsewhere = std::thread::spawn(move || NAMES.iter().any(|name| is_squeezed(name)));
        assert!(!elsewhere.join().unwrap());
        drop(squeezing);
        assert_eq!(squeezed(), 0);
        assert_eq!(crate::squeezed!("queue", 4_096, 4), 4_096);
    }

    #[test]
    fn every_limit_is_small_in_about_half_of_the_seeds() {
        for name in NAMES {
            let count = (0..1_000).filter(|seed| {
                let _squeezing = begin(*seed);
                is_squeezed(name)
            });
            let count = count.count();
            assert!((350..650).contains(&count), "{name}: {count} of 1,000");
        }
    }
}
