//! One schedule: moves, a disaster, a recovery with faults, and the state in which it must end.

use std::collections::BTreeSet;

use holdfast_model::NodeId;

use super::world::{Case, Flaw, Message, Node, World};

/// The number of nodes, and of voters.
const CLUSTERS: [(u64, u64); 8] = [(3, 3), (3, 2), (3, 1), (4, 3), (5, 3), (5, 3), (6, 5), (6, 4)];
/// Times that the operator types the command after all faults have ended.
const REPETITIONS_MAX: usize = 8;
/// Rounds without faults, in each of which everything gets a turn.
const ROUNDS_MAX: usize = 200;

/// Runs one schedule. Returns the cases that it has reached, or its fault with all events.
pub fn run(seed: u64, flaw: Option<Flaw>) -> Result<BTreeSet<Case>, String> {
    let world = play(seed, flaw, None);
    let Some(fault) = world.fault else { return Ok(world.reached) };
    let world = play(seed, flaw, Some(Vec::new()));
    Err(format!("{fault}\n{}\n{:?}", world.trace.unwrap().join("\n"), world.system))
}

fn play(seed: u64, flaw: Option<Flaw>, trace: Option<Vec<String>>) -> World {
    let (nodes, voters) = CLUSTERS[usize::try_from(seed).unwrap() % CLUSTERS.len()];
    let mut world = World::new(seed, nodes, voters);
    (world.flaw, world.trace) = (flaw, trace);
    world.campaign(NodeId(1));
    for _ in 0..=world.below(4) {
        world.change_surroundings();
        world.events(60);
    }
    if world.one_in(2) {
        world.run_into_joint_membership();
    }
    world.disaster();
    world.recover_with_faults();
    world.finish();
    world
}

impl World {
    /// Drains another node or changes the replication factor, and cuts off other nodes.
    fn change_surroundings(&mut self) {
        if self.one_in(2) {
            self.draining = Some(self.any_node());
        }
        if self.one_in(5) {
            self.replicas_wanted = [1, 3, 4][self.below(3)];
        }
        self.cut_off = (0..self.below(3)).map(|_| self.any_node()).collect();
        let state = format!("{:?} drains, {:?} are cut off", self.draining, self.cut_off);
        self.note(format_args!("{state}"));
    }

    fn run_into_joint_membership(&mut self) {
        self.cut_off.clear();
        self.draining = Some(self.any_node());
        for _ in 0..100 {
            let mut replicas = self.nodes.values().flat_map(|node| &node.replica);
            if replicas.any(|replica| replica.membership().is_joint()) {
                return self.events(10);
            }
            self.events(4);
        }
    }

    /// Lets the lost nodes take part again, as far as they are not refused. They may be back for
    /// long enough that the range recovers by itself, while the coordinators stand still.
    fn let_lost_nodes_return(&mut self) {
        self.note(format_args!("the lost nodes return"));
        self.cut_off.clear();
        self.events(20);
        if self.one_in(2) {
            let is_repaired = |world: &mut Self| (0..20).any(|_| world.round().is_some());
            is_repaired(self);
            self.cut_off.clone_from(&self.lost);
            is_repaired(self);
        }
    }

    /// Lets up to `most` things happen, in no particular order.
    fn events(&mut self, most: usize) {
        for _ in 0..self.below(most + 1) {
            let leaders = self.nodes.keys().filter(|node| self.leader(**node).is_some());
            let leaders: Vec<NodeId> = leaders.copied().collect();
            let node = self.any_node();
            let leader = leaders.get(self.below(leaders.len().max(1))).copied().unwrap_or(node);
            match self.below(20) {
                0 => drop(self.campaign(node)),
                1..=3 => self.write(leader),
                4..=6 => self.replicate(leader, node, true),
                7..=10 => self.replicate_to_most(leader),
                11..=14 => self.lead(leader),
                15..=16 => self.plan(node),
                17 => self.clean_up(node),
                18 => self.deliver_any(),
                _ if leaders.iter().any(|node| self.reaches_system_range(*node)) => {}
                _ => drop(self.campaign(node)),
            }
            if self.system_history.last() != Some(&self.system) && self.lost.is_empty() {
                self.system_history.push(self.system.clone());
            }
            self.check_one_history();
        }
    }

    fn replicate_to_most(&mut self, leader: NodeId) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            if !self.one_in(4) {
                self.replicate(leader, node, true);
            }
        }
    }

    pub fn deliver_any(&mut self) {
        if !self.messages.is_empty() {
            let index = self.below(self.messages.len());
            match self.messages.swap_remove(index) {
                Message::Append(append) => self.receive(append),
                Message::Recover(coordinator, request) => self.serve(coordinator, request),
            }
        }
    }

    /// Cuts off any nodes but not all, lets both sides continue, and then loses those nodes.
    fn disaster(&mut self) {
        if self.cut_off.is_empty() || self.cut_off.len() == self.nodes.len() || !self.one_in(4) {
            let set = 1 + self.below((1 << self.nodes.len()) - 2);
            self.cut_off =
                self.nodes.keys().copied().filter(|n| set >> (n.0 - 1) & 1 == 1).collect();
        }
        self.is_system_cut_off = self.one_in(2);
        let known = self.system_history.len().saturating_sub(self.below(6)).max(1);
        let (side, has_system) = (self.cut_off.clone(), self.is_system_cut_off);
        self.note(format_args!("{side:?} are cut off; with range 0: {has_system}"));
        let most = [0, 10, 80][self.below(3)];
        self.events(most);
        self.lost = side;
        if has_system {
            self.system = self.system_history[known - 1].clone();
            (self.is_system_down, self.is_system_rolled_back) = (true, true);
            self.is_system_cut_off = false;
        }
        self.note(format_args!("they are lost"));
    }

    fn recover_with_faults(&mut self) {
        self.may_crash = true;
        let (do_return, lose_more) = (self.one_in(3), self.one_in(4));
        self.start_coordinator();
        if do_return && self.one_in(2) {
            // The first fence is on its way meanwhile.
            (0..=self.remaining().len()).for_each(|_| self.coordinate(0));
            self.let_lost_nodes_return();
        }
        for _ in 0..self.below(200) {
            let node = self.any_node();
            let index = self.below(self.coordinators.len().max(1));
            match self.below(40) {
                0 if self.coordinators.len() < 2 => self.start_coordinator(),
                1 if self.one_in(3) => self.coordinators.clear(),
                2 => self.node(node).replica.iter_mut().for_each(|replica| replica.matched = None),
                3 if do_return => self.let_lost_nodes_return(),
                4 if lose_more && self.one_in(2) && self.remaining().len() > 1 => {
                    self.note(format_args!("{node} is lost as well"));
                    self.lost.insert(node);
                    self.cut_off.clone_from(&self.lost);
                    self.start_coordinator();
                }
                5..=10 => self.events(8),
                11..=20 => self.deliver_any(),
                _ if self.coordinators.is_empty() => {}
                _ => self.coordinate(index),
            }
            self.check_one_history();
        }
    }

    /// Finishes the recovery without faults, adds nodes, and checks the result.
    pub fn finish(&mut self) {
        self.cut_off.clone_from(&self.lost);
        self.may_crash = false;
        self.note(format_args!("all faults end"));
        let is_finished = |world: &Self| {
            let is_free = |node: &NodeId| world.nodes[node].fence.is_none();
            world.system.removed == world.lost && world.remaining().iter().all(is_free)
        };
        for repetition in 0..=REPETITIONS_MAX {
            while !self.coordinators.is_empty() || !self.messages.is_empty() {
                self.deliver_any();
                if !self.coordinators.is_empty() {
                    self.coordinate(0);
                }
            }
            match is_finished(self) {
                true => break,
                false if repetition == REPETITIONS_MAX => self.fail("never finished".into()),
                false => self.start_coordinator(),
            }
        }
        (self.draining, self.replicas_wanted) = (None, 3);
        for _ in self.remaining().len()..4 {
            self.nodes.insert(NodeId(self.nodes.len() as u64 + 1), Node::default());
        }
        let Some(leader) = (0..ROUNDS_MAX).find_map(|_| self.round()) else {
            return self.fail("the range never becomes fully replicated".into());
        };
        let writes = self.replica(leader).unwrap().writes(usize::MAX);
        if let Some(write) = self.promises.kept.difference(&writes).next() {
            self.fail(format!("write {write} is lost, although it was called kept"));
        }
    }

    /// Gives everything a turn. Returns the leader's node once the range is fully replicated.
    pub fn round(&mut self) -> Option<NodeId> {
        let nodes = self.remaining();
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        let first = self.below(nodes.len());
        let is_led = nodes.iter().any(|n| self.leader(*n).is_some_and(|r| r.is_established()));
        if !is_led || self.one_in(10) {
            nodes.iter().cycle().skip(first).take(nodes.len()).any(|node| self.campaign(*node));
        }
        self.plan(nodes[0]);
        for node in &nodes {
            self.lead(*node);
            all.iter().for_each(|to| self.replicate(*node, *to, false));
            self.clean_up(*node);
        }
        self.check_one_history();
        let hosts: Vec<NodeId> = nodes.into_iter().filter(|n| self.replica(*n).is_some()).collect();
        let (node, leader) = hosts.iter().find_map(|node| Some((*node, self.leader(*node)?)))?;
        let members = leader.membership();
        let is_current = |host: &NodeId| {
            let replica = self.replica(*host).unwrap();
            members.is_voter(replica.id) && replica.last() == leader.last()
        };
        let is_whole = hosts.len() == 3 && members.members.len() == 3 && !members.is_joint();
        let is_recorded = self.system.records.replicas.keys().eq(members.members.keys())
            && self.system.records.planned_move.is_none()
            && self.system.copy.1 == *members;
        (is_whole && is_recorded && hosts.iter().all(is_current)).then_some(node)
    }
}
