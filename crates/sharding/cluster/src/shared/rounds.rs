//! The times at which the loops of this crate have their rounds.
//!
//! A round copies the members and settings of every range that is led here, and finds nothing to do
//! most of the time. So a node looks at every [`LOOK`] whether anything has changed that a round
//! depends on, which takes two short reads for a replica without new entries. After a change, a
//! round follows every look for [`RESTLESS`]: nodes count as settled or away only after some
//! seconds, and what has failed is tried again. Otherwise there is one every [`CALM`], in case a
//! change shows in no look.
//!
//! Writes of clients are no such change, unless their keyspace has a quota: a round over a thousand
//! ranges keeps the reactor from its requests for several milliseconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::{LogPosition, RangeConfig};
use holdfast_model::{ClusterMap, LogIndex, NodeId, RangeId, Revision};
use holdfast_replica::{GroupId, Hosted, LeaderInfo};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::RangeSize;

use super::preferences::SETTLED;
use super::ranking::Strain;
use crate::control::{ControlLoop, LOOK, Trigger};
use crate::own_node::Phase;
use crate::shared::Context;

/// Time for which rounds follow every look after the last change.
const RESTLESS: Duration = Duration::from_secs(10);
/// Longest pause between two rounds.
pub(crate) const CALM: Duration = Duration::from_secs(5);

const _: () = assert!(RESTLESS.as_secs() > SETTLED.as_secs());

/// The progress of a replica. Its members, its settings and its leader change only with an entry or
/// a term, so nothing about the range has changed while this is the same.
pub(crate) type ReplicaProgress = (LeaderInfo, LogIndex);

/// Returns the progress of a replica. Cost: two short reads in memory.
pub(crate) fn progress(hosted: &Hosted) -> ReplicaProgress {
    (hosted.replica.leader(), hosted.replica.reader().point().index)
}

/// The state of one replica on which rounds depend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Standing {
    leader: LeaderInfo,
    /// The entry that set the members, and whether it is committed.
    members: (Option<LogPosition>, bool),
    config: Option<RangeConfig>,
    /// The last applied entry if the keyspace has a quota, which any entry may use up.
    applied: Option<LogIndex>,
}

impl Standing {
    fn of(hosted: &Hosted, (leader, applied): ReplicaProgress, map: &ClusterMap) -> Self {
        let keyspace = map.keyspace_with_id(hosted.range.keyspace);
        Self {
            leader,
            members: hosted.replica.membership_position(),
            config: hosted.range_config(),
            applied: keyspace.is_some_and(|keyspace| keyspace.has_quota()).then_some(applied),
        }
    }
}

/// The replicas of the node at the last look, in the order of their ranges.
#[derive(Debug, Default)]
struct Standings(Vec<(GroupId, ReplicaProgress, Standing)>);

impl Standings {
    /// Notes the progress of all replicas, and has `read` return the standing of those that have
    /// made any. Returns whether a standing has changed, or a replica has come or gone.
    fn update<R>(
        &mut self,
        replicas: impl ExactSizeIterator<Item = (GroupId, ReplicaProgress, R)>,
        read: impl Fn(R, ReplicaProgress) -> Standing,
    ) -> bool {
        let mut has_changed = self.0.len() != replicas.len();
        self.0.truncate(replicas.len());
        for (place, (group, progress, replica)) in replicas.enumerate() {
            match self.0.get_mut(place) {
                Some(known) if (known.0, known.1) == (group, progress) => {}
                Some(known) => {
                    let standing = read(replica, progress);
                    has_changed |= (known.0, known.2) != (group, standing);
                    *known = (group, progress, standing);
                }
                None => self.0.push((group, progress, read(replica, progress))),
            }
        }
        has_changed
    }
}

/// Everything else on which a round depends, but for the time and what other nodes have yet to do.
#[derive(Debug, PartialEq, Eq)]
struct Sight {
    state: Phase,
    /// The revision of this node's copy of range 0.
    revision: u64,
    /// The revision of its map, which may come from another node.
    map: Revision,
    apply_version: u32,
    /// The nodes that answer, this one included, with the state of their disks and links.
    nodes: Vec<(Strain, NodeId)>,
    /// The sizes of ranges led elsewhere, of keyspaces with a quota.
    sizes: BTreeMap<RangeId, RangeSize>,
}

/// The decision after each look whether a round is due.
struct Pace {
    seen: Option<Sight>,
    restless_until: Deadline,
    calm_until: Deadline,
}

impl Pace {
    fn new() -> Self {
        let now = Deadline::after(Duration::ZERO);
        Self { seen: None, restless_until: now, calm_until: now }
    }

    /// Whether a round is due, given what the node sees now and whether there is other news: a
    /// replica has changed, or the last rounds have left something to do.
    fn is_due(&mut self, sight: Sight, has_news: bool) -> bool {
        if has_news || self.seen.as_ref() != Some(&sight) {
            self.seen = Some(sight);
            self.restless_until = Deadline::after(RESTLESS);
        }
        let is_due = !self.restless_until.has_passed() || self.calm_until.has_passed();
        if is_due {
            self.calm_until = Deadline::after(CALM);
        }
        is_due
    }
}

/// The loop that decides when the other loops have a round.
pub(crate) struct RoundTimer {
    context: Arc<Context>,
    pace: Pace,
    standings: Standings,
}

impl RoundTimer {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), pace: Pace::new(), standings: Standings::default() }
    }

    /// Returns whether replicas have changed since the last look, as far as it matters to rounds.
    fn look_at_replicas(&mut self) -> bool {
        let (hosted, map) = (self.context.registry.hosted(), self.context.map.load());
        let replicas = hosted.values().map(|hosted| (hosted.group, progress(hosted), hosted));
        self.standings.update(replicas, |hosted, progress| Standing::of(hosted, progress, &map))
    }

    fn sight(&self) -> Sight {
        Sight {
            state: self.context.own.phase(),
            revision: self.context.system_range.peek().revision,
            map: self.context.map.peek().revision,
            apply_version: self.context.versions.apply_version(),
            nodes: self.context.fitness.ranking().all(),
            sizes: self.context.transport.sizes(),
        }
    }
}

impl ControlLoop for RoundTimer {
    fn first_trigger(&self) -> Trigger {
        Trigger::Tick(LOOK)
    }

    /// Begins a round if one is due.
    async fn step(&mut self) -> Trigger {
        // Cleared before the look, so that work left over afterwards counts for the next one.
        let is_unfinished = self.context.rounds.take_unfinished();
        self.context.fitness.look();
        let has_changed = self.look_at_replicas();
        let sight = self.sight();
        if self.pace.is_due(sight, is_unfinished || has_changed) {
            self.context.rounds.begin();
        }
        Trigger::Tick(LOOK)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use holdfast_model::ReplicaId;

    use super::*;

    /// Returns the sight of a node whose copy of range 0 has this revision.
    fn sight(revision: u64) -> Sight {
        Sight {
            state: Phase::Serving,
            revision,
            map: Revision(7),
            apply_version: 2,
            nodes: vec![(Strain::default(), NodeId(1))],
            sizes: BTreeMap::new(),
        }
    }

    /// Looks for `time`; returns the number of rounds that were due.
    async fn look(pace: &mut Pace, time: Duration, revision: u64, goes_on: bool) -> u32 {
        let mut rounds = 0;
        for _ in 0..time.as_millis() / LOOK.as_millis() {
            holdfast_runtime::sleep(LOOK).await;
            rounds += u32::from(pace.is_due(sight(revision), goes_on));
        }
        rounds
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_follow_each_other_after_a_change_and_are_rare_without_one() {
        let mut pace = Pace::new();
        let (minute, second) = (Duration::from_secs(60), Duration::from_secs(1));
        for revision in [1, 2] {
            assert_eq!(look(&mut pace, second, revision, false).await, 4);
            look(&mut pace, RESTLESS, revision, false).await;
            let rounds = look(&mut pace, minute, revision, false).await;
            assert!((11..=12).contains(&rounds), "{rounds} a minute");
        }
        assert_eq!(look(&mut pace, minute, 2, true).await, 240, "something is left to do");
    }

    /// Looks at replicas given as (id, applied entry, whether the members are committed); returns
    /// whether they have changed, and how many were read.
    fn update(standings: &mut Standings, replicas: &[(u64, u64, bool)]) -> (bool, u32) {
        let reads = Cell::new(0);
        let replicas = replicas.iter().map(|&(id, applied, is_committed)| {
            let group = GroupId { range: RangeId(id), replica: ReplicaId(id) };
            (group, (LeaderInfo::default(), LogIndex(applied)), is_committed)
        });
        let has_changed = standings.update(replicas, |is_committed, _| {
            reads.set(reads.get() + 1);
            Standing { members: (None, is_committed), ..Standing::default() }
        });
        (has_changed, reads.get())
    }

    #[test]
    fn entries_count_only_if_they_change_a_standing_and_quiet_replicas_are_not_read() {
        let standings = &mut Standings::default();
        assert_eq!(update(standings, &[(1, 5, false), (3, 5, false)]), (true, 2));
        assert_eq!(update(standings, &[(1, 5, false), (3, 5, false)]), (false, 0));
        assert_eq!(update(standings, &[(1, 9, false), (3, 5, false)]), (false, 1), "writes");
        assert_eq!(update(standings, &[(1, 10, true), (3, 6, false)]), (true, 2));
        assert_eq!(update(standings, &[(1, 10, true), (3, 6, false)]), (false, 0));
    }

    #[test]
    fn a_replica_that_comes_goes_or_is_replaced_is_a_change() {
        let standings = &mut Standings::default();
        for ids in [&[1, 3][..], &[1, 2, 3], &[1, 2], &[1, 4], &[4], &[]] {
            let replicas: Vec<_> = ids.iter().map(|id| (*id, 5, true)).collect();
            assert!(update(standings, &replicas).0, "{ids:?}");
            assert_eq!(update(standings, &replicas), (false, 0), "{ids:?}");
        }
    }
}
