//! Seeds the new range of a split (the *child*) with the state of the old one (the *parent*) just
//! before its `Split` entry. A *range* is a shard. That copy of the state is the *seed*, and the
//! child's replicas exist, empty, before the split.
//!
//! The parent pauses its apply at that entry and flushes, so that its files hold exactly that
//! state. It *stages* hard links to them beside the child's storage engine. The empty child is then
//! stopped, switches its engine to those files, and is opened again.
//!
//! No step is recorded. After a crash the parent applies the `Split` again, and finds:
//! * an empty child, whose staged links the node has removed. It seeds the child;
//! * a child whose engine has switched. That child makes its log begin after the seed when it is
//!   opened, like a replica that has installed a snapshot, and is left alone.
//!
//! A parent with an empty child does not replay `Split` while its node starts, because the child
//! may be opened later: it waits until a leader reports the commit. For its LSM tables below level
//! 0, a seeded child loads indexes and filters only when reads need them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::{Clock, defect, with_descriptor_retries};
use holdfast_journal::{GroupId, Journal};
use holdfast_kv::{LogEntry, ReadPoint, SplitSeed};
use holdfast_lsm::{Engine, VerifiedFiles};
use holdfast_model::{
    NodeId, RangeDescriptor, RangeEpoch, RangeId, ReplicaDescriptor, ReplicaId, ReplicaRole, Term,
};
use holdfast_runtime::{Backoff, Deadline, Pool, Stop, sleep, stall_point};

use super::child::InheritedState;
use super::{FLUSH_POLL, SplitHost};
use crate::error::{Error, Result};
use crate::leadership::Leadership;
use crate::raft::codec;
use crate::raft::machine::Machine;
use crate::raft::staging::StagingDir;
use crate::range_time::LeaderTime;
use crate::replica::Replica;

/// Pause after the first attempt that has failed. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_millis(5);
/// Longest pause between two attempts. Only failures that last so long are logged.
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Longest time for which the opening of a replica waits for a seed.
const OPENING_MAX: Duration = Duration::from_secs(30);
/// Longest wait for a stopped child to release its engine.
const RELEASE_MAX: Duration = Duration::from_secs(30);
/// Bytes of the log that are searched for a `Split` at a time.
pub(crate) const SEARCH_BYTES_MAX: u64 = 4 << 20;

/// The services that the parent's state machine needs to seed a child.
pub(crate) struct Seeder {
    /// Finds and seeds the child's replica on this node.
    pub(crate) split_host: Arc<dyn SplitHost>,
    /// The parent's range and replica IDs.
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) stop: Stop,
    /// Whether the replica is open. Before that, nothing could stop it.
    pub(crate) is_open: Arc<AtomicBool>,
}

/// One attempt to seed a child.
pub struct SeedAttempt {
    /// The changes of metadata, such as the bounds of the range, that turn the parent's state into
    /// the child's.
    seed: SplitSeed,
    range: RangeDescriptor,
    parent: GroupId,
    child: GroupId,
    /// The term of the `Split`.
    term: Term,
    /// The parent's revision, log index and clock before the `Split`.
    before: ReadPoint,
    engine: Arc<Engine>,
    journal: Arc<Journal>,
    /// Threads that may wait for the disk.
    pool: Pool,
    /// The parent's leadership state, with the clock by which data expires.
    leadership: Arc<Leadership>,
    clock: Arc<dyn Clock>,
    stop: Stop,
}

/// Links to the files of a parent, beside the engine of its child. Dropping this removes them.
pub struct StagedSeed {
    /// The staged links, which are durable and verified.
    files: VerifiedFiles,
    dir: StagingDir,
    /// The parent's clock (by which data expires), from which the child continues.
    time: Option<LeaderTime>,
    is_parent_leader: bool,
}

// `Machine` is the state machine through which openraft applies the parent's entries.
impl Machine {
    /// Returns once the `Split` in `entry`, which is the next one, may be applied.
    ///
    /// # Errors
    /// The replica stops or has failed; the entry must not be applied.
    pub(crate) async fn seed_child(&self, entry: &LogEntry) -> io::Result<()> {
        let seeder = &self.seeder;
        let opening = Deadline::after(OPENING_MAX);
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        // Records for how long the split has waited for its seed.
        let waiting = self.progress.seed_wait.begin(seeder.clock.monotonic());
        loop {
            let attempt = seeder.stop.or(self.try_seed(entry)).await;
            let error = match attempt.ok_or_else(|| io::Error::other("the replica is stopping"))? {
                Ok(()) => return Ok(()),
                Err(Error::Engine(error) | Error::Machine(holdfast_kv::Error::Engine(error))) => {
                    if error.is_fatal() || error.is_corruption() {
                        return Err(self.failed(error.into()));
                    }
                    Error::Engine(error)
                }
                Err(Error::Machine(error)) => return Err(self.failed(error)),
                Err(error) => error,
            };
            waiting.note(&error);
            let is_late = !seeder.is_open.load(Ordering::Acquire) && opening.has_passed();
            if is_late || !self.health.is_healthy() {
                return Err(io::Error::other(error));
            }
            let pause = backoff.advance();
            if pause < RETRY_MAX && backoff.peek() == RETRY_MAX {
                tracing::warn!(
                    range = %seeder.group.range,
                    %error,
                    "cannot give the upper half of a split to its new replica; this replica \
                     applies nothing meanwhile; will retry"
                );
            }
            seeder.stop.or(sleep(pause)).await;
        }
    }

    async fn try_seed(&self, entry: &LogEntry) -> Result<()> {
        match self.seeding(entry).await? {
            Some(seeding) => self.seeder.split_host.seed(seeding).await,
            None => Ok(()),
        }
    }

    /// Returns an attempt; `None` if the `Split` will be refused, or has no child on this node.
    pub(crate) async fn seeding(&self, entry: &LogEntry) -> Result<Option<SeedAttempt>> {
        let (state, next) = (self.state.clone(), entry.clone());
        // `with_descriptor_retries` lets the read wait for a file descriptor if none is free.
        let read = move || with_descriptor_retries(|| state.with(|state| state.seed(&next)));
        let seed = self.pool.run(read).await.map_err(stopped)?.map_err(stopped)?;
        let Some(seed) = seed.map_err(Error::Machine)? else { return Ok(None) };
        let own = seed.split.replicas.iter().find(|replica| replica.node == self.seeder.node.0);
        let (Some(replica), Some(range)) = (own.map(|own| ReplicaId(own.id)), self.child(&seed))
        else {
            return Ok(None);
        };
        Ok(Some(SeedAttempt {
            seed,
            parent: self.seeder.group,
            child: GroupId { range: range.id, replica },
            range,
            term: entry.position.term,
            before: self.engine.read_point(),
            engine: self.engine.clone(),
            journal: self.journal.clone(),
            pool: self.pool.clone(),
            leadership: self.progress.leadership.clone(),
            clock: self.seeder.clock.clone(),
            stop: self.seeder.stop.clone(),
        }))
    }

    /// Returns the range that `seed` creates.
    fn child(&self, seed: &SplitSeed) -> Option<RangeDescriptor> {
        let config = self.reader.range_config()?;
        let replicas = seed.split.replicas.iter().map(|replica| ReplicaDescriptor {
            id: ReplicaId(replica.id),
            node: NodeId(replica.node),
            role: ReplicaRole::Voter,
        });
        Some(RangeDescriptor {
            id: RangeId(seed.split.child_range),
            keyspace: config.keyspace,
            span: config.span.halves()?.1,
            epoch: RangeEpoch(config.epoch.0 + 1),
            membership_log: (0, 0),
            replicas: replicas.collect(),
            leader: None,
            child: None,
        })
    }
}

impl SeedAttempt {
    /// Returns the replica that seeds.
    pub fn parent(&self) -> GroupId {
        self.parent
    }

    /// Returns the replica to seed.
    pub fn child(&self) -> GroupId {
        self.child
    }

    /// Returns the range of that replica.
    pub fn child_range(&self) -> &RangeDescriptor {
        &self.range
    }

    /// Flushes the parent, and links its files beside the engine of `child`, which keeps running.
    ///
    /// # Errors
    /// [`Error::Engine`], [`Error::Stopped`]: pass them on to the parent.
    pub async fn stage(self, child: &Replica) -> Result<StagedSeed> {
        assert_eq!(child.inner.group, self.child, "a seed is staged for its own child");
        self.stop.or(self.flush()).await.ok_or_else(|| stopped("it is stopping"))??;
        stall_point("parent links its files").await;
        let dir = child.inner.staging.new_dir(child.inner.entropy.u64());
        let (engine, SplitSeed { batch, point, .. }) = (self.engine.clone(), self.seed);
        let link =
            move || (with_descriptor_retries(|| engine.stage_links(&dir.path, batch, point)), dir);
        let (files, dir) = self.pool.run(link).await.map_err(stopped)?;
        // A parent that was stopped no longer pauses, and a reopened one may have changed the
        // engine.
        if self.stop.is_wanted() || self.engine.durable_point() != self.before {
            return Err(stopped("it has changed during its split"));
        }
        let files = files.map_err(Error::Engine)?;
        holdfast_env::sometimes!(CHILD_STAGED);
        // `defect!` is true only if a test enables a seeded bug, in which the child's clock starts
        // at wall time.
        let time = match defect!(CHILD_CLOCK_FROM_WALL) {
            true => {
                let wall_ms = u64::try_from(self.clock.wall().as_millis()).unwrap_or(0);
                Some(LeaderTime::new(Term(0), wall_ms, self.clock.monotonic()))
            }
            false => self.leadership.time_for_child(self.term),
        };
        Ok(StagedSeed { files, dir, time, is_parent_leader: self.leadership.is_leader() })
    }

    /// Makes the `Split` durable in the journal, and everything before it in the engine.
    async fn flush(&self) -> Result<()> {
        let journal_position = self.journal.logical_end();
        self.engine.seal();
        while self.engine.durable_point().index < self.before.index {
            // The node's own workers may have taken the flush.
            let Some(job) = self.engine.next_flush() else {
                sleep(FLUSH_POLL).await;
                continue;
            };
            self.pool.run(move || job.run()).await.map_err(stopped)?.map_err(Error::Engine)?;
        }
        while self.journal.durable() < journal_position {
            sleep(FLUSH_POLL).await;
        }
        Ok(())
    }
}

impl StagedSeed {
    /// Stops `child` and switches its engine to the seed, unless it has data by then. Whatever the
    /// result, the caller must pass the returned state to [`Replica::open_child`]. After `Ok` the
    /// child's data is durable, so the parent need not wait for that.
    pub async fn install(self, child: &Replica) -> (Result<()>, InheritedState) {
        stall_point("node stops an empty child").await;
        let inner = &child.inner;
        let (time, campaigns) = (self.time, self.is_parent_leader);
        child.stop().await;
        let switched = self.switch(child).await;
        let has_heard = inner.leader_contact_nanos.load(Ordering::Acquire) != 0;
        let may_have_granted_lease =
            has_heard || inner.may_have_granted_lease && !inner.may_campaign();
        let is_seeded = matches!(switched, Ok(true));
        let time = if is_seeded { time } else { None };
        let inherited_state =
            InheritedState { time, campaigns: campaigns && is_seeded, may_have_granted_lease };
        (switched.map(drop), inherited_state)
    }

    /// Returns whether the engine was switched.
    async fn switch(self, child: &Replica) -> Result<bool> {
        let inner = &child.inner;
        let deadline = Deadline::after(RELEASE_MAX);
        while !child.has_released_engine() {
            if deadline.has_passed() {
                return Err(Error::Timeout("the new replica is waiting for the disk"));
            }
            sleep(FLUSH_POLL).await;
        }
        if !child.is_empty() {
            if !defect!(SEEDED_TWICE) {
                return Ok(false);
            }
            forget_entries(child);
        }
        let (engine, journal_position) = (inner.engine.clone(), inner.journal.durable());
        let Self { files, dir, .. } = self;
        let switch =
            move || (with_descriptor_retries(|| engine.switch_to(&files, journal_position)), dir).0;
        inner.pool.run(switch).await.map_err(stopped)?.map_err(Error::Engine)?;
        holdfast_env::sometimes!(CHILD_SEEDED);
        Ok(true)
    }
}

/// Empties the log of a stopped child; only a seeded defect does that.
fn forget_entries(child: &Replica) {
    let (journal, group) = (&child.inner.journal, child.inner.group);
    if let Some(purged) = journal.log_state(group).purged {
        let _ = journal.save_committed(group, purged);
        let _ = journal.truncate_after(group, Some(purged.index), Box::new(drop));
    }
}

/// Makes a replica that is being opened apply its log only up to the first `Split` after `applied`.
/// The seed may need a replica that is opened later, or free disk space, and the start of the node
/// must wait for neither. The rest is applied once a leader reports its commit again. Blocks.
pub(crate) fn defer_split(
    journal: &Journal,
    group: GroupId,
    applied: u64,
) -> holdfast_journal::Result<()> {
    let end = journal.committed(group).map_or(0, |committed| committed.index + 1);
    let mut next = applied + 1;
    while next < end {
        let entries = journal.read(group, next..end, SEARCH_BYTES_MAX)?;
        if let Some(split) = entries.iter().find(|entry| codec::is_split(&entry.payload)) {
            let before = journal.position(group, split.position.index - 1);
            return before.map_or(Ok(()), |before| journal.save_committed(group, before));
        }
        next = entries.last().map_or(end, |entry| entry.position.index + 1);
    }
    Ok(())
}

fn stopped(reason: impl ToString) -> Error {
    Error::Stopped(reason.to_string())
}
