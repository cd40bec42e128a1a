//! Quiescence: an idle range (one shard) *sleeps*, and costs neither timer ticks nor heartbeats of
//! its own.
//!
//! At every heartbeat interval, each reactor (a thread that runs replicas) sends every other node
//! one *shared heartbeat*, which lists the idle ranges that it leads. Once every reachable member
//! has accepted it and is known to hold the whole log, the leader *parks*: it stops openraft's
//! timers. The shared heartbeat then replaces the range's own. It carries the range's clock, keeps
//! followers from campaigning, and shows the leader that it still has their support.
//!
//! The leader wakes up for a lease read, an entry or a change of members, if a member refuses or
//! does not respond, and if a node comes back. It confirms linearizable reads without waking up.
//! Its followers wake up if they do not hear from it for as long as an ordinary election takes to
//! begin, or at once if its node is lost.
//!
//! For example, A leads range 7, which has had no write for two seconds. A lists it in the shared
//! heartbeats to B and C. Both accept, and A parks at the next interval. A minute later a put
//! arrives. A's leader lease has long expired, so A resumes its timers, has a quorum confirm it,
//! and then proposes the put.
//!
//! Invariants:
//! * No read or write relies on a shared heartbeat. openraft's lease expires while its leader
//!   sleeps, and a quorum renews it for the first read or entry.
//! * A follower that has accepted a shared heartbeat neither campaigns nor votes for the length of
//!   a lease, unless its leader transfers the leadership. So a partitioned voter cannot depose a
//!   sleeping leader.
//! * A node of an earlier release does not respond, so no leader with a member there sleeps.
//!
//! Source: the quiescence of CockroachDB's ranges, and TiKV's hibernating regions. Here the
//! agreement to sleep is renewed at every interval, so that no side relies on one that the other
//! has lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, defect, squeezed};
use holdfast_model::{NodeId, ReplicaId, Term};
use holdfast_wire::peer::v1 as peer;
use openraft::LinearizerOption;
use openraft::async_runtime::WatchReceiver;
use smallvec::SmallVec;

use crate::awake::AwakeRanges;
use crate::leadership::Role;
use crate::options::Timings;
use crate::raft::RaftHandle;
use crate::raft::network::NetworkShared;
use crate::raft::timers::Timers;
use crate::replica::{Replica, ReplicaState};

/// Time without lease reads and entries after which a leader starts to send shared heartbeats.
const IDLE_MIN: Duration = Duration::from_secs(2);

/// A member other than the leader.
#[derive(Clone, Copy, Debug)]
struct Member {
    node: NodeId,
    votes: bool,
    /// Sending time of the latest shared heartbeat that it has accepted.
    accepted_at: Option<Duration>,
}

/// An idle range, and the responses of its members.
#[derive(Debug)]
struct IdleRange {
    term: Term,
    /// Index of the last entry, which is applied here.
    index: u64,
    members: BTreeMap<ReplicaId, Member>,
}

impl IdleRange {
    /// Returns the latest sending time of a shared heartbeat such that a quorum, counting the
    /// leader, has accepted that one or a later one.
    fn quorum_at(&self) -> Option<Duration> {
        let voters = self.members.values().filter(|member| member.votes);
        let mut accepted: SmallVec<[_; 4]> = voters.map(|member| member.accepted_at).collect();
        accepted.sort_unstable();
        match accepted.len().div_ceil(2) {
            0 => Some(Duration::MAX),
            needed => accepted.get(accepted.len() - needed).copied().flatten(),
        }
    }

    /// Whether every member that can be reached, and a quorum, has accepted since `since`.
    fn allows_sleep(&self, since: Duration, is_connected: impl Fn(NodeId) -> bool) -> bool {
        let mut reachable = self.members.values().filter(|member| is_connected(member.node));
        self.quorum_at() >= Some(since) && reachable.all(|member| member.accepted_at >= Some(since))
    }
}

/// The sleep state of one replica, with openraft's timers.
pub(crate) struct Sleep {
    raft: RaftHandle,
    pub(crate) timers: Timers,
    network: Arc<NetworkShared>,
    clock: Arc<dyn Clock>,
    timings: Timings,
    idle_min: Duration,
    awake_ranges: Arc<AwakeRanges>,
    /// Whether the next entry has a request. The replica's own commands keep no range awake.
    has_request: AtomicBool,
    /// `None` while the range is busy. A lock, since responses arrive on other threads.
    idle: Mutex<Option<IdleRange>>,
    /// Whether this replica leads and sleeps. Changes under the lock.
    is_asleep: AtomicBool,
    /// Whether openraft's lease may have expired because the leader slept.
    has_slept: AtomicBool,
    /// Time of the last lease read or entry, monotonic nanoseconds.
    busy_at_nanos: AtomicU64,
    /// The latest term in which this leader began a transfer. It then sends no shared heartbeats,
    /// so that another leader is elected if the successor does not take over.
    transfer_term: AtomicU64,
    /// Whether the last message of the leader was a shared heartbeat.
    is_leader_idle: AtomicBool,
}

impl Sleep {
    pub(crate) fn new(
        raft: &RaftHandle,
        network: &Arc<NetworkShared>,
        clock: &Arc<dyn Clock>,
        awake_ranges: Arc<AwakeRanges>,
    ) -> Arc<Self> {
        network.acks.follow(raft);
        Arc::new(Self {
            raft: raft.clone(),
            timers: Timers::new(raft.clone()),
            network: network.clone(),
            clock: clock.clone(),
            timings: network.timings.clone(),
            awake_ranges,
            has_request: AtomicBool::new(false),
            // `squeezed!` returns the first value, unless a simulation selects the second.
            idle_min: squeezed!("calm before sleep", IDLE_MIN, Duration::from_millis(200)),
            idle: Mutex::default(),
            is_asleep: AtomicBool::new(false),
            has_slept: AtomicBool::new(false),
            busy_at_nanos: AtomicU64::new(0),
            transfer_term: AtomicU64::new(0),
            is_leader_idle: AtomicBool::new(false),
        })
    }

    /// Notes that the range has work, and wakes its leader.
    pub(crate) fn note_activity(&self) {
        self.note_busy();
        // If it falls asleep at this moment, it wakes up at the next heartbeat interval, before its
        // lease has expired.
        if self.is_asleep() {
            self.wake(&mut self.idle.lock());
        }
    }

    /// Notes that a request is about to be proposed.
    pub(crate) fn note_request(&self) {
        self.has_request.store(true, Ordering::Relaxed);
    }

    /// Wakes the leader for an entry. openraft accepts entries only while a quorum has responded
    /// within the lease, so a leader that has slept has a quorum confirm it first.
    pub(crate) async fn wake_for_entry(&self) {
        if self.has_request.swap(false, Ordering::Relaxed) {
            self.awake_ranges.note_entry(self.network.range);
        }
        self.note_activity();
        if !self.has_slept() {
            return;
        }
        let option = LinearizerOption::new(Some(self.timings.lease_ack_age_max()), true);
        let option = option.with_wait_timeout(self.timings.election_min);
        let expedite_heartbeats = self.network.expedite_heartbeats();
        // Boxed: the task that packs entries lives as long as the replica.
        let renewed = Box::pin(self.raft.get_read_linearizer(option)).await.is_ok();
        drop(expedite_heartbeats);
        // If that failed, openraft refuses the entry.
        if renewed {
            self.has_slept.store(false, Ordering::Release);
        }
    }

    /// Returns the latest term in which this replica began a leadership transfer; 0 if none.
    pub(crate) fn transfer_term(&self) -> Term {
        Term(self.transfer_term.load(Ordering::Acquire))
    }

    /// Notes that this leader begins a transfer: it no longer keeps its followers from campaigning.
    pub(crate) fn note_transfer(&self) {
        self.transfer_term.store(self.network.leadership.info().term.0, Ordering::Release);
        self.note_activity();
    }

    /// Whether openraft's lease may have expired because the leader slept.
    pub(crate) fn has_slept(&self) -> bool {
        self.has_slept.load(Ordering::Acquire)
    }

    /// Whether this replica leads and sleeps.
    pub(crate) fn is_asleep(&self) -> bool {
        self.is_asleep.load(Ordering::Acquire)
    }

    /// Resumes the timers, unless this replica leads and sleeps.
    pub(crate) fn unpark(&self) {
        self.timers.unpark_unless(|| self.is_asleep());
    }

    /// Notes a message of the leader: a shared heartbeat if `is_quiescent`, or else one of its own.
    pub(crate) fn note_leader(&self, is_quiescent: bool) {
        // Read first, since every append comes here.
        if self.is_leader_idle() != is_quiescent {
            self.is_leader_idle.store(is_quiescent, Ordering::Release);
        }
    }

    /// Whether the last message of the leader was a shared heartbeat.
    pub(crate) fn is_leader_idle(&self) -> bool {
        self.is_leader_idle.load(Ordering::Acquire)
    }

    /// Whether this replica leads and sleeps, or follows a leader that does.
    pub(crate) fn is_quiescent(&self) -> bool {
        // One that was elected in place of a leader that slept has not heard from another since.
        self.is_asleep() || self.is_leader_idle() && !self.network.leadership.is_leader()
    }

    /// Returns the time for which a follower needs no election timer after a message of its leader.
    ///
    /// openraft does not know of shared heartbeats: after one, it campaigns as soon as its timer
    /// runs. So the timer resumes when the campaign may begin.
    pub(crate) fn silence_max(&self) -> Duration {
        if self.is_leader_idle() {
            self.timings.election_max + self.timings.election_min
        } else {
            self.timings.election_min / 2
        }
    }

    fn note_busy(&self) {
        let now = u64::try_from(self.clock.monotonic().as_nanos()).unwrap_or(u64::MAX);
        self.busy_at_nanos.store(now, Ordering::Release);
    }

    /// Whether the range has been idle for a while, has begun no transfer, and is not kept awake.
    fn wants_sleep(&self, term: Term) -> bool {
        let busy_at = Duration::from_nanos(self.busy_at_nanos.load(Ordering::Acquire));
        self.clock.monotonic().saturating_sub(busy_at) >= self.idle_min
            && self.transfer_term.load(Ordering::Acquire) != term.0
            && !self.awake_ranges.contains(self.network.range)
    }

    fn wake(&self, idle: &mut Option<IdleRange>) {
        *idle = None;
        if self.is_asleep.swap(false, Ordering::AcqRel) {
            self.unpark();
        }
    }

    /// Returns the heartbeats to share now. Puts the leader to sleep, or wakes it, depending on the
    /// responses to earlier ones.
    fn shared_heartbeats(&self, may_sleep: bool) -> Vec<(NodeId, peer::SleepingRange)> {
        let term = self.network.leadership.info().term;
        let mut idle = self.idle.lock();
        assert!(idle.is_some() || !self.is_asleep(), "only the leader of an idle range sleeps");
        if !may_sleep || !self.wants_sleep(term) {
            self.wake(&mut idle);
            return Vec::new();
        }
        let end = self.network.tail.end();
        if idle.as_ref().is_none_or(|idle| (idle.term, idle.index) != (term, end)) {
            self.wake(&mut idle);
            *idle = self.idle_range(term, end);
        }
        let Some(known) = idle.as_ref() else { return Vec::new() };
        // One response may be missed.
        let since = self.clock.monotonic().saturating_sub(self.timings.heartbeat * 5 / 2);
        let allows_sleep = known.allows_sleep(since, |node| self.network.peers.is_connected(node))
            && (self.is_asleep() || self.knows_followers(known));
        let shared = self.shared(known);
        if allows_sleep {
            if !self.is_asleep.swap(true, Ordering::AcqRel) {
                holdfast_env::sometimes!(LEADER_SLEPT);
                self.has_slept.store(true, Ordering::Release);
            }
            self.timers.park();
        } else if self.is_asleep() {
            self.note_busy();
            self.wake(&mut idle);
        }
        shared
    }

    /// Returns the members if the range is idle: everything up to the end of the log is applied.
    fn idle_range(&self, term: Term, end: u64) -> Option<IdleRange> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let [voters] = membership.get_joint_config().as_slice() else { return None };
        let own = self.network.replica;
        if metrics.last_applied.map(|id| id.index) != Some(end) || !voters.contains(&own) {
            return None;
        }
        let others = membership.nodes().filter(|(id, _)| **id != own);
        let members = others.map(|(id, host)| {
            (*id, Member { node: host.0, votes: voters.contains(id), accepted_at: None })
        });
        Some(IdleRange { term, index: end, members: members.collect() })
    }

    /// Whether openraft knows that every reachable member holds the whole log. Otherwise the status
    /// of a sleeping range would show members that lack entries.
    fn knows_followers(&self, idle: &IdleRange) -> bool {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = |id: &ReplicaId| metrics.replication.as_ref()?.get(id).copied().flatten();
        let lacks = |id: &ReplicaId| matched(id).is_none_or(|last| last.index < idle.index);
        let mut lacking = idle.members.iter().filter(|(id, _)| lacks(id));
        lacking.all(|(_, member)| !self.network.peers.is_connected(member.node))
    }

    fn shared(&self, idle: &IdleRange) -> Vec<(NodeId, peer::SleepingRange)> {
        let clock_ms = (self.network.time)();
        let to = |(id, member): (&ReplicaId, &Member)| {
            let range = peer::SleepingRange {
                range_id: self.network.range.0,
                from_replica: self.network.replica.0,
                to_replica: id.0,
                term: idle.term.0,
                index: idle.index,
                clock_ms,
            };
            (member.node, range)
        };
        idle.members.iter().map(to).collect()
    }

    /// Notes the response to a heartbeat that was shared at `sent_at`.
    fn note_response(&self, shared: peer::SleepingRange, sent_at: Duration, is_accepted: bool) {
        let mut idle = self.idle.lock();
        let is_current =
            |idle: &&mut IdleRange| (idle.term.0, idle.index) == (shared.term, shared.index);
        let Some(known) = idle.as_mut().filter(is_current) else { return };
        if is_accepted {
            if let Some(member) = known.members.get_mut(&ReplicaId(shared.to_replica)) {
                member.accepted_at = member.accepted_at.max(Some(sent_at));
            }
            if let Some(quorum_at) = known.quorum_at() {
                self.network.acks.note_shared(known.term, quorum_at.min(sent_at));
            }
        } else if self.is_asleep() {
            self.note_busy();
            self.wake(&mut idle);
        }
    }
}

impl ReplicaState {
    /// Whether a leader that sleeps, or did a moment ago, has this replica's support, which
    /// openraft does not know of.
    pub(crate) fn supports_idle_leader(&self) -> bool {
        let lease = self.options.timings.election_max;
        match self.leadership.info().role {
            Role::Leader => self.network.acks.shared_ago().is_some_and(|ago| ago < lease),
            _ => self.sleep.is_leader_idle() && self.since_leader_contact() < lease,
        }
    }
}

impl Replica {
    /// Returns this range's part of the heartbeats that its node shares with others, by node; empty
    /// unless this replica leads and is idle. Must be called at every heartbeat interval, and the
    /// responses passed to [`Replica::note_shared_heartbeat`]: they decide whether the leader
    /// sleeps.
    pub fn shared_heartbeats(&self) -> Vec<(NodeId, peer::SleepingRange)> {
        let inner = &self.inner;
        let leads = inner.leadership.is_leader();
        if !leads && !inner.sleep.is_asleep() {
            return Vec::new();
        }
        // A leader without responses stops sending, so that its followers elect another.
        let has_recent_quorum = inner.network.acks.has_recent_quorum();
        inner.sleep.shared_heartbeats(leads && has_recent_quorum && inner.check_ready().is_ok())
    }

    /// Notes whether a member has accepted its part of a heartbeat that was shared at `sent_at` by
    /// the node's monotonic clock.
    pub fn note_shared_heartbeat(
        &self,
        shared: peer::SleepingRange,
        sent_at: Duration,
        is_accepted: bool,
    ) {
        self.inner.sleep.note_response(shared, sent_at, is_accepted);
    }

    /// Serves this replica's part of a heartbeat that `node` shares. Returns whether it accepts:
    /// whether it follows that leader and has applied as much. It then neither campaigns nor votes
    /// for the length of a lease.
    pub fn accept_shared_heartbeat(&self, node: NodeId, shared: peer::SleepingRange) -> bool {
        let inner = &self.inner;
        let info = inner.leadership.info();
        let leader = Some((ReplicaId(shared.from_replica), node));
        let follows = matches!(info.role, Role::Follower | Role::Learner)
            && (info.leader, info.term.0) == (leader, shared.term);
        let is_caught_up = *inner.progress.applied.borrow() >= shared.index;
        if !follows || !is_caught_up || inner.check_ready().is_err() {
            return false;
        }
        inner.sleep.note_leader(true);
        inner.note_leader_contact();
        // `defect!` is true only if a test enables a seeded bug, in which followers ignore the
        // clock of a sleeping leader.
        let clock_ms = if defect!(SLEEPER_TELLS_NO_TIME) { 0 } else { shared.clock_ms };
        inner.leadership.note_leader_time(info.term, clock_ms);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(s: u64) -> Duration {
        Duration::from_secs(s)
    }

    /// A range whose other members accepted last at these times, in seconds. The first `voters` of
    /// them vote.
    fn idle(accepted: &[Option<u64>], voters: u64) -> IdleRange {
        let members = (1..).zip(accepted).map(|(id, at)| {
            let accepted_at = at.map(seconds);
            (ReplicaId(id), Member { node: NodeId(id), votes: id <= voters, accepted_at })
        });
        IdleRange { term: Term(1), index: 7, members: members.collect() }
    }

    /// Whether the leader sleeps if all must have accepted since second 6 and `lost` are away.
    fn sleeps(accepted: &[Option<u64>], voters: u64, lost: &[u64]) -> bool {
        idle(accepted, voters).allows_sleep(seconds(6), |node| !lost.contains(&node.0))
    }

    #[test]
    fn a_leader_sleeps_only_while_every_member_that_can_be_reached_accepts() {
        assert!(sleeps(&[Some(6), Some(7)], 2, &[]));
        assert!(!sleeps(&[Some(5), Some(7)], 2, &[]));
        assert!(!sleeps(&[None, Some(7)], 2, &[]));
        assert!(sleeps(&[None, Some(7)], 2, &[1]));
        assert!(!sleeps(&[Some(7), Some(7), None], 2, &[]), "a learner is a member");
        assert!(sleeps(&[Some(7), Some(7), None], 2, &[3]));
    }

    #[test]
    fn a_leader_sleeps_only_with_the_support_of_a_quorum() {
        assert!(sleeps(&[], 0, &[]), "it is the only voter");
        assert!(!sleeps(&[None], 1, &[1]));
        assert!(!sleeps(&[None, Some(5)], 2, &[1, 2]));
        assert!(sleeps(&[Some(9), Some(6), None, None], 4, &[3, 4]));
        assert!(!sleeps(&[Some(9), Some(5), None, None], 4, &[2, 3, 4]));
        assert!(!sleeps(&[Some(9), None, None, Some(9)], 3, &[2, 3]), "a learner has no say");
    }
}
