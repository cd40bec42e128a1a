//! The size of a replica's live data, counted while entries go on being applied.
//!
//! Every call waits for a batch that is being applied, so all of them belong on threads that may
//! wait. They hold the state machine for a moment.

use holdfast_kv::{LiveCount, StateMachine};

use crate::replica::Replica;

impl Replica {
    /// Begins to count the live data; see [`StateMachine::count_live`]. `None` if it is counted
    /// already, or if the replica has no configuration yet or has stopped.
    pub fn count_live(&self) -> Option<LiveCount> {
        self.inner.state.with(StateMachine::count_live).ok().flatten()
    }

    /// Takes over the result of a count that has read all keys.
    pub fn end_count(&self, count: &LiveCount) {
        // A replica that has stopped needs no size.
        let _ = self.inner.state.with(|state| state.end_count(count));
    }

    /// Counts the live data no longer.
    pub fn forget_live(&self) {
        let _ = self.inner.state.with(StateMachine::forget_live);
    }
}
