//! Trees with much data whose newest records are not read: short memtables, and more of them in
//! level 0.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::real::{RealDisk, RealEntropy};
use holdfast_lsm::limits::LEVELS;
use holdfast_lsm::{
    Batch, CompactionStyle, Compression, Engine, EngineOptions, Family, ReadPoint, Shared,
    SharedOptions,
};
use holdfast_model::{LogIndex, Revision};

const KEYS: u64 = 100;
const VALUE: [u8; 4_000] = [b'v'; 4_000];

/// A tree with more than 128 MiB of versions of a few keys, and an empty level 0.
struct Filled {
    engine: Engine,
    revision: u64,
    _dir: tempfile::TempDir,
}

/// Returns options with which a memtable has 32 MiB or is cut at 16, and two full tables of level 0
/// are due.
fn options() -> EngineOptions {
    EngineOptions {
        memtable_bytes: 32 << 20,
        level0_tables: 2,
        compression: [Compression::None; LEVELS],
        ..EngineOptions::default()
    }
}

impl Filled {
    fn new(options: EngineOptions) -> Self {
        let shared = SharedOptions { row_cache_bytes: 64 << 20, ..SharedOptions::default() };
        let shared = Arc::new(Shared::new(shared).unwrap());
        let dir = tempfile::tempdir().unwrap();
        let (disk, entropy) = (Arc::new(RealDisk), Arc::new(RealEntropy));
        let durable = Arc::new(|| u64::MAX);
        let engine = Engine::open(disk, entropy, dir.path(), shared, durable, options).unwrap();
        let mut tree = Self { engine, revision: 0, _dir: dir };
        for _ in 0..20 {
            let (_, tables) = tree.flush_next();
            if tables == 0 && tree.engine.stats().level_bytes.iter().sum::<u64>() > 128 << 20 {
                return tree;
            }
        }
        panic!("level 0 is never compacted");
    }

    /// Replaces a record after looking it up, as the state machine does.
    fn put(&mut self) {
        self.revision += 1;
        let (revision, mut batch) = (self.revision, Batch::new());
        let key = Bytes::from(format!("{:03}", revision % KEYS));
        let before = self.engine.get(Family::Data, &key, self.engine.read_point()).unwrap();
        assert_eq!(before.is_some(), revision > KEYS);
        batch.put(Family::Data, key, revision, 0, Bytes::from_static(&VALUE));
        let index = LogIndex(revision);
        let point = ReadPoint { revision: Revision(revision), index, clock_ms: 0 };
        self.engine.write(batch, point, revision).unwrap();
    }

    /// Reads a record past the row cache.
    fn scan(&self) {
        let (all, at) = ((Bound::Unbounded, Bound::Unbounded), self.engine.read_point());
        self.engine.scan(Family::Data, all, at, false).unwrap().next().unwrap().unwrap();
    }

    /// Writes until the memtable is sealed. Returns its length in MiB, and what `work` returns.
    fn flush_next(&mut self) -> (u64, u64) {
        while self.engine.memtable_bytes().1 == 0 {
            assert!(self.engine.memtable_bytes().0 < 40 << 20, "it is never sealed");
            self.put();
        }
        (self.engine.memtable_bytes().1 >> 20, self.work())
    }

    /// Does all jobs, and returns the number of tables that are left in level 0.
    fn work(&self) -> u64 {
        while let Some(job) = self.engine.next_job() {
            job.run().unwrap();
        }
        let stats = self.engine.stats();
        assert_eq!(stats.debt_bytes, 0, "a level 0 that waits is no debt");
        stats.level_tables[0]
    }

    fn flushes<const N: usize>(&mut self) -> [(u64, u64); N] {
        std::array::from_fn(|_| self.flush_next())
    }
}

#[test]
fn memtables_are_cut_while_rows_answer_and_level0_is_compacted_no_more_often() {
    for compaction_style in [CompactionStyle::Leveled, CompactionStyle::Tiered] {
        let mut tree = Filled::new(EngineOptions { compaction_style, ..options() });
        assert_eq!(tree.flushes(), [(16, 1), (16, 2), (16, 3), (16, 0)], "{compaction_style:?}");
    }
}

#[test]
fn level0_is_compacted_before_it_slows_writers_down() {
    let mut tree = Filled::new(EngineOptions { level0_tables_slow: 4, ..options() });
    assert_eq!(tree.flushes(), [(16, 1), (16, 2), (16, 0)]);
}

#[test]
fn a_read_ends_the_cutting_until_a_whole_level0_has_gone_unread() {
    let mut tree = Filled::new(options());
    assert_eq!(tree.flushes(), [(16, 1), (16, 2)]);
    tree.scan();
    assert_eq!(tree.work(), 0, "the read makes it due");
    // Two tables are now less than a third of the next level, and none of them is scanned.
    assert_eq!(tree.flushes(), [(32, 1), (32, 2), (16, 0)]);
}

#[test]
fn level0_that_is_only_read_by_key_waits_for_a_third_of_the_next_level() {
    let mut tree = Filled::new(options());
    assert_eq!(tree.flushes(), [(16, 1), (16, 2)]);
    // The row cache has only the newest version.
    let revision = Revision(tree.revision - 2 * KEYS);
    let at = ReadPoint { revision, ..tree.engine.read_point() };
    assert!(tree.engine.get(Family::Data, b"000", at).unwrap().is_some());
    assert_eq!(tree.work(), 2);
    assert_eq!(tree.flush_next(), (32, 0));
}

#[test]
fn reads_of_the_memtable_alone_end_the_cutting() {
    let mut tree = Filled::new(options());
    tree.put();
    (0..100).for_each(|_| tree.scan());
    assert_eq!(tree.flush_next(), (32, 1));
}

#[test]
fn level0_waits_through_a_pause_but_not_if_space_is_wanted() {
    let mut tree = Filled::new(options());
    assert_eq!(tree.flushes(), [(16, 1), (16, 2)]);
    (0..100).for_each(|_| tree.engine.seal_if_quiet());
    assert_eq!(tree.work(), 2);
    tree.engine.want_space(true);
    assert!(tree.engine.stats().debt_bytes > 0, "it is due");
}
