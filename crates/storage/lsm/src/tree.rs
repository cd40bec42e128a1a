//! The LSM tree behind the engine: its state, the locks that guard it, the write path, and the
//! commit of a flush or compaction.
//!
//! The state is the *active* memtable, the *sealed* (immutable) ones, and a *version*: the set of
//! tables. Readers load it through one pointer, and every change replaces that pointer. A write
//! becomes visible when its *read point* (revision and log index) is *published*. It is flushed
//! only once the journal, the write-ahead log, is durable up to it.
//!
//! A *family* is a column family. `Family::Data` has the client keys, whose sequence numbers are
//! their revisions.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use holdfast_env::Entropy;
use holdfast_env::sync::Mutex;

use crate::early::UnreadBytes;
use crate::error::{Error, Result};
use crate::generation::{Generation, MANIFEST_NAME};
use crate::held::HeldStates;
use crate::manifest::{Edit, ManifestLog};
use crate::memtable::{Memtable, MemtableEnd};
use crate::options::EngineOptions;
use crate::point::PublishedPoint;
use crate::read::{Direction, KeyRange, MemorySource, Source};
use crate::rows::{self, RowCacheId};
use crate::span::SpanFilter;
use crate::stats::Counters;
use crate::swap::ArcSwap;
use crate::table::{FileContext, SeqRange, Table};
use crate::tombstone::{FragmentedTombstones, RangeTombstone};
use crate::types::{Batch, Family, ReadPoint};
use crate::version::Version;
use crate::watermark::Watermarks;

/// A function that returns the position up to which the journal is durable; it never goes back.
pub type DurablePositionFn = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The state that the engine, its jobs and its snapshots share.
pub(crate) struct Tree {
    pub(crate) dir: PathBuf,
    pub(crate) context: FileContext,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) options: EngineOptions,
    pub(crate) durable: DurablePositionFn,
    /// The newest read point that readers may see.
    pub(crate) published: PublishedPoint,
    pub(crate) state: ArcSwap<TreeState>,
    /// Serialises replacement of `state`; held for memory operations only, never across I/O.
    pub(crate) state_lock: Mutex<()>,
    /// Serialises writers; a second writer is a mistake of the caller, but a harmless one.
    pub(crate) writer: Mutex<()>,
    /// The oldest revision that must stay readable, as set by recent log entries.
    pub(crate) watermarks: Watermarks,
    /// The filter for the keys that the tree's shard owns. After a split, its files also hold those
    /// of the other half. `None` if no filter was set.
    pub(crate) span: ArcSwapOption<SpanFilter>,
    pub(crate) counters: Counters,
    /// Bytes written since the newest data was last read; unread memtables are flushed earlier.
    pub(crate) unread: UnreadBytes,
    /// Long-lived read snapshots that still pin memtables. They can switch to the tables once those
    /// memtables are flushed.
    pub(crate) holds: HeldStates,
}

/// Everything a reader needs, replaced as a whole.
pub(crate) struct TreeState {
    pub(crate) active: Arc<Memtable>,
    /// Newest first.
    pub(crate) sealed: Vec<Arc<Memtable>>,
    pub(crate) version: Arc<Version>,
    /// The id under which the node's row cache (its cache of single records) holds the records of
    /// this state.
    pub(crate) row_cache_id: RowCacheId,
}

impl TreeState {
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active).chain(&self.sealed)
    }

    /// Returns iterators over the records of a column family in `range` and with the sequence
    /// numbers `seqs`, newest source first.
    pub(crate) fn sources(
        &self,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
    ) -> Result<Vec<Source>> {
        let mut sources = self.memory_sources(family, range, direction, seqs.max);
        // Other families keep only the latest record of a key. Tables hold nothing unpublished, and
        // no older record to fall back on, so all their records are visible.
        let seqs = if family.keeps_versions() { seqs } else { SeqRange::ALL };
        self.version.sources(family, range, direction, seqs, &mut sources)?;
        Ok(sources)
    }

    /// Returns forward streams of the data in `range` up to `seq_max`, newest source first. They
    /// may leave out all but the newest version of a key.
    pub(crate) fn newest_sources(&self, range: &KeyRange, seq_max: u64) -> Result<Vec<Source>> {
        let mut sources = self.memory_sources(Family::Data, range, Direction::Forward, seq_max);
        self.version.newest_sources(range, seq_max, &mut sources)?;
        Ok(sources)
    }

    fn memory_sources(
        &self,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seq_max: u64,
    ) -> Vec<Source> {
        let mut sources = Vec::with_capacity(4);
        for memtable in self.memtables() {
            let cursor = match direction {
                Direction::Forward => {
                    memtable.forward(family, range.lower.as_deref().map(|k| (k, u64::MAX)))
                }
                Direction::Backward => {
                    memtable.backward(family, range.upper.as_deref().map(|k| (k, u64::MAX)))
                }
            };
            let is_inside = || cursor.entry().is_some_and(|e| !range.is_passed(e.key, direction));
            if family == Family::Data && is_inside() {
                memtable.count_scan();
            }
            sources.push(Source::Memory(MemorySource::new(cursor, direction, seq_max)));
        }
        sources
    }

    /// Returns the range tombstones that apply to a reader of `range` at `seq_max`.
    pub(crate) fn range_tombstones(
        &self,
        family: Family,
        range: &KeyRange,
        seq_max: u64,
    ) -> FragmentedTombstones {
        let mut found: Vec<_> =
            self.memtables().flat_map(|m| m.visible_range_tombstones(family, seq_max)).collect();
        // As for records: a table holds nothing unpublished.
        let seq_max = if family.keeps_versions() { seq_max } else { u64::MAX };
        found.extend(self.version.range_tombstones(family).filter(|t| t.seq <= seq_max).cloned());
        found.retain(|t| t.touches(range.lower.as_deref(), range.upper.as_deref()));
        if found.is_empty() {
            FragmentedTombstones::default()
        } else {
            FragmentedTombstones::of(found, u64::MAX)
        }
    }

    /// Returns the range tombstones of the data family with these revisions.
    pub(crate) fn range_tombstones_in(&self, seqs: SeqRange) -> Vec<RangeTombstone> {
        let logged =
            |m: &Arc<Memtable>| m.range_tombstones_between(Family::Data, seqs.min, seqs.max);
        let mut found: Vec<_> = self.memtables().flat_map(logged).collect();
        let tables = self.version.range_tombstones(Family::Data);
        found.extend(tables.filter(|t| seqs.overlaps(t.seq, t.seq)).cloned());
        found
    }

    /// Returns streams of all changes of the data family with these revisions, each in its
    /// own order.
    pub(crate) fn change_sources(&self, seqs: SeqRange) -> Result<Vec<Source>> {
        let logged = |m: &Arc<Memtable>| m.logged(Family::Data, seqs.min, seqs.max);
        let mut sources: Vec<_> =
            self.memtables().map(|m| Source::InsertionCursor(logged(m))).collect();
        self.version.sources_once(Family::Data, seqs, &mut sources)?;
        Ok(sources)
    }
}

/// The changes that a job wants to commit to the tree.
#[derive(Default)]
pub(crate) struct PendingEdit {
    /// The memtable whose content is in `added` from now on.
    pub(crate) flushed: Option<Arc<Memtable>>,
    pub(crate) removed: Vec<Arc<Table>>,
    pub(crate) added: Vec<(usize, Arc<Table>)>,
    /// Watermark the added tables were written with.
    pub(crate) floor: u64,
}

impl Tree {
    pub(crate) fn write(
        &self,
        batch: &Batch,
        point: ReadPoint,
        journal_position: u64,
    ) -> Result<()> {
        let _writer = self.writer.lock();
        if self.context.is_destroyed() {
            return Err(Error::Invalidated);
        }
        let before = self.published.load();
        assert!(
            point.index >= before.index && point.revision >= before.revision,
            "read points never go back"
        );
        assert!(rows::is_covered(batch, point.revision), "a read point covers its batch");
        let state = self.state.load();
        state.active.insert(batch, MemtableEnd { point, journal_position });
        let span = self.span.load();
        let owns = |key: &[u8]| span.as_ref().is_none_or(|span| (span.owns)(Family::Data, key));
        if span.as_ref().is_some_and(|span| !span.is_applied_at(before)) {
            state.active.note_batch(batch, &owns);
        }
        if rows::can_follow(batch, before.revision) {
            // A foreign key may be dropped from the tables at any time, and its row would stay.
            self.context.shared.row_cache().write(state.row_cache_id, batch, owns);
        } else {
            self.invalidate_rows();
        }
        self.published.store(point);
        let bytes = state.active.bytes();
        if bytes >= self.options.memtable_bytes || state.active.is_full_of_range_tombstones() {
            self.rotate();
        } else {
            self.seal_early(&state, bytes);
        }
        Ok(())
    }

    /// Hides all cached rows from the readers that follow. The caller holds `writer`.
    pub(crate) fn invalidate_rows(&self) {
        let _guard = self.state_lock.lock();
        let state = self.state.load();
        let TreeState { active, sealed, version, .. } = &**state;
        let (active, sealed, version) = (active.clone(), sealed.clone(), version.clone());
        let row_cache_id = self.context.shared.row_cache().new_id();
        self.state.store(Arc::new(TreeState { active, sealed, version, row_cache_id }));
    }

    /// Seals the active memtable and begins another. The caller holds `writer`.
    pub(crate) fn rotate(&self) {
        let _guard = self.state_lock.lock();
        let state = self.state.load();
        let end = state.active.end();
        // A batch may have moved the point without writing anything; the tables should follow
        // it, too.
        let moved = end.point != state.newest_sealed_point();
        if state.active.is_empty() && !moved {
            return;
        }
        self.unread.count_sealed(state.active.bytes());
        let active = Arc::new(Memtable::new(self.context.shared.clone(), end, Some(&state.active)));
        let mut sealed = vec![state.active.clone()];
        sealed.extend(state.sealed.iter().cloned());
        let version = state.version.clone();
        self.state.store(Arc::new(TreeState {
            active,
            sealed,
            version,
            row_cache_id: state.row_cache_id,
        }));
    }

    /// Makes `pending` durable and visible.
    ///
    /// # Errors
    /// [`Error::Invalidated`] if its generation has ended; environment errors.
    pub(crate) fn commit(&self, generation: &Generation, pending: PendingEdit) -> Result<()> {
        let mut manifest = generation.manifest.lock();
        // `defect!` is true only if a test enables this seeded bug: the job of a replaced tree
        // commits.
        if !holdfast_env::defect!(VOID_JOB_COMMITS) {
            generation.check()?;
        }
        // Versions change only under the manifest's lock, so this one stays the newest
        // until `install`.
        let state = self.state.load_full();
        let version = &state.version;
        let is_current = std::ptr::eq(generation, Arc::as_ptr(&version.generation));
        assert!(
            is_current || holdfast_env::defect!(VOID_JOB_COMMITS),
            "a job of a replaced generation changes nothing"
        );
        // Tables that were read may be gone before the next write checks them.
        self.unread.notice_reads(&state);
        if let Some(flushed) = &pending.flushed {
            let is_next = state.sealed.last().is_some_and(|oldest| Arc::ptr_eq(oldest, flushed));
            assert!(is_next, "memtables are flushed in the order in which they were sealed");
            pending
                .added
                .iter()
                .for_each(|(_, table)| table.set_level0_weight(flushed.level0_weight()));
        }
        let mut edit = Edit {
            is_base: false,
            point: pending.flushed.as_ref().map_or(version.point, |m| m.end().point),
            floor: version.floor.max(pending.floor),
            next_file: generation.next_file(),
            removed: pending.removed.iter().map(|t| t.number()).collect(),
            added: pending.leveled(),
            ..Edit::default()
        };
        let before = version.point;
        let after = edit.point;
        let advances = after.index >= before.index && after.revision >= before.revision;
        assert!(advances, "the durable state never goes back");
        let added: Vec<_> = pending.added.iter().map(|(_, table)| table.clone()).collect();
        let next = Arc::new(version.after(&edit, &added));
        let added_blobs = next.blobs().missing_in(version.blobs());
        let removed_blobs = version.blobs().missing_in(next.blobs());
        edit.added_blobs = added_blobs.iter().map(|b| *b.descriptor()).collect();
        edit.removed_blobs = removed_blobs.iter().map(|b| b.number()).collect();
        manifest.append(&edit)?;
        let kept: Vec<_> = pending.added.iter().map(|(_, t)| t.number()).collect();
        for table in pending.removed.iter().filter(|t| !kept.contains(&t.number())) {
            table.mark_obsolete();
            self.context.deletion_queue.note_obsolete(table.path());
        }
        for blob in removed_blobs {
            blob.mark_obsolete();
            self.context.deletion_queue.note_obsolete(blob.path());
        }
        self.install(next.clone(), pending.flushed.as_ref());
        if manifest.grown_bytes() > self.options.manifest_bytes_max {
            self.rewrite(generation, &mut manifest, &next)?;
        }
        Ok(())
    }

    fn install(&self, version: Arc<Version>, flushed: Option<&Arc<Memtable>>) {
        let _guard = self.state_lock.lock();
        let state = self.state.load();
        let mut sealed = state.sealed.clone();
        if let Some(flushed) = flushed {
            sealed.retain(|m| !Arc::ptr_eq(m, flushed));
            self.holds.flushed(flushed, &version);
        }
        let active = state.active.clone();
        self.state.store(Arc::new(TreeState {
            active,
            sealed,
            version,
            row_cache_id: state.row_cache_id,
        }));
    }

    /// Replaces a manifest that has grown. If there is no space, the long one stays in use.
    fn rewrite(
        &self,
        generation: &Generation,
        manifest: &mut ManifestLog,
        version: &Version,
    ) -> Result<()> {
        let path = generation.dir().join(MANIFEST_NAME);
        let base = version.to_base();
        match ManifestLog::create(self.context.disk.as_ref(), self.entropy.as_ref(), &path, &base) {
            Ok(fresh) => *manifest = fresh,
            Err(error) if error.is_no_space() => {}
            Err(error) => {
                manifest.poison();
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the watermark that tables will have once all that is published has been flushed.
    pub(crate) fn newest_watermark(&self) -> u64 {
        self.watermarks.newest().min(self.published.load().revision.0)
    }

    /// Returns the span that tables ending at `point` may be written with.
    pub(crate) fn span_for(&self, point: ReadPoint) -> Option<Arc<SpanFilter>> {
        let mut spans = std::iter::successors(self.span.load_full(), |span| span.earlier.clone());
        spans.find(|span| span.is_applied_at(point))
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.state
            .load()
            .version
            .generation
            .take_compactions()
            .iter()
            .for_each(|compaction| compaction.keep_files());
    }
}

impl TreeState {
    pub(crate) fn newest_sealed_point(&self) -> ReadPoint {
        self.sealed.first().map_or(self.version.point, |m| m.end().point)
    }
}

impl PendingEdit {
    fn leveled(&self) -> Vec<crate::manifest::LeveledTable> {
        let leveled = |(level, table): &(usize, Arc<Table>)| crate::manifest::LeveledTable {
            level: *level,
            table: *table.descriptor(),
        };
        self.added.iter().map(leveled).collect()
    }
}
