//! Counts the live data of a replica (the newest version of each key) for quotas, while entries
//! continue to be applied. After one scan, the state machine keeps the count up to date.
//!
//! The functions for counts briefly lock the state machine, and so wait for a batch that is being
//! applied. Call them only on threads that may block.

use std::sync::atomic::Ordering;

use holdfast_kv::{LiveCount, StateMachine};

use crate::replica::Replica;

impl Replica {
    /// Makes a leader compact an automatic history down to `bytes`, once and in the background.
    pub fn shorten_history(&self, bytes: u64) {
        self.inner.progress.history_bytes_max.store(bytes, Ordering::Relaxed);
        self.inner.progress.history_too_large.notify_one();
    }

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
