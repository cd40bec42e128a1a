//! Packs waiting commands into Raft entries and returns their outcomes.
//!
//! All commands that wait once the reactor has nothing else to do, or after a moment, go into one
//! entry, and only a few entries are under way at once. So batches grow with the load by
//! themselves, and a single client never waits for others: there is no timer here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_journal::Journal;
use holdfast_kv::{Command, Envelope, Operation, Outcome, ReadPoint, Reader};
use holdfast_model::{RangeEpoch, Term};
use holdfast_runtime::{Deadline, Pool, sleep, timeout};
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader};
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::admission::{Admission, Permit, room_left};
use crate::error::ProposeError;
use crate::gather::gather;
use crate::leadership::{Leadership, REQUEST_PATIENCE};
use crate::options::{
    BYTES_WORTH, COMMANDS_WORTH, ENTRIES_IN_FLIGHT_MAX, ENTRY_BYTES_MAX, PROPOSALS_WAITING_MAX,
};
use crate::raft::Group;
use crate::raft::types::{Callback, Encoded, TypeConfig, WriteResult};
use crate::removals::{IntervalKeys, KEYS_PER_ENTRY_MAX, keys_removed, read_keys_removed};
use crate::sleep::Sleep;
use crate::unapplied::{Unapplied, shortest_lifetime_ms};

/// Maximum number of commands of one entry; bounds the work of packing and apply in one turn of the
/// reactor.
const COMMANDS_PER_ENTRY_MAX: usize = 1_024;
/// Bytes of an entry besides its commands, and more than they can become.
const ENTRY_HEAD_BYTES: usize = 1_024;
/// Entries in a row with a single command, after which a command no longer waits for others that
/// may be about to arrive. The first entry that carries more ends that.
const LONE_MIN: u32 = 8;
/// The overload at which commands that make data grow are refused.
const OVERLOAD_MILLI: u32 = 1_000;
/// Longest delay of a command while flushes and compactions are behind, short of a refusal.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Interval at which the packer, while it waits for room, checks that this leader has its lease.
const LEASE_LOOK_EVERY: Duration = Duration::from_millis(50);
/// Time that an overloaded client is asked to wait.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A command that is in the journals of a quorum and applied here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// One outcome per item of the command.
    pub outcomes: Vec<Outcome>,
    /// The read point of the batch it was applied in, at the command's own revision: a
    /// read at it or later sees the command, and a watch that continues from there
    /// misses nothing that came after it.
    pub point: ReadPoint,
    /// Term of its entry.
    pub term: Term,
    /// Epoch of the range when it was applied.
    pub epoch: RangeEpoch,
}

const WAITING: u8 = 0;
const PROPOSED: u8 = 1;
const WITHDRAWN: u8 = 2;

/// Settles the race between a deadline and the packer: a command is either proposed or
/// withdrawn, never both.
#[derive(Debug, Default)]
struct Claim(AtomicU8);

impl Claim {
    fn mark_proposed(&self) -> bool {
        self.take(PROPOSED)
    }

    fn withdraw(&self) -> bool {
        self.take(WITHDRAWN)
    }

    fn take(&self, to: u8) -> bool {
        self.0.compare_exchange(WAITING, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

/// A command on its way into an entry. Queues hold pointers to it: they have room for 32 items from
/// the start, and most ranges write nothing for long.
pub(crate) struct Proposal {
    command: Bytes,
    /// About how many keys it removes.
    keys_removed: u64,
    /// The shortest lifetime that it may start.
    lifetime_ms: Option<u64>,
    claim: Arc<Claim>,
    answer: Answer,
}

/// The receiver of the outcome, and the command's share of the budgets until then.
struct Answer {
    sender: oneshot::Sender<Result<Committed, ProposeError>>,
    _permits: [Permit; 2],
}

/// The answers to the commands of one entry.
type Answers = SmallVec<[Answer; 1]>;

/// The callers' side of the proposer.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Box<Proposal>>,
    leadership: Arc<Leadership>,
    range_budget: Arc<Admission>,
    node_budget: Arc<Admission>,
    growth: Arc<Growth>,
    reader: Reader,
    intervals: IntervalKeys,
    /// Threads that may wait for the disk.
    reads: Pool,
    pub(crate) unapplied: Arc<Unapplied>,
}

impl Proposer {
    pub(crate) fn new(
        leadership: Arc<Leadership>,
        range_budget: Arc<Admission>,
        node_budget: Arc<Admission>,
        growth: Arc<Growth>,
        (reader, reads): (Reader, Pool),
    ) -> (Self, mpsc::Receiver<Box<Proposal>>) {
        let (queue, proposals) = mpsc::channel(PROPOSALS_WAITING_MAX);
        let intervals = IntervalKeys::default();
        let proposer = Self {
            queue,
            leadership,
            range_budget,
            node_budget,
            growth,
            reader,
            intervals,
            reads,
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
        match self.growth.check() {
            Ok(0) => {}
            found if grows(command) => self.slow_down(found, deadline).await?,
            _ => {}
        }
        let permits = self.admit(command.weight() as u64)?;
        let claim = Arc::new(Claim::default());
        let (sender, outcome) = oneshot::channel();
        let answer = Answer { sender, _permits: permits };
        let keys_removed = match keys_removed(command, &self.reader, &self.intervals) {
            Some(keys) => keys,
            None => {
                let read = read_keys_removed(command, &self.reader, &self.intervals, &self.reads);
                deadline.limit(read).await.map_err(|_| ProposeError::Deadline)?
            }
        };
        let encoded = command.to_bytes();
        let claimed = claim.clone();
        let proposal = Proposal {
            command: encoded,
            keys_removed,
            lifetime_ms: shortest_lifetime_ms(command),
            claim: claimed,
            answer,
        };
        self.queue.try_send(Box::new(proposal)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => overloaded("waiting commands of the range"),
            mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
        })?;
        match deadline.limit(outcome).await {
            Ok(Ok(outcome)) => {
                if let (Ok(committed), 1..) = (&outcome, keys_removed) {
                    self.intervals.learn(command, &committed.outcomes);
                }
                outcome
            }
            Ok(Err(_)) if claim.withdraw() => Err(ProposeError::Stopped),
            Ok(Err(_)) => Err(ProposeError::Unknown("the replica stopped")),
            Err(_) if claim.withdraw() => Err(ProposeError::Deadline),
            Err(_) => Err(ProposeError::Unknown("the deadline passed while it was under way")),
        }
    }

    /// Delays a command that makes data grow while flushes and compactions are behind,
    /// the longer the further behind they are: writers slow down to the pace of the
    /// disk before they are refused.
    async fn slow_down(
        &self,
        found: Result<u32, NoGrowth>,
        deadline: Deadline,
    ) -> Result<(), ProposeError> {
        let overload = found.map_err(|why| match why {
            NoGrowth::Overrun => overloaded("flushes and compactions of the range"),
            NoGrowth::Unwritten => ProposeError::DiskBehind { retry_after: RETRY_AFTER },
            NoGrowth::Full => ProposeError::DiskFull,
        })?;
        holdfast_env::sometimes!(WRITE_SLOWED);
        deadline.limit(sleep(pause(overload))).await.map_err(|_| ProposeError::Deadline)
    }

    /// Refuses (or admits again) commands that make the range grow, independently of
    /// the node's refusal.
    pub(crate) fn refuse_growth(&self, refuse: bool) {
        if self.range_budget.refuses_growth() != refuse {
            self.range_budget.refuse_growth(refuse);
            // While nothing is refused, growth is looked up only once per entry.
            let _ = self.growth.look_again();
        }
    }

    /// Whether the disk or the journal has no room for commands that make the range grow.
    pub(crate) fn refuses_growth(&self) -> bool {
        (self.growth.look)() == Err(NoGrowth::Full)
    }

    /// Bytes of the range's commands under way.
    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.range_budget.used_bytes()
    }

    fn admit(&self, bytes: u64) -> Result<[Permit; 2], ProposeError> {
        let range = self.range_budget.try_acquire(bytes);
        let range = range.ok_or_else(|| overloaded(self.range_budget.name()))?;
        let node = self.node_budget.try_acquire(bytes);
        let node = node.ok_or_else(|| overloaded(self.node_budget.name()))?;
        Ok([range, node])
    }
}

/// The reason why commands that make data grow are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoGrowth {
    /// Flushes and compactions are far behind; this is temporary.
    Overrun,
    /// Too much waits to be written to the journal; this ends when the disk has caught up.
    Unwritten,
    /// The disk or the journal has no room.
    Full,
}

/// Whether commands that make data grow are accepted. While they are, this is looked up only once
/// per entry, because the journal answers under a lock that all ranges share.
pub(crate) struct Growth {
    look: Box<Look>,
    refused: AtomicBool,
    /// The overload found last: the lag of flushes and compactions, in thousandths.
    overload_milli: AtomicU32,
    /// Whether this is range 0, which accepts everything.
    is_system: bool,
}

type Look = dyn Fn() -> Result<u32, NoGrowth> + Send + Sync;

impl Growth {
    /// `look` returns how far flushes and compactions are behind, in thousandths; from
    /// 1,000 on, growth is refused.
    pub(crate) fn new(
        look: impl Fn() -> Result<u32, NoGrowth> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self::with_look(Box::new(look), false))
    }

    /// Returns the growth of range 0. It accepts the few writes that are needed to free space, such
    /// as dropping a keyspace.
    pub(crate) fn of_system() -> Arc<Self> {
        Arc::new(Self::with_look(Box::new(|| Ok(0)), true))
    }

    fn with_look(look: Box<Look>, is_system: bool) -> Self {
        let refused = AtomicBool::new(false);
        let overload_milli = AtomicU32::new(0);
        Self { look, refused, overload_milli, is_system }
    }

    /// Returns the last result; if that was a refusal, looks again.
    fn check(&self) -> Result<u32, NoGrowth> {
        match self.refused.load(Ordering::Relaxed) {
            true => self.look_again(),
            false => Ok(self.overload_milli.load(Ordering::Relaxed)),
        }
    }

    fn look_again(&self) -> Result<u32, NoGrowth> {
        let found = (self.look)().and_then(|overload| match overload {
            OVERLOAD_MILLI.. => Err(NoGrowth::Overrun),
            less => Ok(less),
        });
        self.refused.store(found.is_err(), Ordering::Relaxed);
        self.overload_milli.store(found.unwrap_or(OVERLOAD_MILLI), Ordering::Relaxed);
        found
    }
}

/// Returns the delay of a command at this overload. It grows with the square of the overload, so
/// that a small one is hardly felt.
fn pause(overload_milli: u32) -> Duration {
    let milli = overload_milli.min(OVERLOAD_MILLI);
    PAUSE_MAX * milli * milli / (OVERLOAD_MILLI * OVERLOAD_MILLI)
}

fn overloaded(budget: &'static str) -> ProposeError {
    ProposeError::Overloaded { budget, retry_after: RETRY_AFTER }
}

/// Whether a command may make data grow. Commands that free space are accepted even if
/// the disk is full.
pub fn grows(command: &Command) -> bool {
    let operation_grows = |operation: &Operation| match operation {
        Operation::Put(_)
        | Operation::Increment(_)
        | Operation::LeaseGrant(_)
        | Operation::LockAcquire(_) => true,
        Operation::Txn(txn) => txn.stores(),
        Operation::Etcd(txn) => txn.stores(),
        Operation::Delete(_)
        | Operation::DeleteRange(_)
        | Operation::Renew(_)
        | Operation::LeaseRevoke(_)
        | Operation::LockKeepAlive(_)
        | Operation::LockRelease(_)
        // Small, and a client that has just connected needs it to delete anything.
        | Operation::SessionOpen(_)
        | Operation::SessionKeepAlive(_)
        | Operation::SessionClose(_)
        | Operation::Expire(_)
        | Operation::Compact(_)
        | Operation::Configure(_)
        | Operation::EtcdAuth(_)
        | Operation::EtcdAlarm(_)
        | Operation::Noop(()) => false,
    };
    command.items.iter().filter_map(|item| item.operation.as_ref()).any(operation_grows)
}

/// The number of entries under way, and a signal for the packer that one has ended.
#[derive(Debug, Default)]
struct Flight {
    entries: AtomicUsize,
    landed: Notify,
}

impl Flight {
    fn has(&self, entries: usize) -> bool {
        self.entries.load(Ordering::Acquire) >= entries
    }

    fn take_off(self: &Arc<Self>) -> Airborne {
        self.entries.fetch_add(1, Ordering::AcqRel);
        Airborne(self.clone())
    }
}

/// One entry under way; it ends when this is dropped, even if openraft drops the callback.
struct Airborne(Arc<Flight>);

impl Drop for Airborne {
    fn drop(&mut self) {
        self.0.entries.fetch_sub(1, Ordering::AcqRel);
        self.0.landed.notify_one();
    }
}

/// The commands of one entry.
///
/// The next entry reuses the list. The commands themselves are gone once they are packed: a range
/// may write nothing for long, and must not keep megabytes in memory until then.
#[derive(Default)]
struct Load {
    commands: Vec<Bytes>,
    /// Number of commands, even after they were packed.
    count: usize,
    /// Their bytes, likewise.
    bytes: usize,
    /// The shortest lifetime that one of them may start.
    lifetime_ms: Option<u64>,
}

impl Load {
    fn clear(&mut self) {
        self.commands.clear();
        (self.count, self.bytes, self.lifetime_ms) = (0, 0, None);
    }

    fn add(&mut self, command: Bytes) {
        self.count += 1;
        self.bytes += command.len();
        self.commands.push(command);
    }

    fn pack(&mut self, stamp_ms: u64, lag_ms: Option<i64>) -> Encoded {
        let envelope = Envelope::pack_with_lag(stamp_ms, lag_ms, &self.commands);
        self.commands.clear();
        Encoded(envelope)
    }

    /// Returns the number of entries that may be under way after this one.
    fn entries_max(&self) -> usize {
        let is_worth_it = self.count >= COMMANDS_WORTH || self.bytes >= BYTES_WORTH;
        if is_worth_it { ENTRIES_IN_FLIGHT_MAX } else { 1 }
    }
}

/// The packing side of the proposer: one task of the replica.
pub(crate) struct Packer {
    proposals: mpsc::Receiver<Box<Proposal>>,
    /// A proposal taken out of the queue that did not fit into the last entry.
    carried: Option<Box<Proposal>>,
    raft: Group,
    leadership: Arc<Leadership>,
    growth: Arc<Growth>,
    flight: Arc<Flight>,
    unapplied: Arc<Unapplied>,
    /// Time for which openraft accepts a leader's writes although no quorum answers it.
    lease: Duration,
    clock: Arc<dyn Clock>,
    journal: Arc<Journal>,
    sleep: Arc<Sleep>,
    load: Load,
    /// Number of the last entries in a row that carried a single command.
    lone: u32,
}

impl Packer {
    pub(crate) fn new(
        proposals: mpsc::Receiver<Box<Proposal>>,
        raft: Group,
        proposer: &Proposer,
        lease: Duration,
        clock: Arc<dyn Clock>,
        journal: Arc<Journal>,
        sleep: Arc<Sleep>,
    ) -> Self {
        let leadership = proposer.leadership.clone();
        let growth = proposer.growth.clone();
        let (flight, load) = (Arc::default(), Load::default());
        let (carried, lone) = (None, 0);
        Self {
            proposals,
            carried,
            raft,
            leadership,
            growth,
            flight,
            unapplied: proposer.unapplied.clone(),
            lease,
            clock,
            journal,
            sleep,
            load,
            lone,
        }
    }

    /// Packs and proposes until the replica stops.
    pub(crate) async fn run(mut self) {
        loop {
            let first = match self.carried.take() {
                Some(proposal) => proposal,
                None => match self.proposals.recv().await {
                    Some(proposal) => proposal,
                    None => return,
                },
            };
            self.sleep.rouse().await;
            // Before every entry: a range that wrote nothing for a while does not know that the
            // journal is full by now.
            let _ = self.growth.look_again();
            if !self.has_room(first.command.len()).await {
                let leader = self.leadership.leader().filter(|_| !self.leadership.is_leader());
                answer_all([first.answer], &ProposeError::NotLeader { leader });
                continue;
            }
            if self.lone < LONE_MIN {
                gather(&*self.clock).await;
            }
            let answers = self.pack(first);
            self.lone = if answers.len() == 1 { self.lone.saturating_add(1) } else { 0 };
            if !answers.is_empty() {
                self.write_entry(answers).await;
            }
        }
    }

    /// Waits for room for another entry, whose first command has `bytes`. Returns false if there
    /// may never be any: entries of a leader that is cut off stay under way until it is connected
    /// again, and commands must not wait behind them, because another leader would accept them.
    async fn has_room(&self, bytes: usize) -> bool {
        while self.flight.has(self.load.entries_max()) || self.is_log_full(bytes) {
            if !self.may_commit() {
                return false;
            }
            // What waits here may free the room: the leader must not fall asleep over it.
            self.sleep.stir();
            // Notified or timed out, the loop checks again.
            let _ = timeout(LEASE_LOOK_EVERY, self.flight.landed.notified()).await;
        }
        true
    }

    /// Whether the journal has no room for an entry, not even for one that frees space: openraft's
    /// core would wait for it, and could not purge meanwhile. Range 0, which refuses nothing, may
    /// also use what others leave. `bytes` is the length of the first command.
    fn is_log_full(&self, bytes: usize) -> bool {
        let has_room = || {
            let entry_bytes = match self.growth.is_system {
                true => bytes as u64 + room_left(&self.journal, true),
                false => ENTRY_BYTES_MAX.min(self.journal.entry_bytes_max()) as u64,
            };
            self.journal.has_room(entry_bytes)
        };
        !self.journal.accepts_writes() && !has_room()
    }

    /// Whether openraft would accept an entry now: this replica leads, and its lease is valid.
    fn may_commit(&self) -> bool {
        if !self.leadership.is_leader() || self.leadership.is_only_voter() {
            return self.leadership.is_leader();
        }
        let metrics = self.raft.data_metrics();
        let acked = metrics.borrow_watched().last_quorum_acked;
        acked.is_some_and(|at| at.into_inner().elapsed() < self.lease)
    }

    /// Packs `first` and the proposals that wait behind it, as many as one entry holds.
    fn pack(&mut self, first: Box<Proposal>) -> Answers {
        let entry_bytes_max = self.journal.entry_bytes_max();
        let bytes_max = entry_bytes_max.saturating_sub(ENTRY_HEAD_BYTES);
        // Half of the largest entry leaves room for the headers of many small commands.
        let together_max = ENTRY_BYTES_MAX.min(entry_bytes_max / 2);
        let mut answers = Answers::new();
        let mut keys_removed = 0u64;
        let mut next = Some(first);
        self.load.clear();
        while let Some(proposal) = next {
            // An entry that the journal refuses would end the replica.
            if proposal.command.len() > bytes_max {
                let bytes = proposal.command.len();
                let max = bytes_max;
                answer_all([proposal.answer], &ProposeError::TooLarge { bytes, max });
                next = self.proposals.try_recv().ok();
                continue;
            }
            let removed = keys_removed.saturating_add(proposal.keys_removed);
            let is_too_much = self.load.bytes + proposal.command.len() > together_max
                || proposal.keys_removed > 0 && removed > KEYS_PER_ENTRY_MAX;
            if self.load.bytes > 0 && is_too_much {
                self.carried = Some(proposal);
                break;
            }
            if proposal.claim.mark_proposed() {
                keys_removed = removed;
                let lifetimes = self.load.lifetime_ms.into_iter().chain(proposal.lifetime_ms);
                self.load.lifetime_ms = lifetimes.min();
                self.load.add(proposal.command);
                answers.push(proposal.answer);
            }
            if answers.len() >= COMMANDS_PER_ENTRY_MAX {
                break;
            }
            next = self.proposals.try_recv().ok();
        }
        answers
    }

    async fn write_entry(&mut self, answers: Answers) {
        let mut stamp = self.leadership.stamp();
        if stamp.is_none() {
            Box::pin(self.leadership.start_clock(REQUEST_PATIENCE)).await;
            stamp = self.leadership.stamp();
        }
        let Some((stamp_ms, lag_ms)) = stamp else {
            self.load.clear();
            let leader = self.leadership.leader();
            return answer_all(answers, &ProposeError::NotLeader { leader });
        };
        let envelope = self.load.pack(stamp_ms, lag_ms);
        let airborne = self.flight.take_off();
        let pending =
            self.load.lifetime_ms.map(|ms| self.unapplied.add(stamp_ms.saturating_add(ms)));
        let callback = Callback::new(move |result: WriteResult| {
            drop((airborne, pending));
            distribute(answers, result);
        });
        // If openraft has stopped, it drops the callback and the answers with it:
        // callers get `Unknown`. Behind a pointer: most ranges write nothing for long.
        let _ = Box::pin(self.raft.client_write_ff(envelope, Some(callback))).await;
    }
}

/// Hands the outcomes of an entry to the callers that wait for them.
fn distribute(answers: Answers, result: WriteResult) {
    let response = match result {
        Ok(response) => response,
        Err(error) => return answer_all(answers, &error_of_write(&error)),
    };
    let applied = response.data;
    let term = Term(response.log_id.leader_id.term);
    assert_eq!(answers.len(), applied.outcomes.len(), "one outcome per command");
    let epoch = RangeEpoch(applied.epoch);
    let results = applied.outcomes.into_iter().zip(applied.revisions);
    for (answer, (outcomes, revision)) in answers.into_iter().zip(results) {
        let point = ReadPoint { revision, ..applied.point };
        let committed = Committed { outcomes, point, term, epoch };
        // A caller that has gone no longer wants to know.
        let _ = answer.sender.send(Ok(committed));
    }
}

fn answer_all(answers: impl IntoIterator<Item = Answer>, error: &ProposeError) {
    for answer in answers {
        let _ = answer.sender.send(Err(error.clone()));
    }
}

fn error_of_write(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            ProposeError::NotLeader { leader: leader_of(forward) }
        }
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("leadership was lost while it was under way")
        }
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::Unknown("openraft answered for a membership")
        }
    }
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
        let claim = Claim::default();
        assert!(claim.mark_proposed());
        assert!(!claim.withdraw());
        let claim = Claim::default();
        assert!(claim.withdraw());
        assert!(!claim.mark_proposed());
    }

    #[test]
    fn a_range_that_writes_nothing_more_keeps_no_command_in_memory() {
        let (command, mut load) = (Bytes::from(vec![7; BYTES_WORTH]), Load::default());
        assert_eq!(load.entries_max(), 1);
        load.add(command.clone());
        assert!(load.pack(1, None).0.len() > BYTES_WORTH);
        assert!(command.is_unique());
        assert_eq!(load.entries_max(), ENTRIES_IN_FLIGHT_MAX, "it was worth its cost");
        load.clear();
        assert_eq!(load.entries_max(), 1);
    }

    #[test]
    fn growth_is_refused_from_the_next_entry_on_and_accepted_as_soon_as_there_is_space() {
        let full = Arc::new(AtomicBool::new(false));
        let disk = full.clone();
        let look = move || match disk.load(Ordering::Relaxed) {
            true => Err(NoGrowth::Full),
            false => Ok(0),
        };
        let growth = Growth::new(look);
        full.store(true, Ordering::Relaxed);
        assert_eq!(growth.check(), Ok(0), "it was not looked up since");
        assert_eq!(growth.look_again(), Err(NoGrowth::Full));
        assert_eq!(growth.check(), Err(NoGrowth::Full));
        full.store(false, Ordering::Relaxed);
        assert_eq!(growth.check(), Ok(0));
    }

    #[test]
    fn writers_slow_down_evenly_before_they_are_refused() {
        let overload = Arc::new(AtomicU32::new(0));
        let engine = overload.clone();
        let growth = Growth::new(move || Ok(engine.load(Ordering::Relaxed)));
        let mut pauses = Vec::new();
        for milli in (0..1_000).step_by(100) {
            overload.store(milli, Ordering::Relaxed);
            let _ = growth.look_again();
            pauses.push(pause(growth.check().unwrap()));
        }
        assert_eq!(pauses[0], Duration::ZERO);
        assert!(pauses.is_sorted() && pauses[1] > Duration::ZERO && pauses[9] < PAUSE_MAX);
        let steps = pauses.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(steps.max().unwrap() <= PAUSE_MAX / 5, "no step is a cliff: {pauses:?}");
        overload.store(1_000, Ordering::Relaxed);
        assert_eq!(growth.look_again(), Err(NoGrowth::Overrun));
        assert_eq!(growth.check(), Err(NoGrowth::Overrun));
        overload.store(500, Ordering::Relaxed);
        assert_eq!(growth.check(), Ok(500), "a refusal is looked at again");
    }

    #[test]
    fn what_frees_space_is_not_refused_on_a_full_disk() {
        assert!(grows(&Command::single(holdfast_kv::command::Put::default())));
        assert!(!grows(&Command::single(holdfast_kv::command::Delete::default())));
        // Without a session, a client that has just connected could not delete anything.
        assert!(!grows(&Command::single(holdfast_kv::command::SessionOpen::default())));
        let mixed =
            [Operation::Delete(Default::default()), Operation::Increment(Default::default())];
        assert!(grows(&Command::batch(mixed)));
    }
}
