//! Fails reads that wait for an unreachable node, so that they can be retried elsewhere.
//!
//! A connection can fail in one direction only. A replica may then obtain a read index and never
//! receive the entries up to it, or receive entries and be unable to ask for a read index.
//!
//! A *range* is a shard, and a `Locator` addresses one by its ID or by a key hash. A `ReadSpec` has
//! the requirements of a read. At the level `Follower`, a replica serves it without the leader once
//! it has reached the *point* (revision and time) in `spec.min`. `ReplicationState::Current` means
//! that the replica votes, hears from its leader and keeps up.
//!
//! `topology` is this node's view of the cluster, and `topology.local_voter` returns its own
//! replica of a range if that votes. `forward` has the connections to other nodes.

use std::time::Duration;

use holdfast_model::{RangeId, ReplicaRole};
use holdfast_replica::{Replica, ReplicationState};
use holdfast_runtime::sleep;

use super::Router;
use crate::query::{Query, ReadResponse, ReadSpec};
use crate::topology::Locator;
use crate::types::{ApiError, CallContext, ReadLevel};

/// Interval at which a waiting read checks whether it can still succeed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a scan waits for a range even if none of its other voters is connected.
const SCAN_PATIENCE: Duration = Duration::from_secs(2);

impl Router {
    /// Returns an error once `replica` is too disconnected to serve the read. It never returns
    /// while the read can still succeed.
    pub(super) async fn wait_until_disconnected(
        &self,
        replica: &Replica,
        spec: &ReadSpec,
    ) -> ApiError {
        loop {
            sleep(POLL_INTERVAL).await;
            let receives = replica.replication_state() == ReplicationState::Current;
            let is_stranded = match spec.level {
                ReadLevel::Follower => !receives && lacks_point(replica, spec),
                _ => !receives || !self.reaches_leader(replica),
            };
            if is_stranded {
                let range = replica.options().range.0;
                let why = "this node is not connected to its leader";
                return ApiError::NoQuorum(format!("range {range} cannot confirm the read: {why}"));
            }
        }
    }

    /// Whether this node is connected to the leader that `replica` knows, if it knows one.
    fn reaches_leader(&self, replica: &Replica) -> bool {
        let leader = replica.leader().leader.map(|(_, node)| node);
        let remote = leader.filter(|node| *node != self.topology.local.node());
        remote.is_none_or(|node| self.forward.is_connected(node))
    }

    /// Like [`Self::read`], but fails once the read needs another voter and none is connected. A
    /// page of a scan may take long for good reasons, so clients wait for it for most of their
    /// deadline before they ask another node.
    pub(crate) async fn read_for_scan(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        spec: &ReadSpec,
        query: &Query,
    ) -> Result<ReadResponse, ApiError> {
        let unreachable = async {
            sleep(SCAN_PATIENCE).await;
            loop {
                sleep(POLL_INTERVAL).await;
                let Ok(range) = self.topology.resolve(locator).map(|target| target.range) else {
                    continue;
                };
                let is_local = spec.level == ReadLevel::Follower
                    && self
                        .topology
                        .local_voter(range)
                        .is_some_and(|replica| !lacks_point(&replica, spec));
                if !is_local && self.reaches_no_voter(range) {
                    return format!(
                        "this node cannot reach any other replica of range {}",
                        range.0
                    );
                }
            }
        };
        tokio::select! {
            biased;
            response = self.read(call, locator, spec, query) => response,
            reason = unreachable => Err(ApiError::NoQuorum(reason)),
        }
    }

    /// Whether `range` needs voters on other nodes, and this node is connected to none of them.
    fn reaches_no_voter(&self, range: RangeId) -> bool {
        let here = self.topology.local.node();
        let map = self.topology.routes();
        let replicas = map.ranges.get(&range).into_iter().flat_map(|range| &range.replicas);
        let voters = replicas.filter(|replica| replica.role == ReplicaRole::Voter);
        let mut nodes = voters.map(|replica| replica.node).filter(|node| *node != here).peekable();
        nodes.peek().is_some() && nodes.all(|node| !self.forward.is_connected(node))
    }
}

/// Whether `replica` has not reached the minimum revision and time that a read requires.
fn lacks_point(replica: &Replica, spec: &ReadSpec) -> bool {
    let point = replica.reader().point();
    spec.min.is_some_and(|min| point.revision < min.revision || point.clock_ms < min.clock_ms)
}
