//! Types that requests and responses share.
//!
//! A *range* is a shard, replicated with Raft. It numbers its changes with *revisions*, and has a
//! replicated clock by which its keys expire.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{LeaseId, NodeId, RangeId, Revision};
use holdfast_wire::v1;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadLevel {
    /// The read sees every write that was acknowledged before it began. This does not depend on
    /// clocks.
    #[default]
    Linearizable,
    /// The leader serves the read under its leader lease, without contacting other replicas. The
    /// read is linearizable as long as the clock rates of the nodes differ by less than 10%.
    Lease,
    /// Any replica serves the read. The result is a consistent but possibly stale state, and comes
    /// with a bound on its staleness.
    Follower,
}

impl ReadLevel {
    pub(crate) fn to_wire(self) -> v1::ReadLevel {
        match self {
            // Left out of the message: it is what the server does by default.
            Self::Linearizable => v1::ReadLevel::Unspecified,
            Self::Lease => v1::ReadLevel::Lease,
            Self::Follower => v1::ReadLevel::Follower,
        }
    }
}

/// A point in the history of one range: all changes up to `revision`, at the time `clock_ms`.
///
/// Pass the point from a response to [`Get::at_least`](crate::Get::at_least), and that read sees no
/// older state, whichever replica serves it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReadPoint {
    /// The range that the point belongs to.
    pub range: RangeId,
    /// The revision of the range.
    pub revision: Revision,
    /// The time on the range's clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
}

impl From<ReadPoint> for v1::ReadPoint {
    fn from(point: ReadPoint) -> Self {
        Self { revision: point.revision.0, clock_ms: point.clock_ms, range_id: point.range.0 }
    }
}

impl From<&v1::ReadPoint> for ReadPoint {
    fn from(point: &v1::ReadPoint) -> Self {
        Self {
            range: RangeId(point.range_id),
            revision: Revision(point.revision),
            clock_ms: point.clock_ms,
        }
    }
}

impl From<&v1::Header> for ReadPoint {
    fn from(header: &v1::Header) -> Self {
        Self {
            range: RangeId(header.range_id),
            revision: Revision(header.revision),
            clock_ms: header.clock_ms,
        }
    }
}

/// An upper bound on how stale the result of a follower read is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Staleness {
    /// The result includes every write that was acknowledged longer ago than this.
    pub bound: Duration,
    /// Whether the bound assumes synchronized clocks, because the replica has not completed a probe
    /// of the leader yet.
    pub clock_based: bool,
}

impl From<v1::Staleness> for Staleness {
    fn from(staleness: v1::Staleness) -> Self {
        Self {
            bound: Duration::from_millis(staleness.bound_ms),
            clock_based: staleness.clock_based,
        }
    }
}

/// A key with its value and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value, or empty if only keys were requested.
    pub value: Bytes,
    /// The revision at which the key was last modified.
    pub revision: Revision,
    /// The revision at which the key was created.
    pub create_revision: Revision,
    /// The number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// The lease that the key is attached to, if any.
    pub lease: Option<LeaseId>,
    /// The expiry time by the range's clock, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
}

impl From<v1::Entry> for Entry {
    fn from(entry: v1::Entry) -> Self {
        Self {
            key: entry.key,
            value: entry.value,
            revision: Revision(entry.revision),
            create_revision: Revision(entry.create_revision),
            version: entry.version,
            lease: (entry.lease_id != 0).then_some(LeaseId(entry.lease_id)),
            expires_at_ms: (entry.expires_at_ms != 0).then_some(entry.expires_at_ms),
        }
    }
}

/// A condition on the current state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key must not exist.
    IfAbsent,
    /// The key must exist and must have been last modified at this revision.
    IfRevision(Revision),
    /// The key must exist with this value.
    IfValue(Bytes),
}

impl From<Condition> for v1::Condition {
    fn from(condition: Condition) -> Self {
        use v1::condition::Kind;
        let kind = match condition {
            Condition::IfAbsent => Kind::IfAbsent(true),
            Condition::IfRevision(revision) => Kind::IfRevision(revision.0),
            Condition::IfValue(value) => Kind::IfValue(value),
        };
        Self { kind: Some(kind) }
    }
}

/// The node that served a request, and the state of the range at that moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The node that responded.
    pub node: NodeId,
    /// The point in the range's history that a read saw or a write created.
    pub point: ReadPoint,
    /// The Raft term of the range.
    pub term: u64,
}

impl From<Option<&v1::Header>> for Origin {
    fn from(header: Option<&v1::Header>) -> Self {
        header.map_or_else(Self::default, |header| Self {
            node: NodeId(header.node_id),
            point: header.into(),
            term: header.term,
        })
    }
}

/// The policy for choosing the replica that serves a [`ReadLevel::Follower`] read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FollowerChoice {
    /// Uses each replica in turn.
    #[default]
    RoundRobin,
    /// Uses this node if it hosts the range and responds, and otherwise each replica in turn.
    Node(NodeId),
}
