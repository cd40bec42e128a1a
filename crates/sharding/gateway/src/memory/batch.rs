//! The size budget of one response with many keys.
//!
//! A batch read covers several ranges (shards), and each range reads on several threads. All of
//! them charge one [`ResponseBudget`], so the memory of the request is bounded however its keys are
//! spread. The response also holds memory in the share of its keyspace as it grows.
//!
//! An *attempt* is one read for a part of the response. If it fails, its bytes are refunded, so
//! that a retry can use them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_runtime::account::{RequestMemory, SMALL_RESPONSE_BYTES_MAX};

use crate::errors::ApiError;

/// The factor by which the reservation of a refused batch exceeds what it had read. The rest of its
/// size is not known; with this factor, it waits at most four times.
const RESERVATION_GROWTH: usize = 8;

/// The bytes that one response may still grow by. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget {
    left: Arc<AtomicUsize>,
    /// `None` if the response needs no memory of a keyspace.
    share: Option<Arc<NodeShare>>,
}

/// The request that holds the memory of the response.
#[derive(Debug)]
struct NodeShare {
    request: RequestMemory,
    /// The largest size that was refused; 0 if none.
    refused_bytes: AtomicUsize,
}

impl Default for ResponseBudget {
    fn default() -> Self {
        Self { left: Arc::new(AtomicUsize::new(REQUEST_BYTES_MAX)), share: None }
    }
}

impl ResponseBudget {
    /// Returns the budget of a response for which `request` holds memory as it grows.
    pub fn within(request: Option<RequestMemory>) -> Self {
        let share = request.map(|request| Arc::new(NodeShare { request, refused_bytes: 0.into() }));
        Self { share, ..Self::default() }
    }

    /// Begins an attempt to fill part of the response.
    pub fn begin(&self) -> BudgetCharge {
        let bytes = AtomicUsize::new(0);
        let is_kept = AtomicBool::new(false);
        BudgetCharge(Arc::new(Attempt { size_budget: self.clone(), bytes, is_kept }))
    }

    /// Bytes of the response so far.
    pub fn used(&self) -> usize {
        REQUEST_BYTES_MAX.saturating_sub(self.left.load(Ordering::Relaxed))
    }

    /// Returns the bytes to reserve for another read, if the request was over its share.
    pub fn refused(&self) -> Option<usize> {
        let bytes = self.share.as_ref()?.refused_bytes.load(Ordering::Relaxed);
        (bytes > 0).then(|| (RESERVATION_GROWTH * bytes).min(REQUEST_BYTES_MAX))
    }
}

impl NodeShare {
    /// Grows the reservation to `bytes`. Returns false if the request is over its share.
    fn grow(&self, bytes: usize) -> bool {
        let is_held = bytes <= SMALL_RESPONSE_BYTES_MAX || self.request.try_hold(bytes);
        if !is_held {
            self.refused_bytes.fetch_max(bytes, Ordering::Relaxed);
        }
        is_held
    }
}

/// The bytes that one attempt has charged. They are refunded when the last clone is dropped, unless
/// [`Self::keep`] was called.
#[derive(Clone, Debug)]
pub(crate) struct BudgetCharge(Arc<Attempt>);

#[derive(Debug)]
struct Attempt {
    size_budget: ResponseBudget,
    bytes: AtomicUsize,
    is_kept: AtomicBool,
}

impl BudgetCharge {
    /// Charges `bytes`. Returns false if fewer are left, or if the request is over its share.
    pub fn add(&self, bytes: usize) -> bool {
        let Attempt { size_budget, bytes: taken, .. } = &*self.0;
        let take = |left: usize| left.checked_sub(bytes);
        if size_budget.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
            return false;
        }
        taken.fetch_add(bytes, Ordering::Relaxed);
        size_budget.share.as_ref().is_none_or(|share| share.grow(size_budget.used()))
    }

    /// Keeps the charge, since the attempt has become part of the response.
    pub fn keep(&self) {
        self.0.is_kept.store(true, Ordering::Relaxed);
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut() {
            self.size_budget.left.fetch_add(*self.bytes.get_mut(), Ordering::Relaxed);
        }
    }
}

/// Returns the error for a batch whose response would exceed its size limit.
pub(crate) fn too_large() -> ApiError {
    let what = "batch response size in bytes (request fewer keys at a time)";
    ApiError::too_large(what, REQUEST_BYTES_MAX, REQUEST_BYTES_MAX + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_that_failed_leaves_its_room_to_the_next_one() {
        let size_budget = ResponseBudget::default();
        let failed = size_budget.begin();
        assert!(failed.add(REQUEST_BYTES_MAX) && !failed.add(1));
        drop(failed);
        let answered = size_budget.begin();
        assert!(answered.add(REQUEST_BYTES_MAX - 5));
        answered.keep();
        drop(answered);
        let other = size_budget.clone().begin();
        assert!(!other.add(6) && other.add(5));
    }
}
