//! Sends a command to all ranges (shards) of a keyspace, when the keyspace is created, or when
//! another one takes its name, as in a restore.
//!
//! There are three commands:
//! * `Suspend` makes a range reject all clients.
//! * `Advance` raises its revision to a minimum, the *floor*. The floor is derived from the wall
//!   time, so that it exceeds every revision that clients may have seen under the keyspace's name.
//! * `Resume` makes it serve clients again.
//!
//! Commands can be delayed, so each has a fencing token, its *order*. For example, a range that has
//! executed a `Resume` of order 57 ignores a late `Suspend` of order 52. The order is a revision of
//! range 0, which stores the cluster's metadata. `Records` is a copy of that metadata, and
//! `SystemStore` is the client of range 0, which also sends commands to the other ranges.

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_env::defect;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{Advance, Resume, Suspend};
use holdfast_kv::{Operation, Outcome};
use holdfast_model::{KeyspaceKind, RangeId};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1;

use super::dropping::id_of;
use crate::system_range::POLL;
use crate::system_range::layout::Records;
use crate::system_range::store::{ACCESS_TIMEOUT, SystemStore};

/// Maximum number of concurrent requests to ranges.
pub(super) const CONCURRENT_REQUESTS: usize = 64;
/// The order of a probe, a command that changes nothing. Real commands have higher orders, because
/// the bootstrap uses the first revisions of range 0.
const PROBE_ORDER: u64 = 2;

/// The state of all ranges of a keyspace after a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangesSummary {
    /// The highest revision.
    pub(super) revision: u64,
    /// Whether all are empty. Only a suspension examines this.
    pub(super) is_empty: bool,
    /// The number of two-phase commits that are prepared but not finished, summed over the ranges.
    parts: u64,
}

/// Sends commands that all have the same order. Each fails unless all ranges have carried it out,
/// and can be repeated.
pub(super) struct RangeCommands<'a> {
    pub(super) store: &'a SystemStore,
    pub(super) records: &'a Records,
    /// A revision of range 0. Ranges ignore commands with a lower order than they have seen.
    pub(super) order: u64,
}

impl RangeCommands<'_> {
    /// Suspends the ranges of a keyspace, and waits until its transactions have finished: until
    /// then, they can still change it.
    pub(super) async fn suspend(
        &self,
        keyspace: &KeyspaceRecord,
    ) -> Result<RangesSummary, ApiError> {
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        loop {
            let suspend = Suspend { order: self.order }.into();
            let summary = self.send(keyspace, suspend, Some(true)).await?;
            // `defect!` is a seeded bug that only tests enable: transactions are not waited for.
            if summary.parts == 0 || defect!(SWAP_WITH_PARTS) {
                return Ok(summary);
            }
            if deadline.has_passed() {
                return Err(ApiError::NotReady("waiting for a transaction to finish".into()));
            }
            sleep(POLL).await;
        }
    }

    /// Resumes the ranges of a keyspace, except those whose data a recovery has yet to restore.
    pub(super) async fn resume(&self, keyspace: &KeyspaceRecord) -> Result<(), ApiError> {
        self.send(keyspace, Resume { order: self.order }.into(), Some(false)).await.map(drop)
    }

    /// Raises the revisions of a keyspace to `floor`, if they are lower. With `outdates_leases`,
    /// its existing leases can no longer be renewed.
    pub(super) async fn advance(
        &self,
        keyspace: &KeyspaceRecord,
        floor: u64,
        outdates_leases: bool,
    ) -> Result<(), ApiError> {
        let advance = Advance { floor, order: self.order, outdates_leases };
        self.send(keyspace, advance.into(), None).await.map(drop)
    }

    /// Sends `operation` to every range. `suspended` is the state that each must be in afterwards;
    /// `None` accepts both.
    async fn send(
        &self,
        keyspace: &KeyspaceRecord,
        operation: Operation,
        suspended: Option<bool>,
    ) -> Result<RangesSummary, ApiError> {
        let mut commands = Vec::new();
        for range in ranges_of(self.records, keyspace)? {
            // A `Resume` skips the `unfilled` ranges: a disaster recovery has created them empty,
            // and their data is not restored yet.
            if suspended != Some(false) || !self.records.unfilled.contains(&range) {
                commands.push(self.send_one(range, operation.clone(), suspended));
            }
        }
        let add = |all: RangesSummary, one: RangesSummary| async move {
            let revision = all.revision.max(one.revision);
            Ok(RangesSummary {
                revision,
                is_empty: all.is_empty && one.is_empty,
                parts: all.parts + one.parts,
            })
        };
        let none = RangesSummary { revision: 0, is_empty: true, parts: 0 };
        stream::iter(commands).buffer_unordered(CONCURRENT_REQUESTS).try_fold(none, add).await
    }

    async fn send_one(
        &self,
        range: RangeId,
        operation: Operation,
        expected: Option<bool>,
    ) -> Result<RangesSummary, ApiError> {
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let outcome = self.store.command_range(range, operation, deadline).await;
        let failed = |why: String| ApiError::NoQuorum(format!("range {} {why}", range.0));
        match outcome.map_err(|error| failed(format!("is unavailable ({error})")))? {
            // All three commands respond with `Filled`, the state of the range.
            Outcome::Filled { suspended, revision, is_empty, parts, .. }
                if expected.is_none_or(|expected| expected == suspended) =>
            {
                Ok(RangesSummary { revision: revision.0, is_empty, parts })
            }
            Outcome::Filled { .. } => Err(failed("has received a later command".into())),
            other => Err(ApiError::unexpected("range command", &other)),
        }
    }
}

/// Checks that every range of a keyspace commits commands, without interrupting its clients, and
/// that a floor above its revisions would not exceed the maximum revision.
pub(super) async fn probe(
    store: &SystemStore,
    records: &Records,
    keyspace: &KeyspaceRecord,
) -> Result<(), ApiError> {
    let commands = RangeCommands { store, records, order: PROBE_ORDER };
    let unchanged = Advance { floor: 0, order: PROBE_ORDER, outdates_leases: false };
    let summary = commands.send(keyspace, unchanged.into(), None).await?;
    store.floor(kind_of(keyspace), summary.revision + 1).map(drop)
}

/// Returns whether a keyspace is empty now, without interrupting its clients.
pub(super) async fn probe_emptiness(
    store: &SystemStore,
    records: &Records,
    keyspace: &KeyspaceRecord,
) -> Result<bool, ApiError> {
    probe(store, records, keyspace).await?;
    // After the probe, the ranges ignore a suspension of this order, but still report their state.
    let order = PROBE_ORDER - 1;
    let commands = RangeCommands { store, records, order };
    Ok(commands.send(keyspace, Suspend { order }.into(), None).await?.is_empty)
}

pub(super) fn kind_of(record: &KeyspaceRecord) -> KeyspaceKind {
    match record.keyspace.as_ref().map(v1::Keyspace::kind) {
        Some(v1::KeyspaceKind::Etcd) => KeyspaceKind::Etcd,
        _ => KeyspaceKind::Native,
    }
}

/// Returns the ranges of a keyspace, if they cover the ring.
pub(super) fn ranges_of(
    records: &Records,
    keyspace: &KeyspaceRecord,
) -> Result<Vec<RangeId>, ApiError> {
    let published = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    let mut ranges: Vec<_> = published.filter(|of| of.keyspace_id == id_of(keyspace)).collect();
    ranges.sort_by_key(|range| range.start);
    let end = ranges.iter().try_fold(0, |end, range| (range.start == end).then_some(range.end));
    if ranges.is_empty() || end != Some(0) {
        return Err(ApiError::NotReady("not all ranges of the keyspace are known yet".into()));
    }
    Ok(ranges.iter().map(|range| RangeId(range.id)).collect())
}
