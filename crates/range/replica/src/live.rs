//! Counts the live data of a replica (the newest version of each key) for quotas, while entries
//! continue to be applied. After one scan, the state machine keeps the count up to date.
//!
//! Each function briefly locks the state machine, and so waits for a batch that is being applied.
//! Call them only on threads that may block.

use holdfast_kv::{LiveCount, StateMachine};

use crate::replica::Replica;

impl Replica {
    /// Begins to count the live data; see [`StateMachine::start_live_count`]. `None` if it is
    /// counted already, or if the replica has no configuration yet or has stopped.
    pub fn start_live_count(&self) -> Option<LiveCount> {
        self.inner.state.with(StateMachine::start_live_count).ok().flatten()
    }

    /// Stores the result of a count that has read all keys.
    pub fn finish_live_count(&self, count: &LiveCount) {
        // A replica that has stopped needs no size.
        let _ = self.inner.state.with(|state| state.finish_live_count(count));
    }

    /// Stops maintaining the count.
    pub fn stop_live_count(&self) {
        let _ = self.inner.state.with(StateMachine::stop_live_count);
    }
}
