//! The engine's public interface: open, write, read, and hand out background jobs.
//!
//! The engine has no write-ahead log; the *journal*, the node's Raft log, serves as one. Keys
//! belong to *families* (like RocksDB's column families), of which only [`Family::Data`] keeps
//! versions. A *read point* (revision and log index) identifies the state after one batch, and is
//! *published* when readers may see that state. The *watermark* is the oldest revision that must
//! stay readable. To *seal* a memtable is to make it immutable and queue it for a flush.

use std::cell::Cell;
use std::convert::identity;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::{Disk, Entropy};
use holdfast_model::{LogIndex, Revision};

use crate::early::restore_level0_weights;
use crate::error::{Error, Result};
use crate::held::HeldState;
use crate::jobs::{Defragmentation, Job, next_compaction, next_flush, next_job};
use crate::links;
use crate::open::open_tree;
use crate::options::EngineOptions;
use crate::read::{
    Direction, IsWanted, KeyRange, ListScan, Scan, VersionCursor, VersionQuery, collect_changes,
    collect_versions, count_keys, get_many, sample_keys,
};
use crate::replace::{self, VerifiedFiles};
use crate::replay;
use crate::scrub::Scrubber;
use crate::shared::Shared;
use crate::snapshot::Snapshot;
use crate::span::{OwnsKeyFn, SpanFilter};
use crate::stats::{Stats, overload_milli};
use crate::table::{Lookup, ReadMode, SeqRange, key_hash};
use crate::tree::{DurablePositionFn, Tree, TreeState};
use crate::types::{Batch, Cached, Change, Changes, Family, Placeholder, ReadPoint, Record};
use crate::view::StateView;

/// The LSM tree of one replica. It has one writer (the thread that applies Raft entries), many
/// readers, and no threads of its own.
///
/// Writes stay in memory until a [`Job`] has flushed them; after a crash the caller applies the
/// journal again from [`Engine::durable_point`] on.
pub struct Engine {
    tree: Arc<Tree>,
}

impl Engine {
    /// Opens the engine in `dir`, creating it if there is none. The parent directory should be
    /// durable already; only the entry of `dir` itself is made durable here.
    ///
    /// `shared` has the caches and memory budgets of all engines of the node. `durable` returns the
    /// position up to which the journal is synced. The engine calls it before it makes anything
    /// durable, so that it never gets ahead of the journal. Cost: every table's footer, index and
    /// filter is read.
    ///
    /// # Errors
    /// [`Error::Option`] for bad options; environment errors; [`Error::Corrupt`]: the replica must
    /// be replaced.
    pub fn open(
        disk: Arc<dyn Disk>,
        entropy: Arc<dyn Entropy>,
        dir: &Path,
        shared: Arc<Shared>,
        durable: DurablePositionFn,
        options: EngineOptions,
    ) -> Result<Self> {
        options.validate()?;
        let tree = open_tree(disk, entropy, dir, shared, durable, options)?;
        Ok(Self { tree: Arc::new(tree) })
    }

    /// Applies `batch` atomically and publishes `point`: readers see all of it or nothing.
    ///
    /// The versions of each data key must arrive in ascending order. A batch may have revisions
    /// that are published already, as when a restore imports old versions; readers may then see a
    /// part of it.
    ///
    /// `journal_position` is the position in the journal after the entries of this batch. The batch
    /// is not flushed before the journal is durable up to there. Cost: memory operations only;
    /// never waits for a disk.
    ///
    /// # Panics
    /// If a data key is written twice in one revision or in one after `point`, or if `point`
    /// goes back.
    ///
    /// # Errors
    /// [`Error::Invalidated`] after [`Engine::destroy`].
    pub fn write(&self, batch: Batch, point: ReadPoint, journal_position: u64) -> Result<()> {
        self.tree.write(&batch, point, journal_position)
    }

    /// Returns the newest published read point.
    pub fn read_point(&self) -> ReadPoint {
        self.tree.published.load()
    }

    /// Returns the newest state, for several reads that must agree. Cost: a short lock.
    pub fn view(&self) -> StateView {
        StateView::new(&self.tree)
    }

    /// Returns the read point that survives a crash: its state is in tables that a durable manifest
    /// lists.
    pub fn durable_point(&self) -> ReadPoint {
        self.tree.state.load().version.point
    }

    /// Returns the newest record of `key` that `at` covers; `None` if it is missing or deleted.
    ///
    /// Families other than [`Family::Data`] keep only the latest record of a key. An old `at` then
    /// finds whatever record is left, but never an unpublished one.
    ///
    /// # Errors
    /// [`Error::Compacted`] if versions at `at` may be gone. Environment and corruption errors.
    pub fn get(&self, family: Family, key: &[u8], at: ReadPoint) -> Result<Option<Record>> {
        let state = self.tree.state.load();
        match self.find(&state, family, key, at, ReadMode::FromDisk, identity)? {
            Lookup::Found(record) => Ok(record),
            Lookup::Absent | Lookup::NeedsIo(_) => Ok(None),
        }
    }

    /// Like [`Engine::get`], but returns [`Cached::NeedsIo`] instead of reading from the disk.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn get_cached(
        &self,
        family: Family,
        key: &[u8],
        at: ReadPoint,
    ) -> Result<Cached<Option<Record>>> {
        self.get_cached_with(family, key, at, identity)
    }

    /// Like [`Engine::get_cached`], but passes the value through `detach`, which can copy it so
    /// that it does not keep a whole block in memory. Values from the row cache (which holds single
    /// records) need no copy, and skip `detach`.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn get_cached_with(
        &self,
        family: Family,
        key: &[u8],
        at: ReadPoint,
        detach: impl FnOnce(Bytes) -> Bytes,
    ) -> Result<Cached<Option<Record>>> {
        self.find(&self.tree.state.load(), family, key, at, ReadMode::CacheOnly, detach).map(cached)
    }

    /// Like [`Engine::get_cached_with`], but also reads blocks that are in the page cache. It never
    /// waits for the disk, and costs less than passing a single key to another thread. A miss of
    /// the block cache still takes many microseconds, so share large numbers of keys among threads.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn get_from_page_cache(
        &self,
        family: Family,
        key: &[u8],
        at: ReadPoint,
        detach: impl FnOnce(Bytes) -> Bytes,
    ) -> Result<Cached<Option<Record>>> {
        self.find(&self.tree.state.load(), family, key, at, ReadMode::PageCache, detach).map(cached)
    }

    /// Like [`Engine::get`], for many keys and from one consistent state. `keys` may be in any
    /// order; the results have the same order. Cost: less than the sum of the single reads, because
    /// neighbours share work; missing blocks that follow each other in a table are read at once.
    ///
    /// To wait for several disk reads at the same time, call [`Engine::get_cached`] first and share
    /// the remaining keys among threads: with the same `at`, all results belong to the same state.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn multi_get(
        &self,
        family: Family,
        keys: &[&[u8]],
        at: ReadPoint,
    ) -> Result<Vec<Option<Record>>> {
        self.multi_get_with(family, keys, at, None, |record| record)
    }

    /// Like [`Engine::multi_get`], for a caller that needs only a part of each record: `keep`
    /// extracts it before the next blob value is read, so that no two of them are in memory. With a
    /// `blob_placeholder`, blob values are not read, and the records have the result of that
    /// function instead. Without [`EngineOptions::expires_at`], they are read regardless.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn multi_get_with<T>(
        &self,
        family: Family,
        keys: &[&[u8]],
        at: ReadPoint,
        blob_placeholder: Option<Placeholder>,
        keep: impl Fn(Record) -> T,
    ) -> Result<Vec<Option<T>>> {
        let state = self.tree.state.load();
        let blob_placeholder = blob_placeholder.filter(|_| self.blobs_know_expiry());
        let skipping_blobs = |mode: ReadMode| match (mode, blob_placeholder) {
            (ReadMode::FromDisk, Some(blob_placeholder)) => ReadMode::SkipBlobs(blob_placeholder),
            (mode, _) => mode,
        };
        get_many(
            keys,
            |key, mode| self.find(&state, family, key, at, skipping_blobs(mode), identity),
            keep,
        )
    }

    /// Like [`Engine::multi_get`], for a result of bounded size: `fits` gets the length of each
    /// record, in no particular order, and once it returns false the result is `None`. At most one
    /// value that does not fit is read.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn multi_get_within(
        &self,
        family: Family,
        keys: &[&[u8]],
        at: ReadPoint,
        fits: &dyn Fn(usize) -> bool,
    ) -> Result<Option<Vec<Option<Record>>>> {
        let state = self.tree.state.load();
        let is_full = Cell::new(false);
        let find_next = |key: &[u8], mode: ReadMode| {
            if is_full.get() {
                return Ok(Lookup::Absent);
            }
            let found = self.find(&state, family, key, at, mode, identity)?;
            if let Lookup::Found(Some(record)) = &found {
                is_full.set(!fits(key.len() + record.value.len()));
            }
            Ok(found)
        };
        let found = get_many(keys, find_next, |record| record)?;
        Ok((!is_full.get()).then_some(found))
    }

    /// Returns the live records of a key range in key order, or backward.
    ///
    /// # Errors
    /// As [`Engine::get`]; also from the iterator.
    pub fn scan(
        &self,
        family: Family,
        range: (Bound<Bytes>, Bound<Bytes>),
        at: ReadPoint,
        reverse: bool,
    ) -> Result<Scan> {
        let direction = if reverse { Direction::Backward } else { Direction::Forward };
        let state = self.tree.state.load_full();
        check_floor(&state, family, at)?;
        let range = KeyRange::new(range);
        let seqs = SeqRange::to(at.seq_max(family));
        let sources = state.sources(family, &range, direction, seqs)?;
        Ok(Scan::new(state, sources, (family, seqs.max), range, direction))
    }

    /// Like a forward [`Engine::scan`] of [`Family::Data`], but reads the outline (the newest keys
    /// without their values) of each table that has one and has nothing newer than `at`. It then
    /// reads neither old versions nor hidden values, and with [`Scan::visit_heads`] no values at
    /// all.
    ///
    /// # Errors
    /// As [`Engine::get`]; also from the iterator.
    pub fn list(&self, range: (Bound<Bytes>, Bound<Bytes>), at: ReadPoint) -> Result<Scan> {
        let state = self.tree.state.load_full();
        check_floor(&state, Family::Data, at)?;
        let range = KeyRange::new(range);
        let sources = state.newest_sources(&range, at.revision.0)?;
        let visible = (Family::Data, at.revision.0);
        let list = ListScan::new(self.tree.context.shared.clone(), state.row_cache_id);
        Ok(Scan::new(state, sources, visible, range, Direction::Forward).listing(list))
    }

    /// Returns the number of live keys in a range of [`Family::Data`], including those whose values
    /// have expired. Returns `None` if only a scan can count them: while the range has records
    /// without an `existed` bit (see [`Batch::change`] and [`Shared::allow_summaries`]) or keys
    /// left over from a split, or while the data has range tombstones.
    ///
    /// Cost: two blocks of each sorted run, the blocks with a creation or deletion after `at`, and
    /// at most the creations and deletions in the memtables.
    ///
    /// # Errors
    /// As [`Engine::get`]; [`Error::Canceled`] soon after `is_wanted` returns false.
    pub fn count(
        &self,
        range: (Bound<Bytes>, Bound<Bytes>),
        at: ReadPoint,
        is_wanted: Option<IsWanted>,
    ) -> Result<Option<u64>> {
        let state = self.tree.state.load_full();
        check_floor(&state, Family::Data, at)?;
        let span_epoch = self.tree.span.load().as_ref().map_or(0, |span| span.epoch);
        count_keys(&state, &KeyRange::new(range), at.revision.0, span_epoch, is_wanted)
    }

    /// Visits the live keys of a range of [`Family::Data`] in order, each with the time its record
    /// expires, until `visit` returns false. `expires_at` extracts that time from a value. Ends
    /// early, as a scan does, once the result is no longer wanted ([`Scan::while_wanted`]).
    ///
    /// Costs less than [`Engine::scan`]: nothing is copied, and no large value is read if
    /// [`EngineOptions::expires_at`] is set.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn visit_keys(
        &self,
        range: (Bound<Bytes>, Bound<Bytes>),
        at: ReadPoint,
        expires_at: fn(&[u8]) -> Option<u64>,
        is_wanted: Option<IsWanted>,
        visit: impl FnMut(&[u8], Option<u64>) -> bool,
    ) -> Result<()> {
        let scan = self.list(range, at)?.while_wanted(is_wanted);
        scan.visit_keys(self.blobs_know_expiry(), expires_at, visit)
    }

    /// Whether blob references contain the expiry time of their values.
    fn blobs_know_expiry(&self) -> bool {
        self.tree.options.expires_at.is_some()
    }

    /// Returns the changes of [`Family::Data`], tombstones included, of revisions in
    /// `(since, upto]`.
    ///
    /// The result holds at most about `bytes_max` bytes, but always at least one whole revision:
    /// call again from [`Changes::complete_to`] on until it reaches `upto`. An `upto` beyond the
    /// published revision means the published one. Cost: reads these changes in the memtables, and
    /// every table block that holds such revisions.
    ///
    /// # Errors
    /// [`Error::Compacted`] if changes after `since` may be gone.
    pub fn changes(&self, since: Revision, upto: Revision, bytes_max: usize) -> Result<Changes> {
        self.changes_within(since, upto, bytes_max, usize::MAX)
    }

    /// As [`Engine::changes`], but ends before a revision that alone exceeds both `bytes_max` and
    /// `count_max` changes, even if it is the first.
    ///
    /// # Errors
    /// As [`Engine::changes`].
    pub fn changes_within(
        &self,
        since: Revision,
        upto: Revision,
        bytes_max: usize,
        count_max: usize,
    ) -> Result<Changes> {
        let upto = upto.min(self.read_point().revision);
        let state = self.tree.state.load_full();
        // Changes at the floor itself are complete: readers at the floor still need these records.
        if state.version.floor > since.0.saturating_add(1) {
            return Err(Error::Compacted { floor: state.version.floor });
        }
        let seqs = SeqRange { min: since.0.saturating_add(1), max: upto.0 };
        let sources = state.change_sources(seqs)?;
        collect_changes(sources, state.range_tombstones_in(seqs), since, upto, bytes_max, count_max)
    }

    /// Returns the versions of a key of [`Family::Data`] that `at` covers, tombstones included, the
    /// newest first: at most `limit`, and no more once they hold `bytes_max` bytes.
    ///
    /// Versions that only readers below the watermark need may be missing. A deletion of a whole
    /// interval is not listed, nor are the versions under it left out. Cost: that of a scan of one
    /// key, whatever else was written meanwhile.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn versions(
        &self,
        key: &Bytes,
        at: ReadPoint,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<Change>> {
        let state = self.tree.state.load_full();
        check_floor(&state, Family::Data, at)?;
        let range = KeyRange::new((Bound::Included(key.clone()), Bound::Included(key.clone())));
        let seqs = SeqRange::to(at.seq_max(Family::Data));
        let sources = state.sources(Family::Data, &range, Direction::Forward, seqs)?;
        collect_versions(sources, key, limit, bytes_max)
    }

    /// Returns a cursor over the versions of [`Family::Data`] that `query` describes, for the keys
    /// that `selects` accepts. It pauses after examining about `records_max` records, and reads
    /// past the caches.
    ///
    /// # Panics
    /// If an interval of the data was deleted as a whole: the cursor cannot list its keys.
    ///
    /// # Errors
    /// [`Error::Compacted`] if versions at `query.since` may be gone.
    pub fn version_cursor<'a>(
        &self,
        query: VersionQuery,
        selects: &'a dyn Fn(&[u8]) -> bool,
        records_max: usize,
    ) -> Result<VersionCursor<'a>> {
        let state = self.tree.state.load_full();
        check_floor(&state, Family::Data, ReadPoint::default().at_revision(query.since))?;
        let range_tombstones = state.range_tombstones_in(SeqRange::to(query.upto.0));
        assert!(range_tombstones.is_empty(), "data that is read by versions is deleted key by key");
        Ok(VersionCursor::new(state, query, selects, records_max))
    }

    /// Sets the watermark to the oldest revision that must stay readable: versions that only
    /// readers below it need may be dropped, once the tables cover the log entry at `since`, which
    /// released them. The watermark never moves back.
    ///
    /// Entries before that one may be applied again after a crash, and must read what they
    /// read before.
    pub fn set_watermark(&self, compacted: Revision, since: LogIndex) {
        self.tree.watermarks.set(compacted.0, since, self.durable_point());
    }

    /// Lets flushes and compactions drop the keys for which `owns` returns false, because a part of
    /// the range moved away, and rewrites all older files in the background. Readers must hide
    /// these keys themselves: until all are dropped, the engine may return any of their records.
    ///
    /// A range that never split has `epoch` 1, and `owns` is then called only for data keys. Each
    /// further epoch has half the span (share of the key space) of the one before.
    ///
    /// `since` is the index of the log entry that changed the span for the `epoch`-th time; a
    /// span of an epoch at or below the one in force is ignored. Must be called again after
    /// every opening, and before that entry is published. Later entries write no foreign keys.
    pub fn set_span(&self, epoch: u64, since: LogIndex, owns: OwnsKeyFn) {
        let _writer = self.tree.writer.lock();
        let earlier = self.tree.span.load_full();
        if earlier.as_ref().is_none_or(|span| span.epoch < epoch) {
            let owns_data = |key: &[u8]| owns(Family::Data, key);
            self.tree.state.load().memtables().for_each(|memtable| memtable.note_span(&owns_data));
            self.tree.span.store(Some(Arc::new(SpanFilter { epoch, since, owns, earlier })));
            self.tree.invalidate_rows();
        }
    }

    /// Returns the watermark last set; at least the one that the tables were written with.
    pub fn watermark(&self) -> Revision {
        Revision(self.tree.watermarks.newest())
    }

    /// Seals the active memtable, so that it will be flushed; nothing happens if it is empty.
    pub fn seal(&self) {
        let _writer = self.tree.writer.lock();
        self.tree.rotate();
    }

    /// Seals the active memtable if hardly anything was written since the last call, and if it is
    /// worth a table: there its records take less memory, and scans skip its tombstones. Call it
    /// every ten seconds or so. Cost: a few loads; it waits for nothing.
    pub fn seal_if_quiet(&self) {
        // The lock is held for long while the engine is deleted or replaced by a snapshot, and the
        // flushes of other engines must not wait for that.
        let Some(_writer) = self.tree.writer.try_lock() else { return };
        let state = self.tree.state.load();
        if state.active.is_quiet() {
            self.tree.seal_quiet(&state);
        }
    }

    /// Counts the lookups of data keys that the next batch has needed, and that a replay after a
    /// crash would repeat. Each has the revision that it found, or `None` for a missing key.
    pub fn count_lookups(&self, revisions: &mut dyn Iterator<Item = Option<Revision>>) {
        replay::count_lookups(&self.tree, revisions);
    }

    /// Seals memtables of a node's `engines` if their replay would read too many blocks, and
    /// returns whether it did. Call it when [`Shared::is_replay_check_due`]. Cost: a walk over the
    /// lists of tables; it waits for nothing.
    pub fn limit_replay(shared: &Shared, engines: &[Arc<Self>]) -> bool {
        replay::limit(shared, &engines.iter().map(|engine| &*engine.tree).collect::<Vec<_>>())
    }

    /// Sets whether the space of dead data has to be reclaimed soon, even if much has to be
    /// rewritten for little: for data that may not grow until there is space. Never waits for a
    /// disk.
    pub fn want_space(&self, is_wanted: bool) {
        let state = self.tree.state.load();
        if is_wanted {
            restore_level0_weights(&state.version);
        }
        let mut scheduler = state.version.generation.scheduler.lock();
        if scheduler.wants_space != is_wanted {
            scheduler.wants_space = is_wanted;
            (scheduler.no_compaction_at, scheduler.no_useful_flush_at) = (None, None);
        }
    }

    /// Makes the next jobs free the space of all data that is dead at the current watermark. Only
    /// blob files that are less than 1/32 dead stay as they are. Never waits for a disk.
    ///
    /// Cost: a flush, and compactions of up to all files.
    pub fn defragment(&self) -> Defragmentation {
        Defragmentation::begin(&self.tree)
    }

    /// Returns the estimated bytes in files that no reader at the watermark or later needs. Jobs
    /// keep the estimate current. Cost: a walk over the list of blob files.
    pub fn dead_bytes(&self) -> u64 {
        let version = &self.tree.state.load().version;
        let stored: u64 = version.blobs().iter().map(|used| used.file.value_bytes()).sum();
        let sampled = version.generation.scheduler.lock().surveys.dead.bytes;
        sampled + stored.saturating_sub(version.blobs().live_bytes())
    }

    /// Whether a sealed memtable waits for its flush, or one may have to be sealed.
    /// Compactions do not count: they follow from flushes and from the watermark, and nothing waits
    /// for them. Cheap enough to be called after every write.
    pub fn is_flush_due(&self) -> bool {
        let shared = &self.tree.context.shared;
        !self.tree.state.load().sealed.is_empty()
            || shared.is_over_memtable_budget()
            || shared.is_replay_check_due()
    }

    /// Returns work that should be done now, if there is any: a flush that the journal allows, a
    /// compaction, files to delete. Run it on a thread that may wait for the disk.
    ///
    /// Jobs of one engine may run at the same time. After a job failed for lack of space, wait
    /// before calling this again: usually it returns the same work.
    pub fn next_job(&self) -> Option<Job> {
        next_job(&self.tree)
    }

    /// Like [`Engine::next_job`], but returns only a flush or files to delete, never a compaction:
    /// for a thread reserved for the work that memory and journal wait for.
    pub fn next_flush(&self) -> Option<Job> {
        next_flush(&self.tree)
    }

    /// Like [`Engine::next_job`], but never returns a flush: for the time in which flushes fail for
    /// lack of space, which a compaction may free.
    pub fn next_compaction(&self) -> Option<Job> {
        next_compaction(&self.tree)
    }

    /// Returns the bytes of the active memtable, and of the sealed ones that wait for their flush.
    pub fn memtable_bytes(&self) -> (u64, u64) {
        let state = self.tree.state.load();
        (state.active.bytes(), state.sealed.iter().map(|m| m.bytes()).sum())
    }

    /// Returns a reader that checks all files, at the pace at which the caller drives it.
    pub fn scrubber(&self) -> Scrubber {
        Scrubber::new(self.tree.clone())
    }

    /// Seals the active memtable and holds the newest state, memtables included, while later ones
    /// replace it. Until the result is dropped, its files stay on the disk, and its memtables in
    /// memory, at least until [`HeldState::release_memtables`] returns true. Cost: memory only, and
    /// a flush that would otherwise have come later.
    pub fn hold(&self) -> HeldState {
        let _writer = self.tree.writer.lock();
        self.tree.rotate();
        HeldState::new(&self.tree)
    }

    /// Pins the durable state, without the memtables, until the snapshot is dropped.
    pub fn pin(&self) -> Snapshot {
        Snapshot::new(&self.tree)
    }

    /// Loads into the page cache what another engine reads when it switches to
    /// [links](Engine::stage_links) to the files of this one.
    ///
    /// Waits for the disk. Cost: up to four short reads per file.
    ///
    /// # Errors
    /// Environment and corruption errors.
    pub fn prepare_links(&self) -> Result<()> {
        links::prepare(&self.tree)
    }

    /// Stages the durable state for another engine on the same disk, which then calls
    /// [`Engine::switch_to`]. `dir`, a [`staging_dir`](crate::staging_dir) of that engine, is
    /// emptied and gets hard links to all files, or verified copies if the file system has no
    /// links. One more table holds `batch`, and the staged state is at `point`.
    ///
    /// This engine stays as it is. Waits for the disk. Cost: a link per file, and four syncs.
    ///
    /// # Panics
    /// If `batch` changes data, if its records are not numbered from the durable point to `point`,
    /// or if `point` is before the durable point.
    ///
    /// # Errors
    /// [`Error::Unflushed`] if a memtable has records; [`Error::Invalidated`]; environment and
    /// corruption errors. Nothing is staged then, and the call can be repeated.
    pub fn stage_links(&self, dir: &Path, batch: Batch, point: ReadPoint) -> Result<VerifiedFiles> {
        links::stage(&self.tree, dir, &batch, point)
    }

    /// Returns up to `count` data keys, spread about evenly over the stored bytes, foreign and
    /// deleted ones included. A key that has a large share of the bytes is returned several times.
    ///
    /// Waits for the disk. Cost: at most `count` blocks, and a walk over the memtables unless they
    /// are small beside the files.
    ///
    /// # Errors
    /// Environment and corruption errors.
    pub fn sample_keys(&self, count: usize) -> Result<Vec<Bytes>> {
        sample_keys(&self.tree.state.load_full(), count)
    }

    /// Replaces everything the engine holds, memtables included, with a snapshot (see
    /// [`Staging`](crate::Staging)), and publishes its read point.
    ///
    /// `journal_position` is the journal's end after it was truncated for the snapshot. The
    /// directory is moved; nothing may be written meanwhile; scans that already run continue on the
    /// old state.
    ///
    /// # Errors
    /// [`Error::NotDurable`]: nothing happened, try again when the journal is durable up to
    /// `journal_position`. [`Error::NoSpace`]: nothing happened, try again.
    pub fn switch_to(&self, staged: &VerifiedFiles, journal_position: u64) -> Result<ReadPoint> {
        replace::switch_to(&self.tree, staged, journal_position)
    }

    /// Deletes everything, atomically: after a crash the engine is whole or gone.
    ///
    /// # Errors
    /// Environment errors: call again.
    pub fn destroy(&self) -> Result<()> {
        replace::destroy(&self.tree)
    }

    /// Does the same as [`Engine::destroy`], but leaves the files beside the engine's directory,
    /// where [`is_abandoned_dir`](crate::is_abandoned_dir) recognises them: delete them with
    /// [`GradualDeletion`](crate::GradualDeletion), then
    /// [`remove_abandoned`](crate::remove_abandoned). Reads that still run fail with
    /// [`Error::Invalidated`].
    ///
    /// # Errors
    /// As [`Engine::destroy`].
    pub fn abandon(&self) -> Result<()> {
        replace::abandon(&self.tree).map(drop)
    }

    /// Returns the options the engine was opened with.
    pub fn options(&self) -> &EngineOptions {
        &self.tree.options
    }

    /// Returns the current sizes and counters. Cost: a walk over the list of tables.
    pub fn stats(&self) -> Stats {
        Stats::of(&self.tree)
    }

    /// Returns the pressure for a write stall: 0 if writers need not slow down, 1,000 if they must
    /// stop, and in between how far flushes and compactions are behind. The engine itself never
    /// blocks them.
    pub fn overload_milli(&self) -> u32 {
        overload_milli(&self.tree.state.load(), &self.tree.options)
    }

    /// Looks up the newest record of `key` that `at` covers.
    fn find(
        &self,
        state: &TreeState,
        family: Family,
        key: &[u8],
        at: ReadPoint,
        mode: ReadMode,
        detach: impl FnOnce(Bytes) -> Bytes,
    ) -> Result<Lookup> {
        check_floor(state, family, at)?;
        let seq_max = at.seq_max(family);
        let hash = key_hash(family, key);
        if family == Family::Data
            && let Some(row) =
                self.tree.context.shared.row_cache().get(state.row_cache_id, key, hash, seq_max)
        {
            return Ok(Lookup::Found(Some(row)));
        }
        let mut found = search(state, family, key, hash, seq_max, mode)?;
        if let Lookup::Found(Some(record)) = &mut found {
            record.value = detach(std::mem::take(&mut record.value));
        }
        Ok(found)
    }
}

/// Converts the result of a lookup that must not wait for the disk.
#[inline]
fn cached(found: Lookup) -> Cached<Option<Record>> {
    match found {
        Lookup::Found(record) => Cached::Hit(record),
        Lookup::Absent => Cached::Hit(None),
        Lookup::NeedsIo(_) => Cached::NeedsIo,
    }
}

/// Searches memtables and tables for the newest record of `key` up to `seq_max`.
#[inline]
pub(crate) fn search(
    state: &TreeState,
    family: Family,
    key: &[u8],
    hash: u64,
    seq_max: u64,
    mode: ReadMode,
) -> Result<Lookup> {
    for memtable in state.memtables() {
        let covering = memtable.covering(family, key, seq_max);
        if let Some(entry) = memtable.get(family, key, hash, seq_max) {
            let is_hidden = covering.is_some_and(|newest| newest > (entry.seq, entry.ordinal));
            return Ok(Lookup::Found(if is_hidden { None } else { entry.to_record() }));
        }
        if covering.is_some() {
            return Ok(Lookup::Found(None));
        }
    }
    let seq_max = if family.keeps_versions() { seq_max } else { u64::MAX };
    state.version.get(family, key, hash, seq_max, mode)
}

/// Rejects reads below the floor, the oldest revision whose versions all still exist.
fn check_floor(state: &TreeState, family: Family, at: ReadPoint) -> Result<()> {
    let floor = state.version.floor;
    if family.keeps_versions() && floor > at.revision.0 {
        return Err(Error::Compacted { floor });
    }
    Ok(())
}
