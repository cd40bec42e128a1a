//! The table of all gRPC methods, with the permission that each requires.
//!
//! The checks themselves are made in the request router, which understands the requests. Once the
//! cluster has users, a method that is missing from the table is not served, so that a new one
//! cannot be forgotten. Tests compare the table with the descriptors of the services, and call
//! every method as a user with too few permissions.
//!
//! The third column is documentation. In it, "as long as it lasts" means that an open stream is
//! checked again when permissions change, and "as Map" refers to the row of `Cluster/Map`.
//!
//! `Verb::Any` is satisfied by any permission. "Those of the lease" are the keys attached to it.
//! "Some" means that the permission for any key of the keyspace is enough.
//!
//! Methods whose names are project terms (a *range* is a shard):
//! * `Cut` picks one revision of each range, which together are a consistent state for a backup.
//!   The ranges retain the versions of that state until `ReleaseMarks` lets them drop these.
//! * `Backup/Suspend`, `Import`, `Advance` and `Resume` restore a range: they block its clients,
//!   load data, raise its revision, and unblock it.
//! * `BackupSchedules/Claim` acquires the right to run a series of backups, and `Forget` deletes
//!   its record.
//! * `Cluster/Map` lists the nodes, keyspaces and ranges. `Moves` lists the replicas that are
//!   moving to other nodes.
//! * The service `Peer` is for requests between nodes. `Found` makes an empty node a member of a
//!   new cluster, and `Join` of an existing one. `Recover` is a step in rebuilding ranges that have
//!   lost their majority. `Exchange` carries Raft messages, `Digest` hashes a replica for
//!   comparison, and `Report` returns a node's state for placing replicas.

use crate::auth::Verb;

use Requirement::{Cluster, Node, Nothing, User, Verbs};

const READ: Requirement = Verbs(&[Verb::Read]);
const WRITE: Requirement = Verbs(&[Verb::Write]);
const READ_WRITE: Requirement = Verbs(&[Verb::Read, Verb::Write]);
const READ_WATCH: Requirement = Verbs(&[Verb::Read, Verb::Watch]);
/// etcd's locks and elections, which are built from its other requests.
const RECIPE: Requirement = Verbs(&[Verb::Read, Verb::Write, Verb::Watch]);
const WATCH: Requirement = Verbs(&[Verb::Watch]);
const LOCK: Requirement = Verbs(&[Verb::Lock]);
const ADMIN: Requirement = Verbs(&[Verb::Admin]);
const BACKUP: Requirement = Verbs(&[Verb::Backup]);
const ANY: Requirement = Verbs(&[Verb::Any]);

/// The permission that a method requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// Nothing: the method reveals nothing about the cluster, or authenticates the caller.
    Nothing,
    /// To be a user.
    User,
    /// Permissions with these verbs, for the keys that the third column of the table names; "some"
    /// are any in the keyspace. In an etcd keyspace with users of its own, those decide instead.
    Verbs(&'static [Verb]),
    /// To administer the cluster.
    Cluster,
    /// To be a node: the peer port requires a node's certificate.
    Node,
}

/// All methods by name, with what they need, and for which keys.
pub const METHODS: &[(&str, Requirement, &str)] = &[
    ("etcdserverpb.Auth/AuthDisable", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/AuthEnable", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/AuthStatus", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/Authenticate", Nothing, ""),
    ("etcdserverpb.Auth/RoleAdd", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/RoleDelete", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/RoleGet", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/RoleGrantPermission", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/RoleList", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/RoleRevokePermission", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserAdd", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserChangePassword", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserDelete", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserGet", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserGrantRole", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserList", ADMIN, "the keyspace"),
    ("etcdserverpb.Auth/UserRevokeRole", ADMIN, "the keyspace"),
    ("etcdserverpb.Cluster/MemberAdd", ADMIN, "the keyspace"),
    ("etcdserverpb.Cluster/MemberList", ANY, "some"),
    ("etcdserverpb.Cluster/MemberPromote", ADMIN, "the keyspace"),
    ("etcdserverpb.Cluster/MemberRemove", ADMIN, "the keyspace"),
    ("etcdserverpb.Cluster/MemberUpdate", ADMIN, "the keyspace"),
    ("etcdserverpb.KV/Compact", ADMIN, "the keyspace"),
    ("etcdserverpb.KV/DeleteRange", WRITE, "key to range_end; also Read with `prev_kv`"),
    ("etcdserverpb.KV/Put", WRITE, "key; also Read with `prev_kv`; those of the lease"),
    ("etcdserverpb.KV/Range", READ, "key to range_end"),
    ("etcdserverpb.KV/RangeStream", READ, "key to range_end"),
    ("etcdserverpb.KV/Txn", READ_WRITE, "those of each comparison and step, of both branches"),
    ("etcdserverpb.Lease/LeaseGrant", WRITE, "some"),
    ("etcdserverpb.Lease/LeaseKeepAlive", WRITE, "those of the lease"),
    ("etcdserverpb.Lease/LeaseLeases", READ, "those of the leases"),
    ("etcdserverpb.Lease/LeaseRevoke", WRITE, "those of the lease"),
    ("etcdserverpb.Lease/LeaseTimeToLive", READ, "those of the lease if `keys`, or some"),
    ("etcdserverpb.Maintenance/Alarm", ANY, "some; Admin to raise or end one"),
    ("etcdserverpb.Maintenance/Defragment", ADMIN, "the keyspace"),
    ("etcdserverpb.Maintenance/Downgrade", ADMIN, "the keyspace"),
    ("etcdserverpb.Maintenance/Hash", ADMIN, "the keyspace"),
    ("etcdserverpb.Maintenance/HashKV", ADMIN, "the keyspace"),
    ("etcdserverpb.Maintenance/MoveLeader", ADMIN, "the keyspace"),
    ("etcdserverpb.Maintenance/Snapshot", ADMIN, "the keyspace"),
    ("etcdserverpb.Maintenance/Status", ANY, "some"),
    ("etcdserverpb.Watch/Watch", WATCH, "key to range_end, as long as it lasts"),
    ("grpc.health.v1.Health/Check", Nothing, ""),
    ("grpc.health.v1.Health/Watch", Nothing, ""),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Nothing, ""),
    ("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Nothing, ""),
    ("holdfast.peer.v1.Peer/CreateReplica", Node, ""),
    ("holdfast.peer.v1.Peer/Cut", Node, ""),
    ("holdfast.peer.v1.Peer/Digest", Node, ""),
    ("holdfast.peer.v1.Peer/Exchange", Node, ""),
    ("holdfast.peer.v1.Peer/Forward", Node, ""),
    ("holdfast.peer.v1.Peer/ForwardWatch", Node, ""),
    ("holdfast.peer.v1.Peer/Found", Node, ""),
    ("holdfast.peer.v1.Peer/Handshake", Node, ""),
    ("holdfast.peer.v1.Peer/Join", Node, ""),
    ("holdfast.peer.v1.Peer/OfferSnapshot", Node, ""),
    ("holdfast.peer.v1.Peer/ReadMap", Node, ""),
    ("holdfast.peer.v1.Peer/Recover", Node, ""),
    ("holdfast.peer.v1.Peer/Report", Node, ""),
    ("holdfast.peer.v1.Peer/SendSnapshot", Node, ""),
    ("holdfast.peer.v1.Peer/Status", Node, ""),
    ("holdfast.peer.v1.Peer/TransferLeadership", Node, ""),
    ("holdfast.v1.Auth/Change", Cluster, ""),
    ("holdfast.v1.Auth/Export", BACKUP, "all keyspaces"),
    ("holdfast.v1.Auth/Import", Cluster, ""),
    ("holdfast.v1.Auth/List", Cluster, ""),
    ("holdfast.v1.Auth/Login", Nothing, ""),
    ("holdfast.v1.Auth/Whoami", Nothing, ""),
    ("holdfast.v1.Backup/Advance", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Backup/Import", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Backup/Read", BACKUP, "the keyspace; Read for the history of a prefix"),
    ("holdfast.v1.Backup/Resume", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Backup/Suspend", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.BackupSchedules/Claim", BACKUP, "some keyspace"),
    ("holdfast.v1.BackupSchedules/Forget", Cluster, ""),
    ("holdfast.v1.BackupSchedules/List", User, ""),
    ("holdfast.v1.BackupSchedules/Update", BACKUP, "some keyspace"),
    ("holdfast.v1.Cluster/AlterKeyspace", ADMIN, "the keyspace"),
    ("holdfast.v1.Cluster/Check", ADMIN, "the keyspace of the range, as long as it lasts"),
    ("holdfast.v1.Cluster/CountKeys", ANY, "some, as long as it lasts"),
    ("holdfast.v1.Cluster/CreateKeyspace", ADMIN, "the keyspace"),
    ("holdfast.v1.Cluster/CurrentMap", User, "as Map"),
    ("holdfast.v1.Cluster/Cut", BACKUP, "the keyspaces"),
    ("holdfast.v1.Cluster/DrainNode", Cluster, ""),
    ("holdfast.v1.Cluster/DropKeyspace", ADMIN, "the keyspace"),
    ("holdfast.v1.Cluster/FinalizeUpgrade", Cluster, ""),
    ("holdfast.v1.Cluster/HotKeys", Cluster, ""),
    ("holdfast.v1.Cluster/Init", Cluster, ""),
    ("holdfast.v1.Cluster/MaintainNode", Cluster, ""),
    ("holdfast.v1.Cluster/Map", User, "shows the keyspaces in which the caller may do something"),
    ("holdfast.v1.Cluster/MoveReplica", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Cluster/Moves", User, "as Map"),
    ("holdfast.v1.Cluster/PreferLeaders", Cluster, ""),
    ("holdfast.v1.Cluster/ReleaseMarks", BACKUP, "the keyspaces"),
    ("holdfast.v1.Cluster/RemoveNode", Cluster, ""),
    ("holdfast.v1.Cluster/ReplaceKeyspace", ADMIN, "both keyspaces"),
    ("holdfast.v1.Cluster/SplitRange", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Cluster/StateHash", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Cluster/Status", User, "as Map"),
    ("holdfast.v1.Cluster/TransferLeader", ADMIN, "the keyspace of the range"),
    ("holdfast.v1.Cluster/WatchMap", User, "as Map, as long as it lasts"),
    ("holdfast.v1.Kv/BatchGet", READ, "keys"),
    ("holdfast.v1.Kv/BatchWrite", WRITE, "those of each item, as alone"),
    (
        "holdfast.v1.Kv/Delete",
        WRITE,
        "key, or all with the prefix; also Read with a condition or `return_previous`",
    ),
    ("holdfast.v1.Kv/Get", READ, "key"),
    ("holdfast.v1.Kv/Increment", READ_WRITE, "key"),
    (
        "holdfast.v1.Kv/Put",
        WRITE,
        "key, those of the lease; also Read with a condition or `return_previous`",
    ),
    ("holdfast.v1.Kv/Scan", READ, "start to end, or all with the prefix"),
    ("holdfast.v1.Kv/Txn", READ_WRITE, "those of each comparison and step, of both branches"),
    ("holdfast.v1.Kv/Watch", WATCH, "key, or all with the prefix, as long as it lasts"),
    ("holdfast.v1.Lease/Grant", WRITE, "key, or some"),
    ("holdfast.v1.Lease/KeepAlive", WRITE, "those of the lease"),
    ("holdfast.v1.Lease/Revoke", WRITE, "those of the lease"),
    ("holdfast.v1.Lease/TimeToLive", READ, "those of the lease if `keys`, or some"),
    ("holdfast.v1.Lock/Acquire", LOCK, "name"),
    ("holdfast.v1.Lock/Inspect", LOCK, "name"),
    ("holdfast.v1.Lock/KeepAlive", LOCK, "name"),
    ("holdfast.v1.Lock/Release", LOCK, "name"),
    ("holdfast.v1.Recovery/GetPlan", Cluster, ""),
    ("holdfast.v1.Recovery/Recover", Cluster, ""),
    ("holdfast.v1.Session/Close", WRITE, "some"),
    ("holdfast.v1.Session/KeepAlive", WRITE, "some"),
    ("holdfast.v1.Session/Open", WRITE, "some"),
    ("v3electionpb.Election/Campaign", RECIPE, "those below the name"),
    ("v3electionpb.Election/Leader", READ, "those below the name"),
    ("v3electionpb.Election/Observe", READ_WATCH, "those below the name, as long as it lasts"),
    ("v3electionpb.Election/Proclaim", READ_WRITE, "key of the leader"),
    ("v3electionpb.Election/Resign", READ_WRITE, "key of the leader"),
    ("v3lockpb.Lock/Lock", RECIPE, "those below the name"),
    ("v3lockpb.Lock/Unlock", WRITE, "key"),
];

/// Whether the table has the method at `path`, which is `package.Service/Method`.
pub fn is_listed(path: &str) -> bool {
    METHODS.binary_search_by(|(known, ..)| (*known).cmp(path)).is_ok()
}

/// The prefixes of the methods that a tenant's client may call: all of etcd's, and those of the
/// native API that concern the data of its keyspace.
const FOR_TENANTS: [&str; 13] = [
    "etcdserverpb.",
    "grpc.",
    "holdfast.v1.Auth/Whoami",
    "holdfast.v1.Cluster/CountKeys",
    "holdfast.v1.Cluster/CurrentMap",
    "holdfast.v1.Cluster/Map",
    "holdfast.v1.Cluster/WatchMap",
    "holdfast.v1.Kv/",
    "holdfast.v1.Lease/",
    "holdfast.v1.Lock/",
    "holdfast.v1.Session/",
    "v3electionpb.",
    "v3lockpb.",
];

/// Whether a tenant's client may call the method at `path`, which is `/package.Service/Method`.
pub fn is_for_tenants(path: &str) -> bool {
    let path = path.trim_start_matches('/');
    FOR_TENANTS.iter().any(|prefix| path.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_method_of_every_service_is_in_the_table_and_no_other() {
        let set = FileDescriptorSet::decode(holdfast_wire::descriptors().as_slice()).unwrap();
        let mut offered = BTreeSet::new();
        for file in &set.file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                let methods = service.method.iter();
                offered.extend(methods.map(|method| format!("{name}/{}", method.name())));
            }
        }
        assert!(offered.len() > 90, "{}", offered.len());
        let listed: BTreeSet<String> = METHODS.iter().map(|(path, ..)| (*path).into()).collect();
        let missing: Vec<_> = offered.difference(&listed).collect();
        assert!(missing.is_empty(), "say what a caller needs for {missing:?}");
        // Services of tonic have no descriptors here.
        let needless = listed.difference(&offered).filter(|path| !path.starts_with("grpc."));
        assert_eq!(needless.collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn every_method_is_found() {
        assert!(METHODS.iter().all(|(path, ..)| is_listed(path)), "the table is sorted");
        assert!(!is_listed("holdfast.v1.Kv/Gets") && !is_listed(""));
    }
}
