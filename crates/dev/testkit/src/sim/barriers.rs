//! Lets a scripted test block tasks at a [stall point](holdfast_runtime::stall_point), a named
//! place in the product's code, to force a particular interleaving.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use holdfast_env::buggify::Hold;
use tokio::sync::watch;

use super::cluster::Cluster;

/// Holds every task that reaches a point. Dropping the barrier lets them continue.
#[derive(Debug)]
#[must_use = "a barrier holds tasks only until it is dropped"]
pub struct Barrier(Rc<State>);

#[derive(Debug)]
struct State {
    point: &'static str,
    /// The only machine whose tasks are held, if there is one.
    machine: Option<usize>,
    arrivals: Cell<u32>,
    /// Closed when the barrier is dropped.
    alive: watch::Sender<()>,
}

/// The barriers of a cluster.
#[derive(Debug, Default)]
pub(super) struct Barriers(RefCell<Vec<Weak<State>>>);

impl Cluster {
    /// Holds the tasks that reach the stall point `point` on `machine`, or on any machine.
    pub fn barrier(&self, point: &'static str, machine: Option<usize>) -> Barrier {
        let alive = watch::Sender::new(());
        let state = Rc::new(State { point, machine, arrivals: Cell::new(0), alive });
        self.buggify().barriers.0.borrow_mut().push(Rc::downgrade(&state));
        Barrier(state)
    }
}

impl Barrier {
    /// Returns the name of the point.
    pub fn point(&self) -> &'static str {
        self.0.point
    }

    /// Returns the number of tasks that have reached the barrier.
    pub fn arrivals(&self) -> u32 {
        self.0.arrivals.get()
    }
}

impl Barriers {
    /// Returns the wait of a task at `point`, if a barrier holds it. `running` returns its machine.
    pub(super) fn hold(&self, point: &str, running: impl Fn() -> Option<usize>) -> Option<Hold> {
        let state = self.0.borrow().iter().filter_map(Weak::upgrade).find(|state| {
            state.point == point && (state.machine.is_none() || state.machine == running())
        })?;
        state.arrivals.set(state.arrivals.get() + 1);
        let mut alive = state.alive.subscribe();
        Some(Box::pin(async move { while alive.changed().await.is_ok() {} }))
    }
}
