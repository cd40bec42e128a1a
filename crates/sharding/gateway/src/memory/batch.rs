//! The size budget of one response with many keys.
//!
//! A batch read covers several ranges (shards), and each range reads on several threads. All of
//! them charge one [`ResponseBudget`], so the memory of the request is bounded however its keys are
//! spread. A response that exceeds 1 MiB is no longer *small*, and also reserves memory from the
//! pool that all responses of the node share.
//!
//! An *attempt* is one read for a part of the response. If it fails, its bytes are refunded, so
//! that a retry can use them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use holdfast_env::lock::Mutex;
use holdfast_model::limits::REQUEST_BYTES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{HeldReservation, ResponseReservation, SMALL_BYTES_MAX};
use crate::errors::ApiError;

/// The bytes that one response may still grow by. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget {
    left: Arc<AtomicUsize>,
    /// `None` if the response has already reserved its memory, or needs none.
    share: Option<Arc<NodeShare>>,
}

/// The memory that one response has reserved from the node's pool.
#[derive(Debug)]
struct NodeShare {
    /// The pool, with one permit for each byte.
    all: Arc<Semaphore>,
    /// Locked because several threads read for one response.
    taken: Mutex<Option<OwnedSemaphorePermit>>,
    is_refused: AtomicBool,
}

impl Default for ResponseBudget {
    fn default() -> Self {
        Self { left: Arc::new(AtomicUsize::new(REQUEST_BYTES_MAX)), share: None }
    }
}

impl ResponseBudget {
    /// Returns the budget of a response that reserves memory from `all` as it grows.
    pub fn within(all: Arc<Semaphore>) -> Self {
        let taken = Mutex::default();
        let is_refused = AtomicBool::new(false);
        let share = Some(Arc::new(NodeShare { all, taken, is_refused }));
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

    /// Whether a reservation has failed because other responses use the node's pool.
    pub fn is_refused(&self) -> bool {
        self.share.as_ref().is_some_and(|share| share.is_refused.load(Ordering::Relaxed))
    }

    /// Returns the reservation of the whole response, to be held until that has been sent. A small
    /// response has none.
    pub fn held(&self) -> Option<HeldReservation> {
        let taken = self.share.as_ref()?.taken.lock().take()?;
        Some(ResponseReservation::of(taken).keep(self.used()))
    }
}

impl NodeShare {
    /// Grows the reservation to `bytes`. Returns false if the pool lacks the memory now.
    fn grow(&self, bytes: usize) -> bool {
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        let mut taken = self.taken.lock();
        let has = taken.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let lacks = u32::try_from(bytes.saturating_sub(has)).unwrap_or(u32::MAX);
        let Ok(more) = self.all.clone().try_acquire_many_owned(lacks) else {
            self.is_refused.store(true, Ordering::Relaxed);
            return false;
        };
        match taken.as_mut() {
            Some(taken) => taken.merge(more),
            None => *taken = Some(more),
        }
        true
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
    /// Charges `bytes`. Returns false if fewer are left, or if the node's pool is exhausted.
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

    #[test]
    fn an_answer_takes_a_part_of_the_room_of_all_once_it_is_no_longer_small() {
        let all = Arc::new(Semaphore::new(4 * SMALL_BYTES_MAX));
        let [first, second, small] = [(); 3].map(|()| ResponseBudget::within(all.clone()));
        let answer = first.begin();
        assert!(answer.add(SMALL_BYTES_MAX));
        assert_eq!(all.available_permits(), 4 * SMALL_BYTES_MAX);
        assert!(answer.add(SMALL_BYTES_MAX) && answer.add(SMALL_BYTES_MAX));
        assert_eq!(all.available_permits(), SMALL_BYTES_MAX);
        assert!(!second.begin().add(2 * SMALL_BYTES_MAX) && second.is_refused());
        assert!(small.begin().add(SMALL_BYTES_MAX) && !small.is_refused());
        answer.keep();
        drop(answer);
        let held = first.held();
        assert!(!first.is_refused() && second.held().is_none());
        drop((first, second));
        assert_eq!(all.available_permits(), SMALL_BYTES_MAX, "until it has been sent");
        drop(held);
        assert_eq!(all.available_permits(), 4 * SMALL_BYTES_MAX);
    }
}
