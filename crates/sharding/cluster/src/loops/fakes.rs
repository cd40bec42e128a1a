//! Fakes of a node without replicas: its files in memory, and two peers that respond at once.
//!
//! They serve the unit tests of the cluster's control loops. The *map* lists the cluster's nodes
//! and shards. The *store id* identifies a data directory. `recovery` is the record of disaster
//! recoveries. A *newcomer* is a node that has joined and has not been ready since. `Room` is a
//! level of free disk space. Here, a node's `membership` is its cluster ID and node ID. The
//! *cluster version* selects the formats and features that the nodes use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, ready};
use holdfast_env::lock::Mutex;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId, StoreId};
use holdfast_replica::{GroupId, HostedReplica};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::system::v1::{
    FoundingPlan as BootstrapPlan, KnownNode, RemovedReplica, ReplicaDescriptor,
};
use holdfast_wire::v1::{MapResponse, Node};

use crate::deps::{
    DigestStream, DiskStatus, LoadMonitor, LocalReplicas, NodeFiles, PeerTransport,
    PendingResponse, RangeLoad, RecoveringReplicas, SnapshotSlots,
};

/// The cluster of the other nodes.
pub(super) const CLUSTER: ClusterId = ClusterId(7);
/// The addresses of the other nodes. The first has revision 9 of the map, the second revision 8.
pub(super) const SEEDS: [&str; 2] = ["a:1", "b:1"];

/// The store id with which every address responds.
pub(super) const STORE: [u8; 16] = [9; 16];

/// Implements methods that the loops under test must not call.
macro_rules! never_called {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self $(, _: $argument)*) $(-> $result)? {
            unreachable!("{} is not called", stringify!($name))
        })*
    };
}

/// Files that record every write.
#[derive(Default)]
pub(super) struct Files {
    pub(super) membership: Mutex<Option<(ClusterId, NodeId)>>,
    pub(super) writes: Mutex<Vec<String>>,
}

impl NodeFiles for Files {
    fn membership(&self) -> Option<(ClusterId, NodeId)> {
        *self.membership.lock()
    }

    fn store(&self) -> StoreId {
        StoreId(5)
    }

    fn join(&self, cluster: ClusterId, node: NodeId) -> Result<(), String> {
        self.writes.lock().push(format!("node {}", node.0));
        *self.membership.lock() = Some((cluster, node));
        Ok(())
    }

    fn known_addresses(&self) -> Vec<String> {
        Vec::new()
    }

    fn save_map(&self, map: &MapResponse) -> Result<(), String> {
        self.writes.lock().push(format!("map {}", map.revision));
        Ok(())
    }

    fn load_bootstrap_plan(&self) -> Result<Option<BootstrapPlan>, String> {
        Ok(None)
    }

    /// Logs that the node has switched to this cluster version, which selects the data formats.
    fn raise_version(&self, version: u32) -> Result<(), String> {
        self.writes.lock().push(format!("version {version}"));
        Ok(())
    }

    fn recovery(&self) -> Arc<wire::RecoveryRecord> {
        Arc::default()
    }

    fn set_newcomer(&self, _: bool) -> Result<(), String> {
        Ok(())
    }

    never_called! {
        is_newcomer() -> Result<bool, String>;
        known_nodes() -> Vec<KnownNode>;
        store_recovery(wire::RecoveryRecord) -> Result<(), String>;
        save_bootstrap_plan(&BootstrapPlan) -> Result<(), String>;
        delete_bootstrap_plan() -> Result<(), String>;
    }
}

/// The nodes at [`SEEDS`], at cluster version 3. They refuse the first request to join.
#[derive(Default)]
pub(super) struct Network {
    /// The addresses that got a request for their map, or a join request.
    pub(super) asked: Mutex<Vec<String>>,
    /// The nodes to which connections are kept.
    pub(super) nodes: Mutex<Vec<NodeId>>,
    /// The newest version of each member that responds.
    pub(super) newest: Mutex<BTreeMap<NodeId, u32>>,
    /// The disk space of each connected node. As in earlier releases, they do not report which
    /// peers they reach.
    pub(super) space_levels: Mutex<BTreeMap<NodeId, wire::Room>>,
}

impl PeerTransport for Network {
    fn set_nodes(&self, nodes: &BTreeMap<NodeId, String>) {
        *self.nodes.lock() = nodes.keys().copied().collect();
    }

    fn probe<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, Result<wire::HandshakeResponse, String>> {
        let map = map_at(address);
        let answer = wire::HandshakeResponse {
            cluster_id: map.cluster_id,
            map_revision: map.revision,
            cluster_version: 3,
            store_id: STORE.to_vec().into(),
            ..wire::HandshakeResponse::default()
        };
        ready(Ok(answer)).boxed()
    }

    fn probe_member<'a>(
        &'a self,
        node: NodeId,
        _: &'a str,
    ) -> BoxFuture<'a, Result<wire::HandshakeResponse, String>> {
        let answer = |newest_version| wire::HandshakeResponse { newest_version, ..<_>::default() };
        let newest = self.newest.lock().get(&node).copied();
        ready(newest.map(answer).ok_or_else(|| "connection refused".to_owned())).boxed()
    }

    fn connected(&self) -> Vec<NodeId> {
        self.space_levels.lock().keys().copied().collect()
    }

    fn space_level(&self, node: NodeId) -> wire::Room {
        self.space_levels.lock()[&node]
    }

    fn does_disk_hang(&self, _: NodeId) -> bool {
        false
    }

    fn do_flushes_fail(&self, _: NodeId) -> bool {
        false
    }

    fn note_address(&self, _: NodeId, _: &str) {}

    fn reach(&self) -> crate::Reachability {
        let reported = self.connected().into_iter().map(|node| (node, None)).collect();
        crate::Reachability { reported, ..crate::Reachability::default() }
    }

    fn map_revisions(&self) -> Vec<(u64, String)> {
        Vec::new()
    }

    fn read_map(&self, address: &str, _: wire::ReadMapRequest) -> PendingResponse<MapResponse> {
        self.asked.lock().push(address.to_owned());
        Ok(ready(Ok(map_at(address))).boxed())
    }

    fn join(&self, address: &str, _: wire::JoinRequest) -> PendingResponse<wire::JoinResponse> {
        let is_first = self.asked.lock().is_empty();
        self.asked.lock().push(address.to_owned());
        let mut answer = wire::JoinResponse::default();
        if is_first {
            answer.refusal = "range 0 has no leader".into();
        } else {
            let map = map_at(SEEDS[0]);
            answer.cluster_id = map.cluster_id.clone();
            answer.node_id = 4;
            answer.map = Some(map);
        }
        Ok(ready(Ok(answer)).boxed())
    }

    never_called! {
        is_connected(NodeId) -> bool;
        is_away(NodeId) -> bool;
        unreachable_for(NodeId) -> Option<Duration>;
        unheard_for(NodeId) -> Duration;
        recover(&str, wire::RecoverRequest) -> PendingResponse<wire::RecoverResponse>;
        connected_for(NodeId) -> Option<Duration>;
        free_slots() -> SnapshotSlots;
        can_lead_more(NodeId) -> BoxFuture<'_, bool>;
        is_reached() -> bool;
        sizes() -> BTreeMap<RangeId, wire::RangeSize>;
        publish_sizes(Vec<wire::RangeSize>);
        over_quota() -> Vec<(NodeId, wire::OverQuota)>;
        publish_over_quota(Vec<wire::OverQuota>);
        bootstrap(&str, wire::FoundRequest) -> PendingResponse<wire::FoundResponse>;
        report(NodeId, wire::ReportRequest) -> PendingResponse<wire::NodeReport>;
        status(NodeId, wire::ReportRequest) -> PendingResponse<holdfast_wire::v1::StatusResponse>;
        cut_step(NodeId, wire::CutStepRequest) -> PendingResponse<wire::CutStepResponse>;
        close_report_connections();
        digest(NodeId, wire::DigestRequest) -> Result<DigestStream, String>;
        create_replicas(NodeId, wire::CreateReplicaRequest) -> PendingResponse<()>;
        transfer_leadership(NodeId, wire::TransferLeadershipRequest)
            -> PendingResponse<wire::TransferLeadershipResponse>;
        outdated(String);
    }
}

/// The replicas of a node whose loops must not need any.
#[derive(Default)]
pub(super) struct NoReplicas {
    pub(super) do_flushes_fail: bool,
}

impl LoadMonitor for NoReplicas {
    fn traffic(&self, _: NodeId) -> Option<holdfast_placement::Traffic> {
        None
    }

    fn idlest_busy_milli(&self) -> Option<u32> {
        None
    }

    fn ranges(&self) -> BTreeMap<RangeId, RangeLoad> {
        BTreeMap::new()
    }
}

impl LocalReplicas for NoReplicas {
    fn create(&self, replicas: Vec<ReplicaDescriptor>) -> BoxFuture<'_, Result<(), String>> {
        assert!(replicas.is_empty(), "no replica is created");
        ready(Ok(())).boxed()
    }

    fn disk_status(&self) -> DiskStatus {
        DiskStatus { do_flushes_fail: self.do_flushes_fail, ..DiskStatus::default() }
    }

    fn space_level(&self) -> wire::Room {
        wire::Room::Unspecified
    }

    never_called! {
        hosted() -> Arc<BTreeMap<RangeId, Arc<HostedReplica>>>;
        not_running() -> BTreeMap<GroupId, String>;
        retired() -> Vec<GroupId>;
        unreadable() -> BTreeMap<GroupId, String>;
        replicas_with_log() -> Vec<GroupId>;
        begin_creation() -> Box<dyn Send + Sync>;
        destroy(GroupId) -> BoxFuture<'_, Result<(), String>>;
        highest_removed(RangeId) -> Option<ReplicaId>;
        note_removed(GroupId) -> BoxFuture<'_, Result<(), String>>;
        journal_bytes() -> (u64, u64);
    }
}

impl RecoveringReplicas for NoReplicas {
    never_called! {
        survey() -> BoxFuture<'_, Vec<wire::ReplicaSurvey>>;
        removed() -> Vec<RemovedReplica>;
        hold() -> BoxFuture<'_, Result<(), String>>;
        end_hold();
        force(wire::ForcedRange) -> BoxFuture<'_, Result<Option<wire::EntryId>, String>>;
        create_empty(wire::EmptyRange) -> BoxFuture<'_, Result<wire::EntryId, String>>;
        discard(GroupId) -> BoxFuture<'_, Result<(), String>>;
    }
}

/// Returns the map of the node at `address`.
fn map_at(address: &str) -> MapResponse {
    MapResponse {
        cluster_id: CLUSTER.to_bytes().to_vec().into(),
        revision: if address == SEEDS[0] { 9 } else { 8 },
        nodes: [1, 2, 4].map(|id| Node { id, ..Node::default() }).to_vec(),
        ..MapResponse::default()
    }
}
