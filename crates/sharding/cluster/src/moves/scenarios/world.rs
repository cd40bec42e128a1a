//! A whole cluster in memory. It decides, takes steps and destroys as the product does; range 0,
//! Raft, the network and the disks are replaced. Every request and every answer can be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_env::lock::Mutex;
use holdfast_env::sim::Random;
use holdfast_gateway::api::ApiError;
use holdfast_kv::LogPosition;
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId, Term};
use holdfast_placement::{
    ClusterView, Decision, Membership, MoveStep, Peer, PlannedMove, RangeRecords, Verdict, destroy,
    may_create, plan_moves,
};
use holdfast_wire::peer::v1::{LedRange, NodeReport};
use holdfast_wire::system::v1::{Cluster, KeyspaceRecord, NodeRecord, RangeRecord, node_record};
use holdfast_wire::v1;
use prost::Message;

use crate::moves::executor::{Change, LeaderView, MovingRange, advance};
use crate::shared::cluster_view::{NodeReports, cluster_view};
use crate::system_range::{convert, layout};

/// Ranges, the system range included.
pub(super) const RANGES: u64 = 4;
/// Number of replicas wanted.
const REPLICAS: usize = 3;
/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(5);
/// Probability with which a request is lost, and then its answer.
const LOST_PERCENT: u8 = 10;

type Done = Result<(), ApiError>;

#[derive(Debug)]
struct Host {
    is_up: bool,
    /// The time since which it is up, or down.
    since: Duration,
    replicas: BTreeMap<RangeId, ReplicaId>,
    /// The highest removed replica of each range.
    noted: BTreeMap<RangeId, ReplicaId>,
}

#[derive(Debug)]
struct Group {
    membership: Membership,
    leader: Option<ReplicaId>,
    term: u64,
    caught_up: BTreeSet<ReplicaId>,
    /// The planned move that the leader saw last.
    seen: Option<PlannedMove>,
}

pub(super) struct World {
    pub(super) random: Random,
    now: Duration,
    records: layout::Records,
    /// The records as they were a round ago.
    old: layout::Records,
    hosts: BTreeMap<NodeId, Host>,
    groups: BTreeMap<RangeId, Group>,
    /// Requests to create a replica that arrive later.
    late: Vec<(RangeId, ReplicaId, NodeId)>,
}

impl World {
    /// Bootstraps a cluster of nodes 1 to `founders`.
    pub(super) fn new(seed: u64, founders: u64) -> Self {
        let mut world = Self {
            random: Random::new(seed),
            now: Duration::from_secs(1_000_000),
            records: layout::Records::default(),
            old: layout::Records::default(),
            hosts: BTreeMap::new(),
            groups: BTreeMap::new(),
            late: Vec::new(),
        };
        world.write_next_replica(1_000 + RANGES * founders);
        for (id, name) in [(0, "sys"), (1, "default")] {
            let keyspace = Some(v1::Keyspace { id, name: name.into(), ..<_>::default() });
            let replicas_wanted = REPLICAS as u32;
            let record = KeyspaceRecord { keyspace, replicas_wanted, ..<_>::default() };
            world.write(&layout::keyspace_key(name), Some(record.encode_to_vec()));
        }
        (1..=founders).for_each(|node| world.join(node));
        for range in 0..RANGES {
            let replica = |node| (ReplicaId(999 + range * founders + node), NodeId(node));
            world.found(RangeId(range), (1..=founders).map(replica).collect());
        }
        world
    }

    fn found(&mut self, range: RangeId, members: BTreeMap<ReplicaId, NodeId>) {
        for (replica, node) in &members {
            self.host(*node).replicas.insert(range, *replica);
        }
        let voters = vec![members.keys().copied().collect()];
        let leader = members.keys().next().copied();
        let membership = Membership { position: LogIndex(1), voters, members };
        let caught_up = BTreeSet::new();
        let group = Group { membership, leader, term: 1, caught_up, seen: None };
        self.groups.insert(range, group);
        for (key, value) in layout::replica_records(&self.published(range)) {
            self.write(&key, Some(value.to_vec()));
        }
        self.publish(range);
    }

    fn write(&mut self, key: &[u8], value: Option<Vec<u8>>) {
        self.records.revision += 1;
        let revision = self.records.revision;
        self.records.set(key, value.as_deref(), revision).expect("it is of this version");
    }

    fn write_next_replica(&mut self, next_replica_id: u64) {
        let replication_factor = REPLICAS as u32;
        let cluster = Cluster { next_replica_id, replication_factor, ..<_>::default() };
        self.write(layout::CLUSTER, Some(cluster.encode_to_vec()));
    }

    fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).expect("the node exists")
    }

    fn group(&mut self, range: RangeId) -> &mut Group {
        self.groups.get_mut(&range).expect("the range exists")
    }

    /// Takes in a node that is up and empty.
    pub(super) fn join(&mut self, node: u64) {
        let (replicas, noted) = (BTreeMap::new(), BTreeMap::new());
        let host = Host { is_up: true, since: self.now, replicas, noted };
        self.hosts.insert(NodeId(node), host);
        self.set_state(node, node_record::State::Active);
    }

    pub(super) fn set_state(&mut self, id: u64, state: node_record::State) {
        let node = Some(v1::Node { id, weight_milli: 1_000, ..<_>::default() });
        let record = NodeRecord { node, state: state.into(), ..<_>::default() };
        self.write(&layout::node_key(id), Some(record.encode_to_vec()));
    }

    /// Stops a node, or starts it again.
    pub(super) fn switch(&mut self, node: u64, is_up: bool) {
        let now = self.now;
        let host = self.host(NodeId(node));
        if host.is_up != is_up {
            (host.is_up, host.since) = (is_up, now);
        }
    }

    fn is_alive(&self, range: RangeId, replica: ReplicaId) -> bool {
        let mut hosts = self.hosts.values();
        hosts.any(|host| host.is_up && host.replicas.get(&range) == Some(&replica))
    }

    /// Returns the nodes of the range's members.
    pub(super) fn hosts(&self, range: RangeId) -> BTreeSet<NodeId> {
        self.groups[&range].membership.members.values().copied().collect()
    }

    /// Returns the node that leads the range.
    pub(super) fn leader(&self, range: RangeId) -> Option<NodeId> {
        let group = &self.groups[&range];
        group.membership.members.get(&group.leader?).copied()
    }

    /// Elects a voter if the leader is gone, and sometimes without need.
    fn elect(&mut self, range: RangeId) {
        let group = &self.groups[&range];
        let voters = &group.membership.voters;
        let has_quorum = voters
            .iter()
            .all(|set| set.iter().filter(|id| self.is_alive(range, **id)).count() * 2 > set.len());
        let able = voters.iter().flatten().copied().filter(|id| self.is_alive(range, *id));
        let able: Vec<ReplicaId> = able.filter(|_| has_quorum).collect();
        let is_led = group.leader.is_some_and(|leader| able.contains(&leader));
        if is_led && !self.random.chance(LOST_PERCENT) {
            return;
        }
        let index = self.random.below(able.len().max(1) as u64) as usize;
        let group = self.group(range);
        group.leader = able.get(index).copied();
        group.term += 1;
    }

    /// Returns what the range's leader publishes.
    fn published(&self, range: RangeId) -> v1::Range {
        let Group { membership, leader, .. } = &self.groups[&range];
        let replica = |(id, node): (&ReplicaId, &NodeId)| v1::Replica {
            id: id.0,
            node_id: node.0,
            voter: membership.is_voter(*id),
        };
        let leader = leader.and_then(|leader| membership.members.get(&leader));
        v1::Range {
            id: range.0,
            keyspace_id: range.0.min(1),
            membership_index: membership.position.0,
            replicas: membership.members.iter().map(replica).collect(),
            leader_node_id: leader.map_or(0, |node| node.0),
            ..<_>::default()
        }
    }

    fn publish(&mut self, range: RangeId) {
        let group = &self.groups[&range];
        if group.leader.is_some() && !group.membership.is_joint() {
            let record = RangeRecord { range: Some(self.published(range)) };
            self.write(&layout::range_key(range), Some(record.encode_to_vec()));
        }
    }

    fn heard(&self) -> NodeReports {
        let up = || self.hosts.iter().filter(|(_, host)| host.is_up);
        let report = |(node, _): (&NodeId, &Host)| {
            let is_led = |group: &Group| {
                group.leader.and_then(|id| group.membership.members.get(&id)) == Some(node)
            };
            let led = self.groups.iter().filter(|(_, group)| is_led(group));
            let led = led.map(|(range, group)| LedRange {
                excess_bytes: 0,
                range_id: range.0,
                term: group.term,
                bytes: 1 << 20,
                caught_up_replica_ids: group.caught_up.iter().map(|id| id.0).collect(),
                split: None,
            });
            let connected_node_ids = up().map(|(other, _)| other.0).filter(|id| *id != node.0);
            let report = NodeReport {
                room_bytes: 1 << 40,
                led: led.collect(),
                connected_node_ids: connected_node_ids.collect(),
                ..<_>::default()
            };
            (*node, report)
        };
        let down = self.hosts.iter().filter(|(_, host)| !host.is_up);
        NodeReports {
            reports: up().map(report).collect(),
            silences: down.map(|(node, host)| (*node, self.now - host.since)).collect(),
            now: self.now,
            ..NodeReports::default()
        }
    }

    pub(super) fn cluster_view(&self) -> ClusterView {
        cluster_view(&self.records, &self.heard()).expect("the cluster is founded")
    }

    /// The planner's round, which can end after any decision.
    fn drive(&mut self) {
        for decision in plan_moves(&self.cluster_view()).decisions {
            if self.random.chance(LOST_PERCENT) {
                return;
            }
            match decision {
                Decision::Move { range, planned_move, records } => {
                    for (id, record) in records {
                        let record = convert::replica_record(&record).encode_to_vec();
                        self.write(&layout::replica_key(id), Some(record));
                    }
                    let next = self.records.cluster.as_ref().map_or(0, |c| c.value.next_replica_id);
                    let taken = planned_move.add.keys().last().map_or(0, |id| id.0 + 1);
                    self.write_next_replica(next.max(taken));
                    let record = convert::move_record(&planned_move).encode_to_vec();
                    self.write(&layout::move_key(range), Some(record));
                }
                Decision::Withdraw { range, .. } => self.write(&layout::move_key(range), None),
                Decision::Forget(id) => self.write(&layout::replica_key(id), None),
            }
        }
    }

    /// Has a node create a replica, unless it was removed there or another one is in its place.
    fn create(&mut self, range: RangeId, replica: ReplicaId, node: NodeId) -> Done {
        let host = self.host(node);
        let present = host.replicas.get(&range);
        let noted = host.noted.get(&range);
        let answer = may_create(replica, present.copied(), noted.copied());
        answer.map_err(|refusal| ApiError::FailedPrecondition(refusal.to_string()))?;
        if !host.is_up {
            return Err(lost());
        }
        host.replicas.insert(range, replica);
        Ok(())
    }

    /// Every node that is up destroys what there is evidence against.
    fn destroy(&mut self) {
        for (id, record) in self.records.replicas.clone() {
            let record = convert::replica(&record.value);
            let node = record.node;
            let range = record.range;
            let membership = self.groups[&range].membership.clone();
            let host = self.host(node);
            let has_it = host.replicas.get(&range) == Some(&id);
            let verdict = destroy(node, id, &record, has_it.then_some(&membership));
            assert_ne!(verdict, Verdict::Alarm, "{id} is condemned and a member: {membership:?}");
            if verdict == Verdict::Keep || !host.is_up {
                continue;
            }
            assert!(!membership.is_voter(id), "{id} is destroyed and votes: {membership:?}");
            let noted = host.noted.entry(range).or_insert(id);
            *noted = (*noted).max(id);
            if has_it {
                host.replicas.remove(&range);
            }
            self.write(&layout::replica_key(id), None);
        }
    }

    fn view(&mut self, range: RangeId) -> Option<LeaderView> {
        let is_old = self.random.chance(30);
        let copy = if is_old { self.old.of_range(range) } else { self.records.of_range(range) };
        self.group(range).seen = copy.planned_move.clone();
        let group = &self.groups[&range];
        let replica = group.leader?;
        let membership = group.membership.clone();
        let peer = |(id, node): (&ReplicaId, &NodeId)| {
            let host = &self.hosts[node];
            let has_applied = membership.is_voter(*id) || group.caught_up.contains(id);
            let peer = Peer {
                connected_for: host.is_up.then_some(self.now - host.since),
                applied: LogIndex(u64::from(has_applied)),
                is_created: host.replicas.get(&range) == Some(id),
                has_slot: true,
                has_room: true,
            };
            (*id, peer)
        };
        let arriving = copy.planned_move.iter().flat_map(|planned_move| &planned_move.add);
        let peers = membership.members.iter().chain(arriving).map(peer).collect();
        let position =
            LogPosition { term: Term(group.term), leader: replica, index: membership.position };
        let is_committed = true;
        let has_slot = true;
        let committed_before = LogIndex(1);
        let view = LeaderView {
            replica,
            position,
            is_committed,
            peers,
            committed_before,
            has_slot,
            membership,
            copy,
        };
        Some(view)
    }

    /// Changes the members as Raft does. The leader can be lost between the two steps of a change
    /// of voters, and leaves the second one to another if it is not among the new ones.
    fn change(&mut self, range: RangeId, change: Change, planned_on: LogPosition) -> Done {
        let is_lost = self.random.chance(30);
        let group = self.group(range);
        let mut next = group.membership.clone();
        let leader = group.leader.filter(|_| next.position == planned_on.index);
        let leader = leader.ok_or_else(|| ApiError::FailedPrecondition("it has moved".into()))?;
        match change {
            Change::AddLearners(learners) => next.members.extend(learners),
            Change::RemoveLearner(learner) => next.members.retain(|id, _| *id != learner),
            Change::Voters(voters) if next.voters[0] != voters => next.voters.push(voters),
            Change::Voters(_) => {}
            Change::Finish => finish(&mut next),
        }
        let goes_on = next.voters.get(1).is_some_and(|voters| voters.contains(&leader)) && !is_lost;
        self.commit(range, leader, &mut next);
        if goes_on {
            finish(&mut next);
            self.commit(range, leader, &mut next);
        }
        Ok(())
    }

    /// Commits the next members of a range, and checks that it may have them.
    fn commit(&mut self, range: RangeId, leader: ReplicaId, next: &mut Membership) {
        next.position.0 += 1;
        let evidence = |id: &&ReplicaId| {
            let record = self.records.replicas.get(*id);
            record.is_some_and(|record| layout::is_removed(&record.value))
        };
        let condemned = next.members.keys().find(evidence);
        assert_eq!(condemned, None, "{range} has a condemned member: {next:?}");
        let group = self.group(range);
        if let [voters] = next.voters.as_slice() {
            assert!(voters.contains(&leader), "{leader} proposed what it is not in: {next:?}");
            let before = group.membership.voters[0].len();
            assert!((before, voters.len()) != (1, 2), "one voter became two: {next:?}");
        }
        group.caught_up.retain(|id| next.is_learner(*id));
        group.membership = next.clone();
    }

    /// Does `work`, unless the request is lost. The answer can be lost as well.
    fn attempt(&mut self, work: impl FnOnce(&mut Self) -> Done) -> Done {
        if self.random.chance(LOST_PERCENT) {
            return Err(lost());
        }
        work(self)?;
        if self.random.chance(LOST_PERCENT) { Err(lost()) } else { Ok(()) }
    }

    /// Returns the first thing that is not as it should stay.
    pub(super) fn unrest(&self) -> Option<String> {
        self.groups.iter().find_map(|(range, group)| {
            let members = &group.membership.members;
            let records = self.records.of_range(*range);
            let recorded: Vec<_> = records.replicas.keys().collect();
            let on_disks = self.hosts.values().filter(|host| host.is_up);
            let on_disks = on_disks.filter_map(|host| host.replicas.get(range)).count();
            let is_whole = !group.membership.is_joint()
                && group.membership.voters[0].len() == members.len()
                && members.len() >= REPLICAS
                && members.keys().eq(recorded)
                && on_disks == members.len()
                && records.planned_move.is_none();
            (!is_whole).then(|| format!("{range}: {group:?}, {records:?}"))
        })
    }
}

/// Ends a joint membership with its new voters; the others leave.
fn finish(membership: &mut Membership) {
    let new = membership.voters.pop().expect("a membership has voters");
    let old = std::mem::replace(&mut membership.voters, vec![new.clone()]);
    membership.members.retain(|id, _| new.contains(id) || !old.iter().flatten().any(|o| o == id));
}

fn lost() -> ApiError {
    ApiError::NotReady("lost on the way".into())
}

/// A range of the world, for the executor.
struct InMemory<'a> {
    world: &'a Mutex<World>,
    range: RangeId,
}

impl InMemory<'_> {
    fn attempt(&self, work: impl FnOnce(&mut World) -> Done) -> BoxFuture<'static, Done> {
        Box::pin(std::future::ready(self.world.lock().attempt(work)))
    }
}

impl MovingRange for InMemory<'_> {
    fn view(&self) -> Option<LeaderView> {
        self.world.lock().view(self.range)
    }

    fn read(&self) -> BoxFuture<'_, Result<RangeRecords, ApiError>> {
        let records = self.world.lock().records.of_range(self.range);
        Box::pin(std::future::ready(Ok(records)))
    }

    fn change(&self, change: Change, planned_on: LogPosition) -> BoxFuture<'_, Done> {
        self.attempt(|world| world.change(self.range, change, planned_on))
    }

    fn hand_over(&self, to: ReplicaId) -> BoxFuture<'_, Done> {
        self.attempt(|world| {
            let group = world.group(self.range);
            (group.leader, group.term) = (Some(to), group.term + 1);
            Ok(())
        })
    }

    fn create(&self, replicas: BTreeMap<ReplicaId, NodeId>) -> BoxFuture<'_, Done> {
        self.attempt(|world| {
            for (replica, node) in replicas {
                if world.random.chance(LOST_PERCENT) {
                    world.late.push((self.range, replica, node));
                    return Err(lost());
                }
                world.create(self.range, replica, node)?;
            }
            Ok(())
        })
    }

    fn condemn(&self, replica: ReplicaId, removed_at: LogIndex) -> BoxFuture<'_, Done> {
        self.attempt(|world| {
            let mut record = convert::replica(&world.records.replicas[&replica].value);
            record.removed_at = Some(removed_at);
            let record = convert::replica_record(&record).encode_to_vec();
            world.write(&layout::replica_key(replica), Some(record));
            Ok(())
        })
    }

    fn end_move(&self) -> BoxFuture<'_, Done> {
        self.attempt(|world| {
            let present = world.records.of_range(self.range).planned_move;
            if world.groups[&self.range].seen != present {
                return Err(ApiError::FailedPrecondition("the planned move is another one".into()));
            }
            world.publish(self.range);
            world.write(&layout::move_key(self.range), None);
            Ok(())
        })
    }
}

/// Lets the planner, all leaders and all nodes do once what there is to do. Returns the ranges
/// whose leaders took a step, or tried to.
pub(super) async fn round(world: &Mutex<World>) -> BTreeSet<RangeId> {
    {
        let mut world = world.lock();
        world.now += ROUND;
        world.drive();
        for (range, replica, node) in std::mem::take(&mut world.late) {
            // It is refused if it comes too late.
            let _ = world.create(range, replica, node);
        }
    }
    let mut moving = BTreeSet::new();
    for range in (0..RANGES).map(RangeId) {
        world.lock().elect(range);
        // A step that fails is chosen again in the next round.
        let stepped = advance(&InMemory { world, range }).await;
        if !matches!(stepped, Ok(None | Some(MoveStep::Rest | MoveStep::Wait(_) | MoveStep::Read)))
        {
            moving.insert(range);
        }
        let mut world = world.lock();
        if !world.random.chance(LOST_PERCENT) {
            world.publish(range);
        }
        let group = &world.groups[&range];
        let learners = group.membership.learners().filter(|id| world.is_alive(range, *id));
        let learners: BTreeSet<ReplicaId> = learners.collect();
        world.group(range).caught_up = learners;
    }
    let mut world = world.lock();
    world.destroy();
    world.old = world.records.clone();
    moving
}
