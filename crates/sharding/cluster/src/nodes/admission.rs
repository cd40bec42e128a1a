//! Admits new nodes to the cluster, and rejects those that were removed.
//!
//! An empty node sends a join request with its *store id*, the id of its data directory. The member
//! that receives the request allocates a node id in the system range (range 0). A retry with the
//! same store id gets the same node id.
//!
//! That member is the node's *seed*. Range 0 stores the cluster's metadata, and `Records` is a copy
//! of it. The *cluster's record* has the next ids to allocate, and a commit fails if it has
//! changed. The *cluster version* determines which formats and features the nodes may use.
//! `context.own` is this node's identity.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::ApiError;
use holdfast_model::limits::{ADDRESS_BYTES_MAX, WEIGHT_MILLI_MAX, ZONE_BYTES_MAX};
use holdfast_model::{NodeId, StoreId, millis};
use holdfast_placement::NodeState;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::{JoinRequest, JoinResponse};
use holdfast_wire::system::v1::{NodeRecord, node_record};
use holdfast_wire::v1;

use crate::shared::Context;
use crate::shared::succession;
use crate::system_range::layout::{Records, VERSION, Versioned};
use crate::system_range::store::at_revision;
use crate::system_range::transaction::{Transaction, revision_of};
use crate::system_range::{ATTEMPTS_MAX, TOO_MANY_CONFLICTS, convert};
use crate::versions::{self, OLD_VERSION};

/// Time limit of an admission. The node retries if it gets no response.
const ADMISSION_MAX: Duration = Duration::from_secs(8);
/// Maximum number of nodes of a cluster, without those that were removed.
const NODES_MAX: usize = 1_000;

/// The rejection of a join request.
#[derive(Debug, PartialEq, Eq)]
struct Refused {
    reason: String,
    /// Whether an operator has to act before a retry can succeed.
    is_final: bool,
}

impl Refused {
    fn permanent(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_final: true }
    }

    fn temporary(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_final: false }
    }
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Self::temporary(error.to_string())
    }
}

/// The result of a join request that is accepted.
#[derive(Debug, PartialEq)]
enum Admission {
    /// The node already has this id.
    Known(u64),
    /// The node gets this id, with this record.
    New(u64, NodeRecord),
}

/// Decides which nodes may take part in the cluster.
pub(crate) struct NodeAdmission {
    context: Arc<Context>,
}

impl NodeAdmission {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Serves the join request of an empty node. Any member can do so, because one transaction both
    /// checks that the store id is unknown and allocates the node id.
    pub(crate) async fn on_join(&self, request: JoinRequest) -> JoinResponse {
        let deadline = Deadline::after(ADMISSION_MAX);
        let admitted = deadline.limit(self.try_admit(&request, deadline)).await;
        match admitted.unwrap_or_else(|_| Err(Refused::temporary("timed out; try again"))) {
            Ok(response) => response,
            Err(Refused { reason, is_final }) => {
                tracing::warn!(reason, "rejected a node's request to join");
                JoinResponse { refusal: reason, is_final, ..JoinResponse::default() }
            }
        }
    }

    async fn try_admit(
        &self,
        request: &JoinRequest,
        deadline: Deadline,
    ) -> Result<JoinResponse, Refused> {
        if self.context.own.membership().is_none() {
            return Err(Refused::temporary("the seed node does not belong to a cluster"));
        }
        for attempt in 0..ATTEMPTS_MAX {
            // After the first attempt, the copy must include every write to range 0.
            let records = self.context.system_range.current_records(attempt > 0, deadline).await?;
            match admit(&records, request, self.context.clock.wall())? {
                Admission::Known(node) => return join_response(&records, node),
                Admission::New(id, record) => {
                    self.check_address(request).await?;
                    let mut transaction = Transaction::new(&records);
                    transaction.cluster.next_node_id = id + 1;
                    transaction.put_node(&records, id, &record);
                    // If a member has the same peer address, record that the new node replaces it.
                    succession::record(&mut transaction, &records, id, &record);
                    // Fail if the cluster version has changed. Releases up to cluster version 4
                    // raise it without rewriting the cluster's record, so the commit would not
                    // notice that.
                    let version = revision_of(records.version.as_ref());
                    transaction.compares.push(at_revision(Bytes::from_static(VERSION), version));
                    // The next attempt finds the node, even if another seed was faster.
                    if self.context.system_range.commit(&records, transaction, deadline).await? {
                        tracing::info!(
                            node = id,
                            record = ?record.node,
                            "admitted a node to the cluster"
                        );
                    }
                }
            }
        }
        Err(Refused::temporary(TOO_MANY_CONFLICTS))
    }

    /// Checks that the node is reachable at the peer address that it advertises, because the other
    /// nodes connect to that one.
    async fn check_address(&self, request: &JoinRequest) -> Result<(), Refused> {
        let advertised = request.node.as_ref().map(|n| n.peer_address.as_str()).unwrap_or_default();
        let problem = match self.context.transport.probe(advertised).await {
            Ok(found) if found.store_id == request.store_id => return Ok(()),
            Ok(_) => "a different node responds at that address".to_owned(),
            Err(problem) => problem,
        };
        Err(Refused::temporary(format!(
            "node {} cannot reach the new node at its advertised peer address {advertised:?}: \
             {problem}; correct advertise.peer on the new node and restart it",
            self.context.own.id().0
        )))
    }

    /// Returns why `node` must never take part again; `None` if it may, and also if range 0 does
    /// not know it (yet).
    pub(crate) fn refusal_of(&self, node: NodeId) -> Option<String> {
        let records = self.context.system_range.peek();
        let record = &records.nodes.get(&node.0)?.value;
        (convert::node_state(record) == NodeState::Removed).then(|| removed(node.0, record))
    }
}

fn removed(node: u64, record: &NodeRecord) -> String {
    // Only a node that was removed in favor of a successor keeps its address.
    let address = record.node.as_ref().map_or("", |node| &node.peer_address);
    if !address.is_empty() {
        return format!(
            "node {node} was removed from the cluster after a node with an empty data directory \
             started at {address}, as happens if a volume is not mounted, and all its replicas \
             were rebuilt; start the node with that newer directory, or move the contents of this \
             one elsewhere to join as a new node"
        );
    }
    format!(
        "node {node} was removed from the cluster; disable its service, or start it with an empty \
         data directory to join as a new node"
    )
}

/// Decides on a join request, by its store id.
fn admit(records: &Records, request: &JoinRequest, now: Duration) -> Result<Admission, Refused> {
    if !records.allows_moves() {
        return Err(Refused::permanent(format!("nodes cannot join yet: {OLD_VERSION}")));
    }
    let version = records.cluster_version();
    if request.newest_version < version {
        let text = versions::outdated(version, request.newest_version);
        return Err(Refused::permanent(format!("{text}; start the node with the newer version")));
    }
    let described = request.node.clone().filter(|node| !node.peer_address.is_empty());
    let is_store = StoreId::from_bytes(&request.store_id).is_some();
    let Some(described) = described.filter(|_| is_store) else {
        return Err(Refused::permanent("the request has no store id or no peer address"));
    };
    check_limits(&described)?;
    let is_same =
        |(_, known): &(&u64, &Versioned<NodeRecord>)| known.value.store_id == request.store_id;
    if let Some((id, known)) = records.nodes.iter().find(is_same) {
        return match convert::node_state(&known.value) {
            NodeState::Joining => Ok(Admission::Known(*id)),
            NodeState::Removed => Err(Refused::permanent(removed(*id, &known.value))),
            // It has reported under its id, so it had stored that id, and has lost its data since.
            NodeState::Active | NodeState::Draining => Err(Refused::permanent(format!(
                "this data directory belonged to {} and has lost its data; move its contents \
                 elsewhere and keep them, then start the node with the empty data directory",
                NodeId(*id)
            ))),
        };
    }
    let present = records.nodes.values().map(|known| convert::node_state(&known.value));
    if present.filter(|state| *state != NodeState::Removed).count() >= NODES_MAX {
        return Err(Refused::permanent(format!(
            "the cluster has reached the limit of {NODES_MAX} nodes"
        )));
    }
    let next = records.cluster.as_ref().map_or(0, |cluster| cluster.value.next_node_id);
    let last = records.nodes.keys().next_back().copied().unwrap_or_default();
    let id = next.max(last + 1);
    let record = NodeRecord {
        node: Some(v1::Node { id, ..described }),
        store_id: request.store_id.clone(),
        newest_version: request.newest_version,
        state: node_record::State::Joining.into(),
        // 0 stands for an initial node, which joined with the bootstrap.
        joined_at_ms: millis(now).max(1),
        maintained_until_ms: 0,
        weight_changed_at_ms: 0,
    };
    Ok(Admission::New(id, record))
}

/// Rejects values that no configuration allows, because every node keeps the record and builds a
/// placement ring from it.
fn check_limits(node: &v1::Node) -> Result<(), Refused> {
    let addresses = [&node.client_address, &node.peer_address, &node.http_address];
    let problem = if node.weight_milli > WEIGHT_MILLI_MAX {
        format!("weight exceeds the limit of {}", WEIGHT_MILLI_MAX / 1_000)
    } else if node.zone.len() > ZONE_BYTES_MAX {
        format!("zone exceeds the limit of {ZONE_BYTES_MAX} bytes")
    } else if addresses.iter().any(|address| address.len() > ADDRESS_BYTES_MAX) {
        format!("address exceeds the limit of {ADDRESS_BYTES_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(Refused::permanent(format!("the node's {problem}")))
}

/// Returns the response to node `id`, with a cluster map that contains it.
fn join_response(records: &Records, id: u64) -> Result<JoinResponse, Refused> {
    let map = records.map().map_err(|error| Refused::temporary(error.to_string()))?;
    Ok(JoinResponse {
        cluster_id: Bytes::copy_from_slice(&map.cluster.to_bytes()),
        node_id: id,
        map: Some(v1::MapResponse::from(&map)),
        ..JoinResponse::default()
    })
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::{Cluster, ClusterVersion};

    use super::*;
    use crate::system_range::transaction::tests::apply;

    const NOW: Duration = Duration::from_secs(1_700_000_000);

    fn records() -> Records {
        let mut records = Records::default();
        let cluster = Cluster { next_node_id: 4, ..Cluster::default() };
        records.cluster = Some(Versioned { value: cluster, revision: 1 });
        let version = ClusterVersion { version: versions::MOVES, reached: 0 };
        records.version = Some(Versioned { value: version, revision: 1 });
        records
    }

    fn request(store: u8) -> JoinRequest {
        let node = v1::Node { peer_address: "10.0.0.4:7411".into(), ..v1::Node::default() };
        let store_id = vec![store; 16].into();
        JoinRequest { store_id, node: Some(node), newest_version: versions::NEWEST }
    }

    /// Takes in a new node; returns its id.
    fn take(records: &mut Records, request: &JoinRequest) -> u64 {
        let Ok(Admission::New(id, record)) = admit(records, request, NOW) else {
            panic!("it is known")
        };
        let mut transaction = Transaction::new(records);
        transaction.cluster.next_node_id = id + 1;
        transaction.put_node(records, id, &record);
        apply(records, &transaction);
        id
    }

    #[test]
    fn a_node_gets_one_id_however_often_it_asks() {
        let mut records = records();
        assert_eq!(take(&mut records, &request(1)), 4);
        assert_eq!(admit(&records, &request(1), NOW), Ok(Admission::Known(4)));
        assert_eq!(take(&mut records, &request(2)), 5);
        let join_response = join_response(&records, 5).unwrap();
        assert_eq!(join_response.map.unwrap().nodes.len(), 2);
    }

    #[test]
    fn a_directory_that_has_lost_its_data_or_was_removed_never_comes_back() {
        let mut records = records();
        take(&mut records, &request(1));
        for (state, reason) in [
            (node_record::State::Active, "has lost its data"),
            (node_record::State::Draining, "has lost its data"),
            (node_record::State::Removed, "was removed"),
        ] {
            records.nodes.get_mut(&4).unwrap().value.state = state.into();
            let refused = admit(&records, &request(1), NOW).unwrap_err();
            assert!(refused.is_final && refused.reason.contains(reason), "{refused:?}");
        }
    }

    #[test]
    fn a_node_is_taken_in_only_with_what_a_configuration_allows() {
        let asked = |change: fn(&mut v1::Node)| {
            let mut request = request(1);
            change(request.node.as_mut().unwrap());
            admit(&records(), &request, NOW)
        };
        assert!(asked(|node| node.weight_milli = WEIGHT_MILLI_MAX).is_ok());
        type Change = fn(&mut v1::Node);
        let refused: [(Change, &str); 3] = [
            (|node| node.weight_milli = u32::MAX, "weight exceeds the limit of 100"),
            (|node| node.zone = "z".repeat(ZONE_BYTES_MAX + 1), "zone exceeds"),
            (|node| node.client_address = "a".repeat(ADDRESS_BYTES_MAX + 1), "address exceeds"),
        ];
        for (change, reason) in refused {
            let refused = asked(change).unwrap_err();
            assert!(refused.is_final && refused.reason.contains(reason), "{refused:?}");
        }
    }

    #[test]
    fn programs_and_clusters_that_are_too_old_are_told_the_remedy() {
        let mut records = records();
        let old = JoinRequest { newest_version: 1, ..request(1) };
        let refused = admit(&records, &old, NOW).unwrap_err();
        assert!(refused.reason.contains("newer version"), "{refused:?}");
        for version in [0, 2] {
            records.version.as_mut().unwrap().value.version = version;
            let refused = admit(&records, &request(1), NOW).unwrap_err();
            assert!(refused.reason.contains("--finalize"), "{refused:?}");
        }
    }
}
