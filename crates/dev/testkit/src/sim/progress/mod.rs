//! Checks that requests succeed in time while a majority of their range can commit.
//!
//! Every node keeps sending [`probes`]: a write and a read to each range. Those that reach a
//! majority of working voters must succeed within [`bounds`], counted from the last change of the
//! faults. The bounds follow from the machines' *handicaps*, their injected disk and network
//! delays. They are tighter once leaders have *settled*: they have had time to move off slow nodes.

mod bounds;
mod probes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use holdfast_checkers::liveness::{Faults, STALL_MAX};
use holdfast_model::{NodeId, RangeId, ReplicaId};

use super::cluster::{Cluster, Violation};
use super::options::Options;
use super::slowness::Slowness;
use bounds::Path;
use probes::{ATTEMPT, Served, Target};

pub(super) use probes::{Probes, keys_by_range};

/// The time for which a node waits for its disk before it transfers its leaderships.
const DISK_PATIENCE: Duration = Duration::from_secs(5);
/// The time for which a node that has recovered may still count as slow.
const DISTRUST: Duration = Duration::from_secs(30);
/// Interval between two polls of the probes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of writes to a range of which half must be as fast as usual.
const WRITES_JUDGED: usize = 16;
/// The share of a limit that one attempt may take, beyond [`ATTEMPT`].
const ATTEMPTS_MIN: u32 = 3;

/// The checker, with the observations it needs.
pub(super) struct Progress {
    probes: Probes,
    faults: Faults,
    slowness: Vec<Slowness>,
    /// The worst handicaps since leaders were last settled. Timeouts may still reflect them.
    slowest: Slowness,
    /// The time of the last change of faults or handicaps.
    since: Duration,
    /// The time until which a node may be distrusted for a fault or a handicap that has ended.
    distrusted_until: Duration,
    next_poll: Duration,
    ranges: BTreeMap<RangeId, Range>,
}

#[derive(Default)]
struct Range {
    /// The nodes of each set of voters, and the time since which these are the voters.
    voters: Vec<Vec<NodeId>>,
    since: Duration,
    /// The start of the latest probe that has succeeded.
    served: Duration,
    /// For the last writes, whether each was slower than usual.
    are_late: VecDeque<bool>,
}

impl Progress {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            probes: Probes::new(options),
            faults: Faults::default(),
            slowness: Vec::new(),
            slowest: Slowness::NONE,
            since: Duration::ZERO,
            distrusted_until: Duration::ZERO,
            next_poll: Duration::ZERO,
            ranges: BTreeMap::new(),
        }
    }

    /// Returns the probes, which every node must run.
    pub(super) fn probes(&self) -> Probes {
        self.probes.clone()
    }

    /// Returns the time within which any request must succeed under the current faults.
    pub(super) fn limit(&self) -> Duration {
        bounds::limit(self.slowest) + self.disk_patience()
    }

    /// Returns the pause between two probes of a range through one node.
    pub(super) fn pause(&self) -> Duration {
        self.probes.state.lock().pause
    }

    /// Returns the time from which leaders must be good, unless anything changes.
    pub(super) fn settled_at(&self) -> Duration {
        self.since.max(self.distrusted_until) + bounds::settling(self.slowest)
    }

    /// Whether `range` has served a probe that began after `time`.
    pub(super) fn has_served(&self, range: RangeId, time: Duration) -> bool {
        self.ranges.get(&range).is_some_and(|range| range.served > time)
    }

    /// Judges the probes; must be called at every step, so that no short fault is missed.
    pub(super) fn poll(&mut self, cluster: &Cluster, faults: &Faults) -> Result<(), Violation> {
        let now = cluster.elapsed();
        let slowness: Vec<_> = (0..cluster.nodes()).map(|m| cluster.slowness(m)).collect();
        if (&self.faults, &self.slowness) != (faults, &slowness) {
            let earlier =
                if now >= self.settled_at() { &self.slowness[..] } else { &[self.slowest] };
            self.slowest = slowness.iter().chain(earlier).fold(Slowness::NONE, |a, b| a.and(*b));
            let was_slow = self.slowness.iter().any(|one| *one != Slowness::NONE);
            if was_slow || self.faults != Faults::default() {
                self.distrusted_until = now + DISTRUST;
            }
            (self.faults, self.slowness, self.since) = (faults.clone(), slowness, now);
            self.ranges.values_mut().for_each(|range| range.are_late.clear());
        }
        if now < self.next_poll {
            return Ok(());
        }
        self.next_poll = now + POLL_INTERVAL;
        let (served, pending) = {
            let mut state = self.probes.state.lock();
            (std::mem::take(&mut state.served), state.pending.clone())
        };
        let judged = served.iter().try_for_each(|served| self.judge_served(cluster, served));
        let judged = judged.and_then(|()| {
            pending.iter().try_for_each(|(target, (began, error))| {
                self.judge_pending(cluster, *target, *began)
                    .map_err(|why| format!("{why}: {error}"))
            })
        });
        judged.map_err(|why| Violation(format!("progress: {why}; {}", self.conditions())))
    }

    fn judge_pending(
        &mut self,
        cluster: &Cluster,
        target: Target,
        began: Duration,
    ) -> Result<(), String> {
        let waited = cluster.elapsed().saturating_sub(self.since.max(began));
        if self.slowest == Slowness::NONE && waited <= STALL_MAX {
            return Ok(());
        }
        self.note_voters(cluster, target.1);
        let Some(path) = self.path(cluster, target) else { return Ok(()) };
        let is_settled = self.is_settled(target.1, began);
        let limit = if is_settled { path.limit() } else { bounds::limit(self.slowest) };
        let deadline = ATTEMPT + (limit - STALL_MAX) / ATTEMPTS_MIN;
        self.probes.state.lock().deadlines.insert(target, deadline);
        let limit = limit + self.disk_patience();
        if waited > limit {
            let (range, node) = (target.1, target.0 + 1);
            return Err(format!("requests for {range} through n{node} have failed for {limit:?}"));
        }
        Ok(())
    }

    fn judge_served(&mut self, cluster: &Cluster, served: &Served) -> Result<(), String> {
        let Served { target: target @ (machine, id), began, latency } = *served;
        let range = self.ranges.entry(id).or_default();
        range.served = range.served.max(began);
        if self.slowest == Slowness::NONE {
            return Ok(());
        }
        self.note_voters(cluster, id);
        let path = self.path(cluster, target).filter(|_| self.is_settled(id, began));
        let Some(limit) = path.map(|path| path.usual_limit()) else { return Ok(()) };
        let are_late = &mut self.ranges.entry(id).or_default().are_late;
        are_late.truncate(WRITES_JUDGED - 1);
        are_late.push_front(latency > limit);
        if 2 * are_late.iter().filter(|is_late| **is_late).count() > WRITES_JUDGED {
            return Err(format!(
                "most writes to {id} are slower than under a good leader: through n{}, {latency:?} \
                 instead of at most {limit:?}",
                machine + 1
            ));
        }
        Ok(())
    }

    fn disk_patience(&self) -> Duration {
        DISK_PATIENCE * u32::from(self.faults.has_slow_disk)
    }

    /// Whether `range` had to have a good leader at `time`.
    fn is_settled(&self, range: RangeId, time: Duration) -> bool {
        let since = self.ranges.get(&range).map_or(time, |range| range.since);
        time >= self.settled_at().max(since + bounds::settling(self.slowest))
    }

    /// Notes the newest voters that any running replica of `range` knows.
    fn note_voters(&mut self, cluster: &Cluster, range: RangeId) {
        let nodes = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
        let known = nodes.filter_map(|node| Some(node.registry().replica(range)?.membership()));
        let Some(newest) = known.max_by_key(|known| known.position.map(|at| at.index)) else {
            return;
        };
        let hosts = |set: &BTreeSet<ReplicaId>| -> Vec<NodeId> {
            set.iter().filter_map(|id| newest.members.get(id)).copied().collect()
        };
        let voters: Vec<_> = newest.voters.iter().map(hosts).collect();
        let range = self.ranges.entry(range).or_default();
        if range.voters != voters {
            (range.voters, range.since) = (voters, cluster.elapsed());
        }
    }

    /// Returns the path of a probe, unless it reaches no working majority.
    fn path(&self, cluster: &Cluster, (entry, range): Target) -> Option<Path<'_>> {
        let working = self.faults.working_with(entry, cluster.nodes())?;
        let machine_of = |id: &NodeId| {
            let hosts = |m: &usize| cluster.node(*m).is_some_and(|n| n.gateway().node() == *id);
            working.iter().copied().find(hosts)
        };
        let quorum = |voters: &Vec<NodeId>| {
            let machines: Vec<usize> = voters.iter().filter_map(machine_of).collect();
            let majority = voters.len() / 2 + 1;
            (machines.len() >= majority).then_some((machines, majority))
        };
        let voters = &self.ranges.get(&range)?.voters;
        // No running node has a replica of the range. That excuses it only while a node has failed.
        if voters.is_empty() && !self.faults.nodes.is_empty() {
            return None;
        }
        let quorums = voters.iter().map(quorum).collect::<Option<_>>()?;
        Some(Path { slowness: &self.slowness, entry, quorums })
    }

    /// Describes the faults and handicaps.
    fn conditions(&self) -> String {
        let slow = (1..).zip(&self.slowness).filter(|(_, one)| **one != Slowness::NONE);
        let slow: String = slow.map(|(number, one)| format!("n{number} has {one}; ")).collect();
        format!("{slow}{:?} (counted from 0)", self.faults)
    }
}
