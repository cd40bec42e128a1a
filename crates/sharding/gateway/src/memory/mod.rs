//! Bounds the memory that the large responses of a node use together.
//!
//! A response of more than 1 MiB holds a *reservation* until it has been sent. There are two pools,
//! `assembled` and `reads`, so that a client that is slow to receive a long list cannot keep all
//! others from reading a long value.
//!
//! * A response that takes several reads reserves its maximum size from `assembled` before it reads
//!   anything, and later releases the rest. So it never waits for memory while it holds some, and
//!   requests queue instead of being rejected. Beyond that, it may take spare memory, for which it
//!   never waits.
//! * The size of any other read is known only afterwards. It then reserves from `reads`. If that is
//!   exhausted, the result is dropped, and the request waits and reads again.
//! * The response to a write cannot be produced again. It reserves from `reads` if it can, so that
//!   reads wait for it, and is sent in any case.
//!
//! A response to another node reserves nothing, so no node waits for the memory of another. The
//! connection between them is the bound: responses are produced only as fast as they are sent.

mod batch;
mod pool;

use std::sync::Arc;

use holdfast_model::limits::{REQUEST_BYTES_MAX, RESPONSE_MEMORY_BYTES_MAX};
use holdfast_runtime::Deadline;
use holdfast_runtime::tls::Tenants;
use tokio::sync::OwnedSemaphorePermit;

use crate::errors::ApiError;
use pool::Pool;

pub(crate) use batch::{ResponseBudget, too_large};

/// Size in bytes of the largest response that needs no reservation.
pub(crate) const SMALL_BYTES_MAX: usize = 1 << 20;

/// The reservation of a response that is being read: in the node's pool, and for a *tenant* (an
/// etcd keyspace with its own CA) also in its *share*, the part of the pool that one tenant may
/// use.
#[derive(Debug)]
pub struct ResponseReservation(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// The reservation of a response that was read. It is attached to the HTTP response as an
/// extension, and so is held until the response has been sent.
#[derive(Clone, Debug)]
pub struct HeldReservation {
    _reservation: Arc<ResponseReservation>,
}

/// Reservations do not affect the equality of responses.
impl PartialEq for HeldReservation {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

/// The error for a response that cannot stay in memory, because the pool is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolExhausted;

impl ResponseReservation {
    /// Creates a reservation from `taken`, which has one permit for each byte.
    pub fn of(taken: OwnedSemaphorePermit) -> Self {
        Self(taken, None)
    }

    /// The largest size that the response may have, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.num_permits()
    }

    /// Releases the memory that a response of `bytes` does not need.
    pub fn keep(mut self, bytes: usize) -> HeldReservation {
        for reservation in std::iter::once(&mut self.0).chain(&mut self.1) {
            drop(reservation.split(reservation.num_permits().saturating_sub(bytes)));
        }
        HeldReservation { _reservation: Arc::new(self) }
    }
}

/// The memory that the large responses of a node share. Each of its two pools is as large as the
/// node's budget for incoming requests. The methods take the name of a keyspace to find its
/// tenant's share; an empty name uses no share.
pub(crate) struct ResponseMemory {
    /// For responses that are assembled from several reads.
    assembled: Pool,
    /// For the other large responses.
    reads: Pool,
}

impl ResponseMemory {
    pub(crate) fn new(bytes_max: usize, tenants: &Arc<Tenants>) -> Self {
        Self { assembled: Pool::new(bytes_max, tenants), reads: Pool::new(bytes_max, tenants) }
    }

    /// Returns the budget for the response to a batch read of many keys, which reserves from
    /// `reads` as it grows.
    pub(crate) fn batch_budget(&self, keyspace: &str) -> ResponseBudget {
        ResponseBudget::within(self.reads.unshared(keyspace))
    }

    /// Waits to reserve the maximum size of a response that takes several reads.
    pub(crate) async fn reserve_max_response(
        &self,
        keyspace: &str,
        deadline: Deadline,
    ) -> Result<ResponseReservation, ApiError> {
        self.assembled.take(keyspace, RESPONSE_MEMORY_BYTES_MAX, deadline).await
    }

    /// Waits to reserve exactly `bytes` from `assembled`.
    pub(crate) async fn reserve_response(
        &self,
        keyspace: &str,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<HeldReservation, ApiError> {
        Ok(self.assembled.take(keyspace, bytes, deadline).await?.keep(bytes))
    }

    /// Reserves `bytes` from `assembled` without waiting, but only if half of the pool stays free.
    pub(crate) fn try_reserve_spare(
        &self,
        keyspace: &str,
        bytes: usize,
    ) -> Option<HeldReservation> {
        if self.assembled.all.available_permits().checked_sub(bytes)? < self.assembled.bytes_max / 2
        {
            return None;
        }
        let reservation = self.assembled.try_take(keyspace, bytes)?;
        // Half of a tenant's share stays free too.
        let left = reservation.1.as_ref().map(|share| share.semaphore().available_permits());
        left.is_none_or(|left| left >= self.assembled.bytes_max / 4)
            .then(|| reservation.keep(bytes))
    }

    /// Reserves memory for a response of `bytes` that a single read has returned, unless it is
    /// small.
    pub(crate) fn try_reserve_read(
        &self,
        keyspace: &str,
        bytes: usize,
    ) -> Result<Option<HeldReservation>, PoolExhausted> {
        if bytes <= SMALL_BYTES_MAX {
            return Ok(None);
        }
        self.reads
            .try_take(keyspace, bytes)
            .map(|reservation| Some(reservation.keep(bytes)))
            .ok_or(PoolExhausted)
    }

    /// Reserves memory for the large response to a write, if the pool has it.
    pub(crate) fn reserve_write_response(
        &self,
        keyspace: &str,
        bytes: usize,
    ) -> Option<HeldReservation> {
        if bytes <= SMALL_BYTES_MAX {
            return None;
        }
        let take = |bytes| self.reads.try_take(keyspace, bytes);
        Some(take(bytes).or_else(|| take(0))?.keep(bytes))
    }

    /// Waits to reserve the largest response of a single read. The caller must hold no reservation.
    ///
    /// # Errors
    /// As [`Self::reserve_max_response`].
    pub(crate) async fn reserve_read(
        &self,
        keyspace: &str,
        deadline: Deadline,
    ) -> Result<ResponseReservation, ApiError> {
        self.reads.take(keyspace, REQUEST_BYTES_MAX, deadline).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Elsewhere, gateway_beside};

    #[test]
    fn reads_wait_for_what_writes_return_and_writes_wait_for_nothing() {
        let gateway = gateway_beside(Arc::new(Elsewhere::default()), 1);
        assert_eq!(gateway.reserve_write_response("", SMALL_BYTES_MAX), None);
        let long = 2 * SMALL_BYTES_MAX;
        let told = gateway.reserve_write_response("", long).unwrap();
        assert_eq!(gateway.try_reserve_read("", long), Err(PoolExhausted));
        assert!(gateway.reserve_write_response("", long).is_some());
        assert_eq!(
            gateway.try_reserve_read("", long),
            Err(PoolExhausted),
            "the first one has not been sent"
        );
        drop(told);
        assert!(gateway.try_reserve_read("", long).is_ok());
    }

    #[tokio::test]
    async fn an_answer_keeps_what_it_needs_until_it_has_left() {
        let all = Arc::new(tokio::sync::Semaphore::new(100));
        let reservation =
            ResponseReservation::of(all.clone().acquire_many_owned(80).await.unwrap());
        assert_eq!((reservation.bytes(), all.available_permits()), (80, 20));
        let held = reservation.keep(30);
        assert_eq!(all.available_permits(), 70);
        let other = held.clone();
        drop(held);
        assert_eq!(all.available_permits(), 70);
        drop(other);
        assert_eq!(all.available_permits(), 100);
        let reservation =
            ResponseReservation::of(all.clone().acquire_many_owned(80).await.unwrap());
        let _held = reservation.keep(90);
        assert_eq!(all.available_permits(), 20, "it is not larger than its room");
    }
}
