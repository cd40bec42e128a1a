//! Decides which process maintains the *copy* (the Holdfast keyspace that follows etcd), and
//! creates the copy from a snapshot if necessary.
//!
//! The *cursor*, the migration state that the copy stores, records the *owner*: that process, by
//! its random `runner` ID. A `cut-over` command takes the copy from a `follow` command at once, and
//! so does a `follow` that has just started. Otherwise a process waits until the owner has stalled.
//!
//! A *cut-over* stops etcd and puts the copy into service. The cursor's `Stage` is the phase of the
//! migration: `Loading` while a snapshot is imported, `Switched` once etcd has stopped, and
//! `Discarded` if the copy was abandoned. The `destination` is the client of the Holdfast cluster.
//!
//! The `KeyspaceState` is `Missing`, `Copy` if it has a cursor, or else `NoCursor`. A copy is
//! *suspended* (it rejects clients) until it is *resumed*. The `Follower` applies etcd's changes to
//! it. The cursor's `sequence` rises with each write, and so shows that the owner is making
//! progress.

use std::time::Duration;

use holdfast_runtime::Deadline;

use super::{Follower, Migration};
use crate::copy::{KeyspaceCopy, KeyspaceState, revision_of};
use crate::cursor::{CopySource, Cursor, NO_OWNER, Stage};
use crate::destination::Destination;
use crate::limits::check_disks;
use crate::load::load;
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::scan::SnapshotScan;
use crate::{Error, Etcd, Result, Step};

/// The time after which an owner that has work to do but stores nothing counts as dead.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The pause between two polls of a copy that another process owns.
pub const STANDBY_PAUSE: Duration = Duration::from_millis(200);
/// The number of snapshots that are imported without ever catching up.
const RESTARTS_MAX: usize = 5;

/// The result of polling the keyspace.
pub enum Ownership<'a, E, D> {
    /// This process owns the copy.
    Own(Box<Follower<'a, E, D>>),
    /// Another process owns the copy, which is complete up to this revision.
    Wait(u64),
    /// The copy is in service, at this revision.
    Resumed(u64),
}

/// One process's attempts to own the copy.
pub struct OwnershipPoller<'a, E, D> {
    migration: Migration<'a, E, D>,
    /// The etcd cluster that the copy must come from.
    origin: CopySource,
    is_cut_over: bool,
    /// The ID of the keyspace in which a copy was last seen.
    seen: Option<u64>,
    /// The keyspace ID and the cursor's sequence number that were last seen, and the time at which
    /// the owner counts as stalled if they do not change.
    watched: Option<((u64, u64), Deadline)>,
    /// Whether this process has owned the copy before.
    has_owned: bool,
    /// Whether this process has missed changes of etcd, so that it must start from a new snapshot.
    has_gap: bool,
    restarts: usize,
}

impl<'a, E: Etcd, D: Destination> OwnershipPoller<'a, E, D> {
    pub fn new(migration: Migration<'a, E, D>, cluster_id: u64, is_cut_over: bool) -> Self {
        Self {
            migration,
            origin: CopySource::Etcd(cluster_id),
            is_cut_over,
            seen: None,
            watched: None,
            has_owned: false,
            has_gap: false,
            restarts: 0,
        }
    }

    /// Reads the state of the keyspace, and takes it over or fills it if this process may.
    pub async fn poll(&mut self) -> Result<Ownership<'a, E, D>> {
        let destination = self.migration.destination;
        let state = KeyspaceState::of(destination).await?;
        match (state, self.seen) {
            (KeyspaceState::Copy(copy), _) => self.join(copy).await,
            (state, None) => {
                // Refuses a keyspace with data of its own.
                state.check_usable(destination, self.origin).await?;
                Box::pin(self.start(state)).await
            }
            // The cursor is gone, and the keyspace serves clients: a cut-over has completed.
            (KeyspaceState::NoCursor(keyspace_ref, status), Some(id))
                if !status.suspended
                    && (keyspace_ref.keyspace.id == id || revision_of(&status) > 1) =>
            {
                Ok(Ownership::Resumed(revision_of(&status)))
            }
            // Another process may be about to start the copy again. `(0, 0)` stands for no cursor.
            (_, Some(_)) if !self.is_stalled((0, 0)) => Ok(Ownership::Wait(0)),
            (_, Some(_)) => Err(Error::Failed("the copy was discarded by another command".into())),
        }
    }

    /// Returns `error` unless the next poll can recover from it.
    pub async fn recover(&mut self, error: Error) -> Result<()> {
        match &error {
            // Another process has changed the copy.
            Error::TakenOver => Ok(()),
            Error::Gap(reason) if self.restarts < RESTARTS_MAX => {
                self.migration.observer.warn(&format!("{reason}; starting again from a snapshot"));
                (self.has_gap, self.restarts) = (true, self.restarts + 1);
                Ok(())
            }
            Error::Gap(reason) => Err(Error::Failed(format!(
                "{reason}, after {RESTARTS_MAX} snapshots; let etcd keep its history for longer"
            ))),
            Error::Cluster(_) if !error.is_transient() && self.seen.is_some() => {
                // The keyspace's shard may be gone because another process has dropped the
                // keyspace.
                let now = self
                    .migration
                    .destination
                    .find()
                    .await?
                    .map(|keyspace_ref| keyspace_ref.keyspace.id);
                if now == self.seen { Err(error) } else { Ok(()) }
            }
            _ => Err(error),
        }
    }

    /// Records that the copy has reached etcd's revision.
    pub fn caught_up(&mut self) {
        self.restarts = 0;
    }

    /// Decides whether to take over an existing copy, start it again, or wait.
    async fn join(&mut self, mut copy: KeyspaceCopy<'a, D>) -> Result<Ownership<'a, E, D>> {
        let Migration { etcd, runner, observer, .. } = self.migration;
        copy.check_origin(self.origin)?;
        let is_first = self.seen.replace(copy.keyspace_ref.keyspace.id).is_none();
        let cursor = copy.cursor.clone();
        let is_free = cursor.owner == runner || cursor.owner == NO_OWNER;
        let is_stalled = self.is_stalled((copy.keyspace_ref.keyspace.id, cursor.sequence));
        let has_gap = std::mem::take(&mut self.has_gap) && cursor.owner == runner;
        let takes_over = match cursor.stage {
            Stage::Discarded if cursor.owner == NO_OWNER && !is_first => {
                return Err(Error::Failed("the copy was discarded by another command".into()));
            }
            Stage::Loading | Stage::Discarded if is_free || is_stalled => {
                return Box::pin(self.start(KeyspaceState::Copy(copy))).await;
            }
            Stage::Loading | Stage::Discarded => return Ok(Ownership::Wait(0)),
            // etcd has been stopped, so there is nothing left to follow.
            Stage::Switched => false,
            _ if has_gap => {
                // Keeps the flag set, in case the download of the snapshot fails.
                self.has_gap = true;
                return Box::pin(self.start(KeyspaceState::Copy(copy))).await;
            }
            _ if is_free => true,
            _ if self.is_cut_over && cursor.is_cut_over && self.has_owned => {
                return Err(Error::Failed("another cut-over has taken over the keyspace".into()));
            }
            _ if self.is_cut_over || (is_first && !cursor.is_cut_over) => true,
            // An owner can stall only while etcd is ahead of the copy.
            _ if etcd.revision().await? > cursor.revision => is_stalled,
            _ => {
                self.watched = None;
                false
            }
        };
        if !takes_over {
            return Ok(Ownership::Wait(cursor.revision));
        }
        let is_cut_over = self.is_cut_over;
        let claim = |now: &Cursor| {
            let is_same = (now.stage, now.owner) == (cursor.stage, cursor.owner);
            is_same.then(|| now.owned_by(runner, is_cut_over))
        };
        copy.update(claim).await?;
        self.has_owned = true;
        Ok(Ownership::Own(Box::new(Follower::new(etcd, copy, observer).await?)))
    }

    /// Fills the keyspace from a new snapshot. Nothing is changed until that has been checked.
    async fn start(&mut self, state: KeyspaceState<'a, D>) -> Result<Ownership<'a, E, D>> {
        let Migration { etcd, destination, observer, runner } = self.migration;
        observer.step(Step::Download);
        let snapshot = with_retries(RETRY_LIMIT, async || etcd.snapshot().await).await?;
        observer.step(Step::Check);
        let settings = state.settings();
        let scan = SnapshotScan::of(&snapshot, true, &settings).await?;
        if !matches!(state, KeyspaceState::Copy(_)) {
            check_disks(scan.contents.bytes, &settings, &destination.free_bytes().await?)?;
        }
        // Until the new copy exists, its absence is the work of this process.
        (self.seen, self.has_gap) = (None, false);
        let first = Cursor::new(self.origin, runner, self.is_cut_over);
        let mut copy = state.start(destination, first).await?;
        (self.seen, self.has_owned) = (Some(copy.keyspace_ref.keyspace.id), true);
        load(&mut copy, &snapshot, &scan, observer).await?;
        Ok(Ownership::Own(Box::new(Follower::new(etcd, copy, observer).await?)))
    }

    fn is_stalled(&mut self, state: (u64, u64)) -> bool {
        let watched = self.watched.filter(|(watched, _)| *watched == state);
        let (_, deadline) =
            *self.watched.insert(watched.unwrap_or((state, Deadline::after(STALL_MAX))));
        deadline.has_passed()
    }
}
