//! The limit on the memory of a node's open watches.
//!
//! It covers the state that a watch holds while it is idle, and the logs of shared feeds. Other
//! events that wait for delivery have their own bounds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::api::ApiError;

/// Time after which a client may request a refused watch again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The memory for the watches of all protocols, ranges and threads of a node. Clones share it.
#[derive(Clone, Debug)]
pub struct WatchBudget {
    used_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// A part of the budget, which is returned when this is dropped.
#[derive(Debug)]
pub(crate) struct WatchCharge {
    used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl WatchBudget {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: u64) -> Self {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let bytes_max = holdfast_env::squeezed!("watches", bytes_max, 128 << 10);
        Self { used_bytes: Arc::default(), bytes_max }
    }

    /// Returns the bytes that are charged.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Charges `bytes` for a watch that is being opened.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if they do not fit.
    pub(crate) fn charge(&self, bytes: usize) -> Result<WatchCharge, ApiError> {
        let charge = self.charge_anyway(bytes);
        let needed = self.used_bytes();
        if needed <= self.bytes_max {
            return Ok(charge);
        }
        holdfast_env::sometimes!(WATCH_REFUSED);
        let what = format!(
            "the node's watches would need {needed} bytes of memory, above the limit of {}; close \
             watches, use another node, or raise admission.watch_bytes_max",
            self.bytes_max
        );
        Err(ApiError::Overloaded { what, retry_after: RETRY_AFTER })
    }

    /// Charges `bytes` even above the limit, so that a split or a move cancels no open watch.
    pub(crate) fn charge_anyway(&self, bytes: usize) -> WatchCharge {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        WatchCharge { used_bytes: self.used_bytes.clone(), bytes }
    }
}

impl Drop for WatchCharge {
    fn drop(&mut self) {
        if !holdfast_env::defect!(WATCH_KEEPS_ITS_PLACE) {
            self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_and_refused_watches_return_their_memory() {
        let budget = WatchBudget::new(100);
        let open = budget.charge(100).unwrap();
        let refusal = budget.charge(1).unwrap_err().to_string();
        assert!(refusal.contains("need 101 bytes of memory, above the limit of 100"), "{refusal}");
        let split = budget.charge_anyway(50);
        assert_eq!(budget.used_bytes(), 150);
        drop((open, split));
        assert_eq!(budget.used_bytes(), 0);
    }
}
