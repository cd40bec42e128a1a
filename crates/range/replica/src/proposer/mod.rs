//! The write path of a leader: admits commands, batches them into log entries, and returns their
//! outcomes.
//!
//! A *command* is one write request. A log entry has a fixed cost however little it carries, so
//! many commands share one. The [`Proposer`] runs in the caller's task: it applies backpressure,
//! and queues the command as a [`Proposal`]. The [`Packer`], one task per replica, turns the queue
//! into entries.
//!
//! For example, three puts arrive together. Each takes its size from the byte budgets of the range
//! and the node, and is queued. The packer appends them as one entry. Five more puts arrive while
//! that is in flight, and wait for the next. When the first entry is applied, its three callers get
//! their outcomes and the budgets get their bytes back.
//!
//! A deadline can pass at any point. If the packer has not taken the command yet, the caller
//! withdraws it, and knows that it was not executed. Otherwise the outcome is unknown.
//!
//! A *range* is the shard that the replica belongs to. A [`CutGate`] pauses its writes, so that a
//! backup can record a revision of all ranges at the same instant. [`Backpressure`] decides whether
//! commands that add data are accepted.

mod backpressure;
mod delay;
mod gate;
mod packer;
mod pipeline;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_kv::command::Split;
use holdfast_kv::{Command, Operation, Outcome, ReadPoint, Reader};
use holdfast_model::{RangeEpoch, Term};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{Deadline, Pool, Segments};
use openraft::errors::ForwardToLeader;
use prost::Message;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::backpressure::{Backpressure, WriteStall};
pub use self::backpressure::{adds_data, ends_transactions};
use self::gate::ClosedGate;
pub use self::gate::{CutGate, MarkError, Marked, PendingMark};
pub(crate) use self::packer::Packer;
use crate::admission::{Admission, Permit};
use crate::error::ProposeError;
use crate::leadership::{Leadership, Role};
use crate::options::PROPOSALS_WAITING_MAX;
use crate::raft::tail::LogTail;
use crate::raft::types::TypeConfig;
use crate::removals::{RangeDeleteEstimate, keys_removed, read_keys_removed};
use crate::request_queue;
use crate::split::holds::ChangePermit;
use crate::unapplied::{UnappliedTtls, shortest_lifetime_ms};

/// Time that an overloaded client is asked to wait.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A command that is durable on a quorum and applied here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// One outcome per operation of the command.
    pub outcomes: Vec<Outcome>,
    /// The state (log index and clock) of the batch it was applied in, with the command's own
    /// revision: a read at it or later sees the command, and a watch that continues from there
    /// misses nothing that came after it.
    pub point: ReadPoint,
    /// Term of its entry.
    pub term: Term,
    /// The range's epoch, which increases with each split, when it was applied.
    pub epoch: RangeEpoch,
}

const WAITING: u8 = 0;
const PROPOSED: u8 = 1;
const WITHDRAWN: u8 = 2;

/// Resolves the race between a deadline and the packer: a command is either proposed or withdrawn,
/// never both.
#[derive(Debug, Default)]
struct ProposalState(AtomicU8);

impl ProposalState {
    fn mark_proposed(&self) -> bool {
        self.take(PROPOSED)
    }

    fn withdraw(&self) -> bool {
        self.take(WITHDRAWN)
    }

    /// Withdraws the command of a replica that has stopped, and returns the caller's error.
    fn stopped(&self) -> ProposeError {
        if self.withdraw() {
            ProposeError::Stopped
        } else {
            ProposeError::Unknown("the replica stopped")
        }
    }

    /// Does the same for a command whose deadline has passed.
    fn expired(&self) -> ProposeError {
        if self.withdraw() {
            ProposeError::Deadline
        } else {
            ProposeError::Unknown("the deadline expired while the request was in flight")
        }
    }

    fn take(&self, to: u8) -> bool {
        self.0.compare_exchange(WAITING, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

/// A queued command. Proposals are boxed, because a channel preallocates 32 slots and most ranges
/// are idle.
pub(crate) struct Proposal {
    command: Bytes,
    /// The number of its operations, including the steps of transactions.
    operations: usize,
    /// About how many keys it removes.
    keys_removed: u64,
    /// The shortest TTL of a key, lease or lock that it may create.
    lifetime_ms: Option<u64>,
    /// Set for the command that records a backup's consistent point. It blocks the queue until all
    /// ranges of the backup have paused their writes.
    gate: Option<Box<ClosedGate>>,
    /// Set instead of `command` for a split, which has an entry of its own.
    split: Option<Box<ProposedSplit>>,
    state: Arc<ProposalState>,
    responder: Responder,
}

/// A split on its way into the log. It keeps its permit, which excludes other splits and membership
/// changes, until it is applied or discarded, even if its caller has given up.
struct ProposedSplit {
    split: Split,
    _permit: ChangePermit,
}

/// The receiver of the outcome, and the command's share of the budgets until then.
struct Responder {
    sender: oneshot::Sender<Result<Committed, ProposeError>>,
    _permits: Option<[Permit; 2]>,
}

/// Returns the encoding of `command`. Other keyspaces run while a long one is copied.
pub async fn encode_command(command: &Command) -> Bytes {
    let bytes = command.encoded_len();
    if bytes <= Segments::STEP_BYTES {
        let mut encoded = Vec::with_capacity(bytes);
        command.encode_raw(&mut encoded);
        return encoded.into();
    }
    let mut segments = Segments::default();
    command.encode_raw(&mut segments);
    Box::pin(segments.join()).await
}

/// The callers' side of the proposer.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Box<Proposal>>,
    leadership: Arc<Leadership>,
    range_budget: Arc<Admission>,
    node_budget: Arc<Admission>,
    /// Limits the commands that are [delayed](delay). Those that free space need the other budgets.
    delayed_budget: Arc<Admission>,
    /// Decides whether commands that add data are accepted.
    backpressure: Arc<Backpressure>,
    reader: Reader,
    /// Estimates how many keys the deletion of an interval removes.
    intervals: RangeDeleteEstimate,
    /// Threads that may wait for the disk.
    reads: Pool,
    tail: Arc<LogTail>,
    pub(crate) unapplied: Arc<UnappliedTtls>,
}

impl Proposer {
    pub(crate) fn new(
        leadership: Arc<Leadership>,
        range_budget: Arc<Admission>,
        node_budget: Arc<Admission>,
        backpressure: Arc<Backpressure>,
        (reader, reads): (Reader, Pool),
        tail: Arc<LogTail>,
    ) -> (Self, mpsc::Receiver<Box<Proposal>>) {
        let (queue, proposals) = request_queue::channel(PROPOSALS_WAITING_MAX);
        let intervals = RangeDeleteEstimate::default();
        let proposer = Self {
            queue,
            leadership,
            delayed_budget: range_budget.of_same_size("too many bytes are waiting for compactions"),
            range_budget,
            node_budget,
            backpressure,
            reader,
            intervals,
            reads,
            tail,
            unapplied: Arc::default(),
        };
        (proposer, proposals)
    }

    /// See [`Replica::propose`](crate::Replica::propose).
    pub(crate) async fn submit(
        &self,
        command: &Command,
        deadline: Deadline,
    ) -> Result<Committed, ProposeError> {
        if !self.leadership.is_leader() {
            return Err(ProposeError::NotLeader { leader: self.leadership.leader() });
        }
        // The last result is as old as the range's last entry, and the disk may have filled since.
        let is_full = self.node_budget.rejects_new_data();
        let backpressure =
            if is_full { self.backpressure.resample() } else { self.backpressure.check() };
        if let Err(reason) = backpressure
            && adds_data(command)
        {
            return Err(reason.into());
        }
        let permits = match self.admit(command.weight() as u64) {
            Err(_) if ends_transactions(command) => None,
            permits => Some(permits?),
        };
        let state = Arc::new(ProposalState::default());
        let (sender, mut outcome) = oneshot::channel();
        let responder = Responder { sender, _permits: permits };
        let keys_removed = match keys_removed(command, &self.reader, &self.intervals) {
            Some(keys) => keys,
            None => {
                let read = read_keys_removed(command, &self.reader, &self.intervals, &self.reads);
                let _wait = stages::wait(Stage::Read);
                deadline.limit(read).await.map_err(|_| ProposeError::Deadline)?
            }
        };
        let proposal = Proposal {
            command: encode_command(command).await,
            operations: command.operations(),
            keys_removed,
            lifetime_ms: shortest_lifetime_ms(command),
            gate: None,
            split: None,
            state: state.clone(),
            responder,
        };
        let _wait = self.tail.wait();
        match request_queue::try_send(&self.queue, &self.reader, Box::new(proposal)) {
            Ok(()) => {}
            Err(TrySendError::Full(proposal)) if ends_transactions(command) => {
                let queued = Box::pin(deadline.limit(self.queue.send(proposal))).await;
                queued.map_err(|_| ProposeError::Deadline)?.map_err(|_| ProposeError::Stopped)?;
            }
            Err(TrySendError::Full(_)) => {
                return Err(overloaded("too many commands are queued for the range"));
            }
            Err(TrySendError::Closed(_)) => return Err(ProposeError::Stopped),
        }
        match deadline.limit(&mut outcome).await {
            Ok(Ok(outcome)) => {
                if let (Ok(committed), 1..) = (&outcome, keys_removed) {
                    self.intervals.learn(command, &committed.outcomes);
                }
                outcome
            }
            Ok(Err(_)) => Err(state.stopped()),
            Err(_) => match (state.expired(), operations(command).next()) {
                (ProposeError::Unknown(_), Some(Operation::Decide(decide))) => {
                    Box::pin(self.await_decision(outcome, Term(decide.attempt.term))).await
                }
                (error, _) => Err(error),
            },
        }
    }

    /// Waits for the outcome of a proposed `Decide`, as long as this replica leads in its `term`.
    async fn await_decision(
        &self,
        outcome: oneshot::Receiver<Result<Committed, ProposeError>>,
        term: Term,
    ) -> Result<Committed, ProposeError> {
        let lost = ProposeError::Unknown("leadership was lost while the request was in flight");
        let mut leaders = self.leadership.watch();
        tokio::select! {
            biased;
            outcome = outcome => outcome.unwrap_or(Err(lost)),
            _ = leaders.wait_for(|now| now.role != Role::Leader || now.term != term) => Err(lost),
        }
    }

    /// Proposes a split after the commands that wait now. It needs no budget, and is not refused
    /// for lack of disk space: a range that is overloaded has all the more reason to split.
    pub(crate) async fn submit_split(
        &self,
        split: Split,
        permit: ChangePermit,
        deadline: Deadline,
    ) -> Result<Committed, ProposeError> {
        let state = Arc::new(ProposalState::default());
        let (sender, outcome) = oneshot::channel();
        let proposal = Proposal {
            command: Bytes::new(),
            operations: 0,
            keys_removed: 0,
            lifetime_ms: None,
            gate: None,
            split: Some(Box::new(ProposedSplit { split, _permit: permit })),
            state: state.clone(),
            responder: Responder { sender, _permits: None },
        };
        let responded = async {
            self.queue.send(Box::new(proposal)).await.ok()?;
            outcome.await.ok()
        };
        match deadline.limit(responded).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) => Err(state.stopped()),
            Err(_) => Err(state.expired()),
        }
    }

    /// Refuses (or admits again) commands that add data to the range, independently of the node's
    /// refusal.
    pub(crate) fn reject_new_data(&self, refuse: bool) {
        if self.range_budget.rejects_new_data() != refuse {
            self.range_budget.reject_new_data(refuse);
            // While nothing is refused, backpressure is sampled only once per entry.
            let _ = self.backpressure.resample();
        }
    }

    /// Whether the disk or the journal has no space for commands that add data to the range.
    pub(crate) fn rejects_new_data(&self) -> bool {
        self.backpressure.is_full()
    }

    /// Bytes of the range's commands in flight.
    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.range_budget.used_bytes()
    }

    fn admit(&self, bytes: u64) -> Result<[Permit; 2], ProposeError> {
        let range = self.acquire(&self.range_budget, bytes)?;
        let node = self.node_budget.try_acquire_share(bytes);
        let node = node.ok_or_else(|| overloaded(self.node_budget.name()))?;
        Ok([range, node])
    }

    /// Takes `bytes` from a budget of the range, which is larger if the range may split.
    fn acquire(&self, budget: &Arc<Admission>, bytes: u64) -> Result<Permit, ProposeError> {
        let scaled =
            || budget.try_acquire_scaled(bytes, self.reader.range_config()?.budget_factor());
        budget.try_acquire(bytes).or_else(scaled).ok_or_else(|| overloaded(budget.name()))
    }
}

/// Returns the operations of a command.
pub(crate) fn operations(command: &Command) -> impl Iterator<Item = &Operation> {
    command.items.iter().filter_map(|item| item.operation.as_ref())
}

pub(crate) fn overloaded(budget: &'static str) -> ProposeError {
    ProposeError::Overloaded { budget, retry_after: RETRY_AFTER }
}

/// Returns the leader that openraft points to.
pub(crate) fn leader_of(
    forward: &ForwardToLeader<TypeConfig>,
) -> Option<(holdfast_model::ReplicaId, holdfast_model::NodeId)> {
    forward.leader_id.zip(forward.leader_node.map(|host| host.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_proposed_or_withdrawn_but_never_both() {
        let state = ProposalState::default();
        assert!(state.mark_proposed());
        assert!(!state.withdraw());
        let state = ProposalState::default();
        assert!(state.withdraw());
        assert!(!state.mark_proposed());
    }
}
