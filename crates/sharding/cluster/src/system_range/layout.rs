//! The keys and records of the system range (range 0), which stores the cluster's own metadata.
//!
//! ```text
//!  sys/cluster            Cluster: id, next ids, replication factor
//!  sys/version            ClusterVersion: what every node may write; absent = 1
//!  sys/lineage            Lineage: the number of recoveries; absent = no recovery or restore
//!  sys/traffic            TrafficRecord: the request rates that placement follows
//!  sys/leaders            LeaderPreferences: the preferred zone and the avoided nodes
//!  sys/auth               AuthRecord: users and roles, or their head; absent = there are none
//!  sys/auth/users/<name>  AuthUser, if `sys/auth` is a head (`user_records.rs`)
//!  sys/auth/roles/<name>  Role, likewise
//!  sys/auth/tenants/<name>  Tenant, likewise
//!  sys/nodes/<id>         NodeRecord: state, addresses, zone, weight, version, store id
//!  sys/successors/<id>    UInt64Value: the node that was admitted at this node's peer address
//!  sys/keyspaces/<name>   KeyspaceRecord: settings; the plan of its creation or replacement
//!  sys/ranges/<id>        RangeRecord: the published copy of a range
//!  sys/replicas/<id>      ReplicaRecord: active, or removed (the evidence for destroying it)
//!  sys/moves/<range>      MoveRecord: a planned change of the replicas of one range
//!  sys/splits/<range>     SplitRecord: a requested or planned split of one range
//!  sys/divergences/<id>   DivergenceRecord: a range whose replicas differ
//!  sys/unfilled/<id>      empty; a recovery has created the range again, to be filled
//!  sys/backups/<name>     BackupScheduleRecord: interval and last success of a backup schedule
//!  sys/backup-runners/<name>  BackupRunnerRecord: the process that runs it, under a lease
//!  sys/deleted-backup     UInt64Value: the time of the last cut of any deleted backup schedule
//!  sys/replacement        ReplacementRecord: the last replica replaced because it differed
//!  sys/agreement          empty; rewritten whenever a check deletes a DivergenceRecord
//! ```
//! Numbers are decimal with leading zeros to 20 digits, so that key order is number order.
//!
//! The records, by subject:
//! * Ranges (shards). A range's leader *publishes* its key hashes and members here. *Placement*
//!   decides which nodes hold its replicas. A removed replica's record has the log position of a
//!   membership without it, as *evidence* that its node may destroy it.
//! * Nodes. A *store id* identifies a data directory. If node 4 joins at the address of node 2,
//!   `sys/successors/2` is 4.
//! * Users. `sys/auth` either has all users and roles, or is a *head*: only the settings, with a
//!   separate key for each user, role and *tenant* (an etcd keyspace with its own CA).
//! * Keyspaces. In a *replacement*, one takes the name of another, as in a restore.
//!   `sys/replacement` is unrelated: it belongs to the checks.
//! * Checks. A *check* compares the data of a range's replicas, and records a *divergence* if they
//!   differ.
//! * Backups. A *schedule* is a named series of backups, and a backup's *cut* is the consistent
//!   state that it copies.
//! * Recoveries. A *recovery* rebuilds ranges that have lost their majority. One that it has to
//!   recreate empty is then *filled*: its data is restored from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_model::{
    ClusterId, ClusterMap, KeyspaceDescriptor, KeyspaceId, NodeDescriptor, NodeId, RangeDescriptor,
    RangeId, ReplicaId, Revision, SYSTEM_KEYSPACE,
};
use holdfast_placement as placement;
use holdfast_placement::NodeState;
use holdfast_replica::GroupId;
use holdfast_wire::system::v1::{
    AuthRecord, BackupRunnerRecord, BackupScheduleRecord, Cluster, ClusterVersion,
    DivergenceRecord, KeyspaceRecord, Lineage, MoveRecord, NodeRecord, RangeRecord, ReplicaRecord,
    SplitRecord, TrafficRecord, replica_record,
};
use holdfast_wire::v1;
use prost::Message;

use super::convert;
use super::user_records::{ROLES, TENANTS, USERS, UserRecords};
use crate::versions::{self, OLDEST};

/// Prefix of every key of the layout.
pub(super) const PREFIX: &[u8] = b"sys/";
/// The record that says that the cluster is bootstrapped.
pub(crate) const CLUSTER: &[u8] = b"sys/cluster";
/// The record that says which version the cluster is at.
pub(crate) const VERSION: &[u8] = b"sys/version";
/// The record of the recoveries and restores that the cluster has had.
pub(crate) const LINEAGE: &[u8] = b"sys/lineage";
/// The record of the request rates that placement follows.
pub(crate) const TRAFFIC: &[u8] = b"sys/traffic";
/// The record of the operator's preferences for leaders.
pub(crate) const LEADERS: &[u8] = b"sys/leaders";
/// The record with the users and roles of the cluster, or their head.
pub(crate) const AUTH: &[u8] = b"sys/auth";
/// The record of the last replica that was replaced because it differed from the others. It is read
/// only to decide on the next such replacement.
pub(crate) const REPLACEMENT: &[u8] = b"sys/replacement";
/// The record whose revision is that of the last deletion of a divergence record by a check.
pub(crate) const AGREEMENT: &[u8] = b"sys/agreement";
/// The record by which a cluster distinguishes a backup of a deleted schedule from a lost one.
pub(crate) const DELETED_BACKUP: &[u8] = b"sys/deleted-backup";
const BACKUPS: &str = "sys/backups/";
const BACKUP_RUNNERS: &str = "sys/backup-runners/";
const NODES: &str = "sys/nodes/";
const SUCCESSORS: &str = "sys/successors/";
const KEYSPACES: &str = "sys/keyspaces/";
const RANGES: &str = "sys/ranges/";
const REPLICAS: &str = "sys/replicas/";
const UNFILLED: &str = "sys/unfilled/";
const MOVES: &str = "sys/moves/";
const SPLITS: &str = "sys/splits/";
const DIVERGENCES: &str = "sys/divergences/";
/// First id given to a replica.
pub(crate) const REPLICA_ID_MIN: u64 = 1_000;

fn numbered(prefix: &str, id: u64) -> Bytes {
    Bytes::from(format!("{prefix}{id:020}"))
}

pub(crate) fn node_key(id: u64) -> Bytes {
    numbered(NODES, id)
}

pub(crate) fn successor_key(old: u64) -> Bytes {
    numbered(SUCCESSORS, old)
}

pub(crate) fn keyspace_key(name: &str) -> Bytes {
    Bytes::from(format!("{KEYSPACES}{name}"))
}

pub(crate) fn backup_key(name: &str) -> Bytes {
    Bytes::from(format!("{BACKUPS}{name}"))
}

pub(crate) fn backup_runner_key(name: &str) -> Bytes {
    Bytes::from(format!("{BACKUP_RUNNERS}{name}"))
}

pub(crate) fn range_key(id: RangeId) -> Bytes {
    numbered(RANGES, id.0)
}

pub(crate) fn replica_key(id: ReplicaId) -> Bytes {
    numbered(REPLICAS, id.0)
}

pub(crate) fn unfilled_key(range: RangeId) -> Bytes {
    numbered(UNFILLED, range.0)
}

pub(crate) fn move_key(range: RangeId) -> Bytes {
    numbered(MOVES, range.0)
}

pub(crate) fn split_key(parent: RangeId) -> Bytes {
    numbered(SPLITS, parent.0)
}

pub(crate) fn divergence_key(range: RangeId) -> Bytes {
    numbered(DIVERGENCES, range.0)
}

/// A value with the revision it was written at.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Versioned<T> {
    pub(crate) value: T,
    pub(crate) revision: u64,
}

/// Everything in range 0, decoded, as of one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Records {
    /// Revision of range 0 it reflects.
    pub(crate) revision: u64,
    pub(crate) cluster: Option<Versioned<Cluster>>,
    pub(crate) version: Option<Versioned<ClusterVersion>>,
    pub(crate) lineage: Option<Versioned<Lineage>>,
    pub(crate) traffic: Option<Versioned<Arc<placement::Traffic>>>,
    pub(crate) leaders: Option<Versioned<v1::LeaderPreferences>>,
    pub(crate) auth: Option<Versioned<Arc<AuthRecord>>>,
    pub(crate) user_records: UserRecords,
    pub(crate) backups: BTreeMap<String, Versioned<BackupScheduleRecord>>,
    pub(crate) backup_runners: BTreeMap<String, Versioned<BackupRunnerRecord>>,
    pub(crate) nodes: BTreeMap<u64, Versioned<NodeRecord>>,
    /// The id of the node that was admitted at the peer address of another, by the id of that one.
    pub(crate) successors: BTreeMap<u64, Versioned<u64>>,
    pub(crate) keyspaces: BTreeMap<String, Versioned<KeyspaceRecord>>,
    pub(crate) ranges: BTreeMap<RangeId, Versioned<RangeRecord>>,
    pub(crate) replicas: BTreeMap<ReplicaId, Versioned<ReplicaRecord>>,
    pub(crate) unfilled: BTreeSet<RangeId>,
    pub(crate) moves: BTreeMap<RangeId, Versioned<MoveRecord>>,
    /// The requested and the planned splits, by the range that splits.
    pub(crate) splits: BTreeMap<RangeId, Versioned<SplitRecord>>,
    pub(crate) divergences: BTreeMap<RangeId, Versioned<DivergenceRecord>>,
}

/// A key or value of range 0 that does not decode; written by another version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the system range (range 0) contains a record that this version cannot read: {0}")]
pub(crate) struct Unreadable(String);

enum RecordKey<'a> {
    Cluster,
    Version,
    Lineage,
    Traffic,
    Leaders,
    Auth,
    User(&'a str),
    Role(&'a str),
    Tenant(&'a str),
    Backup(&'a str),
    BackupRunner(&'a str),
    Node(u64),
    Successor(u64),
    Keyspace(&'a str),
    Range(RangeId),
    Replica(ReplicaId),
    Unfilled(RangeId),
    Move(RangeId),
    Split(RangeId),
    Divergence(RangeId),
    /// Settings, which other modules read.
    Other,
}

fn name(key: &[u8]) -> Option<RecordKey<'_>> {
    let key = std::str::from_utf8(key).ok()?;
    if key.as_bytes() == CLUSTER {
        return Some(RecordKey::Cluster);
    }
    if key.as_bytes() == VERSION {
        return Some(RecordKey::Version);
    }
    if key.as_bytes() == LINEAGE {
        return Some(RecordKey::Lineage);
    }
    if key.as_bytes() == TRAFFIC {
        return Some(RecordKey::Traffic);
    }
    if key.as_bytes() == LEADERS {
        return Some(RecordKey::Leaders);
    }
    if key.as_bytes() == AUTH {
        return Some(RecordKey::Auth);
    }
    if let Some(name) = key.strip_prefix(USERS) {
        return Some(RecordKey::User(name));
    }
    if let Some(name) = key.strip_prefix(ROLES) {
        return Some(RecordKey::Role(name));
    }
    if let Some(name) = key.strip_prefix(TENANTS) {
        return Some(RecordKey::Tenant(name));
    }
    if let Some(name) = key.strip_prefix(BACKUPS) {
        return Some(RecordKey::Backup(name));
    }
    if let Some(name) = key.strip_prefix(BACKUP_RUNNERS) {
        return Some(RecordKey::BackupRunner(name));
    }
    let number = |text: &str| text.parse::<u64>().ok();
    if let Some(id) = key.strip_prefix(NODES) {
        return number(id).map(RecordKey::Node);
    }
    if let Some(id) = key.strip_prefix(SUCCESSORS) {
        return number(id).map(RecordKey::Successor);
    }
    if let Some(name) = key.strip_prefix(KEYSPACES) {
        return Some(RecordKey::Keyspace(name));
    }
    if let Some(id) = key.strip_prefix(RANGES) {
        return number(id).map(|id| RecordKey::Range(RangeId(id)));
    }
    if let Some(id) = key.strip_prefix(REPLICAS) {
        return number(id).map(|id| RecordKey::Replica(ReplicaId(id)));
    }
    if let Some(id) = key.strip_prefix(UNFILLED) {
        return number(id).map(|id| RecordKey::Unfilled(RangeId(id)));
    }
    if let Some(id) = key.strip_prefix(MOVES) {
        return number(id).map(|id| RecordKey::Move(RangeId(id)));
    }
    if let Some(id) = key.strip_prefix(SPLITS) {
        return number(id).map(|id| RecordKey::Split(RangeId(id)));
    }
    if let Some(id) = key.strip_prefix(DIVERGENCES) {
        return number(id).map(|id| RecordKey::Divergence(RangeId(id)));
    }
    Some(RecordKey::Other)
}

fn decode<M: Message + Default>(key: &[u8], value: &[u8]) -> Result<M, Unreadable> {
    M::decode(value).map_err(|_| Unreadable(String::from_utf8_lossy(key).into_owned()))
}

fn versioned<M: Message + Default>(
    key: &[u8],
    value: &[u8],
    revision: u64,
) -> Result<Versioned<M>, Unreadable> {
    Ok(Versioned { value: decode(key, value)?, revision })
}

impl Records {
    /// Applies the change of one key; `value` is `None` if the key was deleted.
    pub(crate) fn set(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        revision: u64,
    ) -> Result<(), Unreadable> {
        let name =
            name(key).ok_or_else(|| Unreadable(String::from_utf8_lossy(key).into_owned()))?;
        let Some(value) = value else {
            self.forget(&name);
            return Ok(());
        };
        match name {
            RecordKey::Cluster => self.cluster = Some(versioned(key, value, revision)?),
            RecordKey::Version => self.version = Some(versioned(key, value, revision)?),
            RecordKey::Lineage => self.lineage = Some(versioned(key, value, revision)?),
            RecordKey::Traffic => {
                let value = Arc::new(convert::traffic(&[&decode::<TrafficRecord>(key, value)?]));
                self.traffic = Some(Versioned { value, revision });
            }
            RecordKey::Leaders => self.leaders = Some(versioned(key, value, revision)?),
            RecordKey::Auth => {
                self.auth = Some(Versioned { value: Arc::new(decode(key, value)?), revision });
            }
            RecordKey::User(name) => self.user_records.set_user(name, Some(decode(key, value)?)),
            RecordKey::Role(name) => self.user_records.set_role(name, Some(decode(key, value)?)),
            RecordKey::Tenant(name) => {
                self.user_records.set_tenant(name, Some(decode(key, value)?))
            }
            RecordKey::Backup(name) => {
                let value = decode(key, value)?;
                self.backups.insert(name.to_owned(), Versioned { value, revision });
            }
            RecordKey::BackupRunner(name) => {
                let value = decode(key, value)?;
                self.backup_runners.insert(name.to_owned(), Versioned { value, revision });
            }
            RecordKey::Node(id) => {
                self.nodes.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Successor(id) => {
                self.successors.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Keyspace(name) => {
                let value = decode(key, value)?;
                self.keyspaces.insert(name.to_owned(), Versioned { value, revision });
            }
            RecordKey::Range(id) => {
                self.ranges.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Replica(id) => {
                self.replicas.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Unfilled(id) => _ = self.unfilled.insert(id),
            RecordKey::Move(id) => {
                self.moves.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Split(id) => {
                self.splits.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Divergence(id) => {
                self.divergences.insert(id, Versioned { value: decode(key, value)?, revision });
            }
            RecordKey::Other => {}
        }
        Ok(())
    }

    /// Whether setting `key` to `value` would only replace one leader of a range by another.
    pub(super) fn is_election(&self, key: &[u8], value: &[u8]) -> bool {
        let Some(RecordKey::Range(id)) = name(key) else { return false };
        let old = self.ranges.get(&id).and_then(|record| record.value.range.as_ref());
        let new = RangeRecord::decode(value).ok().and_then(|record| record.range);
        old.zip(new).is_some_and(|(old, new)| {
            let leader_node_id = old.leader_node_id;
            ![0, new.leader_node_id].contains(&leader_node_id)
                && *old == v1::Range { leader_node_id, ..new }
        })
    }

    fn forget(&mut self, name: &RecordKey<'_>) {
        match name {
            RecordKey::Cluster => self.cluster = None,
            RecordKey::Version => self.version = None,
            RecordKey::Lineage => self.lineage = None,
            RecordKey::Traffic => self.traffic = None,
            RecordKey::Leaders => self.leaders = None,
            RecordKey::Auth => self.auth = None,
            RecordKey::User(name) => self.user_records.set_user(name, None),
            RecordKey::Role(name) => self.user_records.set_role(name, None),
            RecordKey::Tenant(name) => self.user_records.set_tenant(name, None),
            RecordKey::Backup(name) => drop(self.backups.remove(*name)),
            RecordKey::BackupRunner(name) => drop(self.backup_runners.remove(*name)),
            RecordKey::Node(id) => drop(self.nodes.remove(id)),
            RecordKey::Successor(id) => _ = self.successors.remove(id),
            RecordKey::Keyspace(name) => drop(self.keyspaces.remove(*name)),
            RecordKey::Range(id) => drop(self.ranges.remove(id)),
            RecordKey::Replica(id) => drop(self.replicas.remove(id)),
            RecordKey::Unfilled(id) => _ = self.unfilled.remove(id),
            RecordKey::Move(id) => drop(self.moves.remove(id)),
            RecordKey::Split(id) => drop(self.splits.remove(id)),
            RecordKey::Divergence(id) => drop(self.divergences.remove(id)),
            RecordKey::Other => {}
        }
    }

    /// Builds the map from these records. It has the nodes that were not removed, and the keyspaces
    /// that serve and are not dropped. The ranges of dropped keyspaces are left out. A range with a
    /// planned split has its child as a hint.
    pub(crate) fn map(&self) -> Result<ClusterMap, Unreadable> {
        let unreadable = |e: holdfast_wire::WireError| Unreadable(e.to_string());
        let cluster = self.cluster.as_ref().map(|c| c.value.cluster_id.clone());
        let cluster = ClusterId::from_bytes(&cluster.unwrap_or_default()).unwrap_or_default();
        let mut map = ClusterMap::new(cluster, Revision(self.revision));
        map.has_users = self.auth.as_ref().is_some_and(|auth| auth.value.enabled);
        map.recoveries = self.recoveries();
        for record in self.nodes.values().map(|record| &record.value) {
            if convert::node_state(record) == NodeState::Removed {
                continue;
            }
            let node = NodeDescriptor::try_from(record.node.clone().unwrap_or_default())
                .map_err(unreadable)?;
            map.nodes.insert(node.id, node);
        }
        let counts = self.range_counts();
        for record in self.keyspaces.values().map(|r| &r.value) {
            if record.creating || record.dropping {
                continue;
            }
            let mut keyspace = record.keyspace.clone().unwrap_or_default();
            keyspace.ranges = keyspace.ranges.max(counts.get(&keyspace.id).copied().unwrap_or(0));
            if keyspace.name != SYSTEM_KEYSPACE && self.allows_moves() {
                // It grows with the number of nodes.
                let most = u32::try_from(map.nodes.len()).unwrap_or(u32::MAX).max(1);
                keyspace.replication_factor_requested = self.replicas_wanted(record);
                keyspace.replication_factor = keyspace.replication_factor_requested.clamp(1, most);
                if most == 4 && keyspace.replication_factor_requested > most {
                    // A fourth voter is added only if the zones allow it.
                    keyspace.replication_factor = self.replicas_max(keyspace.id).clamp(3, most);
                }
            }
            let limits = keyspace.request_limits();
            map.put_owner(KeyspaceId(keyspace.id), &self.owner_of(&keyspace));
            let keyspace = KeyspaceDescriptor::try_from(keyspace).map_err(unreadable)?;
            map.put_keyspace(keyspace, limits);
        }
        let dropped = self.keyspaces.values().map(|r| &r.value).filter(|record| record.dropping);
        let dropped: BTreeSet<_> = dropped.filter_map(|r| Some(r.keyspace.as_ref()?.id)).collect();
        for record in self.ranges.values() {
            let range = record.value.range.clone().unwrap_or_default();
            if !dropped.contains(&range.keyspace_id) {
                let mut range = RangeDescriptor::try_from(range).map_err(unreadable)?;
                range.child = self.child_hint(&range);
                map.put_range(range);
            }
        }
        Ok(map)
    }

    /// Returns the greatest number of replicas that a range of `keyspace` has.
    fn replicas_max(&self, keyspace: u64) -> u32 {
        let ranges = self.ranges.values().filter_map(|record| record.value.range.as_ref());
        let ranges = ranges.filter(|range| range.keyspace_id == keyspace);
        ranges.map(|range| range.replicas.len() as u32).max().unwrap_or(0)
    }

    /// Returns the replica of `range` that is replaced because it differs from the others.
    pub(crate) fn distrusted(&self, range: RangeId) -> Option<ReplicaId> {
        let record = &self.divergences.get(&range)?.value;
        Some(ReplicaId(record.distrusted_replica_id)).filter(|replica| replica.0 != 0)
    }

    /// Returns the replicas of `node` that range 0 marks as removed.
    pub(crate) fn removed_from(&self, node: NodeId) -> Vec<GroupId> {
        let of_node = self.replicas.iter().filter(|(_, record)| record.value.node_id == node.0);
        let removed = of_node.filter(|(_, record)| is_removed(&record.value));
        let group = |(&replica, record): (&ReplicaId, &Versioned<ReplicaRecord>)| GroupId {
            range: RangeId(record.value.range_id),
            replica,
        };
        removed.map(group).collect()
    }

    /// The number of recoveries from a lost majority.
    pub(crate) fn recoveries(&self) -> u64 {
        self.lineage.as_ref().map_or(0, |record| record.value.recoveries)
    }

    /// The version that the cluster is at.
    pub(crate) fn cluster_version(&self) -> u32 {
        self.version.as_ref().map_or(OLDEST, |record| record.value.version.max(OLDEST))
    }

    /// Whether nodes may join and leave, and replicas move: whether every binary that can take part
    /// supports the records and RPCs for it. Unreachable nodes do not matter.
    pub(crate) fn allows_moves(&self) -> bool {
        self.cluster_version() >= versions::MOVES
    }

    /// Whether placement spreads each keyspace and follows requests.
    pub(crate) fn allows_spreading(&self) -> bool {
        self.cluster_version() >= versions::SPREADING
    }

    /// Returns the operator's preferences for leaders, without the nodes that were removed since.
    pub(crate) fn leader_preferences(&self) -> v1::LeaderPreferences {
        let mut preferences = self.leaders.as_ref().map(|r| r.value.clone()).unwrap_or_default();
        preferences.avoided_node_ids.retain(|id| {
            let record = self.nodes.get(id);
            record.is_some_and(|record| convert::node_state(&record.value) != NodeState::Removed)
        });
        preferences
    }

    /// Returns the recorded request rates.
    pub(crate) fn traffic(&self) -> Arc<placement::Traffic> {
        self.traffic.as_ref().map(|record| record.value.clone()).unwrap_or_default()
    }
}

/// Whether the record is the evidence that a replica may be destroyed.
pub(crate) fn is_removed(record: &ReplicaRecord) -> bool {
    record.state() == replica_record::State::Removed
}

/// The keyspace of range 0.
pub(crate) fn system_keyspace(replication_factor: u32) -> v1::Keyspace {
    v1::Keyspace {
        id: KeyspaceId(0).0,
        name: SYSTEM_KEYSPACE.into(),
        ranges: 1,
        replication_factor,
        replication_factor_requested: 0,
        owner: String::new(),
        original_name: String::new(),
        history: Some(holdfast_model::History::default().into()),
        compaction: v1::Compaction::Leveled.into(),
        kind: v1::KeyspaceKind::Native.into(),
        quota_bytes: 0,
        limits: None,
        suspended: false,
        splits: v1::Splits::Unspecified.into(),
        range_bytes: 0,
        ranges_requested: 0,
    }
}

/// Returns the initial records of a range's replicas.
pub(crate) fn replica_records(range: &v1::Range) -> Vec<(Bytes, Bytes)> {
    let record = |replica: &v1::Replica| {
        let founder = placement::ReplicaRecord {
            range: RangeId(range.id),
            node: NodeId(replica.node_id),
            planned_on: None,
            removed_at: None,
        };
        let record = convert::replica_record(&founder);
        (replica_key(ReplicaId(replica.id)), record.encode_to_vec().into())
    };
    range.replicas.iter().map(record).collect()
}

/// Whether a leader of a planned range has published itself.
pub(crate) fn has_published_leader(records: &Records, planned: &v1::Range) -> bool {
    let published = records.ranges.get(&RangeId(planned.id));
    let published = published.and_then(|record| record.value.range.as_ref());
    // The plan is written without leaders; a leader adds itself when it publishes its range.
    published.is_some_and(|range| range.leader_node_id != 0)
}

/// Empties the plan of a keyspace that does not need it any more.
pub(crate) fn forget_plan(record: &mut KeyspaceRecord) {
    if !record.creating && record.unconfirmed_replicas.is_empty() {
        record.planned.clear();
    }
}

/// Whether publishing `new` would go back in (epoch, membership).
pub(crate) fn is_older(new: &v1::Range, old: &v1::Range) -> bool {
    let order = |r: &v1::Range| (r.epoch, r.membership_term, r.membership_index);
    order(new) < order(old)
}

/// Whether `new` has another span than `old`. Such a copy is published only together with the
/// other half, or the map would have a hole.
fn is_half_of(new: &v1::Range, old: &v1::Range) -> bool {
    new.epoch > old.epoch && (new.start, new.end) != (old.start, old.end)
}

/// Whether the leader of a range may replace the published copy `old` by `new`, and nothing else.
pub(crate) fn may_publish(new: &v1::Range, old: &v1::Range) -> bool {
    // `defect!` is a seeded bug that only tests enable: a parent publishes its half alone.
    !is_older(new, old) && (!is_half_of(new, old) || defect!(PARENT_PUBLISHED_ALONE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(creating: bool, dropping: bool) -> KeyspaceRecord {
        let keyspace = v1::Keyspace { id: 7, name: "a".into(), ..system_keyspace(3) };
        KeyspaceRecord { keyspace: Some(keyspace), creating, dropping, ..KeyspaceRecord::default() }
    }

    #[test]
    fn keys_sort_as_their_numbers_do() {
        assert!(range_key(RangeId(9)) < range_key(RangeId(10)));
        assert!(range_key(RangeId(u64::MAX)) > range_key(RangeId(10)));
    }

    #[test]
    fn a_keyspace_is_in_the_map_only_while_it_serves() {
        for (creating, dropping, is_there) in
            [(true, false, false), (false, false, true), (false, true, false)]
        {
            let mut records = Records::default();
            let value = keyspace(creating, dropping).encode_to_vec();
            records.set(&keyspace_key("a"), Some(&value), 3).unwrap();
            assert_eq!(records.map().unwrap().keyspaces.contains_key("a"), is_there);
        }
    }

    fn set(records: &mut Records, key: &[u8], value: &impl Message) {
        records.set(key, Some(&value.encode_to_vec()), 3).unwrap();
    }

    fn node(id: u64) -> NodeRecord {
        NodeRecord { node: Some(v1::Node { id, ..v1::Node::default() }), ..NodeRecord::default() }
    }

    #[test]
    fn four_nodes_show_four_replicas_only_once_a_range_has_them() {
        let mut records = Records::default();
        let version = ClusterVersion { version: versions::MOVES, ..ClusterVersion::default() };
        set(&mut records, VERSION, &version);
        (1..=4).for_each(|id| set(&mut records, &node_key(id), &node(id)));
        let five = KeyspaceRecord { replicas_wanted: 5, ..keyspace(false, false) };
        set(&mut records, &keyspace_key("a"), &five);
        for count in [3, 4] {
            let replicas = (1..=count).map(|id| v1::Replica { id, node_id: id, voter: true });
            let (replicas, end) = (replicas.collect(), 1 << 32);
            let range = v1::Range { id: 1, keyspace_id: 7, end, replicas, ..v1::Range::default() };
            let record = RangeRecord { range: Some(range) };
            set(&mut records, &range_key(RangeId(1)), &record);
            assert_eq!(u64::from(records.map().unwrap().keyspaces["a"].replication_factor), count);
        }
    }

    #[test]
    fn a_removed_node_is_no_longer_avoided() {
        let mut records = Records::default();
        let state = holdfast_wire::system::v1::node_record::State::Removed.into();
        set(&mut records, &node_key(1), &node(1));
        set(&mut records, &node_key(2), &NodeRecord { state, ..node(2) });
        let avoided = v1::LeaderPreferences { avoided_node_ids: vec![1, 2], ..<_>::default() };
        set(&mut records, LEADERS, &avoided);
        assert_eq!(records.leader_preferences().avoided_node_ids, [1]);
    }

    #[test]
    fn the_map_says_whether_callers_have_to_be_users() {
        let mut records = Records::default();
        assert!(!records.map().unwrap().has_users);
        for enabled in [true, false] {
            let users = AuthRecord { enabled, ..AuthRecord::default() }.encode_to_vec();
            records.set(AUTH, Some(&users), 3).unwrap();
            assert_eq!(records.map().unwrap().has_users, enabled);
        }
    }

    #[test]
    fn what_is_deleted_is_forgotten_and_what_does_not_decode_is_an_error() {
        let mut records = Records::default();
        let record = ReplicaRecord {
            state: replica_record::State::Removed.into(),
            ..ReplicaRecord::default()
        };
        let key = replica_key(ReplicaId(1000));
        records.set(&key, Some(&record.encode_to_vec()), 3).unwrap();
        let group = GroupId { range: RangeId(0), replica: ReplicaId(1000) };
        assert_eq!(records.removed_from(NodeId(0)), [group]);
        assert_eq!(records.removed_from(NodeId(1)), []);
        records.set(&key, None, 4).unwrap();
        assert_eq!(records.removed_from(NodeId(0)), []);
        assert_eq!(records, Records::default());
        assert!(records.set(&key, Some(&[0xff; 3]), 5).is_err());
        assert!(records.set(b"sys/settings/x", Some(&[0xff; 3]), 5).is_ok());
    }
}
