//! Tracks when a quorum last acknowledged the leader, and silences a leader that gets no responses.
//!
//! If a link fails in one direction, a leader can send heartbeats but receives nothing. It can
//! commit nothing, yet its heartbeats keep the followers from electing another. So once its lease
//! has expired, it sends no heartbeats for two leases, in which theirs expire too. It then sends
//! for two leases, in case they could not elect anyone, and so on.
//!
//! openraft has the same feature, but it cannot be used. The leader of an idle range (shard)
//! *sleeps*: it stops openraft's heartbeats, and its node sends one *shared heartbeat* for many
//! ranges instead. openraft would take that leader for one without responses, and hold back the
//! heartbeats that wake its range.
//!
//! The *lease* is the time after a quorum's acknowledgement in which its members elect no other
//! leader. A *replication session* is the stream of appends to one follower.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::{ReplicaId, Term};
use openraft::async_runtime::WatchReceiver;

use crate::leadership::Leadership;
use crate::raft::RaftHandle;
use crate::raft::types::Vote;

/// The acknowledgements that a leader has received.
pub(crate) struct QuorumAcks {
    clock: Arc<dyn Clock>,
    lease: Duration,
    leadership: Arc<Leadership>,
    /// openraft's handle of the Raft group. Unset until openraft is built.
    raft: OnceLock<RaftHandle>,
    /// Term and sending time of the latest shared heartbeat that a quorum has accepted.
    shared_at: Mutex<Option<(Term, Duration)>>,
    /// The longest recent round trip of a heartbeat; at most a lease.
    round_trip: Mutex<Duration>,
}

impl QuorumAcks {
    pub(crate) fn new(clock: Arc<dyn Clock>, lease: Duration, leadership: Arc<Leadership>) -> Self {
        let (shared_at, round_trip) = (Mutex::default(), Mutex::default());
        Self { clock, lease, leadership, raft: OnceLock::new(), shared_at, round_trip }
    }

    /// Follows the acknowledgements that openraft gets from now on.
    pub(crate) fn follow(&self, raft: &RaftHandle) {
        // There is one openraft for each replica, so it is never set twice.
        let _ = self.raft.set(raft.clone());
    }

    /// Returns the time since a quorum last acknowledged openraft's messages.
    fn raft_ago(&self) -> Option<Duration> {
        let acked = self.raft.get()?.data_metrics().borrow_watched().last_quorum_acked?;
        Some(acked.into_inner().elapsed_by(&*self.clock))
    }

    /// Completes when a replication session to `member` that begins now is of no more use: there is
    /// another leader, the member is removed, or openraft has stopped.
    ///
    /// openraft reads a session that it has closed to its end, which takes minutes if the member
    /// does not respond. And while such a session reads the log, a purge of the log blocks
    /// openraft's main task.
    pub(crate) fn session_obsolete(&self, member: ReplicaId) -> impl Future<Output = ()> + use<> {
        let metrics = self.raft.get().map(RaftHandle::server_metrics);
        async move {
            let Some(mut metrics) = metrics else { return std::future::pending().await };
            let leader = metrics.borrow_watched().vote.leader_id;
            // The metrics may not show a new member yet.
            let mut was_member = false;
            loop {
                {
                    let now = metrics.borrow_and_update();
                    let is_member = now.membership_config.get_node(&member).is_some();
                    if now.vote.leader_id != leader || was_member && !is_member {
                        return;
                    }
                    was_member = is_member;
                }
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Completes when this replica has a later vote than `vote`, or openraft has stopped. In
    /// openraft, a vote also becomes later when its candidate wins.
    pub(crate) async fn superseded(&self, vote: Vote) {
        let Some(raft) = self.raft.get() else { return std::future::pending().await };
        let mut metrics = raft.server_metrics();
        loop {
            let is_superseded = metrics.borrow_and_update().vote > vote;
            if is_superseded || metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the length of a lease.
    pub(crate) fn lease(&self) -> Duration {
        self.lease
    }

    /// Notes the round trip of a heartbeat. A long one counts an eighth less with each later one.
    pub(crate) fn note_round_trip(&self, took: Duration) {
        let mut round_trip = self.round_trip.lock();
        *round_trip = took.min(self.lease).max(*round_trip * 7 / 8);
    }

    /// Triggers a fresh heartbeat in place of the one that became due while the previous one was in
    /// flight. `took` is the round trip of that previous one.
    ///
    /// openraft counts the lease from when a heartbeat was due, not from when it was sent. If the
    /// round trip is longer than the heartbeat interval, the lease would lose up to one interval
    /// and expire between two responses.
    pub(crate) async fn refresh_next_heartbeat(&self, took: Duration) {
        let Some(raft) = self.raft.get() else { return };
        let interval = Duration::from_millis(raft.config().heartbeat_interval);
        let leads = || raft.server_metrics().borrow_watched().state.is_leader();
        if took >= interval && raft.runtime_config().is_tick_enabled() && leads() {
            // Both fail only if openraft has stopped. The second waits until the first is done.
            let _ = Box::pin(raft.trigger().heartbeat()).await;
            let _ = Box::pin(raft.with_raft_state(|_| ())).await;
        }
    }

    /// Returns the monotonic time.
    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Notes that a quorum has accepted a shared heartbeat that the leader of `term` sent at
    /// `sent_at`.
    pub(crate) fn note_shared(&self, term: Term, sent_at: Duration) {
        let mut shared_at = self.shared_at.lock();
        *shared_at = shared_at.max(Some((term, sent_at)));
    }

    /// Returns the time since the latest shared heartbeat of this term that a quorum has accepted
    /// was sent. An earlier term says nothing about this one.
    pub(crate) fn shared_ago(&self) -> Option<Duration> {
        let shared_at = *self.shared_at.lock();
        let (_, sent_at) = shared_at.filter(|(term, _)| *term == self.leadership.info().term)?;
        Some(self.now().saturating_sub(sent_at))
    }

    /// Returns the time since a quorum last acknowledged anything; `None` if none has.
    pub(crate) fn last_ago(&self) -> Option<Duration> {
        self.raft_ago().into_iter().chain(self.shared_ago()).min()
    }

    /// Whether openraft's lease lasts beyond the response to a heartbeat that is sent now, if that
    /// takes `next_takes`. Then the response to an earlier heartbeat can be given up.
    pub(crate) fn can_abandon_heartbeat(&self, next_takes: Duration) -> bool {
        self.raft_ago().is_some_and(|ago| ago + next_takes < self.lease * 9 / 10)
    }

    /// Whether a quorum has responded within the lease.
    pub(crate) fn has_recent_quorum(&self) -> bool {
        self.last_ago().is_some_and(|ago| ago < self.lease) || self.leadership.is_only_voter()
    }

    /// Whether a leader may send a heartbeat to a member that it knows since `known_at`.
    pub(crate) fn may_send(&self, known_at: Duration) -> bool {
        let known_for = self.now().saturating_sub(known_at);
        let unacknowledged = self.last_ago().map_or(known_for, |ago| ago.min(known_for));
        // That counts from when the last acknowledged heartbeat was sent. Its round trip and that
        // of the next one do not count as time without a response.
        let silence = unacknowledged.saturating_sub(2 * *self.round_trip.lock());
        is_sending(silence, self.lease) || self.leadership.is_only_voter()
    }
}

/// Whether a leader that has had no response for `unacknowledged` is in a sending phase.
fn is_sending(unacknowledged: Duration, lease: Duration) -> bool {
    let Some(beyond) = unacknowledged.checked_sub(lease) else { return true };
    let phase = beyond.as_nanos() / (2 * lease).as_nanos().max(1);
    phase % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_answers_is_silent_for_two_leases_and_then_speaks_for_as_long() {
        let lease = Duration::from_millis(700);
        let times = [0, 699, 700, 2_099, 2_100, 3_499, 3_500, 4_900];
        let is_sending = times.map(|ms| is_sending(Duration::from_millis(ms), lease));
        assert_eq!(is_sending, [true, true, false, false, true, true, false, true]);
    }
}
