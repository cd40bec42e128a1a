//! Serves the Raft requests of peers: appends, heartbeats, votes, leadership transfers, read
//! indexes and snapshots.
//!
//! The node's transport calls these handlers on the thread that runs the replica. They add the
//! checks that openraft lacks: the replica's health, a disk that hangs, space in the journal (the
//! node's shared log), a committed history that differs from the leader's (a *fork*), and leader
//! leases that openraft does not know of.
//!
//! A *range* is the shard that the replica belongs to. A *leader lease* is the time for which a
//! voter has promised to elect no other leader. Entries are *admitted* once the node has journal
//! space and memory for them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_model::{RangeId, ReplicaId, Term};
use holdfast_runtime::{BoxFuture, sleep, timeout};
use holdfast_wire::peer::v1 as peer;
use holdfast_wire::v1::{ErrorCode, ErrorInfo};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::mpsc;

use crate::admission::{Reservation, journal_reserve};
use crate::error::{Error, ReadError, Result};
use crate::promises::{self, Promise};
use crate::raft::late_commits::LateCommits;
use crate::raft::snapshot::IncomingSnapshot;
use crate::raft::types::{AppendEntries, Fatal, Snapshot, VoteResponse};
use crate::raft::{convert, runtime, snapshot};
use crate::replica::{Replica, ReplicaState};
use crate::rounds::READ_INDEX_MAX;

/// Interval at which waiting entries check whether they are admitted.
const ADMIT_RETRY: Duration = Duration::from_millis(20);
/// Bytes counted for an entry besides its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// Committed entries that may wait for apply before further ones are admitted, bytes. openraft
/// reads a thousand of them ahead into memory, however large they are.
const UNAPPLIED_BYTES_MAX: u64 = 16 << 20;

/// The journal reservations of a session's requests that have no response yet, oldest first.
type Reservations = Arc<Mutex<VecDeque<Option<Reservation>>>>;

impl Replica {
    /// Serves a replication session: a stream of appends from the leader, with one response for
    /// each, in order.
    ///
    /// The responses end after the requests do, or after one that ends the session (a conflict, a
    /// higher vote, a stopped group). A malformed request, or the stop of the replica, ends the
    /// session without a response.
    pub fn handle_session(
        &self,
        requests: mpsc::Receiver<Box<peer::AppendRequest>>,
    ) -> BoxStream<'static, peer::AppendResponse> {
        let inner = self.inner.clone();
        if !inner.health.is_healthy() {
            return stream::empty().boxed();
        }
        let reservations = Reservations::default();
        let stop = inner.stop_signal();
        let input = requests_of(inner.clone(), requests, reservations.clone());
        let responses = self.inner.raft.stream_append(input).map(move |result| {
            drop(reservations.lock().pop_front());
            if let Ok(Ok(Some(matched))) = &result {
                // Lets a simulation check that the acknowledged entry is durable.
                promises::report(inner.group, Promise::entry(matched));
            }
            let response = match result {
                Ok(result) => convert::append_result_to_wire(&result),
                Err(fatal) => convert::append_fatal_to_wire(fatal.to_string()),
            };
            // The leader may delay commit notifications if no watch or read here waits for them.
            peer::AppendResponse { commit_can_wait: !inner.is_watched(), ..response }
        });
        responses.take_until(async move { stop.wanted().await }).boxed()
    }

    /// Serves one heartbeat.
    ///
    /// # Errors
    /// [`Error::Malformed`]. [`Error::Stopped`] also while entries wait for a disk that hangs:
    /// openraft would respond, and keep a leader in office that can commit nothing.
    pub fn handle_heartbeat(
        &self,
        request: peer::AppendRequest,
    ) -> BoxFuture<'_, Result<peer::AppendResponse>> {
        Box::pin(async move {
            self.inner.check_ready()?;
            self.inner.network.forks.check_append(&request)?;
            let clock_ms = request.clock_ms;
            let request = convert::append_from_wire(request)?;
            // Records the contact with the leader, and the time of the range's replicated clock.
            self.inner.note_leader_append(&request, clock_ms);
            let inner = &self.inner;
            let appended =
                runtime::scope(inner.context.clone(), inner.raft.append_entries(request));
            let response = match appended.await {
                Ok(result) => convert::append_result_to_wire(&result),
                Err(error) => convert::append_fatal_to_wire(error.to_string()),
            };
            // The disk hangs if entries have waited for `hang_timeout` without any sync.
            let tail = &inner.network.tail;
            let unsynced_for =
                tail.unsynced_for(|| inner.journal.durable(), inner.clock.monotonic());
            match unsynced_for >= inner.disk_wait.hang_timeout()
                && response.kind() == peer::append_response::Kind::Matched
            {
                true => Err(Error::Stopped("it is waiting for the disk".into())),
                false => Ok(response),
            }
        })
    }

    /// Serves a request for a vote or pre-vote.
    ///
    /// Refused for a while after a restart (the *boot delay*), because this replica has forgotten
    /// the leader leases that it granted. A transfer from the leader that it follows is exempt,
    /// since that leader has given up its lease.
    ///
    /// # Errors
    /// [`Error::Malformed`]; [`Error::Stopped`] also for the refusal.
    pub fn handle_vote(
        &self,
        request: peer::VoteRequest,
    ) -> BoxFuture<'_, Result<peer::VoteResponse>> {
        Box::pin(async move {
            let inner = &self.inner;
            inner.check_ready()?;
            // `defect!` is true only if a test enables a seeded bug, in which the new, still empty
            // range of a split does not vote.
            if defect!(EMPTY_CHILD_ABSTAINS) && inner.is_empty_child() {
                return Err(Error::Stopped("it has no data yet".into()));
            }
            let own = inner.raft.server_metrics().borrow_watched().vote;
            let vote = convert::vote_request_from_wire(&request, own)?;
            let is_transfer = vote.leadership_transfer_from == Some(own);
            if !inner.may_campaign() && !is_transfer {
                // `sometimes!` records for the simulation that a rare state was reached.
                holdfast_env::sometimes!(VOTE_REFUSED_BY_BOOT_DELAY);
                return Err(Error::Stopped(
                    "it cannot vote until earlier leader leases have expired".into(),
                ));
            }
            // The leader of an idle range sends heartbeats that bypass openraft.
            // Seeded bug: a follower votes against its idle leader.
            let supports_leader = inner.supports_idle_leader() && !defect!(SLEEPER_DEPOSED);
            if supports_leader && !is_transfer {
                return Err(Error::Stopped("the leader is idle but still alive".into()));
            }
            // Seeded bug: every pre-vote is granted.
            if request.pre_vote && defect!(PRE_VOTE_STUB) {
                let granted = VoteResponse::new(vote.vote, vote.last_log_id, true);
                return Ok(convert::vote_response_to_wire(&granted, None));
            }
            let promise = Promise::vote(&vote.vote, request.leadership_transfer);
            let context = inner.context.clone();
            let response = if request.pre_vote {
                runtime::scope(context, inner.raft.pre_vote(vote)).await
            } else {
                runtime::scope(context, inner.raft.vote(vote)).await
            };
            let mut response = response.map_err(|e| Error::Stopped(e.to_string()))?;
            // Checked last, since the request may have waited behind a vote.
            response.vote_granted &= !(request.pre_vote && inner.network.is_voting());
            match (response.vote_granted, request.pre_vote) {
                (true, true) => {}
                (true, false) => promises::report(inner.group, promise),
                (false, true) => holdfast_env::sometimes!(PRE_VOTE_REFUSED),
                (false, false) => holdfast_env::sometimes!(VOTE_REFUSED),
            }
            let response = convert::vote_response_to_wire(&response, inner.leadership.known());
            Ok(peer::VoteResponse { committed: inner.network.forks.committed_run(), ..response })
        })
    }

    /// Serves the notice of a leadership transfer.
    ///
    /// # Errors
    /// [`Error::Malformed`], [`Error::Stopped`].
    pub fn handle_transfer(
        &self,
        request: peer::TransferLeader,
    ) -> BoxFuture<'_, Result<peer::TransferResponse>> {
        Box::pin(async move {
            let inner = &self.inner;
            inner.check_ready()?;
            let request = convert::transfer_from_wire(&request)?;
            inner.network.expect_successor(Term(request.from_leader().leader_id.term));
            let handled = inner.raft.handle_transfer_leader(request);
            let handled = runtime::scope(inner.context.clone(), handled).await;
            match handled.map_err(|fatal: Fatal| Error::Stopped(fatal.to_string()))? {
                Ok(()) => Ok(peer::TransferResponse {}),
                Err(error) => Err(Error::Stopped(error.to_string())),
            }
        })
    }

    /// Serves the request of replica `from` for a read index: from a round that starts now,
    /// confirmed by a quorum, never by lease. Only the leader has one; otherwise the response
    /// carries the error.
    ///
    /// Only members get one. A replica that was removed does not receive the log, so it would wait
    /// for the index forever.
    pub fn handle_read_index(&self, from: ReplicaId) -> BoxFuture<'_, peer::ReadIndexResponse> {
        Box::pin(async move {
            let inner = &self.inner;
            let leads = inner.leadership.is_leader() && inner.health.is_healthy();
            let found = match leads {
                true if !inner.is_member(from) => Ok(Err(ReadError::NotMember)),
                true => timeout(READ_INDEX_MAX, inner.rounds.join()).await,
                false => Ok(Err(ReadError::NotLeader { leader: inner.leadership.leader() })),
            };
            let found = found.unwrap_or_else(|_| {
                Err(ReadError::NoQuorum("timed out confirming leadership".into()))
            });
            let clock_ms = inner.reader.point().clock_ms;
            let leader_replica = inner.options.replica.0;
            let (log_id, error) = match found {
                Ok(found) => {
                    let leader = found.leader.0;
                    (Some(peer::LogId { term: found.term, leader, index: found.index }), None)
                }
                Err(error) => (None, Some(read_error_info(&error))),
            };
            peer::ReadIndexResponse { log_id, error, clock_ms, leader_replica }
        })
    }

    /// Returns the parts of a snapshot that have already arrived here, so that its sender can leave
    /// them out. Ends a transfer that is in progress. Waits for the disk, on the pool.
    ///
    /// # Errors
    /// As [`Replica::begin_snapshot`].
    pub fn offer_snapshot<'a>(
        &'a self,
        header: &'a peer::SnapshotHeader,
    ) -> BoxFuture<'a, Result<peer::SnapshotOffer>> {
        Box::pin(async move {
            let incoming = self.incoming(header)?;
            let area = self.inner.staging.clone();
            let pool = area.pool().clone();
            let offered = pool.try_run(move || area.offer(&incoming.manifest)).await;
            let files = offered.map_err(|e| Error::Stopped(e.to_string()))??;
            Ok(peer::SnapshotOffer { files })
        })
    }

    /// Begins to receive the parts of a snapshot that `offer_snapshot` did not report.
    /// Waits for the disk, on the pool.
    ///
    /// # Errors
    /// [`Error::Misdirected`], [`Error::Malformed`]; [`Error::Engine`] if it cannot be staged.
    pub fn begin_snapshot<'a>(
        &'a self,
        header: &'a peer::SnapshotHeader,
    ) -> BoxFuture<'a, Result<SnapshotReceiver>> {
        Box::pin(async move {
            let inner = self.inner.clone();
            let incoming = self.incoming(header)?;
            let area = inner.staging.clone();
            let number = inner.entropy.u64();
            let manifest = incoming.manifest.clone();
            let total_bytes = incoming.total_bytes;
            let pool = area.pool().clone();
            let begin = move || -> Result<_> {
                let generation = area.begin(&manifest, total_bytes, number)?;
                Ok((generation, area.transfer_guard(generation)))
            };
            let begun = pool.run(begin).await;
            let (generation, transfer_alive) =
                begun.map_err(|e| Error::Stopped(e.to_string()))??;
            Ok(SnapshotReceiver { inner, incoming, generation, _transfer_guard: transfer_alive })
        })
    }

    /// Checks and decodes the header of a snapshot for this replica.
    fn incoming(&self, header: &peer::SnapshotHeader) -> Result<IncomingSnapshot> {
        let inner = &self.inner;
        inner.check_health()?;
        let options = &inner.options;
        if header.cluster_id[..] != options.cluster.to_bytes() {
            return Err(Error::Misdirected("the snapshot belongs to another cluster"));
        }
        if header.range_id != options.range.0 || header.to_replica != options.replica.0 {
            return Err(Error::Misdirected("the snapshot is addressed to another replica"));
        }
        if inner.awaits_seed() {
            return Err(Error::Stopped("it is about to get its data from a split".into()));
        }
        inner.network.forks.check_snapshot(header)?;
        IncomingSnapshot::from_header(header)
    }
}

fn requests_of(
    inner: Arc<ReplicaState>,
    requests: mpsc::Receiver<Box<peer::AppendRequest>>,
    reservations: Reservations,
) -> impl Stream<Item = AppendEntries> + Send + 'static {
    let state = (inner, requests, reservations, LateCommits::default());
    stream::unfold(state, |(inner, mut requests, reservations, mut late)| async move {
        let request = requests.recv().await?;
        inner.network.traffic.count_received(&request);
        let reserved = inner.admit_entries(&request, &requests).await?;
        inner.network.forks.check_append(&request).ok()?;
        reservations.lock().push_back(reserved);
        let clock_ms = request.clock_ms;
        match convert::append_from_wire(*request) {
            Ok(mut request) => {
                inner.note_leader_append(&request, clock_ms);
                late.hold_back(&mut request, inner.is_watched(), inner.clock.monotonic());
                Some((request, (inner, requests, reservations, late)))
            }
            Err(error) => {
                tracing::warn!(
                    range = %inner.options.range,
                    %error,
                    "closed a replication stream: the leader sent an invalid message"
                );
                None
            }
        }
    })
}

fn read_error_info(error: &ReadError) -> ErrorInfo {
    let code = match error {
        ReadError::NotLeader { .. } => ErrorCode::NotLeader,
        ReadError::NotMember => ErrorCode::FailedPrecondition,
        ReadError::NoQuorum(_) => ErrorCode::NoQuorum,
        ReadError::TooStale { .. } => ErrorCode::TooStale,
        ReadError::Behind { .. } => ErrorCode::NotReady,
        ReadError::Deadline | ReadError::Claimed => ErrorCode::Deadline,
        ReadError::Overloaded => ErrorCode::Overloaded,
        ReadError::Stopped => ErrorCode::NotHere,
    };
    ErrorInfo { code: code.into(), message: error.to_string(), ..Default::default() }
}

/// The receiving end of one snapshot.
pub struct SnapshotReceiver {
    inner: Arc<ReplicaState>,
    incoming: IncomingSnapshot,
    /// The number of this transfer, which can write until a later transfer replaces it.
    generation: u64,
    /// Keeps the received data from being discarded while the sender pauses.
    _transfer_guard: Arc<()>,
}

impl SnapshotReceiver {
    /// Stages one chunk. Waits for the disk: call it on a thread that may block.
    ///
    /// # Errors
    /// [`Error::Malformed`] for a damaged chunk, [`Error::Engine`]: drop the receiver; the sender
    /// starts again and resumes. [`Error::Stopped`]: it has already started again.
    pub fn write(&mut self, data: &peer::SnapshotData) -> Result<()> {
        self.inner
            .staging
            .write(self.generation, data)
            .inspect_err(|error| self.inner.log_staging(error))
    }

    /// Syncs the staged files and switches to them. Returns this replica's vote. If the future is
    /// dropped before that, the parts that have arrived are kept for the next transfer.
    ///
    /// # Errors
    /// [`Error::Malformed`] if chunks are missing, [`Error::Engine`], [`Error::Stopped`].
    pub fn finish(self) -> BoxFuture<'static, Result<peer::SnapshotResult>> {
        Box::pin(async move {
            let Self { inner, incoming, generation, _transfer_guard } = self;
            let checked = inner.staging.finish_in_steps(generation).await;
            let checked = checked.inspect_err(|error| inner.log_staging(error))?;
            inner.note_leader_contact();
            let (staged, received_bytes) = checked.take()?;
            let payload = snapshot::SnapshotPayload::Staged(staged);
            let content = Snapshot { meta: incoming.meta, snapshot: payload };
            let installing = inner.raft.install_full_snapshot(incoming.vote, content);
            let installed = runtime::scope(inner.context.clone(), installing).await;
            let response = installed.map_err(|fatal: Fatal| Error::Stopped(fatal.to_string()))?;
            Ok(peer::SnapshotResult {
                vote: Some(convert::vote_to_wire(&response.vote)),
                received_bytes,
            })
        })
    }
}

impl ReplicaState {
    /// Logs a device error that occurs while a snapshot is received. The process continues: nothing
    /// depends on these files yet, and they are sent again.
    fn log_staging(&self, error: &Error) {
        if matches!(error, Error::Engine(error) if error.is_fatal()) {
            tracing::error!(
                range = %self.options.range,
                %error,
                "cannot write a snapshot to disk; if this persists, drain this node and replace \
                 its disk"
            );
        }
    }

    /// Whether more than [`UNAPPLIED_BYTES_MAX`] wait for apply. That ends without the leader.
    fn is_apply_behind(&self) -> bool {
        let applied = *self.progress.applied.borrow();
        let committed = self.network.tail.last_committed();
        let after = |index| self.journal.bytes_after(self.group, index);
        committed > applied + 1
            && after(applied).saturating_sub(after(committed)) > UNAPPLIED_BYTES_MAX
    }

    /// Waits until the journal has space for the entries of `request`, and the core and apply keep
    /// up. The empty child of a split also waits for its initial data. `None` if the session ends
    /// before that.
    async fn admit_entries(
        &self,
        request: &peer::AppendRequest,
        session: &mpsc::Receiver<Box<peer::AppendRequest>>,
    ) -> Option<Option<Reservation>> {
        let record = |entry: &peer::LogEntry| entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
        let bytes = request.entries.iter().map(record).sum();
        let began = self.clock.monotonic();
        loop {
            let is_ready = !self.disk_wait.is_long() && !self.awaits_seed();
            if is_ready && (bytes == 0 || !self.is_apply_behind()) {
                if bytes == 0 {
                    return Some(None);
                }
                let reserve = journal_reserve(&self.journal, self.options.range == RangeId(0));
                if let Some(reserved) = self.admission.try_reserve(&self.journal, bytes, reserve) {
                    return Some(Some(reserved));
                }
                self.admission.note_wait(self.clock.monotonic().saturating_sub(began));
            }
            // The sender no longer waits for a response.
            if session.is_closed() || self.health.is_stopping() {
                return None;
            }
            sleep(ADMIT_RETRY).await;
        }
    }

    /// Whether a watch or a read may wait for what is committed. Every read waits for the first
    /// configuration: without it, a replica knows none of its keys. After a split, writes to the
    /// upper half wait until the children have their data.
    fn is_watched(&self) -> bool {
        self.reader.range_config().is_none()
            || self.network.tail.has_uncommitted_split()
            || self.follower_reads.are_expected(self.clock.monotonic())
            || self.progress.applied.receiver_count() > 0
            || self.progress.hub.is_watched()
    }

    /// Refuses requests that the core would not process soon, so that peers continue without this
    /// replica.
    pub(crate) fn check_ready(&self) -> Result<()> {
        self.check_health()?;
        if self.disk_wait.is_long() {
            Err(Error::Stopped("it is waiting for the disk".into()))
        } else {
            Ok(())
        }
    }

    /// Refuses to take part once the replica cannot be trusted.
    fn check_health(&self) -> Result<()> {
        match self.health.failure() {
            Some(failure) => Err(Error::Stopped(failure.to_string())),
            None if self.health.is_stopping() => Err(Error::Stopped("it is stopping".into())),
            None => Ok(()),
        }
    }

    /// Refuses to read once the replica cannot be trusted.
    pub(crate) fn check_health_of_read(&self) -> std::result::Result<(), ReadError> {
        if self.health.is_healthy() { Ok(()) } else { Err(ReadError::Stopped) }
    }

    /// Records a message of a leader and its range time, unless that leader is
    /// known to be deposed: its messages renew no lease, and must not keep a follower from
    /// looking for the current leader.
    fn note_leader_append(&self, request: &AppendEntries, clock_ms: u64) {
        let (term, leader) = (request.vote.leader_id.term, request.vote.leader_id.node_id);
        let committed = request.leader_commit.map_or(0, |id| id.index);
        self.leader_commit_index.fetch_max(committed, Ordering::Relaxed);
        let is_current = term >= self.leadership.info().term.0
            && self.leadership.note_leader(Term(term), leader);
        if is_current || defect!(DEPOSED_LEADER_HEARD) {
            self.note_leader_contact();
            self.sleep.note_leader(false);
            self.leadership.note_leader_time(Term(term), clock_ms);
        }
    }

    /// Records that the leader sent a message just now.
    pub(crate) fn note_leader_contact(&self) {
        let now = self.clock.monotonic().as_nanos();
        self.leader_contact_nanos.store(u64::try_from(now).unwrap_or(u64::MAX), Ordering::Release);
    }
}
