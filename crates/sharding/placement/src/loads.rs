//! The load of every node relative to its fair *share*, as it will be after the moves in progress.
//!
//! The planner uses this to choose the moves of replicas that even out the nodes. Load has three
//! measures: the number of replicas, their bytes, and their requests per second. A node's share
//! follows from its weight and its failure zone.
//!
//! The imbalance of a measure is the sum of load² ÷ share over all nodes. For example, two nodes
//! have equal shares, and 6 and 2 replicas. Moving one replica lowers the squares from 36 + 4 to 25
//! + 9, so it is an improvement. [`NodeLoads::change`] adds up such changes of all measures.
//!
//! `ClusterView` is the planner's input. There, a range (shard) has the Raft `membership` that its
//! leader last published, and `records` with its planned move: the replicas to `add` and to
//! `remove`. A node has `SNAPSHOTS_MAX` *slots* for the Raft snapshots that fill new replicas, in
//! each direction.

use std::array::from_fn;
use std::collections::BTreeMap;

use holdfast_model::{KeyspaceId, NodeId, ReplicaId};
use holdfast_ring::{MILLI_PER_REPLICA, Zone, zone_shares};

use crate::spread::KeyspaceSpread;
use crate::{ClusterView, Range};

/// Snapshots that a node may receive at once, and that it may send.
pub(crate) const SNAPSHOTS_MAX: usize = 2;

/// The bytes per node below which differences in size do not matter.
const BYTES_MIN: f64 = (1u64 << 30) as f64;

/// The same for the requests per second to the ranges of which a node has a replica.
const RATE_MIN: f64 = 2_000.0;

/// The load of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeLoad {
    pub id: NodeId,
    /// Its index in [`NodeLoads::nodes`].
    pub index: usize,
    /// The index of its zone's name among the sorted names.
    pub zone: usize,
    /// Whether it may hold more replicas, now or soon.
    pub takes_replicas: bool,
    /// Whether it is active and not leaving, even if it cannot accept replicas now.
    pub stays: bool,
    /// Whether it responds and its logs advance.
    pub is_replicating: bool,
    /// The member whose address it took over with an empty disk, until that member is removed.
    pub predecessor: Option<NodeId>,
    /// Whether it joined after the bootstrap of the cluster.
    pub has_joined: bool,
    pub weight_was_changed: bool,
    /// The fraction of the total load that it should have; 0 if it accepts no replicas.
    pub share: f64,
    /// The factor by which its load must exceed its share; at least 1. Replicas are spread evenly
    /// over the zones, so each node of a small zone has to hold more.
    pub zone_load_factor: f64,
    /// Its current load.
    held: Amounts,
    /// Free disk space that no planned move has reserved, bytes.
    pub free_bytes: u64,
    /// The snapshots that it is receiving and sending.
    pub incoming: usize,
    pub outgoing: usize,
}

/// The loads of all nodes, by id.
#[derive(Clone, Debug)]
pub(crate) struct NodeLoads {
    pub nodes: Vec<NodeLoad>,
    /// The number of zones to spread over: those with a node that accepts replicas. While some of
    /// these nodes have a zone and others none, it is 1, because each is about to get its own in a
    /// rolling restart.
    pub zones: usize,
    total: Amounts,
    /// The number and bytes of the average replica, weighted by bytes. Empty ranges do not count.
    pub average_replica: [f64; 2],
    /// The keyspaces that have several ranges.
    pub keyspaces: BTreeMap<KeyspaceId, KeyspaceSpread>,
}

/// The measures of a load: the number of replicas, their bytes, and their requests per second.
pub(crate) type Amounts = [f64; 3];

impl NodeLoads {
    pub fn new(view: &ClusterView) -> Self {
        let mut names: Vec<&str> = view.nodes.values().map(|node| node.zone.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        let takes = |node: &crate::Node| node.takes_replicas(view.dead_after);
        let weight = |node: &crate::Node| f64::from(node.weight_milli) * f64::from(takes(node));
        let weights: f64 = view.nodes.values().map(weight).sum();
        let parts = zone_fractions(view);
        let part = |node: &crate::Node| parts.get(node.zone.as_str()).copied().unwrap_or(1.0);
        let load = |(index, (id, node)): (usize, (&NodeId, &crate::Node))| NodeLoad {
            id: *id,
            index,
            zone: names.partition_point(|name| *name < node.zone.as_str()),
            takes_replicas: takes(node),
            stays: node.stays(),
            is_replicating: node.is_replicating(),
            predecessor: node.predecessor,
            has_joined: node.has_joined,
            weight_was_changed: node.weight_changed_at.is_some(),
            share: weight(node) / weights.max(1.0) * part(node).min(1.0),
            zone_load_factor: part(node).max(1.0),
            held: [0.0; 3],
            free_bytes: node.room_bytes,
            incoming: 0,
            outgoing: 0,
        };
        let nodes: Vec<NodeLoad> = view.nodes.iter().enumerate().map(load).collect();
        let zones = parts.len();
        let sizes = || view.ranges.values().map(|range| amounts(range)[1]);
        let squares: f64 = sizes().map(|size| size * size).sum();
        let average_replica = [1.0, squares / sizes().sum::<f64>().max(1.0)];
        let keyspaces = keyspaces(view);
        let mut loads = Self { nodes, zones, total: [0.0; 3], average_replica, keyspaces };
        view.ranges.values().for_each(|range| loads.count(view, range));
        let empty = Range::default();
        // `unbootstrapped` lists the nodes of each new range that has had no leader yet.
        for node in view.unbootstrapped.iter().flatten() {
            loads.total = sum(loads.total, amounts(&empty));
            loads.account(*node, &empty, 1.0);
        }
        let [replicas, bytes, rate] = loads.total;
        let recipients =
            loads.nodes.iter().filter(|load| load.takes_replicas).count().max(1) as f64;
        loads.total =
            [replicas.max(1.0), bytes.max(BYTES_MIN * recipients), rate.max(RATE_MIN * recipients)];
        loads
    }

    /// Adds the replicas that a range will have after its planned move. A range that has lost its
    /// majority sends no snapshot, and a lost node receives none, so they must not block the slots
    /// of others.
    fn count(&mut self, view: &ClusterView, range: &Range) {
        let planned_move = range.records.planned_move.as_ref();
        let is_led = planned_move.is_some() && view.has_majority(range);
        let stays = |id: &ReplicaId| {
            planned_move.is_none_or(|planned_move| !planned_move.remove.contains(id))
        };
        for (_, node) in range.membership.members.iter().filter(|(id, _)| stays(id)) {
            self.total = sum(self.total, amounts(range));
            self.account(*node, range, 1.0);
        }
        for (id, node) in planned_move.iter().flat_map(|planned_move| &planned_move.add) {
            if !range.membership.members.contains_key(id) {
                self.total = sum(self.total, amounts(range));
                self.account(*node, range, 1.0);
            }
            let is_sent = is_led && !view.is_dead(*node);
            if is_sent && !range.membership.is_voter(*id) && !range.caught_up.contains(id) {
                self.reserve_snapshot_slot(*node, range.leader);
            }
        }
    }

    /// Takes a slot for a snapshot to `to` from the leader's node.
    fn reserve_snapshot_slot(&mut self, to: NodeId, leader: Option<NodeId>) {
        if let Some(load) = self.get_mut(to) {
            load.incoming += 1;
        }
        if let Some(load) = leader.and_then(|leader| self.get_mut(leader)) {
            load.outgoing += 1;
        }
    }

    fn account(&mut self, node: NodeId, range: &Range, sign: f64) {
        let Some(index) = self.get(node).map(|load| load.index) else { return };
        let load = &mut self.nodes[index];
        load.held = sum(load.held, amounts(range).map(|amount| sign * amount));
        if let Some(spread) = range.keyspace.and_then(|id| self.keyspaces.get_mut(&id)) {
            spread.account(load, sign);
        }
    }

    /// Records that `node` gets a replica of `range`.
    pub fn add(&mut self, node: NodeId, range: &Range) {
        self.reserve_snapshot_slot(node, range.leader);
        self.account(node, range, 1.0);
        if let Some(load) = self.get_mut(node) {
            load.free_bytes =
                load.free_bytes.saturating_sub(disk_space_needed(range.snapshot_bytes()));
        }
    }

    /// Records that `node` loses its replica of `range`.
    pub fn remove(&mut self, node: NodeId, range: &Range) {
        self.account(node, range, -1.0);
    }

    pub fn get(&self, node: NodeId) -> Option<&NodeLoad> {
        let index = self.nodes.binary_search_by_key(&node, |load| load.id).ok()?;
        self.nodes.get(index)
    }

    fn get_mut(&mut self, node: NodeId) -> Option<&mut NodeLoad> {
        let index = self.nodes.binary_search_by_key(&node, |load| load.id).ok()?;
        self.nodes.get_mut(index)
    }

    /// Returns the amounts that the node holds, and those that it should.
    pub fn held_and_share(&self, load: &NodeLoad) -> [(f64, f64); 3] {
        from_fn(|measure| (load.held[measure], self.total[measure] * load.share))
    }

    /// Returns how much the measures change if the node gets (`sign` 1) or loses (−1) a replica of
    /// `range`.
    ///
    /// A measure is the sum of load² ÷ share over all nodes, relative to the total. It is smallest
    /// when every node carries exactly its share.
    pub fn changes(&self, load: &NodeLoad, range: &Range, sign: f64) -> Amounts {
        let part = |(held, share): (f64, f64), change: f64, total: f64| {
            (2.0 * held * change + change * change) / (share * total).max(f64::MIN_POSITIVE)
        };
        let held = self.held_and_share(load);
        let amounts = amounts(range);
        from_fn(|measure| part(held[measure], sign * amounts[measure], self.total[measure]))
    }

    /// Returns the change of the common measure: the sum of all measures, and a penalty for each
    /// misplaced replica of a keyspace.
    ///
    /// The penalty is the gain of moving an average replica of the keyspace between nodes that are
    /// a whole share apart by number, and a quarter of one by bytes. So spreading a keyspace may
    /// make the totals somewhat uneven, which other keyspaces then make up for.
    pub fn change(&self, load: &NodeLoad, range: &Range, sign: f64) -> f64 {
        let spread = range.keyspace.and_then(|id| self.keyspaces.get(&id));
        let penalty = spread.map_or(0.0, |spread| {
            let each = 2.0 / self.total[0] + 0.5 * spread.range_bytes / self.total[1];
            each * spread.change(load, sign)
        });
        self.changes(load, range, sign).into_iter().sum::<f64>() + penalty
    }
}

/// Returns the keyspaces that have several ranges, with no replica counted on any node.
fn keyspaces(view: &ClusterView) -> BTreeMap<KeyspaceId, KeyspaceSpread> {
    let mut keyspaces: BTreeMap<KeyspaceId, Vec<&Range>> = BTreeMap::new();
    for range in view.ranges.values() {
        if let Some(id) = range.keyspace {
            keyspaces.entry(id).or_default().push(range);
        }
    }
    let spread = |(id, ranges): (KeyspaceId, Vec<&Range>)| {
        let replicas = ranges.iter().map(|range| range.voters().len()).sum();
        let bytes: f64 = ranges.iter().map(|range| amounts(range)[1]).sum();
        (id, KeyspaceSpread::new(view.nodes.len(), replicas, bytes / ranges.len() as f64))
    };
    keyspaces.into_iter().filter(|(_, ranges)| ranges.len() > 1).map(spread).collect()
}

/// Returns the zones to spread over (see [`NodeLoads::zones`]), each with the fraction of its share
/// by weight that it can hold. Each range has replicas in other zones too, so the nodes of a large
/// zone hold less than their weights suggest.
///
/// The nodes of small zones hold more instead. Their shares do not grow by it, or a node that joins
/// a small zone would copy far more than others do.
fn zone_fractions(view: &ClusterView) -> BTreeMap<&str, f64> {
    let mut zones: BTreeMap<&str, Zone> = BTreeMap::new();
    for node in view.nodes.values().filter(|node| node.takes_replicas(view.dead_after)) {
        let zone = zones.entry(&node.zone).or_default();
        zone.weight += u64::from(node.weight_milli);
        zone.nodes += 1;
    }
    if zones.contains_key("") {
        return [("", 1.0)].into();
    }
    let nodes: u64 = zones.values().map(|zone| zone.nodes).sum();
    let weights: u64 = zones.values().map(|zone| zone.weight).sum();
    let wanted = view.ranges.iter().map(|(id, range)| view.voters_wanted(*id, range));
    let wanted = wanted.chain(view.unbootstrapped.iter().map(Vec::len));
    let wanted: Vec<u64> = wanted.map(|voters| nodes.min(voters as u64)).collect();
    let total = (wanted.iter().sum::<u64>() * MILLI_PER_REPLICA) as f64;
    let by_weight = |zone: &Zone| total * zone.weight as f64 / weights as f64;
    let all: Vec<Zone> = zones.values().copied().collect();
    let shares = zone_shares(&all, &wanted).into_iter().zip(&all);
    // A share may be rounded down by one unit.
    let parts = shares.map(|(share, zone)| (share + 1) as f64 / by_weight(zone));
    zones.keys().copied().zip(parts).collect()
}

impl NodeLoad {
    pub fn has_disk_space(&self, range: &Range) -> bool {
        self.free_bytes > disk_space_needed(range.snapshot_bytes())
    }

    /// Whether it can receive a snapshot now.
    pub fn is_ready(&self) -> bool {
        self.is_replicating && self.incoming < SNAPSHOTS_MAX
    }

    /// Whether it is not replacing another node at the same address, so that its voters count
    /// toward fault tolerance.
    pub fn has_no_predecessor(&self) -> bool {
        self.predecessor.is_none()
    }
}

/// Returns what a replica of `range` adds to a load.
fn amounts(range: &Range) -> Amounts {
    [1.0, range.bytes.unwrap_or_default() as f64, f64::from(range.rate)]
}

pub(crate) fn sum(a: Amounts, b: Amounts) -> Amounts {
    from_fn(|measure| a[measure] + b[measure])
}

/// Returns the bytes that a new replica of a range with `data_bytes` needs, with what is written
/// meanwhile.
pub fn disk_space_needed(data_bytes: u64) -> u64 {
    data_bytes.saturating_add(data_bytes / 5)
}
