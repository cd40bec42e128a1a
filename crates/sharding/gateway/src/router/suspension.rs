//! Retries requests to a *suspended* range, which rejects all clients.
//!
//! A range is suspended during a restore, and when another keyspace takes over the name of its
//! keyspace. In the second case, a refreshed cluster map routes the request to the replacement.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::Deadline;

use crate::types::{CallContext, ClusterAdmin};

/// Longest time for which a request is repeated while its range is suspended. A replacement takes
/// less, so that it only delays requests; a restore takes much longer than any client would wait.
pub(super) const SUSPENDED_WAIT: Duration = Duration::from_secs(2);
/// Minimum time between two refreshes of the map, and the time limit of each.
const REFRESH_EVERY: Duration = Duration::from_millis(250);

/// Refreshes the map for requests that meet a suspended range, at a bounded rate.
pub(super) struct MapRefresher {
    cluster: Arc<dyn ClusterAdmin>,
    /// The earliest time of the next refresh. Locked for one comparison.
    next: Mutex<Option<Deadline>>,
}

impl MapRefresher {
    pub(super) fn new(cluster: Arc<dyn ClusterAdmin>) -> Self {
        Self { cluster, next: Mutex::default() }
    }

    /// Brings the map up to date, unless another request has just done so.
    pub(super) async fn refresh(&self, call: &CallContext) {
        let due = Deadline::after(REFRESH_EVERY);
        {
            let mut next = self.next.lock();
            if next.is_some_and(|next| !next.has_passed()) {
                return;
            }
            *next = Some(due);
        }
        let deadline = due.min(Deadline::after(call.deadline.remaining() / 4));
        let call = CallContext { deadline, ..call.clone() };
        // If range 0, which stores the map, is unavailable, the request continues with the old map.
        let _ = self.cluster.catch_up(&call).await;
    }
}
