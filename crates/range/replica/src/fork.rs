//! Detects *forks*: replicas of one range (shard) that have committed different entries.
//!
//! Raft rules them out unless a voter forgets what it has acknowledged, as on a rolled-back disk.
//! openraft then notices nothing: it takes everything up to its commit index as matching. So each
//! message of a leader is compared with the log here, before openraft sees it.
//!
//! A *run* is the consecutive entries of one leader. A leader describes its log by its latest runs,
//! which reach back beyond the purged entries (`runs.rs` in `kv`). A leader of version 0.3.0 sends
//! none, so only the log IDs in its messages are compared. After a rollback, one replica can win
//! the same term twice. The two runs are then *twins*: they have the same log IDs, but differ in
//! their *fingerprints*, which are taken from their first commands.
//!
//! For example, A and B commit entry 10 in term 2 while C is down. B's disk is rolled back, and B
//! and C elect C, which commits another entry 10 in term 3. When A sees that C's run starts at or
//! before index 10, it stops instead of acknowledging.
//!
//! Invariants:
//! * A leader whose term a replica accepts has every entry that this replica has committed. A
//!   replica that finds otherwise stops before it acknowledges the message.
//! * A deposed leader proves nothing, since it may lack entries that were committed later.
//! * A follower uses a read index only if it has compared its log with that leader's up to there,
//!   or will do so before it applies the entry.
//! * A candidate that lacks a voter's committed entry never counts that vote, so a forked minority
//!   cannot win an election and make the majority stop. If no history has a majority, the operator
//!   chooses one.
//!
//! Source: Ongaro, Consensus: Bridging Theory and Practice, §3.5 (log matching), §3.6.1 (leader
//! completeness).

use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_journal::{GroupId, Journal, LogPosition};
use holdfast_kv::{Envelope, LeaderRun, RUNS_MAX, Reader};
use holdfast_model::NodeId;
use holdfast_wire::peer::v1::{self as peer, LogRun};
use prost::Message;

use crate::deps::Deps;
use crate::error::{Error, Result};
use crate::health::Health;
use crate::raft::codec;
use crate::raft::types::Payload;
use crate::replica::Replica;

/// Entries at the beginning of a run that are searched for its first command.
const SEARCHED_ENTRIES_MAX: u64 = 4;

/// The term and the replica ID of a leader. Leaders are ordered by both.
type LeaderId = (u64, u64);

/// Compares the log of one replica with those of its peers.
pub(crate) struct ForkDetector {
    group: GroupId,
    /// The node's write-ahead log, which holds the Raft log of `group`.
    journal: Arc<Journal>,
    /// The applied state, which records the runs of the applied entries.
    reader: Reader,
    health: Arc<Health>,
    /// A lock, since several tasks of the replica use it.
    compared: Mutex<Option<ComparedLeader>>,
    /// The committed index at which a vote was first not counted, and the node of that voter.
    conflict: Mutex<Option<(u64, NodeId)>>,
}

/// The latest leader whose messages were compared since the replica was opened.
#[derive(Clone, Copy, Debug)]
struct ComparedLeader {
    leader: LeaderId,
    /// The highest index in those messages.
    index: u64,
    /// Whether this replica has committed an entry that one of them contained. The leader's later
    /// entries then cannot differ.
    is_verified: bool,
}

impl Replica {
    /// Describes a voter with another history and the remedy, until a leader commits an entry.
    pub fn history_conflict(&self) -> Option<String> {
        self.inner.network.forks.conflict()
    }
}

impl ForkDetector {
    pub(crate) fn new(group: GroupId, deps: &Deps, reader: Reader, health: Arc<Health>) -> Self {
        Self {
            group,
            journal: deps.journal.clone(),
            reader,
            health,
            compared: Mutex::default(),
            conflict: Mutex::default(),
        }
    }

    /// Returns the latest runs of this replica's history. They may overlap. Cost: a bisection of
    /// the journal's index for each run that is not applied, and a read of its first entries.
    pub(crate) fn runs(&self) -> Vec<LogRun> {
        let applied = self.reader.runs();
        let mut runs = Vec::new();
        let mut last = self.journal.log_state(self.group).last;
        while let Some(end) = last
            && runs.len() < RUNS_MAX
        {
            let run = self.run_up_to(end);
            runs.push(run);
            let is_reached = applied.last().is_some_and(|it| it.first_index >= run.first_index);
            let before = if is_reached { None } else { run.first_index.checked_sub(1) };
            last = before.and_then(|index| self.journal.position(self.group, index));
        }
        let mut next_index = None;
        for LeaderRun { term, leader, first_index, fingerprint } in applied.into_iter().rev() {
            let last_index = next_index.replace(first_index).map_or(first_index, |next| next - 1);
            runs.push(LogRun { term, leader, first_index, last_index, fingerprint });
        }
        runs
    }

    /// Compares an append or a heartbeat with this replica's log.
    ///
    /// # Errors
    /// [`Error::Stopped`]: the replica has forked, and has stopped.
    pub(crate) fn check_append(&self, request: &peer::AppendRequest) -> Result<()> {
        let leader = request.vote.map_or_else(LeaderId::default, |vote| (vote.term, vote.node));
        let entries = request.entries.iter().filter_map(|entry| entry.log_id);
        let index = entries.clone().next_back().or(request.prev).map_or(0, |id| id.index);
        if let Some(known) = self.compared.lock().as_mut()
            && known.leader == leader
            && known.is_verified
            && request.runs.is_empty()
        {
            known.index = known.index.max(index);
            return Ok(());
        }
        // The leader is deposed, so openraft rejects its message anyway.
        if !self.accepts(leader) {
            return Ok(());
        }
        // An entry has the same log ID as one in this log, but another content.
        if let Some(index) = self.rewritten(&request.entries) {
            return Err(self.end(index));
        }
        let ids = request.prev.into_iter().chain(entries).chain(request.commit);
        self.check(leader, ids, &request.runs, index)
    }

    /// Compares the header of a snapshot with this replica's log.
    ///
    /// # Errors
    /// As [`ForkDetector::check_append`].
    pub(crate) fn check_snapshot(&self, header: &peer::SnapshotHeader) -> Result<()> {
        let leader = header.vote.map_or_else(LeaderId::default, |vote| (vote.term, vote.node));
        if !self.accepts(leader) {
            return Ok(());
        }
        let index = header.last_log_id.map_or(0, |id| id.index);
        self.check(leader, header.last_log_id.into_iter(), &header.runs, index)
    }

    /// Whether this replica may serve a read once it has applied a leader's read index. If not, it
    /// has stopped, or a later round will succeed.
    pub(crate) fn allows_read(&self, id: peer::LogId) -> bool {
        let leader = (id.term, id.leader);
        let compared = self.compared.lock().filter(|known| known.leader == leader);
        if compared.is_some_and(|known| known.is_verified && known.index >= id.index) {
            return true;
        }
        let Some(committed) = self.committed() else { return true };
        if !self.accepts(leader) {
            return false;
        }
        if contradict(committed, position(id)) {
            self.end(committed.index);
            return false;
        }
        committed.index < id.index || compared.is_some_and(|known| known.index >= id.index)
    }

    /// Whether this log was compared with that of the leader who wrote `id`, up to there.
    pub(crate) fn has_compared(&self, id: peer::LogId) -> bool {
        let compared = *self.compared.lock();
        compared
            .is_some_and(|known| known.leader == (id.term, id.leader) && known.index >= id.index)
    }

    /// Returns the last committed entry, for a candidate to look for in its own log.
    pub(crate) fn committed_run(&self) -> Option<LogRun> {
        let committed = self.committed()?;
        let is_its = |run: &&LeaderRun| (run.term, run.leader) == leader_of(committed);
        let fingerprint = self.reader.runs().iter().find(is_its).map_or(0, |run| run.fingerprint);
        Some(LogRun { fingerprint, ..run_of(committed) })
    }

    /// Whether this candidate counts the vote of `voter`, which has committed `theirs`.
    pub(crate) fn counts_vote(&self, voter: NodeId, theirs: &LogRun) -> bool {
        if !self.runs().iter().any(|own| excludes(own, ends(theirs)[1]) || is_twin(own, theirs)) {
            return true;
        }
        if self.conflict().is_none() {
            *self.conflict.lock() = Some((self.committed_index(), voter));
            let (range, problem) = (self.group.range, describe_conflict(voter));
            tracing::error!(%range, %problem, "cannot elect a leader");
        }
        false
    }

    fn conflict(&self) -> Option<String> {
        let (index, voter) = (*self.conflict.lock())?;
        // Any leader would have committed another entry.
        (index == self.committed_index()).then(|| describe_conflict(voter))
    }

    fn committed_index(&self) -> u64 {
        self.committed().map_or(0, |committed| committed.index)
    }

    /// Compares the log of an accepted leader, which has `ids` and `runs`, with this replica's.
    /// `index` is the last one that its message covers.
    fn check(
        &self,
        leader: LeaderId,
        mut ids: impl Iterator<Item = peer::LogId>,
        runs: &[LogRun],
        index: u64,
    ) -> Result<()> {
        let committed = self.committed();
        if let Some(committed) = committed
            && (ids.any(|id| contradict(committed, position(id)))
                || runs.iter().any(|run| excludes(run, committed)))
        {
            return Err(self.end(committed.index));
        }
        let own = if runs.is_empty() { Vec::new() } else { self.runs() };
        if let Some(run) = own.iter().find(|own| runs.iter().any(|run| is_twin(own, run))) {
            return Err(self.end(run.first_index));
        }
        let mut compared = self.compared.lock();
        let before = compared.filter(|known| known.leader == leader).map_or(0, |known| known.index);
        // Entries beyond those that the leader has sent may stem from its twin.
        let end = self.journal.log_state(self.group).last.map_or(0, |last| last.index);
        let is_verified = committed.is_some_and(|it| leader_of(it) == leader) && end <= before;
        *compared = Some(ComparedLeader { leader, index: before.max(index), is_verified });
        Ok(())
    }

    /// Whether `leader` is not known to be deposed. The journal has a leader's vote before any
    /// commit that it reports, so such a leader is not older than the last commit.
    fn accepts(&self, leader: LeaderId) -> bool {
        let vote = self.journal.vote(self.group).and_then(|bytes| codec::decode_vote(&bytes).ok());
        vote.is_none_or(|vote| leader >= (vote.leader_id.term, vote.leader_id.node_id.0))
    }

    /// Returns the last entry that is known to be committed.
    fn committed(&self) -> Option<LogPosition> {
        let Self { journal, group, .. } = self;
        // A crash can lose the record of a commit that is applied.
        let applied = Some(self.reader.point().index.0).filter(|index| *index > 0);
        let applied = applied.and_then(|index| journal.position(*group, index));
        let known = [journal.committed(*group), journal.log_state(*group).purged, applied];
        known.into_iter().flatten().max_by_key(|position| position.index)
    }

    /// Returns the index of the first command among `entries`, if the log has its ID with another
    /// content.
    fn rewritten(&self, entries: &[peer::LogEntry]) -> Option<u64> {
        let is_command = |payload: &[u8]| !payload.is_empty() && !codec::is_membership(payload);
        let entry = entries.iter().find(|entry| is_command(&entry.payload))?;
        let id = position(entry.log_id?);
        self.journal.position(self.group, id.index).filter(|own| *own == id)?;
        let own = self.read(id.index)?;
        (own.position == id && own.payload != entry.payload).then_some(id.index)
    }

    /// Returns the part of a run that the log has up to `end`.
    fn run_up_to(&self, end: LogPosition) -> LogRun {
        let at = |index| self.journal.position(self.group, index);
        let (mut low, mut first_index) = (0, end.index);
        while low < first_index {
            let middle = low + (first_index - low) / 2;
            if at(middle).is_some_and(|it| leader_of(it) == leader_of(end)) {
                first_index = middle;
            } else {
                low = middle + 1;
            }
        }
        let run = LogRun { first_index, ..run_of(end) };
        let is_whole = first_index.checked_sub(1).and_then(at).is_some();
        // The state machine has the fingerprints of older runs, which saves a read of the disk.
        let is_worth_reading = first_index + SEARCHED_ENTRIES_MAX > self.reader.point().index.0
            || self.journal.is_in_memory(self.group, first_index);
        let fingerprint = (is_whole && is_worth_reading).then(|| self.fingerprint(&run)).flatten();
        LogRun { fingerprint: fingerprint.unwrap_or(0), ..run }
    }

    /// Reads the fingerprint of a run that begins in the log.
    fn fingerprint(&self, run: &LogRun) -> Option<u64> {
        for index in run.first_index..=run.last_index.min(run.first_index + SEARCHED_ENTRIES_MAX) {
            let payload = codec::decode_payload(self.read(index)?.payload).ok()?;
            if let Payload::Normal(encoded) = payload {
                let envelope = Envelope::decode(encoded.0).ok()?;
                return Some(LeaderRun::fingerprint_of(envelope.stamp_ms, envelope.lag_ms));
            }
        }
        None
    }

    fn read(&self, index: u64) -> Option<holdfast_journal::Entry> {
        let read = self.journal.read(self.group, index..index + 1, 1);
        read.inspect_err(|error| self.health.handle_journal_error(error)).ok()?.pop()
    }

    /// Stops the replica, whose entry at `index` is not in its leader's history.
    fn end(&self, index: u64) -> Error {
        let reason = format!(
            "its log differs from its leader's at or before entry {index}; the writes that were \
             acknowledged in its part of the log were lost"
        );
        self.health.forked(reason.clone());
        Error::Stopped(reason)
    }
}

fn describe_conflict(NodeId(voter): NodeId) -> String {
    format!(
        "this node and node {voter} have committed different histories, as after a disk was \
         rolled back; start the other voters, or if they are lost, stop one of these two nodes \
         and run `holdfast cluster recover` with it among the lost nodes, which discards its writes"
    )
}

/// Whether no log can have both entries: leaders never decrease along a log.
fn contradict(one: LogPosition, other: LogPosition) -> bool {
    let precedes_wrongly =
        |a: LogPosition, b: LogPosition| leader_of(a) < leader_of(b) && a.index >= b.index;
    precedes_wrongly(one, other) || precedes_wrongly(other, one)
}

/// Whether no log can have both `run` and `entry`.
fn excludes(run: &LogRun, entry: LogPosition) -> bool {
    ends(run).into_iter().any(|end| contradict(end, entry))
}

/// Whether two runs are *twins*: their leader has won the same term twice.
fn is_twin(one: &LogRun, other: &LogRun) -> bool {
    (one.term, one.leader) == (other.term, other.leader)
        && one.fingerprint.min(other.fingerprint) != 0
        && one.fingerprint != other.fingerprint
}

fn ends(run: &LogRun) -> [LogPosition; 2] {
    let at = |index| LogPosition { term: run.term, leader: run.leader, index };
    [run.first_index, run.last_index].map(at)
}

fn run_of(entry: LogPosition) -> LogRun {
    let LogPosition { term, leader, index } = entry;
    LogRun { term, leader, first_index: index, last_index: index, fingerprint: 0 }
}

fn position(id: peer::LogId) -> LogPosition {
    LogPosition { term: id.term, leader: id.leader, index: id.index }
}

fn leader_of(entry: LogPosition) -> LeaderId {
    (entry.term, entry.leader)
}
