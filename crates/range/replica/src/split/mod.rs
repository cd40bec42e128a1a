//! Splits: a range gives the upper half of its keys to a new range on the same nodes.
//!
//! * The *parent* is the range that splits, and the *child* is the new one.
//! * The *seed* is the child's first state: that of the parent just before its `Split` entry. It
//!   consists of hard links to the parent's files, so no data crosses the network.
//! * The *epoch* of a range increases with each split.
//! * A split is *published* once the cluster map, by which requests are routed, has the child.
//!
//! For example, range 7 has voters on nodes a, b and c, and splits off range 12:
//! 1. Each node creates an empty replica of range 12.
//! 2. The leader, on a, proposes `Split` as entry 500 ([`Replica::split`]).
//! 3. Each replica of range 7 pauses before that entry, and seeds its node's child with the state
//!    after entry 499 (`seed.rs`). It then applies the entry, and drops the upper half.
//! 4. The child on a campaigns at once, and commits entry 501 of its own log (`child.rs`).
//! 5. The split is published. Until then, range 7 sends no snapshot and keeps its members
//!    (`holds.rs`).
//!
//! Owns: the proposal of a `Split`, the seed that precedes its apply, the restrictions that follow
//! it, and the start of the child.
//! Must never know: why a range splits, or how the map learns of it.
//! Invariants:
//! * A `Split` is applied only after the node's child has data, or can never run again.
//! * A `Split` or a membership is proposed only after the previous one is applied.
//! * A `Split` is proposed only while no transaction of a two-phase commit is prepared here, or
//!   being prepared.
//! * Until the map has its child, a parent sends no snapshot and proposes no membership.
//!
//! `docs/internals/moves-and-splits.md` gives the sequence of events that needs each of these.

pub(crate) mod child;
pub(crate) mod holds;
pub(crate) mod seed;
pub(crate) mod stall;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use holdfast_env::{OpenMode, defect, refuses_links};
use holdfast_journal::GroupId;
use holdfast_kv::command::{Split, SplitReplica};
use holdfast_kv::{LogPosition, Outcome};
use holdfast_model::{RangeDescriptor, RangeEpoch, RangeId};
use holdfast_runtime::{BoxFuture, Deadline, sleep};

use self::seed::SeedAttempt;
use crate::error::{Error, ProposeError, Result};
use crate::membership::refused;
use crate::raft::codec;
use crate::raft::staging::StagingDir;
use crate::raft::types::{Membership, RaftNode};
use crate::replica::Replica;

/// Longest wait for a `Split` to be applied, and for the entry before it.
const SPLIT_MAX: Duration = Duration::from_secs(10);
/// Longest wait for the reads ahead of a split.
const READ_AHEAD_MAX: Duration = Duration::from_secs(3);
/// Flushes ahead of a split. Each is shorter than the last: it has what was written meanwhile.
const FLUSHES_AHEAD_MAX: usize = 3;
/// Longest wait for all of them.
const FLUSH_AHEAD_MAX: Duration = Duration::from_millis(1_500);
/// Size of memtables whose flush takes hardly longer than its syncs.
const FLUSH_AHEAD_BYTES_MIN: u64 = 1 << 20;
/// Interval at which the end of a flush is checked.
const FLUSH_POLL: Duration = Duration::from_millis(2);

/// The other replicas of the node, and its map, as far as a split needs them.
pub trait SplitHost: Send + Sync + 'static {
    /// Returns the epoch of `range` in the node's published map; `None` if the map lacks the range.
    fn published_epoch(&self, range: RangeId) -> Option<RangeEpoch>;

    /// Whether the node has a child of `parent` with an empty log, whether or not that runs. If it
    /// has none, [`SplitHost::seed`] must succeed at once.
    fn has_empty_child(&self, parent: GroupId) -> bool;

    /// Whether the parent of the empty replica `child` runs, and has not passed their split.
    fn expects_seed(&self, child: GroupId) -> bool;

    /// Seeds the node's child, unless it has data or can never run again. Never creates it. The
    /// future may be dropped at any time; a child that was stopped must still be started again.
    ///
    /// # Errors
    /// The child may still be empty. The parent tries again, unless its own engine has failed.
    fn seed(&self, seeding: SeedAttempt) -> BoxFuture<'static, Result<()>>;
}

impl Replica {
    /// Proposes the split of this range at `epoch`, and returns once it is applied here. `child`
    /// has a replica on the node of each voter, and all of them must exist. The last membership
    /// must still be that of the entry at `planned_on`. May be repeated.
    ///
    /// # Errors
    /// [`Error::NotLeader`]; [`Error::Membership`] with the reason for a refusal;
    /// [`Error::Timeout`]: it may still happen; [`Error::Stopped`].
    pub fn split(
        &self,
        child: &RangeDescriptor,
        epoch: RangeEpoch,
        planned_on: LogPosition,
        is_automatic: bool,
    ) -> BoxFuture<'_, Result<()>> {
        let split = command(child, epoch, planned_on, is_automatic);
        Box::pin(async move { self.propose_split(split?, planned_on).await })
    }

    /// Whether this replica has applied an entry that its range has committed since a split created
    /// the range. False if no split did.
    pub fn has_committed_since_split(&self) -> bool {
        let applied = *self.inner.progress.applied.borrow();
        // `birth` is the `Split` entry that created the range.
        self.inner.reader.lineage().birth.is_some_and(|birth| applied > birth.index.0)
    }

    /// Tries the disk operations of a seed on an empty file. A failure now only prevents the split,
    /// whereas a seed that fails stops the range.
    ///
    /// # Errors
    /// That of the disk; the split must not be proposed.
    pub async fn probe_seed(&self) -> io::Result<()> {
        let dir = self.inner.staging.new_dir(self.inner.entropy.u64());
        let linked = self.inner.pool.run(move || try_link(&dir)).await.map_err(io::Error::other)?;
        linked.map_err(|error| io::Error::new(error.kind(), format!("cannot link files: {error}")))
    }

    /// Reads the metadata of the files and flushes large memtables before a split, so that writes
    /// pause only briefly during it. Returns within five seconds even if that takes longer.
    pub async fn prepare_split(&self) {
        let engine = self.inner.engine.clone();
        let read = self.inner.pool.run(move || engine.prepare_links());
        // The seed reads the same, and handles any error.
        let _ = Deadline::after(READ_AHEAD_MAX).limit(read).await;
        self.flush_ahead().await;
    }

    async fn flush_ahead(&self) {
        let engine = &self.inner.engine;
        let flushes = async {
            for _ in 0..FLUSHES_AHEAD_MAX {
                let (active, sealed) = engine.memtable_bytes();
                if active + sealed < FLUSH_AHEAD_BYTES_MIN {
                    return;
                }
                let written = engine.read_point().index;
                // Makes the active memtable immutable, and wakes the threads that flush it.
                engine.seal();
                (self.inner.engine_work)();
                while engine.durable_point().index < written {
                    sleep(FLUSH_POLL).await;
                }
            }
        };
        // The seed flushes whatever is left.
        let _ = Deadline::after(FLUSH_AHEAD_MAX).limit(flushes).await;
    }

    async fn propose_split(&self, split: Split, planned_on: LogPosition) -> Result<()> {
        let inner = &self.inner;
        if !inner.leadership.is_leader() {
            return Err(Error::NotLeader { leader: inner.leadership.leader() });
        }
        let permit = Deadline::after(SPLIT_MAX).limit(inner.acquire_change_permit()).await;
        let permit =
            permit.map_err(|_| Error::Timeout("an earlier entry is not applied yet"))??;
        if inner.reader.lineage().child == Some(RangeId(split.child_range)) {
            return Ok(());
        }
        inner.check_published()?;
        // The seed needs a flush, and the range could not apply deletions while it waits for one.
        if inner.admission.rejects_new_data() || inner.journal.is_disk_full() {
            return Err(refused("the range is out of disk space"));
        }
        // `defect!` is true only if a test enables a seeded bug, in which a split ignores a change
        // of the members.
        if !defect!(SPLIT_IGNORES_MEMBERS) {
            self.check_members(&split, planned_on)?;
        }
        let _hold = inner.exclude_parts().await?;
        let deadline = Deadline::after(SPLIT_MAX);
        let committed = inner.proposer.submit_split(split, permit, deadline).await;
        match committed.map_err(split_error)?.outcomes.first() {
            Some(Outcome::Split { .. }) => Ok(()),
            Some(Outcome::Refused(refusal)) => Err(Error::Membership(refusal.to_string())),
            _ => Err(Error::Timeout("the split had an unexpected outcome")),
        }
    }

    /// Refuses a split unless its membership is the last one, is applied, and matches the child.
    fn check_members(&self, split: &Split, planned_on: LogPosition) -> Result<()> {
        let membership = self.planned(planned_on)?;
        let is_applied = self.applied_membership_index() == Some(planned_on.index);
        let ([voters], true) = (membership.voters.as_slice(), is_applied) else {
            return Err(refused("a membership change is in progress; finish it first"));
        };
        let nodes = voters.iter().filter_map(|id| membership.members.get(id)).map(|node| node.0);
        let hosts: BTreeSet<u64> = split.replicas.iter().map(|replica| replica.node).collect();
        if hosts.len() == split.replicas.len() && hosts == nodes.collect() {
            Ok(())
        } else {
            Err(refused("the child must have one replica on the node of each voter"))
        }
    }
}

fn try_link(StagingDir { disk, path, .. }: &StagingDir) -> io::Result<()> {
    let file = path.join("probe");
    disk.create_dir_all(path)?;
    disk.open(&file, OpenMode::CreateNew)?;
    match disk.hard_link(&file, &path.join("link")) {
        // The seed then copies the files.
        Err(error) if refuses_links(&error) => Ok(()),
        linked => linked,
    }
}

/// Returns the command that creates `child`.
fn command(
    child: &RangeDescriptor,
    epoch: RangeEpoch,
    planned_on: LogPosition,
    is_automatic: bool,
) -> Result<Split> {
    let replicas = child.replicas.iter();
    let nodes: BTreeMap<_, _> = replicas.clone().map(|one| (one.id, RaftNode(one.node))).collect();
    let voters: BTreeSet<_> = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes);
    let membership = membership.map_err(|error| Error::Membership(error.to_string()))?;
    Ok(Split {
        epoch: epoch.0,
        planned_on: planned_on.index.0,
        child_range: child.id.0,
        replicas: replicas.map(|one| SplitReplica { id: one.id.0, node: one.node.0 }).collect(),
        membership: codec::encode_membership(&membership),
        is_automatic,
    })
}

fn split_error(error: ProposeError) -> Error {
    match error {
        ProposeError::NotLeader { leader } => Error::NotLeader { leader },
        ProposeError::Unknown(reason) => Error::Timeout(reason),
        ProposeError::Deadline => Error::Timeout("the range is too busy to propose its split"),
        ProposeError::Stopped => Error::Stopped("during a split".into()),
        other => Error::Membership(other.to_string()),
    }
}
