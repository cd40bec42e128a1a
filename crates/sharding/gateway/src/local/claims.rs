//! Makes reads wait for the *claims* on their keys.
//!
//! A claim is the lock that a transaction across ranges holds on a key in two-phase commit, from
//! its prepare until it is committed or aborted there. The transaction may already have committed
//! in another range, so a read of the newest state must wait for it. Follower reads and reads at a
//! fixed *point* (a revision and a time) do not wait.
//!
//! A *range* is a shard, and the `Executor` runs requests on this node's replicas. A `ReadSpec` has
//! the options of a read, such as its consistency level. `Claims::reading` takes the keys and the
//! key intervals that are read.

use std::slice;
use std::time::Duration;

use holdfast_kv::command::LeaseRevoke;
use holdfast_kv::{Claims, ReadPoint};
use holdfast_replica::{ClaimWait, Replica};
use holdfast_runtime::Deadline;
use holdfast_runtime::stages::{Stage, during};

use super::Executor;
use crate::query::{Query, ReadSpec, VersionsQuery};
use crate::types::{ApiError, ReadLevel, TxnEvent};

impl Executor {
    /// Waits for the claims on the keys of a query, and returns the point to read at. The replica
    /// has already confirmed that it is up to date.
    pub(super) async fn await_claims(
        &self,
        replica: &Replica,
        spec: &ReadSpec,
        query: &Query,
        deadline: Deadline,
    ) -> Result<ReadPoint, ApiError> {
        let claims = match query {
            Query::Get(key) | Query::Versions(VersionsQuery { key, .. }) => {
                Claims::reading(slice::from_ref(key), &[])
            }
            Query::GetMany(keys) => Claims::reading(keys, &[]),
            Query::Scan(scan) => Claims::reading(&[], &[(scan.start.clone(), scan.end.clone())]),
            Query::Unchanged(check) => Claims::reading(&check.keys.keys, &check.keys.intervals),
            // A read of a lease waits for the same claims as revoking it would. Those include the
            // claim of a transaction that only detaches a key from the lease.
            Query::Lease { id, .. } => Claims::of(&LeaseRevoke { id: id.0 }.into()),
            _ => Claims::reading(&[], &[]),
        };
        // One read of a request to several ranges, and a read of a lease, wait only for the claims
        // that exist when they begin (`InitialOnly`), not for later ones.
        let ignores_later_claims = spec.is_multi_range || matches!(query, Query::Lease { .. });
        let mode = if ignores_later_claims { ClaimWait::InitialOnly } else { ClaimWait::All };
        let mut waited = Duration::ZERO;
        let point = replica.unclaimed_point(claims, mode, deadline, &mut waited);
        // `during` attributes the wait to a stage in the log of slow requests.
        let point = during(Stage::Claim, point).await;
        self.record_claim_wait(waited);
        point.map_err(|error| self.read_error(replica.options().range, error, spec))
    }

    pub(super) fn record_claim_wait(&self, waited: Duration) {
        if !waited.is_zero() {
            self.observer.transaction(TxnEvent::Waited(waited));
        }
    }
}

/// Whether a query promises the newest state of keys that a transaction can claim.
pub(super) fn respects_claims(spec: &ReadSpec, query: &Query) -> bool {
    let shows_keys = match query {
        Query::Get(_)
        | Query::GetMany(_)
        | Query::Scan(_)
        | Query::Versions(_)
        | Query::Unchanged(_) => true,
        Query::Lease { keys, .. } => *keys,
        // An etcd keyspace has one range.
        Query::Etcd(_)
        | Query::Leases(_)
        | Query::Lock(_)
        | Query::Locks(_)
        | Query::Size(_)
        | Query::Role(_)
        | Query::Authenticate { .. } => false,
    };
    shows_keys && spec.level != ReadLevel::Follower && spec.at.is_none()
}
