//! The row cache answers for keys that were written lately, and never with an outdated record.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_lsm::{
    Batch, Cached, Engine, EngineOptions, Family, ReadPoint, Shared, SharedOptions,
};
use holdfast_model::{LogIndex, Revision};

use crate::harness::{small_options, stage};

const KEYS: u64 = 500;
const VALUE_BYTES: usize = 100;

/// A node's disk and caches.
struct Node {
    disk: SimDisk,
    shared: Arc<Shared>,
}

impl Node {
    fn new(row_cache_bytes: u64) -> Self {
        let options = SharedOptions { row_cache_bytes, ..SharedOptions::default() };
        Self { disk: SimDisk::new(), shared: Arc::new(Shared::new(options).unwrap()) }
    }

    fn open(&self, dir: &str) -> Engine {
        let (disk, entropy) = (Arc::new(self.disk.clone()), Arc::new(SimEntropy::new(1)));
        let options = EngineOptions { memtable_bytes: 1 << 20, ..small_options() };
        let durable = Arc::new(|| u64::MAX);
        Engine::open(disk, entropy, Path::new(dir), self.shared.clone(), durable, options).unwrap()
    }

    fn cached_bytes(&self) -> u64 {
        self.shared.stats().cache_bytes
    }
}

/// Writes a batch whose last revision is `revisions` after the engine's; `fill` gets the first one.
fn write(engine: &Engine, revisions: u64, fill: impl FnOnce(&mut Batch, u64)) {
    let before = engine.read_point().revision.0;
    let mut batch = Batch::new();
    fill(&mut batch, before + 1);
    let last = before + revisions;
    let point = ReadPoint { revision: Revision(last), index: LogIndex(last), clock_ms: 0 };
    engine.write(batch, point, 0).unwrap();
}

fn put(engine: &Engine, key: &str, value: &str) {
    let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
    write(engine, 1, |batch, seq| batch.put(Family::Data, key, seq, 0, value));
}

fn get(engine: &Engine, key: &str) -> Option<Bytes> {
    let record = engine.get(Family::Data, key.as_bytes(), engine.read_point()).unwrap();
    record.map(|record| record.value)
}

fn flush(engine: &Engine) {
    engine.seal();
    while let Some(job) = engine.next_job() {
        job.run().unwrap();
    }
}

/// Overwrites all keys as a state machine does, which reads each one first, and flushes them.
fn overwrite(engine: &Engine, round: u64) {
    for key in (0..KEYS).map(|number| format!("key-{number:03}")) {
        get(engine, &key);
        put(engine, &key, &format!("{round:0VALUE_BYTES$}"));
    }
    flush(engine);
}

#[test]
fn memory_for_keys_that_are_overwritten_does_not_grow_with_their_history() {
    let growth = |node: &Node| {
        let engine = node.open("/r1");
        overwrite(&engine, 0);
        let first = node.cached_bytes();
        (1..20).for_each(|round| overwrite(&engine, round));
        assert_eq!(get(&engine, "key-007").unwrap(), format!("{:0VALUE_BYTES$}", 19));
        (node.cached_bytes() - first, node.shared.stats().blocks_read)
    };
    assert_eq!(growth(&Node::new(16 << 20)), (0, 0));
    let (bytes, _) = growth(&Node::new(0));
    assert!(bytes > 3 * KEYS * VALUE_BYTES as u64, "without rows: {bytes} bytes");
}

#[test]
fn a_compaction_keeps_blocks_in_the_cache_only_if_their_table_was_read() {
    for is_read in [false, true] {
        let node = Node::new(16 << 20);
        let engine = node.open("/r1");
        let all = || (Bound::Unbounded, Bound::Unbounded);
        let scan = || engine.scan(Family::Data, all(), engine.read_point(), false).unwrap().count();
        for key in (0..KEYS).map(|number| format!("key-{number:03}")) {
            put(&engine, &key, &"v".repeat(VALUE_BYTES));
        }
        let rows = node.cached_bytes();
        (0..100).for_each(|_| assert_eq!(scan() as u64, KEYS));
        flush(&engine);
        assert!(node.cached_bytes() > rows, "a memtable that is scanned goes to the cache");
        if is_read {
            scan();
        }
        overwrite(&engine, 1);
        assert!(engine.stats().compactions > 0);
        assert_eq!(node.cached_bytes() > rows, is_read);
    }
}

#[test]
fn rows_stay_within_their_memory() {
    let node = Node::new(256 << 10);
    let engine = node.open("/r1");
    (0..5_000).for_each(|number| put(&engine, &number.to_string(), &"v".repeat(VALUE_BYTES)));
    assert!((128 << 10..=256 << 10).contains(&node.cached_bytes()), "{}", node.cached_bytes());
    let options = SharedOptions { cache_bytes: 1, row_cache_bytes: 2, ..SharedOptions::default() };
    assert!(Shared::new(options).unwrap_err().to_string().contains("row_cache_bytes"));
}

#[test]
fn a_value_that_is_too_long_for_a_row_replaces_the_one_before() {
    // It is too long for any row, or only for this cache.
    for (cache_bytes, value_bytes) in [(16 << 20, 5_000), (1_000, 2_000)] {
        let engine = Node::new(cache_bytes).open("/r1");
        let long = "v".repeat(value_bytes);
        put(&engine, "key", "short");
        put(&engine, "key", &long);
        assert_eq!(get(&engine, "key").unwrap(), long);
    }
}

#[test]
fn engines_do_not_find_each_others_rows_nor_those_of_before_their_opening() {
    let node = Node::new(16 << 20);
    let (one, other) = (node.open("/r1"), node.open("/r2"));
    put(&one, "key", "flushed");
    flush(&one);
    put(&other, "other", "");
    assert_eq!(get(&other, "key"), None);
    put(&one, "key", "lost");
    drop(one);
    let one = node.open("/r1");
    put(&one, "other", "");
    assert_eq!(get(&one, "key").unwrap(), "flushed");
}

#[test]
fn a_snapshot_outdates_all_rows() {
    let (source, node) = (Node::new(0).open("/r1"), Node::new(16 << 20));
    let engine = node.open("/r1");
    put(&engine, "changed", "old");
    put(&engine, "deleted", "old");
    (0..3).for_each(|_| put(&source, "changed", "new"));
    flush(&source);
    engine.switch_to(&stage(&source, &node.disk).unwrap(), 0).unwrap();
    assert_eq!([get(&engine, "changed"), get(&engine, "deleted")], [Some("new".into()), None]);
}

#[test]
fn a_foreign_key_that_has_left_the_tables_has_no_row() {
    let engine = Node::new(16 << 20).open("/r1");
    put(&engine, "before", "");
    engine.set_span(2, engine.read_point().index, Arc::new(|_, key| key == b"own"));
    put(&engine, "after", "");
    put(&engine, "own", "");
    flush(&engine);
    assert_eq!(
        ["before", "after", "own"].map(|key| get(&engine, key).is_some()),
        [false, false, true]
    );
}

#[test]
fn the_newest_version_of_a_batch_counts_wherever_it_stands() {
    let engine = Node::new(16 << 20).open("/r1");
    write(&engine, 2, |batch, seq| {
        batch.put(Family::Data, "key".into(), seq + 1, 0, "new".into());
        batch.put(Family::Data, "key".into(), seq, 0, "old".into());
    });
    assert_eq!(get(&engine, "key").unwrap(), "new");
}

#[test]
#[should_panic(expected = "a read point covers its batch")]
fn a_record_from_after_its_read_point_is_refused() {
    let engine = Node::new(16 << 20).open("/r1");
    write(&engine, 1, |batch, seq| batch.put(Family::Data, "key".into(), seq + 1, 0, "".into()));
}

#[test]
fn other_families_stay_in_memory_though_they_are_seldom_read() {
    let node = Node::new(16 << 20);
    let engine = node.open("/r1");
    for round in 0..4 {
        let key = format!("due-{}", round % 2).into();
        write(&engine, 1, |batch, index| batch.put(Family::Expiry, key, index, 0, "".into()));
        overwrite(&engine, round);
    }
    assert!(engine.stats().compactions > 0);
    let found = engine.get_cached(Family::Expiry, b"due-0", engine.read_point()).unwrap();
    assert!(matches!(found, Cached::Hit(Some(_))));
}

#[test]
fn scans_of_other_keys_do_not_bring_a_memtable_into_the_cache() {
    let node = Node::new(0);
    let engine = node.open("/r1");
    put(&engine, "loaded", "");
    for (start, end, is_reverse) in [("a", "b", false), ("x", "y", true)].repeat(100) {
        let range = (Bound::Included(start.into()), Bound::Excluded(end.into()));
        let scan = engine.scan(Family::Data, range, engine.read_point(), is_reverse).unwrap();
        assert_eq!(scan.count(), 0);
    }
    flush(&engine);
    assert_eq!(node.cached_bytes(), 0);
}

#[test]
fn every_value_but_that_of_a_row_is_detached() {
    for (row_cache_bytes, expected) in [(1 << 20, "stored"), (0, "detached")] {
        let engine = Node::new(row_cache_bytes).open("/engine");
        let check = || {
            let detach = |_| Bytes::from("detached");
            let found = engine.get_cached_with(Family::Data, b"key", engine.read_point(), detach);
            let Ok(Cached::Hit(Some(record))) = found else { panic!("{found:?}") };
            assert_eq!(record.value, expected);
        };
        put(&engine, "key", "stored");
        check();
        flush(&engine);
        get(&engine, "key");
        check();
    }
}
