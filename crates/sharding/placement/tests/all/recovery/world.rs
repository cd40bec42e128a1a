//! The state of the model, and the invariants that hold after every event.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Arguments;
use std::rc::Rc;

use holdfast_env::defect;
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::recovery::Fate;
use holdfast_placement::{Membership, RangeRecords, ReplicaRecord};

use super::coordinator::{Coordinator, Fence, Request};
use super::raft::{Append, Content, Entry, Replica};

pub const RANGE: RangeId = RangeId(1);

/// A rule of the protocol that the model leaves out, to show that the explorer notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The coordinator fences only the survivor's node before it forces the range.
    ForceBeforeFence,
    /// The coordinator ignores the terms of logs.
    SurvivorByIndex,
    /// The survivor drops the entries that it does not know to be committed.
    LogEndDropped,
    /// The coordinator ignores the IDs that nodes have stored.
    IdsNotRaised,
    /// Fenced nodes refuse the lost ones, but the remaining replicas keep exchanging messages.
    RangesNotHeld,
    /// The other remaining replicas of a forced range keep running after the release.
    OthersNotDiscarded,
    /// Nodes accept the steps of any attempt.
    AttemptsIgnored,
    /// Fenced nodes keep acting on evidence in range 0.
    CleanupNotPaused,
    /// The coordinator leaves the records of replicas as they are.
    RecordsNotMended,
}

/// A rare case that some schedule must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Case {
    Healthy,
    Lossless,
    NoSurvivor,
    Worse,
    SurvivorIsLearner,
    SurvivorIsInJointMembership,
    SurvivorIsCondemned,
    MembershipsDiffer,
    HeldRangeHasQuorum,
    ForcedTwice,
    Superseded,
}

impl Case {
    pub const ALL: [Self; 11] = [
        Self::Healthy,
        Self::Lossless,
        Self::NoSurvivor,
        Self::Worse,
        Self::SurvivorIsLearner,
        Self::SurvivorIsInJointMembership,
        Self::SurvivorIsCondemned,
        Self::MembershipsDiffer,
        Self::HeldRangeHasQuorum,
        Self::ForcedTwice,
        Self::Superseded,
    ];
}

#[derive(Clone, Debug, Default)]
pub struct Node {
    pub replica: Option<Replica>,
    /// The highest replica that was removed from it.
    pub noted: Option<ReplicaId>,
    pub attempt: u64,
    pub fence: Option<Fence>,
    pub refused: BTreeSet<NodeId>,
}

/// The content of range 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SystemRange {
    pub records: RangeRecords,
    /// The published membership, and the term of its entry.
    pub copy: (u64, Membership),
    pub next_replica: u64,
    pub removed: BTreeSet<NodeId>,
    /// The revision of `sys/cluster`.
    pub decisions: u64,
}

/// A message that may arrive at any time.
#[derive(Clone, Debug)]
pub enum Message {
    Append(Append),
    /// A request of the coordinator with this number.
    Recover(u64, Request),
}

/// The writes that must not be lost.
#[derive(Debug, Default)]
pub struct Promises {
    /// Those that were acknowledged, and that no confirmed plan has given up.
    pub acknowledged: BTreeSet<u64>,
    /// Those that a confirmed plan has called kept, or that a remaining node acknowledged later.
    pub kept: BTreeSet<u64>,
    /// The last confirmed plan, and its lost nodes.
    pub confirmed: Option<(Fate, BTreeSet<NodeId>)>,
    /// Whether a plan that loses writes was carried out. Lost nodes have their own history then.
    pub has_forked: bool,
}

#[derive(Debug, Default)]
pub struct World {
    pub flaw: Option<Flaw>,
    random: u64,
    pub nodes: BTreeMap<NodeId, Node>,
    pub replicas_wanted: usize,
    pub draining: Option<NodeId>,
    /// The nodes that reach only each other.
    pub cut_off: BTreeSet<NodeId>,
    pub lost: BTreeSet<NodeId>,
    pub system: SystemRange,
    /// Earlier states of range 0, one of which its survivor has.
    pub system_history: Vec<SystemRange>,
    /// Whether range 0 has its quorum among the nodes that are cut off.
    pub is_system_cut_off: bool,
    /// Whether range 0 has no quorum until it is forced.
    pub is_system_down: bool,
    pub is_system_rolled_back: bool,
    /// Whether a node may crash in the middle of a step.
    pub may_crash: bool,
    pub messages: Vec<Message>,
    pub coordinators: Vec<Coordinator>,
    /// The last number that was given to a write or a coordinator.
    pub serial: u64,
    pub promises: Promises,
    pub forced: BTreeSet<ReplicaId>,
    pub reached: BTreeSet<Case>,
    pub fault: Option<String>,
    /// The events so far, if they are recorded.
    pub trace: Option<Vec<String>>,
}

impl World {
    /// Returns a cluster of `nodes`, with a range that has `voters` on the first ones.
    pub fn new(seed: u64, nodes: u64, voters: u64) -> Self {
        let mut world = Self { random: seed, ..Self::default() };
        let members: BTreeMap<_, _> = (1..=voters).map(|id| (ReplicaId(id), NodeId(id))).collect();
        let voters = vec![members.keys().copied().collect()];
        let founding = Membership { position: LogIndex(1), voters, members };
        let content = Content::Members(Rc::new(founding.clone()));
        world.nodes = (1..=nodes).map(|id| (NodeId(id), Node::default())).collect();
        for (id, node) in founding.members.clone() {
            let log = vec![Entry { term: 0, leader: 0, content: content.clone() }];
            world.node(node).replica = Some(Replica { log, commit: 1, ..Replica::empty(id) });
            let record = ReplicaRecord { range: RANGE, node, planned_on: None, removed_at: None };
            world.system.records.replicas.insert(id, record);
        }
        world.replicas_wanted = founding.members.len();
        world.system.next_replica = founding.members.len() as u64 + 1;
        world.system.copy = (0, founding);
        world.system_history.push(world.system.clone());
        world
    }

    /// Returns a number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_013_904_223);
        let mixed = (self.random ^ (self.random >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        usize::try_from(mixed >> 40).unwrap() % bound
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn any_node(&mut self) -> NodeId {
        NodeId(1 + self.below(self.nodes.len()) as u64)
    }

    pub fn has(&self, flaw: Flaw) -> bool {
        // The product's place for this defect is in the replica, which the model replaces.
        self.flaw == Some(flaw) || (flaw == Flaw::LogEndDropped && defect!(LOG_END_DROPPED))
    }

    pub fn note(&mut self, event: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            trace.push(event.to_string());
        }
    }

    pub fn fail(&mut self, fault: String) {
        self.fault.get_or_insert(fault);
    }

    pub fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn replica(&self, node: NodeId) -> Option<&Replica> {
        self.nodes[&node].replica.as_ref()
    }

    pub fn remaining(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|id| !self.lost.contains(id)).collect()
    }

    pub fn is_held(&self, node: NodeId) -> bool {
        self.nodes[&node].fence.as_ref().is_some_and(|fence| fence.is_held)
    }

    /// Whether `to` accepts a Raft message that `from` has sent.
    pub fn accepts(&self, from: NodeId, to: NodeId) -> bool {
        let is_dropped = self.is_held(to) && !self.has(Flaw::RangesNotHeld);
        !self.nodes[&to].refused.contains(&from) && !is_dropped
    }

    pub fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        let is_same_side = self.cut_off.contains(&a) == self.cut_off.contains(&b);
        a == b || (is_same_side && self.accepts(a, b) && self.accepts(b, a))
    }

    pub fn reaches_system_range(&self, node: NodeId) -> bool {
        !self.is_system_down
            && !self.lost.contains(&node)
            && self.cut_off.contains(&node) == self.is_system_cut_off
    }

    /// Returns the highest replica ID that `node` has stored anywhere.
    pub fn highest_id(&self, node: NodeId) -> u64 {
        let replica = self.replica(node);
        let members = replica.into_iter().flat_map(|r| r.membership().members.keys());
        let own = replica.map(|replica| replica.id).into_iter().chain(self.nodes[&node].noted);
        members.copied().chain(own).map(|id| id.0).max().unwrap_or(0)
    }

    /// Checks that range 0 does not hand out an ID that a remaining node has stored.
    pub fn check_unused(&mut self, id: ReplicaId) {
        if let Some(node) = self.remaining().into_iter().find(|n| self.highest_id(*n) >= id.0) {
            self.fail(format!("ID {id} is handed out, but {node} has stored it or a higher one"));
        }
    }

    /// Checks that the remaining replicas agree on what is committed. Held ones are exempt: they
    /// are about to be discarded.
    pub fn check_one_history(&mut self) {
        let live = self.remaining().into_iter().filter(|node| !self.is_held(*node));
        let live: Vec<_> = live.filter_map(|node| self.replica(node)).collect();
        let Some(longest) = live.iter().max_by_key(|replica| replica.commit) else { return };
        let differs = |other: &&&Replica| other.id_at(other.commit) != longest.id_at(other.commit);
        if let Some(other) = live.iter().find(differs) {
            let fault = format!("two histories: {} and {} have diverged", longest.id, other.id);
            self.fail(fault);
        }
    }
}
