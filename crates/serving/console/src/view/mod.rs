//! Collects the state of the cluster for the web console.
//!
//! When a page (in a browser) polls, this node requests a report from every node, itself included,
//! and combines them into a [`Snapshot`]. All pages share it, so this happens at most about once a
//! second. While no page polls, nothing runs, nothing is cached and no connection is open.
//!
//! Invariants:
//! * Every page shows the same snapshot, encoded once.
//! * If the cluster has users, pages are only for its administrators.
//! * Reports are requested with the credentials of a node, so a page learns nothing that the
//!   separate users of an etcd keyspace (a set of keys served through etcd's API) protect.

mod health;
mod heat;
mod hot_keys;
mod latencies;
mod nodes;
mod overview;
mod ranges;
mod traffic;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Bytes;
use holdfast_gateway::api::{ApiError, CallContext, Gateway};
use holdfast_gateway::auth::Identity;
use holdfast_gateway::response_deadline;
use holdfast_health::Assessment;
use holdfast_model::{ClusterMap, NodeId};
use holdfast_runtime::net::Net;
use holdfast_runtime::request::contain;
use holdfast_runtime::tls::TenantUsage;
use holdfast_runtime::{sleep, spawn};
use holdfast_wire::v1;
use serde::Serialize;

use heat::Heat;
use hot_keys::HotKeys;
use nodes::{NodeReports, Nodes};
use overview::Overview;
use ranges::Ranges;
use traffic::{Samples, Traffic};

/// A snapshot is cached for this long, slightly less than the pages' polling interval of a second.
const AGE_MAX: Duration = Duration::from_millis(900);
/// Time without a poll after which the cache is dropped and connections are closed.
const EXPIRE_AFTER: Duration = Duration::from_secs(10);
/// Interval at which the request rates of the last hour are fetched: they are counted by the
/// minute.
const HISTORY_INTERVAL: Duration = Duration::from_secs(20);

/// A document for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Document {
    /// The cluster as a whole.
    Overview,
    /// The ranges, which are the shards of the keyspaces.
    Ranges,
    /// The same with the request rates of the last hour.
    Heat,
    /// The most requested keys.
    HotKeys,
}

/// The number of documents.
const DOCUMENTS: usize = 4;

/// The state of the cluster at one time.
pub(crate) struct Snapshot {
    /// The time on this node's monotonic clock.
    taken_at: Duration,
    /// This node.
    own: NodeId,
    map: Arc<ClusterMap>,
    reports: NodeReports,
    /// The health of the cluster.
    assessment: Assessment,
    /// The recent request rates and latencies, if they are known.
    traffic: Option<Traffic>,
    /// The connections of the tenants (etcd keyspaces with their own CA) to this node.
    tenants: Vec<TenantUsage>,
    /// The JSON documents, each encoded when it is first requested.
    documents: [OnceLock<Bytes>; DOCUMENTS],
    /// The request rates of each range in the last hour.
    heat: Arc<Heat>,
}

impl Snapshot {
    /// Returns the replica moves that this node knows.
    fn moves(&self) -> Option<&v1::MovesResponse> {
        self.reports.get(&self.own)?.moves.as_ref()
    }

    /// Returns a document as JSON. `may_write` tells the page whether the console allows changes.
    pub fn document(&self, document: Document, may_write: bool) -> Bytes {
        let encoded = || match document {
            Document::Overview => encode(&Overview::of(self, may_write)),
            Document::Ranges => encode(&Ranges::of(self, may_write, None)),
            Document::Heat => encode(&Ranges::of(self, may_write, Some(&self.heat))),
            Document::HotKeys => encode(&HotKeys::of(self)),
        };
        match self.documents.get(document as usize) {
            Some(kept) => kept.get_or_init(encoded).clone(),
            None => encoded(),
        }
    }
}

/// Encodes a document. Texts, numbers and lists can always be encoded.
fn encode(document: &impl Serialize) -> Bytes {
    serde_json::to_vec(document).map(Bytes::from).unwrap_or_default()
}

/// State that is kept from one snapshot to the next.
#[derive(Default)]
struct Collector {
    /// The connections to the other nodes.
    nodes: Nodes,
    /// Recent request counters, from which rates are computed.
    samples: Samples,
    heat: Arc<Heat>,
    /// The time at which `heat` was fetched.
    heat_fetched_at: Option<Duration>,
    latest: Option<Arc<Snapshot>>,
}

/// The view of one node; clones share it.
#[derive(Clone)]
pub(crate) struct View {
    net: Arc<dyn Net>,
    /// Deliberately held while the reports are collected: pages that poll meanwhile wait for that
    /// snapshot instead of starting another.
    collector: Arc<tokio::sync::Mutex<Collector>>,
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").finish_non_exhaustive()
    }
}

impl View {
    /// Creates a view that reaches the other nodes through `net`.
    pub fn new(net: Arc<dyn Net>) -> Self {
        Self { net, collector: Arc::default() }
    }

    /// Returns the cached snapshot, or makes a new one. `token` authenticates this node to the
    /// others.
    ///
    /// # Errors
    /// [`ApiError::NotReady`]: the node belongs to no cluster yet.
    pub async fn snapshot(
        &self,
        gateway: &Gateway,
        token: Option<String>,
    ) -> Result<Arc<Snapshot>, ApiError> {
        let mut collector = self.collector.lock().await;
        let age = |latest: &Arc<Snapshot>| gateway.now().saturating_sub(latest.taken_at);
        if let Some(latest) = collector.latest.as_ref().filter(|latest| age(latest) < AGE_MAX) {
            return Ok(latest.clone());
        }
        let latest = Arc::new(collector.collect_snapshot(gateway, &self.net, token).await?);
        collector.latest = Some(latest.clone());
        drop(collector);
        self.expire_later(gateway);
        Ok(latest)
    }

    /// Drops the cache if no page polls for a while.
    fn expire_later(&self, gateway: &Gateway) {
        let view = self.clone();
        let gateway = gateway.clone();
        spawn(contain(Box::pin(async move {
            sleep(EXPIRE_AFTER).await;
            let mut collector = view.collector.lock().await;
            let latest = collector.latest.as_ref().map(|latest| latest.taken_at);
            let age = latest.map(|taken_at| gateway.now().saturating_sub(taken_at));
            if age.is_some_and(|age| age >= EXPIRE_AFTER) {
                *collector = Collector::default();
            }
        })));
    }
}

impl Collector {
    /// Makes a snapshot from new reports of all nodes.
    async fn collect_snapshot(
        &mut self,
        gateway: &Gateway,
        net: &Arc<dyn Net>,
        token: Option<String>,
    ) -> Result<Snapshot, ApiError> {
        let deadline = response_deadline(gateway.limits().deadline(None));
        let call = CallContext { identity: Identity::node(), deadline, direct: false };
        let map = gateway.map(&call)?;
        let began = gateway.now();
        let is_due = |fetched_at: Duration| began.saturating_sub(fetched_at) >= HISTORY_INTERVAL;
        let with_history = self.heat_fetched_at.is_none_or(is_due);
        let with = (with_history, token);
        let reports = self.nodes.fetch(gateway, &call, &map, net, with).await;
        let taken_at = gateway.now();
        if with_history {
            // Earlier snapshots keep the old hour.
            let mut heat = Heat::clone(&self.heat);
            heat.add(taken_at, &reports);
            (self.heat, self.heat_fetched_at) = (Arc::new(heat), Some(taken_at));
        }
        self.samples.add(taken_at, &reports);
        let own = gateway.node();
        let traffic = self.samples.traffic();
        let heat = self.heat.clone();
        let assessment = health::assess(&map, &reports);
        let tenants = gateway.roles().tenants().usage();
        let documents = Default::default();
        Ok(Snapshot { taken_at, own, map, reports, assessment, traffic, tenants, documents, heat })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, NodeDescriptor, Revision};
    use serde_json::{Value, json};

    use super::nodes::NodeReport;
    use super::*;

    fn node(id: u64, zone: &str) -> (NodeId, NodeDescriptor) {
        let node = NodeDescriptor {
            id: NodeId(id),
            client_address: String::new(),
            peer_address: String::new(),
            http_address: String::new(),
            zone: zone.to_owned(),
            weight_milli: 1_000,
        };
        (node.id, node)
    }

    fn report(figures: Option<v1::NodeFigures>, moves: Vec<v1::Move>) -> NodeReport {
        let status = v1::StatusResponse { figures, ..<_>::default() };
        // The second split is of a range that was dropped, and the third one has finished.
        let split = |(range_id, epoch)| v1::Split {
            range_id,
            epoch,
            child_range_id: 9,
            cause: "size".into(),
            ..<_>::default()
        };
        let splits = [(7, 1), (8, 1), (7, 0)].map(split).to_vec();
        let moves = Some(v1::MovesResponse { moves, splits, ..<_>::default() });
        NodeReport { client_port_error: None, status: Ok(status), calls: None, moves }
    }

    /// Returns a document of node 1 about two nodes. It knows of two moves; the range of the second
    /// one was dropped meanwhile. Node 2 sends the snapshot for the first one.
    fn document(document: Document, may_write: bool) -> Value {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        map.nodes = [node(1, "a"), node(2, "b")].into();
        let range = v1::Range { id: 7, epoch: 1, ..<_>::default() };
        map.put_range(range.try_into().unwrap());
        let replica = |node_id| v1::Replica { id: node_id, node_id, voter: true };
        let known = v1::Move {
            range_id: 7,
            add: vec![replica(3)],
            remove: vec![replica(2)],
            cause: "drain".into(),
            since_ms: 5,
            ..<_>::default()
        };
        let dropped = v1::Move { range_id: 8, ..known.clone() };
        let progress = v1::SnapshotProgress { sent_bytes: 10, total_bytes: 30, ..<_>::default() };
        let sent = v1::Move { snapshot: Some(progress), ..known.clone() };
        let figures = v1::NodeFigures {
            free_bytes: 1,
            used_bytes: 2,
            compaction_debt_bytes: 3,
            lag_bytes: 4,
            ..<_>::default()
        };
        let own = report(Some(figures), vec![known, dropped]);
        let snapshot = Snapshot {
            taken_at: Duration::ZERO,
            own: NodeId(1),
            map: Arc::new(map),
            reports: [(NodeId(1), own), (NodeId(2), report(None, vec![sent]))].into(),
            assessment: Assessment::default(),
            traffic: None,
            tenants: Vec::new(),
            documents: Default::default(),
            heat: Arc::default(),
        };
        serde_json::from_slice(&snapshot.document(document, may_write)).unwrap()
    }

    #[test]
    fn pages_are_told_whether_they_may_offer_changes() {
        for kind in [Document::Overview, Document::Ranges, Document::Heat] {
            for may_write in [false, true] {
                assert_eq!(document(kind, may_write)["write"], may_write, "{kind:?}");
            }
        }
    }

    #[test]
    fn every_size_of_a_node_stands_under_its_own_name() {
        let nodes = &document(Document::Overview, false)["nodes"];
        let expected = json!({ "free": 1, "used": 2, "debt": 3, "lag": 4 });
        assert_eq!(nodes[0]["status"]["sizes"], expected);
        assert!(nodes[1]["status"]["sizes"].is_null(), "an earlier release tells none: {nodes}");
    }

    #[test]
    fn only_splits_whose_result_the_map_lacks_are_shown() {
        let expected = json!([{ "range": 7, "child": 9, "cause": "size", "since_ms": 0 }]);
        assert_eq!(document(Document::Ranges, false)["splits"], expected);
    }

    #[test]
    fn a_move_is_shown_with_the_progress_that_another_node_tells() {
        let ranges = document(Document::Ranges, false);
        let expected = json!([{
            "range": 7, "add": [3], "remove": [2], "cause": "drain", "since_ms": 5,
            "sent_bytes": 10, "total_bytes": 30,
        }]);
        assert_eq!(ranges["moves"], expected);
        let zones = json!([
            { "id": 1, "zone": "a", "answers": true },
            { "id": 2, "zone": "b", "answers": true },
        ]);
        assert_eq!(ranges["nodes"], zones);
    }
}
