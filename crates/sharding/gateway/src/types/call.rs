//! The context of every request, the header of every response, and the options of reads.
//!
//! A *range* is one shard of a keyspace. It counts its changes as *revisions* and its splits as
//! *epochs*, and has a replicated *range clock* by which keys, leases and locks expire.

use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::{ClusterId, NodeId, RangeEpoch, RangeId, Revision, Term};
use holdfast_replica::ReadLevel;
use holdfast_runtime::Deadline;

use crate::auth::Identity;
use crate::monitoring::MemberFigures;

/// The context of a request: its caller, its deadline, and whether only this node may serve it.
#[derive(Clone, Debug)]
pub struct CallContext {
    pub identity: Identity,
    /// The time at which the response is due. Only an authorization error, which is delayed on
    /// purpose, may come later.
    pub deadline: Deadline,
    /// Whether the request must be served by a local replica or be rejected, without forwarding.
    pub direct: bool,
}

/// The role that a request about a whole etcd keyspace requires if authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredRole {
    /// Any authenticated user.
    User,
    /// A user with the role `root`.
    Administrator,
}

/// The header of every response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub cluster: ClusterId,
    /// The node whose replica responded.
    pub node: NodeId,
    /// The range that served the request; 0 if several did.
    pub range: RangeId,
    /// The range's epoch.
    pub epoch: RangeEpoch,
    /// The revision that was read, or that of the change for a write.
    pub revision: Revision,
    /// Its range clock, milliseconds.
    pub clock_ms: u64,
    /// Raft term.
    pub term: Term,
    /// The range's leader, as far as the responding node knows.
    pub leader: Option<NodeId>,
}

/// The state of a keyspace of one range as far as this node knows it from memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceStatus {
    /// Header of this node's replica, which may lag behind the leader. Its revision is never older
    /// than one that this node has already returned. `None` if the node hosts no replica.
    pub header: Option<Header>,
    /// The oldest readable revision; 0 = all are readable.
    pub oldest: Revision,
    /// Whether a leader is known.
    pub has_leader: bool,
    /// The etcd alarms that are raised, by kind and member.
    pub alarms: Vec<kv::Alarm>,
    /// The space it uses, if it has a quota.
    pub usage: Option<Usage>,
}

/// The size of a keyspace with a quota, at most some seconds out of date. *Live data* is the newest
/// version of each key. *Retained data* also has the history and the leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Maximum number of bytes of live data; 0 = no limit.
    pub quota_bytes: u64,
    pub used_bytes: u64,
    /// Maximum number of keys; 0 = no limit.
    pub quota_keys: u64,
    pub used_keys: u64,
    /// Maximum number of bytes of retained data; 0 = no limit.
    pub quota_retained_bytes: u64,
    pub retained_bytes: u64,
    /// The part of `retained_bytes` that is an automatic history, which the cluster can shorten.
    pub compactable_bytes: u64,
    /// Whether its writes are rejected because it occupies more than its quota of a disk that is
    /// low on space.
    pub crowds_disk: bool,
}

/// A quota that is used up. It displays as the reason and the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsedUp {
    Bytes { quota: u64, used: u64 },
    Keys { quota: u64, used: u64 },
    Retained { quota: u64, used: u64 },
    Disk { quota: u64 },
}

impl Usage {
    /// Whether writes that add data are rejected.
    pub fn is_used_up(&self) -> bool {
        self.used_up().is_some()
    }

    /// Returns the quota that is used up.
    pub fn used_up(&self) -> Option<UsedUp> {
        let is_reached = |quota, used| quota > 0 && used >= quota;
        if is_reached(self.quota_bytes, self.used_bytes) {
            Some(UsedUp::Bytes { quota: self.quota_bytes, used: self.used_bytes })
        } else if is_reached(self.quota_keys, self.used_keys) {
            Some(UsedUp::Keys { quota: self.quota_keys, used: self.used_keys })
        } else if is_reached(self.quota_retained_bytes, self.fixed_bytes()) {
            Some(UsedUp::Retained { quota: self.quota_retained_bytes, used: self.retained_bytes })
        } else {
            self.crowds_disk.then_some(UsedUp::Disk { quota: self.disk_quota_bytes() })
        }
    }

    /// Returns the retained bytes that only the keyspace's clients can free.
    pub fn fixed_bytes(&self) -> u64 {
        self.retained_bytes.saturating_sub(self.compactable_bytes)
    }

    /// Returns the size of `member` as etcd's database, and the quota on that size, if any.
    /// `room_bytes` is the usable space on this node's disk.
    ///
    /// Alerts divide the two, so the quota is the size at which writes fail. The size includes
    /// history and leases, which the quota on live data does not count. That quota is therefore
    /// scaled: with 1 of 16 MiB of live data and a size of 10 MiB, it is reported as 160 MiB.
    pub fn database_size(&self, member: &MemberFigures, room_bytes: u64) -> (u64, Option<u64>) {
        let Self { quota_bytes, quota_retained_bytes, .. } = *self;
        let lowest = |quota| [quota, quota_retained_bytes].into_iter().filter(|it| *it > 0).min();
        let Some(retained) = member.retained.filter(|_| lowest(quota_bytes).is_some()) else {
            return (member.stored_bytes, lowest(quota_bytes));
        };
        let (size, live) = (retained.bytes(), retained.live.bytes);
        let quota = if self.crowds_disk {
            self.disk_quota_bytes().min(size)
        } else if live >= quota_bytes {
            quota_bytes
        } else {
            let scaled = u128::from(quota_bytes) * u128::from(size) / u128::from(live.max(1));
            let scaled = u64::try_from(scaled).unwrap_or(u64::MAX);
            scaled.min(size.saturating_add(room_bytes)).max(quota_bytes)
        };
        (size, lowest(quota))
    }

    /// Returns the bytes that the keyspace may occupy of a disk that is low on space; 0 = no limit.
    pub fn disk_quota_bytes(&self) -> u64 {
        if self.quota_bytes > 0 { self.quota_bytes } else { self.quota_retained_bytes }
    }
}

impl UsedUp {
    /// Returns the label of the quota in metrics, and its value.
    pub fn quota(self) -> (&'static str, u64) {
        match self {
            Self::Bytes { quota, .. } => ("bytes", quota),
            Self::Keys { quota, .. } => ("keys", quota),
            Self::Retained { quota, .. } => ("retained", quota),
            Self::Disk { quota } => ("disk", quota),
        }
    }
}

impl std::fmt::Display for UsedUp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let deletes = "only deletes are accepted";
        match self {
            Self::Bytes { quota, used } => write!(f, "it uses {used} of {quota} bytes; {deletes}"),
            Self::Keys { quota, used } => write!(f, "it uses {used} of {quota} keys; {deletes}"),
            Self::Retained { quota, used } => write!(
                f,
                "it retains {used} of {quota} bytes, with history and leases; compact its history, \
                 delete data or revoke leases"
            ),
            Self::Disk { quota } => write!(
                f,
                "it occupies more than {quota} bytes, with history and leases, while disk space is \
                 low; compact its history, or add disk space"
            ),
        }
    }
}

/// A response with its header.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiResponse<T> {
    /// The range, node and revision that produced the response.
    pub header: Header,
    pub value: T,
}

impl<T> ApiResponse<T> {
    /// Converts the value and keeps the header.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> ApiResponse<U> {
        ApiResponse { header: self.header, value: change(self.value) }
    }
}

/// The freshness that a read requires.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// The level; linearizable by default.
    pub level: ReadLevel,
    /// Follower level only: the highest staleness that is accepted. A replica that cannot prove it
    /// refuses the read. `None` = any.
    pub max_staleness: Option<Duration>,
    /// The revision and time that a replica must have reached to respond, for each listed range.
    /// The ID 0 stands for any range.
    pub min_points: Vec<(RangeId, HistoryPoint)>,
    /// Whether the read continues one that has passed the keyspace's rate limit. It counts towards
    /// that limit, but is not refused. Never set for a read that a client requests.
    pub passed_rate_limit: bool,
}

impl ReadOptions {
    /// The point that a replica of `range` must have reached.
    pub fn min_point(&self, range: RangeId) -> Option<HistoryPoint> {
        let of_range = |(id, _): &&(RangeId, HistoryPoint)| *id == range || id.0 == 0;
        self.min_points.iter().filter(of_range).map(|(_, point)| *point).reduce(HistoryPoint::later)
    }
}

/// A point in the history of a range: everything up to a revision, as of a time on the range clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryPoint {
    /// Revision; 0 = none.
    pub revision: Revision,
    /// Range clock, milliseconds; 0 = none.
    pub clock_ms: u64,
}

impl HistoryPoint {
    /// Returns the earliest point that is not before either of the two.
    #[must_use]
    pub fn later(self, other: Self) -> Self {
        Self {
            revision: self.revision.max(other.revision),
            clock_ms: self.clock_ms.max(other.clock_ms),
        }
    }
}

/// The highest possible age of a follower's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Staleness {
    /// The response contains every write that was acknowledged longer ago than this.
    pub bound: Duration,
    /// Whether the bound relies on clocks being within the configured offset.
    pub clock_based: bool,
}

impl Staleness {
    /// Combines the staleness of two reads: the higher bound, which is clock-based if either is.
    pub(crate) fn together_with(self, other: Self) -> Self {
        let bound = self.bound.max(other.bound);
        Self { bound, clock_based: self.clock_based || other.clock_based }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_quota_is_used_up_once_it_is_reached_and_none_without_a_limit() {
        let usage = |quota_bytes, quota_keys| Usage {
            quota_bytes,
            quota_keys,
            used_bytes: 100,
            used_keys: 7,
            ..Usage::default()
        };
        assert!(!usage(0, 0).is_used_up() && !usage(101, 8).is_used_up());
        assert_eq!(usage(100, 8).used_up(), Some(UsedUp::Bytes { quota: 100, used: 100 }));
        assert_eq!(usage(101, 5).used_up(), Some(UsedUp::Keys { quota: 5, used: 7 }));
    }

    #[test]
    fn what_rests_on_clocks_in_one_place_rests_on_clocks_as_a_whole() {
        let [short, long] = [500, 691].map(Duration::from_millis);
        let by_clock = Staleness { bound: short, clock_based: true };
        let proven = Staleness { bound: long, clock_based: false };
        let both = Staleness { bound: long, clock_based: true };
        assert_eq!(by_clock.together_with(proven), both);
        assert_eq!(proven.together_with(by_clock), both);
    }

    #[test]
    fn database_size_nears_its_quota_only_when_writes_are_about_to_fail() {
        let size = |bytes, history_bytes, usage: Usage, room_bytes| {
            let live = kv::LiveData { keys: 1, bytes };
            let retained = Some(kv::RetainedData { live, lease_bytes: 0, history_bytes });
            usage.database_size(&MemberFigures { retained, ..<_>::default() }, room_bytes)
        };
        let live = Usage { quota_bytes: 16, ..Usage::default() };
        assert_eq!(size(1, 0, live, 1 << 20), (1, Some(16)));
        assert_eq!(size(1, 799, live, 1 << 20), (800, Some(12_800)));
        assert_eq!(size(15, 735, live, 1 << 20), (750, Some(800)));
        assert_eq!(size(16, 784, live, 1 << 20), (800, Some(16)));
        assert_eq!(size(0, 800, live, 20), (800, Some(820)));
        assert_eq!(size(1, 799, Usage { crowds_disk: true, ..live }, 500), (800, Some(16)));
        let both = Usage { quota_retained_bytes: 1_000, ..live };
        assert_eq!(size(1, 799, both, 1 << 20), (800, Some(1_000)));
        assert_eq!(size(1, 799, Usage { quota_bytes: 0, ..both }, 1 << 20), (800, Some(1_000)));
    }
}
