//! Holds back the commands of a range during a consistent cut.
//!
//! A *cut* is one revision in each range (shard), which together form a consistent state for a
//! backup. A `Mark` command records that revision in the range's log. A *gate* keeps the mark, and
//! all commands behind it, from being appended until every range of the cut has been stopped in
//! this way.
//!
//! Closing a gate queues the mark like any other command. The packer, which turns queued commands
//! into log entries, waits at that command until the gate opens. The order of the queue is
//! therefore the only synchronization between the thread that closes a gate and the threads that
//! run the replicas. Ordinary writes need no shared flag.
//!
//! Invariants:
//! * The mark follows every command that was queued before the close, and precedes all later ones.
//! * The mark is appended after [`CutGate::open`], or never.
//! * A mark counts only if it commits in the term that the replica led before the close.
//!
//! `docs/internals/backups.md` explains why these make a cut consistent.

use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::command::Mark;
use holdfast_kv::{Command, Outcome, Reader};
use holdfast_model::{Revision, Span, Term};
use holdfast_runtime::Deadline;
use tokio::sync::{mpsc, oneshot, watch};

use super::{Committed, Proposal, ProposalState, Responder};
use crate::error::ProposeError;
use crate::leadership::Role;
use crate::replica::Replica;

/// The gate of one cut, shared by the ranges of a node. Dropping it lets their commands pass
/// without a mark.
#[derive(Debug)]
pub struct CutGate {
    is_open: watch::Sender<bool>,
    /// The time at which commands pass even if the gate has not opened.
    held_until: Deadline,
}

/// The mark of one range, which waits for its gate. Dropping it withdraws the mark if that is still
/// possible.
#[derive(Debug)]
pub struct PendingMark {
    term: Term,
    state: Arc<ProposalState>,
    outcome: oneshot::Receiver<Result<Committed, ProposeError>>,
    /// Closes when all earlier commands are applied, or the mark has failed.
    settled: oneshot::Receiver<()>,
    /// Range time (the replicated clock) after those commands, if [`PendingMark::settle`] has
    /// waited for them.
    settled_ms: Option<u64>,
}

/// The position of a cut in one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marked {
    /// The revision of the range at the mark.
    pub revision: Revision,
    /// Range time at the mark, or just before it after [`PendingMark::settle`], milliseconds.
    pub clock_ms: u64,
    /// The arc of the hash ring that the range owns at the mark.
    pub span: Span,
    /// The IDs of the two-phase commits that are prepared in the range at the mark.
    pub parts: Vec<u64>,
    /// The IDs of those whose commit decision the range stores at the mark.
    pub decisions: Vec<u64>,
}

/// The reason why a range has no valid mark.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MarkError {
    /// The replica has not led the range in one term from the close to the commit.
    #[error("its leader changed")]
    LeaderChanged,
    /// Commands were let through before [`CutGate::open`].
    #[error("its node had to resume writes before all nodes had paused them")]
    Expired,
    /// The deadline passed.
    #[error("its leader did not commit in time")]
    TimedOut,
    /// The command failed for another reason.
    #[error("{0}")]
    Failed(String),
}

/// The packer's end of a [`CutGate`].
pub(super) struct ClosedGate {
    is_open: watch::Receiver<bool>,
    held_until: Deadline,
    /// Dropped once all earlier commands are applied, which closes [`PendingMark::settled`].
    unsettled: oneshot::Sender<()>,
}

impl CutGate {
    /// Creates a gate that holds back commands for at most `hold` from now.
    pub fn new(hold: Duration) -> Self {
        Self { is_open: watch::Sender::new(false), held_until: Deadline::after(hold) }
    }

    /// Lets the ranges append their marks. Must not be called before the gates of all ranges of the
    /// cut, on all nodes, have closed.
    pub fn open(self) {
        self.is_open.send_replace(true);
    }
}

impl Replica {
    /// Closes `gate` for this range. Once this returns, later commands are appended after `mark`.
    /// It waits only while the queue of commands is full. Reads are not affected.
    ///
    /// # Errors
    /// [`MarkError::LeaderChanged`] if this replica does not lead, or has stopped.
    pub async fn close_gate(&self, gate: &CutGate, mark: Mark) -> Result<PendingMark, MarkError> {
        // Read before the close: a leader that is elected later may have later writes.
        let leader = self.leader();
        if leader.role != Role::Leader || !self.inner.health.is_healthy() {
            return Err(MarkError::LeaderChanged);
        }
        let state = Arc::new(ProposalState::default());
        let (sender, outcome) = oneshot::channel();
        let (unsettled, settled) = oneshot::channel();
        let is_open = gate.is_open.subscribe();
        let closed = ClosedGate { is_open, held_until: gate.held_until, unsettled };
        let proposal = Proposal {
            command: Command::single(mark).to_bytes(),
            operations: 0,
            keys_removed: 0,
            lifetime_ms: None,
            gate: Some(Box::new(closed)),
            split: None,
            state: state.clone(),
            // A range that is overloaded or short of disk space must still be backed up.
            responder: Responder { sender, _permits: None },
        };
        let queued = self.inner.proposer.queue.send(Box::new(proposal)).await;
        queued.map_err(|_| MarkError::LeaderChanged)?;
        Ok(PendingMark { term: leader.term, state, outcome, settled, settled_ms: None })
    }
}

impl PendingMark {
    /// Waits until the commands before the mark are applied to `reader`. From then until the gate
    /// opens, reads see exactly the state that the mark reports: keys expire only through entries.
    pub async fn settle(&mut self, reader: &Reader) {
        if self.settled_ms.is_none() {
            let _ = (&mut self.settled).await;
            self.settled_ms = Some(reader.point().clock_ms);
        }
    }

    /// Waits until the mark is committed and applied.
    ///
    /// # Errors
    /// [`MarkError`]: the cut is invalid. The range may keep the mark nevertheless, until the next
    /// mark of the same holder.
    pub async fn committed(mut self, deadline: Deadline) -> Result<Marked, MarkError> {
        let outcome = deadline.limit(&mut self.outcome).await.map_err(|_| MarkError::TimedOut)?;
        let committed = outcome.unwrap_or(Err(ProposeError::Stopped)).map_err(mark_error)?;
        if committed.term != self.term {
            return Err(MarkError::LeaderChanged);
        }
        match committed.outcomes.into_iter().next() {
            // The cut would hide a key that a later transaction requires.
            Some(Outcome::Marked { has_overdue_part: true, .. }) => Err(MarkError::Failed(
                "an unfinished transaction uses a key that has expired".into(),
            )),
            Some(Outcome::Marked { revision, clock_ms, span, parts, decisions, .. }) => {
                let clock_ms = self.settled_ms.unwrap_or(clock_ms);
                Ok(Marked { revision, clock_ms, span, parts, decisions })
            }
            Some(Outcome::Refused(refusal)) => Err(MarkError::Failed(refusal.to_string())),
            _ => Err(MarkError::Failed("its mark had an unexpected outcome".into())),
        }
    }
}

impl Drop for PendingMark {
    fn drop(&mut self) {
        self.state.withdraw();
    }
}

impl ClosedGate {
    /// Waits until the gate opens. `earlier` finishes when no entry is in flight.
    ///
    /// # Errors
    /// The mark must not be appended: the gate was dropped, or the hold has ended and another
    /// command waits. That command has been taken from `behind`, and is returned. A range without
    /// writers therefore stays in its cut, however late the gate opens.
    pub(super) async fn pass(
        self: Box<Self>,
        earlier: impl Future<Output = ()>,
        behind: &mut mpsc::Receiver<Box<Proposal>>,
    ) -> Result<(), Option<Box<Proposal>>> {
        let Self { mut is_open, held_until, unsettled } = *self;
        let settling = async {
            earlier.await;
            drop(unsettled);
            std::future::pending().await
        };
        let overdue = async {
            held_until.wait().await;
            behind.recv().await
        };
        tokio::select! {
            biased;
            opened = is_open.wait_for(|is_open| *is_open) => opened.map(drop).or(Err(None)),
            next = overdue => Err(next),
            never = settling => never,
        }
    }
}

fn mark_error(error: ProposeError) -> MarkError {
    match error {
        ProposeError::Deadline => MarkError::Expired,
        ProposeError::NotLeader { .. } | ProposeError::Unknown(_) | ProposeError::Stopped => {
            MarkError::LeaderChanged
        }
        other => MarkError::Failed(other.to_string()),
    }
}
