//! The input of the *planner*, which decides where the replicas of ranges (shards) live.
//!
//! It combines one copy of range 0, which stores the cluster's metadata, with what the planner has
//! observed of the nodes. A node is *dead* once no node has reached it for the configured time. It
//! is *stalled* if it responds, but its logs have not advanced for that time.
//!
//! A node is *lost* if it is dead and not under maintenance. A *snapshot slot* is one of the
//! limited number of Raft snapshots that a node may send or receive at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{KeyspaceId, Margin, NodeId, RangeId, ReplicaId};

use crate::vote::majority;
use crate::{Membership, NodeState, RangeRecords, liveness};

/// The default time after which an unreachable node is replaced.
pub const DEAD_AFTER_DEFAULT: Duration = Duration::from_secs(300);

/// The time for which balancing pauses after a change of a weight. An operator who changes the
/// weights of all nodes restarts them one by one, and each restart would move data back and forth.
pub const WEIGHTS_PAUSE: Duration = Duration::from_secs(300);

/// The system range.
pub(crate) const SYSTEM_RANGE: RangeId = RangeId(0);

/// A node, as recorded and as observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its state, from its record.
    pub state: NodeState,
    /// Whether it has joined after the bootstrap of the cluster.
    pub has_joined: bool,
    /// Its failure zone; nodes without one are one zone, and never replaced together.
    pub zone: String,
    /// Its weight in thousandths (1000 = weight 1.0; 0 = it is drained).
    pub weight_milli: u32,
    /// The time at which its weight last changed, since the Unix epoch; `None` if it never did.
    pub weight_changed_at: Option<Duration>,
    /// The end of its maintenance, since the Unix epoch.
    pub maintained_until: Option<Duration>,
    /// The time since the planner last reached it; zero while it is connected.
    pub unreachable_for: Duration,
    /// Whether another node has reached it recently.
    pub is_heard_by_others: bool,
    /// The time for which its Raft logs have not advanced because its write-ahead log is full.
    pub stalled_for: Duration,
    /// Its free disk space for more ranges, bytes.
    pub room_bytes: u64,
    /// The node that it replaces, having started at that node's address with an empty data
    /// directory; `None` once that node is removed.
    pub predecessor: Option<NodeId>,
}

impl Node {
    /// Whether its replicas are to be moved to other nodes.
    pub(crate) fn is_leaving(&self) -> bool {
        self.state == NodeState::Draining
            || self.state == NodeState::Removed
            || self.weight_milli == 0
    }

    /// Whether it is meant to hold replicas, even if it cannot now.
    pub(crate) fn stays(&self) -> bool {
        self.state == NodeState::Active && !self.is_leaving()
    }

    /// Whether it responds and its logs advance.
    pub(crate) fn is_replicating(&self) -> bool {
        self.unreachable_for.is_zero()
            && self.stalled_for.is_zero()
            && self.state != NodeState::Removed
    }

    /// Whether it has been unreachable from all nodes for `dead_after`. No node measures the
    /// downtime of a removed node, which still has voters after a recovery.
    pub(crate) fn is_dead(&self, dead_after: Duration) -> bool {
        let is_unreachable = !self.unreachable_for.is_zero() && self.unreachable_for >= dead_after;
        (is_unreachable && !self.is_heard_by_others) || self.state == NodeState::Removed
    }

    /// Whether it responds, but its logs have not advanced for as long as `dead_after`. Its votes
    /// are of no more use to a write than those of a dead node.
    pub(crate) fn is_stalled(&self, dead_after: Duration) -> bool {
        self.unreachable_for.is_zero()
            && !self.stalled_for.is_zero()
            && self.stalled_for >= dead_after
    }

    /// Whether it may hold replicas, now or soon.
    pub(crate) fn takes_replicas(&self, dead_after: Duration) -> bool {
        self.stays() && !self.is_dead(dead_after) && !self.is_stalled(dead_after)
    }
}

/// A range, as published and as observed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// Its keyspace, whose ranges the planner spreads evenly over the nodes; `None` while that is
    /// being created.
    pub keyspace: Option<KeyspaceId>,
    /// Its requests per second in the recorded [`Traffic`](crate::Traffic).
    pub rate: u32,
    /// Whether an operator has placed one of its members. It is then not moved to balance its
    /// keyspace or the request load.
    pub is_pinned: bool,
    /// The number of replicas wanted; ignored for range 0, which follows the number of nodes.
    pub replicas_wanted: usize,
    /// Its membership, as its leader has last published it in range 0.
    pub membership: Membership,
    /// Its planned change of members, and for each of its replicas the record in range 0 that says
    /// at which membership it may join and whether it was removed.
    pub records: RangeRecords,
    /// The node that leads it, if known.
    pub leader: Option<NodeId>,
    /// The bytes of one replica, if known.
    pub bytes: Option<u64>,
    /// Replicas to be replaced: they reported damage or a bad sector, or differ from the others.
    pub retired: BTreeSet<ReplicaId>,
    /// Members whose content differs from that of a majority. They are removed first, after lost
    /// ones.
    pub wrong: BTreeSet<ReplicaId>,
    /// Members with a bad sector. They are removed next.
    pub unreadable: BTreeSet<ReplicaId>,
    /// Whether members differ without proof of which are wrong. Then no member is removed without
    /// need, until all members in `wrong` are on lost nodes.
    pub has_unresolved_divergence: bool,
    /// Learners that have caught up, according to the leader. The others use a snapshot slot.
    pub caught_up: BTreeSet<ReplicaId>,
    /// Whether a split is planned. A change of members would cancel it.
    pub is_splitting: bool,
    /// Whether it is a half of an earlier split.
    pub has_split: bool,
    /// Members that still have LSM tables with records of the other half of a split.
    pub foreign: BTreeSet<ReplicaId>,
    /// The longest time for which a member has had more of these tables than
    /// [`FOREIGN_BYTES_IGNORED`](crate::split::FOREIGN_BYTES_IGNORED); `None` if none has now.
    pub rewriting_for: Option<Duration>,
    /// The bytes of the other half of a split that a snapshot of this range would still carry.
    pub excess_bytes: u64,
}

impl Range {
    /// Returns the bytes that a new replica receives.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.bytes.unwrap_or_default().saturating_add(self.excess_bytes)
    }

    pub(crate) fn voters(&self) -> &BTreeSet<ReplicaId> {
        self.membership.last_voters()
    }

    /// Returns the nodes of the voters that are not in `without`.
    pub(crate) fn nodes_without(&self, without: &[ReplicaId]) -> Vec<NodeId> {
        let staying = self.voters().iter().filter(|id| !without.contains(id));
        staying.filter_map(|id| self.membership.members.get(id).copied()).collect()
    }

    /// Whether `node` has a replica of the range, is about to, or has to destroy one first.
    pub(crate) fn occupies(&self, node: NodeId) -> bool {
        self.membership.members.values().any(|host| *host == node)
            || self.records.replicas.values().any(|record| record.node == node)
    }

    /// Whether nothing is left of earlier moves, as far as this copy shows.
    pub(crate) fn is_clean(&self) -> bool {
        let mut records = self.records.replicas.iter();
        let is_stray = |id| !self.membership.is_voter(id);
        self.membership.learners().next().is_none()
            && !records.any(|(id, record)| record.is_active() && is_stray(*id))
    }
}

/// Everything the planner decides on. All records come from one copy of range 0, and a decision is
/// written only if `sys/cluster` is still as in that copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// All nodes that range 0 knows.
    pub nodes: BTreeMap<NodeId, Node>,
    /// All ranges that have a published membership and are not being dropped.
    pub ranges: BTreeMap<RangeId, Range>,
    /// The nodes of each new range that has had no leader yet. Its replicas count as load, and
    /// cannot move.
    pub unbootstrapped: Vec<Vec<NodeId>>,
    /// The next replica id to take.
    pub next_replica: ReplicaId,
    /// The time after which an unreachable node is replaced.
    pub dead_after: Duration,
    /// The time since the Unix epoch.
    pub now: Duration,
}

impl ClusterView {
    /// Returns the number of voters that `range` should have.
    ///
    /// Range 0 wants five with five active nodes, unless one zone would then hold a majority that
    /// it does not hold of three. Otherwise it wants three, else one. Nodes that leave do not
    /// count, so it never blocks a drain, and lost ones only as [`ClusterView::has_five_nodes`]
    /// says. A voter on a node of weight 0 still counts for three: it stays until another node can
    /// replace it. On two nodes range 0 keeps both voters if it was bootstrapped so, and otherwise
    /// has one voter and a learner.
    pub(crate) fn voters_wanted(&self, id: RangeId, range: &Range) -> usize {
        if id != SYSTEM_RANGE {
            return range.replicas_wanted.max(1);
        }
        if self.has_five_nodes(range) && self.may_grow(3, 5) {
            return 5;
        }
        let hosts = range.nodes_without(&[]);
        let active = || self.nodes.iter().filter(|(_, node)| node.state == NodeState::Active);
        match active().filter(|(id, node)| !node.is_leaving() || hosts.contains(id)).count() {
            3.. => 3,
            2 if range.voters().len() <= 2 => 2,
            _ => 1,
        }
    }

    /// Whether `to` voters survive the loss of any zone if `from` voters do.
    pub fn may_grow(&self, from: usize, to: usize) -> bool {
        self.margin_wanted(to).covers(&self.margin_wanted(from))
    }

    /// Returns the margin that a range with `voters` voters should have.
    pub(crate) fn margin_wanted(&self, voters: usize) -> Margin<&str> {
        let staying = self.nodes.values().filter(|node| node.stays());
        margin_wanted(voters, staying.map(|node| node.zone.as_str()))
    }

    /// Whether range 0, whose members `range` shows, has nodes for five voters.
    ///
    /// One lost voter still counts, because the other four can spare one more. Of five voters, two
    /// lost ones leave none to spare, so both are removed. Range 0 grows only once five nodes
    /// respond: a node that has just become its leader does not know yet which are lost, and would
    /// add a replica only to remove it again.
    fn has_five_nodes(&self, range: &Range) -> bool {
        let hosts = range.nodes_without(&[]);
        let staying = || self.nodes.iter().filter(|(_, node)| node.stays());
        let is_lost = |node: &Node| liveness::is_lost(self, node);
        let has_grown = hosts.len() > 3 || range.records.planned_move.is_some();
        let is_there =
            |node: &Node| node.unreachable_for.is_zero() || (has_grown && !is_lost(node));
        let there = staying().filter(|(_, node)| is_there(node)).count();
        let spared = staying().any(|(id, node)| hosts.contains(id) && is_lost(node));
        let may_be_cut_off =
            || has_grown && staying().count() >= 5 && !liveness::most_reachable(self);
        there + usize::from(spared) >= 5 || may_be_cut_off()
    }

    /// Returns the time for which the weights of more nodes may still change, since one has
    /// recently. A change that is far in the future was written by a wrong clock, and is ignored.
    pub(crate) fn weights_pause(&self) -> Option<Duration> {
        let changes = self.nodes.values().filter_map(|node| node.weight_changed_at);
        let recent = changes.filter(|at| self.now.abs_diff(*at) < WEIGHTS_PAUSE);
        recent.max().map(|at| (at + WEIGHTS_PAUSE).saturating_sub(self.now))
    }

    /// Whether `range` gets no new replica yet, because its snapshot is about to shrink by half.
    ///
    /// A rewrite may never finish, for example on a full disk, so the wait is bounded. No split is
    /// planned while a member is unreachable, so the wait ends about when that member counts as
    /// lost.
    pub(crate) fn awaits_rewrite(&self, range: &Range) -> bool {
        let is_recent = |age| age < self.dead_after.min(DEAD_AFTER_DEFAULT);
        // The leader sends the snapshot, so the rewrites of other members do not matter.
        range.excess_bytes > 0 && range.rewriting_for.is_some_and(is_recent)
    }

    /// Returns the node that hosts the member `replica` of `range`.
    pub(crate) fn node_of(&self, range: &Range, replica: ReplicaId) -> Option<&Node> {
        range.membership.members.get(&replica).and_then(|node| self.nodes.get(node))
    }

    /// Returns the number of voters of `range` that may still acknowledge an entry.
    pub(crate) fn living_voters(&self, range: &Range) -> usize {
        let is_living = |node: &&NodeId| !self.is_dead(**node) && !self.is_stalled(**node);
        range.nodes_without(&[]).iter().filter(is_living).count()
    }

    /// Whether most voters of `range` may still acknowledge an entry. Without them its members
    /// cannot change.
    pub(crate) fn has_majority(&self, range: &Range) -> bool {
        self.living_voters(range) >= majority(range.voters().len())
    }

    /// Whether the logs of `node` have not advanced for `dead_after`.
    pub(crate) fn is_stalled(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_stalled(self.dead_after))
    }

    /// Whether `node` has been unreachable from all nodes for `dead_after`.
    pub(crate) fn is_dead(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|node| node.is_dead(self.dead_after))
    }
}

/// Returns the margin that `voters` voters should have on nodes with these `zones`. Zones count
/// once every node has one, since each gets its own in a rolling restart.
pub fn margin_wanted<'a>(
    voters: usize,
    zones: impl Iterator<Item = &'a str> + Clone,
) -> Margin<&'a str> {
    // `defect!` is a seeded bug that only tests enable: zones are ignored.
    let has_zones = !zones.clone().any(str::is_empty) && !defect!(ZONE_HOLDS_MAJORITY);
    Margin::wanted(voters, zones.map(|zone| if has_zones { zone } else { "" }))
}
