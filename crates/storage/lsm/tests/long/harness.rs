//! An engine on a simulated disk, and a model that keeps every version in maps.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use holdfast_env::Disk;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_lsm::{
    Batch, Cached, CompactionStyle, Compression, DurablePositionFn, Engine, EngineOptions, Error,
    Family, HeadBytes, Job, JobKind, ReadPoint, Record, Shared, SharedOptions, Staging,
    StagingOutcome, VerifiedFiles,
};
use holdfast_model::{LogIndex, Revision};

/// Maximum number of jobs one call of [`World::work`] runs.
const JOBS_MAX: usize = 10_000;

/// The directory in which a snapshot arrives.
pub const STAGED: &str = "/data/staging";

/// An engine whose options have heads is allowed to write sums and outlines.
pub const HEAD: HeadBytes = HeadBytes(|_| 4);

type Versions = BTreeMap<u64, (u32, Option<Bytes>)>;

/// One change of a batch.
#[derive(Clone, Debug)]
pub enum Op {
    Set(Family, Bytes, Option<Bytes>),
    /// Deletes the keys from the first one up to, but not including, the second.
    DeleteRange(Family, Bytes, Bytes),
}

/// A deleted interval: sequence number, ordinal, start, end.
type Range = (u64, u32, Bytes, Bytes);

/// Every version of every key ever written and not lost.
#[derive(Clone, Default)]
pub struct Model {
    pub families: BTreeMap<Family, BTreeMap<Bytes, Versions>>,
    pub ranges: BTreeMap<Family, Vec<Range>>,
    pub point: ReadPoint,
    /// The watermarks, each after the index of the log entry that set it; ascending in both.
    pub watermarks: Vec<(u64, u64)>,
    /// Keys from this one on moved away with the log entry of this index.
    pub moved: Option<(u64, Bytes)>,
}

impl Model {
    /// Revision from which on everything must be readable.
    pub fn watermark(&self) -> u64 {
        self.watermarks.last().map_or(0, |(_, revision)| *revision)
    }

    /// Gives up the history before `revision` with the last applied entry.
    pub fn set_watermark(&mut self, revision: u64) {
        if revision > self.watermark() {
            self.watermarks.push((self.point.index.0, revision));
        }
    }

    pub fn get(&self, family: Family, key: &[u8], at: ReadPoint) -> Option<Record> {
        let versions = self.families.get(&family)?.get(key)?;
        let (seq, (ordinal, value)) = versions.range(..=at.seq_max(family)).next_back()?;
        let hides = |(at_seq, at_ordinal, start, end): &&Range| {
            *at_seq <= at.seq_max(family)
                && (*at_seq, *at_ordinal) > (*seq, *ordinal)
                && start.as_ref() <= key
                && key < end.as_ref()
        };
        if self.ranges.get(&family).into_iter().flatten().any(|range| hides(&range)) {
            return None;
        }
        Some(Record { seq: *seq, ordinal: *ordinal, value: value.clone()? })
    }

    pub fn range_deletions(&self, since: u64, upto: u64) -> Vec<Range> {
        let ranges = self.ranges.get(&Family::Data).into_iter().flatten();
        ranges.filter(|range| since < range.0 && range.0 <= upto).cloned().collect()
    }

    pub fn live(&self, family: Family, at: ReadPoint) -> Vec<(Bytes, Record)> {
        let keys = self.families.get(&family).into_iter().flat_map(BTreeMap::keys);
        let keys = keys.filter(|key| family != Family::Data || self.owns(key));
        keys.filter_map(|k| Some((k.clone(), self.get(family, k, at)?))).collect()
    }

    pub fn changes(&self, since: u64, upto: u64) -> Vec<(u64, u32, Bytes, Option<Bytes>)> {
        let mut all = Vec::new();
        if since >= upto {
            return all;
        }
        let keys = self.families.get(&Family::Data).into_iter().flatten();
        for (key, versions) in keys.filter(|(key, _)| self.owns(key)) {
            for (seq, (ordinal, value)) in versions.range(since + 1..=upto) {
                all.push((*seq, *ordinal, key.clone(), value.clone()));
            }
        }
        all.sort();
        all
    }

    /// Whether readers of the data see the key; the state may not include the move yet.
    pub fn owns(&self, key: &[u8]) -> bool {
        let is_foreign =
            |(since, bound): &(u64, Bytes)| *since <= self.point.index.0 && key >= bound.as_ref();
        !self.moved.as_ref().is_some_and(is_foreign)
    }

    /// Removes everything that came after `point`. History that was given up later must be there
    /// again, because the entries that follow are applied again and may read it.
    pub fn fall_back(&mut self, point: ReadPoint) {
        for (family, keys) in &mut self.families {
            for versions in keys.values_mut() {
                versions.retain(|seq, _| *seq <= point.seq_max(*family));
            }
        }
        for (family, ranges) in &mut self.ranges {
            ranges.retain(|range| range.0 <= point.seq_max(*family));
        }
        self.watermarks.retain(|(since, _)| *since <= point.index.0);
        self.point = point;
    }
}

pub struct World {
    pub disk: SimDisk,
    pub dir: PathBuf,
    pub options: EngineOptions,
    pub engine: Engine,
    pub shared: Arc<Shared>,
    pub model: Model,
    /// The position up to which the simulated journal is durable.
    pub durable: Arc<AtomicU64>,
    pub journal_position: u64,
    /// Size of the row cache of engines that are opened from now on.
    pub row_bytes: u64,
    seed: u64,
}

/// Ends the watch of a disk when it is dropped.
struct Watch(SimDisk);

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.unwatch();
    }
}

/// Options that make small amounts of data go through every mechanism.
pub fn small_options() -> EngineOptions {
    EngineOptions {
        memtable_bytes: 32 << 10,
        block_bytes: 512,
        restart_interval: 4,
        table_bytes: 8 << 10,
        bloom_bits_per_key: 10,
        partition_bytes: 256,
        resident_index_bytes: 512,
        compaction_style: CompactionStyle::Leveled,
        blob_bytes_min: 150,
        blob_file_bytes: 2 << 10,
        compression: [Compression::Lz4; 7],
        level0_tables: 2,
        level0_tables_slow: 8,
        debt_bytes_slow: 256 << 10,
        level_base_bytes: 16 << 10,
        level_multiplier: 3,
        compaction_part_bytes: 12 << 10,
        expires_at: None,
        head_bytes: Some(HEAD),
        manifest_bytes_max: 1 << 10,
    }
}

pub fn open_engine(
    disk: &SimDisk,
    dir: &Path,
    durable: &Arc<AtomicU64>,
    options: &EngineOptions,
    seed: u64,
) -> Result<Engine, Error> {
    open_with_rows(disk, dir, durable, options, seed, 0).map(|(engine, _)| engine)
}

pub fn open_with_rows(
    disk: &SimDisk,
    dir: &Path,
    durable: &Arc<AtomicU64>,
    options: &EngineOptions,
    seed: u64,
    row_bytes: u64,
) -> Result<(Engine, Arc<Shared>), Error> {
    let durable = durable.clone();
    let durable: DurablePositionFn = Arc::new(move || durable.load(Ordering::Relaxed));
    // A cache of a few blocks: most reads go to the disk, some do not.
    let shared = SharedOptions {
        cache_bytes: (16 << 10) + row_bytes,
        row_cache_bytes: row_bytes,
        index_bytes: options.resident_index_bytes.saturating_mul(4),
        open_files_max: 8,
        ..Default::default()
    };
    let shared = Arc::new(Shared::new(shared).unwrap());
    if options.head_bytes.is_some() {
        shared.allow_summaries();
    }
    let (disk, entropy) = (Arc::new(disk.clone()), Arc::new(SimEntropy::new(seed)));
    let engine = Engine::open(disk, entropy, dir, shared.clone(), durable, options.clone())?;
    Ok((engine, shared))
}

impl World {
    pub fn new(options: EngineOptions) -> Self {
        Self::on(SimDisk::new(), options).unwrap()
    }

    /// Creates a world whose engine has a row cache of `row_bytes`.
    pub fn with_rows(options: EngineOptions, row_bytes: u64) -> Self {
        let mut world = Self { row_bytes, ..Self::new(options) };
        world.restart();
        world
    }

    pub fn on(disk: SimDisk, options: EngineOptions) -> Result<Self, Error> {
        let dir = PathBuf::from("/data/r1");
        disk.create_dir_all(Path::new("/data"))
            .and_then(|()| disk.sync_dir(Path::new("/")))
            .unwrap();
        let durable = Arc::new(AtomicU64::new(u64::MAX));
        let (engine, shared) = open_with_rows(&disk, &dir, &durable, &options, 1, 0)?;
        let model = Model { point: engine.read_point(), ..Model::default() };
        Ok(Self {
            disk,
            dir,
            options,
            engine,
            shared,
            model,
            durable,
            journal_position: 0,
            row_bytes: 0,
            seed: 1,
        })
    }

    /// Writes one batch of `(family, key, value)`: data gets the next revision, the rest the next
    /// index.
    pub fn write(&mut self, changes: &[(Family, Bytes, Option<Bytes>)]) {
        let op = |(family, key, value): &(Family, Bytes, Option<Bytes>)| {
            Op::Set(*family, key.clone(), value.clone())
        };
        self.write_ops(&changes.iter().map(op).collect::<Vec<_>>());
    }

    pub fn delete_range(&mut self, family: Family, start: &str, end: &str) {
        let (start, end) = (Bytes::from(start.to_owned()), Bytes::from(end.to_owned()));
        self.write_ops(&[Op::DeleteRange(family, start, end)]);
    }

    /// Like [`World::write`], but also deletes intervals.
    pub fn write_ops(&mut self, ops: &[Op]) {
        let family = |op: &Op| match op {
            Op::Set(family, ..) | Op::DeleteRange(family, ..) => *family,
        };
        let point = self.next_point(ops.iter().any(|op| family(op) == Family::Data));
        let mut batch = Batch::new();
        for (ordinal, op) in (0..).zip(ops) {
            let (family, key, value) = match op {
                Op::Set(family, key, value) => (family, key, value),
                Op::DeleteRange(family, start, end) => {
                    let seq = point.seq_max(*family);
                    batch.delete_range(*family, start.clone(), end.clone(), seq, ordinal);
                    if start < end {
                        let range = (seq, ordinal, start.clone(), end.clone());
                        self.model.ranges.entry(*family).or_default().push(range);
                    }
                    continue;
                }
            };
            let seq = point.seq_max(*family);
            let existed = self.model.get(*family, key, point).is_some();
            let versions =
                self.model.families.entry(*family).or_default().entry(key.clone()).or_default();
            if *family == Family::Data && versions.contains_key(&seq) {
                continue;
            }
            versions.insert(seq, (ordinal, value.clone()));
            match value {
                _ if *family == Family::Data => {
                    batch.change(key.clone(), seq, ordinal, value.clone(), existed);
                }
                Some(value) => batch.put(*family, key.clone(), seq, ordinal, value.clone()),
                None => batch.delete(*family, key.clone(), seq, ordinal),
            }
        }
        self.journal_position += 1;
        self.engine.write(batch, point, self.journal_position).unwrap();
        self.model.point = point;
    }

    fn next_point(&self, writes_data: bool) -> ReadPoint {
        let point = self.model.point;
        ReadPoint {
            revision: Revision(point.revision.0 + u64::from(writes_data)),
            index: LogIndex(point.index.0 + 1),
            clock_ms: point.clock_ms + 10,
        }
    }

    pub fn put(&mut self, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        self.write(&[(Family::Data, key, Some(value))]);
    }

    pub fn set_watermark(&mut self, revision: u64) {
        self.model.set_watermark(revision);
        self.engine.set_watermark(Revision(revision), self.model.point.index);
    }

    /// Runs jobs until there are none; returns the number of jobs of each kind.
    pub fn work(&self) -> Result<BTreeMap<&'static str, usize>, Error> {
        let mut done = BTreeMap::new();
        for _ in 0..JOBS_MAX {
            let Some(job) = self.engine.next_job() else { return Ok(done) };
            let name = match job.kind() {
                JobKind::Flush => "flush",
                JobKind::Compaction => "compaction",
                JobKind::Cleaning => "cleaning",
            };
            let most = self.most_written(&job);
            let before = self.disk.counters().bytes_written;
            job.run()?;
            let written = self.disk.counters().bytes_written - before;
            assert!(written <= most, "a {name} writes {written} bytes, {most} are expected");
            *done.entry(name).or_default() += 1;
        }
        panic!("jobs never end");
    }

    /// Runs `job` on a thread of its own, and calls `meanwhile` before the `nth` call that the job
    /// makes on a table or a blob file, counted from 0, or after its end if it makes fewer. One of
    /// the two threads works at a time, so the result depends on nothing else.
    ///
    /// The manifest is left out: it is written under a lock that other jobs need as well.
    pub fn run_interrupted(
        &mut self,
        job: Job,
        nth: u64,
        meanwhile: impl FnOnce(&mut Self),
    ) -> Result<(), Error> {
        let (halts, halted) = sync_channel(1);
        let (goes_on, may_go_on) = sync_channel::<()>(1);
        let (calls, may_go_on) = (AtomicU64::new(0), Mutex::new(may_go_on));
        let is_content = |path: &Path| path.extension().is_some_and(|e| e == "tbl" || e == "blob");
        let watch = Watch(self.disk.clone());
        watch.0.watch(move |_, call| {
            if is_content(call.path) && calls.fetch_add(1, Ordering::Relaxed) == nth {
                halts.send(()).unwrap();
                // If `meanwhile` panics, the job goes on all the same: its thread has to end.
                let _ = may_go_on.lock().unwrap().recv();
            }
        });
        std::thread::scope(move |scope| {
            let running = scope.spawn(move || {
                let _ends_with_the_job = watch;
                job.run()
            });
            // Fails if the job has ended, and the watch with it.
            let _ = halted.recv();
            meanwhile(self);
            let _ = goes_on.send(());
            running.join().unwrap()
        })
    }

    /// Returns the most bytes a job may write: about what it reports, a table and a blob file that
    /// are longer than they should be, and a manifest.
    fn most_written(&self, job: &Job) -> u64 {
        let EngineOptions { table_bytes, blob_file_bytes, manifest_bytes_max, .. } = self.options;
        let files = 2 * (table_bytes + blob_file_bytes + manifest_bytes_max) + (64 << 10);
        // If levels are compressed differently, the output may be much longer than the input.
        let is_alike = self.options.compression.iter().all(|c| *c == self.options.compression[0]);
        if is_alike { 4 * job.bytes() + files } else { u64::MAX }
    }

    /// Seals and flushes everything, without compactions beyond what is due.
    pub fn flush(&self) {
        self.engine.seal();
        self.work().unwrap();
    }

    /// Drops the engine, replaces the disk with `image` and opens the engine again.
    pub fn reopen_on(&mut self, image: SimDisk) -> Result<(), Error> {
        let known_durable = self.engine.durable_point();
        self.seed += 1;
        self.disk = image;
        let Self { disk, dir, durable, options, seed, row_bytes, .. } = self;
        (self.engine, self.shared) =
            open_with_rows(disk, dir, durable, options, *seed, *row_bytes)?;
        let point = self.engine.durable_point();
        assert!(point.index >= known_durable.index, "durable state was lost");
        assert_eq!(self.engine.read_point(), point);
        self.model.fall_back(point);
        Ok(())
    }

    pub fn restart(&mut self) {
        let image = self.disk.kill();
        self.reopen_on(image).unwrap();
    }

    /// Compares everything readable with the model.
    pub fn check(&self) {
        check(&self.engine, &self.model);
        self.check_cost_of_changes();
    }

    /// Checks that reading all changes reads no byte twice: a record, and the long value that it
    /// refers to, are in one table.
    fn check_cost_of_changes(&self) {
        let upto = self.model.point.revision;
        let since = self.model.watermark().min(upto.0).saturating_sub(1);
        let before = self.disk.counters().bytes_read;
        self.engine.changes(Revision(since), upto, usize::MAX).unwrap();
        let read = self.disk.counters().bytes_read - before;
        let stats = self.engine.stats();
        let stored = stats.level_bytes.iter().sum::<u64>() + stats.blob_bytes;
        assert!(read <= stored, "{read} bytes read for the changes, of {stored} in all files");
    }
}

/// Compares everything readable of `engine` with `model`.
pub fn check(engine: &Engine, model: &Model) {
    try_check(engine, model).unwrap_or_else(|error| panic!("{error}"));
}

/// Like [`check`], for engines whose disk may fail or be damaged. Panics on wrong results.
pub fn try_check(engine: &Engine, model: &Model) -> Result<(), Error> {
    assert_eq!(engine.read_point(), model.point);
    for family in Family::ALL {
        check_family(engine, model, family, model.point)?;
    }
    let revision = model.point.revision.0;
    let oldest = model.watermark().min(revision);
    for at in [oldest, (oldest + revision) / 2] {
        check_family(engine, model, Family::Data, model.point.at_revision(Revision(at)))?;
    }
    try_check_changes(engine, model, oldest.saturating_sub(1), revision)?;
    check_below_watermark(engine, model)
}

fn check_family(
    engine: &Engine,
    model: &Model,
    family: Family,
    at: ReadPoint,
) -> Result<(), Error> {
    let expected = model.live(family, at);
    let everything = (Bound::Unbounded, Bound::Unbounded);
    let scan = |reverse| {
        let scan = engine.scan(family, everything.clone(), at, reverse)?;
        let is_shown = |found: &Result<(Bytes, Record), Error>| match found {
            Ok((key, _)) => family != Family::Data || model.owns(key),
            Err(_) => true,
        };
        scan.filter(is_shown).collect::<Result<Vec<_>, _>>()
    };
    assert_eq!(scan(false)?, expected, "{family:?} at {at:?}");
    let mut backward = scan(true)?;
    backward.reverse();
    assert_eq!(backward, expected, "{family:?} backward at {at:?}");
    if family == Family::Data {
        check_lists(engine, model, at, &expected)?;
    }
    let keys = model.families.get(&family).into_iter().flatten().map(|(key, _)| key.as_ref());
    let keys: Vec<&[u8]> = keys.filter(|key| family != Family::Data || model.owns(key)).collect();
    let cached = keys.iter().map(|key| engine.get_cached(family, key, at));
    let cached = cached.collect::<Result<Vec<_>, _>>()?;
    let found = engine.multi_get(family, &keys, at)?;
    let mut backward = keys.clone();
    backward.extend([b"never written".as_ref(), b"zzz"].into_iter().chain(keys.iter().copied()));
    backward.reverse();
    let mut again = engine.multi_get(family, &backward, at)?;
    again.reverse();
    let (front, back) = again.split_at(found.len());
    assert_eq!((front, back), (&found[..], &[&[None, None], &found[..]].concat()[..]));
    for (cached, found) in cached.into_iter().zip(&found) {
        assert!(cached == Cached::NeedsIo || cached == Cached::Hit(found.clone()));
    }
    for (key, found) in keys.into_iter().zip(found) {
        assert_eq!(found, model.get(family, key, at), "{family:?} {key:?} at {at:?}");
        match engine.get_cached(family, key, at)? {
            Cached::Hit(answer) => assert_eq!(answer, found),
            Cached::NeedsIo => {}
        }
    }
    assert_eq!(engine.get(family, b"never written", at)?, None);
    Ok(())
}

/// Compares lists and counts of several intervals with the `live` data at `at`.
fn check_lists(
    engine: &Engine,
    model: &Model,
    at: ReadPoint,
    live: &[(Bytes, Record)],
) -> Result<(), Error> {
    let keys: Vec<_> = model.families.get(&Family::Data).into_iter().flatten().collect();
    let key = |salt: usize| {
        let number = (at.revision.0 as usize + at.index.0 as usize).wrapping_mul(salt);
        keys.get(number % keys.len().max(1)).map_or_else(Bytes::new, |(key, _)| (*key).clone())
    };
    let ranges = [
        (Bound::Unbounded, Bound::Unbounded),
        (Bound::Included(key(3)), Bound::Excluded(key(11))),
        (Bound::Excluded(key(5)), Bound::Included(key(7))),
        (Bound::Included(key(13)), Bound::Included(key(13))),
    ];
    let head_of = |key, seq, value: &[u8]| {
        (
            key,
            Record {
                seq,
                ordinal: 0,
                value: Bytes::copy_from_slice(&value[..HEAD.0(value).min(value.len())]),
            },
        )
    };
    let ways = [false, true].into_iter().cycle();
    for (range, only_heads) in ranges.into_iter().zip(ways.skip(at.index.0 as usize % 2)) {
        let mut expected: Vec<_> =
            live.iter().filter(|(key, _)| range.contains(key)).cloned().collect();
        let (list, mut listed) = (engine.list(range.clone(), at)?, Vec::new());
        if only_heads {
            let cut = |(key, record): (Bytes, Record)| head_of(key, record.seq, &record.value);
            expected = expected.into_iter().map(cut).collect();
            list.visit_heads(|key, seq, head| {
                listed.push(head_of(key, seq, head));
                true
            })?;
        } else {
            listed = list.collect::<Result<_, _>>()?;
        }
        let stored = listed.len() as u64;
        listed.retain(|(key, _)| model.owns(key));
        assert_eq!(listed, expected, "list of {range:?} at {at:?}");
        let count = engine.count(range.clone(), at, None)?;
        assert!(count.is_none_or(|n| n == stored), "{count:?} keys in {range:?} at {at:?}");
    }
    Ok(())
}

pub fn check_changes(engine: &Engine, model: &Model, since: u64, upto: u64) {
    try_check_changes(engine, model, since, upto).unwrap();
}

fn try_check_changes(engine: &Engine, model: &Model, since: u64, upto: u64) -> Result<(), Error> {
    let (mut found, mut ranges) = (Vec::new(), Vec::new());
    let mut from = Revision(since);
    while from < Revision(upto) {
        let part = engine.changes(from, Revision(upto), 600)?;
        assert!(part.complete_to > from);
        let fields = |c: holdfast_lsm::Change| (c.revision.0, c.ordinal, c.key, c.value);
        let owned = part.changes.into_iter().filter(|change| model.owns(&change.key));
        found.extend(owned.map(fields));
        let fields = |r: holdfast_lsm::RangeDeletion| (r.revision.0, r.ordinal, r.start, r.end);
        ranges.extend(part.range_deletions.into_iter().map(fields));
        from = part.complete_to;
    }
    assert_eq!(found, model.changes(since, upto), "changes in ({since}, {upto}]");
    assert_eq!(ranges, model.range_deletions(since, upto), "ranges in ({since}, {upto}]");
    Ok(())
}

/// Below the watermark a read may be refused, but must never return a wrong result.
fn check_below_watermark(engine: &Engine, model: &Model) -> Result<(), Error> {
    let at = model.point.at_revision(Revision(model.watermark().min(model.point.revision.0) / 2));
    let keys = model.families.get(&Family::Data).into_iter().flatten().map(|(k, _)| k);
    for key in keys.filter(|key| model.owns(key)) {
        match engine.get(Family::Data, key, at) {
            Ok(found) => assert_eq!(found, model.get(Family::Data, key, at)),
            Err(Error::Compacted { floor }) => assert!(floor > at.revision.0),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Sends the durable state of `source` to `disk`, where every byte of it is checked.
pub fn send(source: &Engine, disk: &SimDisk) -> Result<StagingOutcome, Error> {
    let (snapshot, disk) = (source.pin(), Arc::new(disk.clone()));
    let staging = Staging::create(disk, Path::new(STAGED), snapshot.manifest())?;
    for (number, file) in snapshot.files().iter().enumerate() {
        let chunk = snapshot.read_chunk(number, 0, 1 << 20)?;
        staging.write(&file.name, 0, &chunk)?;
    }
    staging.complete()
}

/// Like [`send`], for a state that arrives whole.
pub fn stage(source: &Engine, disk: &SimDisk) -> Result<VerifiedFiles, Error> {
    match send(source, disk)? {
        StagingOutcome::VerifiedFiles(staged) => Ok(staged),
        StagingOutcome::Damaged(_, files) => panic!("damaged: {files:?}"),
    }
}

/// The files of the current generation whose names end in `suffix`.
pub fn files_of(disk: &SimDisk, dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let generations = disk.list(dir).unwrap();
    let inside = generations.iter().filter_map(|g| disk.list(g).ok()).flatten();
    inside.filter(|p| p.to_string_lossy().ends_with(suffix)).collect()
}
