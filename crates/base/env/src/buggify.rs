//! Fault injection points, at which a simulation may delay or fail the code that passes them.
//!
//! Faults that are scheduled by time rarely hit a window of a millisecond, so the code marks its
//! critical windows itself. Every [`sometimes!`](crate::sometimes) is such a point. [`delay`] marks
//! the gap between a read and the write that depends on it, and [`fails`] a step that may lack a
//! resource.
//!
//! `sometimes!` records that the code has reached a rare state, and a `Mark` identifies that
//! state. Any other point is identified by a string.
//!
//! Invariants:
//! * Outside a simulation a point does nothing, and costs one relaxed load.
//! * A simulation does at a point only what could happen to a real process there.
//!
//! Source: `BUGGIFY` in FoundationDB.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::marks::Mark;

/// A behaviour that is correct, but that production has no reason to choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// The writer of the node's log yields between its write and its sync, so that time passes
    /// while data is not durable. A thread needs no such help.
    SlowSync,
    /// The buffer of a watch holds a single revision.
    TinyWatchBuffer,
    /// The default keyspace has a single range, which saves a short run much of its CPU time.
    SmallDefaultKeyspace,
}

/// A future that blocks a task at a point until a scripted test releases it.
pub type Hold = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The decisions of a simulation.
pub trait Simulator {
    /// Reacts to a rare state that the running process has just reached.
    fn passes(&self, mark: Mark);

    /// Returns the time for which the running task stalls at `point`, if it does.
    fn delay(&self, point: &'static str) -> Option<Duration>;

    /// Returns what the running task must wait for at `point`, if a script holds it there.
    fn hold(&self, _point: &'static str) -> Option<Hold> {
        None
    }

    /// Whether the step at `point` fails this time.
    fn fails(&self, point: &'static str) -> bool;

    /// Whether `variant` is in effect. The result must not change during a run.
    fn chooses(&self, variant: Variant) -> bool;
}

/// The number of simulators in the process.
static INSTALLED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SIMULATOR: RefCell<Option<Rc<dyn Simulator>>> = const { RefCell::new(None) };
}

/// Keeps a simulator installed on its thread until it is dropped.
#[derive(Debug)]
pub struct Installed(());

/// Lets `simulator` decide at all points that this thread passes; one at a time.
pub fn install(simulator: Rc<dyn Simulator>) -> Installed {
    SIMULATOR.set(Some(simulator));
    INSTALLED.fetch_add(1, Ordering::Relaxed);
    Installed(())
}

impl Drop for Installed {
    fn drop(&mut self) {
        INSTALLED.fetch_sub(1, Ordering::Relaxed);
        SIMULATOR.set(None);
    }
}

#[inline]
fn simulator() -> Option<Rc<dyn Simulator>> {
    if INSTALLED.load(Ordering::Relaxed) == 0 { None } else { of_this_thread() }
}

#[cold]
fn of_this_thread() -> Option<Rc<dyn Simulator>> {
    SIMULATOR.with_borrow(Clone::clone)
}

pub(crate) fn pass(mark: Mark) {
    if let Some(simulator) = simulator() {
        simulator.passes(mark);
    }
}

/// Returns the time for which the caller must stall at `point`; always `None` in production.
#[inline]
pub fn delay(point: &'static str) -> Option<Duration> {
    simulator()?.delay(point)
}

/// Returns what the caller must wait for at `point`; always `None` in production.
#[inline]
pub fn hold(point: &'static str) -> Option<Hold> {
    simulator()?.hold(point)
}

/// Whether the step at `point` must fail as if a resource were exhausted; never in production.
#[inline]
pub fn fails(point: &'static str) -> bool {
    simulator().is_some_and(|simulator| simulator.fails(point))
}

/// Whether `variant` is in effect; never in production.
#[inline]
pub fn is_chosen(variant: Variant) -> bool {
    simulator().is_some_and(|simulator| simulator.chooses(variant))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::marks;

    #[derive(Default)]
    struct Recorder(RefCell<Vec<Mark>>);

    impl Simulator for Recorder {
        fn passes(&self, mark: Mark) {
            self.0.borrow_mut().push(mark);
        }

        fn delay(&self, _: &'static str) -> Option<Duration> {
            Some(Duration::from_secs(1))
        }

        fn fails(&self, _: &'static str) -> bool {
            true
        }

        fn chooses(&self, variant: Variant) -> bool {
            variant == Variant::SlowSync
        }
    }

    #[test]
    fn points_have_an_effect_only_while_a_simulator_is_installed() {
        let recorder = Rc::new(Recorder::default());
        let _listener = marks::listen();
        let installed = install(recorder.clone());
        crate::sometimes!(LEADER_SLEPT);
        marks::muted(|| crate::sometimes!(TORN_TAIL_RECOVERED));
        assert_eq!(delay("point"), Some(Duration::from_secs(1)));
        assert!(is_chosen(Variant::SlowSync) && !is_chosen(Variant::TinyWatchBuffer));
        assert!(fails("point"));
        drop(installed);
        assert!(!fails("point"));
        crate::sometimes!(VOTE_REFUSED);
        assert_eq!(*recorder.0.borrow(), [marks::LEADER_SLEPT]);
        assert_eq!(marks::passed(marks::TORN_TAIL_RECOVERED), 0);
        assert_eq!((delay("point"), is_chosen(Variant::SlowSync)), (None, false));
    }
}
