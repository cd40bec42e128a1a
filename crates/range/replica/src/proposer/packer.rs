//! Packs queued commands into Raft entries, and returns each command's outcome to its caller.
//!
//! A *command* is one write request. The packer is one task of the replica. It waits until its
//! thread has nothing else to do, or at most a moment, and then puts all queued commands into one
//! entry. Only a few entries are in flight at once, and commands that arrive meanwhile wait for the
//! next. Batches thus grow with the load, and a single client never waits for a timer. On a long
//! link, more entries are in flight (`pipeline.rs`).
//!
//! The *proposer* is the other end of the queue, where callers submit a `Proposal`: a command with
//! the channel for its outcome. The timestamp of an entry advances the replicated clock by which
//! TTLs expire. The *journal* is the node's write-ahead log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_journal::Journal;
use holdfast_kv::{Envelope, ReadPoint};
use holdfast_model::{RangeEpoch, Term};
use holdfast_runtime::{Segments, timeout};
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc};

use super::pipeline::{self, SPACED_ENTRIES_MAX};
use super::{Backpressure, Committed, Proposal, ProposedSplit, Proposer, Responder, leader_of};
use crate::admission::journal_reserve;
use crate::error::ProposeError;
use crate::gather::yield_until_idle;
use crate::leadership::{Leadership, REQUEST_WAIT_MAX};
use crate::options::{
    ENTRIES_IN_FLIGHT_MAX, ENTRY_BYTES_MAX, PIPELINE_BYTES_MIN, PIPELINE_COMMANDS_MIN,
};
use crate::raft::RaftHandle;
use crate::raft::network::NetworkShared;
use crate::raft::types::{Callback, EncodedCommands, TypeConfig, WriteResult};
use crate::removals::KEYS_PER_ENTRY_MAX;
use crate::sleep::Sleep;
use crate::unapplied::UnappliedTtls;

/// Maximum number of commands of one entry; bounds the work of packing and apply between two
/// yields.
const COMMANDS_PER_ENTRY_MAX: usize = 1_024;
/// The same for their operations; a command with more goes alone.
const OPERATIONS_PER_ENTRY_MAX: usize = 2_048;
/// An upper bound on the bytes of an entry besides its commands.
const ENTRY_HEAD_BYTES: usize = 1_024;
/// Number of consecutive entries with a single command after which the packer stops yielding for
/// more commands. It starts again after an entry with several.
const SINGLE_COMMAND_ENTRIES_MIN: u32 = 8;
/// Interval at which a blocked packer checks that this leader still has its lease.
const LEASE_POLL: Duration = Duration::from_millis(50);

/// The channels to the callers of the commands of one entry.
type Responders = SmallVec<[Responder; 1]>;

/// The number of entries in flight, and a signal for the packer that one has ended.
#[derive(Debug, Default)]
struct InFlight {
    entries: AtomicUsize,
    completed: Notify,
}

impl InFlight {
    fn has(&self, entries: usize) -> bool {
        self.entries.load(Ordering::Acquire) >= entries
    }

    async fn until_empty(&self) {
        while self.has(1) {
            self.completed.notified().await;
        }
    }

    fn begin(self: &Arc<Self>) -> InFlightGuard {
        let before = self.entries.fetch_add(1, Ordering::AcqRel);
        assert!(before < SPACED_ENTRIES_MAX, "the entries in flight are limited");
        InFlightGuard(self.clone())
    }
}

/// Counts one entry as in flight until it is dropped, even if openraft drops the callback.
struct InFlightGuard(Arc<InFlight>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.entries.fetch_sub(1, Ordering::AcqRel);
        self.0.completed.notify_one();
    }
}

/// The commands of one entry.
///
/// The next entry reuses the list. The commands themselves are gone once they are packed: a range
/// may write nothing for long, and must not keep megabytes in memory until then.
#[derive(Default)]
struct Batch {
    commands: Vec<Bytes>,
    /// Number of commands, even after they were packed.
    count: usize,
    /// Their bytes, likewise.
    bytes: usize,
    /// The shortest TTL that one of them may set.
    lifetime_ms: Option<u64>,
    /// Set if the only command splits the range (the shard).
    split: Option<Box<ProposedSplit>>,
}

impl Batch {
    fn clear(&mut self) {
        self.commands.clear();
        (self.count, self.bytes, self.lifetime_ms, self.split) = (0, 0, None, None);
    }

    fn add(&mut self, command: Bytes) {
        self.count += 1;
        self.bytes += command.len();
        self.commands.push(command);
    }

    /// Encodes the entry with its timestamp, and the lag of that timestamp behind wall time.
    async fn pack(&mut self, stamp_ms: u64, lag_ms: Option<i64>) -> EncodedCommands {
        assert!(self.split.is_none() || self.count == 1, "a split has an entry of its own");
        let envelope = match &self.split {
            Some(proposed) => Envelope::pack_split(stamp_ms, lag_ms, &proposed.split),
            None if self.bytes <= Segments::STEP_BYTES => {
                Envelope::pack_with_lag(stamp_ms, lag_ms, &self.commands)
            }
            None => {
                let mut segments = Segments::default();
                Envelope::pack_into(stamp_ms, lag_ms, self.commands.drain(..), &mut segments);
                Box::pin(segments.join()).await
            }
        };
        self.commands.clear();
        EncodedCommands(envelope)
    }

    /// Returns the number of entries that may be in flight after this one. An entry has a fixed
    /// cost, which `PIPELINE_COMMANDS_MIN` commands or `PIPELINE_BYTES_MIN` bytes justify. Behind a
    /// smaller entry, the next commands wait and share one.
    fn entries_max(&self) -> usize {
        let is_worth_it = self.count >= PIPELINE_COMMANDS_MIN || self.bytes >= PIPELINE_BYTES_MIN;
        if is_worth_it { ENTRIES_IN_FLIGHT_MAX } else { 1 }
    }
}

/// The packing side of the proposer: one task of the replica.
pub(crate) struct Packer {
    proposals: mpsc::Receiver<Box<Proposal>>,
    /// A proposal taken out of the queue that did not fit into the last entry.
    carried: Option<Box<Proposal>>,
    raft: RaftHandle,
    leadership: Arc<Leadership>,
    /// Decides whether commands that add data are accepted, or rejected for lack of space.
    backpressure: Arc<Backpressure>,
    in_flight: Arc<InFlight>,
    /// The entries in flight that start a TTL, for which reads may have to wait.
    unapplied: Arc<UnappliedTtls>,
    /// Time for which openraft accepts a leader's writes although no quorum acknowledges it.
    lease: Duration,
    clock: Arc<dyn Clock>,
    journal: Arc<Journal>,
    network: Arc<NetworkShared>,
    /// Monotonic time at which the last entry was proposed.
    proposed_at: Duration,
    /// Wakes the leader of an idle range before an entry is proposed.
    sleep: Arc<Sleep>,
    batch: Batch,
    /// Number of the last entries in a row that carried a single command.
    singles: u32,
}

impl Packer {
    pub(crate) fn new(
        proposals: mpsc::Receiver<Box<Proposal>>,
        raft: RaftHandle,
        proposer: &Proposer,
        lease: Duration,
        clock: Arc<dyn Clock>,
        network: Arc<NetworkShared>,
        sleep: Arc<Sleep>,
    ) -> Self {
        let leadership = proposer.leadership.clone();
        let backpressure = proposer.backpressure.clone();
        let (in_flight, batch) = (Arc::default(), Batch::default());
        let (carried, singles) = (None, 0);
        Self {
            proposals,
            carried,
            raft,
            leadership,
            backpressure,
            in_flight,
            unapplied: proposer.unapplied.clone(),
            lease,
            clock,
            journal: network.journal.clone(),
            network,
            proposed_at: Duration::ZERO,
            sleep,
            batch,
            singles,
        }
    }

    /// Packs and proposes until the replica stops.
    pub(crate) async fn run(mut self) {
        loop {
            let mut first = match self.carried.take() {
                Some(proposal) => proposal,
                None => match self.proposals.recv().await {
                    Some(proposal) => proposal,
                    None => return,
                },
            };
            if let Some(gate) = first.gate.take()
                && let Err(next) =
                    Box::pin(gate.pass(self.in_flight.until_empty(), &mut self.proposals)).await
            {
                self.carried = next;
                fail_all([first.responder], &ProposeError::Deadline);
                continue;
            }
            self.sleep.wake_for_entry().await;
            // Before every entry: a range that wrote nothing for a while does not know that the
            // journal is full by now.
            let _ = self.backpressure.resample();
            if !self.await_capacity(first.command.len()).await {
                let leader = self.leadership.leader();
                let leader = if self.leadership.is_leader() { None } else { leader };
                fail_all([first.responder], &ProposeError::NotLeader { leader });
                continue;
            }
            if self.singles < SINGLE_COMMAND_ENTRIES_MIN {
                yield_until_idle(&*self.clock).await;
            }
            let responders = self.pack(first);
            self.singles = if responders.len() == 1 { self.singles.saturating_add(1) } else { 0 };
            if !responders.is_empty() {
                self.write_entry(responders).await;
            }
        }
    }

    /// Waits until another entry, whose first command has `bytes`, may be proposed. Returns false
    /// if that may never happen. The entries of a partitioned leader stay in flight until it
    /// reconnects, and commands must not wait behind them, because another leader would accept
    /// them.
    async fn await_capacity(&self, bytes: usize) -> bool {
        while let Some(wait) = self.capacity_wait(bytes) {
            if !self.may_commit() {
                return false;
            }
            // The waiting commands may free space, so the range must not count as idle.
            self.sleep.note_activity();
            // Notified or timed out, the loop checks again.
            let _ = timeout(wait, self.in_flight.completed.notified()).await;
        }
        true
    }

    /// Returns the time until it is worth checking again, unless an entry may be proposed now.
    fn capacity_wait(&self, bytes: usize) -> Option<Duration> {
        if self.is_log_full(bytes) || self.in_flight.has(SPACED_ENTRIES_MAX) {
            return Some(LEASE_POLL);
        }
        if !self.in_flight.has(self.batch.entries_max()) {
            return None;
        }
        let round_trips = self.leadership.map_voters(|node| self.network.peers.round_trip(node));
        let Some(interval) = pipeline::interval(pipeline::quorum_round_trip(round_trips)) else {
            return Some(LEASE_POLL);
        };
        let left = (self.proposed_at + interval).saturating_sub(self.clock.monotonic());
        (!left.is_zero()).then(|| left.min(LEASE_POLL))
    }

    /// Whether the journal has no space for an entry, not even for one that frees space: openraft's
    /// core would wait for it, and could not purge meanwhile. Range 0, which refuses nothing, may
    /// also use the reserve that others leave. `bytes` is the length of the first command.
    fn is_log_full(&self, bytes: usize) -> bool {
        let has_space = || {
            let entry_bytes = if self.backpressure.is_system {
                bytes as u64 + journal_reserve(&self.journal, true)
            } else {
                ENTRY_BYTES_MAX.min(self.journal.entry_bytes_max()) as u64
            };
            self.journal.has_space_for(entry_bytes)
        };
        self.journal.is_catching_up(bytes as u64) || !self.journal.accepts_writes() && !has_space()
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
    fn pack(&mut self, first: Box<Proposal>) -> Responders {
        let entry_bytes_max = self.journal.entry_bytes_max();
        let bytes_max = entry_bytes_max.saturating_sub(ENTRY_HEAD_BYTES);
        // Half of the largest entry leaves space for the headers of many small commands.
        let together_max = ENTRY_BYTES_MAX.min(entry_bytes_max / 2);
        let mut responders = Responders::new();
        let (mut operations, mut keys_removed) = (0, 0u64);
        let mut next = Some(first);
        self.batch.clear();
        while let Some(proposal) = next {
            // An entry that the journal refuses would stop the replica.
            if proposal.command.len() > bytes_max {
                let bytes = proposal.command.len();
                let max = bytes_max;
                fail_all([proposal.responder], &ProposeError::TooLarge { bytes, max });
                next = self.proposals.try_recv().ok();
                continue;
            }
            let removed = keys_removed.saturating_add(proposal.keys_removed);
            let is_too_much = self.batch.bytes + proposal.command.len() > together_max
                || operations + proposal.operations > OPERATIONS_PER_ENTRY_MAX
                || proposal.keys_removed > 0 && removed > KEYS_PER_ENTRY_MAX;
            // The mark of a consistent cut has to wait for its gate, and so begins the next entry.
            // So does a split.
            let needs_new_entry =
                proposal.gate.is_some() || proposal.split.is_some() && self.batch.count > 0;
            if self.batch.bytes > 0 && is_too_much || needs_new_entry {
                self.carried = Some(proposal);
                break;
            }
            if proposal.state.mark_proposed() {
                assert!(proposal.gate.is_none(), "a mark is appended only after its gate opens");
                (operations, keys_removed) = (operations + proposal.operations, removed);
                let lifetimes = self.batch.lifetime_ms.into_iter().chain(proposal.lifetime_ms);
                self.batch.lifetime_ms = lifetimes.min();
                self.batch.add(proposal.command);
                self.batch.split = proposal.split;
                responders.push(proposal.responder);
            }
            if responders.len() >= COMMANDS_PER_ENTRY_MAX || self.batch.split.is_some() {
                break;
            }
            next = self.proposals.try_recv().ok();
        }
        responders
    }

    async fn write_entry(&mut self, responders: Responders) {
        let mut stamp = self.leadership.stamp();
        if stamp.is_none() {
            Box::pin(self.leadership.start_clock(REQUEST_WAIT_MAX)).await;
            stamp = self.leadership.stamp();
        }
        let Some((stamp_ms, lag_ms)) = stamp else {
            self.batch.clear();
            let leader = self.leadership.leader();
            return fail_all(responders, &ProposeError::NotLeader { leader });
        };
        // Packing may yield, and reads must know of the entry's TTLs from its timestamp on.
        let guard = self.in_flight.begin();
        self.proposed_at = self.clock.monotonic();
        let pending =
            self.batch.lifetime_ms.map(|ms| self.unapplied.add(stamp_ms.saturating_add(ms)));
        let envelope = self.batch.pack(stamp_ms, lag_ms).await;
        let split = self.batch.split.take();
        let callback = Callback::new(move |result: WriteResult| {
            drop((guard, pending, split));
            distribute(responders, result);
        });
        // If openraft has stopped, it drops the callback with its responders, and callers get
        // `Unknown`. Boxed to keep this task small, since most ranges are idle.
        let _ = Box::pin(self.raft.client_write_ff(envelope, Some(callback))).await;
    }
}

/// Sends the outcomes of an entry to the callers that wait for them.
fn distribute(responders: Responders, result: WriteResult) {
    let response = match result {
        Ok(response) => response,
        Err(error) => return fail_all(responders, &error_of_write(&error)),
    };
    let applied = response.data;
    let term = Term(response.log_id.leader_id.term);
    assert_eq!(responders.len(), applied.outcomes.len(), "one outcome per command");
    let epoch = RangeEpoch(applied.epoch);
    let results = applied.outcomes.into_iter().zip(applied.revisions);
    for (responder, (outcomes, revision)) in responders.into_iter().zip(results) {
        let point = ReadPoint { revision, ..applied.point };
        let committed = Committed { outcomes, point, term, epoch };
        // The caller may have given up.
        let _ = responder.sender.send(Ok(committed));
    }
}

fn fail_all(responders: impl IntoIterator<Item = Responder>, error: &ProposeError) {
    for responder in responders {
        let _ = responder.sender.send(Err(error.clone()));
    }
}

fn error_of_write(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            ProposeError::NotLeader { leader: leader_of(forward) }
        }
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("leadership was lost while the request was in flight")
        }
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::Unknown("Raft returned an unexpected membership error")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_range_that_writes_nothing_more_keeps_no_command_in_memory() {
        let (command, mut batch) = (Bytes::from(vec![7; PIPELINE_BYTES_MIN]), Batch::default());
        assert_eq!(batch.entries_max(), 1);
        batch.add(command.clone());
        assert!(batch.pack(1, None).await.0.len() > PIPELINE_BYTES_MIN);
        assert!(command.is_unique());
        assert_eq!(batch.entries_max(), ENTRIES_IN_FLIGHT_MAX, "it was worth its cost");
        batch.clear();
        assert_eq!(batch.entries_max(), 1);
    }
}
