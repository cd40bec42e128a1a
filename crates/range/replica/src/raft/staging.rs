//! The *staging area*: a directory in which a replica receives the files of a snapshot, beside its
//! storage engine.
//!
//! A *transfer* is one attempt to send a snapshot. It begins with an *offer* of the *manifest*, the
//! list of the files, to which this side responds with the bytes that it already has. An
//! interrupted transfer thus resumes. Each transfer has a *generation* number, and only the latest
//! may write.
//!
//! Data is written to the device as it arrives, so that no sync has a large backlog. Each step of
//! the verification is followed by a pause of the same length, but of at most 50 ms.
//!
//! Owns: the received data of the latest snapshot, and the offsets at which its sender resumes.
//! Invariants:
//! * One transfer writes at a time: a later one takes over from an earlier one.
//! * Staged files are installed only after all of them were read back and match the manifest. A
//!   file that does not match is sent again from its beginning.
//! * The response to an offer comes from memory: it costs the same after a gigabyte as after a
//!   kilobyte.
//! * Checked files that are not installed, because their sender has gone, stay for the
//!   next transfer.
//! * Staged files do not outlive the process: the node removes those that a crash leaves at its
//!   next start, before it opens a replica.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, Disk, squeezed, with_descriptor_retries};
use holdfast_lsm::{SnapshotFile, Staging, StagingOutcome, staging_dir};
use holdfast_model::LogIndex;
use holdfast_runtime::Pool;
use holdfast_wire::peer::v1 as peer;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};
use crate::raft::reopened::reopen;
use crate::raft::snapshot::Staged;

/// Time for which a partly received snapshot waits for its sender to come back.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The same once its transfer has ended and the replica no longer needs it, because it has applied
/// the log up to the snapshot.
const OBSOLETE_MAX: Duration = Duration::from_secs(5);
/// Bytes that are read back in one step.
const STEP_BYTES: u64 = 2 << 20;

/// A directory for received files. Removed when dropped, if it still exists.
#[derive(Debug)]
pub(crate) struct StagingDir {
    pub(crate) path: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    discarded: Arc<DiscardedDirs>,
}

impl StagingDir {
    /// Returns the threads that work on it.
    pub(crate) fn pool(&self) -> &Pool {
        &self.discarded.pool
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        // After an installation there is nothing to remove.
        self.discarded.dirs.lock().push(std::mem::take(&mut self.path));
        self.discarded.remove();
    }
}

/// The directories to be removed. One stays here until that succeeds: the disk may be full or hang,
/// and the files of a snapshot can be large.
#[derive(Debug)]
struct DiscardedDirs {
    disk: Arc<dyn Disk>,
    pool: Pool,
    dirs: Mutex<Vec<PathBuf>>,
}

impl DiscardedDirs {
    /// Begins to remove all directories that are left.
    fn remove(self: &Arc<Self>) {
        if self.dirs.lock().is_empty() {
            return;
        }
        let all = self.clone();
        // If the pool is full, the next attempt removes them.
        let _ = self.pool.execute(move || {
            let dirs = std::mem::take(&mut *all.dirs.lock());
            let is_left = |dir: &PathBuf| remove_if_there(all.disk.as_ref(), dir).is_err();
            let left: Vec<PathBuf> = dirs.into_iter().filter(is_left).collect();
            all.dirs.lock().extend(left);
        });
    }
}

fn remove_if_there(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if disk.exists(dir)? { disk.remove_dir_all(dir) } else { Ok(()) }
}

/// A snapshot that has arrived in part.
struct PartialSnapshot {
    /// The storage engine's writer of the received files.
    staging: Staging,
    dir: StagingDir,
    manifest: Bytes,
    /// Bytes of each file that have arrived, from its beginning and without a gap.
    files: BTreeMap<String, u64>,
}

impl PartialSnapshot {
    fn create(dir: StagingDir, manifest: &Bytes) -> Result<Self> {
        let staging = Staging::create(dir.disk.clone(), &dir.path, manifest.clone());
        let staging = staging.map_err(Error::Engine)?;
        Ok(Self { staging, dir, manifest: manifest.clone(), files: BTreeMap::new() })
    }

    /// Continues with the snapshot of `manifest`, keeping the files that both snapshots have in
    /// common.
    fn adopt(self, manifest: &Bytes) -> Result<Self> {
        let Self { staging, dir, mut files, .. } = self;
        let before: Vec<SnapshotFile> = staging.files().cloned().collect();
        let staging = staging.adopt(manifest.clone()).map_err(Error::Engine)?;
        let after: Vec<SnapshotFile> = staging.files().cloned().collect();
        files.retain(|name, _| {
            let of = |files: &[SnapshotFile]| files.iter().find(|f| f.name == *name).cloned();
            of(&before).is_some_and(|file| of(&after) == Some(file))
        });
        Ok(Self { staging, dir, manifest: manifest.clone(), files })
    }

    fn total_bytes(&self) -> u64 {
        self.staging.files().map(|file| file.bytes).sum()
    }

    fn write(&mut self, data: &peer::SnapshotData) -> Result<()> {
        if xxh3_64(&data.bytes) != data.checksum {
            return Err(Error::Malformed("a snapshot chunk has a wrong checksum"));
        }
        let due = self.files.get(&data.file).copied().unwrap_or(0);
        if data.offset != due || data.bytes.is_empty() {
            return Err(Error::Malformed("a snapshot chunk is out of order"));
        }
        self.staging.write(&data.file, data.offset, &data.bytes).map_err(Error::Engine)?;
        *self.files.entry(data.file.clone()).or_default() += data.bytes.len() as u64;
        Ok(())
    }

    fn arrived_bytes(&self) -> u64 {
        self.files.values().sum()
    }
}

/// The staging area of one replica.
pub(crate) struct StagingArea {
    disk: Arc<dyn Disk>,
    pool: Pool,
    discarded: Arc<DiscardedDirs>,
    clock: Arc<dyn Clock>,
    engine_dir: PathBuf,
    /// A lock, since a transfer that takes over must find the files that the one before
    /// has written. Held while the disk is written, on threads that may wait for it,
    /// and never across an await.
    state: Mutex<State>,
    /// Number of [`VerificationGuard`]s: while a snapshot is being checked or waits to be
    /// installed, offers are refused.
    checking: AtomicUsize,
}

/// Refuses offers until it is dropped.
struct VerificationGuard(Arc<StagingArea>);

impl VerificationGuard {
    fn begin(area: &Arc<StagingArea>) -> Self {
        area.checking.fetch_add(1, Ordering::AcqRel);
        Self(area.clone())
    }
}

impl Drop for VerificationGuard {
    fn drop(&mut self) {
        self.0.checking.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Files that are complete, checked and synced. They are put back unless they are taken.
pub(crate) struct VerifiedSnapshot {
    checking: Option<VerificationGuard>,
    generation: u64,
    staged: Option<(Staged, Bytes)>,
    bytes: u64,
}

impl VerifiedSnapshot {
    /// Returns the files, to be installed, and their size in bytes.
    pub(crate) fn take(mut self) -> Result<(Staged, u64)> {
        let (staged, _) =
            self.staged.take().ok_or(Error::Malformed("the snapshot was already consumed"))?;
        Ok((staged, self.bytes))
    }
}

impl Drop for VerifiedSnapshot {
    fn drop(&mut self) {
        let (Some(checking), Some((staged, manifest))) = (self.checking.take(), self.staged.take())
        else {
            return;
        };
        let generation = self.generation;
        let pool = checking.0.pool.clone();
        // Opening them again waits for the disk. If the pool is full, they are discarded.
        let _ = pool.execute(move || checking.0.keep_for_retry(generation, staged, manifest));
    }
}

#[derive(Default)]
struct State {
    /// The number of the transfer that may write.
    generation: u64,
    partial: Option<PartialSnapshot>,
    /// Time of the last activity, monotonic.
    touched: Duration,
    /// Alive while the latest transfer is in progress.
    transfer_alive: Weak<()>,
}

impl fmt::Debug for StagingArea {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StagingArea").field("engine_dir", &self.engine_dir).finish_non_exhaustive()
    }
}

impl StagingArea {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        pool: Pool,
        clock: Arc<dyn Clock>,
        engine_dir: PathBuf,
    ) -> Arc<Self> {
        let state = Mutex::default();
        let checking = AtomicUsize::new(0);
        let dirs = Mutex::default();
        let discarded = Arc::new(DiscardedDirs { disk: disk.clone(), pool: pool.clone(), dirs });
        Arc::new(Self { disk, pool, discarded, clock, engine_dir, state, checking })
    }

    /// Returns the threads that work on it.
    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Returns the directory that is named by `number`. It does not exist yet.
    pub(crate) fn new_dir(&self, number: u64) -> StagingDir {
        let path = staging_dir(&self.engine_dir, number);
        StagingDir { path, disk: self.disk.clone(), discarded: self.discarded.clone() }
    }

    fn is_checking(&self) -> bool {
        self.checking.load(Ordering::Acquire) > 0
    }

    /// Returns the parts of the snapshot of `manifest` that have already arrived: the sender leaves
    /// them out. A transfer that is writing is cancelled. Waits for the disk if the staged files
    /// are of another snapshot.
    ///
    /// # Errors
    /// [`Error::Stopped`] while the disk still works for an earlier transfer: try again.
    pub(crate) fn offer(&self, manifest: &Bytes) -> Result<Vec<peer::StagedFile>> {
        // Offers that waited for the lock would block the threads of a slow disk, one
        // after another.
        let state = self.state.try_lock();
        let state = state.filter(|_| !self.is_checking());
        let mut state = state.ok_or_else(|| Error::Stopped("its disk is busy".into()))?;
        state.generation += 1;
        let Some(partial) = state.partial.take() else { return Ok(Vec::new()) };
        let partial = partial.adopt(manifest)?;
        let staged =
            |(file, bytes): (&String, &u64)| peer::StagedFile { file: file.clone(), bytes: *bytes };
        let staged: Vec<_> = partial.files.iter().map(staged).collect();
        if !staged.is_empty() {
            holdfast_env::sometimes!(SNAPSHOT_RESUMED);
        }
        state.partial = Some(partial);
        state.touched = self.clock.monotonic();
        Ok(staged)
    }

    /// Begins to receive the chunks of a snapshot, after the parts offered for exactly this
    /// one, or from the beginning, in a directory named by `number`. Returns the number of
    /// the transfer. Waits for the disk.
    pub(crate) fn begin(&self, manifest: &Bytes, total_bytes: u64, number: u64) -> Result<u64> {
        let mut state = self.state.lock();
        state.generation += 1;
        let partial = match state.partial.take().filter(|p| p.manifest == *manifest) {
            Some(partial) => partial,
            None => {
                let path = staging_dir(&self.engine_dir, number);
                self.check_space(&path, total_bytes)?;
                let disk = self.disk.clone();
                let discarded = self.discarded.clone();
                PartialSnapshot::create(StagingDir { path, disk, discarded }, manifest)?
            }
        };
        if partial.total_bytes() != total_bytes {
            return Err(Error::Malformed("the snapshot's size does not match its files"));
        }
        state.partial = Some(partial);
        state.touched = self.clock.monotonic();
        Ok(state.generation)
    }

    /// Returns a guard that the receiver of transfer `generation` must keep until the transfer
    /// ends.
    pub(crate) fn transfer_guard(&self, generation: u64) -> Arc<()> {
        let transfer_alive = Arc::new(());
        let mut state = self.state.lock();
        if state.generation == generation {
            state.transfer_alive = Arc::downgrade(&transfer_alive);
        }
        transfer_alive
    }

    /// Refuses a snapshot that is larger than the free space. Its files are reserved one by one
    /// until the disk is full, and the sender tries again every second: meanwhile other ranges
    /// could neither flush nor write their logs.
    fn check_space(&self, path: &Path, needed: u64) -> Result<()> {
        let parent = path.parent().unwrap_or(Path::new("."));
        // If it is not known, the reservation fails if there is no space.
        let available = self.disk.space(parent).map_or(u64::MAX, |space| space.available_bytes);
        if needed <= available {
            return Ok(());
        }
        tracing::warn!(
            path = %path.display(),
            needed,
            available,
            "rejected a snapshot: not enough free disk space; the replica cannot catch up"
        );
        let path = path.to_owned();
        let source = io::ErrorKind::StorageFull.into();
        Err(Error::Engine(holdfast_lsm::Error::NoSpace { path, source }))
    }

    /// Stages one chunk. Waits for the disk.
    pub(crate) fn write(&self, generation: u64, data: &peer::SnapshotData) -> Result<()> {
        let mut state = self.state.lock();
        state.touched = self.clock.monotonic();
        let is_ours = state.generation == generation;
        match &mut state.partial {
            Some(partial) if is_ours => partial.write(data),
            _ => Err(Error::Stopped("a newer snapshot transfer has replaced this one".into())),
        }
    }

    /// Does the same as [`StagingArea::finish`] in small steps, with pauses: the journal of all
    /// ranges is on the same disk. If the future is dropped, the files stay for the next transfer.
    pub(crate) async fn finish_in_steps(
        self: &Arc<Self>,
        generation: u64,
    ) -> Result<VerifiedSnapshot> {
        let _checking = self.on_pool(move |area| area.begin_check(generation)).await?;
        loop {
            let step = self.on_pool(move |area| area.verify_some(generation));
            let is_left = holdfast_runtime::throttled_step(&*self.clock, step).await?;
            if !is_left {
                return self.on_pool(move |area| area.finish(generation)).await;
            }
        }
    }

    async fn on_pool<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let area = self.clone();
        let done = self.pool.run(move || work(&area)).await;
        done.map_err(|e| Error::Stopped(e.to_string()))?
    }

    fn begin_check(self: &Arc<Self>, generation: u64) -> Result<VerificationGuard> {
        let state = self.state.lock();
        if state.generation == generation {
            Ok(VerificationGuard::begin(self))
        } else {
            Err(Error::Stopped("a newer snapshot transfer has replaced this one".into()))
        }
    }

    /// Verifies up to [`STEP_BYTES`] of the staged files; returns whether more is left. Waits for
    /// the disk.
    fn verify_some(&self, generation: u64) -> Result<bool> {
        let mut state = self.state.lock();
        let is_ours = state.generation == generation;
        let partial = if is_ours { state.partial.as_mut() } else { None };
        // If there is nothing to verify, `finish` reports the reason.
        let whole = partial.filter(|partial| partial.arrived_bytes() == partial.total_bytes());
        let Some(partial) = whole else { return Ok(false) };
        // Each step opens a file. If none can be opened for a moment, all parts would be lost.
        let verified = with_descriptor_retries(|| partial.staging.verify_some(STEP_BYTES));
        if verified.is_err() {
            drop(state.partial.take());
        }
        state.touched = self.clock.monotonic();
        verified.map_err(Error::Engine)
    }

    /// Syncs the staged files and checks all of them: damage is found before it matters, and only
    /// damaged files are sent again. Waits for the disk.
    pub(crate) fn finish(self: &Arc<Self>, generation: u64) -> Result<VerifiedSnapshot> {
        let (taken, checking) = {
            let mut state = self.state.lock();
            if state.generation != generation {
                return Err(Error::Stopped(
                    "a newer snapshot transfer has replaced this one".into(),
                ));
            }
            (state.partial.take(), VerificationGuard::begin(self))
        };
        let partial = taken.ok_or(Error::Malformed("the snapshot transfer was never started"))?;
        let bytes = partial.arrived_bytes();
        if bytes != partial.total_bytes() {
            self.put_back(generation, partial);
            return Err(Error::Malformed("the snapshot is incomplete"));
        }
        let PartialSnapshot { staging, dir, manifest, mut files } = partial;
        match with_descriptor_retries(|| staging.complete()).map_err(Error::Engine)? {
            StagingOutcome::VerifiedFiles(verified) => {
                let staged = Some((Staged::new(verified, dir), manifest));
                Ok(VerifiedSnapshot { checking: Some(checking), generation, staged, bytes })
            }
            StagingOutcome::Damaged(staging, damaged) => {
                tracing::warn!(
                    path = %dir.path.display(),
                    ?damaged,
                    "received corrupt snapshot files; they will be sent again"
                );
                files.retain(|name, _| !damaged.contains(name));
                self.put_back(generation, PartialSnapshot { staging, dir, manifest, files });
                Err(Error::Malformed("the snapshot's files do not match its manifest"))
            }
        }
    }

    /// Keeps files that were checked but not installed: the next transfer needs most of
    /// them. Waits for the disk.
    fn keep_for_retry(&self, generation: u64, staged: Staged, manifest: Bytes) {
        let dir = staged.into_dir();
        match reopen(&dir.disk, &dir.path, &manifest) {
            Ok(staging) => {
                let whole = |file: &SnapshotFile| (file.name.clone(), file.bytes);
                let files = staging.files().map(whole).collect();
                self.put_back(generation, PartialSnapshot { staging, dir, manifest, files });
            }
            Err(error) => tracing::warn!(
                path = %dir.path.display(),
                %error,
                "cannot reuse files of a snapshot that was not installed; they will be sent again"
            ),
        }
    }

    fn put_back(&self, generation: u64, partial: PartialSnapshot) {
        let mut state = self.state.lock();
        if state.generation == generation {
            assert!(state.partial.is_none(), "only one transfer writes at a time");
            state.partial = Some(partial);
            state.touched = self.clock.monotonic();
        }
    }

    /// Drops parts that no transfer has continued for a long time, or that a replica which has
    /// applied the log up to `applied` does not need, and tries again to remove what could not be
    /// removed.
    pub(crate) fn drop_idle(&self, applied: LogIndex) {
        self.discarded.remove();
        // A transfer that writes at the moment is not idle.
        let Some(mut state) = self.state.try_lock() else { return };
        let Some(partial) = &state.partial else { return };
        // A leader that does not know how far the replica is waits for a response to its snapshot.
        // If the parts were dropped while it pauses, it would send all of them again.
        let has_ended = state.transfer_alive.strong_count() == 0;
        let idle_max = if has_ended && partial.staging.point().index <= applied {
            OBSOLETE_MAX
        } else {
            squeezed!("staged parts", IDLE_MAX, Duration::from_secs(5))
        };
        let idle = self.clock.monotonic().saturating_sub(state.touched);
        if idle > idle_max && !self.is_checking() {
            drop(state.partial.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicU64;

    use futures_util::FutureExt;
    use holdfast_env::real::RealClock;
    use holdfast_env::sim::{Effect, Fault, Operation, SimClock, SimDisk};
    use holdfast_kv::command::{Configure, Put};
    use holdfast_model::{ClusterId, History, KeyspaceId, NodeId, RangeEpoch, RangeId};
    use holdfast_model::{ReplicaId, Span};
    use openraft::storage::RaftStateMachine;

    use super::*;
    use crate::health::Health;
    use crate::peers::{PeerAddress, SnapshotSource};
    use crate::raft::lanes::{apply, entry};
    use crate::raft::snapshot::outgoing;
    use crate::raft::suite::Stores;
    use crate::raft::types::Vote;

    type Sent = (peer::SnapshotHeader, Box<dyn SnapshotSource>);

    /// Returns a snapshot of some keys, ready to be sent.
    async fn some_snapshot(disk: &Arc<dyn Disk>) -> Sent {
        snapshot_with_health(disk).await.0
    }

    /// Returns the same, and the health of its sender.
    async fn snapshot_with_health(disk: &Arc<dyn Disk>) -> (Sent, Arc<Health>) {
        let (disk, root) = (disk.clone(), PathBuf::from("/sender"));
        let stores = Stores { disk, root, built: AtomicU64::new(0) };
        let (_guard, _log, suite_machine) = stores.open();
        let mut machine = suite_machine.machine;
        let (range, keyspace) = (RangeId(1), KeyspaceId(1));
        let whole = Configure::new(range, keyspace, Span::ALL, RangeEpoch(1), History::Manual);
        apply(&mut machine, entry(1, [whole.into()])).await;
        let put = |at| Put { key: format!("k{at}").into(), ..Put::default() }.into();
        apply(&mut machine, entry(2, (0..100).map(put))).await;
        machine.try_create_snapshot_builder(true).await.expect("everything is flushed");
        let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
        let (from, to, node) = (ReplicaId(1_000), ReplicaId(1_001), NodeId(2));
        let to = PeerAddress { cluster: ClusterId(1), range, from, to, node };
        let vote = Vote::new_committed(1, from);
        let health = machine.health.clone();
        let outgoing = outgoing(&to, NodeId(1), &vote, snapshot, &health).unwrap();
        ((outgoing.header.clone(), outgoing.source()), health)
    }

    /// Sends a snapshot after `damage` has struck one of its tables; returns its sender's health.
    async fn send_damaged(damage: fn(&SimDisk, &Path) -> io::Result<()>) -> Arc<Health> {
        let disk = Arc::new(SimDisk::new());
        let ((_, mut source), health) = snapshot_with_health(&(disk.clone() as _)).await;
        let files = disk.files(Path::new("/sender")).unwrap();
        let table = files.keys().find(|path| path.extension().is_some_and(|kind| kind == "tbl"));
        damage(&disk, table.unwrap()).unwrap();
        let mut chunks = std::iter::from_fn(|| source.next_chunk(100).transpose());
        assert!(chunks.any(|chunk| chunk.is_err()), "everything was sent");
        health
    }

    #[tokio::test]
    async fn a_sender_whose_file_is_cut_or_changed_is_retired() {
        let cut = send_damaged(|disk, table| disk.truncate(table, 10)).await;
        let changed = send_damaged(|disk, table| disk.flip_bit(table, 10, 0)).await;
        for health in [cut, changed] {
            assert!(health.failure().is_some_and(|failure| failure.is_damage));
        }
    }

    #[tokio::test]
    #[should_panic(expected = "bad sector: sending a snapshot")]
    async fn a_sender_whose_disk_cannot_read_a_sector_reports_it_to_its_node() {
        send_damaged(|disk, table| disk.mark_bad(table, 10, 1)).await;
    }

    #[tokio::test]
    async fn a_snapshot_that_was_checked_stays_where_its_sender_has_gone() {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let (header, mut source) = some_snapshot(&disk).await;
        disk.create_dir_all(Path::new("/node")).unwrap();
        let (pool, dir) = (Pool::inline(), PathBuf::from("/node/engine"));
        let area = StagingArea::new(disk, pool, Arc::new(RealClock), dir);
        assert_eq!(area.offer(&header.manifest).unwrap(), []);
        let generation = area.begin(&header.manifest, header.total_bytes, 7).unwrap();
        while let Some(chunk) = source.next_chunk(100).unwrap() {
            area.write(generation, &chunk).unwrap();
        }
        // The pool drops a result like this if its caller has gone.
        drop(area.finish(generation).unwrap());
        let offered = area.offer(&header.manifest).unwrap();
        assert_eq!(offered.iter().map(|file| file.bytes).sum::<u64>(), header.total_bytes);
        source.resume(offered);
        assert_eq!(source.next_chunk(100).unwrap(), None, "nothing is left to send");
        let generation = area.begin(&header.manifest, header.total_bytes, 8).unwrap();
        let (_staged, bytes) = area.finish(generation).unwrap().take().unwrap();
        assert_eq!(bytes, header.total_bytes);
    }

    /// Returns a disk with an empty staging area in `node`, and a snapshot that can be sent there.
    async fn empty_area(node: &Path) -> (Arc<SimDisk>, Arc<StagingArea>, Sent) {
        let disk = Arc::new(SimDisk::new());
        let sent = some_snapshot(&(disk.clone() as Arc<dyn Disk>)).await;
        disk.create_dir_all(node).unwrap();
        let (pool, dir) = (Pool::inline(), node.join("engine"));
        let area = StagingArea::new(disk.clone(), pool, Arc::new(RealClock), dir);
        (disk, area, sent)
    }

    #[tokio::test]
    async fn an_offer_reads_nothing_of_what_has_arrived() {
        let (disk, area, (header, mut source)) = empty_area(Path::new("/node")).await;
        let generation = area.begin(&header.manifest, header.total_bytes, 7).unwrap();
        while let Some(chunk) = source.next_chunk(100).unwrap() {
            area.write(generation, &chunk).unwrap();
        }
        let before = disk.counters().reads;
        for _ in 0..2 {
            let offered = area.offer(&header.manifest).unwrap();
            assert_eq!(offered.iter().map(|file| file.bytes).sum::<u64>(), header.total_bytes);
        }
        assert_eq!(disk.counters().reads, before);
    }

    #[tokio::test]
    async fn others_have_the_disk_between_two_steps_of_a_check() {
        let (disk, area, (header, mut source)) = empty_area(Path::new("/node")).await;
        let generation = area.begin(&header.manifest, header.total_bytes, 7).unwrap();
        while let Some(chunk) = source.next_chunk(100).unwrap() {
            area.write(generation, &chunk).unwrap();
        }
        let before = disk.counters().bytes_read;
        {
            let mut finishing = pin!(area.finish_in_steps(generation));
            assert!(finishing.as_mut().now_or_never().is_none(), "there is no pause");
            assert!(disk.counters().bytes_read > before);
            assert!(area.state.try_lock().is_some());
            assert!(matches!(area.offer(&header.manifest), Err(Error::Stopped(_))));
        }
        // Its sender has gone.
        let offered = area.offer(&header.manifest).unwrap();
        assert_eq!(offered.iter().map(|file| file.bytes).sum::<u64>(), header.total_bytes);
        assert!(matches!(area.finish_in_steps(generation).await, Err(Error::Stopped(_))));
        let generation = area.begin(&header.manifest, header.total_bytes, 8).unwrap();
        let (_staged, bytes) = area.finish_in_steps(generation).await.unwrap().take().unwrap();
        assert_eq!(bytes, header.total_bytes);
        assert_eq!(disk.counters().bytes_read, before + bytes, "a file was read twice");
    }

    #[tokio::test]
    async fn a_snapshot_that_has_arrived_survives_a_lack_of_file_descriptors() {
        let (disk, area, (header, mut source)) = empty_area(Path::new("/node")).await;
        let generation = area.begin(&header.manifest, header.total_bytes, 7).unwrap();
        while let Some(chunk) = source.next_chunk(100).unwrap() {
            area.write(generation, &chunk).unwrap();
        }
        let lacking = |operation| disk.inject(Fault::new(operation, Effect::Emfile).times(2));
        let faults = [Operation::Metadata, Operation::Create].map(lacking);
        let (_staged, bytes) = area.finish_in_steps(generation).await.unwrap().take().unwrap();
        assert_eq!(bytes, header.total_bytes);
        assert!(faults.into_iter().all(|fault| disk.fault_struck(fault) == 2));
    }

    #[tokio::test]
    async fn a_snapshot_that_does_not_fit_leaves_the_free_space_to_others() {
        let node = Path::new("/node");
        let (disk, area, (header, _)) = empty_area(node).await;
        let space = disk.space(node).unwrap();
        let used = space.total_bytes - space.available_bytes;
        disk.set_capacity(Some(used + header.total_bytes - 1));
        let refused = area.begin(&header.manifest, header.total_bytes, 7);
        assert!(matches!(refused, Err(Error::Engine(error)) if error.is_no_space()));
        assert_eq!(disk.counters().refused_full, 0, "the disk was full for a moment");
        disk.set_capacity(None);
        area.begin(&header.manifest, header.total_bytes, 8).unwrap();
    }

    #[tokio::test]
    async fn parts_that_the_replica_has_overtaken_are_removed_soon() {
        let node = Path::new("/node");
        let disk = Arc::new(SimDisk::new());
        let (header, _) = some_snapshot(&(disk.clone() as Arc<dyn Disk>)).await;
        disk.create_dir_all(node).unwrap();
        let clock = Arc::new(SimClock::new(Arc::default()));
        let (pool, dir) = (Pool::inline(), node.join("engine"));
        let area = StagingArea::new(disk.clone(), pool, clock.clone(), dir);
        let generation = area.begin(&header.manifest, header.total_bytes, 7).unwrap();
        let transfer_alive = area.transfer_guard(generation);
        let point = area.state.lock().partial.as_ref().unwrap().staging.point().index;
        clock.advance(2 * OBSOLETE_MAX);
        area.drop_idle(point);
        assert_eq!(disk.list(node).unwrap().len(), 1, "their sender waits for an answer");
        drop(transfer_alive);
        area.drop_idle(LogIndex(point.0 - 1));
        assert_eq!(disk.list(node).unwrap().len(), 1, "they are still needed");
        area.drop_idle(point);
        assert_eq!(disk.list(node).unwrap(), Vec::<PathBuf>::new());
    }

    #[tokio::test]
    async fn received_files_that_cannot_be_removed_are_removed_later() {
        let node = Path::new("/node");
        let (disk, area, (header, _)) = empty_area(node).await;
        area.begin(&header.manifest, header.total_bytes, 7).unwrap();
        disk.inject(Fault::new(Operation::Remove, Effect::Eio));
        drop(area.state.lock().partial.take());
        assert_eq!(disk.list(node).unwrap().len(), 1, "the disk has failed");
        area.drop_idle(LogIndex(0));
        assert_eq!(disk.list(node).unwrap(), Vec::<PathBuf>::new());
    }
}
