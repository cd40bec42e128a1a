//! This replica's view of the leader and of its own role, shared with other tasks and threads.
//!
//! It mirrors openraft's metrics in a form that is cheap to read, and owns *range time*, the
//! replicated clock of the range (shard). The leader *stamps* each entry with it, and data expires
//! by it (`clock.rs`).

mod clock;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, ReplicaId, Term};
use tokio::sync::{Notify, watch};

use self::clock::{AgreedWall, ClockState, LookUpStamp};
pub(crate) use self::clock::{IDLE_WAIT_MAX, LastStamp, REQUEST_WAIT_MAX};
use crate::options::Timings;
use crate::raft::types::Membership;

/// The role of a replica in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It receives the log and has no vote.
    #[default]
    Learner,
    /// It votes.
    Follower,
    /// It requests votes.
    Candidate,
    /// It leads.
    Leader,
    /// It has stopped.
    Stopped,
}

/// The state of a replica within its group, by which callers judge whether it can serve its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationState {
    /// It does not vote: it may lack most of the data, or the range may have continued without it.
    /// Or its content is known to differ from that of the others.
    Ineligible,
    /// It votes as far as it knows, but has not heard from a leader for seconds, so its view may be
    /// outdated.
    CutOff,
    /// It votes and hears from its leader, but for seconds it has applied nothing of what its group
    /// has committed: its disk hangs, for example.
    Stalled,
    /// It votes, hears from its leader and keeps up.
    Current,
}

/// The leader of a range, as far as a replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderInfo {
    /// The role of this replica.
    pub role: Role,
    /// The leader; `None` while none is known.
    pub leader: Option<(ReplicaId, NodeId)>,
    /// The latest term this replica has seen.
    pub term: Term,
}

/// Leadership as seen by other tasks of the replica and by other threads.
pub(crate) struct Leadership {
    info: watch::Sender<LeaderInfo>,
    is_leader: AtomicBool,
    /// The latest term whose leader has become known, and the number of such terms.
    led_term: AtomicU64,
    led_terms: AtomicU64,
    /// Whether this replica votes by the last membership that it knows to be committed.
    is_voter: AtomicBool,
    /// Whether this replica heard from the leader lately, as of the node's last check.
    is_heard: AtomicBool,
    /// Whether this replica has stopped applying what its group commits.
    is_stalled: AtomicBool,
    /// Whether a consistency check has found that its data differs from that of the other replicas.
    is_distrusted: AtomicBool,
    clock: Arc<dyn Clock>,
    node: NodeId,
    timings: Timings,
    /// Returns the wall time on which the nodes agree, if they do.
    wall: Box<AgreedWall>,
    /// Looks up the timestamp of the last log entry, for a new leader that has received no other
    /// leader's range time.
    last_stamp: Box<LookUpStamp>,
    /// The nodes of the voters, this one included.
    members: Mutex<Vec<NodeId>>,
    /// Range time as far as this replica knows it. A lock, because leadership changes on another
    /// task than the one that stamps; never held across an await.
    times: Mutex<ClockState>,
    /// Notified when range time starts to run at a new leader, which may first have to wait for the
    /// nodes to agree on the wall time.
    started: Notify,
    /// Range time and monotonic time of the last apply. A new leader that has received no other
    /// leader's range time starts from this or from the last stamp in its log, whichever is later.
    applied_clock_ms: AtomicU64,
    applied_at_nanos: AtomicU64,
    /// The latest term in which this leader is ready for reads: it has applied the earlier terms,
    /// and expired what was due.
    ready_term: watch::Sender<Term>,
}

impl Leadership {
    pub(crate) fn new(
        clock: Arc<dyn Clock>,
        node: NodeId,
        timings: Timings,
        wall: Box<AgreedWall>,
        last_stamp: Box<LookUpStamp>,
    ) -> Self {
        Self {
            info: watch::Sender::new(LeaderInfo::default()),
            is_leader: AtomicBool::new(false),
            led_term: AtomicU64::new(0),
            led_terms: AtomicU64::new(0),
            is_voter: AtomicBool::new(false),
            is_heard: AtomicBool::new(true),
            is_stalled: AtomicBool::new(false),
            is_distrusted: AtomicBool::new(false),
            clock,
            node,
            timings,
            wall,
            last_stamp,
            members: Mutex::default(),
            times: Mutex::default(),
            started: Notify::new(),
            applied_clock_ms: AtomicU64::new(0),
            applied_at_nanos: AtomicU64::new(u64::MAX),
            ready_term: watch::Sender::new(Term::default()),
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::Acquire)
    }

    /// Returns the state of this replica within its group.
    pub(crate) fn replication_state(&self) -> ReplicationState {
        let [is_voter, is_heard, is_stalled] =
            [&self.is_voter, &self.is_heard, &self.is_stalled].map(|f| f.load(Ordering::Acquire));
        // A leader whose content differs keeps serving until it is replaced, because the range
        // would otherwise be unavailable.
        let is_trusted = !self.is_distrusted() || self.is_leader();
        match (is_voter && is_trusted, is_heard, is_stalled) {
            (false, ..) => ReplicationState::Ineligible,
            (true, false, _) => ReplicationState::CutOff,
            (true, true, true) => ReplicationState::Stalled,
            (true, true, false) => ReplicationState::Current,
        }
    }

    /// Notes whether this replica votes.
    pub(crate) fn note_voter(&self, is_voter: bool) {
        self.is_voter.store(is_voter, Ordering::Release);
    }

    /// Notes whether this replica heard from the leader lately.
    pub(crate) fn note_heard(&self, is_heard: bool) {
        self.is_heard.store(is_heard, Ordering::Release);
    }

    /// Notes whether this replica has stopped applying what its group commits.
    pub(crate) fn note_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::Release);
    }

    /// Notes whether the content of this replica is known to differ from that of the others.
    pub(crate) fn note_distrusted(&self, is_distrusted: bool) {
        self.is_distrusted.store(is_distrusted, Ordering::Release);
    }

    pub(crate) fn is_distrusted(&self) -> bool {
        self.is_distrusted.load(Ordering::Acquire)
    }

    /// Returns `of` for the node of each voter.
    pub(crate) fn map_voters<T>(&self, of: impl Fn(NodeId) -> T) -> Vec<T> {
        self.members.lock().iter().copied().map(of).collect()
    }

    /// Whether this node hosts the only voter.
    pub(crate) fn is_only_voter(&self) -> bool {
        *self.members.lock() == [self.node]
    }

    pub(crate) fn leader(&self) -> Option<(ReplicaId, NodeId)> {
        self.info.borrow().leader
    }

    pub(crate) fn led_terms(&self) -> u64 {
        self.led_terms.load(Ordering::Relaxed)
    }

    pub(crate) fn info(&self) -> LeaderInfo {
        *self.info.borrow()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<LeaderInfo> {
        self.info.subscribe()
    }

    /// Adopts openraft's current view. If this replica has become the leader, its clock starts from
    /// the range time that it received last.
    pub(crate) fn update(&self, info: LeaderInfo, membership: &Membership) {
        let voters: Vec<_> = membership.voter_ids().collect();
        let host = |id: &ReplicaId| membership.get_node(id).map(|host| host.0);
        *self.members.lock() = voters.iter().filter_map(host).collect();
        let before = self.info();
        let leads = info.role == Role::Leader;
        if !(leads && before.role == Role::Leader && before.term == info.term) {
            let own = info.leader.map(|(replica, _)| replica).unwrap_or_default();
            self.change_clock(before.term, leads.then_some((info.term, own)));
        }
        self.is_leader.store(leads, Ordering::Release);
        let term = info.term.0;
        if info.leader.is_some() && self.led_term.fetch_max(term, Ordering::Relaxed) < term {
            self.led_terms.fetch_add(1, Ordering::Relaxed);
        }
        if before != info {
            self.info.send_replace(info);
        }
    }

    /// Notes that the range clock has caught up with the time of `term`, a term of our own: data
    /// that expired while the range had no leader is no longer shown.
    pub(crate) fn mark_ready_for_reads(&self, term: Term) {
        self.ready_term.send_if_modified(|ready_term| {
            let is_news = *ready_term < term;
            *ready_term = term.max(*ready_term);
            is_news
        });
    }

    /// Whether this leader is ready for reads in the current term.
    pub(crate) fn is_ready_for_reads(&self) -> bool {
        *self.ready_term.borrow() >= self.info().term
    }

    /// Waits until this leader is ready for reads, or its term is over.
    pub(crate) async fn await_ready_for_reads(&self) {
        if self.is_ready_for_reads() {
            return;
        }
        let term = self.info().term;
        let mut ready_term = self.ready_term.subscribe();
        let mut leaders = self.watch();
        // Both senders live as long as `self`, so neither wait fails.
        tokio::select! {
            _ = ready_term.wait_for(|ready_term| *ready_term >= term) => {}
            _ = leaders.wait_for(|info| info.role != Role::Leader || info.term != term) => {}
        }
    }
}
