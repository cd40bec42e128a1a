//! Reads the cluster's metadata directly from the most advanced replica of range 0, the system
//! range: the records of nodes, keyspaces, ranges, replicas, moves and splits.
//!
//! Runs use it to wait until no change is pending (no *unrest*), and to check that:
//! * A data directory has one node id.
//! * No active replica is on a node that was removed.
//! * The record of a removed node no longer describes that node.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_kv::ScanRequest;
use holdfast_model::{LogIndex, Margin, RangeId, ReplicaId};
use holdfast_wire::system::v1::{
    KeyspaceRecord, MoveRecord, NodeRecord, RangeRecord, ReplicaRecord, SplitRecord, node_record,
    replica_record,
};
use holdfast_wire::v1;
use prost::Message;

use super::cluster::{Cluster, Violation};
use super::margin::Spread;
use super::members::Members;

/// Prefix of the records, and the first key after them.
const RECORDS: (&[u8], &[u8]) = (b"sys/", b"sys0");
/// Maximum number of pages that the records fill.
const PAGES_MAX: usize = 1_000;
/// Voters that every range has as soon as there are as many nodes.
const VOTERS: usize = 3;

/// The records of one moment.
#[derive(Debug, Default)]
pub struct System {
    /// The last entry that the replica had applied.
    pub(super) index: LogIndex,
    nodes: BTreeMap<u64, NodeRecord>,
    /// The keyspaces that are neither being created nor dropped.
    keyspaces: BTreeSet<u64>,
    ranges: BTreeMap<u64, v1::Range>,
    replicas: BTreeMap<u64, ReplicaRecord>,
    moves: BTreeMap<u64, MoveRecord>,
    splits: BTreeMap<u64, SplitRecord>,
    /// The number of ranges that was requested for each keyspace in use.
    ranges_requested: BTreeMap<u64, u32>,
}

impl System {
    /// Reads the records; `None` if no replica of range 0 can be read now.
    pub fn read(cluster: &Cluster) -> Option<Self> {
        Self::read_but_for(cluster, |_| false)
    }

    /// Like [`System::read`], but skips machines whose data may be damaged.
    pub(super) fn read_but_for(
        cluster: &Cluster,
        is_suspect: impl Fn(usize) -> bool,
    ) -> Option<Self> {
        let machines = (0..cluster.nodes()).filter(|machine| !is_suspect(*machine));
        let nodes = machines.filter_map(|machine| cluster.node(machine));
        let replicas = nodes.filter_map(|node| node.registry().replica(RangeId(0)));
        let newest = replicas.max_by_key(|replica| replica.reader().point().index)?;
        let mut request = ScanRequest::new(RECORDS.0, RECORDS.1);
        let mut system = Self { index: newest.reader().point().index, ..Self::default() };
        for _ in 0..PAGES_MAX {
            let page = newest.reader().scan(&request).ok()?;
            for entry in &page.entries {
                system.set(&entry.key, &entry.value);
            }
            let Some(next) = page.resume else { return Some(system) };
            request.start = next;
        }
        None
    }

    /// Stores a record; returns `None` if it is of a kind that is ignored.
    fn set(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let key = std::str::from_utf8(key).ok()?;
        let (kind, name) = key.strip_prefix("sys/")?.split_once('/')?;
        let id = name.parse::<u64>().ok();
        match kind {
            "nodes" => {
                self.nodes.insert(id?, NodeRecord::decode(value).ok()?);
            }
            "replicas" => {
                self.replicas.insert(id?, ReplicaRecord::decode(value).ok()?);
            }
            "moves" => {
                self.moves.insert(id?, MoveRecord::decode(value).ok()?);
            }
            "splits" => {
                self.splits.insert(id?, SplitRecord::decode(value).ok()?);
            }
            "ranges" => {
                self.ranges.insert(id?, RangeRecord::decode(value).ok()?.range?);
            }
            "keyspaces" => {
                let record = KeyspaceRecord::decode(value).ok()?;
                if !record.creating && !record.dropping {
                    let keyspace = record.keyspace?;
                    self.keyspaces.insert(keyspace.id);
                    self.ranges_requested.insert(keyspace.id, keyspace.ranges_requested);
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Checks what is true at every moment.
    pub(super) fn check(&self, members: &mut Members) -> Result<(), Violation> {
        for (id, record) in &self.replicas {
            if let Some(planned_on) = record.planned_on {
                let range = RangeId(record.range_id);
                members.plan(range, ReplicaId(*id), LogIndex(planned_on))?;
            }
            if let Some(removed_at) = record.removed_at {
                members.condemn(ReplicaId(*id), LogIndex(removed_at))?;
            }
            // A range that kept its majority has its lost members until they are replaced.
            let is_stranded = self.nodes.get(&record.node_id).is_some_and(is_removed);
            if is_active(record) && is_stranded && !members.has_recovery {
                return Err(Violation(format!("r{id} is on a removed node: {record:?}")));
            }
        }
        for (id, record) in self.nodes.iter().filter(|(_, record)| is_removed(record)) {
            // One that was removed automatically keeps its peer address.
            let rest = record.node.clone().map(|n| v1::Node { peer_address: String::new(), ..n });
            if rest != Some(v1::Node { id: *id, ..v1::Node::default() }) {
                return Err(Violation(format!("n{id} was removed and is described: {record:?}")));
            }
        }
        let mut stores = BTreeMap::new();
        for (id, node) in self.nodes.iter().filter(|(_, node)| !node.store_id.is_empty()) {
            if let Some(other) = stores.insert(&node.store_id, id) {
                return Err(Violation(format!("n{id} and n{other} are one data directory")));
            }
        }
        Ok(())
    }

    /// Returns the distribution of each range's voters over the zones.
    pub(super) fn spreads(&self) -> impl Iterator<Item = (u64, Spread)> {
        self.ranges.iter().map(|(id, range)| (*id, self.spread(*id, range)))
    }

    fn spread(&self, id: u64, range: &v1::Range) -> Spread {
        let voters = range.replicas.iter().filter(|replica| replica.voter);
        let zoned = |node| Some((node, zone(self.nodes.get(&node)?)?.to_owned()));
        let voters = voters.filter_map(|voter| zoned(voter.node_id)).collect();
        Spread { voters, is_moving: self.moves.contains_key(&id) }
    }

    /// Returns the best margin of `voters` voters on the active nodes that are not `leaving`.
    pub(super) fn margin_wanted(&self, voters: usize, leaving: &BTreeSet<u64>) -> Margin<&str> {
        // The records of the initial nodes have no state.
        let states = [node_record::State::Active, node_record::State::Unspecified];
        let active = self.nodes.iter().filter(|(_, node)| states.contains(&node.state()));
        let staying = active.filter(|(id, _)| !leaving.contains(id));
        Margin::wanted(voters, staying.filter_map(|(_, node)| zone(node)))
    }

    /// Returns the first replica that the planned move of `range` adds, if there is one.
    pub(super) fn newcomer(&self, range: RangeId) -> Option<ReplicaId> {
        self.moves.get(&range.0)?.add.first().map(|replica| ReplicaId(replica.id))
    }

    /// Describes a planned split, or else one that is only requested if `with_requests`.
    pub(super) fn open_split(&self, with_requests: bool) -> Option<String> {
        let mut splits = self.splits.iter();
        if let Some((id, split)) = splits.find(|(_, one)| with_requests || one.child.is_some()) {
            return Some(format!("range {id} still splits: {split:?}"));
        }
        let count = |id| self.ranges.values().filter(|range| range.keyspace_id == id).count();
        let mut requested = self.ranges_requested.iter().filter(|_| with_requests);
        let (id, due) = requested.find(|(id, due)| count(**id) < **due as usize)?;
        Some(format!("keyspace {id} has {} of {due} requested ranges", count(*id)))
    }

    /// Whether `replica` has a record that does not mark it as removed.
    pub(super) fn is_active(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica.0).is_some_and(is_active)
    }

    /// Whether `keyspace` exists, and is neither being created nor dropped.
    pub(super) fn is_in_use(&self, keyspace: u64) -> bool {
        self.keyspaces.contains(&keyspace)
    }

    /// Whether `range` is whole, and nothing is left of a move.
    pub(super) fn is_at_rest(&self, range: RangeId) -> bool {
        self.ranges.get(&range.0).is_some_and(|known| self.unrest_of(range.0, known).is_none())
    }

    /// Describes the first change that is pending or due, in a cluster of three nodes or more.
    pub fn unrest(&self) -> Option<String> {
        let joining = |(_, node): &(&u64, &NodeRecord)| {
            matches!(node.state(), node_record::State::Joining | node_record::State::Draining)
        };
        if let Some((id, node)) = self.nodes.iter().find(joining) {
            return Some(format!("n{id} is {:?}", node.state()));
        }
        let mut steady = self.ranges.iter().filter(|(id, range)| {
            range.leader_node_id != 0 && (**id == 0 || self.keyspaces.contains(&range.keyspace_id))
        });
        steady.find_map(|(id, range)| self.unrest_of(*id, range))
    }

    fn unrest_of(&self, id: u64, range: &v1::Range) -> Option<String> {
        if let Some(planned) = self.moves.get(&id) {
            return Some(format!("range {id} moves: {planned:?}"));
        }
        let members: BTreeSet<u64> = range.replicas.iter().map(|replica| replica.id).collect();
        let records = || self.replicas.iter().filter(|(_, record)| record.range_id == id);
        let active = records().filter(|(_, record)| is_active(record)).map(|(id, _)| *id);
        let active: BTreeSet<u64> = active.collect();
        if members != active {
            return Some(format!("range {id} has {members:?}, its records are {active:?}"));
        }
        if let Some((replica, _)) = records().find(|(_, record)| !is_active(record)) {
            return Some(format!("r{replica} of range {id} is not destroyed yet"));
        }
        let voters = range.replicas.iter().filter(|replica| replica.voter).count();
        let is_whole = voters >= VOTERS && voters == members.len();
        if !is_whole {
            return Some(format!("range {id} has {voters} voters: {range:?}"));
        }
        // Range 0 chooses its own number of voters.
        let wanted = self.margin_wanted(if id == 0 { VOTERS } else { voters }, &BTreeSet::new());
        let spread = self.spread(id, range);
        let is_covered = spread.margin().covers(&wanted);
        (!is_covered).then(|| format!("one zone has a majority of range {id}: {:?}", spread.voters))
    }
}

fn zone(node: &NodeRecord) -> Option<&str> {
    Some(&node.node.as_ref()?.zone)
}

fn is_removed(node: &NodeRecord) -> bool {
    node.state() == node_record::State::Removed
}

fn is_active(record: &ReplicaRecord) -> bool {
    record.state() != replica_record::State::Removed
}
