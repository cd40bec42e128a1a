//! The map of a cluster of mock nodes.

use holdfast_model::{
    ClusterId, ClusterMap, KeyspaceDescriptor, KeyspaceId, NodeDescriptor, NodeId, RangeDescriptor,
    RangeEpoch, RangeId, ReplicaDescriptor, ReplicaId, ReplicaRole, Revision, Span,
};

/// Returns a map with a node for each endpoint, and the keyspace `default`. Each of its `ranges`
/// has a replica on every node, and node 1 as its leader.
pub fn cluster_map(cluster: ClusterId, endpoints: &[String], ranges: u32) -> ClusterMap {
    let mut map = ClusterMap::new(cluster, Revision(2));
    for (id, address) in (1..).zip(endpoints) {
        let node = NodeDescriptor {
            id: NodeId(id),
            client_address: address.clone(),
            peer_address: String::new(),
            http_address: String::new(),
            zone: String::new(),
            weight_milli: 1000,
        };
        map.nodes.insert(node.id, node);
    }
    let space = KeyspaceDescriptor {
        id: KeyspaceId(1),
        name: "default".to_owned(),
        ranges,
        replication_factor: endpoints.len() as u32,
        ..Default::default()
    };
    map.keyspaces.insert(space.name.clone(), space);
    for (id, span) in (1..).zip(Span::split_ring(ranges)) {
        let replica = |node| ReplicaDescriptor {
            id: ReplicaId(1000 + id * 10 + node),
            node: NodeId(node),
            role: ReplicaRole::Voter,
        };
        map.put_range(RangeDescriptor {
            id: RangeId(id),
            keyspace: KeyspaceId(1),
            span,
            epoch: RangeEpoch(1),
            membership_log: (1, 1),
            replicas: (1..=endpoints.len() as u64).map(replica).collect(),
            leader: Some(NodeId(1)),
            child: None,
        });
    }
    map
}
