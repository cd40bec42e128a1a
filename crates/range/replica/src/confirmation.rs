//! Confirms the leaders of all ranges (shards) that have a linearizable read, with one request to
//! each peer.
//!
//! A read needs the leader's commit index, and proof that a majority of the voters has elected no
//! later leader before the read arrived. Replicas [publish](crate::raft::published) both, so a
//! *confirmation* involves neither openraft nor a clock, and wakes no replica.
//!
//! For example, node A has reads of range 1, which it leads, and of range 2, which B leads. It
//! sends B both ranges, and C range 1. For range 2, A and B are a majority, and B adds its commit
//! index. For range 1, the first response suffices. Each read then waits until A has applied the
//! index.
//!
//! In any other case the read joins a [round](crate::rounds) of openraft: during an election or a
//! change of voters, if data has to expire first, or if the peers do not respond.
//!
//! Invariants:
//! * A request serves only the reads that arrived before it was built.
//! * A majority is counted only among the voters that the leader has when it responds.
//!
//! Source: Ongaro, Consensus: Bridging Theory and Practice, §6.4. The model is
//! `tests/models/reads.py`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, defect, sometimes};
use holdfast_model::{NodeId, ReplicaId};
use holdfast_runtime::account::is_reactor_shared;
use holdfast_runtime::{Handle, spawn_on};
use holdfast_wire::peer::v1::{ConfirmRange, ConfirmRequest, ConfirmResult};
use tokio::sync::{mpsc, oneshot};

use crate::error::ReadError;
use crate::gather::yield_until_idle;
use crate::options::READS_WAITING_MAX;
use crate::peers::Peers;
use crate::raft::published::GroupView;
use crate::raft::types::{AppendEntries, LogId, Vote};
use crate::raft::{codec, convert};
use crate::replica::{Replica, ReplicaState};
use crate::rounds::{ROUND_MAX, ReadIndex};

/// Maximum number of ranges in one request, and that wait for the next one.
const RANGES_MAX: usize = 4_096;
/// Maximum number of batches in flight on one reactor. Further reads join rounds.
const BATCHES_MAX: usize = 1_024;
/// Number of requests in flight from which a node is asked only if the others do not suffice.
const SPARE_REQUESTS_MAX: usize = 8;

/// Dropping it sends the read to a round.
type Responder = oneshot::Sender<ReadIndex>;

/// Batches the confirmations of all replicas on one reactor. Clones share it.
#[derive(Clone)]
pub struct ReadConfirmer(mpsc::Sender<Weak<ReplicaState>>);

/// The reads of one replica that wait for the next request.
pub(crate) struct UnconfirmedReads {
    confirmer: ReadConfirmer,
    /// A lock, because reads arrive on any thread. The replica is queued unless this is empty.
    responders: Mutex<Vec<Responder>>,
}

/// The confirmation of one range.
struct Tally {
    replica: Weak<ReplicaState>,
    view: Arc<GroupView>,
    began: Duration,
    /// Empty once it has succeeded or failed.
    responders: Vec<Responder>,
    /// The voters that have confirmed the leader, and those that may still do so.
    confirmed: usize,
    awaited: usize,
    commit_index: Option<u64>,
}

/// The request to one node, with the tally and the replica that each of its ranges is for.
#[derive(Default)]
struct NodeRequest {
    ranges: Vec<ConfirmRange>,
    targets: Vec<(usize, ReplicaId)>,
}

/// The requests that a reactor is building, and those in flight.
#[derive(Default)]
struct Requests {
    next: BTreeMap<NodeId, NodeRequest>,
    /// Each request in flight has a clone.
    in_flight: BTreeMap<NodeId, Arc<()>>,
}

impl ReadConfirmer {
    /// Starts a task on `reactor`, which exits when the last clone is dropped.
    pub fn on(reactor: &Handle, peers: Arc<dyn Peers>, clock: Arc<dyn Clock>) -> Self {
        let (queue, queued) = mpsc::channel(RANGES_MAX);
        spawn_on(reactor, run(queued, peers, clock));
        Self(queue)
    }
}

impl UnconfirmedReads {
    pub(crate) fn new(confirmer: ReadConfirmer) -> Self {
        Self { confirmer, responders: Mutex::default() }
    }

    fn take(&self) -> Vec<Responder> {
        std::mem::take(&mut self.responders.lock())
    }
}

impl Replica {
    /// Serves this replica's part of a peer's request, at once and on any thread.
    pub fn confirm_leader(&self, request: &ConfirmRange) -> ConfirmResult {
        self.inner.confirm_leader(request)
    }
}

impl ReplicaState {
    /// Returns the index that a read has to wait for. Joins a round if that is necessary.
    pub(crate) async fn confirm_read(self: &Arc<Self>) -> Result<ReadIndex, ReadError> {
        match self.enqueue()?.await {
            Ok(found) => Ok(found),
            // Boxed, so that the state of a get stays small.
            Err(_) => Box::pin(self.join_round()).await,
        }
    }

    /// Gives up if another leader is elected. The read may have waited for this one already.
    async fn join_round(&self) -> Result<ReadIndex, ReadError> {
        let (asked, mut info) = (self.leadership.leader(), self.leadership.watch());
        tokio::select! {
            biased;
            found = self.rounds.join() => found,
            _ = info.wait_for(|now| now.leader.is_some() && now.leader != asked) => {
                Err(ReadError::NoQuorum("the leader has changed".into()))
            }
        }
    }

    /// Adds a read to the next request. The receiver fails if the read needs a round.
    pub(crate) fn enqueue(self: &Arc<Self>) -> Result<oneshot::Receiver<ReadIndex>, ReadError> {
        let (responder, found) = oneshot::channel();
        let UnconfirmedReads { confirmer, responders } = &self.unconfirmed;
        let mut responders = responders.lock();
        let count = responders.len();
        // The first comparison spares most reads a read of the configuration.
        if count >= READS_WAITING_MAX && count >= READS_WAITING_MAX * self.reader.limit_factor() {
            return Err(ReadError::Overloaded);
        }
        if count > 0 || confirmer.0.try_send(Arc::downgrade(self)).is_ok() {
            responders.push(responder);
        }
        Ok(found)
    }

    fn confirm_leader(&self, request: &ConfirmRange) -> ConfirmResult {
        let published = &self.network.published;
        let leader = codec::log_id(request.term, request.leader, 0).leader_id;
        let commit_index = if self.check_ready().is_err() {
            None
        } else if leader.node_id != self.options.replica {
            published.supports(leader).then_some(0)
        } else {
            let membership = request.membership.as_ref().map(convert::log_id_from_wire);
            let membership = membership.filter(|_| self.shows_no_expired_data());
            membership.and_then(|membership| published.commit_index(leader, membership))
        };
        ConfirmResult {
            is_confirmed: commit_index.is_some(),
            commit_index: commit_index.unwrap_or(0),
        }
    }

    /// Whether this leader's round would not have to wait for data to expire.
    fn shows_no_expired_data(&self) -> bool {
        self.leadership.is_ready_for_reads()
            && !self.proposer.unapplied.has_expiring_before(|| self.progress.expiry_cutoff_ms())
            && !self.progress.has_overdue_expiry()
    }

    /// Returns whether this follower may serve a read once it has applied `committed`. Passes that
    /// commit to openraft, since the leader may hold it back for the next entry.
    fn learn_commit(self: &Arc<Self>, committed: LogId) -> bool {
        let (network, id) = (&self.network, convert::log_id_to_wire(&committed));
        if !network.forks.allows_read(id) {
            return false;
        }
        // An entry that has yet to arrive brings the commit, or gets it at once for a waiting read.
        if network.tail.last_committed() < id.index
            && network.forks.has_compared(id)
            && self.journal.position(self.group, id.index) == Some(codec::to_journal(&committed))
            && network.published.raise_committed(Some(committed))
        {
            let heartbeat = AppendEntries {
                vote: Vote::new_committed(id.term, committed.leader_id.node_id),
                prev_log_id: Some(committed),
                entries: Vec::new(),
                leader_commit: Some(committed),
            };
            // It renews the leader's lease, which a campaign of this replica has to wait for.
            self.note_leader_contact();
            let raft = self.raft.clone();
            // If it fails, a later message of the leader brings the commit.
            self.spawn(async move { drop(raft.append_entries(heartbeat).await) });
        }
        true
    }
}

/// Sends a batch whenever reads wait, without waiting for the responses to earlier ones.
async fn run(
    mut queued: mpsc::Receiver<Weak<ReplicaState>>,
    peers: Arc<dyn Peers>,
    clock: Arc<dyn Clock>,
) {
    let (mut batches, mut replicas) = (FuturesUnordered::new(), Vec::new());
    let mut requests = Requests::default();
    loop {
        let gather = async {
            let has_senders = queued.recv_many(&mut replicas, RANGES_MAX).await > 0;
            if !is_reactor_shared() {
                yield_until_idle(&*clock).await;
            }
            has_senders
        };
        let respond = async {
            while batches.next().await.is_some() {}
            std::future::pending().await
        };
        if !tokio::select! { biased; never = respond => never, has_senders = gather => has_senders }
        {
            return;
        }
        while replicas.len() < RANGES_MAX
            && let Ok(replica) = queued.try_recv()
        {
            replicas.push(replica);
        }
        let (began, replicas) = (clock.monotonic(), replicas.drain(..));
        let mut tallies = Vec::new();
        for replica in replicas.filter_map(|replica| replica.upgrade()) {
            let responders = replica.unconfirmed.take();
            if batches.len() < BATCHES_MAX {
                tallies.extend(begin(&replica, responders, began, tallies.len(), &mut requests));
            }
        }
        if !tallies.is_empty() {
            batches.push(exchange(&*peers, tallies, requests.take()));
        }
        // Seeded bug, enabled only by tests: reads join the request that is in flight.
        while defect!(READ_JOINS_ROUND_UNDER_WAY) && batches.next().await.is_some() {}
    }
}

/// Counts `replica` itself, and adds its range to the requests. Returns its tally, which will have
/// the position `number`, unless that needs no response.
fn begin(
    replica: &Arc<ReplicaState>,
    responders: Vec<Responder>,
    began: Duration,
    number: usize,
    requests: &mut Requests,
) -> Option<Tally> {
    let (view, own) = (replica.network.published.view()?, replica.options.replica);
    let leader = view.leader.node_id;
    let range = ConfirmRange {
        range_id: replica.options.range.0,
        to_replica: own.0,
        term: view.leader.term,
        leader: leader.0,
        membership: Some(convert::log_id_to_wire(&view.membership)),
    };
    let result = replica.confirm_leader(&range);
    let votes = view.voters.iter().any(|(id, _)| *id == own);
    let mut tally = Tally {
        replica: Arc::downgrade(replica),
        view: view.clone(),
        began,
        responders: result.is_confirmed.then_some(responders)?,
        confirmed: usize::from(votes),
        awaited: 0,
        commit_index: (own == leader).then_some(result.commit_index),
    };
    // `defect!` is true only if a test enables the seeded bug of that name.
    if own == leader && (view.quorum == 1 || defect!(READ_INDEX_WITHOUT_QUORUM)) {
        tally.succeed(result.commit_index);
        return None;
    }
    // Other voters than the leader are all asked if any is needed, so that the nearest ones count.
    let others = || view.voters.iter().filter(|(id, _)| *id != own && *id != leader);
    let needed = view.quorum.saturating_sub(tally.confirmed + usize::from(own != leader));
    let keeps_up = |node, requests: &Requests| {
        !requests.is_behind(node) && replica.network.peers.is_connected(node)
    };
    for &(id, node) in view.voters.iter().filter(|(id, _)| *id != own) {
        let has_enough = || others().filter(|it| keeps_up(it.1, requests)).count() >= needed;
        if id != leader && (needed == 0 || requests.is_behind(node) && has_enough()) {
            continue;
        }
        let request = requests.next.entry(node).or_default();
        request.ranges.push(ConfirmRange { to_replica: id.0, ..range });
        request.targets.push((number, id));
        tally.awaited += 1;
    }
    Some(tally)
}

/// Sends the requests of a batch, and counts the responses.
async fn exchange(
    peers: &dyn Peers,
    mut tallies: Vec<Tally>,
    requests: Vec<(NodeId, NodeRequest, Arc<()>)>,
) {
    let send = |(node, NodeRequest { ranges, targets }, in_flight)| {
        let response = peers.confirm_leaders(node, ConfirmRequest { ranges }, ROUND_MAX);
        response.map(|response| (targets, response.unwrap_or_default().results, in_flight))
    };
    let mut responses: FuturesUnordered<_> = requests.into_iter().map(send).collect();
    while let Some((targets, results, _in_flight)) = responses.next().await {
        for (position, (number, from)) in targets.into_iter().enumerate() {
            tallies[number].count(from, results.get(position).copied());
        }
    }
}

impl Requests {
    /// Whether `node` is far away or slow. More requests would queue in front of its heartbeats.
    fn is_behind(&self, node: NodeId) -> bool {
        self.in_flight.get(&node).is_some_and(|it| Arc::strong_count(it) > SPARE_REQUESTS_MAX)
    }

    /// Returns the requests that were built, which now count as in flight.
    fn take(&mut self) -> Vec<(NodeId, NodeRequest, Arc<()>)> {
        self.in_flight.retain(|_, it| Arc::strong_count(it) > 1);
        let send =
            |(node, request)| (node, request, self.in_flight.entry(node).or_default().clone());
        std::mem::take(&mut self.next).into_iter().map(send).collect()
    }
}

impl Tally {
    /// Counts the `result` of a voter; `None` if it has not responded.
    fn count(&mut self, from: ReplicaId, result: Option<ConfirmResult>) {
        if self.responders.is_empty() {
            return;
        }
        let is_leader = from == self.view.leader.node_id;
        self.awaited -= 1;
        self.confirmed += usize::from(result.is_some());
        if is_leader {
            self.commit_index = result.map(|result| result.commit_index);
        }
        // After a refusal, there may be a new leader, which a round finds without waiting.
        let has_failed = result.map_or(is_leader, |result| !result.is_confirmed);
        if has_failed || self.confirmed + self.awaited < self.view.quorum {
            self.responders.clear();
        } else if let Some(index) = self.commit_index
            && self.confirmed >= self.view.quorum
        {
            self.succeed(index);
        }
    }

    fn succeed(&mut self, index: u64) {
        let (mut responders, leader_id) = (std::mem::take(&mut self.responders), self.view.leader);
        let Some(replica) = self.replica.upgrade() else { return };
        let (term, leader) = (leader_id.term, leader_id.node_id);
        if leader != replica.options.replica && !replica.learn_commit(LogId { leader_id, index }) {
            return;
        }
        if defect!(READ_JOINS_ROUND_UNDER_WAY) {
            responders.extend(replica.unconfirmed.take());
        }
        // `sometimes!` records for tests that this case was reached.
        sometimes!(READ_CONFIRMED_BY_NODE);
        let is_late = defect!(BOUND_FROM_END_OF_ROUND);
        replica.proofs.add(index, if is_late { replica.clock.monotonic() } else { self.began });
        for responder in responders {
            // The reader may have given up.
            let _ = responder.send(ReadIndex { term, leader, index });
        }
    }
}
