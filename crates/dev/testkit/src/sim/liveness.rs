//! Liveness checks for the *storm*, the period of a run with random faults: requests must make
//! [progress](super::progress), and no Raft [term](holdfast_checkers::liveness::Tenure) may begin
//! while its predecessor's leader is healthy.
//!
//! Random faults rarely leave all nodes but one undisturbed for five seconds. So some runs begin
//! with a phase in which a single node fails.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_checkers::liveness::{Faults, RecentFaults, STALL_MAX, Tenure};
use holdfast_env::sim::Random;
use holdfast_model::{NodeId, RangeId};
use holdfast_replica::{Replica, Role};

use super::cluster::{Cluster, LinkState, Violation};
use super::faults::FaultKind;
use super::load::KEYSPACE;
use super::machine::MachineState;
use super::options::Options;
use super::progress::{Probes, Progress};
use crate::check::Finding;

/// Interval between two polls of the terms.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Percentage of the runs with probes that have a phase with a single faulty node.
const SINGLE_FAULT_PERCENT: u8 = 50;
/// Length of that phase.
const SINGLE_FAULT: Duration = STALL_MAX.saturating_add(Duration::from_millis(1_500));
/// Errors of that node's wall clock in seconds: a second, an hour and a year.
const SKEWS_SECONDS: [u64; 3] = [1, 3_600, 365 * 86_400];
/// Shortest and longest outage in which a backoff without a limit grows beyond [`STALL_MAX`], in
/// seconds.
const LONG_OUTAGE_SECONDS: (u64, u64) = (20, 60);

/// The checker, with the observations it needs.
pub(super) struct Liveness {
    /// Absent if the run does not require progress.
    progress: Option<Progress>,
    checks_terms: bool,
    may_fail_one: bool,
    /// Whether all wall clocks are right before the storm.
    has_right_walls: bool,
    next_poll: Duration,
    recent: RecentFaults,
    /// Each range with its last leader and the machines of that leader's voters.
    ranges: BTreeMap<RangeId, (Tenure, Option<Leadership>)>,
}

/// The leader of a range, with the machines of its voters.
struct Leadership {
    term: u64,
    machine: usize,
    voters: Vec<usize>,
}

impl Options {
    /// Whether requests must succeed while a majority can commit.
    pub(super) fn requires_progress(&self) -> bool {
        // A range may depend on a single node while nodes join and leave, or if it was created
        // while one was down.
        let is_replicated = self.spares == 0 && !self.has_bootstrap_faults;
        self.has_slowness || (self.is_audited && is_replicated && self.trusts_clocks())
    }
}

impl Liveness {
    pub(super) fn new(options: &Options) -> Self {
        let has_majority = options.requires_progress();
        Self {
            progress: has_majority.then(|| Progress::new(options)),
            checks_terms: options.trusts_clocks(),
            may_fail_one: has_majority && options.is_brief && !options.is_patient,
            has_right_walls: !options.faults.contains(&FaultKind::WallSkew),
            next_poll: Duration::ZERO,
            recent: RecentFaults::default(),
            ranges: BTreeMap::new(),
        }
    }

    pub(super) fn probes(&self) -> Option<Probes> {
        self.progress.as_ref().map(Progress::probes)
    }

    /// In some runs, kills the leader of a probed range, or makes it unreachable in one direction
    /// or both. Its wall clock is wrong meanwhile, unless another one is.
    pub(super) fn fail_one_node(
        &mut self,
        cluster: &mut Cluster,
        seed: u64,
        poll: impl Fn(&Cluster),
    ) -> Result<(), Violation> {
        let mut random = Random::new(seed ^ 0x01e_fa11);
        let leader = (0..cluster.nodes()).find(|machine| leads_probed_range(cluster, *machine));
        let is_due = self.may_fail_one && random.chance(SINGLE_FAULT_PERCENT);
        let Some(victim) = leader.filter(|_| is_due) else { return Ok(()) };
        let others: Vec<usize> = (0..cluster.nodes()).filter(|other| *other != victim).collect();
        let mut blocked = Vec::new();
        match random.below(6) {
            0..2 => blocked.extend(others.iter().map(|other| (*other, victim))),
            2 => blocked.extend(others.iter().map(|other| (victim, *other))),
            3 => cluster.kill(victim),
            _ => cluster.set_links(&[victim], &others, LinkState::Cut),
        }
        blocked.iter().for_each(|(from, to)| cluster.block_dialing(*from, *to));
        let seconds = SKEWS_SECONDS[random.below(3) as usize] * u64::from(self.has_right_walls);
        let mut steps = [Duration::from_secs(seconds), Duration::ZERO];
        steps.rotate_left(random.below(2) as usize);
        let [back, ahead] = steps;
        cluster.say(format_args!("n{} fails, clock {back:?} back, {ahead:?} ahead", victim + 1));
        let clock = cluster.clock(victim);
        clock.jump_wall_back(back);
        clock.jump_wall_ahead(ahead);
        let end = cluster.elapsed() + SINGLE_FAULT;
        while cluster.elapsed() < end {
            cluster.step()?;
            poll(cluster);
            self.poll(cluster)?;
        }
        clock.jump_wall_back(ahead);
        clock.jump_wall_ahead(back);
        blocked.iter().for_each(|(from, to)| cluster.unblock_dialing(*from, *to));
        cluster.repair_links();
        if cluster.state(victim) == MachineState::Down {
            cluster.start(victim);
        }
        Ok(())
    }

    /// Runs the checks; must be called at every step, so that no short fault is missed.
    pub(super) fn poll(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        let faults = cluster.faults();
        self.progress.as_mut().map_or(Ok(()), |progress| progress.poll(cluster, &faults))?;
        let checked = self.check_terms(cluster, &faults);
        checked.map_err(|finding| Violation(format!("liveness: {finding}")))
    }

    fn check_terms(&mut self, cluster: &Cluster, faults: &Faults) -> Result<(), Finding> {
        let now = cluster.elapsed();
        self.recent.note(now, faults);
        if now < self.next_poll || !self.checks_terms {
            return Ok(());
        }
        self.next_poll = now + POLL_INTERVAL;
        let faults = self.recent.at(now);
        let mut machines = BTreeMap::new();
        let mut ranges: BTreeMap<RangeId, Vec<(usize, Replica)>> = BTreeMap::new();
        for (machine, node) in (0..cluster.nodes()).filter_map(|m| Some((m, cluster.node(m)?))) {
            machines.insert(node.gateway().node(), machine);
            for (range, hosted) in node.registry().hosted().iter() {
                ranges.entry(*range).or_default().push((machine, hosted.replica.clone()));
            }
        }
        ranges.into_iter().try_for_each(|(range, replicas)| {
            let checked = self.check_range_term(now, range, &replicas, (&faults, &machines));
            checked.inspect_err(|_| cluster.say(format_args!("a term of {range} began needlessly")))
        })
    }

    fn check_range_term(
        &mut self,
        now: Duration,
        range: RangeId,
        replicas: &[(usize, Replica)],
        (faults, machines): (&Faults, &BTreeMap<NodeId, usize>),
    ) -> Result<(), Finding> {
        let (tenure, led) = self.ranges.entry(range).or_default();
        let term_of = |replica: &Replica| replica.leader().term.0;
        let term = replicas.iter().map(|(_, replica)| term_of(replica)).max().unwrap_or(0);
        // A node may complete, after a pause or a restart, an election that it began before.
        let is_resumed = |(machine, replica): &(usize, Replica)| {
            faults.nodes.contains(machine) && term_of(replica) == term
        };
        let kept = led.take().filter(|led| {
            let own = replicas.iter().find(|(machine, _)| *machine == led.machine);
            own.is_some_and(|(_, replica)| replica.last_transfer_term().0 < led.term)
                && faults.leave_quorum(led.machine, &led.voters)
                && (term == led.term || !replicas.iter().any(is_resumed))
        });
        tenure.note(now, term, kept.map(|led| led.term))?;
        let leads = |replica: &Replica| {
            let is_fit = replica.is_led() && !replica.waits_for_disk();
            replica.leader().role == Role::Leader && term_of(replica) == term && is_fit
        };
        *led =
            replicas.iter().find(|(_, replica)| leads(replica)).and_then(|(machine, replica)| {
                let membership = replica.membership();
                let [voters] = membership.voters.as_slice() else { return None };
                // A voter that is down has no known machine, and is counted like a faulty one.
                let down = faults.nodes.first().copied();
                let machine_of = |id| machines.get(membership.members.get(id)?).copied().or(down);
                let voters = voters.iter().map(machine_of).collect::<Option<_>>()?;
                Some(Leadership { term, machine: *machine, voters })
            });
        Ok(())
    }
}

/// Cuts a node of a healthy cluster off for long; it must reconnect as fast as after a short time.
pub(super) fn return_after_long_outage(cluster: &mut Cluster, seed: u64) -> Result<(), Violation> {
    let all: Vec<usize> = (0..cluster.nodes()).collect();
    let mut random = Random::new(seed ^ 0x10_07a6);
    let victim = random.below(all.len() as u64) as usize;
    let (min, max) = LONG_OUTAGE_SECONDS;
    let outage = Duration::from_secs(min + random.below(max - min));
    cluster.say(format_args!("n{} is cut off for {outage:?}", victim + 1));
    cluster.set_links(&[victim], &all, LinkState::Cut);
    cluster.run_for(outage)?;
    cluster.repair_links();
    cluster.run_until("all nodes are connected again", STALL_MAX, |cluster| {
        let peers = |machine| Some(cluster.node(machine)?.status().connected_node_ids.len());
        all.iter().all(|machine| peers(*machine) == Some(all.len() - 1))
    })
}

fn leads_probed_range(cluster: &Cluster, machine: usize) -> bool {
    let Some(node) = cluster.node(machine) else { return false };
    let map = node.map().load();
    let hosted = node.registry().hosted();
    let mut ranges = map.ranges_of(KEYSPACE).unwrap_or_default().into_iter();
    ranges.any(|range| hosted.get(&range.id).is_some_and(|hosted| hosted.replica.is_leader()))
}
