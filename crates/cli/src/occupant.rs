//! Finds the *occupant* of a node's address: the node that runs there now.
//!
//! After a disk replacement, a new node runs under the system service, the data directory and the
//! address of the old one. Advice about the old node's machine depends on who is there. The *map*
//! is the cluster's list of its nodes and their addresses.

use std::time::Duration;

use holdfast_admin as admin;
use holdfast_model::{ClusterId, ClusterMap, NodeId};
use holdfast_wire::v1::StatusResponse;

/// The node that runs at another node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// The node itself responds. Only this proves that the service and the directory are its own.
    Itself,
    /// Another member of the cluster, which may be down now.
    Member(NodeId),
    /// A node with an empty data directory, which has no ID yet.
    Empty,
    /// A node that does not know its ID yet. It may be the node itself.
    Starting,
    /// A node of another cluster.
    Foreign,
    /// Nothing responds, and the map does not show a successor.
    Unknown,
}

impl Occupant {
    /// Finds out who uses the address of `node`. Each request may take as long as `limit`.
    pub async fn of(endpoints: &[String], node: NodeId, limit: Duration) -> Self {
        let Ok(map) = admin::map(endpoints, limit).await else { return Self::Unknown };
        let Some(known) = map.nodes.get(&node) else { return Self::Unknown };
        let status = admin::status(&known.client_address, limit).await.ok();
        Self::judge(&map, node, status.as_ref())
    }

    /// Judges by the `status` from the client address of `node`, and otherwise by the map.
    fn judge(map: &ClusterMap, node: NodeId, status: Option<&StatusResponse>) -> Self {
        let by_map = || successor(map, node).map(Self::Member);
        let Some(status) = status else { return by_map().unwrap_or(Self::Unknown) };
        let is_ours = ClusterId::from_bytes(&status.cluster_id) == Some(map.cluster);
        match NodeId(status.node_id) {
            NodeId(0) if status.state == "empty" => by_map().unwrap_or(Self::Empty),
            NodeId(0) => by_map().unwrap_or(Self::Starting),
            _ if !is_ours => Self::Foreign,
            id if id == node => Self::Itself,
            id => Self::Member(id),
        }
    }
}

/// Returns the last node that joined after `node` with the same peer address. Unlike the other
/// addresses, that one is never shared by nodes that run at the same time.
fn successor(map: &ClusterMap, node: NodeId) -> Option<NodeId> {
    let address = &map.nodes.get(&node)?.peer_address;
    let later = map.nodes.values().filter(|other| other.id > node);
    later.filter(|other| other.peer_address == *address).map(|other| other.id).max()
}

#[cfg(test)]
mod tests {
    use holdfast_model::{NodeDescriptor, Revision};

    use super::*;

    const OLD: NodeId = NodeId(3);
    const NEW: NodeId = NodeId(4);

    /// Returns the map of cluster 1, whose nodes 1, 2, … run on these hosts.
    fn map(hosts: &[&str]) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        for (id, host) in (1..).map(NodeId).zip(hosts) {
            let node = NodeDescriptor {
                id,
                client_address: format!("{host}:7401"),
                peer_address: format!("{host}:7411"),
                http_address: "127.0.0.1:7421".into(),
                zone: String::new(),
                weight_milli: 1_000,
            };
            map.nodes.insert(id, node);
        }
        map
    }

    fn status(cluster: u128, node_id: u64, state: &str) -> StatusResponse {
        let cluster_id = ClusterId(cluster).to_bytes().to_vec().into();
        StatusResponse { cluster_id, node_id, state: state.into(), ..StatusResponse::default() }
    }

    #[test]
    fn whoever_responds_at_an_address_occupies_it() {
        for (status, expected) in [
            (status(1, 3, "serving"), Occupant::Itself),
            (status(1, 4, "serving"), Occupant::Member(NEW)),
            (status(2, 3, "serving"), Occupant::Foreign),
            (status(0, 0, "empty"), Occupant::Empty),
            (status(0, 0, "starting"), Occupant::Starting),
        ] {
            assert_eq!(Occupant::judge(&map(&["a", "b", "c"]), OLD, Some(&status)), expected);
        }
    }

    #[test]
    fn a_successor_that_is_down_or_has_no_id_yet_is_found_in_the_map() {
        let replaced = map(&["a", "b", "c", "c"]);
        for status in [None, Some(status(0, 0, "empty")), Some(status(0, 0, "starting"))] {
            assert_eq!(Occupant::judge(&replaced, OLD, status.as_ref()), Occupant::Member(NEW));
        }
        assert_eq!(Occupant::judge(&replaced, NEW, None), Occupant::Unknown, "node 3 is older");
        assert_eq!(Occupant::judge(&map(&["a", "b", "c", "d"]), OLD, None), Occupant::Unknown);
    }
}
