//! Cluster versions: those that this binary supports, and the one that this node is at.
//!
//! During a rolling upgrade, old and new binaries must read each other's messages, log entries,
//! snapshots and files. So one number, the *cluster version*, limits what any node writes. For
//! example, a cluster at version 6 is upgraded:
//! 1. The nodes restart with a binary that supports 7, and still write only what 6 allows.
//! 2. `holdfast cluster upgrade --finalize` (`upgrade.rs`) stores 7 in range 0, the *range* (shard)
//!    with the cluster's metadata.
//! 3. Each node writes 7 to the `VERSION` file of its data directory, so that an older binary does
//!    not start there. The node has then *reached* version 7.
//! 4. Once all nodes have reached it, each range raises its *apply version*, which selects how its
//!    state machine executes commands, and so must be the same on all its replicas.
//!
//! | version | apply version | what nodes may write in addition |
//! |---|---|---|
//! | 1 | 1 | format 1 of all files |
//! | 2 | 2 | quotas; no node mistakes newer files for damaged ones |
//! | 3 | 2 | the records and RPCs by which nodes join and leave, and replicas move |
//! | 4 | 2 | one record with all users of the cluster; limits of keyspaces besides their quota |
//! | 5 | 3 | splits; a record per user and role; users of locks and leases; LSM table format 3 |
//! | 6 | 4 | authentication at bootstrap; history of recoveries; backup status; tenants |
//! | 7 | 5 | the operator's preferences for leaders; owners of keyspaces; retained bytes |
//!
//! A *tenant* is a customer with an etcd keyspace and its own CA, and is that keyspace's *owner*. A
//! *recovery* rebuilds ranges that have lost their majority. *Placement* is the choice of nodes for
//! the replicas and the leader of each range.
//!
//! Invariants:
//! * A node writes to its own files only what the version it is at allows, and to other nodes only
//!   what the version that all of them have reached allows. It reads everything up to [`NEWEST`].
//! * A node's version never decreases.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_wire::peer::v1::{HandshakeRequest, HandshakeResponse};

/// The release of this binary.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The oldest cluster version that this binary supports.
pub const OLDEST: u32 = 1;
/// The newest cluster version that this binary supports.
pub const NEWEST: u32 = 7;
/// The first version in which keyspaces have quotas.
pub(crate) const QUOTAS: u32 = 2;
/// The first version in which nodes join and leave, and replicas move.
pub(crate) const MOVES: u32 = 3;
/// The first version in which the cluster can have users.
pub(crate) const USERS: u32 = 4;
/// The first version in which keyspaces have limits besides their quota.
pub(crate) const LIMITS: u32 = 4;
/// The first version in which keyspaces set limits for transactions, deletions and watches.
pub(crate) const REQUEST_LIMITS: u32 = 6;
/// The first version in which each user and role has its own record.
pub(crate) const USER_RECORDS: u32 = 5;
/// The first version in which nodes store the plan of a recovery, and refuse its lost nodes.
pub(crate) const RECOVERY: u32 = 5;
/// The first version in which range 0 records that all nodes have reached it.
pub(crate) const REACHED_RECORD: u32 = 5;
/// The first version in which range 0 notes when a consistency check last found that replicas agree
/// again, and deleted the record of their divergence.
pub(crate) const AGREEMENTS: u32 = 5;
/// The first version that all nodes reach during a bootstrap, if the cluster starts at it.
pub(crate) const REACHED_IN_BOOTSTRAP: u32 = 5;
/// The first version whose nodes require authentication during a bootstrap that enables it.
pub(crate) const INITIAL_AUTH: u32 = 6;
/// The first version in which backup schedules have a detailed status (*condition*), and make
/// ranges retain their data for more than a day.
pub(crate) const SCHEDULE_CONDITIONS: u32 = 6;
/// The first version in which a restore or a recovery keeps existing leases from being renewed.
pub(crate) const STALE_LEASES: u32 = 6;
/// The first version in which range 0 records recoveries and restores, the cluster's *lineage*.
pub(crate) const LINEAGE: u32 = 6;
/// The first version in which placement spreads each keyspace over the nodes, and considers request
/// load. All nodes must want the same leaders, or they would transfer them back and forth.
pub(crate) const SPREADING: u32 = 6;
/// The first version in which placement on every node makes ranges survive the loss of a zone (a
/// failure domain), if the nodes allow that. Before it, a node that waited for this to become ready
/// could block a rolling upgrade.
pub(crate) const ZONE_TOLERANCE: u32 = 7;
/// The first version in which range 0 stores the operator's preferences for leaders.
pub(crate) const LEADER_PREFERENCES: u32 = 7;
/// The first version in which keyspaces record their owners, and users the previous CAs of tenants.
pub(crate) const OWNERS: u32 = 7;
/// The first version in which range 0 records when backups began, so that a cluster can tell that
/// it was rolled back to before one.
pub(crate) const BEGUN_BACKUPS: u32 = 7;
/// The first version in which keyspaces have a quota on their retained bytes.
pub(crate) const RETAINED_QUOTAS: u32 = 7;
/// The first version in which ranges split.
pub(crate) const SPLITS: u32 = 5;
/// The first version with apply version 4, whose session limits and quotas allow for splits.
const SPLIT_LIMITS: u32 = 6;
/// The first version with apply version 5, in which a restore or a recovery invalidates locks.
const STALE_LOCKS: u32 = 7;
/// The first apply version with which a range can split.
pub(crate) const APPLY_SPLITS: u32 = 3;
/// The first version in which LSM tables have summaries of their contents. Snapshots are copies of
/// tables, so all nodes must have reached it.
pub const SUMMARIES: u32 = 5;
/// The first version in which the reads that one node forwards to another share a gRPC stream.
pub const READ_STREAMS: u32 = 6;
/// The first version in which one request confirms the leaders of many ranges for their reads.
pub const READ_CONFIRMATIONS: u32 = 7;

/// The remedy for a cluster whose version is too old for a request.
pub(crate) const OLD_VERSION: &str =
    "finish the upgrade first (`holdfast cluster upgrade --finalize`)";

/// The versions of one node. Clones share their state.
#[derive(Clone, Debug)]
pub struct Versions {
    newest: u32,
    current: Arc<AtomicU32>,
    /// The version that all nodes are known to have reached.
    common: Arc<AtomicU32>,
    observer: Arc<OnceLock<Observer>>,
}

/// A function that is called with the version that all nodes have reached.
struct Observer(Box<dyn Fn(u32) + Send + Sync>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

impl Versions {
    /// Returns the versions of a node at `current` whose binary supports up to `newest`.
    pub fn new(current: u32, newest: u32) -> Self {
        let common = Arc::new(AtomicU32::new(OLDEST));
        Self {
            newest,
            current: Arc::new(AtomicU32::new(current)),
            common,
            observer: Arc::default(),
        }
    }

    /// The newest version that the binary supports.
    pub fn newest(&self) -> u32 {
        self.newest
    }

    /// The version that the node is at.
    pub fn current(&self) -> u32 {
        self.current.load(Ordering::Acquire)
    }

    /// The version that all nodes of the cluster are at.
    pub fn common(&self) -> u32 {
        self.common.load(Ordering::Acquire)
    }

    /// Records that all nodes of the cluster have reached `version`.
    pub fn all_reached(&self, version: u32) {
        let before = self.common.fetch_max(version, Ordering::AcqRel);
        if let Some(Observer(observer)) = self.observer.get().filter(|_| version > before) {
            observer(version);
        }
    }

    /// Calls `observer` with [`Versions::common`], now and whenever that rises. Call it before the
    /// loops of the cluster start. The observer must return at once; only the first one is kept.
    pub fn observe_common(&self, observer: impl Fn(u32) + Send + Sync + 'static) {
        let Observer(observer) = self.observer.get_or_init(|| Observer(Box::new(observer)));
        observer(self.common());
    }

    /// The newest apply version that a range may be given (`kv::command::APPLY_VERSION`).
    pub fn apply_version(&self) -> u32 {
        match self.common() {
            ..2 => 1,
            2..SPLITS => 2,
            SPLITS..SPLIT_LIMITS => APPLY_SPLITS,
            SPLIT_LIMITS..STALE_LOCKS => holdfast_kv::command::SPLIT_LIMITS_APPLY_VERSION,
            STALE_LOCKS.. => holdfast_kv::command::STALE_LOCKS_APPLY_VERSION,
        }
    }

    /// Records that the node has reached `version`.
    pub fn reached(&self, version: u32) {
        self.current.fetch_max(version, Ordering::AcqRel);
    }

    /// The versions that the node announces to its peers.
    pub fn announced(&self) -> AnnouncedVersions {
        AnnouncedVersions { oldest: OLDEST, newest: self.newest, cluster: self.current() }
    }

    /// Returns why this binary cannot be part of a cluster at version `cluster`; `None` if it can.
    pub fn outdated(&self, cluster: u32) -> Option<String> {
        (cluster > self.newest).then(|| outdated(cluster, self.newest))
    }

    /// Returns why another node cannot work with this one; `None` if it can.
    pub fn mismatch(&self, other: AnnouncedVersions) -> Option<String> {
        let cluster = self.current();
        let newest = self.newest;
        if cluster > other.newest {
            return Some(format!(
                "the cluster is at version {cluster}, which is too new for a binary that supports \
                 up to version {}",
                other.newest
            ));
        }
        if other.oldest > newest || OLDEST > other.newest {
            let AnnouncedVersions { oldest: from, newest: to, .. } = other;
            return Some(format!(
                "it supports cluster versions {from} to {to}, but this node supports {OLDEST} to \
                 {newest}"
            ));
        }
        self.outdated(other.cluster)
    }
}

/// Returns the message that a binary is too old for its cluster.
pub fn outdated(cluster: u32, newest: u32) -> String {
    format!(
        "this cluster is at version {cluster}, but this binary only supports up to version {newest}"
    )
}

/// The versions that a node announces in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnouncedVersions {
    /// The oldest that its binary supports.
    pub oldest: u32,
    /// The newest that its binary supports.
    pub newest: u32,
    /// The version that the node is at.
    pub cluster: u32,
}

impl AnnouncedVersions {
    /// A node that announces no range of versions supports only the version of its protocol.
    fn new(protocol: u32, oldest: u32, newest: u32, cluster: u32) -> Self {
        match newest {
            0 => Self { oldest: protocol, newest: protocol, cluster: protocol },
            _ => Self { oldest, newest, cluster },
        }
    }
}

impl From<&HandshakeRequest> for AnnouncedVersions {
    fn from(peer: &HandshakeRequest) -> Self {
        let cluster = peer.cluster_version;
        Self::new(peer.protocol_version, peer.oldest_version, peer.newest_version, cluster)
    }
}

impl From<&HandshakeResponse> for AnnouncedVersions {
    fn from(peer: &HandshakeResponse) -> Self {
        let cluster = peer.cluster_version;
        Self::new(peer.protocol_version, peer.oldest_version, peer.newest_version, cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observer_sees_only_versions_that_all_nodes_have_reached() {
        let (versions, seen) = (Versions::new(4, 5), Arc::new(AtomicU32::new(0)));
        let noted = seen.clone();
        versions.observe_common(move |common| noted.store(common, Ordering::Relaxed));
        versions.reached(5);
        assert_eq!(seen.load(Ordering::Relaxed), OLDEST);
        versions.clone().all_reached(5);
        versions.all_reached(4);
        assert_eq!(seen.load(Ordering::Relaxed), 5);
    }

    #[test]
    fn nodes_work_together_while_their_versions_overlap_and_both_speak_that_of_the_cluster() {
        let announced = |oldest, newest, cluster| AnnouncedVersions { oldest, newest, cluster };
        let before =
            AnnouncedVersions::from(&HandshakeRequest { protocol_version: 1, ..<_>::default() });
        assert_eq!(before, announced(1, 1, 1));
        let at_1 = Versions::new(1, 2);
        for other in [before, announced(1, 2, 1), announced(2, 3, 2)] {
            assert_eq!(at_1.mismatch(other), None, "{other:?}");
        }
        let other = at_1.mismatch(announced(3, 4, 2)).unwrap();
        assert_eq!(other, "it supports cluster versions 3 to 4, but this node supports 1 to 2");
        let outdated = at_1.mismatch(announced(1, 4, 3)).unwrap();
        assert_eq!(
            outdated,
            "this cluster is at version 3, but this binary only supports up to version 2"
        );
        at_1.reached(2);
        at_1.reached(1);
        assert!(at_1.mismatch(before).unwrap().contains("is at version 2"));
        assert_eq!(at_1.mismatch(announced(1, 2, 1)), None, "it has not heard of the upgrade yet");
    }
}
