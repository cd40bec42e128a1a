//! A memory budget for one kind of large responses, such as those of reads. A response reserves its
//! size until it has been sent.
//!
//! A *tenant*, which is an etcd keyspace with its own CA, gets a *share* of at most half the pool.

use std::sync::Arc;

use holdfast_runtime::Deadline;
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::tls::Tenants;
use tokio::sync::Semaphore;

use super::ResponseReservation;
use crate::errors::ApiError;
use crate::keyed_semaphore::KeyedSemaphore;

/// Semaphores with one permit for each byte. A reservation is capped at the whole pool, or at half
/// its share for a tenant, even if the response is larger.
pub(super) struct Pool {
    pub all: Arc<Semaphore>,
    pub bytes_max: usize,
    tenants: Arc<Tenants>,
    /// The share of each tenant. Its responses take permits both from there and from `all`.
    shares: KeyedSemaphore<String>,
}

impl Pool {
    pub fn new(bytes_max: usize, tenants: &Arc<Tenants>) -> Self {
        let bytes_max = bytes_max.min(Semaphore::MAX_PERMITS);
        let all = Arc::new(Semaphore::new(bytes_max));
        Self { all, bytes_max, tenants: tenants.clone(), shares: KeyedSemaphore::default() }
    }

    /// Returns the semaphore from which a response may reserve as it grows. That bypasses the
    /// shares, so a tenant gets an empty one, and its large responses use [`Self::take`].
    pub fn unshared(&self, keyspace: &str) -> Arc<Semaphore> {
        if self.tenants.has(keyspace) { Arc::new(Semaphore::new(0)) } else { self.all.clone() }
    }

    pub fn try_take(&self, keyspace: &str, bytes: usize) -> Option<ResponseReservation> {
        let (share, permits) = self.share(keyspace, bytes);
        let share = share.map(|share| share.try_acquire_many_owned(permits)).transpose().ok()?;
        Some(ResponseReservation(self.all.clone().try_acquire_many_owned(permits).ok()?, share))
    }

    pub async fn take(
        &self,
        keyspace: &str,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<ResponseReservation, ApiError> {
        let (share, permits) = self.share(keyspace, bytes);
        let taken = async {
            // The share comes first, so that a tenant does not wait in the queue of the others.
            let share = match share {
                Some(share) => Some(share.acquire_many_owned(permits).await.ok()?),
                None => None,
            };
            Some(ResponseReservation(
                self.all.clone().acquire_many_owned(permits).await.ok()?,
                share,
            ))
        };
        let late = |_| ApiError::Deadline("other large responses are still being sent".into());
        let closed = || ApiError::NotReady("the node is stopping".into());
        // Attributes the time from here on to a stage in the log of slow requests.
        let _wait = stages::wait(Stage::Admission);
        deadline.limit(taken).await.map_err(late)?.ok_or_else(closed)
    }

    /// Returns the share of `keyspace` if it is a tenant's, and the permits for `bytes`.
    fn share(&self, keyspace: &str, bytes: usize) -> (Option<Arc<Semaphore>>, u32) {
        let half = self.bytes_max / 2;
        let share =
            self.tenants.has(keyspace).then(|| self.shares.semaphore(keyspace.into(), half));
        // A response that needed the whole share would wait for all others, and block later ones.
        let bytes = bytes.min(if share.is_some() { half / 2 } else { self.bytes_max });
        (share, u32::try_from(bytes).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::tls::TenantSettings;

    use super::*;

    #[test]
    fn the_largest_answer_of_a_tenant_fits_beside_another_and_within_its_half() {
        let tenants = Arc::<Tenants>::default();
        let client_ca = include_bytes!("../../../../serving/node/tests/data/ca.crt");
        tenants.replace(
            &[TenantSettings { name: "red", client_ca, ..<_>::default() }],
            <_>::default(),
        );
        let pool = Pool::new(100, &tenants);
        let _held = [1, usize::MAX].map(|bytes| pool.try_take("red", bytes).unwrap());
        assert!(pool.try_take("red", 25).is_none() && pool.try_take("other", 74).is_some());
    }
}
