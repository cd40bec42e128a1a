//! Conversions between protobuf messages and the types of `holdfast_model`, such as the cluster map
//! and its nodes, keyspaces and ranges. Conversions from messages validate the fields.
//!
//! The *cluster map* is the routing table, and a *range* is a shard of a keyspace. Among the
//! settings of a keyspace, `History` is the retention of old versions, `Compaction` is the LSM
//! strategy, and `Splits` says whether its ranges split never, on request or automatically.

use std::time::Duration;

use holdfast_model::{
    ClusterId, ClusterMap, Compaction, History, KeyspaceDescriptor, KeyspaceId, KeyspaceKind,
    KeyspaceLimits, NodeDescriptor, NodeId, RangeDescriptor, RangeEpoch, RangeId,
    ReplicaDescriptor, ReplicaId, ReplicaRole, RequestLimits, Revision, Span, Splits, millis,
};

use crate::v1;

/// A message with invalid fields. Its sender has another version, or a bug.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what}: {problem}")]
pub struct WireError {
    /// The kind of message.
    pub what: &'static str,
    /// The problem with it.
    pub problem: String,
}

fn malformed(what: &'static str, problem: impl Into<String>) -> WireError {
    WireError { what, problem: problem.into() }
}

impl From<&NodeDescriptor> for v1::Node {
    fn from(n: &NodeDescriptor) -> Self {
        Self {
            id: n.id.0,
            client_address: n.client_address.clone(),
            peer_address: n.peer_address.clone(),
            http_address: n.http_address.clone(),
            zone: n.zone.clone(),
            weight_milli: n.weight_milli,
        }
    }
}

impl TryFrom<v1::Node> for NodeDescriptor {
    type Error = WireError;

    fn try_from(n: v1::Node) -> Result<Self, WireError> {
        if n.id == 0 {
            return Err(malformed("node", "id must not be 0"));
        }
        Ok(Self {
            id: NodeId(n.id),
            client_address: n.client_address,
            peer_address: n.peer_address,
            http_address: n.http_address,
            zone: n.zone,
            weight_milli: n.weight_milli,
        })
    }
}

impl From<History> for v1::History {
    fn from(history: History) -> Self {
        use v1::history::Kind;
        let kind = match history {
            History::Latest => Kind::Latest(true),
            History::Duration(d) => Kind::DurationMs(millis(d)),
            History::Revisions(n) => Kind::Revisions(n),
            History::Manual => Kind::Manual(true),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::History> for History {
    type Error = WireError;

    fn try_from(history: v1::History) -> Result<Self, WireError> {
        use v1::history::Kind;
        match history.kind {
            Some(Kind::Latest(true)) => Ok(Self::Latest),
            Some(Kind::DurationMs(ms)) => Ok(Self::Duration(Duration::from_millis(ms))),
            Some(Kind::Revisions(n)) => Ok(Self::Revisions(n)),
            Some(Kind::Manual(true)) => Ok(Self::Manual),
            Some(Kind::Latest(false) | Kind::Manual(false)) | None => {
                Err(malformed("history", "no kind is set"))
            }
        }
    }
}

impl From<Compaction> for v1::Compaction {
    fn from(compaction: Compaction) -> Self {
        match compaction {
            Compaction::Leveled => Self::Leveled,
            Compaction::Tiered => Self::Tiered,
        }
    }
}

impl From<v1::Compaction> for Compaction {
    /// An unknown kind (of a later version) becomes leveled, which at worst costs performance.
    fn from(compaction: v1::Compaction) -> Self {
        match compaction {
            v1::Compaction::Unspecified | v1::Compaction::Leveled => Self::Leveled,
            v1::Compaction::Tiered => Self::Tiered,
        }
    }
}

impl From<KeyspaceKind> for v1::KeyspaceKind {
    fn from(kind: KeyspaceKind) -> Self {
        match kind {
            KeyspaceKind::Native => Self::Native,
            KeyspaceKind::Etcd => Self::Etcd,
        }
    }
}

impl From<v1::KeyspaceKind> for KeyspaceKind {
    fn from(kind: v1::KeyspaceKind) -> Self {
        match kind {
            v1::KeyspaceKind::Unspecified | v1::KeyspaceKind::Native => Self::Native,
            v1::KeyspaceKind::Etcd => Self::Etcd,
        }
    }
}

impl From<Splits> for v1::Splits {
    fn from(splits: Splits) -> Self {
        match splits {
            Splits::Never => Self::Never,
            Splits::Manual => Self::Manual,
            Splits::Auto => Self::Auto,
        }
    }
}

impl From<v1::Splits> for Splits {
    fn from(splits: v1::Splits) -> Self {
        match splits {
            v1::Splits::Unspecified | v1::Splits::Never => Self::Never,
            v1::Splits::Manual => Self::Manual,
            v1::Splits::Auto => Self::Auto,
        }
    }
}

impl From<KeyspaceLimits> for v1::KeyspaceLimits {
    fn from(limits: KeyspaceLimits) -> Self {
        let given = |limit: u64| Some(limit).filter(|limit| *limit > 0);
        Self {
            keys: given(limits.keys),
            operations_per_second: given(limits.operations_per_second),
            bytes_per_second: given(limits.bytes_per_second),
            ..Self::default()
        }
    }
}

impl From<v1::KeyspaceLimits> for KeyspaceLimits {
    fn from(limits: v1::KeyspaceLimits) -> Self {
        Self {
            keys: limits.keys.unwrap_or(0),
            operations_per_second: limits.operations_per_second.unwrap_or(0),
            bytes_per_second: limits.bytes_per_second.unwrap_or(0),
        }
    }
}

impl From<v1::KeyspaceLimits> for RequestLimits {
    fn from(message: v1::KeyspaceLimits) -> Self {
        let mut limits = Self::default();
        limits.transaction_operations = message.transaction_operations;
        limits.deleted_keys = message.deleted_keys;
        limits.watches = message.watches;
        limits.retained_bytes = message.retained_bytes;
        limits
    }
}

impl v1::KeyspaceLimits {
    /// Returns the message with these request limits added; `None` if no field is set then.
    pub fn with_request_limits(self, limits: RequestLimits) -> Option<Self> {
        let RequestLimits { transaction_operations, deleted_keys, watches, retained_bytes, .. } =
            limits;
        let all = Self { transaction_operations, deleted_keys, watches, retained_bytes, ..self };
        (all != Self::default()).then_some(all)
    }
}

impl v1::Keyspace {
    /// Returns the limits for requests, which a [`KeyspaceDescriptor`] does not have.
    pub fn request_limits(&self) -> RequestLimits {
        self.limits.unwrap_or_default().into()
    }
}

impl From<&KeyspaceDescriptor> for v1::Keyspace {
    fn from(k: &KeyspaceDescriptor) -> Self {
        Self {
            id: k.id.0,
            name: k.name.clone(),
            ranges: k.ranges,
            replication_factor: k.replication_factor,
            replication_factor_requested: k.replication_factor_requested.unwrap_or(0),
            history: Some(k.history.into()),
            compaction: v1::Compaction::from(k.compaction).into(),
            kind: v1::KeyspaceKind::from(k.kind).into(),
            quota_bytes: k.quota_bytes,
            limits: (k.limits != KeyspaceLimits::default()).then(|| k.limits.into()),
            suspended: k.suspended,
            original_name: k.original_name.clone().unwrap_or_default(),
            // Absent, as in the records of earlier releases.
            splits: if k.splits.may_split() { v1::Splits::from(k.splits).into() } else { 0 },
            range_bytes: k.range_bytes,
            ranges_requested: k.ranges_requested,
            owner: String::new(),
        }
    }
}

impl TryFrom<v1::Keyspace> for KeyspaceDescriptor {
    type Error = WireError;

    fn try_from(k: v1::Keyspace) -> Result<Self, WireError> {
        if k.name.is_empty() {
            return Err(malformed("keyspace", "name is missing"));
        }
        let history = k.history.ok_or_else(|| malformed("keyspace", "history is missing"))?;
        let (compaction, splits) = (k.compaction().into(), k.splits().into());
        let kind = v1::KeyspaceKind::try_from(k.kind);
        let kind = kind.map_err(|_| malformed("keyspace", "kind is unknown"))?.into();
        Ok(Self {
            compaction,
            kind,
            id: KeyspaceId(k.id),
            name: k.name,
            ranges: k.ranges,
            replication_factor: k.replication_factor,
            replication_factor_requested: Some(k.replication_factor_requested).filter(|n| *n > 0),
            history: history.try_into()?,
            quota_bytes: k.quota_bytes,
            limits: k.limits.map(Into::into).unwrap_or_default(),
            suspended: k.suspended,
            original_name: Some(k.original_name).filter(|name| !name.is_empty()),
            splits,
            range_bytes: k.range_bytes,
            ranges_requested: k.ranges_requested,
        })
    }
}

impl From<&RangeDescriptor> for v1::Range {
    fn from(r: &RangeDescriptor) -> Self {
        let replicas = r
            .replicas
            .iter()
            .map(|c| v1::Replica {
                id: c.id.0,
                node_id: c.node.0,
                voter: c.role == ReplicaRole::Voter,
            })
            .collect();
        Self {
            id: r.id.0,
            keyspace_id: r.keyspace.0,
            start: r.span.start,
            end: r.span.end,
            epoch: r.epoch.0,
            membership_term: r.membership_log.0,
            membership_index: r.membership_log.1,
            replicas,
            leader_node_id: r.leader.map_or(0, |n| n.0),
            child: r.child.as_deref().map(|child| Box::new(child.into())),
        }
    }
}

impl TryFrom<v1::Range> for RangeDescriptor {
    type Error = WireError;

    fn try_from(r: v1::Range) -> Result<Self, WireError> {
        let span = Span::new(r.start, r.end).ok_or_else(|| {
            malformed("range", format!("span {:x}..{:x} is invalid", r.start, r.end))
        })?;
        let child = r.child.map(|child| Self::try_from(*child).map(Box::new)).transpose()?;
        if child.as_ref().is_some_and(|c| span.halves().is_none_or(|(_, upper)| upper != c.span)) {
            return Err(malformed("range", "its child must have the upper half of its span"));
        }
        let replica = |c: v1::Replica| {
            if c.id == 0 || c.node_id == 0 {
                return Err(malformed("replica", "id must not be 0"));
            }
            let role = if c.voter { ReplicaRole::Voter } else { ReplicaRole::Learner };
            Ok(ReplicaDescriptor { id: ReplicaId(c.id), node: NodeId(c.node_id), role })
        };
        Ok(Self {
            id: RangeId(r.id),
            keyspace: KeyspaceId(r.keyspace_id),
            span,
            epoch: RangeEpoch(r.epoch),
            membership_log: (r.membership_term, r.membership_index),
            replicas: r.replicas.into_iter().map(replica).collect::<Result<_, _>>()?,
            leader: (r.leader_node_id != 0).then_some(NodeId(r.leader_node_id)),
            child,
        })
    }
}

impl From<&ClusterMap> for v1::MapResponse {
    fn from(map: &ClusterMap) -> Self {
        let keyspace = |one: &KeyspaceDescriptor| {
            let limits = v1::KeyspaceLimits::from(one.limits);
            let limits = limits.with_request_limits(map.request_limits(one.id));
            let owner = map.owner(one.id).unwrap_or_default().to_owned();
            v1::Keyspace { limits, owner, ..one.into() }
        };
        Self {
            cluster_id: map.cluster.to_bytes().to_vec().into(),
            revision: map.revision.0,
            nodes: map.nodes.values().map(Into::into).collect(),
            keyspaces: map.keyspaces.values().map(keyspace).collect(),
            ranges: map.ranges.values().map(Into::into).collect(),
            node_id: 0,
            has_users: map.has_users,
            partial: map.is_partial,
            recoveries: map.recoveries,
            difference: false,
        }
    }
}

impl TryFrom<v1::MapResponse> for ClusterMap {
    type Error = WireError;

    fn try_from(message: v1::MapResponse) -> Result<Self, WireError> {
        let cluster = ClusterId::from_bytes(&message.cluster_id)
            .ok_or_else(|| malformed("map", "cluster id must be 16 bytes"))?;
        let mut map = Self::new(cluster, Revision(message.revision));
        (map.has_users, map.is_partial) = (message.has_users, message.partial);
        map.recoveries = message.recoveries;
        for node in message.nodes {
            let node = NodeDescriptor::try_from(node)?;
            map.nodes.insert(node.id, node);
        }
        for keyspace in message.keyspaces {
            let limits = keyspace.request_limits();
            map.put_owner(KeyspaceId(keyspace.id), &keyspace.owner);
            map.put_keyspace(keyspace.try_into()?, limits);
        }
        for range in message.ranges {
            map.put_range(range.try_into()?);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_survives_the_wire() {
        let mut map = ClusterMap::new(ClusterId(7), Revision(9));
        let node = NodeDescriptor {
            id: NodeId(1),
            client_address: "127.0.0.1:7401".into(),
            peer_address: "127.0.0.1:7411".into(),
            http_address: String::new(),
            zone: "a".into(),
            weight_milli: 1000,
        };
        map.nodes.insert(node.id, node);
        let keyspace = KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: "default".into(),
            ranges: 2,
            replication_factor: 3,
            replication_factor_requested: Some(5),
            original_name: Some("copy".into()),
            history: History::default(),
            compaction: Compaction::Tiered,
            kind: KeyspaceKind::Etcd,
            quota_bytes: 2 << 30,
            limits: KeyspaceLimits { keys: 1, operations_per_second: 2, bytes_per_second: 3 },
            suspended: false,
            splits: Splits::Auto,
            range_bytes: 1 << 30,
            ranges_requested: 4,
        };
        let limits = v1::KeyspaceLimits { watches: Some(4), ..<_>::default() };
        map.put_keyspace(keyspace, limits.into());
        for (i, span) in Span::split_ring(2).into_iter().enumerate() {
            map.put_range(RangeDescriptor {
                id: RangeId(i as u64 + 1),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: vec![ReplicaDescriptor {
                    id: ReplicaId(1000),
                    node: NodeId(1),
                    role: ReplicaRole::Voter,
                }],
                leader: Some(NodeId(1)),
                child: None,
            });
        }
        for (has_users, is_partial) in [(false, false), (true, false), (true, true)] {
            (map.has_users, map.is_partial) = (has_users, is_partial);
            let wire = v1::MapResponse::from(&map);
            assert_eq!(ClusterMap::try_from(wire), Ok(map.clone()));
        }
    }

    #[test]
    fn a_map_with_a_wrapping_span_is_refused() {
        let range = v1::Range { id: 1, start: 5, end: 4, ..Default::default() };
        assert!(RangeDescriptor::try_from(range).is_err());
    }
}
