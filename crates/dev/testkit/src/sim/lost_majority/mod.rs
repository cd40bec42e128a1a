//! Simulates a disaster: a range permanently loses a majority of its voters while clients work, and
//! an operator recovers the cluster from the remaining replicas (the *survivors*).
//!
//! A run checks that:
//! * the recovery finishes, even if a node loses power at one of its steps;
//! * all data is kept that the recovery plan promised to keep, and the whole log of each survivor;
//! * no revision and no fencing token repeats, and no watch hangs;
//! * transactions across ranges, if the run has them, lose only their writes in ranges that lost
//!   entries, leave no key locked, and are strictly serializable again afterwards;
//! * the lost nodes are rejected when they return;
//! * all ranges serve again and regain their replicas, which agree.

mod clients;
mod evidence;
mod recovering;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Error, Unrecoverable};
use holdfast_env::marks;
use holdfast_env::sim::Random;
use holdfast_model::{RangeId, Span, Splits};
use holdfast_replica::{HostedReplica, MembershipInfo};
use holdfast_runtime::sleep;

use self::clients::Clients;
use self::evidence::Evidence;
use super::buggify::Trap;
use super::cluster::{Cluster, LinkState, Violation};
use super::invariants::Invariants;
use super::load::KEYSPACE;
use super::machine::MachineState;
use super::options::{COARSE_TICK, Options};
use super::run::bootstrap_cluster;
use super::scheduled::scheduled;
use super::splits::{self, SplitStep};
use super::system::System;
use super::trace::Trace;
use super::transactions::Transacting;
use super::turnover::{id_of, machine_of};
use crate::history::Recorder;

pub use recovering::RecoveryStep;

/// Ranges of the keyspace that the clients use.
const RANGES: u32 = 2;
/// Time without contact after which a node's replicas are replaced, and it may be declared lost.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// Longest wait for something that needs no new replicas.
const PATIENCE: Duration = Duration::from_secs(60);
/// Longest time until all ranges have their replicas again.
const REPAIR_MAX: Duration = Duration::from_secs(200);
/// Interval at which slow conditions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A substring of the error with which a lost node is rejected.
const REFUSAL: &str = "was declared lost";

/// The steps of a move at which nodes can be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MovePhase {
    /// The move is planned, and its replica is created.
    Created,
    /// That replica is a learner.
    Learning,
    /// The membership is joint.
    Joint,
    /// The leader has appended the new voters.
    Changed,
}

/// A loss of nodes, and the faults of the recovery.
#[derive(Clone, Copy, Debug)]
pub struct MajorityLoss {
    /// The nodes of the cluster, three or five.
    pub nodes: usize,
    /// The voters of one range that are lost: two, or all three.
    pub lost: usize,
    /// The step that a move of that range has reached, if there is one. It needs five nodes.
    pub in_move: Option<MovePhase>,
    /// The step that a split of that range has reached, if there is one.
    pub in_split: Option<SplitStep>,
    /// The step of the recovery at which a remaining node loses power, if any does.
    pub interrupted_at: Option<RecoveryStep>,
    /// Whether the run lasts until all ranges have three voters again, which takes over a minute.
    pub awaits_repair: bool,
}

/// Runs a cluster through `loss`. The seed chooses the range, the nodes, whether they are switched
/// off or only unreachable, and whether they acknowledge writes among themselves before.
///
/// # Errors
/// [`Violation`]: one of the checks of this module has failed.
pub fn lose_majority(seed: u64, loss: MajorityLoss) -> (Result<(), Violation>, Trace) {
    scheduled(seed, loss.options(seed), move |cluster| {
        let _marks = loss.in_split.map(|_| marks::listen());
        play(cluster, seed, loss, &loss.options(seed))
    })
}

impl MajorityLoss {
    /// Draws a loss of two voters, or of all three.
    pub(super) fn draw(random: &mut Random) -> Self {
        let (nodes, lost) = [(3, 2), (5, 2), (5, 2), (5, 3)][random.below(4) as usize];
        let in_split = SplitStep::ALL.get(random.below(16) as usize).copied().filter(|_| lost == 2);
        let interrupted_at = RecoveryStep::ALL.get(random.below(15) as usize).copied();
        Self { nodes, lost, in_move: None, in_split, interrupted_at, awaits_repair: false }
    }

    /// Returns the configuration of a run in which transactions meet this loss.
    pub fn transacting(self, seed: u64) -> Options {
        Options { has_transactions: true, loss: Some(self), ..self.options(seed) }
    }

    fn options(self, seed: u64) -> Options {
        Options {
            nodes: self.nodes,
            spares: 3_usize.saturating_sub(self.nodes - self.lost),
            dead_after: Some(DEAD_AFTER),
            audits_disks: seed.is_multiple_of(4),
            is_brief: true,
            tick: COARSE_TICK,
            faults: Vec::new(),
            ..Options::drawn(seed)
        }
    }
}

/// Bootstraps a cluster, and runs it through `loss`.
pub(super) fn play(
    cluster: &mut Cluster,
    seed: u64,
    loss: MajorityLoss,
    options: &Options,
) -> Result<(), Violation> {
    let mut random = Random::new(seed ^ 0x10_57ed);
    let may_split = loss.in_split.is_some() || options.has_transactions;
    let splits = if may_split { Splits::Manual } else { Splits::Never };
    bootstrap_cluster(cluster, RANGES, splits)?;
    settle(cluster, true)?;
    let clients = Clients::start(cluster, options.has_transactions);
    cluster.run_for(Duration::from_millis(1_000 + random.below(1_000)))?;
    let (lost, splitting) = choose_victims(cluster, loss, &mut random)?;
    let ids: Vec<u64> = lost.iter().filter_map(|machine| id_of(cluster, *machine)).collect();
    let remaining: Vec<usize> = (0..loss.nodes).filter(|one| !lost.contains(one)).collect();
    cluster.allow_lost_entries();
    let is_off = lose(cluster, &lost, &remaining, &mut random)?;
    cluster.run_for(DEAD_AFTER)?;
    let evidence = Evidence::collect(cluster, &remaining, splitting)?;
    let without_survivor = if loss.lost < 3 { Unrecoverable::Refuse } else { Unrecoverable::Empty };
    let order = recovering::Order { ids, remaining, without_survivor };
    let plan = recovering::recover(cluster, &order, loss.interrupted_at, &mut random)?;
    clients.await_service(cluster, &evidence)?;
    evidence.check(cluster, &plan, &clients.history())?;
    refuse(cluster, &lost, &order.remaining, is_off)?;
    clients.slow_down();
    for spare in loss.nodes..cluster.nodes() {
        let seed = cluster.machine(order.remaining[0]).peer_address();
        cluster.machine(spare).set_seeds(vec![seed]);
        cluster.take_in(spare);
    }
    let mut invariants = settle(cluster, loss.awaits_repair)?;
    if loss.in_split.is_some() {
        let out: Vec<bool> = (0..cluster.nodes()).map(|m| !cluster.belongs(m)).collect();
        splits::settle(cluster, (&out, loss.awaits_repair), Cluster::step)?;
    }
    clients.finish(cluster)?;
    if options.has_transactions {
        cluster.await_transactions(PATIENCE)?;
        cluster.forbid_lost_entries();
        let recorder = Recorder::new(seed, Arc::new(cluster.true_clock()), 0);
        Transacting::calmly(cluster, seed, options, &recorder)?;
        cluster.await_transactions(PATIENCE)?;
    }
    conclude(cluster, &mut invariants)?;
    evidence.check(cluster, &plan, &clients.history())
}

/// Returns the machines that belong to the cluster.
fn members(cluster: &Cluster) -> impl Iterator<Item = usize> {
    (0..cluster.nodes()).filter(|machine| cluster.belongs(*machine))
}

/// Returns the running replicas of `range` on the machines that belong to the cluster.
fn replicas(cluster: &Cluster, range: RangeId) -> impl Iterator<Item = Arc<HostedReplica>> {
    let nodes = members(cluster).filter_map(|machine| cluster.node(machine));
    nodes.filter_map(move |node| node.registry().hosted().get(&range).cloned())
}

/// Returns the members of `range` as its leader knows them.
fn led(cluster: &Cluster, range: RangeId) -> Option<MembershipInfo> {
    replicas(cluster, range).find(|hosted| hosted.leads()).map(|h| h.replica.membership())
}

/// Waits until all nodes are ready and, if `is_whole`, until every range has three voters and
/// nothing moves. Returns the checker of the invariants, which starts here because a recovery
/// breaks them.
fn settle(cluster: &mut Cluster, is_whole: bool) -> Result<Invariants, Violation> {
    let mut invariants = Invariants::default();
    invariants.members.has_recovery = true;
    let end = cluster.elapsed() + REPAIR_MAX;
    let counts: fn(&str) -> bool = if is_whole { |_| true } else { |check| check != "growth" };
    let mut calm_polls = 0;
    // The planner pauses between two moves.
    while calm_polls < 6 {
        let until = cluster.elapsed() + POLL_INTERVAL;
        while cluster.elapsed() < until {
            cluster.step()?;
            invariants.poll(cluster, |_| false)?;
        }
        let unread = || Some("range 0 cannot be read".to_owned());
        let unrest = System::read(cluster).map_or_else(unread, |system| system.unrest());
        let unrest = unrest.filter(|_| is_whole);
        let unready = |machine| cluster.unready(machine, counts);
        let unrest = unrest.or_else(|| members(cluster).find_map(unready));
        calm_polls = if unrest.is_none() { calm_polls + 1 } else { 0 };
        if let Some(why) = unrest.filter(|_| cluster.elapsed() >= end) {
            return Err(Violation(format!("the cluster does not settle: {why}")));
        }
    }
    Ok(invariants)
}

/// Chooses a range, and moves or splits it if `loss` says so. Returns the machines of the voters to
/// lose, and the span that is being split.
fn choose_victims(
    cluster: &mut Cluster,
    loss: MajorityLoss,
    random: &mut Random,
) -> Result<(Vec<usize>, Option<Span>), Violation> {
    let nodes = members(cluster).filter_map(|machine| cluster.node(machine));
    let mut ranges = BTreeSet::new();
    for hosted in nodes.map(|node| node.registry().hosted()) {
        let used = hosted.values().filter(|hosted| hosted.descriptor.keyspace == KEYSPACE);
        ranges.extend(used.map(|hosted| hosted.group.range));
    }
    let range = ranges.iter().nth(random.below(ranges.len().max(1) as u64) as usize).copied();
    let range = range.ok_or_else(|| Violation("the keyspace has no range".into()))?;
    cluster.run_until("the range is led", PATIENCE, |cluster| led(cluster, range).is_some())?;
    if let Some(phase) = loss.in_move {
        move_until(cluster, range, phase, random)?;
    }
    let splitting = loss.in_split.map(|step| split_until(cluster, range, step)).transpose()?;
    let membership = led(cluster, range).ok_or_else(|| Violation("the leader is gone".into()))?;
    let set = &membership.voters[random.below(membership.voters.len() as u64) as usize];
    let voters = set.iter().filter_map(|voter| machine_of(cluster, membership.members[voter]));
    let mut lost: Vec<usize> = voters.collect();
    while lost.len() > loss.lost {
        lost.remove(random.below(lost.len() as u64) as usize);
    }
    cluster.say(format_args!("{range} loses the machines {lost:?} of {membership:?}"));
    Ok((lost, splitting))
}

/// Has an operator split `range`, and returns its span as soon as the split has reached `step`.
fn split_until(cluster: &mut Cluster, range: RangeId, step: SplitStep) -> Result<Span, Violation> {
    let span = splits::newest_map(cluster).ranges.get(&range).map(|known| known.span);
    let span = span.ok_or_else(|| Violation(format!("the map lacks {range}")))?;
    splits::request_split(cluster, KEYSPACE, span.start)?;
    cluster.run_until("the split reaches its step", PATIENCE, |cluster| {
        step.is_reached(cluster, range, |_| Trap::default())
    })?;
    Ok(span)
}

/// Has an operator move a replica of `range`, and returns as soon as the move has reached `phase`.
fn move_until(
    cluster: &mut Cluster,
    range: RangeId,
    phase: MovePhase,
    random: &mut Random,
) -> Result<(), Violation> {
    let before = led(cluster, range).unwrap_or_default();
    let from = before.members.values().nth(random.below(3) as usize).copied().unwrap_or_default();
    cluster.run_client("mover", PATIENCE, move |client| async move {
        // One of unknown outcome may have begun.
        while let Err(error) = client.cluster().move_replica(range, from, None).await
            && !matches!(error, Error::Unknown(_))
        {
            sleep(POLL_INTERVAL).await;
        }
    });
    cluster.run_until("the move reaches its step", PATIENCE, |cluster| {
        led(cluster, range).is_some_and(|now| match phase {
            MovePhase::Created => replicas(cluster, range).count() > before.members.len(),
            MovePhase::Learning => now.members.len() > before.members.len(),
            MovePhase::Joint => now.is_joint(),
            MovePhase::Changed => !now.is_joint() && now.voters != before.voters,
        })
    })
}

/// Loses machines. Returns whether they are switched off; otherwise nothing can reach them.
fn lose(
    cluster: &mut Cluster,
    lost: &[usize],
    remaining: &[usize],
    random: &mut Random,
) -> Result<bool, Violation> {
    lost.iter().for_each(|machine| cluster.let_go(*machine));
    if random.chance(50) {
        cluster.say("the nodes to be lost are cut off from the others, but not from clients");
        cluster.set_links(lost, remaining, LinkState::Cut);
        cluster.run_for(Duration::from_millis(random.below(3_000)))?;
    }
    // Clients never reach them again: nothing could prevent two lost nodes from serving them.
    let clients: Vec<usize> = (cluster.nodes()..cluster.ends()).collect();
    cluster.set_links(lost, &clients, LinkState::Cut);
    let is_off = random.chance(60);
    if is_off {
        lost.iter().for_each(|machine| cluster.cut_power(*machine, 50));
    }
    cluster.set_links(lost, remaining, LinkState::Cut);
    Ok(is_off)
}

/// Lets the lost machines return, and checks that their nodes exit and never start again.
fn refuse(
    cluster: &mut Cluster,
    lost: &[usize],
    remaining: &[usize],
    is_off: bool,
) -> Result<(), Violation> {
    let is_refused = |cluster: &Cluster| {
        lost.iter().all(|machine| {
            matches!(cluster.state(*machine), MachineState::Ended(why) if why.contains(REFUSAL))
        })
    };
    cluster.set_links(lost, remaining, LinkState::Up);
    if is_off {
        lost.iter().for_each(|machine| cluster.start(*machine));
    }
    cluster.run_until("the lost nodes are refused", PATIENCE, is_refused)?;
    cluster.set_links(lost, remaining, LinkState::Cut);
    for machine in lost {
        cluster.kill(*machine);
        cluster.start(*machine);
    }
    cluster.run_until("the lost nodes remember the refusal", PATIENCE, is_refused)?;
    lost.iter().for_each(|machine| cluster.dismiss(*machine));
    Ok(())
}

/// Checks that the replicas of each range reach the same state, and that no node has a problem.
fn conclude(cluster: &mut Cluster, invariants: &mut Invariants) -> Result<(), Violation> {
    cluster.run_until("the replicas agree", PATIENCE, |cluster| {
        cluster.replicas_agree(|machine| !cluster.belongs(machine))
    })?;
    for state in cluster.states(|_| false)? {
        invariants.compare(&state)?;
    }
    invariants.conclude(cluster, |machine| !cluster.belongs(machine))?;
    let nodes = members(cluster).filter_map(|machine| cluster.node(machine));
    let problem = nodes.flat_map(|node| node.problems()).next();
    problem.map_or(Ok(()), |problem| Err(Violation(format!("a problem remains: {problem}"))))
}
