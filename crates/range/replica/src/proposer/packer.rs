//! Packs waiting commands into Raft entries and distributes their outcomes.
//!
//! All commands that wait once the reactor has nothing else to do, or after a moment, go into one
//! entry, and only a few entries are in flight at once. So batches grow with the load by
//! themselves, and a single client never waits for others: there is no timer here.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_journal::Journal;
use holdfast_kv::{Envelope, ReadPoint};
use holdfast_model::{RangeEpoch, Term};
use holdfast_runtime::timeout;
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc};

use super::{Answer, Committed, Growth, Proposal, ProposedSplit, Proposer, leader_of};
use crate::admission::room_left;
use crate::error::ProposeError;
use crate::gather::gather;
use crate::leadership::{Leadership, REQUEST_PATIENCE};
use crate::options::{BYTES_WORTH, COMMANDS_WORTH, ENTRIES_IN_FLIGHT_MAX, ENTRY_BYTES_MAX};
use crate::raft::Group;
use crate::raft::types::{Callback, Encoded, TypeConfig, WriteResult};
use crate::removals::KEYS_PER_ENTRY_MAX;
use crate::sleep::Sleep;
use crate::unapplied::Unapplied;

/// Maximum number of commands of one entry; bounds the work of packing and apply in one turn of the
/// reactor.
const COMMANDS_PER_ENTRY_MAX: usize = 1_024;
/// Bytes of an entry besides its commands, and more than they can become.
const ENTRY_HEAD_BYTES: usize = 1_024;
/// Entries in a row with a single command, after which a command no longer waits for others that
/// may be about to arrive. The first entry that carries more ends that.
const LONE_MIN: u32 = 8;
/// Interval at which the packer, while it waits for room, checks that this leader has its lease.
const LEASE_LOOK_EVERY: Duration = Duration::from_millis(50);

/// The answers to the commands of one entry.
type Answers = SmallVec<[Answer; 1]>;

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

    async fn until_empty(&self) {
        while self.has(1) {
            self.landed.notified().await;
        }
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
    /// Set if the only command is a split.
    split: Option<Box<ProposedSplit>>,
}

impl Load {
    fn clear(&mut self) {
        self.commands.clear();
        (self.count, self.bytes, self.lifetime_ms, self.split) = (0, 0, None, None);
    }

    fn add(&mut self, command: Bytes) {
        self.count += 1;
        self.bytes += command.len();
        self.commands.push(command);
    }

    fn pack(&mut self, stamp_ms: u64, lag_ms: Option<i64>) -> Encoded {
        let envelope = match &self.split {
            Some(proposed) => Envelope::pack_split(stamp_ms, lag_ms, &proposed.split),
            None => Envelope::pack_with_lag(stamp_ms, lag_ms, &self.commands),
        };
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
            let mut first = match self.carried.take() {
                Some(proposal) => proposal,
                None => match self.proposals.recv().await {
                    Some(proposal) => proposal,
                    None => return,
                },
            };
            if let Some(gate) = first.gate.take()
                && let Err(next) =
                    Box::pin(gate.pass(self.flight.until_empty(), &mut self.proposals)).await
            {
                self.carried = next;
                answer_all([first.answer], &ProposeError::Deadline);
                continue;
            }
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
        self.journal.is_catching_up(bytes as u64) || !self.journal.accepts_writes() && !has_room()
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
            // A mark has to wait for its gate, and so begins the next entry. So does a split.
            let is_apart =
                proposal.gate.is_some() || proposal.split.is_some() && self.load.count > 0;
            if self.load.bytes > 0 && is_too_much || is_apart {
                self.carried = Some(proposal);
                break;
            }
            if proposal.claim.mark_proposed() {
                keys_removed = removed;
                let lifetimes = self.load.lifetime_ms.into_iter().chain(proposal.lifetime_ms);
                self.load.lifetime_ms = lifetimes.min();
                self.load.add(proposal.command);
                self.load.split = proposal.split;
                answers.push(proposal.answer);
            }
            if answers.len() >= COMMANDS_PER_ENTRY_MAX || self.load.split.is_some() {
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
        let split = self.load.split.take();
        let callback = Callback::new(move |result: WriteResult| {
            drop((airborne, pending, split));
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
}
