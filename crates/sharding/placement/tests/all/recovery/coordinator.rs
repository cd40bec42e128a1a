//! The coordinators, and each node's part in a recovery.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{NodeId, ReplicaId};
use holdfast_placement::Membership;
use holdfast_placement::recovery::{
    Condition, EntryId, Fate, NodeFence, RangeRemains, RecoveryStep, RecoveryView,
    RemainingReplica, Survivor, next_unused, recovery_step, repaired_records,
};

use super::raft::{Content, Replica};
use super::world::{Case, Flaw, Message, RANGE, SystemRange, World};

#[derive(Clone, Debug)]
pub struct Fence {
    pub lost: BTreeSet<NodeId>,
    pub is_held: bool,
    was_forced_elsewhere: bool,
}

#[derive(Clone, Debug)]
pub enum Request {
    /// A step of this attempt on a node.
    Node(NodeId, u64, NodeStep),
    /// A transaction of range 0, which holds only if no decision was made since this state.
    Decide(SystemRange),
}

#[derive(Clone, Debug)]
pub enum NodeStep {
    Fence(Fence),
    Force(Survivor, u64),
    Discard(ReplicaId),
    Create(ReplicaId, u64),
    Release,
}

#[derive(Clone, Debug)]
struct Survey {
    attempt: u64,
    fence: Option<Fence>,
    remnant: Option<RemainingReplica>,
    term: u64,
    highest_id: u64,
}

#[derive(Debug)]
pub struct Coordinator {
    number: u64,
    lost: BTreeSet<NodeId>,
    confirmed: Fate,
    attempt: Option<u64>,
    reads_system_range: bool,
    /// Range 0, as it was read before `surveys`.
    records: Option<SystemRange>,
    surveys: BTreeMap<NodeId, Survey>,
    /// Requests without a response.
    pending: usize,
    /// The ID that it has taken for an empty replica.
    taken: Option<ReplicaId>,
    has_decided: bool,
    has_released: bool,
}

fn remains(surveys: &BTreeMap<NodeId, Survey>, lost: &BTreeSet<NodeId>) -> RangeRemains {
    let mut held = surveys.values().filter_map(|s| s.fence.as_ref()).filter(|fence| fence.is_held);
    RangeRemains {
        replicas: surveys.values().filter_map(|survey| survey.remnant.clone()).collect(),
        is_held: held.clone().next().is_some(),
        was_forced_elsewhere: held.any(|fence| fence.was_forced_elsewhere || fence.lost != *lost),
    }
}

impl World {
    fn survey(&self, id: NodeId) -> Survey {
        let node = &self.nodes[&id];
        let by_index = |last: EntryId| EntryId { index: last.index, ..EntryId::default() };
        let remnant = |replica: &Replica| RemainingReplica {
            node: id,
            replica: replica.id,
            condition: Condition::Usable,
            last: replica
                .last()
                .map(|e| if self.has(Flaw::SurvivorByIndex) { by_index(e) } else { e }),
            membership: replica.membership().clone(),
            committed: replica.committed_membership().clone(),
        };
        Survey {
            attempt: node.attempt,
            fence: node.fence.clone(),
            remnant: node.replica.as_ref().map(remnant),
            term: node.replica.as_ref().map_or(0, |replica| replica.term),
            highest_id: if self.has(Flaw::IdsNotRaised) { 0 } else { self.highest_id(id) },
        }
    }

    /// The operator requests a plan, confirms it, and starts a coordinator.
    pub fn start_coordinator(&mut self) {
        let surveys = self.remaining().into_iter().map(|id| (id, self.survey(id))).collect();
        let remains = remains(&surveys, &self.lost);
        let confirmed = remains.fate();
        let lost = self.lost.clone();
        self.note(format_args!("the operator confirms {confirmed:?} for {lost:?}"));
        self.note_cases(&remains);
        self.promise(confirmed);
        self.serial += 1;
        self.coordinators.push(Coordinator {
            number: self.serial,
            lost,
            confirmed,
            attempt: None,
            reads_system_range: false,
            records: None,
            surveys: BTreeMap::new(),
            pending: 0,
            taken: None,
            has_decided: false,
            has_released: false,
        });
    }

    /// Records the writes that a confirmed plan calls kept.
    fn promise(&mut self, fate: Fate) {
        let mut kept = self.promises.acknowledged.clone();
        match fate {
            Fate::Healthy | Fate::Force { is_lossless: true, .. } => {}
            Fate::Force { survivor, .. } | Fate::Forced(survivor) => {
                // The newest log by Raft's rule, which a flaw or a defect must not redefine.
                let replicas = self.remaining().into_iter().filter_map(|node| self.replica(node));
                let newest = replicas.max_by_key(|r| (r.last(), r.id == survivor.replica)).unwrap();
                kept = &kept & &newest.writes(usize::MAX);
            }
            Fate::NoSurvivor | Fate::Undecided(_) => kept.clear(),
        }
        let promises = &mut self.promises;
        let still_holds = |(old, lost): &(Fate, _)| *lost == self.lost && !fate.is_worse_than(*old);
        if promises.confirmed.as_ref().is_some_and(still_holds) {
            kept.append(&mut promises.kept);
        }
        promises.kept = kept;
        promises.confirmed = Some((fate, self.lost.clone()));
    }

    fn note_cases(&mut self, remains: &RangeRemains) {
        let fate = remains.fate();
        self.reached.extend((fate == Fate::Healthy).then_some(Case::Healthy));
        self.reached.extend((fate == Fate::NoSurvivor).then_some(Case::NoSurvivor));
        let Fate::Force { survivor, is_lossless } = fate else { return };
        let own = self.replica(survivor.node).unwrap().membership();
        let record = self.system.records.replicas.get(&survivor.replica);
        let remain = |set: &BTreeSet<ReplicaId>| {
            2 * remains.replicas.iter().filter(|r| set.contains(&r.replica)).count() > set.len()
        };
        let differs = |other: &RemainingReplica| other.last.is_some() && other.membership != *own;
        let cases = [
            (Case::Lossless, is_lossless),
            (Case::SurvivorIsLearner, own.is_learner(survivor.replica)),
            (Case::SurvivorIsInJointMembership, own.is_joint()),
            (Case::SurvivorIsCondemned, record.is_some_and(|record| !record.is_active())),
            (Case::MembershipsDiffer, remains.replicas.iter().any(differs)),
            (Case::HeldRangeHasQuorum, own.voters.iter().all(remain)),
        ];
        self.reached.extend(cases.into_iter().filter(|(_, is)| *is).map(|(case, _)| case));
    }

    /// Lets a coordinator read range 0, survey one node, or decide.
    pub fn coordinate(&mut self, index: usize) {
        let mut own = self.coordinators.swap_remove(index);
        if own.pending > 0 || self.advance(&mut own) {
            self.coordinators.push(own);
        }
    }

    /// Returns whether the coordinator continues.
    fn advance(&mut self, own: &mut Coordinator) -> bool {
        if own.has_released {
            return false;
        }
        if own.reads_system_range && own.records.is_none() {
            own.records = Some(self.system.clone());
            return true;
        }
        let mut missing = self.nodes.keys().filter(|id| !own.lost.contains(id));
        if let Some(node) = missing.find(|id| !own.surveys.contains_key(id)).copied() {
            own.surveys.insert(node, self.survey(node));
            return !self.lost.contains(&node);
        }
        let Some(requests) = self.decide(own) else { return false };
        (own.records, own.pending) = (None, requests.len());
        own.surveys.clear();
        self.messages.extend(requests.into_iter().map(|one| Message::Recover(own.number, one)));
        true
    }

    /// Returns the requests of the coordinator's next step; `None` if it stops.
    fn decide(&mut self, own: &mut Coordinator) -> Option<Vec<Request>> {
        let mut range = remains(&own.surveys, &own.lost);
        let fate = range.fate();
        if fate.is_worse_than(own.confirmed) {
            self.reached.insert(Case::Worse);
            return None;
        }
        if let (Fate::Forced(survivor), true) = (fate, self.has(Flaw::OthersNotDiscarded)) {
            range.replicas.retain(|remnant| remnant.replica == survivor.replica);
        }
        let step = self.step_of(own, &range);
        self.note(format_args!("coordinator {}: {step:?}", own.number));
        let term = own.surveys.values().map(|survey| survey.term).max().unwrap_or(0);
        let term = term.max(self.system.copy.0) + 1;
        let attempt = own.attempt.unwrap_or(0);
        Some(match step {
            RecoveryStep::Stop => {
                self.reached.insert(Case::Superseded);
                return None;
            }
            RecoveryStep::Fence { attempt, nodes, held } => {
                own.attempt = Some(attempt);
                let (lost, was_forced_elsewhere) = (own.lost.clone(), range.was_forced_elsewhere);
                let fence = Fence { lost, is_held: !held.is_empty(), was_forced_elsewhere };
                let request = |node| Request::Node(node, attempt, NodeStep::Fence(fence.clone()));
                nodes.into_iter().map(request).collect()
            }
            RecoveryStep::Read => {
                (self.is_system_down, own.reads_system_range) = (false, true);
                Vec::new()
            }
            RecoveryStep::Force(survivors) => {
                let survivor = survivors[0].1;
                vec![Request::Node(survivor.node, attempt, NodeStep::Force(survivor, term))]
            }
            RecoveryStep::Discard(replicas) => {
                let request = |(_, node, id)| Request::Node(node, attempt, NodeStep::Discard(id));
                replicas.into_iter().map(request).collect()
            }
            RecoveryStep::Recreate(_) => vec![self.recreate(own, term)],
            RecoveryStep::RepairMetadata => self.mend(own, &range),
        })
    }

    fn step_of(&self, own: &Coordinator, range: &RangeRemains) -> RecoveryStep {
        let fence = |(id, survey): (&NodeId, &Survey)| {
            let held = survey.fence.iter().filter(|fence| fence.is_held).map(|_| RANGE).collect();
            (*id, NodeFence { attempt: survey.attempt, held })
        };
        let mut nodes: BTreeMap<_, _> = own.surveys.iter().map(fence).collect();
        if let (Fate::Force { survivor, .. }, true) =
            (range.fate(), self.has(Flaw::ForceBeforeFence))
        {
            nodes.retain(|id, _| *id == survivor.node);
        }
        recovery_step(&RecoveryView {
            attempt: own.attempt,
            nodes: &nodes,
            ranges: &[(RANGE, range.clone())].into(),
            has_read_system_range: own.records.is_some(),
        })
    }

    /// Returns range 0 as the coordinator has read it, with its counter raised.
    fn raised(own: &Coordinator) -> SystemRange {
        let mut system = own.records.clone().unwrap();
        let highest = own.surveys.values().map(|survey| survey.highest_id).max().unwrap_or(0);
        system.next_replica = next_unused(system.next_replica, highest);
        system
    }

    /// Takes an ID for an empty replica, and creates it in the next round.
    fn recreate(&mut self, own: &mut Coordinator, term: u64) -> Request {
        if let Some(id) = own.taken.take() {
            let node = *own.surveys.keys().nth(self.below(own.surveys.len())).unwrap();
            return Request::Node(node, own.attempt.unwrap(), NodeStep::Create(id, term));
        }
        let mut system = Self::raised(own);
        own.taken = Some(ReplicaId(system.next_replica));
        system.next_replica += 1;
        Request::Decide(system)
    }

    fn mend(&self, own: &mut Coordinator, range: &RangeRemains) -> Vec<Request> {
        let mut system = Self::raised(own);
        system.removed.extend(&own.lost);
        if !self.has(Flaw::RecordsNotMended) {
            let is_rolled_back = self.is_system_rolled_back;
            system.records =
                repaired_records(RANGE, range, &system.records, &own.lost, is_rolled_back);
        }
        if let Fate::Forced(survivor) = range.fate() {
            let forced = range.replicas.iter().find(|r| r.replica == survivor.replica).unwrap();
            let term = own.surveys[&survivor.node].term;
            if system.copy.1 != forced.membership {
                system.copy = (term, forced.membership.clone());
            }
        }
        // One decision is made in any case. It voids the late ones of earlier coordinators.
        if Some(&system) != own.records.as_ref() || !own.has_decided {
            own.has_decided = true;
            return vec![Request::Decide(system)];
        }
        own.has_released = true;
        let release = |id: &NodeId| Request::Node(*id, own.attempt.unwrap(), NodeStep::Release);
        own.surveys.keys().map(release).collect()
    }

    /// Delivers a request. Its coordinator stops if it fails.
    pub fn serve(&mut self, coordinator: u64, request: Request) {
        self.note(format_args!("from coordinator {coordinator}: {request:?}"));
        let is_done = match request {
            Request::Decide(system) if system.decisions == self.system.decisions => {
                self.system = SystemRange { decisions: system.decisions + 1, ..system };
                true
            }
            Request::Decide(_) => false,
            Request::Node(node, attempt, step) => {
                !self.lost.contains(&node) && self.execute(node, attempt, step)
            }
        };
        self.coordinators.retain_mut(|own| {
            own.pending -= usize::from(own.number == coordinator);
            is_done || own.number != coordinator
        });
    }

    fn execute(&mut self, id: NodeId, attempt: u64, step: NodeStep) -> bool {
        let is_any_attempt = self.has(Flaw::AttemptsIgnored);
        let node = self.node(id);
        let is_accepted = match &step {
            NodeStep::Fence(fence) => {
                attempt > node.attempt && fence.lost.is_superset(&node.refused)
            }
            _ => attempt == node.attempt && node.fence.is_some(),
        };
        if !is_accepted && !is_any_attempt {
            return false;
        }
        match step {
            NodeStep::Fence(fence) => {
                node.refused.extend(&fence.lost);
                (node.attempt, node.fence) = (attempt, Some(fence));
            }
            NodeStep::Release => (node.attempt, node.fence) = (attempt + 1, None),
            NodeStep::Discard(replica) => self.destroy(id, replica),
            NodeStep::Force(survivor, term) => return self.force(id, survivor.replica, term),
            NodeStep::Create(replica, term) => {
                self.check_unused(replica);
                self.node(id).replica.get_or_insert_with(|| Replica::empty(replica));
                return self.force(id, replica, term);
            }
        }
        true
    }

    /// Appends `Advance` and the membership. The node may crash between the two.
    fn force(&mut self, node: NodeId, id: ReplicaId, term: u64) -> bool {
        let crashes = self.may_crash && self.one_in(8);
        let drops_end = self.has(Flaw::LogEndDropped);
        let Some(replica) = self.node(node).replica.as_mut().filter(|r| r.id == id) else {
            return false;
        };
        if drops_end {
            replica.log.truncate(replica.commit);
        }
        (replica.term, replica.matched) = (term.max(replica.term + 1), None);
        replica.append(Content::Blank);
        if crashes {
            return false;
        }
        let (voters, members) = (vec![[id].into()], [(id, node)].into());
        replica.append_membership(Membership { voters, members, ..Membership::default() });
        let writes = replica.writes(usize::MAX);
        let promises = &mut self.promises;
        if !matches!(promises.confirmed, Some((Fate::Force { is_lossless: true, .. }, _))) {
            promises.acknowledged.retain(|write| writes.contains(write));
            promises.has_forked = true;
        }
        if self.forced.insert(id) && self.forced.len() > 1 {
            self.reached.insert(Case::ForcedTwice);
        }
        self.campaign(node)
    }
}
