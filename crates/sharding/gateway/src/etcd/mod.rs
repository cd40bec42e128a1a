//! The requests that only *etcd keyspaces* have: reads with etcd's semantics, status and hashes.
//!
//! A keyspace is a named collection of keys. An etcd keyspace serves etcd's API, and has exactly
//! one range, so that one revision orders all its changes.
//!
//! A *range* is a shard, replicated by one Raft group. The `Topology` is this node's view of the
//! cluster, and its `local` part has the node's own replicas. A *monotonic* read may use any
//! replica, but returns nothing older than this node has returned before.

mod login;

use std::sync::Arc;
use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::Revision;
use holdfast_replica::{DefragmentState, Replica};

use crate::admission::Admission;
use crate::auth::{Keys, Verb};
use crate::disk::{DiskReader, ReadKind};
use crate::permissions::Authorizer;
use crate::query::{Query, QueryResult};
use crate::router::Router;
use crate::topology::{Topology, not_hosted};
use crate::types::{
    ApiError, ApiResponse, CallContext, EtcdRead, Header, KeyspaceStatus, RequiredRole,
};
use crate::validation::{Validator, check_options};

/// Interval at which a request checks whether its defragmentation has finished.
const DEFRAGMENT_POLL: Duration = Duration::from_millis(20);

/// Serves the requests that only etcd keyspaces have.
pub(crate) struct EtcdService {
    /// Checks that a caller may use a keyspace, and has a role there.
    pub admission: Arc<Admission>,
    /// Sends a request to a replica that can serve it, and retries.
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    /// Checks requests against the size limits.
    pub validator: Arc<Validator>,
    pub disk: Arc<DiskReader>,
}

impl EtcdService {
    /// Serves [`crate::api::Gateway::etcd_read`].
    pub(crate) async fn etcd_read(
        &self,
        call: &CallContext,
        request: EtcdRead,
    ) -> Result<ApiResponse<kv::EtcdOutcome>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let EtcdRead { keyspace, txn, read } = request;
        check_options(&read)?;
        self.authorizer.allow_etcd(call, &keyspace, &txn)?;
        // `locator` is the address of the range, and `spec` the consistency that the read needs.
        let locator = self.topology.etcd_range(&keyspace)?;
        let spec = self.topology.read_spec(locator, &read, None);
        self.validator.validate(&call.identity, &kv::Command::single(txn.clone()))?;
        let served = self.router.read_monotonic(call, locator, &spec, &Query::Etcd(txn)).await?;
        match served.reply {
            QueryResult::Etcd(Ok(value)) => Ok(ApiResponse { header: served.header, value }),
            other => Err(ApiError::unexpected("etcd", &other)),
        }
    }

    /// Returns the revision, alarms and usage of a keyspace, and whether it has a leader, as far as
    /// this node knows.
    pub(crate) fn keyspace_status(&self, keyspace: &str) -> KeyspaceStatus {
        let map = self.topology.map.peek();
        let ranges = map.ranges_of(keyspace).unwrap_or_default();
        // An unknown keyspace, or one of several ranges, is assumed to have a leader.
        let [range] = ranges.as_slice() else {
            return KeyspaceStatus { has_leader: true, ..KeyspaceStatus::default() };
        };
        // The size of the keyspace's data, if it has a quota.
        let usage = self.topology.local.usage(range.keyspace);
        let Some(replica) = self.topology.local_voter(range.id) else {
            let has_leader = range.leader.is_some() && !self.router.is_leaderless(range);
            return KeyspaceStatus { has_leader, usage, ..KeyspaceStatus::default() };
        };
        KeyspaceStatus {
            header: Some(self.monotonic_header(&replica)),
            oldest: replica.reader().compacted(),
            // Counts only a leader that has been in contact lately.
            has_leader: replica.is_led(),
            alarms: replica.reader().alarms(),
            usage,
        }
    }

    /// Returns whether a keyspace of one range accepts writes, or why it does not.
    pub(crate) fn keyspace_availability(&self, keyspace: &str) -> holdfast_wire::v1::Availability {
        let only = match self.topology.map.peek().ranges_of(keyspace).as_deref() {
            Ok([range]) => Some(range.id),
            _ => None,
        };
        only.map(|range| self.topology.local.availability(range)).unwrap_or_default()
    }

    /// Returns the hash of all keys at `revision` in this node's replica, to compare replicas.
    pub(crate) async fn history_hash(
        &self,
        call: &CallContext,
        keyspace: &str,
        revision: Revision,
    ) -> Result<ApiResponse<kv::HistoryHash>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        self.authorizer.allow(call, Verb::Admin, keyspace, Keys::None)?;
        let range = self.topology.resolve(self.topology.etcd_range(keyspace)?)?.range;
        let replica = self.topology.local.replica(range).ok_or_else(|| not_hosted(range))?;
        self.authorizer.allow_role(&replica, &call.identity, RequiredRole::Administrator)?;
        let hash = move |reader: &kv::Reader| reader.history_hash(revision);
        let value =
            self.disk.read_disk(ReadKind::FullScan, call.deadline, replica.reader(), hash).await?;
        Ok(ApiResponse { header: self.own_header(&replica), value })
    }

    /// Frees the disk space of compacted history in this node's replica, if it has one.
    pub(crate) async fn defragment(
        &self,
        call: &CallContext,
        keyspace: &str,
    ) -> Result<(), ApiError> {
        self.admission.require(call, keyspace, RequiredRole::Administrator).await?;
        let range = self.topology.resolve(self.topology.etcd_range(keyspace)?)?.range;
        let Some(replica) = self.topology.local.replica(range) else { return Ok(()) };
        let begun = replica.defragment().await;
        drop(replica);
        while !call.deadline.has_passed() {
            let reason = match begun.state() {
                DefragmentState::Done => return Ok(()),
                DefragmentState::Running => {
                    // A node that is shutting down must not wait for this request.
                    self.topology.local.check_serving()?;
                    holdfast_runtime::sleep(DEFRAGMENT_POLL).await;
                    continue;
                }
                DefragmentState::NoSpace => "not enough disk space to rewrite the remaining data; \
                                             delete and compact more, or enlarge the volume"
                    .to_owned(),
                DefragmentState::Failed(reason) => reason,
            };
            return Err(ApiError::FailedPrecondition(format!("cannot defragment: {reason}")));
        }
        Err(ApiError::Deadline("the defragmentation continues in the background".into()))
    }

    /// The current header of a keyspace of one range, at no revision older than one that this node
    /// has already returned.
    fn monotonic_header(&self, replica: &Replica) -> Header {
        let header = self.own_header(replica);
        let seen = self.router.seen_revision(replica.options().range);
        Header { revision: header.revision.max(seen), ..header }
    }

    /// The header of a replica's own state.
    fn own_header(&self, replica: &Replica) -> Header {
        let point = replica.reader().point();
        let revision = point.revision;
        let clock_ms = point.clock_ms;
        Header { revision, clock_ms, ..self.topology.header_of(replica) }
    }
}
