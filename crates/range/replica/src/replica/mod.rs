//! [`Replica`], the handle through which a node uses one member of a Raft group, and
//! [`ReplicaState`], the state that the handle shares with the replica's tasks.
//!
//! This file has proposals, watches and the life cycle. Other modules add the methods for reads,
//! membership, splits and the requests of peers.

mod open;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, Entropy};
use holdfast_journal::{GroupId, Journal};
use holdfast_kv::{Command, Reader};
use holdfast_lsm::Engine;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_runtime::account::{SharedAccount, TaskClass};
use holdfast_runtime::{BoxFuture, Deadline, Handle, Pool, Stop, Tasks, box_in_place, timeout};
use holdfast_watch::{LockWaiter, WatchError, WatchFilter, WatchStream};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use crate::admission::Admission;
use crate::apply_stall::ApplyStall;
use crate::confirmation::UnconfirmedReads;
use crate::contention::{AuthRecheck, ClaimWaitResult};
use crate::elections;
#[cfg(doc)]
use crate::error::Error;
use crate::error::{ProposeError, Result};
use crate::health::{Failure, Health};
use crate::leadership::{LeaderInfo, Leadership, Role};
use crate::options::ReplicaOptions;
use crate::probes::FollowerReads;
use crate::proposer::{Committed, Proposer};
use crate::raft::RaftHandle;
use crate::raft::disk_wait::DiskWait;
use crate::raft::machine::{ApplyProgress, SharedMachine};
use crate::raft::network::NetworkShared;
use crate::raft::runtime::{self, Context};
use crate::raft::staging::StagingArea;
use crate::renewals::Renewals;
use crate::rounds::{ReadRounds, StalenessProofs};
use crate::sleep::Sleep;
use crate::split::child::seed_index;

/// Longest wait for the tasks of a stopping replica, and for openraft's main task, its *core*.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// One copy of a range (one shard). Clones are the same replica.
#[derive(Clone)]
pub struct Replica {
    pub(crate) inner: Arc<ReplicaState>,
}

/// State shared by the handle and the tasks of a replica.
pub(crate) struct ReplicaState {
    pub(crate) options: ReplicaOptions,
    /// The range and replica IDs, which identify its log in the journal.
    pub(crate) group: GroupId,
    /// The write-ahead log that all replicas of the node share.
    pub(crate) journal: Arc<Journal>,
    pub(crate) engine: Arc<Engine>,
    /// Wakes the threads that flush and compact the storage engine.
    pub(crate) engine_work: Arc<dyn Fn() + Send + Sync>,
    /// The node's budget of bytes in flight.
    pub(crate) admission: Arc<Admission>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    /// The files of a snapshot that is being received.
    pub(crate) staging: Arc<StagingArea>,
    /// Threads for reads that wait for the disk.
    pub(crate) pool: Pool,
    /// The single-threaded runtime of the replica's tasks.
    reactor: Handle,
    tasks: Tasks,
    /// The clock and randomness for openraft's tasks.
    pub(crate) context: Arc<Context>,
    /// The handle of openraft.
    pub(crate) raft: RaftHandle,
    /// The state machine, which applies committed entries.
    pub(crate) state: SharedMachine,
    /// Reads the applied state.
    pub(crate) reader: Reader,
    /// The progress of the state machine, such as the applied index.
    pub(crate) progress: Arc<ApplyProgress>,
    pub(crate) leadership: Arc<Leadership>,
    /// Handles storage errors, and records why the replica has stopped.
    pub(crate) health: Arc<Health>,
    /// Times the writes to the log, to distinguish a slow disk from one that hangs.
    pub(crate) disk_wait: Arc<DiskWait>,
    /// Detects that this replica applies nothing of what its group has committed.
    pub(crate) apply_stall: ApplyStall,
    /// Detects that a leader applies nothing of its own log.
    pub(crate) commit_stall: ApplyStall,
    /// Whether openraft's core has ended.
    has_ended: Arc<AtomicBool>,
    /// The state that the connections to the other replicas share.
    pub(crate) network: Arc<NetworkShared>,
    /// Batches commands into log entries.
    pub(crate) proposer: Proposer,
    /// The linearizable reads that wait for a quorum to confirm the leader.
    pub(crate) unconfirmed: UnconfirmedReads,
    /// The queue of those that need openraft for that.
    pub(crate) rounds: ReadRounds,
    /// The same for reads that may rely on the leader lease.
    pub(crate) lease_rounds: ReadRounds,
    /// The times of recent confirmations, which bound how stale a read of the local state can be.
    pub(crate) proofs: Arc<StalenessProofs>,
    /// Tracks whether clients read the local state (follower reads), and so need such bounds.
    pub(crate) follower_reads: FollowerReads,
    /// The renewals of clients' leases (TTLs that several keys share) that are in flight.
    pub(crate) renewals: Renewals,
    /// Time of the leader's last message, monotonic nanoseconds.
    pub(crate) leader_contact_nanos: AtomicU64,
    /// The highest index that a leader has reported as committed. The log may end before it.
    pub(crate) leader_commit_index: AtomicU64,
    /// Time at which the replica was opened, monotonic.
    pub(crate) opened_at: Duration,
    /// Whether the time after a restart has passed in which the replica must not vote.
    pub(crate) boot_delay_over: AtomicBool,
    /// Whether it may have promised a leader, before the restart, not to vote for another.
    pub(crate) may_have_granted_lease: bool,
    /// The time until which a replica that a split has created waits for its initial data from the
    /// old range, before it accepts a snapshot.
    pub(crate) seed_deadline: OnceLock<Deadline>,
    /// Nodes whose connection is lost. A lock, since other threads report them.
    pub(crate) lost: Mutex<elections::LostNodes>,
    /// Stops the timers while the range is idle.
    pub(crate) sleep: Arc<Sleep>,
    /// Whether the range had a leader at the node's last periodic check of its replicas.
    led: watch::Sender<bool>,
}

impl Replica {
    /// Bootstraps the group: its first members are `voters`. To be called on one of them only; does
    /// nothing if the group already has members, or if a split has created the range. The result is
    /// not durable when this returns: call it again after every start until the group has a leader.
    ///
    /// # Errors
    /// [`Error::Membership`] if this replica is not among the voters, [`Error::Stopped`].
    pub fn initialize(&self, voters: BTreeMap<ReplicaId, NodeId>) -> BoxFuture<'_, Result<()>> {
        Box::pin(crate::membership::initialize(&self.inner, voters))
    }

    /// Proposes a command and waits until it is committed and applied here.
    ///
    /// Commands that wait together share one entry. Validate the command before (`kv::validate`).
    /// Items (single operations) whose keys a transaction has locked wait outside the log. A
    /// `Decide`, the commit step of a transaction across ranges, is awaited beyond `deadline` once
    /// it is in the log: its outcome is unknown only once its term is over.
    ///
    /// # Errors
    /// All but [`ProposeError::Unknown`] mean that nothing was executed: the command may be sent
    /// elsewhere. After `Unknown`, only a retry in a client session can find out the outcome.
    pub fn propose<'a>(
        &'a self,
        command: &'a Command,
        deadline: Deadline,
    ) -> BoxFuture<'a, std::result::Result<Committed, ProposeError>> {
        Box::pin(async move {
            let mut waited = ClaimWaitResult::default();
            let always: &AuthRecheck<'static> = &|_| Box::pin(async { true });
            let committed = self.inner.propose(command, deadline, &mut waited, always).await?;
            let partial = ProposeError::Unknown("only some items of the command were executed");
            waited.error.map_or(Ok(committed), |_| Err(partial))
        })
    }

    /// Like [`Replica::propose`], but succeeds if any item was executed. `waited` then has the
    /// error of the others. Items that have waited for a transaction's lock must pass `recheck`.
    ///
    /// # Errors
    /// Those of [`Replica::propose`].
    pub fn propose_items<'a>(
        &'a self,
        command: &'a Command,
        deadline: Deadline,
        waited: &'a mut ClaimWaitResult,
        recheck: &'a AuthRecheck<'_>,
    ) -> BoxFuture<'a, std::result::Result<Committed, ProposeError>> {
        box_in_place(|| self.inner.propose(command, deadline, waited, recheck))
    }

    /// Begins a watch on this replica's applied state.
    ///
    /// # Errors
    /// [`WatchError::Compacted`] if `filter.from` is compacted, [`WatchError::Suspended`],
    /// [`WatchError::Stopped`].
    pub fn watch(&self, filter: WatchFilter) -> std::result::Result<WatchStream, WatchError> {
        let inner = &self.inner;
        inner.progress.hub.watch(inner.reader.clone(), inner.pool.clone(), filter)
    }

    /// Waits for lock `name` to be granted to `owner`. Must be called before the lock is requested,
    /// so that no grant is missed.
    ///
    /// # Errors
    /// [`WatchError::TooMany`], [`WatchError::Stopped`].
    pub fn wait_for_grant(
        &self,
        name: Bytes,
        owner: Bytes,
    ) -> std::result::Result<LockWaiter, WatchError> {
        self.inner.progress.hub.wait_for_grant(name, owner)
    }

    /// The applied state as it is, for reads whose freshness was ensured by other means.
    pub fn reader(&self) -> &Reader {
        &self.inner.reader
    }

    /// The options the replica was opened with.
    pub fn options(&self) -> &ReplicaOptions {
        &self.inner.options
    }

    /// Returns the leader, as far as this replica knows.
    pub fn leader(&self) -> LeaderInfo {
        self.inner.leadership.info()
    }

    /// Whether this replica leads, as far as it knows. Cost: one atomic load.
    pub fn is_leader(&self) -> bool {
        self.inner.leadership.is_leader()
    }

    /// Follows [`Replica::is_led`], as of the last call of [`Replica::periodic_check`]; also false
    /// while the replica is [stalled](crate::ReplicationState::Stalled) or
    /// [distrusted](Replica::is_distrusted). If a leader was known when the replica was opened, it
    /// counts as heard from at that moment.
    pub fn led_watch(&self) -> watch::Receiver<bool> {
        self.inner.led.subscribe()
    }

    /// Transfers leadership to the voter on `to`, or to the most up-to-date one. Returns the new
    /// leader.
    ///
    /// # Errors
    /// [`Error::NotLeader`]; [`Error::Membership`] if no other voter can take it;
    /// [`Error::Timeout`]: no voter took it; [`Error::Unconfirmed`]: one may have.
    pub fn transfer_leader(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<ReplicaId>> {
        Box::pin(async move {
            let context = self.inner.context.clone();
            runtime::scope(context, elections::transfer(&self.inner, to)).await
        })
    }

    /// Refuses (or admits again) commands that add data to the range, because most of its replicas
    /// have no space. Commands that free space are still accepted.
    pub fn reject_new_data(&self, refuse: bool) {
        self.inner.proposer.reject_new_data(refuse);
    }

    /// Whether commands that add data to the range are refused here because there is no space.
    pub fn rejects_new_data(&self) -> bool {
        self.inner.proposer.rejects_new_data()
    }

    /// Returns the reason why this replica stopped, if it did so by itself.
    pub fn failure(&self) -> Option<Failure> {
        self.inner.health.failure()
    }

    /// Retires the replica, because another component found that some of its data is not what was
    /// written: it never takes part in anything again.
    pub fn report_damage(&self, reason: &str) {
        self.inner.health.retire(reason.to_owned());
    }

    /// Stops the replica: transfers leadership first, then ends all tasks.
    ///
    /// Waiting commands fail with `Stopped` if they were not proposed, with `Unknown` otherwise.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let inner = &self.inner;
            if inner.leadership.is_leader()
                && let Err(error) = self.transfer_leader(None).await
            {
                tracing::info!(range = %inner.options.range, %error, "cannot transfer leadership");
            }
            self.stop().await;
        })
    }

    /// Whether all work of a stopped replica has ended. A core that waits for a disk ends only when
    /// the disk responds: until then it may still write to journal and engine.
    pub fn has_ended(&self) -> bool {
        self.inner.has_ended.load(Ordering::Acquire)
    }

    /// Stops the replica at once, like a crash of the process. Returns after some seconds at the
    /// latest; see [`Replica::has_ended`].
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let inner = &self.inner;
            let range = inner.options.range;
            inner.health.stopping();
            inner.progress.hub.stop();
            inner.tasks.ask_to_stop();
            if timeout(STOP_TIMEOUT, inner.end_raft()).await.is_err() {
                tracing::warn!(
                    %range,
                    "the disk is not responding; the replica will stop once it responds"
                );
            }
            if let Err(error) = inner.tasks.stop(STOP_TIMEOUT).await {
                tracing::warn!(%range, %error, "replica did not stop in time");
            }
        })
    }

    /// Reports that the connection to `node` is lost, or that three of its heartbeats are missing:
    /// if it hosts the leader, the voters campaign as soon as their leases have expired.
    pub fn peer_lost(&self, node: NodeId) {
        // If the leader sleeps, the election timeout has long passed, whichever node is lost.
        if !self.inner.sleep.is_leader_idle() {
            self.unpark();
        }
        let loss = self.inner.lost.lock().begin(node);
        if let Some(loss) = loss {
            let inner = self.inner.clone();
            self.inner.spawn(elections::campaign_quickly(inner, node, loss));
        }
    }

    /// Reports that `node` is connected again.
    pub fn peer_back(&self, node: NodeId) {
        self.inner.lost.lock().end(node);
    }

    /// Whether the range is idle and has stopped its heartbeats (it *sleeps*), as far as this
    /// replica knows.
    pub fn is_quiescent(&self) -> bool {
        self.inner.sleep.is_quiescent()
    }

    /// Stops or resumes the timers of this replica; the node calls this for every replica every
    /// tenth of a second, or some tenths if the range sleeps.
    ///
    /// A follower that heard from its own group's leader a moment ago needs no election timer.
    /// Without a known leader it is never parked. A leader is parked only while it sleeps.
    pub fn periodic_check(&self) {
        let info = self.inner.leadership.info();
        let is_heard = self.hears_leader(info.role);
        self.inner.leadership.note_heard(is_heard);
        let is_stalled = self.is_stalled(info.role);
        self.inner.leadership.note_stalled(is_stalled);
        self.commit_stalled_for(info.role);
        let is_led = info.leader.is_some() && is_heard && !is_stalled && !self.is_distrusted();
        self.inner.led.send_if_modified(|known| std::mem::replace(known, is_led) != is_led);
        let is_quiet = info.role == Role::Follower && info.leader.is_some();
        let fresh = self.inner.since_leader_contact() < self.inner.sleep.silence_max();
        if is_quiet && fresh && self.inner.may_campaign() { self.park() } else { self.unpark() }
    }

    /// Stops the timers of a follower; it then never campaigns by itself.
    pub fn park(&self) {
        self.inner.sleep.timers.park();
    }

    /// Resumes the timers, unless this replica leads and sleeps.
    pub fn unpark(&self) {
        self.inner.sleep.unpark();
    }

    /// The account to which the replica's tasks are charged. It has none until the node sets it.
    pub fn account(&self) -> &SharedAccount {
        &self.inner.context.account
    }
}

impl ReplicaState {
    /// Runs `future` on the replica's reactor, with its clock, until the replica stops. It never
    /// waits for the share of its keyspace, so its work must be short.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_as(TaskClass::Consensus, future);
    }

    /// Like [`Self::spawn`], for a task of any class.
    fn spawn_as(&self, class: TaskClass, future: impl Future<Output = ()> + Send + 'static) {
        let future: BoxFuture<'static, ()> = Box::pin(runtime::scope(self.context.clone(), future));
        self.tasks.spawn_until_stop_on(&self.reactor, self.context.account.schedule(class, future));
    }

    /// Returns the signal for work that runs in tasks of others, and must end with the replica.
    pub(crate) fn stop_signal(&self) -> Stop {
        self.tasks.stop_signal()
    }

    /// Ends openraft's core; it has ended when this returns, whatever the result.
    ///
    /// Runs in a task that is never cancelled, so that the end is noted even if the caller gives
    /// up.
    pub(crate) async fn end_raft(&self) {
        let raft = self.raft.clone();
        let has_ended = self.has_ended.clone();
        let end = async move {
            let _ = raft.shutdown().await;
            has_ended.store(true, Ordering::Release);
        };
        let _ = self.tasks.spawn_on(&self.reactor, runtime::scope(self.context.clone(), end)).await;
    }

    /// Whether the replica may vote and campaign: no lease granted before the start can
    /// still be valid.
    pub(crate) fn may_campaign(&self) -> bool {
        self.boot_delay_over.load(Ordering::Acquire)
    }

    /// Whether this replica is the only voter of its range.
    pub(crate) fn is_only_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.membership().voter_ids();
        voters.next() == Some(self.options.replica) && voters.next().is_none()
    }

    /// Whether `replica` votes or is a learner, by the last membership in the log.
    pub(crate) fn is_member(&self, replica: ReplicaId) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&replica).is_some()
    }

    /// Returns the rank of this replica among the voters that are not on `node`; `None`
    /// if it is not one.
    pub(crate) fn rank_without(&self, node: NodeId) -> Option<u32> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let elsewhere = |id: &ReplicaId| membership.get_node(id).is_some_and(|h| h.0 != node);
        let rank =
            membership.voter_ids().filter(elsewhere).position(|id| id == self.options.replica)?;
        u32::try_from(rank).ok()
    }

    /// Whether the connection to `node` is lost.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.lost.lock().of(node).is_some()
    }

    /// Returns the time since the last message of the leader.
    pub(crate) fn since_leader_contact(&self) -> Duration {
        let heard = Duration::from_nanos(self.leader_contact_nanos.load(Ordering::Acquire));
        self.clock.monotonic().saturating_sub(heard)
    }

    /// Returns the lowest index matched by a follower for which the log is kept: one that is at
    /// `retained_from` or later, or is catching up after a snapshot. `u64::MAX` if there is none.
    pub(crate) fn lowest_matched(&self, retained_from: u64) -> u64 {
        // A follower that has matched nothing may be about to get the same initial data from a
        // split.
        let seed = seed_index(&self.journal, self.group).unwrap_or(0);
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.iter().flatten();
        let matched = replication.map(|(id, matched)| (*id, matched.map_or(seed, |m| m.index)));
        let matched: BTreeMap<ReplicaId, u64> = matched.collect();
        let catch_ups = &self.network.catch_ups;
        catch_ups.update(self.clock.monotonic(), |follower| {
            let index = matched.get(&follower).copied()?;
            (index + 1 < retained_from && self.network.may_hold_log()).then_some(index)
        });
        let is_retained = |id, index| index + 1 >= retained_from || catch_ups.contains(id);
        let retained = matched.into_iter().filter(|(id, index)| is_retained(*id, *index));
        retained.map(|(_, index)| index).min().unwrap_or(u64::MAX)
    }
}
