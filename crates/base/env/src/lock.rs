//! Locks that know whether the calling thread holds one.
//!
//! A panic does not poison these locks, just as it does not poison parking_lot's: the next thread
//! finds data that may be half changed. A process that survives the panic of a request must
//! therefore know whether the thread held a lock at that moment ([`is_held`]), and must exit if it
//! did. All data that requests share with each other or with the state machine is guarded by these
//! locks, or by a [`Held`] beside a lock of another library.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

thread_local! {
    static HELD: Cell<usize> = const { Cell::new(0) };
}

/// Whether the calling thread holds a lock of this module.
pub fn is_held() -> bool {
    // A thread whose thread-local variables are gone runs no requests any more.
    HELD.try_with(Cell::get).is_ok_and(|held| held > 0)
}

/// Counts as a lock that the calling thread holds until it is dropped.
///
/// For changes of shared state that another library's lock guards.
#[derive(Debug)]
pub struct Held(PhantomData<*const ()>);

impl Held {
    /// Begins a change.
    #[allow(clippy::new_without_default)]
    #[inline]
    pub fn new() -> Self {
        let _ = HELD.try_with(|held| held.set(held.get() + 1));
        Self(PhantomData)
    }
}

impl Drop for Held {
    #[inline]
    fn drop(&mut self) {
        let _ = HELD.try_with(|held| held.set(held.get() - 1));
    }
}

/// `parking_lot::Mutex`, counted.
#[derive(Default)]
pub struct Mutex<T: ?Sized>(parking_lot::Mutex<T>);

/// `parking_lot::MutexGuard`, counted.
pub struct MutexGuard<'a, T: ?Sized> {
    // Declared first, so that the lock is released before it is no longer counted.
    guard: parking_lot::MutexGuard<'a, T>,
    _held: Held,
}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }
}

impl<T: ?Sized> Mutex<T> {
    /// Waits until the lock is free.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard { guard: self.0.lock(), _held: Held::new() }
    }

    /// Takes the lock if it is free.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().map(|guard| MutexGuard { guard, _held: Held::new() })
    }

    /// Returns the value; an exclusive reference needs no lock.
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

impl<T: ?Sized + fmt::Debug> fmt::Debug for Mutex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: ?Sized> Deref for MutexGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T: ?Sized> DerefMut for MutexGuard<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T: ?Sized + fmt::Debug> fmt::Debug for MutexGuard<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// `parking_lot::Condvar` for these locks. A thread that waits still counts as holding its lock.
#[derive(Debug, Default)]
pub struct Condvar(parking_lot::Condvar);

impl Condvar {
    /// A condition without waiters.
    pub const fn new() -> Self {
        Self(parking_lot::Condvar::new())
    }

    /// Wakes one waiter.
    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Wakes all waiters.
    pub fn notify_all(&self) {
        self.0.notify_all();
    }

    /// Waits to be woken.
    pub fn wait<T: ?Sized>(&self, guard: &mut MutexGuard<'_, T>) {
        self.0.wait(&mut guard.guard);
    }

    /// Waits to be woken, at most for `timeout`.
    pub fn wait_for<T: ?Sized>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        self.0.wait_for(&mut guard.guard, timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_knows_of_every_lock_it_holds_and_of_no_other() {
        let (one, other) = (Mutex::new(1), Mutex::new(2));
        assert!(!is_held());
        let first = one.lock();
        let second = other.try_lock().unwrap();
        assert!(one.try_lock().is_none());
        drop(first);
        assert!(is_held());
        std::thread::scope(|scope| {
            assert!(!scope.spawn(is_held).join().unwrap(), "another thread holds none");
        });
        drop(second);
        assert!(!is_held());
    }

    #[test]
    fn a_lock_that_a_panic_gave_back_is_no_longer_counted() {
        let lock = Mutex::new(1);
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let _guard = lock.lock();
            panic!("while it is held");
        }));
        assert!(panicked.is_err() && !is_held() && lock.try_lock().is_some());
    }
}
