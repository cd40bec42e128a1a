//! Keeps a node unready until its replicas have caught up, so that it is safe to stop the next
//! node.
//!
//! A rolling restart stops one node after another, each as soon as all are ready. Suppose that a
//! range (shard) has voters on A, B and C, and A has just restarted, 10,000 entries behind. If B
//! stopped now, the range could commit nothing until A had caught up. So A stays unready until no
//! range lacks the redundancy that its stop took away.
//!
//! Afterwards, the node waits again if one of its voters is *interrupted*, but only for that range.
//! That happens in three cases:
//! * No voter of this node can append to its log. `stall` returns the reason.
//! * It is cut off: without the nodes that are *away* (unreachable for more than a moment), the
//!   voters are no majority. `Margin` computes how many voters a range can still lose.
//! * It is damaged, and so was taken out of service (*retired*).
//!
//! The node finds its ranges in the *map*, its cached list of ranges and their replicas. Range 0
//! stores the original, and has to confirm that the copy is current. A *newcomer* is a node that
//! has never been ready since it joined. It may be the replacement of a lost node, so it also waits
//! until the replicas of unreachable nodes have been replaced.
//!
//! Invariants:
//! * A voter counts as caught up only after a linearizable read of its own: it then holds
//!   everything that was committed before the start.
//! * No wait for data has a time limit. A range that stays without a leader is left out, but only
//!   while it has none: its outage must not take the node's other ranges out of service.
//! * Once a node has been ready, it waits only for ranges that remain available without it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join_all, join3};
use holdfast_env::defect;
use holdfast_health::{Availability, count, voters};
use holdfast_model::{
    ClusterMap, Margin, NodeId, RangeDescriptor, RangeId, ReplicaId, ReplicaRole,
};
use holdfast_replica::{GroupId, HostedReplica, ReadLevel, ReadRequest};
use holdfast_runtime::{Deadline, sleep, timeout};

use super::Health;
use super::margins::ReplicationTargets;
use crate::shared::voters::votes;
use crate::system_range::POLL;

/// Time without a leader after which a range no longer keeps the node from being ready.
const LEADERLESS_MAX: Duration = Duration::from_secs(60);
/// Initial timeout of the read that proves that a voter has caught up. It grows with the wait,
/// because slow syncs delay every read.
const READ_MIN: Duration = Duration::from_secs(2);
/// Longest deadline of a read, and so the greatest lag of a replica that counts as caught up.
const READ_MAX: Duration = Duration::from_secs(15);
/// The number of voters with which a range has one to spare.
const VOTERS_SAFE: usize = 3;
/// Maximum number of reads in flight.
const READS_MAX: usize = 256;
/// Longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The reasons why a node has not caught up, one sentence for each range.
#[derive(Debug, Default)]
pub(super) struct UnreadyReasons {
    /// Its own voters have not caught up.
    pub(super) replicas: Vec<String>,
    /// Ranges have lost a voter that has not been replaced yet.
    pub(super) repairs: Vec<String>,
    /// Ranges have yet to gain the voters with which they survive a stop.
    pub(super) growth: Vec<String>,
    /// The ranges that were left out, because they are unavailable.
    outages: BTreeSet<RangeId>,
}

/// The state of this node's wait.
#[derive(Debug, Default)]
pub(super) struct CatchUpProgress {
    /// The ranges in which a voter was interrupted; `None` after a start, when all ranges count.
    interrupted: Option<BTreeSet<RangeId>>,
    /// Whether the cluster map was confirmed by range 0, which stores it, since the start or since
    /// that range was unreachable.
    is_map_current: bool,
    /// Whether the node has never been ready since it joined.
    is_newcomer: bool,
    /// The voters on this node that have completed their read.
    caught_up: BTreeSet<ReplicaId>,
    /// The damaged replicas that all nodes report, if this one has any.
    damaged: BTreeSet<ReplicaId>,
    /// The time since which each range has had no leader that this node knows of.
    leaderless: BTreeMap<RangeId, Duration>,
}

impl Health {
    /// Returns what the node still waits for; if that is nothing, it has caught up. Cost until
    /// then: a pass over all ranges.
    pub(super) fn waits(&self) -> UnreadyReasons {
        let is_stalled = self.stall().is_some();
        let mut guard = self.progress.lock();
        self.note_interruptions(&mut guard, is_stalled);
        let Some(progress) = guard.as_mut() else { return UnreadyReasons::default() };
        let waits = self.waits_with(progress);
        let UnreadyReasons { replicas, repairs, growth, outages } = &waits;
        if [replicas, repairs, growth].iter().all(|reasons| reasons.is_empty()) {
            if outages.is_empty() {
                // No `CatchUpProgress` means that the node has caught up.
                *guard = None;
            } else if progress.is_map_current {
                progress.interrupted = Some(outages.clone());
            }
        }
        waits
    }

    /// Marks the voters that were interrupted as no longer caught up.
    fn note_interruptions(&self, progress: &mut Option<CatchUpProgress>, is_stalled: bool) {
        if let Some(first) = progress.as_mut().filter(|progress| progress.interrupted.is_none()) {
            if is_stalled {
                *first = CatchUpProgress {
                    is_newcomer: first.is_newcomer,
                    ..CatchUpProgress::default()
                };
            }
            return;
        }
        let (map, retired, mut away) =
            (self.context.map.load(), self.context.registry.retired(), self.unreachable());
        away.retain(|node| self.context.transport.is_away(*node));
        if !is_stalled && retired.is_empty() && away.is_empty() {
            return;
        }
        for range in map.ranges.values() {
            let own = range.replica_on(self.context.own.id()).map(|replica| replica.id);
            let reached = Margin::of(voters(range).map(|node| ((), !away.contains(&node))));
            // `spare_voters` is `None` if the reachable voters are no majority.
            let is_absent = is_stalled || reached.spare_voters.is_none();
            let is_damaged = retired.iter().any(|group| group.range == range.id);
            if is_damaged || is_absent && (own.is_some() || range.id == RangeId(0)) {
                let progress = progress.get_or_insert_with(|| CatchUpProgress {
                    is_map_current: true,
                    ..CatchUpProgress::default()
                });
                progress.interrupted.get_or_insert_default().insert(range.id);
                progress.is_map_current &= !is_absent || range.id != RangeId(0);
                progress.leaderless.remove(&range.id);
                progress.caught_up.remove(&own.unwrap_or_default());
            }
        }
    }

    /// Checks whether the voters have caught up, whenever the node has to wait for them. Never
    /// returns.
    pub(crate) async fn track_catch_up(self: Arc<Self>) {
        let mut maps = self.context.map.watch();
        // It fails only without a sender, which the cache holds.
        let _ = maps.wait_for(|map| map.revision.0 > 0).await.is_ok();
        let files = self.context.files.clone();
        // If the file cannot be read, assume a newcomer, which waits for more.
        let mut is_newcomer =
            !matches!(self.context.pool.run(move || files.is_newcomer()).await, Ok(Ok(false)));
        self.update(|progress| progress.is_newcomer = is_newcomer);
        // The shared signal that wakes the control loops.
        let mut rounds = self.context.rounds.subscribe();
        loop {
            let began = self.context.clock.monotonic();
            while self.progress.lock().is_some() && self.stall().is_none() {
                let waited = self.context.clock.monotonic().saturating_sub(began);
                let limit = (waited / 4).clamp(READ_MIN, READ_MAX);
                self.note_leaders();
                join3(self.confirm_map(limit), self.confirm_voters(limit), self.note_damage())
                    .await;
                self.waits();
                if self.update(|progress| progress.interrupted.is_some()) == Some(true) {
                    // The outage of a range can last for days.
                    rounds.due().await;
                }
                sleep(POLL).await;
                // A timeout only starts the next round.
                let _ = timeout((waited / 100).min(PAUSE_MAX), maps.changed()).await;
            }
            let files = self.context.files.clone();
            if self.update(|_| ()).is_none()
                && std::mem::take(&mut is_newcomer)
                && let Ok(Err(error)) =
                    self.context.pool.run(move || files.set_newcomer(false)).await
            {
                tracing::warn!(%error, "cannot record that the node has its data; check the disk");
            }
            rounds.due().await;
            self.waits();
        }
    }

    fn waits_with(&self, progress: &CatchUpProgress) -> UnreadyReasons {
        let map = self.context.map.load();
        let mut waits = UnreadyReasons::default();
        let mut awaited: BTreeMap<_, _> = map.ranges.iter().map(|(id, one)| (*id, one)).collect();
        if let Some(interrupted) = &progress.interrupted {
            awaited.retain(|id, _| interrupted.contains(id));
            waits.outages.extend(awaited.keys());
            awaited.retain(|_, range| self.continues_elsewhere(progress, range));
            waits.outages.retain(|id| !awaited.contains_key(id));
        }
        if !progress.is_map_current && self.is_in_outage(progress, &map, RangeId(0)) {
            waits.outages.insert(RangeId(0));
        } else if !progress.is_map_current && !waits.outages.contains(&RangeId(0)) {
            waits.replicas.push("range 0 has not confirmed the cluster map yet".to_owned());
        }
        let closed = self.context.registry.not_running();
        let retired = self.context.registry.retired();
        let mut unopened = Vec::new();
        let own_voters = self.own_voters(&map);
        for (range, group) in own_voters.iter().filter(|one| awaited.contains_key(&one.0.id)) {
            let name = || format!("replica {} of range {}", group.replica.0, range.id.0);
            if retired.contains(group) {
                // Without an intact voter, there is no repair to wait for and no copy to protect.
                let mut all = range.replicas.iter().filter(|one| one.role == ReplicaRole::Voter);
                let has_source = all.any(|one| !progress.damaged.contains(&one.id));
                let need = "which needs a majority of its range; see `holdfast cluster status`";
                let reason = || format!("{} is damaged and awaits a repair, {need}", name());
                waits.repairs.extend(has_source.then(reason));
            } else if let Some(why) = closed.get(group) {
                unopened.push(format!("{} is not open yet: {why}", name()));
            } else if progress.caught_up.contains(&group.replica) {
                continue;
            } else if self.is_led(range.id) {
                waits.replicas.push(format!("{} has not caught up yet", name()));
            } else if self.is_in_outage(progress, &map, range.id) {
                waits.outages.insert(range.id);
            } else {
                waits.replicas.push(format!("range {} has no known leader", range.id.0));
            }
        }
        waits.replicas.splice(..0, unopened);
        // `defect!` is a seeded bug that only tests enable: an empty or lagging node is ready.
        if !defect!(READY_WITHOUT_DATA) {
            self.note_missing_voters(&map, awaited.into_values(), progress.is_newcomer, &mut waits);
        }
        waits
    }

    /// Whether the margin of `range` has a majority without this node. If not, all of its nodes may
    /// have been interrupted in it, and one range would take them out of service.
    fn continues_elsewhere(&self, progress: &CatchUpProgress, range: &RangeDescriptor) -> bool {
        let own = range.replica_on(self.context.own.id()).map(|replica| replica.id);
        if self.is_led(range.id) {
            let leads =
                self.context.registry.hosted().get(&range.id).is_some_and(|one| one.leads());
            return !leads || own.is_some_and(|own| progress.caught_up.contains(&own));
        }
        let voters = range.replicas.iter().filter(|one| one.role == ReplicaRole::Voter);
        let syncs =
            |node| self.context.transport.is_connected(node) && node != self.context.own.id();
        let voters = voters.map(|one| ((), syncs(one.node) && !progress.damaged.contains(&one.id)));
        Margin::of(voters).spare_voters.is_some()
    }

    /// Adds the ranges that lack a voter although no other node's readiness probe fails for it.
    ///
    /// A node that is merely down is no reason to wait: its own probe fails. But no probe fails for
    /// a node whose volume was replaced, so the probe of its replacement has to. That is any node
    /// at its peer address, or a newcomer, which may replace it at another address.
    fn note_missing_voters<'a>(
        &self,
        map: &ClusterMap,
        ranges: impl Iterator<Item = &'a RangeDescriptor>,
        is_newcomer: bool,
        waits: &mut UnreadyReasons,
    ) {
        let (own, targets) =
            (self.context.own.id(), ReplicationTargets::of(&self.context.system_range.load()));
        let address = |node| map.nodes.get(&node).map(|one| one.peer_address.to_lowercase());
        let may_replace =
            is_newcomer && address(own).is_some_and(|own| targets.zones.contains_key(&own));
        for range in ranges {
            let (id, votes_here) = (range.id.0, voters(range).any(|node| node == own));
            let mut away = voters(range)
                .filter(|node| *node != own && !self.context.transport.is_connected(*node));
            let lost =
                away.find(|node| address(*node) == address(own) || may_replace && !votes_here);
            waits.repairs.extend(lost.map(|NodeId(node)| {
                format!("range {id} has not replaced its replica on node {node} yet")
            }));
            let present = voters(range).count();
            if !votes_here && present < VOTERS_SAFE && targets.voters(range.keyspace) >= VOTERS_SAFE
            {
                waits.growth.push(format!("range {id} has {present} of {VOTERS_SAFE} voters"));
            }
        }
    }

    /// Returns this node's voters, including those that it has yet to create or open, and those
    /// whose vote is not published yet.
    fn own_voters<'a>(&self, map: &'a ClusterMap) -> Vec<(&'a RangeDescriptor, GroupId)> {
        let own = self.context.own.id();
        let hosted = self.context.registry.hosted();
        let found = map.ranges.values().filter_map(|range| {
            let published = range.replica_on(own).filter(|one| one.role == ReplicaRole::Voter);
            let published = published.map(|one| GroupId { range: range.id, replica: one.id });
            let running = || hosted.get(&range.id).filter(|one| votes(one)).map(|one| one.group);
            Some((range, published.or_else(running)?))
        });
        found.collect()
    }

    fn is_led(&self, range: RangeId) -> bool {
        self.context.registry.hosted().get(&range).is_some_and(|hosted| hosted.replica.is_led())
    }

    /// Whether a range has had no leader for long, and does not just have one that this node cannot
    /// reach.
    fn is_in_outage(&self, progress: &CatchUpProgress, map: &ClusterMap, range: RangeId) -> bool {
        let is_long = |since: &Duration| {
            self.context.clock.monotonic().saturating_sub(*since) > LEADERLESS_MAX
        };
        if self.is_led(range) || !progress.leaderless.get(&range).is_some_and(is_long) {
            return false;
        }
        let view = self.context.fitness.view();
        let nodes: BTreeSet<_> = map.ranges.get(&range).into_iter().flat_map(voters).collect();
        // A voter that does not run hears no leader, even if there is one.
        let listens =
            !nodes.contains(&view.own) || self.context.registry.hosted().contains_key(&range);
        listens && nodes.iter().all(|node| view.reaches(*node))
            || view.elsewhere(nodes) != Availability::Writable
    }

    fn note_leaders(&self) {
        let now = self.context.clock.monotonic();
        let map = self.context.map.load();
        let own = self.own_voters(&map).into_iter().map(|(range, _)| range.id);
        let leaderless = own.chain([RangeId(0)]).filter(|range| !self.is_led(*range));
        self.update(|progress| {
            let since = |range| progress.leaderless.get(&range).copied().unwrap_or(now);
            progress.leaderless = leaderless.map(|range| (range, since(range))).collect();
        });
    }

    async fn note_damage(&self) {
        if self.context.registry.retired().is_empty() {
            return;
        }
        let nodes: Vec<_> = self.context.map.peek().nodes.keys().copied().collect();
        let reports =
            join_all(nodes.into_iter().map(|node| self.context.reporter.report_of(node))).await;
        let damaged = reports.into_iter().flatten().flat_map(|report| report.damaged_replica_ids);
        self.update(|progress| progress.damaged = damaged.map(ReplicaId).collect());
    }

    /// Refreshes the map: the saved one lacks the ranges that were created while the node was down.
    async fn confirm_map(&self, limit: Duration) {
        if self.update(|progress| progress.is_map_current) == Some(false)
            && self.context.metadata_watcher.catch_up(Deadline::after(limit)).await.is_ok()
            && self.context.system_range.peek().cluster.is_some()
        {
            let (map, hosted) = (self.context.map.load(), self.context.registry.hosted());
            let own = self.own_voters(&map).into_iter().map(|(range, _)| range.id);
            let missed = own.filter(|range| !hosted.contains_key(range));
            self.update(|progress| {
                progress.is_map_current = true;
                progress.interrupted.as_mut().map(|interrupted| interrupted.extend(missed))
            });
        }
    }

    async fn confirm_voters(&self, limit: Duration) {
        let hosted = self.context.registry.hosted();
        let due = self.update(|progress| {
            let open = hosted.values().filter(|h| !progress.caught_up.contains(&h.group.replica));
            let interrupted = progress.interrupted.as_ref();
            let open = open.filter(|h| interrupted.is_none_or(|all| all.contains(&h.group.range)));
            open.filter(|h| votes(h) && h.replica.is_led()).cloned().collect::<Vec<_>>()
        });
        let due = futures_util::stream::iter(due.unwrap_or_default());
        due.for_each_concurrent(READS_MAX, |hosted| self.confirm(hosted, limit)).await;
    }

    async fn confirm(&self, hosted: Arc<HostedReplica>, limit: Duration) {
        let level =
            if defect!(READY_WITHOUT_DATA) { ReadLevel::Follower } else { ReadLevel::Linearizable };
        let request = ReadRequest::new(level, Deadline::after(limit));
        let Ok(view) = hosted.replica.read(&request).await else { return };
        let map = self.context.map.load();
        // After a split that the map lacks, half of the data is in a range that nothing waits for.
        let is_whole = map.ranges.get(&hosted.group.range).is_some_and(|r| r.epoch >= view.epoch);
        self.update(|progress| {
            if is_whole || !progress.is_map_current && self.is_in_outage(progress, &map, RangeId(0))
            {
                progress.caught_up.insert(hosted.group.replica);
            }
        });
    }

    /// Calls `change`, unless the node has caught up.
    fn update<T>(&self, change: impl FnOnce(&mut CatchUpProgress) -> T) -> Option<T> {
        self.progress.lock().as_mut().map(change)
    }
}

/// Returns the result of a check that fails for these `reasons`.
pub(super) fn check_result(reasons: &[String]) -> Result<(), String> {
    match reasons {
        [] => Ok(()),
        [one] => Err(one.clone()),
        [first, rest @ ..] => Err(format!("{first} (and {})", count(rest.len(), "more reason"))),
    }
}
