//! Shares consistent cuts among snapshot scans, and limits their rate.
//!
//! A *cut* is one revision of each range (shard), which together are the state at one instant. The
//! leader of range 0, the metadata range, takes all cuts. A snapshot scan reads all ranges of a
//! keyspace at one cut. Each cut briefly pauses writers, so the scans that wait at the same time
//! use the same cut.
//!
//! Invariants:
//! * A scan gets only a cut that began after its request arrived. An earlier one could lack an
//!   acknowledged write.
//! * Each keyspace has its own cuts, so an unavailable keyspace does not fail the scans of others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1;
use tokio::sync::{OnceCell, Semaphore};

/// Shortest time between the starts of two cuts for scans, of any keyspaces.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of scans that wait for a cut.
const SCANS_WAITING_MAX: usize = 16_384;

/// A cut; `None` if this node does not lead range 0.
type CutOutcome = Option<v1::CutResponse>;

/// The scans that wait for a cut at the leader of range 0.
pub(super) struct SharedCuts {
    permits: Semaphore,
    /// The next cut of each keyspace, until it begins. A lock, because requests arrive on any
    /// thread.
    next: Mutex<BTreeMap<String, Weak<OnceCell<CutOutcome>>>>,
    /// The earliest start of a cut. Held while waiting for it, so that keyspaces are served in
    /// order.
    start: tokio::sync::Mutex<Option<Deadline>>,
}

impl SharedCuts {
    pub(super) fn new() -> Self {
        let permits = Semaphore::new(SCANS_WAITING_MAX);
        Self { permits, next: Mutex::default(), start: tokio::sync::Mutex::default() }
    }

    /// Returns the next cut of `keyspace`. One of the waiting scans runs its `take`. If that fails
    /// or is cancelled, another one takes over.
    pub(super) async fn next(
        &self,
        keyspace: &str,
        deadline: Deadline,
        take: impl Future<Output = Result<CutOutcome, ApiError>>,
    ) -> Result<CutOutcome, ApiError> {
        let _permit = self.permits.try_acquire().map_err(|_| ApiError::Overloaded {
            what: format!("{SCANS_WAITING_MAX} snapshot scans are waiting for a cut"),
            retry_after: INTERVAL_MIN,
        })?;
        let cut = self.join(keyspace);
        let taken = cut.get_or_try_init(|| async {
            self.await_rate_limit().await;
            self.next.lock().retain(|_, next| !next.ptr_eq(&Arc::downgrade(&cut)));
            take.await
        });
        let late = |_| ApiError::Deadline("the snapshot scan was waiting for a cut".into());
        deadline.limit(taken).await.map_err(late)?.cloned()
    }

    /// Returns the cell for the result of the keyspace's next cut, which all waiting scans share.
    fn join(&self, keyspace: &str) -> Arc<OnceCell<CutOutcome>> {
        let mut next = self.next.lock();
        if let Some(cut) = next.get(keyspace).and_then(Weak::upgrade) {
            assert!(!cut.initialized(), "a scan joins only a cut that has not been taken");
            return cut;
        }
        next.retain(|_, cut| cut.strong_count() > 0);
        let cut = Arc::default();
        next.insert(keyspace.to_owned(), Arc::downgrade(&cut));
        cut
    }

    async fn await_rate_limit(&self) {
        let mut start = self.start.lock().await;
        if let Some(earliest) = *start {
            sleep(earliest.remaining()).await;
        }
        *start = Some(Deadline::after(INTERVAL_MIN));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use holdfast_model::millis;

    use super::*;

    /// Runs scans with a keyspace, an arrival and a timeout in ms. Each cut takes 100 ms. Returns
    /// the time at which the cut of each scan began.
    async fn starts(scans: &[(&str, u64, u64)]) -> Vec<Option<u64>> {
        let (cuts, ms) = (SharedCuts::new(), Duration::from_millis);
        let end = Deadline::after(ms(60_000));
        let scan = async |&(keyspace, arrival_ms, timeout_ms): &(&str, u64, u64)| {
            sleep(ms(arrival_ms)).await;
            let take = async {
                let wall_ms = 60_000 - millis(end.remaining());
                sleep(ms(100)).await;
                Ok(Some(v1::CutResponse { wall_ms, ..<_>::default() }))
            };
            Some(cuts.next(keyspace, Deadline::after(ms(timeout_ms)), take).await.ok()??.wall_ms)
        };
        join_all(scans.iter().map(scan)).await
    }

    #[tokio::test(start_paused = true)]
    async fn scans_share_the_next_cut_and_one_begins_per_second() {
        let scans = [("a", 0), ("a", 50), ("b", 60), ("a", 900), ("a", 1_050)];
        let starts = starts(&scans.map(|(keyspace, at_ms)| (keyspace, at_ms, 5_000))).await;
        assert_eq!(starts, [0, 1_000, 2_000, 1_000, 3_000].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn scan_takes_over_from_one_that_gives_up() {
        let scans = [("a", 0, 5_000), ("a", 10, 500), ("a", 20, 1_030), ("a", 30, 5_000)];
        assert_eq!(starts(&scans).await, [Some(0), None, None, Some(2_000)]);
    }
}
