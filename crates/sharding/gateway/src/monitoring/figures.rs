//! The state of a replica and its node that is read for each metrics scrape of an etcd keyspace.
//!
//! An *etcd keyspace* is a set of keys that etcd's clients see as one etcd cluster. It has one
//! *range* (Raft group), whose replicas appear as its *members*.

use std::collections::BTreeMap;

use holdfast_kv::{LiveData, RetainedData};
use holdfast_model::{NodeId, Revision};
use holdfast_replica::{LogTraffic, Replica, Role};

use super::Distribution;

/// The state of this node's replica of a keyspace with one range.
#[derive(Clone, Debug, Default)]
pub struct MemberFigures {
    /// Whether it leads, and a quorum responds to it.
    pub is_leader: bool,
    /// Whether it has no vote.
    pub is_learner: bool,
    /// The number of terms with a leader that it has seen.
    pub leaders_seen: u64,
    /// The last log index that it knows to be committed.
    pub committed_index: u64,
    /// The last log index that it has applied.
    pub applied_index: u64,
    /// The newest revision that it has applied.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// The data that counts towards a quota; `None` without a quota, and until it is counted.
    pub live: Option<LiveData>,
    /// The same with leases and history.
    pub retained: Option<RetainedData>,
    /// Its size in memory and on disk, including old versions of keys.
    pub stored_bytes: u64,
    /// The traffic with the other members.
    pub peers: BTreeMap<NodeId, LogTraffic>,
}

/// The measurements that all keyspaces of a node share.
#[derive(Clone, Debug, Default)]
pub struct HostFigures {
    /// The fsync latency of the node's write-ahead log.
    pub syncs: Distribution,
    /// The connections to the other nodes.
    pub links: BTreeMap<NodeId, LinkFigures>,
    /// The metrics of the process, in the Prometheus text format.
    pub process: String,
}

/// The space on the disk of a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFigures {
    /// Whether the node rejects writes that add data.
    pub is_full: bool,
    /// The bytes that can be written before the disk counts as full.
    pub room_bytes: u64,
}

/// The state of the connection to another node.
#[derive(Clone, Debug)]
pub struct LinkFigures {
    /// Whether the node responds.
    pub is_active: bool,
    /// Broken connections, and failed attempts to connect.
    pub failures: u64,
    /// The round-trip times of the periodic handshakes.
    pub round_trips: Distribution,
}

impl MemberFigures {
    pub(crate) fn of(replica: &Replica, stored_bytes: u64) -> Self {
        let status = replica.status();
        let applied_index = status.point.index.0;
        Self {
            is_leader: status.role == Role::Leader && replica.is_led(),
            is_learner: status.role == Role::Learner,
            leaders_seen: replica.leaders_seen(),
            // The two indexes are not read at the same moment.
            committed_index: status.committed.map_or(0, |at| at.index.0).max(applied_index),
            applied_index,
            revision: status.point.revision,
            compacted: replica.reader().compacted(),
            live: replica.reader().live(),
            retained: replica.reader().counted().map(|counted| counted.retained()),
            stored_bytes,
            peers: replica.log_traffic(),
        }
    }
}
