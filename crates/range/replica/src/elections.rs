//! Elections beyond plain Raft: the boot delay, quick campaigns, and leadership transfer. They
//! concern one *range*, a shard with its own Raft group.
//!
//! A follower that acknowledges a heartbeat promises not to vote for another candidate for a short
//! time. This promise is the *leader lease*. To *campaign* is to request votes.
//! * **Boot delay.** A restarted voter has forgotten its promises, so it neither votes nor
//!   campaigns until any lease must have expired.
//! * **Quick campaigns.** A broken connection to the leader's node is an earlier signal than the
//!   random election timeout.
//! * **Transfer.** A leader asks a *successor* that has caught up to campaign at once. Voters
//!   disregard their leases for it, but only if they follow the leader that asked.
//!
//! For example, A leads and crashes. B and C see their connections break. B campaigns 720 ms after
//! A's last message, when the lease of 700 ms has expired. C would campaign 60 ms later, so they do
//! not split the vote.
//!
//! A successor's vote request names the leader that asked it to take over, so that each voter can
//! check that this is the leader to which it gave its promise. Older releases name none, and voters
//! then assume the leader of the previous term.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_runtime::{Deadline, sleep, timeout};
use holdfast_wire::peer::v1 as peer;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;

use crate::error::{Error, Result};
use crate::leadership::{LeaderInfo, Role};
use crate::membership::votes;
use crate::peers::PeerAddress;
use crate::raft::convert;
use crate::raft::published::GroupView;
use crate::raft::types::TypeConfig;
use crate::replica::ReplicaState;

/// Pause between the quick campaigns of two voters, so that they do not split the vote.
const QUICK_STAGGER: Duration = Duration::from_millis(60);
/// Pause after a quick campaign that found no majority.
const QUICK_RETRY: Duration = Duration::from_millis(150);
/// Quick campaigns after one loss; ordinary elections continue anyway.
const QUICK_ATTEMPTS_MAX: usize = 10;
/// Time to wait after the calculated end of a lease, until it has certainly expired.
const LEASE_MARGIN: Duration = Duration::from_millis(20);
/// Entries that a voter may lack and still become the successor.
const TRANSFER_LAG_MAX: u64 = 64;
/// The same in bytes, as long as the transfer can wait: nothing is proposed until the successor has
/// received them, and on a slow link that takes longer than an election.
const TRANSFER_LAG_BYTES_MAX: u64 = 1 << 20;
/// Longest wait for a voter that can take over, and then for it to do so. Slow syncs extend it.
const TRANSFER_MAX: Duration = Duration::from_secs(2);
/// Time after which the request is repeated, to the same voter or another, if the voter does not
/// respond or does not take over.
const TRANSFER_REPEAT: Duration = Duration::from_millis(500);
/// Interval at which a waiting transfer polls for a voter that has caught up.
const TRANSFER_POLL: Duration = Duration::from_millis(20);
/// Interval at which a leader in a transfer asks the other voters whether one of them leads.
const SUCCESSOR_POLL: Duration = Duration::from_millis(100);
/// The error message of a transfer after which this replica still leads, or none does.
const NOT_TAKEN: &str = "the new leader did not take over";
/// The error message of a transfer that openraft's core cannot begin, because it waits for its log.
const DISK_HANGS: &str = "the disk is not responding";

/// The nodes whose connection is lost. Each loss has a number, to distinguish it from the next.
#[derive(Default)]
pub(crate) struct LostNodes {
    nodes: BTreeMap<NodeId, u64>,
    count: u64,
}

impl LostNodes {
    /// Records that `node` is lost. Returns the number of the loss, unless it was lost already.
    pub(crate) fn begin(&mut self, node: NodeId) -> Option<u64> {
        self.count += 1;
        (*self.nodes.entry(node).or_insert(self.count) == self.count).then_some(self.count)
    }

    /// Records that `node` is connected again.
    pub(crate) fn end(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Returns the number of the current loss of `node`; `None` if it is not lost.
    pub(crate) fn of(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).copied()
    }
}

/// Copies openraft's view of the leader and the members to `inner`, until openraft stops.
pub(crate) async fn follow(inner: Arc<ReplicaState>) {
    let mut metrics = inner.raft.server_metrics();
    let own = inner.options.replica;
    loop {
        let now = metrics.borrow_and_update().clone();
        // The replica that bootstraps a range serves it before its first membership is committed.
        let is_voter = votes(&now.committed_membership_config, own)
            .or_else(|| votes(&now.membership_config, own));
        if let Some(is_voter) = is_voter {
            inner.leadership.note_voter(is_voter);
            inner.health.note_membership(&now.committed_membership_config);
        }
        let info = info_of(&now);
        let membership = now.membership_config.membership().clone();
        // An idle range *sleeps*: it stops its own timers and heartbeats. The leader or the members
        // have changed, so it must wake up.
        inner.sleep.note_activity();
        if info.leader.map(|(replica, _)| replica) == Some(own) {
            // Restarts the timers that an idle replica has stopped. A leader needs them for
            // heartbeats.
            inner.sleep.unpark();
        }
        inner.leadership.update(info, &membership);
        inner.network.published.set_view(GroupView::of(&now, own));
        if !next_view(&mut metrics, now).await {
            break;
        }
    }
    let ended = inner.raft.metrics().borrow_watched().running_state.clone();
    inner.health.failed(match ended {
        Err(fatal) => format!("Raft core: {fatal}"),
        Ok(()) => "the Raft core has stopped".into(),
    });
    let stopped = LeaderInfo { role: Role::Stopped, ..inner.leadership.info() };
    inner.leadership.update(stopped, &Default::default());
}

/// Waits until openraft's view differs from `known`; returns false if its core has stopped. The
/// time of the last contact does not count: it changes with every message of the leader.
async fn next_view(
    metrics: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    mut known: RaftServerMetrics<TypeConfig>,
) -> bool {
    while metrics.changed().await.is_ok() {
        let now = metrics.borrow_watched();
        known.last_leader_contact = now.last_leader_contact;
        if *now != known {
            return true;
        }
    }
    false
}

fn info_of(metrics: &RaftServerMetrics<TypeConfig>) -> LeaderInfo {
    let membership = metrics.membership_config.membership();
    let node = |id: &ReplicaId| membership.get_node(id).map(|host| host.0);
    let leader = metrics.current_leader.and_then(|id| Some((id, node(&id)?)));
    let role = match metrics.state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    };
    LeaderInfo { role, leader, term: holdfast_model::Term(metrics.vote.leader_id.term) }
}

/// Lets the replica campaign once every lease it may have granted before its start has expired.
///
/// A replica that never voted has granted no lease, and the only voter of a range has no peer to
/// wait for: both may campaign at once.
pub(crate) async fn begin_campaigning(inner: Arc<ReplicaState>) {
    if !inner.is_only_voter() && inner.may_have_granted_lease {
        sleep(inner.options.timings.boot_delay()).await;
    }
    inner.sleep.timers.end_boot_delay();
    inner.boot_delay_over.store(true, std::sync::atomic::Ordering::Release);
    if inner.is_only_voter() && !inner.leadership.is_leader() {
        // No other voter can refuse; waiting for a timeout would only delay the start.
        let _ = inner.raft.trigger().elect(false).await;
    }
}

/// Campaigns soon after the connection to the leader's node was lost, instead of waiting for the
/// random election timeout.
///
/// All voters get the same signal. They campaign one after another, and the pre-vote refuses a
/// voter whose log is behind, so the most up-to-date one wins. `loss` is the number of the signal:
/// a later one has its own campaign.
pub(crate) async fn campaign_quickly(inner: Arc<ReplicaState>, lost: NodeId, loss: u64) {
    let before = inner.leadership.info();
    let still_lost = |info: LeaderInfo| {
        info.term == before.term
            && info.leader.is_none_or(|(_, node)| node == lost)
            && matches!(info.role, Role::Follower | Role::Candidate)
            && inner.lost.lock().of(lost) == Some(loss)
    };
    let rank = inner.rank_without(lost);
    if before.leader.map(|(_, node)| node) != Some(lost) || rank.is_none() {
        return;
    }
    let after_lease = LEASE_MARGIN + QUICK_STAGGER * rank.unwrap_or_default();
    let campaign_delay = inner.options.timings.election_max + after_lease;
    // All voters may learn of the loss at once, long after the last message.
    sleep(after_lease).await;
    let mut attempts = 0;
    while attempts < QUICK_ATTEMPTS_MAX && still_lost(inner.leadership.info()) {
        // Any message of the leader may be its last one, and postpones the campaigns of all voters.
        let remaining = campaign_delay.saturating_sub(inner.since_leader_contact());
        if !remaining.is_zero() {
            sleep(remaining).await;
            continue;
        }
        attempts += 1;
        if inner.may_campaign() && inner.raft.trigger().elect(true).await.is_err() {
            return;
        }
        sleep(QUICK_RETRY).await;
    }
}

/// Transfers leadership to the voter on `to`, or to the most up-to-date one.
pub(crate) async fn transfer(inner: &ReplicaState, to: Option<NodeId>) -> Result<ReplicaId> {
    tokio::select! {
        biased;
        ended = transfer_to_successor(inner, to) => ended,
        next = poll_for_successor(inner) => Ok(next),
    }
}

/// Asks the other voters whether one of them leads, and steps down if so. Returns that leader if
/// this replica is slow to step down, because it must sync a vote first.
///
/// A leader in a transfer sends no heartbeats, so it learns of its successor only from that one's
/// messages. If the successor cannot connect to this node, none arrives, and this replica would
/// consider itself the leader for as long as that lasts.
async fn poll_for_successor(inner: &ReplicaState) -> ReplicaId {
    let term = inner.leadership.info().term;
    loop {
        sleep(SUCCESSOR_POLL).await;
        let asked = other_voters(inner).into_iter();
        let votes = join_all(asked.map(|(id, node)| vote_if_leader(inner, id, node))).await;
        let Some(vote) = votes.into_iter().flatten().find(|vote| vote.term > term.0) else {
            continue;
        };
        // The heartbeat that this leader sends to a member of whose log it knows nothing: it
        // carries the vote alone.
        let heartbeat = peer::AppendRequest { vote: Some(vote), ..peer::AppendRequest::default() };
        let steps_down = async {
            if let Ok(heartbeat) = convert::append_from_wire(heartbeat) {
                // An error means that the replica has stopped, which ends the transfer too.
                let _ = inner.raft.append_entries(heartbeat).await;
            }
            pending::<()>().await;
        };
        let _ = timeout(TRANSFER_REPEAT, steps_down).await;
        return ReplicaId(vote.node);
    }
}

/// Returns the other voters with their nodes.
fn other_voters(inner: &ReplicaState) -> Vec<(ReplicaId, NodeId)> {
    let metrics = inner.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let others = membership.voter_ids().filter(|id| *id != inner.options.replica);
    others.filter_map(|id| Some((id, membership.get_node(&id)?.0))).collect()
}

/// Returns the vote of the member `id` if a quorum confirms that it leads.
async fn vote_if_leader(inner: &ReplicaState, id: ReplicaId, node: NodeId) -> Option<peer::Vote> {
    let asked = inner.network.peers.read_index(&inner.network.address(id, node), TRANSFER_REPEAT);
    let confirmed = asked.await.ok()?.log_id.filter(|confirmed| confirmed.leader == id.0)?;
    Some(peer::Vote { term: confirmed.term, node: id.0, committed: true })
}

async fn transfer_to_successor(inner: &ReplicaState, to: Option<NodeId>) -> Result<ReplicaId> {
    let late = |_| Error::Timeout("no other voter is both reachable and caught up");
    let syncs = inner.disk_wait.sync_allowance();
    let chosen = timeout(TRANSFER_MAX + syncs, choose(inner, to)).await.map_err(late)??;
    inner.sleep.note_transfer();
    let _hold = inner.sleep.timers.hold_for_transfer();
    inner.network.expect_successor(inner.leadership.info().term);
    // The successor syncs its vote, and then the voters do.
    let taken = timeout(TRANSFER_MAX + 2 * syncs, request_takeover(inner, to, chosen)).await;
    let next = taken.unwrap_or(Err(Error::Unconfirmed(NOT_TAKEN)))?;
    holdfast_env::sometimes!(LEADERSHIP_TRANSFERRED);
    Ok(next)
}

/// Returns the voter to transfer leadership to, once there is one that responds.
async fn choose(inner: &ReplicaState, to: Option<NodeId>) -> Result<ReplicaId> {
    let end = inner.network.tail.end();
    let strict_until = Deadline::after(TRANSFER_MAX / 2);
    let mut unresponsive = None;
    loop {
        if !inner.leadership.is_leader() {
            return Err(Error::NotLeader { leader: inner.leadership.leader() });
        }
        // A leader whose disk hangs does not learn that it was deposed.
        if inner.disk_wait.is_long() {
            return Err(Error::Timeout(DISK_HANGS));
        }
        // A caller that accepts any successor is about to stop: a late successor is better than
        // none.
        let is_late = to.is_none() && strict_until.remaining().is_zero();
        let next = successor(inner, to, (!is_late).then_some(end), unresponsive)?;
        if let Some(next) = next
            && accepts_heartbeat(inner, next).await
        {
            return Ok(next);
        }
        // The other voters are tried before it is asked again.
        unresponsive = next.filter(|next| unresponsive != Some(*next));
        sleep(TRANSFER_POLL).await;
    }
}

/// Whether the voter `to` accepts a heartbeat that is sent now.
///
/// A voter that has not heard from the leader since its own start refuses to take over: its
/// openraft does not know yet that it holds the leader's log. A leader in a transfer sends no
/// heartbeats, so the range would be without one until an ordinary election. A voter that has voted
/// for a later candidate refuses too.
///
/// A leader that no quorum has acknowledged within its lease sends nothing: its followers could not
/// elect another while they hear from it.
async fn accepts_heartbeat(inner: &ReplicaState, to: ReplicaId) -> bool {
    if !inner.network.acks.has_recent_quorum() {
        return false;
    }
    let Some((address, heartbeat)) = heartbeat(inner, to) else { return false };
    let sent = inner.network.peers.heartbeat(&address, heartbeat, true);
    match timeout(TRANSFER_REPEAT, sent).await {
        Ok(Ok(response)) => response.kind() == peer::append_response::Kind::Matched,
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Returns the heartbeat that openraft would send to a member; `None` if this replica does not
/// lead, or does not know what the member holds.
fn heartbeat(inner: &ReplicaState, to: ReplicaId) -> Option<(PeerAddress, peer::AppendRequest)> {
    let clock_ms = (inner.network.time)();
    // From one state of openraft: what the member has matched is in the log of that term's leader.
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let host = metrics.membership_config.membership().get_node(&to)?.0;
    let matched = metrics.replication.as_ref()?.get(&to).copied().flatten()?;
    let term = metrics.current_term;
    let own = inner.options.replica;
    let request = peer::AppendRequest {
        vote: Some(peer::Vote { term, node: own.0, committed: true }),
        prev: Some(convert::log_id_to_wire(&matched)),
        commit: metrics.cluster_committed.as_ref().map(convert::log_id_to_wire),
        clock_ms,
        ..peer::AppendRequest::default()
    };
    Some((inner.network.address(to, host), request))
}

/// Asks `chosen` to take over until the range has another leader, and returns that leader. Unless
/// `to` names a node, the next voters are asked after it.
///
/// Once this leader has asked, it serves nothing until its term ends: openraft refuses reads and
/// entries, and sends no heartbeats. It campaigns only after the transfer has been given up.
/// openraft sends the request once, and a voter that still
/// lacks entries after an election timeout drops it. Asking the same voter again does no harm: if
/// it has campaigned or voted since, it ignores the request.
///
/// Of two voters that were asked, the first one may only have been slow, usually to save its vote,
/// and campaigns although the other one leads. It cannot win: it lacks the first entry of the term.
/// But openraft orders the votes of a term by id, so a leader steps down when it learns of a
/// candidate with a higher one. Therefore the voters are asked in the order of their ids.
async fn request_takeover(
    inner: &ReplicaState,
    to: Option<NodeId>,
    mut chosen: ReplicaId,
) -> Result<ReplicaId> {
    let own = inner.options.replica;
    let term = inner.leadership.info().term;
    let has_changed = |info: &LeaderInfo| {
        info.leader.is_some_and(|(replica, _)| replica != own || info.term != term)
    };
    let mut leaders = inner.leadership.watch();
    loop {
        let sent = inner.raft.trigger().transfer_leader(chosen).await;
        sent.map_err(|fatal| Error::Stopped(fatal.to_string()))?;
        match timeout(TRANSFER_REPEAT, leaders.wait_for(has_changed)).await {
            Ok(Ok(info)) => {
                // If this replica was elected again, it serves: it must not stop the range twice.
                let next = info.leader.map(|(replica, _)| replica).filter(|next| *next != own);
                return next.ok_or(Error::Timeout(NOT_TAKEN));
            }
            Ok(Err(_)) => return Err(Error::Stopped("during a leadership transfer".into())),
            Err(_) => {}
        }
        if inner.network.awaits_successor() {
            // Another voter would only compete with it.
            continue;
        }
        if let Ok(Some(next)) = successor(inner, to, None, Some(chosen)) {
            chosen = next;
        }
    }
}

/// Returns the voter to transfer leadership to: the most up-to-date one, or the one on `to`; `None`
/// while it lags. Of voters that are equally up to date, the one with the lowest id comes first.
/// After `asked`, only those with higher ids can follow, or else itself.
///
/// With `end`, the voter must hold the log up to there, and lack few bytes of the rest. A voter
/// whose disk hangs never gets there, and would leave the range without a leader.
fn successor(
    inner: &ReplicaState,
    to: Option<NodeId>,
    end: Option<u64>,
    asked: Option<ReplicaId>,
) -> Result<Option<ReplicaId>> {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let own = inner.options.replica;
    let host = |id: &ReplicaId| membership.get_node(id).map(|host| host.0);
    let candidates: Vec<_> = membership
        .voter_ids()
        .filter(|id| *id != own && to.is_none_or(|to| host(id) == Some(to)))
        .filter(|id| host(id).is_some_and(|node| !inner.is_lost(node)))
        .collect();
    if candidates.is_empty() {
        return Err(Error::Membership("no other voter can take over leadership".into()));
    }
    let last = metrics.last_log_index.unwrap_or(0);
    let Some(replication) = &metrics.replication else { return Ok(None) };
    let matched = |id: &ReplicaId| replication.get(id).copied().flatten().map(|m| m.index);
    let rank = |id: ReplicaId| {
        let index = matched(&id)?;
        // Those that hold the log up to `end` count as equal: entries are always in flight.
        let level = index.min(end.unwrap_or(u64::MAX));
        Some((level, Some(id) != asked, Reverse(id), index))
    };
    let best = candidates.into_iter().filter(|id| Some(*id) >= asked).filter_map(rank).max();
    let lacks_little =
        |index: u64| inner.journal.bytes_after(inner.group, index) <= TRANSFER_LAG_BYTES_MAX;
    let is_close = |index: u64| {
        index + TRANSFER_LAG_MAX >= last
            && end.is_none_or(|end| index >= end && lacks_little(index))
    };
    Ok(best.filter(|(.., index)| is_close(*index)).map(|(_, _, Reverse(id), _)| id))
}
