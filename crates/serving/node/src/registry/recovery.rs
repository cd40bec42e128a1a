//! The steps of a disaster recovery (`holdfast cluster recover`) that change this node's replicas.
//!
//! A range (shard) that has permanently lost its majority is rebuilt from one *survivor* replica:
//! * *Hold* isolates the range's replicas behind the *fence*, which drops their Raft messages.
//! * *Force* appends entries to the survivor's log that make it the only member of the range.
//! * *Create* makes an empty replica for a range without a survivor.
//! * *Discard* destroys the other replicas.
//!
//! For example, a range had replicas on nodes 1, 2 and 3, and nodes 2 and 3 are lost. Node 1 holds
//! its replica and then forces it. The replica elects itself, and the cluster adds new followers.
//!
//! The `Registry` holds this node's replicas. A `GroupId` identifies one, and `HostedReplica` is a
//! running one. The recovery's *plan* for a range arrives as a `ForcedRange` or an `EmptyRange`.
//!
//! Forcing also appends commands. The last one, `Advance`, raises the range's revision to a
//! *floor*, so that revisions which clients have seen are not used again. Before it, `Configure`
//! sets the planned *span*, the range's interval of key hashes.
//!
//! A split gives the upper half of a span to a new range, its *child*, and raises the range's
//! *epoch*. The survivor's log may contain unapplied splits that the plan does not know, and
//! `Configure` must not take such a half back. For example, a survivor has applied epoch 1 with the
//! hashes 0..100, and the plan gives it 0..50:
//! * That takes one split, so `Configure` has epoch 2.
//! * If the log has two splits, the range is at epoch 3 with 0..25 by then, and rejects it.
//! * If the plan undoes a split, a second `Configure` raises the epoch above those of the children.
//!   It requires epoch 2, so it is rejected together with the first.
//!
//! Invariants:
//! * A replica is held by restarting it behind the fence. That ends its replication sessions and
//!   snapshot transfers, drops the messages that it has queued, and ends the lease of a leader.
//! * A restarted replica takes over the engine of its predecessor, with everything in it durable: a
//!   state machine assumes that of the engine that it opens.
//! * A forced replica has its new span before it serves anything, and never a wider one than its
//!   log leaves it.
//! * A replica that could not be restarted stays listed, and stopped, until the step is repeated.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use holdfast_journal::{GroupId, LogPosition};
use holdfast_kv::command::{Advance, Configure, SPLITS_APPLY_VERSION, Suspend};
use holdfast_kv::{Command, RangeConfig};
use holdfast_model::{History, RangeEpoch, RangeId, ReplicaId, Span};
use holdfast_replica::{Error, ForcedRecovery, HostedReplica, Replica};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1::{EmptyRange, EntryId, ForcedRange};

use super::survey::entry_id;
use super::{Registry, RegistryError, parse_range};

/// Replicas that are restarted at once. They wait for the disk, and share its syncs.
const RESTARTS_MAX: usize = 64;
/// Longest wait for a stopped replica to finish applying, and for its memtables to be flushed.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which that is checked.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Registry {
    /// Restarts the replicas of held ranges that have not been restarted behind the stored fence.
    ///
    /// # Errors
    /// [`RegistryError`]: some may still hold messages from before the fence; call again.
    pub(super) async fn hold(&self) -> Result<(), RegistryError> {
        let fence = self.inner.deps.identity.fence();
        // Listed from the write-ahead log, since a replica that is being opened is not running yet.
        let mut groups = self.journal().groups();
        groups.retain(|group| fence.isolates(group.range));
        let held = groups.into_iter().map(|group| self.hold_one(group));
        let held = stream::iter(held).buffer_unordered(RESTARTS_MAX).collect::<Vec<_>>().await;
        held.into_iter().collect()
    }

    async fn hold_one(&self, group: GroupId) -> Result<(), RegistryError> {
        let _lock = self.inner.range_locks.take(group.range).await;
        let Some(hosted) = self.running(group) else { return Ok(()) };
        let is_known = self.inner.isolated_replicas.lock().contains_key(&group);
        if is_known && !hosted.replica.has_ended() {
            return Ok(());
        }
        let now = self.inner.deps.environment.clock.monotonic();
        let heard_at = hosted.replica.heard_ago().map(|ago| now.saturating_sub(ago));
        self.stop_for_restart(&hosted).await?;
        self.restart(&hosted, None).await?;
        self.inner.isolated_replicas.lock().entry(group).or_insert(heard_at);
        Ok(())
    }

    /// Forgets which replicas were held, since the next recovery has to restart them again.
    pub(super) fn end_hold(&self) {
        self.inner.isolated_replicas.lock().clear();
    }

    /// Makes a replica the only member of its range, and returns the entry of that membership;
    /// `None` if its log ends before `forced.last`, which the recovery has seen there.
    ///
    /// # Errors
    /// [`RegistryError`]: it may be done in part or completely; call again.
    pub(super) async fn force(
        &self,
        forced: &ForcedRange,
    ) -> Result<Option<EntryId>, RegistryError> {
        let group =
            GroupId { range: RangeId(forced.range_id), replica: ReplicaId(forced.replica_id) };
        let _lock = self.inner.range_locks.take(group.range).await;
        let hosted = self.running(group).ok_or(RegistryError::NotRunning(group))?;
        // An earlier call may have finished already.
        let is_advanced = hosted.replica.reader().compacted().0 >= forced.floor;
        if let Some(done) =
            sole_member_since(&hosted).filter(|at| is_advanced && at.term >= forced.term)
        {
            return Ok(Some(done));
        }
        let seen =
            forced.last.map(|EntryId { term, leader, index }| LogPosition { term, leader, index });
        // The log of a held replica can only grow.
        let last = self.journal().log_state(group).last;
        if last.is_none() || last < seen {
            return Ok(None);
        }
        self.stop_for_restart(&hosted).await?;
        // Drops a `Split` from the log if no child can take the upper half.
        if let Err(error) = self.drop_orphaned_split(&hosted, forced).await {
            // The replica still has data that a backup can read without a quorum.
            self.restart(&hosted, None).await?;
            return Err(error);
        }
        let mut commands = configure_commands(&hosted, forced);
        // `Suspend` makes the range reject clients. `order` is a fencing number, and 0 always
        // passes. With `outdates_leases`, existing leases and locks can no longer be renewed.
        commands.extend(forced.suspended.then(|| Command::single(Suspend { order: 0 })));
        let ForcedRange { floor, outdates_leases, .. } = *forced;
        commands.push(Command::single(Advance { floor, order: 0, outdates_leases }));
        self.restart_forced(&hosted, ForcedRecovery { term: forced.term, commands }).await.map(Some)
    }

    /// Creates the only replica of a range without a survivor, and returns the entry of its
    /// membership.
    ///
    /// # Errors
    /// [`RegistryError`]: it may be done in part or completely; call again.
    pub(super) async fn create_empty(&self, empty: &EmptyRange) -> Result<EntryId, RegistryError> {
        let mut descriptor = empty.descriptor.clone().unwrap_or_default();
        // A `founder` proposes the first membership of its Raft group, and would then serve before
        // `Advance`.
        descriptor.founder = false;
        let range = parse_range(&descriptor)?;
        let group = GroupId { range: range.id, replica: ReplicaId(descriptor.replica_id) };
        self.check_new(group, &descriptor, &range)?;
        let history = descriptor.history.and_then(|history| History::try_from(history).ok());
        let lock = self.inner.range_locks.take(group.range).await;
        self.create_one(&lock, group, descriptor).await?;
        let hosted = self.running(group).ok_or(RegistryError::NotRunning(group))?;
        if let Some(done) = sole_member_since(&hosted) {
            return Ok(done);
        }
        let history = history.unwrap_or_default();
        let configure = Configure::new(range.id, range.keyspace, range.span, range.epoch, history);
        let mut commands = vec![Command::single(configure)];
        commands.extend(empty.suspended.then(|| Command::single(Suspend { order: 0 })));
        let EmptyRange { floor, outdates_leases, .. } = *empty;
        commands.push(Command::single(Advance { floor, order: 0, outdates_leases }));
        self.stop_for_restart(&hosted).await?;
        self.restart_forced(&hosted, ForcedRecovery { term: empty.term, commands }).await
    }

    /// Destroys a replica of a held range, and notes it as removed, whether or not it exists.
    ///
    /// # Errors
    /// [`RegistryError`]: call again.
    pub(super) async fn discard(&self, group: GroupId) -> Result<(), RegistryError> {
        let noted = self.note_removed(group).await;
        let _lock = self.inner.range_locks.take(group.range).await;
        // Even if it was not noted: on a full disk, that may need the space.
        self.destroy_locked(group).await?;
        noted
    }

    /// Returns the replica `group` if it is listed as running.
    pub(super) fn running(&self, group: GroupId) -> Option<Arc<HostedReplica>> {
        self.hosted().get(&group.range).filter(|hosted| hosted.group == group).cloned()
    }

    /// Drops a `Split` from the log of a stopped survivor if no child can take the upper half. The
    /// span of `forced` includes that half only if no other range has a copy of it.
    async fn drop_orphaned_split(
        &self,
        hosted: &HostedReplica,
        forced: &ForcedRange,
    ) -> Result<(), RegistryError> {
        let kept = Span::new(forced.start, forced.end).filter(|_| forced.epoch != 0);
        let is_seedable = |child: GroupId| self.needs_seed(child);
        if hosted.replica.drop_childless_split(kept.unwrap_or(Span::ALL), is_seedable).await? {
            tracing::warn!(
                range = %hosted.group.range,
                "dropped a split and the later entries of the log, because the new replica of the \
                 split is corrupt or was removed; the range keeps the keys of both halves"
            );
        }
        Ok(())
    }

    /// Forces a replica after [`Registry::stop_for_restart`].
    async fn restart_forced(
        &self,
        old: &HostedReplica,
        force: ForcedRecovery,
    ) -> Result<EntryId, RegistryError> {
        let hosted = match self.restart(old, Some(force)).await {
            Ok(hosted) => hosted,
            // Nothing was applied. The replica still has data that a backup can read without a
            // quorum.
            Err(error @ RegistryError::Replica(Error::Journal(_))) => {
                self.restart(old, None).await?;
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        let (range, replica) = (old.group.range, old.group.replica);
        tracing::warn!(%range, %replica, "made the replica the only member of its range");
        // openraft publishes its state once its core runs.
        let deadline = Deadline::after(RESTART_TIMEOUT);
        loop {
            if let Some(done) = sole_member_since(&hosted) {
                return Ok(done);
            }
            if deadline.has_passed() {
                return Err(RegistryError::NotRunning(hosted.group));
            }
            sleep(RESTART_POLL_INTERVAL).await;
        }
    }

    /// Stops a replica, and waits until everything that it has applied is durable.
    async fn stop_for_restart(&self, hosted: &HostedReplica) -> Result<(), RegistryError> {
        hosted.replica.stop().await;
        self.await_durable(hosted).await
    }

    /// Waits until everything that a stopped replica has applied is durable.
    pub(super) async fn await_durable(&self, hosted: &HostedReplica) -> Result<(), RegistryError> {
        let deadline = Deadline::after(RESTART_TIMEOUT);
        while !deadline.has_passed() {
            if hosted.replica.has_released_engine() {
                let engine = hosted.engine.clone();
                if engine.durable_point() == engine.read_point() {
                    return Ok(());
                }
                let sealed = self.inner.deps.pool.run(move || engine.seal()).await;
                sealed.map_err(|_| RegistryError::Stopped)?;
                self.inner.store.jobs.hook()();
            }
            sleep(RESTART_POLL_INTERVAL).await;
        }
        Err(RegistryError::Unflushed(hosted.group))
    }

    /// Replaces a replica after [`Registry::stop_for_restart`]. The caller has its range's lock.
    async fn restart(
        &self,
        old: &HostedReplica,
        force: Option<ForcedRecovery>,
    ) -> Result<Arc<HostedReplica>, RegistryError> {
        let group = old.group;
        if self.inner.retired.lock().contains_key(&group) {
            return Err(RegistryError::Retired(group));
        }
        let options = self.options(group, &old.descriptor)?;
        let deps = self.deps_for(&old.engine, group);
        let replica = match force {
            Some(force) => Replica::open_forced(options, deps, force).await?,
            None => Replica::open(options, deps).await?,
        };
        self.replace(old, replica).await
    }

    /// Lists `replica`, which has taken over the engine of `old`, in its place.
    pub(super) async fn replace(
        &self,
        old: &HostedReplica,
        replica: Replica,
    ) -> Result<Arc<HostedReplica>, RegistryError> {
        self.inner.range_locks.assert_taken(old.group.range);
        let hosted = Arc::new(HostedReplica {
            group: old.group,
            descriptor: old.descriptor.clone(),
            range: old.range.clone(),
            replica,
            engine: old.engine.clone(),
            journal: old.journal.clone(),
        });
        self.insert(hosted.clone());
        // Checked after the insertion: a shutdown that begins later finds the replica itself.
        if self.inner.is_shut_down.load(Ordering::SeqCst) {
            hosted.replica.stop().await;
            return Err(RegistryError::Stopped);
        }
        Ok(hosted)
    }
}

/// Returns the commands that give a survivor the span and the epoch of `forced`, if it names any.
fn configure_commands(hosted: &HostedReplica, forced: &ForcedRange) -> Vec<Command> {
    let Some(span) = Span::new(forced.start, forced.end).filter(|_| forced.epoch != 0) else {
        return Vec::new();
    };
    let epoch = RangeEpoch(forced.epoch);
    if let Some(applied) = hosted.range_config() {
        return narrowing_commands(applied, span, epoch);
    }
    // The first configuration may be in its log, with a span that it has to give up.
    let history = hosted.descriptor.history.and_then(|history| History::try_from(history).ok());
    let (range, keyspace) = (hosted.range.id, hosted.range.keyspace);
    let configure = Configure::new(range, keyspace, span, epoch, history.unwrap_or_default());
    vec![Command::single(configure.with_apply_version(SPLITS_APPLY_VERSION))]
}

/// Returns the commands that lead to `span` and at least `epoch`, unless the entries after the
/// `applied` ones split the range further. Then all are refused, since a child has the rest.
///
/// An epoch rises by at least one whenever the span is halved. Up to the epoch that splits alone
/// would reach, the range therefore still has all of `span`.
fn narrowing_commands(applied: RangeConfig, span: Span, epoch: RangeEpoch) -> Vec<Command> {
    if !applied.span.covers(span) {
        return Vec::new();
    }
    let halvings = applied.span.width().ilog2() - span.width().ilog2();
    let reached = RangeEpoch(applied.epoch.0.saturating_add(halvings.into()));
    let configure = |epoch| {
        let bare = Configure::new(applied.range, applied.keyspace, span, epoch, applied.history);
        // Earlier behaviours do not skip all foreign records. A later one is not lowered.
        let configure = bare.with_apply_version(SPLITS_APPLY_VERSION);
        Command::single(configure.with_may_split(applied.may_split))
    };
    let narrowed = (halvings > 0).then(|| configure(reached));
    let raised = (epoch > reached).then(|| configure(epoch).planned_for(reached));
    narrowed.into_iter().chain(raised).collect()
}

/// Returns the entry since which a running replica is the only member of its range, if it is.
fn sole_member_since(hosted: &HostedReplica) -> Option<EntryId> {
    let membership = hosted.replica.membership();
    let own = hosted.group.replica;
    let is_alone = membership.members.keys().eq([&own]) && !membership.is_joint();
    let position = membership.position.filter(|_| is_alone && !hosted.replica.has_ended())?;
    (hosted.replica.reader().point().index >= position.index).then(|| entry_id(position))
}

#[cfg(test)]
mod tests {
    use holdfast_model::KeyspaceId;

    use super::*;

    #[test]
    fn epoch_beyond_that_of_splits_is_planned_for_the_state_that_has_the_span() {
        let (range, keyspace, history) = (RangeId(7), KeyspaceId(1), History::Latest);
        let applied = |span, epoch| RangeConfig {
            range,
            keyspace,
            span,
            epoch: RangeEpoch(epoch),
            history,
            apply_version: 3,
            may_split: true,
        };
        let configure = |span, epoch| {
            let bare = Configure::new(range, keyspace, span, RangeEpoch(epoch), history);
            Command::single(bare.with_apply_version(3).with_may_split(true))
        };
        let (all, half) = (Span::ALL, Span::ALL.halves().unwrap().0);
        let from_all = |span, epoch| narrowing_commands(applied(all, 1), span, RangeEpoch(epoch));
        assert!(from_all(all, 1).is_empty());
        assert!(from_all(half, 2) == [configure(half, 2)]);
        assert!(from_all(all, 3) == [configure(all, 3).planned_for(RangeEpoch(1))]);
        let raised = configure(half, 4).planned_for(RangeEpoch(2));
        assert!(from_all(half, 4) == [configure(half, 2), raised]);
        assert!(
            narrowing_commands(applied(half, 2), all, RangeEpoch(3)).is_empty(),
            "it is never widened"
        );
    }
}
