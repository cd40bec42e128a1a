//! Decides when the control loops of this crate run a *round*, one pass over their work.
//!
//! A round copies the members and settings of every range that is led here, and usually finds
//! nothing to do. So the node only polls, at intervals of [`TICK`], whether anything has changed
//! that a round depends on. That takes two short reads for a replica without new entries.
//!
//! After a change, a round follows every poll for [`ACTIVE_PERIOD`], because nodes count as stable
//! or unreachable only after some seconds, and failed steps are retried. Otherwise there is one
//! round every [`IDLE_INTERVAL`], in case a poll misses a change.
//!
//! Client writes are not such a change, unless their keyspace has a quota, because a round over a
//! thousand ranges delays the requests on its thread by several milliseconds.
//!
//! Terms:
//! * A *control loop* is a background task that brings the cluster closer to its desired state, for
//!   example by moving replicas or balancing leaders.
//! * A *range* is a shard with its own Raft group. `HostedReplica` is its replica on this node,
//!   which a `GroupId` identifies. The *map* lists all nodes, keyspaces and ranges.
//! * An `ObstacleSet` has the reasons why a node should not lead, such as a full disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::{LogPosition, RangeConfig};
use holdfast_model::{ClusterMap, LogIndex, NodeId, RangeId, Revision};
use holdfast_replica::{GroupId, HostedReplica, LeaderInfo};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::{OverQuota, RangeSize};

use super::preferences::STABLE_PERIOD;
use super::ranking::ObstacleSet;
use crate::control::{ControlLoop, TICK, Trigger};
use crate::own_node::NodePhase;
use crate::shared::Context;

/// Time after the last change for which a round follows every poll.
const ACTIVE_PERIOD: Duration = Duration::from_secs(10);
/// Longest pause between two rounds.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(5);

// Leader balancing waits until nothing has changed for `STABLE_PERIOD`, and needs a round after
// that.
const _: () = assert!(ACTIVE_PERIOD.as_secs() > STABLE_PERIOD.as_secs());

/// The progress of a replica. Its members, its settings and its leader change only with an entry or
/// a term, so nothing about the range has changed while this is the same.
pub(crate) type ReplicaProgress = (LeaderInfo, LogIndex);

/// Returns the progress of a replica. Cost: two short reads in memory.
pub(crate) fn progress(hosted: &HostedReplica) -> ReplicaProgress {
    (hosted.replica.leader(), hosted.replica.reader().point().index)
}

/// The state of one replica on which rounds depend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReplicaState {
    leader: LeaderInfo,
    /// The entry that set the members, and whether it is committed.
    members: (Option<LogPosition>, bool),
    config: Option<RangeConfig>,
    /// The last applied entry if the keyspace has a quota, which any entry may use up.
    applied: Option<LogIndex>,
}

impl ReplicaState {
    fn of(hosted: &HostedReplica, (leader, applied): ReplicaProgress, map: &ClusterMap) -> Self {
        let keyspace = map.keyspace_with_id(hosted.range.keyspace);
        Self {
            leader,
            members: hosted.replica.membership_position(),
            config: hosted.range_config(),
            applied: keyspace.is_some_and(|keyspace| map.has_quota(keyspace)).then_some(applied),
        }
    }
}

/// The replicas of the node at the last poll, in the order of their ranges.
#[derive(Debug, Default)]
struct ReplicaStates(Vec<(GroupId, ReplicaProgress, ReplicaState)>);

impl ReplicaStates {
    /// Records the progress of all replicas, and calls `read` for the state of those that have made
    /// any. Returns whether a state has changed, or a replica was added or removed.
    fn update<R>(
        &mut self,
        replicas: impl ExactSizeIterator<Item = (GroupId, ReplicaProgress, R)>,
        read: impl Fn(R, ReplicaProgress) -> ReplicaState,
    ) -> bool {
        let mut has_changed = self.0.len() != replicas.len();
        self.0.truncate(replicas.len());
        for (position, (group, progress, replica)) in replicas.enumerate() {
            match self.0.get_mut(position) {
                Some(known) if (known.0, known.1) == (group, progress) => {}
                Some(known) => {
                    let replica_state = read(replica, progress);
                    has_changed |= (known.0, known.2) != (group, replica_state);
                    *known = (group, progress, replica_state);
                }
                None => self.0.push((group, progress, read(replica, progress))),
            }
        }
        has_changed
    }
}

/// Everything else on which a round depends, except the time and the pending work of other nodes.
#[derive(Debug, PartialEq, Eq)]
struct Observation {
    state: NodePhase,
    /// The revision of this node's copy of range 0, which stores the cluster's metadata.
    revision: u64,
    /// The revision of its map, which may come from another node.
    map: Revision,
    /// The version of the state machine's behavior that the cluster allows.
    apply_version: u32,
    /// The reachable nodes, this one included, with the state of their disks and links.
    nodes: Vec<(ObstacleSet, NodeId)>,
    /// The sizes of ranges led elsewhere, of keyspaces with a quota.
    sizes: BTreeMap<RangeId, RangeSize>,
    /// The keyspaces that have to yield space on the disks of other nodes.
    over_quota: Vec<(NodeId, OverQuota)>,
}

/// Decides after each poll whether a round is due.
struct RoundPacer {
    seen: Option<Observation>,
    /// The time until which a round follows every poll.
    active_until: Deadline,
    /// The time at which a round is due even without a change.
    idle_deadline: Deadline,
}

impl RoundPacer {
    fn new() -> Self {
        let now = Deadline::after(Duration::ZERO);
        Self { seen: None, active_until: now, idle_deadline: now }
    }

    /// Whether a round is due, given the node's current state and whether there are other reasons:
    /// a replica has changed, or the last rounds have left something to do.
    fn is_due(&mut self, observation: Observation, has_work: bool) -> bool {
        if has_work || self.seen.as_ref() != Some(&observation) {
            self.seen = Some(observation);
            self.active_until = Deadline::after(ACTIVE_PERIOD);
        }
        let is_due = !self.active_until.has_passed() || self.idle_deadline.has_passed();
        if is_due {
            self.idle_deadline = Deadline::after(IDLE_INTERVAL);
        }
        is_due
    }
}

/// The loop that decides when the other loops have a round.
pub(crate) struct RoundTimer {
    context: Arc<Context>,
    pacer: RoundPacer,
    replica_states: ReplicaStates,
}

impl RoundTimer {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
            pacer: RoundPacer::new(),
            replica_states: ReplicaStates::default(),
        }
    }

    /// Returns whether replicas have changed since the last poll, as far as it matters to rounds.
    fn poll_replicas(&mut self) -> bool {
        let (hosted, map) = (self.context.registry.hosted(), self.context.map.load());
        let replicas = hosted.values().map(|hosted| (hosted.group, progress(hosted), hosted));
        self.replica_states
            .update(replicas, |hosted, progress| ReplicaState::of(hosted, progress, &map))
    }

    fn observation(&self) -> Observation {
        Observation {
            state: self.context.own.phase(),
            revision: self.context.system_range.peek().revision,
            map: self.context.map.peek().revision,
            apply_version: self.context.versions.apply_version(),
            nodes: self.context.fitness.ranking().all(),
            sizes: self.context.transport.sizes(),
            over_quota: self.context.transport.over_quota(),
        }
    }
}

impl ControlLoop for RoundTimer {
    fn first_trigger(&self) -> Trigger {
        Trigger::Tick(TICK)
    }

    /// Begins a round if one is due.
    async fn step(&mut self) -> Trigger {
        // Cleared before the poll, so that work left over afterwards counts for the next one.
        let is_unfinished = self.context.rounds.take_unfinished();
        self.context.fitness.refresh();
        let has_changed = self.poll_replicas();
        let observation = self.observation();
        if self.pacer.is_due(observation, is_unfinished || has_changed) {
            self.context.rounds.begin();
        }
        Trigger::Tick(TICK)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use holdfast_model::ReplicaId;

    use super::*;

    /// Returns the sight of a node whose copy of range 0 has this revision.
    fn observation(revision: u64) -> Observation {
        Observation {
            state: NodePhase::Serving,
            revision,
            map: Revision(7),
            apply_version: 2,
            nodes: vec![(ObstacleSet::default(), NodeId(1))],
            sizes: BTreeMap::new(),
            over_quota: Vec::new(),
        }
    }

    /// Polls for `time`; returns the number of rounds that were due.
    async fn poll(pacer: &mut RoundPacer, time: Duration, revision: u64, has_work: bool) -> u32 {
        let mut rounds = 0;
        for _ in 0..time.as_millis() / TICK.as_millis() {
            holdfast_runtime::sleep(TICK).await;
            rounds += u32::from(pacer.is_due(observation(revision), has_work));
        }
        rounds
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_follow_each_other_after_a_change_and_are_rare_without_one() {
        let mut pacer = RoundPacer::new();
        let (minute, second) = (Duration::from_secs(60), Duration::from_secs(1));
        for revision in [1, 2] {
            assert_eq!(poll(&mut pacer, second, revision, false).await, 4);
            poll(&mut pacer, ACTIVE_PERIOD, revision, false).await;
            let rounds = poll(&mut pacer, minute, revision, false).await;
            assert!((11..=12).contains(&rounds), "{rounds} a minute");
        }
        assert_eq!(poll(&mut pacer, minute, 2, true).await, 240, "something is left to do");
    }

    /// Polls replicas given as (id, applied entry, whether the members are committed); returns
    /// whether they have changed, and how many were read.
    fn update(replica_states: &mut ReplicaStates, replicas: &[(u64, u64, bool)]) -> (bool, u32) {
        let reads = Cell::new(0);
        let replicas = replicas.iter().map(|&(id, applied, is_committed)| {
            let group = GroupId { range: RangeId(id), replica: ReplicaId(id) };
            (group, (LeaderInfo::default(), LogIndex(applied)), is_committed)
        });
        let has_changed = replica_states.update(replicas, |is_committed, _| {
            reads.set(reads.get() + 1);
            ReplicaState { members: (None, is_committed), ..ReplicaState::default() }
        });
        (has_changed, reads.get())
    }

    #[test]
    fn entries_count_only_if_they_change_a_standing_and_quiet_replicas_are_not_read() {
        let replica_states = &mut ReplicaStates::default();
        assert_eq!(update(replica_states, &[(1, 5, false), (3, 5, false)]), (true, 2));
        assert_eq!(update(replica_states, &[(1, 5, false), (3, 5, false)]), (false, 0));
        assert_eq!(update(replica_states, &[(1, 9, false), (3, 5, false)]), (false, 1), "writes");
        assert_eq!(update(replica_states, &[(1, 10, true), (3, 6, false)]), (true, 2));
        assert_eq!(update(replica_states, &[(1, 10, true), (3, 6, false)]), (false, 0));
    }

    #[test]
    fn a_replica_that_comes_goes_or_is_replaced_is_a_change() {
        let replica_states = &mut ReplicaStates::default();
        for ids in [&[1, 3][..], &[1, 2, 3], &[1, 2], &[1, 4], &[4], &[]] {
            let replicas: Vec<_> = ids.iter().map(|id| (*id, 5, true)).collect();
            assert!(update(replica_states, &replicas).0, "{ids:?}");
            assert_eq!(update(replica_states, &replicas), (false, 0), "{ids:?}");
        }
    }
}
