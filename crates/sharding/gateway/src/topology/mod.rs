//! Finds the range (shard) that a request belongs to, its leader, and its replica on this node.
//!
//! A key hashes to a *position* on a ring. Each range owns an arc of the ring, its *span*, and its
//! *epoch* increases when it splits. The *cluster map* lists the ranges with their replicas.
//! Lookups use the *routes*: this node's copy of the map, plus the splits that it has seen since.
//! They are all in memory, and only a hint: a range itself checks that it owns a key.
//!
//! That check is not enough for a request that covers many keys. For example, a scan is divided
//! into one `RangeSpan` per range, and one of them is range 7 with the positions 0 to 99. If range
//! 7 splits before the scan arrives, it would silently leave out 50 to 99. Such a request therefore
//! carries the epoch that was looked up, and the range rejects it at any other.
//!
//! A *keyspace* is a named set of keys with its own ring. An *etcd keyspace* serves etcd's API, and
//! has one range that never splits. Neither does range 0, which stores the cluster's metadata.

mod intervals;
mod keyspaces;
mod range_spans;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::Guard;
use holdfast_env::defect;
use holdfast_model::{
    ClusterMap, KeyspaceDescriptor, KeyspaceId, KeyspaceKind, MapError, NodeId, RangeDescriptor,
    RangeEpoch, RangeId,
};
use holdfast_replica::{Replica, ReplicationState};

use crate::errors::LeaderHint;
use crate::map::MapCache;
use crate::memory::ResponseBudget;
use crate::parts::LocalNode;
use crate::query::ReadSpec;
use crate::types::{ApiError, Header, HistoryPoint, ReadLevel, ReadOptions};

pub(crate) use intervals::{position_of_prefix, ranges_in};
pub(crate) use range_spans::{RangeSpan, RequestedPositions};

/// The first cluster version that has backups.
pub(crate) const BACKUPS_VERSION: u32 = 5;

/// This node and its view of the cluster.
pub(crate) struct Topology {
    pub local: Arc<dyn LocalNode>,
    pub map: Arc<MapCache>,
}

/// The address of an operation, which [`Topology::resolve`] turns into a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Locator<'a> {
    /// A position on the ring.
    Position {
        /// Keyspace; empty = `default`.
        keyspace: &'a str,
        position: u64,
    },
    /// A range by its ID.
    Range {
        /// Keyspace it must belong to; empty = `default`.
        keyspace: &'a str,
        range: RangeId,
    },
    /// Positions that one range must hold together.
    PositionInterval {
        /// Keyspace; empty = `default`.
        keyspace: &'a str,
        /// The lowest position.
        low: u64,
        /// The highest position.
        high: u64,
        /// Whether the range must reject the operation if it has split since the lookup. Intervals
        /// need that, since a range can only check that it owns single keys.
        checks_epoch: bool,
    },
    /// A range with the span that a request was planned for.
    RangeSpan {
        /// Keyspace it must belong to; empty = `default`.
        keyspace: &'a str,
        range_span: RangeSpan,
    },
    /// Like `RangeSpan`, but the keyspace is identified by ID. For one range's steps of a
    /// transaction.
    RangeSpanByKeyspaceId(RangeSpan),
    /// The only range of the etcd keyspace that has this name.
    Etcd(&'a str),
    /// Like `Position`, but by keyspace ID, so that it still applies after the keyspace is renamed.
    PositionByKeyspaceId { keyspace: KeyspaceId, position: u64 },
    /// A range of any keyspace, even of one that is still being created.
    Id(RangeId),
}

/// The range of an operation and its leader, according to the map.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub range: RangeId,
    pub leader: Option<NodeId>,
    pub epoch: RangeEpoch,
    /// The only epoch at which a replica may serve the operation; 0 = any.
    pub expected_epoch: RangeEpoch,
}

impl Target {
    /// Returns a target that names neither a leader nor an epoch.
    pub(crate) fn anywhere(range: RangeId) -> Self {
        Self { range, leader: None, epoch: RangeEpoch(0), expected_epoch: RangeEpoch(0) }
    }
}

impl Topology {
    /// Returns the map for routing, which includes splits that are not published yet.
    pub(crate) fn routes(&self) -> Guard<Arc<ClusterMap>> {
        self.map.routes.peek()
    }

    /// Looks up the range of an operation in the current routes.
    ///
    /// # Errors
    /// [`ApiError::Split`]: no single range holds `locator`, so the caller has to divide its
    /// request.
    pub(crate) fn resolve(&self, locator: Locator<'_>) -> Result<Target, ApiError> {
        let map = self.routes();
        let (range, checks_epoch) = locate(&map, locator)?;
        let can_split = || {
            let kind = map.keyspace_with_id(range.keyspace).map(|keyspace| keyspace.kind);
            range.id != RangeId(0) && kind != Some(KeyspaceKind::Etcd)
        };
        // The keyspace's split setting is ignored, since this copy of the map may lack its last
        // change.
        let expected_epoch = if checks_epoch && can_split() { range.epoch } else { RangeEpoch(0) };
        Ok(Target { range: range.id, leader: range.leader, epoch: range.epoch, expected_epoch })
    }

    /// Groups by range those `positions` whose indexes are listed in `open`. Each position without
    /// a range in this copy of the map is a group of its own, which is looked up again until it has
    /// a range.
    pub(crate) fn group(
        &self,
        keyspace: &str,
        positions: &[u64],
        open: &[usize],
    ) -> BTreeMap<(RangeId, usize), Vec<usize>> {
        let map = self.routes();
        let mut groups: BTreeMap<(RangeId, usize), Vec<usize>> = BTreeMap::new();
        for index in open {
            let group = match map.lookup(keyspace, positions[*index]) {
                Ok(range) => (range.id, 0),
                Err(_) => (RangeId(u64::MAX), *index),
            };
            groups.entry(group).or_default().push(*index);
        }
        groups
    }

    /// Returns the requirements of a read at `locator`.
    pub(crate) fn read_spec(
        &self,
        locator: Locator<'_>,
        read: &ReadOptions,
        at: Option<HistoryPoint>,
    ) -> ReadSpec {
        self.read_spec_at_level(locator, read, self.level_of(locator, read), at)
    }

    /// Returns the level of a read in the keyspace of `locator`. Cost: a lookup for each read
    /// point, so a request for many ranges determines it once.
    pub(crate) fn level_of(&self, locator: Locator<'_>, read: &ReadOptions) -> ReadLevel {
        if read.level != ReadLevel::Follower || read.min_points.is_empty() {
            return read.level;
        }
        // Before the map, which must not be the older of the two.
        let highest = self.map.highest_range();
        let map = self.routes();
        match has_unknown_point(&map, highest, read) || may_be_for_replacement(&map, locator, read)
        {
            true => ReadLevel::Linearizable,
            false => ReadLevel::Follower,
        }
    }

    /// Returns the requirements of a read at `locator`, given the result of [`Self::level_of`].
    pub(crate) fn read_spec_at_level(
        &self,
        locator: Locator<'_>,
        read: &ReadOptions,
        level: ReadLevel,
        at: Option<HistoryPoint>,
    ) -> ReadSpec {
        let (mut min, mut routed_to) = (None, None);
        if !read.min_points.is_empty() {
            routed_to = locate(&self.routes(), locator).ok().map(|(range, _)| range.id);
            min = routed_to.and_then(|range| read.min_point(range));
        }
        let max_staleness = read.max_staleness.filter(|_| level == ReadLevel::Follower);
        let (size_budget, passed_rate_limit, epoch) =
            (ResponseBudget::default(), read.passed_rate_limit, RangeEpoch(0));
        ReadSpec {
            level,
            max_staleness,
            min,
            routed_to,
            at,
            epoch,
            size_budget,
            passed_rate_limit,
            is_charged: false,
            is_multi_range: false,
        }
    }

    /// Returns this node's replica of `range` if it votes. Any other counts as not hosted, since it
    /// may lack most of the data.
    pub(crate) fn local_voter(&self, range: RangeId) -> Option<Replica> {
        self.local.replica(range).filter(|replica| self.is_voting(range, replica))
    }

    /// Does the same, but fails if there is no such replica.
    pub(crate) fn require_local_voter(&self, range: RangeId) -> Result<Replica, ApiError> {
        self.local_voter(range).ok_or_else(|| not_hosted(range))
    }

    /// Whether `replica`, which this node hosts, votes in `range`.
    pub(crate) fn is_voting(&self, range: RangeId, replica: &Replica) -> bool {
        match replica.replication_state() {
            ReplicationState::Current | ReplicationState::Stalled => true,
            ReplicationState::CutOff => !self.was_removed(range, replica),
            // Seeded bug, enabled only by tests: a replica that was removed from its range still
            // serves.
            ReplicationState::Ineligible => defect!(REMOVED_REPLICA_READ),
        }
    }

    /// Whether the map has newer members of the range than `replica` knows, without it. A removed
    /// replica learns it only so: its leader stops sending once the members change.
    fn was_removed(&self, range: RangeId, replica: &Replica) -> bool {
        let map = self.map.peek();
        let Some(known) = map.ranges.get(&range) else { return false };
        let own = replica.membership().position.map(|at| (at.term.0, at.index.0));
        let id = replica.options().replica;
        Some(known.membership_log) > own && known.replicas.iter().all(|other| other.id != id)
    }

    /// Refuses `what` unless all nodes have reached the cluster version that has backups.
    pub(crate) fn require_backups(&self, what: &str) -> Result<(), ApiError> {
        self.require_version(BACKUPS_VERSION, what)
    }

    /// Refuses `what` unless all nodes have reached the cluster version `version`.
    pub(crate) fn require_version(&self, version: u32, what: &str) -> Result<(), ApiError> {
        if self.local.common_version() >= version {
            return Ok(());
        }
        let needs = format!("{what} requires cluster version {version}");
        Err(match self.local.version() >= version {
            // As for a moment after a start. Another node may know more.
            true => ApiError::NotReady(format!(
                "{needs}, and this node has not heard from all nodes that they have reached it"
            )),
            false => ApiError::FailedPrecondition(format!(
                "{needs}: finish the upgrade first (`holdfast cluster upgrade --finalize`)"
            )),
        })
    }

    /// Returns the header of a response that does not come from a single range.
    pub(crate) fn plain_header(&self) -> Header {
        let map = self.map.peek();
        Header { cluster: map.cluster, node: self.local.node(), ..Header::default() }
    }

    /// Returns the header of a response from `replica`, without its revision and clock.
    pub(crate) fn header_of(&self, replica: &Replica) -> Header {
        let map = self.map.peek();
        let known = replica.leader();
        let range = replica.options().range;
        Header {
            cluster: map.cluster,
            node: self.local.node(),
            range,
            epoch: epoch_of(replica),
            leader: known.leader.map(|(_, node)| node),
            term: known.term,
            ..Header::default()
        }
    }

    /// The error of a node that does not lead the range, with the address of the leader.
    pub(crate) fn not_leader(&self, range: RangeId, leader: Option<NodeId>) -> ApiError {
        let map = self.map.peek();
        let address = leader.and_then(|node| map.nodes.get(&node));
        let address = address.map(|node| node.client_address.clone()).unwrap_or_default();
        let leader = LeaderHint { node: leader, address };
        ApiError::NotLeader { range: format!("range {}", range.0), leader }
    }
}

/// Returns the range of `locator`, and whether an operation there depends on its span.
fn locate<'a>(
    map: &'a ClusterMap,
    locator: Locator<'_>,
) -> Result<(&'a RangeDescriptor, bool), ApiError> {
    let at = |keyspace: &str, position| {
        map.lookup(keyspace, position).map_err(|error| no_range(map, error))
    };
    Ok(match locator {
        Locator::Position { keyspace, position } => (at(keyspace, position)?, false),
        Locator::Range { keyspace, range } => (range_of(map, keyspace, range)?, false),
        Locator::PositionInterval { keyspace, low, high, checks_epoch } => {
            let range = at(keyspace, low)?;
            if !range.span.contains(high) {
                return Err(ApiError::Split { epoch: range.epoch });
            }
            (range, checks_epoch)
        }
        Locator::RangeSpan { keyspace, range_span } => (range_span.range_in(map, keyspace)?, true),
        Locator::RangeSpanByKeyspaceId(range_span) => {
            let found = map.keyspace_with_id(range_span.keyspace);
            (
                range_span
                    .range_in(map, &found.ok_or_else(|| no_keyspace(range_span.keyspace))?.name)?,
                true,
            )
        }
        Locator::Etcd(keyspace) => {
            keyspaces::check_etcd(keyspace, keyspace_of(map, keyspace)?.kind)?;
            (at(keyspace, 0)?, false)
        }
        Locator::PositionByKeyspaceId { keyspace, position } => {
            let found = map.keyspace_with_id(keyspace).ok_or_else(|| no_keyspace(keyspace))?;
            (at(&found.name, position)?, true)
        }
        Locator::Id(range) => (with_id(map, range).ok_or_else(|| unknown_range(range))?, false),
    })
}

/// Whether a read has a point of a range that `map` does not have yet. That may be a child, in
/// which the caller has written a key that a lagging replica of the parent would still return.
/// Other ranges up to `highest` have been dropped.
fn has_unknown_point(map: &ClusterMap, highest: RangeId, read: &ReadOptions) -> bool {
    let given = read.min_points.iter().map(|(range, _)| *range);
    let unknown: BTreeSet<RangeId> = given.filter(|id| !map.ranges.contains_key(id)).collect();
    let Some(last) = unknown.last().filter(|last| last.0 != 0) else { return false };
    let mut children = map.ranges.values().filter_map(|range| range.child.as_deref());
    // Seeded bug, enabled only by tests: such a point is ignored.
    (*last > highest || children.any(|child| unknown.contains(&child.id)))
        && !defect!(UNKNOWN_POINT_IGNORED)
}

/// Whether a read may be meant for a keyspace that has taken the name of the one in `map`, whose
/// replicas must not respond: it has a point of a suspended keyspace, and none of the keyspace that
/// has the name there.
fn may_be_for_replacement(map: &ClusterMap, locator: Locator<'_>, read: &ReadOptions) -> bool {
    let keyspace = match locator {
        Locator::Position { keyspace, .. }
        | Locator::Range { keyspace, .. }
        | Locator::PositionInterval { keyspace, .. }
        | Locator::RangeSpan { keyspace, .. }
        | Locator::Etcd(keyspace) => keyspace,
        Locator::RangeSpanByKeyspaceId(_)
        | Locator::PositionByKeyspaceId { .. }
        | Locator::Id(_) => return false,
    };
    let named = map.keyspace(keyspace).ok().map(|keyspace| keyspace.id);
    let known = || read.min_points.iter().filter_map(|(range, _)| map.ranges.get(range));
    known().any(|range| map.keyspace_with_id(range.keyspace).is_some_and(|of| of.suspended))
        && !known().any(|range| Some(range.keyspace) == named)
}

/// Returns the epoch that `replica` has applied; 0 if it is empty.
pub(crate) fn epoch_of(replica: &Replica) -> RangeEpoch {
    replica.reader().range_config().map_or(RangeEpoch(0), |config| config.epoch)
}

/// Returns a range by its ID, even if it is only the child of a planned split.
pub(crate) fn with_id(map: &ClusterMap, range: RangeId) -> Option<&RangeDescriptor> {
    map.ranges.get(&range).or_else(|| map.parent_of(range)?.child.as_deref())
}

/// A named range, if it belongs to the keyspace.
fn range_of<'a>(
    map: &'a ClusterMap,
    keyspace: &str,
    range: RangeId,
) -> Result<&'a RangeDescriptor, ApiError> {
    let space = keyspace_of(map, keyspace)?;
    let found = with_id(map, range).filter(|found| found.keyspace == space.id);
    found.ok_or_else(|| not_part_of(range, space))
}

fn not_part_of(range: RangeId, keyspace: &KeyspaceDescriptor) -> ApiError {
    ApiError::NotHere(format!("range {} is not part of keyspace {:?}", range.0, keyspace.name))
}

pub(crate) fn keyspace_of<'a>(
    map: &'a ClusterMap,
    name: &str,
) -> Result<&'a KeyspaceDescriptor, ApiError> {
    map.keyspace(name).map_err(|error| no_range(map, error))
}

/// Converts the error of a lookup. An unknown keyspace is the caller's mistake only if this node
/// already has a map.
fn no_range(map: &ClusterMap, error: MapError) -> ApiError {
    match error {
        _ if map.cluster.0 == 0 => {
            ApiError::NotReady("this node does not belong to a cluster yet".into())
        }
        MapError::UnknownKeyspace(name) => ApiError::UnknownKeyspace(name),
        MapError::NoRange(..) => ApiError::NotHere(error.to_string()),
    }
}

pub(crate) fn no_keyspace(id: KeyspaceId) -> ApiError {
    ApiError::UnknownRange(format!("no keyspace has the ID {}", id.0))
}

pub(crate) fn unknown_range(range: RangeId) -> ApiError {
    ApiError::UnknownRange(format!("range {} does not exist", range.0))
}

pub(crate) fn not_hosted(range: RangeId) -> ApiError {
    ApiError::NotHere(format!("this node does not host range {}", range.0))
}
