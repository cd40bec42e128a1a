//! Spreads connections over the reactors.
//!
//! A replica is pinned to its reactor, but any reactor can serve a connection. So a connection goes
//! to the reactor that has the fewest, unless that one is *overloaded*: busy, and much busier than
//! the median. The usual cause is one range that gets most of the requests.
//!
//! At most a quarter of the reactors count as overloaded. Connections cost several times as much
//! CPU time as their ranges, so fewer reactors for them would be the next bottleneck.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_env::lock::Mutex;

/// The busy time from which a reactor becomes overloaded, as percentages of the elapsed time and of
/// the median. With less, changing threads would cost more than it saves.
const OVERLOAD_BEGINS: (u32, u32) = (25, 150);
/// The same for remaining overloaded. These are lower, because the reactor has shed work by then.
const OVERLOAD_LASTS: (u32, u32) = (12, 110);

/// The connections and the load of each reactor.
#[derive(Debug)]
pub(crate) struct Balance {
    /// A lock, since connections close on all reactors.
    connections: Mutex<Vec<usize>>,
    overloaded: Vec<AtomicBool>,
}

/// The reactor of a connection. The connection counts as one of its own until this is dropped.
#[derive(Debug)]
pub struct Assignment {
    balance: Arc<Balance>,
    reactor: usize,
}

impl Balance {
    pub(crate) fn new(reactors: usize) -> Self {
        let overloaded = (0..reactors).map(|_| AtomicBool::new(false)).collect();
        Self { connections: Mutex::new(vec![0; reactors]), overloaded }
    }

    pub(crate) fn assign(self: &Arc<Self>) -> Assignment {
        let mut connections = self.connections.lock();
        let rank = |reactor: &usize| (self.is_overloaded(*reactor), connections[*reactor]);
        let reactor = (0..connections.len()).min_by_key(rank).unwrap_or_default();
        connections[reactor] += 1;
        Assignment { balance: self.clone(), reactor }
    }

    pub(crate) fn is_overloaded(&self, reactor: usize) -> bool {
        self.overloaded[reactor].load(Ordering::Relaxed)
    }

    /// Decides which reactors are overloaded, given the recent busy time of each.
    pub(crate) fn update(&self, busy_percent: &[u32]) {
        let mut busiest: Vec<usize> = (0..busy_percent.len()).collect();
        busiest.sort_by_key(|reactor| std::cmp::Reverse(busy_percent[*reactor]));
        let median = busy_percent[busiest[busiest.len() / 2]];
        for (rank, reactor) in busiest.into_iter().enumerate() {
            let (of_time, of_median) =
                if self.is_overloaded(reactor) { OVERLOAD_LASTS } else { OVERLOAD_BEGINS };
            let is_overloaded = rank < busy_percent.len() / 4
                && busy_percent[reactor] >= of_time.max(median * of_median / 100);
            self.overloaded[reactor].store(is_overloaded, Ordering::Relaxed);
        }
    }
}

impl Assignment {
    /// The index of the reactor.
    pub fn reactor(&self) -> usize {
        self.reactor
    }
}

impl Drop for Assignment {
    fn drop(&mut self) {
        self.balance.connections.lock()[self.reactor] -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 64 new connections each reactor gets after these measurements.
    fn spread(measurements: &[&[u32]]) -> Vec<usize> {
        let balance = Arc::new(Balance::new(measurements[0].len()));
        measurements.iter().for_each(|busy_percent| balance.update(busy_percent));
        let _open: Vec<_> = (0..64).map(|_| balance.assign()).collect();
        balance.connections.lock().clone()
    }

    #[test]
    fn connections_avoid_only_reactors_that_are_busy_and_much_busier_than_the_others() {
        assert_eq!(spread(&[&[20, 90, 20, 20]]), [22, 0, 21, 21]);
        assert_eq!(spread(&[&[1, 20, 1, 1]]), [16; 4]);
        assert_eq!(spread(&[&[70, 90, 70, 70]]), [16; 4]);
    }

    #[test]
    fn connections_avoid_at_most_a_quarter_of_the_reactors() {
        assert_eq!(spread(&[&[90, 99, 95, 0, 0, 0, 0, 0]]), [11, 0, 0, 11, 11, 11, 10, 10]);
        assert_eq!(spread(&[&[99, 0]]), [32, 32]);
    }

    #[test]
    fn reactor_remains_overloaded_after_shedding_until_its_load_is_gone() {
        let (before, shed, gone) = ([20, 90, 20, 20], [40, 50, 40, 40], [1, 5, 1, 1]);
        assert_eq!(spread(&[&shed])[1], 16);
        assert_eq!(spread(&[&before, &shed])[1], 0);
        assert_eq!(spread(&[&before, &gone])[1], 16);
    }

    #[test]
    fn reactor_of_a_closed_connection_gets_the_next_one() {
        let balance = Arc::new(Balance::new(3));
        let mut open: Vec<_> = (0..6).map(|_| balance.assign()).collect();
        let freed = open.remove(4).reactor();
        assert_eq!(balance.assign().reactor(), freed);
    }
}
