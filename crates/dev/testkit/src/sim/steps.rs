//! Simulates one move of a replica to another node. At a chosen step, one participating node (a
//! *party*) is killed.
//!
//! The *driver*, which is the leader of range 0 (the cluster's metadata), plans the move, and the
//! leader of the range carries it out. The run checks that the move ends as it would have without
//! the kill, and that no change of voters lasts longer than [`JOINT_MAX`], even if the party stays
//! down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_client::{Client, Error};
use holdfast_env::sim::Random;
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_replica::{HostedReplica, MembershipInfo};
use holdfast_runtime::sleep;

use super::cluster::{Cluster, LinkState, Violation};
use super::invariants::Invariants;
use super::load::KEYSPACE;
use super::system::System;
use super::turnover::{JOINT_MAX, id_of, machine_of};

/// Three nodes hold the range, and one is the target.
pub(super) const NODES: usize = 4;
/// Deadline of an operator's request.
const CALL_MAX: Duration = Duration::from_secs(4);
/// Pause between two attempts of an operator.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest wait for a step, and for the end of the move.
const PATIENCE: Duration = Duration::from_secs(120);
/// Longest short outage of the party, in milliseconds.
const DOWN_MAX_MS: u64 = 3_000;
/// Duration of a long outage of the party: longer than a change of voters may take.
const DOWN_LONG: Duration = JOINT_MAX.saturating_add(Duration::from_secs(2));
/// Time for which nothing may move at the end.
const QUIET: Duration = Duration::from_secs(5);

/// The last thing that has happened in a move; in brackets is the row of the leader's table that
/// comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Range 0 has the planned move (7).
    Planned,
    /// The target has created the replica (7).
    Created,
    /// The replica is a learner (10).
    Learner,
    /// The voters change (1, or 2 if the source is elected now).
    Joint,
    /// The new voters alone are left (5).
    Uniform,
    /// Range 0 has recorded the log position at which the old replica was removed (9).
    Condemned,
    /// The planned move is deleted.
    Ended,
    /// The source has destroyed its replica.
    Destroyed,
    /// The move is withdrawn before the replica was added (4).
    Withdrawn,
    /// The replica cannot be added any more (5).
    Fenced,
    /// The move is withdrawn, and its learner is still a member (3).
    Unwanted,
    /// That learner is removed (5).
    Dismissed,
}

impl Step {
    const ALL: [Self; 12] = [
        Self::Planned,
        Self::Created,
        Self::Learner,
        Self::Joint,
        Self::Uniform,
        Self::Condemned,
        Self::Ended,
        Self::Destroyed,
        Self::Withdrawn,
        Self::Fenced,
        Self::Unwanted,
        Self::Dismissed,
    ];

    /// Returns the step at which the move has to be stopped, if this one is that of a withdrawal.
    fn stopped_at(self) -> Option<Self> {
        match self {
            Self::Withdrawn | Self::Fenced => Some(Self::Planned),
            Self::Unwanted | Self::Dismissed => Some(Self::Learner),
            _ => None,
        }
    }
}

/// A node that takes part in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// The leader of range 0, which decides about moves.
    Driver,
    /// The leader of the range that moves.
    Leader,
    /// The node from which the replica moves.
    Source,
    /// The node to which it moves.
    Target,
}

/// The party that is killed in a move, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KillInMove {
    /// The step after which it is killed.
    pub step: Step,
    pub party: Party,
}

impl KillInMove {
    /// Number of consecutive seeds among which each party is killed at each step.
    pub const CASES: u64 = 4 * Step::ALL.len() as u64;

    /// Returns the case of `seed`. Twelve consecutive seeds have all steps and all parties.
    pub fn of(seed: u64) -> Self {
        let steps = Step::ALL.len() as u64;
        let parties = [Party::Driver, Party::Leader, Party::Source, Party::Target];
        let party = parties[((seed % steps + seed / steps) % 4) as usize];
        Self { step: Step::ALL[(seed % steps) as usize], party }
    }

    /// Moves a replica of the clients' range, kills the party, and waits until the cluster is calm.
    pub(super) fn play(
        self,
        cluster: &mut Cluster,
        invariants: &mut Invariants,
        seed: u64,
    ) -> Result<(), Violation> {
        let mut random = Random::new(seed ^ 0x57e9);
        let mut moved = Move::begin(cluster, invariants, &mut random)?;
        if let Some(step) = self.step.stopped_at() {
            moved.reach(cluster, step)?;
            moved.withdraw(cluster)?;
        }
        moved.reach(cluster, self.step)?;
        let victim = moved.machine(cluster, self.party)?;
        cluster.say(format_args!("{self:?}"));
        cluster.kill(victim);
        let short = Duration::from_millis(random.below(DOWN_MAX_MS));
        let back = cluster.elapsed() + if random.chance(50) { short } else { DOWN_LONG };
        moved.until(cluster, "the party is due", |_, cluster| cluster.elapsed() >= back)?;
        cluster.start(victim);
        let is_withdrawn = self.step.stopped_at().is_some();
        if is_withdrawn {
            // Until then, a leader whose copy of range 0 is old may still carry the move out.
            moved.reach(cluster, Step::Fenced)?;
            cluster.repair_links();
        }
        moved.end(cluster, is_withdrawn)
    }
}

/// A move that is being watched.
struct Move<'a> {
    invariants: &'a mut Invariants,
    range: RangeId,
    /// The members before the move.
    before: MembershipInfo,
    /// The replica that leaves, and its node.
    source: (ReplicaId, NodeId),
    target: NodeId,
    /// The replica that comes, once it is planned.
    newcomer: ReplicaId,
    /// An entry of range 0 at which the move was planned.
    planned_at: LogIndex,
    /// The last machines that were seen to lead range 0 and the range.
    leaders: [usize; 2],
    /// The time since which the voters change, if they do.
    joint_since: Option<Duration>,
}

impl<'a> Move<'a> {
    /// Has an operator move a random replica to the node without one; returns once that is planned.
    fn begin(
        cluster: &mut Cluster,
        invariants: &'a mut Invariants,
        random: &mut Random,
    ) -> Result<Self, Violation> {
        let is_calm = |cluster: &Cluster| {
            let are_members = (0..NODES).all(|machine| id_of(cluster, machine).is_some());
            are_members && System::read(cluster).is_some_and(|system| system.unrest().is_none())
        };
        cluster.run_until("the cluster is calm", PATIENCE, is_calm)?;
        let of_clients =
            replicas(cluster).find(|(_, hosted)| hosted.descriptor.keyspace == KEYSPACE);
        let (_, hosted) =
            of_clients.ok_or_else(|| Violation("the clients have no range".into()))?;
        let (range, before) = (hosted.group.range, hosted.replica.membership());
        let members: Vec<_> = before.members.iter().map(|(id, node)| (*id, *node)).collect();
        let source = members[random.below(members.len() as u64) as usize];
        let mut nodes = (0..NODES).filter_map(|machine| id_of(cluster, machine)).map(NodeId);
        let target = nodes.find(|node| members.iter().all(|(_, host)| host != node));
        let target = target.ok_or_else(|| Violation(format!("no node is free: {before:?}")))?;
        order(cluster, "mover", async move |client| {
            client.cluster().move_replica(range, source.1, Some(target)).await.map(drop)
        });
        let planned = |cluster: &Cluster| {
            let system = System::read(cluster)?;
            Some((system.newcomer(range)?, system.index))
        };
        let mut moved = Self {
            invariants,
            range,
            before,
            source,
            target,
            newcomer: ReplicaId(0),
            planned_at: LogIndex::default(),
            leaders: [0; 2],
            joint_since: None,
        };
        moved.until(cluster, "the move is planned", |_, cluster| planned(cluster).is_some())?;
        (moved.newcomer, moved.planned_at) = planned(cluster).expect("it was a moment ago");
        Ok(moved)
    }

    /// Cuts the target off and drains it, so that the driver withdraws the move.
    fn withdraw(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        let machine = self.machine(cluster, Party::Target)?;
        cluster.set_links(&[machine], &Vec::from_iter(0..NODES), LinkState::Cut);
        let target = self.target;
        order(cluster, "drainer", async move |client| client.cluster().drain_node(target).await);
        Ok(())
    }

    /// Runs until `step` has happened.
    fn reach(&mut self, cluster: &mut Cluster, step: Step) -> Result<(), Violation> {
        let what = format!("the move is at step {step:?}");
        self.until(cluster, &what, |moved, cluster| moved.has_reached(cluster, step) == Some(true))
    }

    /// Returns whether `step` has happened; `None` if that cannot be seen now.
    fn has_reached(&self, cluster: &Cluster, step: Step) -> Option<bool> {
        let members = self.members(cluster)?;
        let is_member = members.members.contains_key(&self.newcomer);
        let votes = members.voters.iter().any(|voters| voters.contains(&self.newcomer));
        let exists = |id| replicas(cluster).any(|(_, hosted)| hosted.group.replica == id);
        Some(match step {
            Step::Planned => true,
            Step::Created => exists(self.newcomer),
            Step::Learner => is_member,
            Step::Joint => votes,
            Step::Uniform => votes && !members.is_joint(),
            Step::Condemned => !System::read(cluster)?.is_active(self.source.0),
            Step::Destroyed => !exists(self.source.0),
            Step::Ended | Step::Withdrawn | Step::Unwanted => {
                System::read(cluster)?.newcomer(self.range).is_none()
            }
            Step::Fenced | Step::Dismissed => {
                !is_member && position(&members) > position(&self.before)
            }
        })
    }

    /// Waits until nothing is left of the move, and checks the voters; then until the cluster is
    /// calm.
    fn end(&mut self, cluster: &mut Cluster, is_withdrawn: bool) -> Result<(), Violation> {
        self.until(cluster, "nothing is left of the move", |moved, cluster| {
            // The only replica that knew of the move may have been killed.
            let system = System::read(cluster).filter(|system| system.index >= moved.planned_at);
            system.is_some_and(|system| system.is_at_rest(moved.range))
        })?;
        let mut expected: BTreeSet<ReplicaId> = self.before.members.keys().copied().collect();
        if !is_withdrawn {
            expected.remove(&self.source.0);
            expected.insert(self.newcomer);
        }
        let members = self.members(cluster);
        let is_expected = |members: &MembershipInfo| {
            members.members.keys().eq(&expected) && members.voters == [expected.clone()]
        };
        if !members.as_ref().is_some_and(is_expected) {
            return Err(Violation(format!("the move ends in {members:?}, not in {expected:?}")));
        }
        if is_withdrawn {
            let target = self.target;
            let cancel = async move |client: &Client| client.cluster().cancel_drain(target).await;
            let is_done = order(cluster, "keeper", cancel);
            self.until(cluster, "the drain is cancelled", |_, _| is_done.load(Ordering::Relaxed))?;
        }
        let mut restless = cluster.elapsed();
        self.until(cluster, "the cluster is calm", |_, cluster| {
            if System::read(cluster).is_none_or(|system| system.unrest().is_some()) {
                restless = cluster.elapsed();
            }
            cluster.elapsed() >= restless + QUIET
        })
    }

    /// Runs until `holds`, with all checks.
    fn until(
        &mut self,
        cluster: &mut Cluster,
        what: &str,
        mut holds: impl FnMut(&Self, &Cluster) -> bool,
    ) -> Result<(), Violation> {
        let end = cluster.elapsed() + PATIENCE;
        loop {
            self.poll(cluster)?;
            if holds(self, cluster) {
                return Ok(());
            }
            if cluster.elapsed() >= end {
                let unrest = System::read(cluster).and_then(|system| system.unrest());
                return Err(Violation(format!("it never came true that {what}: {unrest:?}")));
            }
            cluster.step()?;
        }
    }

    /// Notes the leaders, and checks the invariants and the age of a change of voters.
    fn poll(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        self.invariants.poll(cluster, |_| false)?;
        for (leader, range) in self.leaders.iter_mut().zip([RangeId(0), self.range]) {
            let led = replicas(cluster).filter(|(_, h)| h.group.range == range && h.leads());
            let latest = led.max_by_key(|(_, hosted)| hosted.replica.leader().term);
            *leader = latest.map_or(*leader, |(machine, _)| machine);
        }
        let now = cluster.elapsed();
        let joint = self.members(cluster).filter(MembershipInfo::is_joint);
        self.joint_since = joint.as_ref().map(|_| self.joint_since.unwrap_or(now));
        if self.joint_since.is_some_and(|since| now > since + JOINT_MAX) {
            return Err(Violation(format!("{} stays between voters: {joint:?}", self.range)));
        }
        Ok(())
    }

    /// Returns the newest members that a running replica of the range knows.
    fn members(&self, cluster: &Cluster) -> Option<MembershipInfo> {
        let of_range = replicas(cluster).filter(|(_, hosted)| hosted.group.range == self.range);
        of_range.map(|(_, hosted)| hosted.replica.membership()).max_by_key(position)
    }

    fn machine(&self, cluster: &Cluster, party: Party) -> Result<usize, Violation> {
        let machine = match party {
            Party::Driver => Some(self.leaders[0]),
            Party::Leader => Some(self.leaders[1]),
            Party::Source => machine_of(cluster, self.source.1),
            Party::Target => machine_of(cluster, self.target),
        };
        machine.ok_or_else(|| Violation(format!("the {party:?} does not run")))
    }
}

/// Returns the term and the index of the entry that has set `members`.
fn position(members: &MembershipInfo) -> Option<(u64, LogIndex)> {
    members.position.map(|position| (position.term.0, position.index))
}

/// Returns the replicas of all nodes that run, with their machines.
fn replicas(cluster: &Cluster) -> impl Iterator<Item = (usize, Arc<HostedReplica>)> {
    let nodes = (0..NODES).filter_map(|machine| Some((machine, cluster.node(machine)?)));
    nodes.flat_map(|(machine, node)| {
        let hosted = node.registry().hosted();
        Vec::from_iter(hosted.values().map(|hosted| (machine, hosted.clone())))
    })
}

/// Starts an operator that retries a request until it is accepted. The returned flag is then set.
fn order(
    cluster: &mut Cluster,
    operator: &str,
    call: impl AsyncFn(&Client) -> Result<(), Error> + 'static,
) -> Arc<AtomicBool> {
    let is_done = Arc::new(AtomicBool::new(false));
    let done = is_done.clone();
    cluster.run_client(operator, CALL_MAX, async move |client| {
        while call(&client).await.is_err() {
            sleep(PAUSE).await;
        }
        done.store(true, Ordering::Relaxed);
    });
    is_done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_seeds_kill_each_party_at_each_step() {
        let cases = (7..7 + KillInMove::CASES).map(KillInMove::of);
        assert_eq!(cases.collect::<BTreeSet<_>>().len(), 4 * Step::ALL.len());
    }
}
