//! The cluster map: the list of nodes, keyspaces and ranges (shards) with which nodes and clients
//! route requests.
//!
//! The map is a cache, never the source of truth. A range's *span* (its arc of the ring of key
//! hashes) and its *epoch* (which increases with each split) are part of its own replicated state.
//! Its replica set is its Raft membership. The map is a published copy of both. Of two copies of a
//! range, the one with the higher (epoch, membership log position) wins. Nothing is served, refused
//! or deleted because of the map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use crate::{
    ClusterId, KeyspaceId, NodeId, RangeEpoch, RangeId, ReplicaId, RequestLimits, Revision, Span,
};

/// The retention of old versions in a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum History {
    /// Only the newest version of each key.
    Latest,
    /// Versions newer than this age, by the range's replicated clock.
    Duration(Duration),
    /// The given number of latest revisions.
    Revisions(u64),
    /// All versions, until `Compact` is called.
    Manual,
}

impl Default for History {
    fn default() -> Self {
        Self::Duration(Duration::from_secs(600))
    }
}

/// A server process as listed in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDescriptor {
    /// Its id.
    pub id: NodeId,
    /// Address for clients, `host:port`.
    pub client_address: String,
    /// Address for other nodes, `host:port`.
    pub peer_address: String,
    /// Address of its HTTP server, `host:port`; empty if it is off.
    pub http_address: String,
    /// Failure zone; empty if not configured.
    pub zone: String,
    /// Share of the ring in thousandths (1000 = weight 1.0; 0 = drained).
    pub weight_milli: u32,
}

/// The strategy by which a replica's storage engine merges its tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compaction {
    /// Levels of growing size: little dead data and few tables to search, but more rewriting.
    #[default]
    Leveled,
    /// Runs of growing size: less rewriting, but up to twice the space and more tables to search.
    Tiered,
}

/// The API that a keyspace offers to its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyspaceKind {
    /// Keys in any number of ranges.
    #[default]
    Native,
    /// A whole etcd: one range that is never split, and no revision without an event. Keys expire
    /// with leases, not by a TTL of their own, and locks are keys.
    Etcd,
}

/// The setting by which the ranges of a keyspace split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Splits {
    /// The keyspace keeps its ranges.
    #[default]
    Never,
    /// Ranges split on request.
    Manual,
    /// Ranges also split when their size, their load or new nodes call for it.
    Auto,
}

impl Splits {
    /// Whether ranges split at all.
    pub fn may_split(self) -> bool {
        self != Self::Never
    }

    /// Returns the name of the setting in commands and their output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::Manual => "manual",
            Self::Auto => "auto",
        }
    }

    /// Returns the setting with this [name](Splits::name), in any case.
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::Never, Self::Manual, Self::Auto];
        all.into_iter().find(|splits| splits.name().eq_ignore_ascii_case(name))
    }
}

/// Limits of a keyspace besides the size of its data; 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceLimits {
    /// Maximum number of keys.
    pub keys: u64,
    /// Maximum number of reads and writes of keys per second, all nodes together.
    pub operations_per_second: u64,
    /// Maximum number of bytes of keys and values in them per second.
    pub bytes_per_second: u64,
}

impl KeyspaceLimits {
    /// Whether operations or bytes per second are limited.
    pub fn has_rate(&self) -> bool {
        self.operations_per_second > 0 || self.bytes_per_second > 0
    }
}

/// A named collection of keys with its own settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceDescriptor {
    /// Its id, never reused.
    pub id: KeyspaceId,
    /// Its name. It changes if another keyspace replaces this one and takes over the name.
    pub name: String,
    /// Number of ranges.
    pub ranges: u32,
    /// Replicas per range (limited by the number of nodes).
    pub replication_factor: u32,
    /// The replication factor that was set, which may need more nodes; `None` if it is not known.
    pub replication_factor_requested: Option<u32>,
    /// Retention of old versions.
    pub history: History,
    /// Compaction strategy; cannot be changed.
    pub compaction: Compaction,
    /// The API it offers; cannot be changed.
    pub kind: KeyspaceKind,
    /// Maximum number of bytes that the newest versions of its keys may take together; 0 means no
    /// limit.
    pub quota_bytes: u64,
    /// Its other limits.
    pub limits: KeyspaceLimits,
    /// Whether it rejects clients, because it is being restored or has been replaced.
    pub suspended: bool,
    /// The name that it was created with, once a replacement has renamed it.
    pub original_name: Option<String>,
    /// Whether its ranges split.
    pub splits: Splits,
    /// Size of a range's files above which it splits automatically; 0 means
    /// [`RANGE_BYTES_DEFAULT`](crate::limits::RANGE_BYTES_DEFAULT).
    pub range_bytes: u64,
    /// The number of ranges to which it is being split on request; 0 means none.
    pub ranges_requested: u32,
}

impl KeyspaceDescriptor {
    /// Whether the amount of its data is limited.
    pub fn has_quota(&self) -> bool {
        self.quota_bytes > 0 || self.limits.keys > 0
    }
}

/// Whether a replica counts in quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    /// Votes.
    Voter,
    /// Receives the log only.
    Learner,
}

/// One copy of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaDescriptor {
    /// Its id.
    pub id: ReplicaId,
    /// The node that hosts it.
    pub node: NodeId,
    /// Whether it votes.
    pub role: ReplicaRole,
}

/// One range: its span and replicas as last published by its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeDescriptor {
    /// Its id.
    pub id: RangeId,
    /// The keyspace it belongs to.
    pub keyspace: KeyspaceId,
    /// The arc of the ring it owns.
    pub span: Span,
    /// Number of span changes, for ordering copies.
    pub epoch: RangeEpoch,
    /// Term and index of the membership entry that the replica set was taken from.
    pub membership_log: (u64, u64),
    /// Its replicas.
    pub replicas: Vec<ReplicaDescriptor>,
    /// The last known leader; a hint.
    pub leader: Option<NodeId>,
    /// The range that takes the upper half in a planned split; a hint, until it is published.
    pub child: Option<Box<RangeDescriptor>>,
}

impl RangeDescriptor {
    /// Whether `self` is a newer copy than `other` of the same range.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.epoch, self.membership_log) > (other.epoch, other.membership_log)
    }

    /// The replica hosted by `node`, if any.
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaDescriptor> {
        self.replicas.iter().copied().find(|r| r.node == node)
    }
}

/// Nodes, keyspaces and ranges as of one revision of the system range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// The cluster's id; zero before the cluster is bootstrapped.
    pub cluster: ClusterId,
    /// The revision of range 0 that this copy reflects.
    pub revision: Revision,
    /// Nodes by id.
    pub nodes: BTreeMap<NodeId, NodeDescriptor>,
    /// Keyspaces by name.
    pub keyspaces: BTreeMap<String, KeyspaceDescriptor>,
    /// Ranges by id.
    pub ranges: BTreeMap<RangeId, RangeDescriptor>,
    /// Whether callers have to be users of the cluster.
    pub has_users: bool,
    /// Whether keyspaces are missing that the reader of this copy may not use.
    pub is_partial: bool,
    /// The number of recoveries from a lost majority, counted from cluster version 6 on.
    pub recoveries: u64,
    /// Ranges by keyspace and span start; maintained by [`ClusterMap::put_range`].
    by_start: BTreeMap<(KeyspaceId, u64), RangeId>,
    names: NameIndex,
    /// Only of keyspaces that set one.
    request_limits: BTreeMap<KeyspaceId, RequestLimits>,
    /// Only of keyspaces that have one.
    owners: BTreeMap<KeyspaceId, String>,
}

/// An index from keyspace id to name, built on the first lookup by id.
///
/// The map may change afterwards, so the index is only a hint. It is not part of the map's value:
/// equality ignores it, and a clone builds its own.
#[derive(Debug, Default)]
struct NameIndex(OnceLock<BTreeMap<KeyspaceId, String>>);

impl Clone for NameIndex {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for NameIndex {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl Eq for NameIndex {}

/// A failed lookup in the map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// No keyspace has that name.
    #[error("keyspace {0:?} does not exist")]
    UnknownKeyspace(String),
    /// The keyspace has no range at this position (it is being created, or this copy is old).
    #[error("keyspace {0:?} has no range at position {1:016x} in the cached cluster map")]
    NoRange(String, u64),
}

impl ClusterMap {
    /// An empty map of `cluster` as of `revision`.
    pub fn new(cluster: ClusterId, revision: Revision) -> Self {
        Self { cluster, revision, ..Self::default() }
    }

    /// Stores `keyspace` with its limits for requests, replacing an older copy.
    pub fn put_keyspace(&mut self, keyspace: KeyspaceDescriptor, limits: RequestLimits) {
        match RequestLimits::default().changed_by(limits) {
            none if none == RequestLimits::default() => self.request_limits.remove(&keyspace.id),
            limits => self.request_limits.insert(keyspace.id, limits),
        };
        self.keyspaces.insert(keyspace.name.clone(), keyspace);
    }

    /// Returns the limits that a keyspace sets for requests.
    pub fn request_limits(&self, keyspace: KeyspaceId) -> RequestLimits {
        self.request_limits.get(&keyspace).copied().unwrap_or_default()
    }

    /// Whether the live or the retained data of `keyspace` is limited.
    pub fn has_quota(&self, keyspace: &KeyspaceDescriptor) -> bool {
        keyspace.has_quota() || self.request_limits(keyspace.id).retained_bytes.is_some()
    }

    /// Sets the owner of a keyspace. An empty `owner` means none.
    pub fn put_owner(&mut self, keyspace: KeyspaceId, owner: &str) {
        match owner {
            "" => self.owners.remove(&keyspace),
            owner => self.owners.insert(keyspace, owner.to_owned()),
        };
    }

    /// Returns the tenant to which the data of a keyspace belongs: its name, a colon, and a text
    /// that distinguishes it from other tenants of that name. The tenant may no longer exist.
    pub fn owner(&self, keyspace: KeyspaceId) -> Option<&str> {
        self.owners.get(&keyspace).map(String::as_str)
    }

    /// Whether any keyspace has an owner.
    pub fn has_owners(&self) -> bool {
        !self.owners.is_empty()
    }

    /// Stores `range`, replacing an older copy; an older or equal copy is ignored.
    ///
    /// An equal copy only updates the hints that it has.
    pub fn put_range(&mut self, range: RangeDescriptor) {
        if let Some(known) = self.ranges.get_mut(&range.id) {
            if !range.supersedes(known) {
                if !known.supersedes(&range) {
                    known.leader = range.leader.or(known.leader);
                    known.child = range.child.or(known.child.take());
                }
                return;
            }
            let old = (known.keyspace, known.span.start);
            if self.by_start.get(&old) == Some(&range.id) {
                self.by_start.remove(&old);
            }
        }
        self.by_start.insert((range.keyspace, range.span.start), range.id);
        self.ranges.insert(range.id, range);
    }

    /// Replaces `parent` by its two halves if `epoch`, which one of its replicas has reported,
    /// shows that the planned split has happened. Returns whether the map has changed.
    ///
    /// The result is ahead of range 0. Use it for routing only, and never pass it on as a copy.
    pub fn anticipate_split(&mut self, parent: RangeId, epoch: RangeEpoch) -> bool {
        let Some(range) = self.ranges.get_mut(&parent).filter(|range| range.epoch < epoch) else {
            return false;
        };
        let Some(mut child) = range.child.take() else { return false };
        (range.span.end, range.epoch) = (child.span.start, child.epoch);
        child.leader = range.leader;
        if let Some(keyspace) = self.keyspaces.values_mut().find(|one| one.id == child.keyspace) {
            keyspace.ranges = keyspace.ranges.saturating_add(1);
        }
        self.put_range(*child);
        true
    }

    /// Returns the range whose planned split creates `child`. Cost: a walk over all ranges.
    pub fn parent_of(&self, child: RangeId) -> Option<&RangeDescriptor> {
        self.ranges.values().find(|range| range.child.as_ref().is_some_and(|one| one.id == child))
    }

    /// Removes a range.
    pub fn remove_range(&mut self, id: RangeId) {
        if let Some(range) = self.ranges.remove(&id) {
            self.by_start.remove(&(range.keyspace, range.span.start));
        }
    }

    /// Leaves out the keyspaces that `is_shown` refuses, with their ranges.
    pub fn retain_keyspaces(&mut self, is_shown: impl Fn(&KeyspaceDescriptor) -> bool) {
        let before = self.keyspaces.len();
        self.keyspaces.retain(|_, keyspace| is_shown(keyspace));
        self.is_partial |= self.keyspaces.len() < before;
        let shown: BTreeSet<KeyspaceId> = self.keyspaces.values().map(|one| one.id).collect();
        self.ranges.retain(|_, range| shown.contains(&range.keyspace));
        self.by_start.retain(|(keyspace, _), _| shown.contains(keyspace));
        self.request_limits.retain(|keyspace, _| shown.contains(keyspace));
        self.owners.retain(|keyspace, _| shown.contains(keyspace));
    }

    /// Returns the keyspace called `name` (empty means `default`).
    ///
    /// # Errors
    /// [`MapError::UnknownKeyspace`].
    pub fn keyspace(&self, name: &str) -> Result<&KeyspaceDescriptor, MapError> {
        let name = if name.is_empty() { crate::DEFAULT_KEYSPACE } else { name };
        self.keyspaces.get(name).ok_or_else(|| MapError::UnknownKeyspace(name.to_owned()))
    }

    /// Returns the keyspace with this id, if the map has it. Cost: two tree lookups; all keyspaces
    /// are searched for one that was added after the first such lookup, or is missing.
    pub fn keyspace_with_id(&self, id: KeyspaceId) -> Option<&KeyspaceDescriptor> {
        let has_id = |keyspace: &&KeyspaceDescriptor| keyspace.id == id;
        let names = self.names.0.get_or_init(|| {
            self.keyspaces.iter().map(|(name, keyspace)| (keyspace.id, name.clone())).collect()
        });
        let named = names.get(&id).and_then(|name| self.keyspaces.get(name));
        named.filter(has_id).or_else(|| self.keyspaces.values().find(has_id))
    }

    /// Returns the keyspace that a range belongs to, if the map has both. Cost: that of
    /// [`ClusterMap::keyspace_with_id`] and one tree lookup; that of [`ClusterMap::parent_of`] for
    /// a range that is not published.
    pub fn keyspace_of_range(&self, range: RangeId) -> Option<&KeyspaceDescriptor> {
        self.keyspace_with_id(self.ranges.get(&range).or_else(|| self.parent_of(range))?.keyspace)
    }

    /// Returns the range of `keyspace` that holds `position`. Cost: two tree lookups.
    ///
    /// # Errors
    /// [`MapError`]: refresh the map, then retry.
    pub fn lookup(&self, keyspace: &str, position: u64) -> Result<&RangeDescriptor, MapError> {
        let space = self.keyspace(keyspace)?;
        self.by_start
            .range((space.id, 0)..=(space.id, position))
            .next_back()
            .and_then(|(_, id)| self.ranges.get(id))
            .filter(|range| range.span.contains(position))
            .ok_or_else(|| MapError::NoRange(space.name.clone(), position))
    }

    /// Returns all ranges of `keyspace`, in ring order.
    ///
    /// # Errors
    /// [`MapError::UnknownKeyspace`].
    pub fn ranges_of(&self, keyspace: &str) -> Result<Vec<&RangeDescriptor>, MapError> {
        let space = self.keyspace(keyspace)?;
        Ok(self
            .by_start
            .range((space.id, 0)..=(space.id, u64::MAX))
            .filter_map(|(_, id)| self.ranges.get(id))
            .collect())
    }
}

/// Returns the warning for a keyspace whose replication factor is set to 2.
pub fn two_replicas_warning(keyspace: &str) -> String {
    format!(
        "2 replicas are less available than 1, because a range stops if either of them fails; use \
         `holdfast keyspace alter {keyspace} --replication-factor 3`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map_with(count: u32) -> ClusterMap {
        let mut map = ClusterMap::default();
        map.keyspaces.insert(
            "default".into(),
            KeyspaceDescriptor {
                id: KeyspaceId(1),
                name: "default".into(),
                ranges: count,
                replication_factor: 3,
                splits: Splits::Manual,
                ..Default::default()
            },
        );
        for (i, span) in Span::split_ring(count).into_iter().enumerate() {
            map.put_range(RangeDescriptor {
                id: RangeId(i as u64 + 1),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: Vec::new(),
                leader: None,
                child: None,
            });
        }
        map
    }

    #[test]
    fn planned_split_is_anticipated_only_after_a_higher_epoch_was_seen() {
        let (mut map, parent, child) = (map_with(2), RangeId(2), RangeId(9));
        assert!(!map.anticipate_split(parent, RangeEpoch(2)), "no split is planned");
        let mut planned = map.ranges[&parent].clone();
        let (lower, span) = planned.span.halves().unwrap();
        let upper = RangeDescriptor { id: child, span, epoch: RangeEpoch(2), ..planned.clone() };
        planned.child = Some(Box::new(upper));
        map.put_range(planned);
        assert_eq!(map.keyspace_of_range(child).unwrap().name, "default");
        assert!(!map.anticipate_split(parent, RangeEpoch(1)));
        assert_eq!(map.lookup("", u64::MAX).unwrap().id, parent);

        assert!(map.anticipate_split(parent, RangeEpoch(2)));
        assert_eq!(map.lookup("", u64::MAX).unwrap().id, child);
        assert_eq!(map.lookup("", span.start - 1).unwrap().span, lower);
        assert_eq!(map.keyspace("").unwrap().ranges, 3);
        assert!(!map.anticipate_split(parent, RangeEpoch(3)));
    }

    #[test]
    fn every_position_has_exactly_the_range_that_contains_it() {
        let map = map_with(8);
        for position in [0, 1, u64::MAX / 2, u64::MAX / 2 + 1, u64::MAX] {
            assert!(map.lookup("", position).unwrap().span.contains(position));
        }
        assert_eq!(map.ranges_of("default").unwrap().len(), 8);
        assert_eq!(map.lookup("x", 0), Err(MapError::UnknownKeyspace("x".into())));
    }

    #[test]
    fn the_keyspace_of_a_range_is_found_whatever_changed_since_the_last_look() {
        let mut map = map_with(2);
        let name = |map: &ClusterMap, range| Some(map.keyspace_of_range(range)?.name.clone());
        assert_eq!(name(&map, RangeId(2)).as_deref(), Some("default"));
        assert_eq!(name(&map, RangeId(3)), None);
        assert_eq!(map, map_with(2), "a look changes nothing");
        let mut moved = map.keyspaces.remove("default").unwrap();
        assert_eq!(name(&map, RangeId(2)), None);
        // Another keyspace has the name under which this one was found before.
        let other = KeyspaceDescriptor { id: KeyspaceId(2), ..moved.clone() };
        map.keyspaces.insert("default".into(), other);
        assert_eq!(name(&map, RangeId(2)), None);
        moved.name = "moved".into();
        map.keyspaces.insert("moved".into(), moved);
        for map in [&map, &map.clone()] {
            assert_eq!(name(map, RangeId(2)).as_deref(), Some("moved"));
            assert_eq!(map.keyspace_with_id(KeyspaceId(2)).unwrap().name, "default");
        }
    }

    #[test]
    fn a_map_without_a_keyspace_lacks_its_ranges_and_says_that_it_is_partial() {
        let mut map = map_with(2);
        map.retain_keyspaces(|_| true);
        assert_eq!(map, map_with(2));
        map.retain_keyspaces(|keyspace| keyspace.name != "default");
        assert!(map.is_partial && map.keyspaces.is_empty() && map.ranges.is_empty());
        assert!(map.lookup("", 0).is_err());
    }

    #[test]
    fn an_older_copy_never_replaces_a_newer_one() {
        let mut map = map_with(2);
        let mut newer = map.ranges[&RangeId(1)].clone();
        newer.membership_log = (2, 9);
        newer.leader = Some(NodeId(3));
        map.put_range(newer.clone());
        let mut older = newer.clone();
        older.membership_log = (1, 5);
        older.leader = Some(NodeId(1));
        map.put_range(older);
        assert_eq!(map.ranges[&RangeId(1)], newer);
    }
}
