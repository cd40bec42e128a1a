//! The cursor over versions, and batches whose revisions are below the read point.

use std::ops::Bound;

use bytes::Bytes;
use holdfast_lsm::{
    Batch, CompactionStyle, Compression, EngineOptions, Error, Family, ReadPoint, VersionPosition,
    VersionQuery,
};
use holdfast_model::{LogIndex, Revision};
use proptest::prelude::*;

use crate::harness::{World, small_options};

/// A wall time in microseconds, to which a restore advances the revision.
const FLOOR: u64 = 1_800_000_000_000_000;

/// A key, a revision and a value.
type Version = (Bytes, u64, Option<Bytes>);

fn key(number: usize) -> Bytes {
    format!("key-{number:05}").into()
}

fn query(since: u64, upto: u64, with_base: bool) -> VersionQuery {
    let (since, upto) = (Revision(since), Revision(upto));
    VersionQuery { from: VersionPosition::default(), end: Bound::Unbounded, since, upto, with_base }
}

/// Reads all versions, with a new cursor after every `page` versions or `records_max` records.
/// Also returns the most records that one cursor examined.
fn read(
    world: &World,
    mut query: VersionQuery,
    page: usize,
    records_max: usize,
) -> (Vec<Version>, usize) {
    let (mut found, mut passed) = (Vec::new(), 0);
    loop {
        let mut cursor =
            world.engine.version_cursor(query.clone(), &|_| true, records_max).unwrap();
        let changes = std::iter::from_fn(|| cursor.next_version().unwrap()).take(page);
        found.extend(changes.map(|change| (change.key, change.revision.0, change.value)));
        passed = passed.max(cursor.passed());
        let Some(next) = cursor.position() else { return (found, passed) };
        assert!((&next.key, next.after) > (&query.from.key, query.from.after), "no progress");
        query.from = next;
    }
}

fn expected(world: &World, query: &VersionQuery) -> Vec<Version> {
    let mut all = Vec::new();
    for (key, versions) in world.model.families.get(&Family::Data).into_iter().flatten() {
        let base = versions.range(..=query.since.0).next_back();
        let base = base.filter(|(_, (_, value))| query.with_base && value.is_some());
        let later = versions.range(..=query.upto.0).filter(|(seq, _)| **seq > query.since.0);
        let version =
            |(seq, (_, value)): (&u64, &(u32, Option<Bytes>))| (key.clone(), *seq, value.clone());
        all.extend(base.into_iter().chain(later).map(version));
    }
    all
}

/// Writes versions under their own revisions in one batch.
fn import(world: &mut World, versions: impl IntoIterator<Item = Version>) {
    let mut batch = Batch::new();
    let before = world.model.point;
    let mut point = ReadPoint { index: LogIndex(before.index.0 + 1), ..before };
    for (key, revision, value) in versions {
        point.revision = point.revision.max(Revision(revision));
        let keys = world.model.families.entry(Family::Data).or_default();
        keys.entry(key.clone()).or_default().insert(revision, (0, value.clone()));
        match value {
            Some(value) => batch.put(Family::Data, key, revision, 0, value),
            None => batch.delete(Family::Data, key, revision, 0),
        }
    }
    world.journal_position += 1;
    world.engine.write(batch, point, world.journal_position).unwrap();
    world.model.point = point;
}

/// Generates batches of key numbers, each with the distance to the key's previous revision and the
/// length of a value; no length stands for a deletion.
fn batches() -> impl Strategy<Value = Vec<Vec<(usize, u64, Option<usize>)>>> {
    let distance = prop_oneof![6 => 1..50u64, 3 => 1..100_000u64, 1 => Just(FLOOR)];
    let version = (0..120usize, distance, prop::option::weighted(0.8, 0..200usize));
    prop::collection::vec(prop::collection::vec(version, 1..40), 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn imports_in_any_order_of_revisions_are_read_like_the_model(
        batches in batches(),
        is_tiered in any::<bool>(),
        watermark in prop_oneof![Just(0), 0..100_000u64, Just(FLOOR)],
        page in 1..50usize,
    ) {
        let compaction_style =
            if is_tiered { CompactionStyle::Tiered } else { CompactionStyle::Leveled };
        let options = EngineOptions { compaction_style, ..small_options() };
        let mut world = World::with_rows(options, 8 << 10);
        // As after an advance, imports may be below the watermark.
        world.model.point.revision = Revision(watermark);
        import(&mut world, []);
        world.set_watermark(watermark);
        let mut newest = [0; 120];
        for (number, batch) in batches.into_iter().enumerate() {
            import(&mut world, batch.into_iter().map(|(at, distance, bytes)| {
                newest[at] += distance;
                (key(at), newest[at], bytes.map(|bytes| vec![number as u8; bytes].into()))
            }));
            if number % 2 == 1 {
                world.flush();
            }
            if number % 7 == 6 {
                world.check();
                world.flush();
                world.restart();
            }
        }
        world.put("key-00007", "written after the import");
        world.check();
        let upto = world.model.point.revision.0;
        let middle = (watermark + 60).min(upto);
        let intervals = [(watermark, upto), (watermark, middle), (middle, upto), (upto, upto)];
        for (since, upto) in intervals {
            for with_base in [false, true] {
                let query = query(since, upto, with_base);
                prop_assert_eq!(read(&world, query.clone(), page, 30).0, expected(&world, &query));
            }
        }
    }
}

#[test]
fn a_key_with_many_versions_is_read_in_ascending_order_with_bounded_work() {
    let mut world = World::new(EngineOptions { memtable_bytes: 1 << 20, ..small_options() });
    world.put("a", "first");
    for number in 0..9_000 {
        let value = (number % 10 != 9).then(|| Bytes::from(number.to_string()));
        world.write(&[(Family::Data, "hot".into(), value)]);
        if number % 2_500 == 2_499 {
            world.flush();
        }
    }
    world.put("z", "last");
    for (since, upto) in [(0, 9_002), (2_000, 8_500), (4_001, 4_005), (10, 10), (9_002, 9_002)] {
        for with_base in [false, true] {
            let query = query(since, upto, with_base);
            let (found, passed) = read(&world, query.clone(), usize::MAX, 200);
            assert_eq!(found, expected(&world, &query), "{query:?}");
            assert!(passed < 1_500, "{passed} records for one page of {query:?}");
        }
    }
    let mut cursor =
        world.engine.version_cursor(query(0, 9_002, true), &|key| key != b"hot", 1 << 20).unwrap();
    let keys = std::iter::from_fn(|| cursor.next_version().unwrap()).map(|change| change.key);
    assert_eq!(keys.collect::<Vec<_>>(), ["a", "z"]);
    assert!(cursor.passed() < 1_500, "{} records", cursor.passed());
}

#[test]
fn long_values_of_one_key_are_not_read_all_at_once() {
    let options = EngineOptions { compression: [Compression::None; 7], ..EngineOptions::default() };
    let mut world = World::new(options);
    for number in 0..16u8 {
        world.write(&[(Family::Data, "long".into(), Some(vec![number; 512 << 10].into()))]);
    }
    world.flush();
    let before = world.disk.counters().bytes_read;
    let mut cursor = world.engine.version_cursor(query(0, 16, false), &|_| true, 100).unwrap();
    assert_eq!(cursor.next_version().unwrap().unwrap().revision, Revision(1));
    assert!(world.disk.counters().bytes_read - before < 2 << 20);
    let all = query(3, 16, true);
    assert!(read(&world, all.clone(), 5, 100).0 == expected(&world, &all));
}

#[test]
fn an_increment_reads_only_the_blocks_with_changes_and_fills_no_cache() {
    let compression = [Compression::None; 7];
    let mut world = World::new(EngineOptions { compression, ..EngineOptions::default() });
    let value = || Some(Bytes::from(vec![7; 100]));
    import(&mut world, (0..20_000).map(|at| (key(at), 1 + at as u64, value())));
    world.flush();
    import(&mut world, (0..200).map(|at| (key(100 * at), 20_001 + at as u64, value())));
    world.flush();
    world.restart();
    let cost = |query: VersionQuery, versions: usize| {
        let before = world.disk.counters().bytes_read;
        assert_eq!(read(&world, query, usize::MAX, usize::MAX).0.len(), versions);
        world.disk.counters().bytes_read - before
    };
    let full = cost(query(20_200, 20_200, true), 20_000);
    let increment = cost(query(20_000, 20_200, false), 200);
    assert!(increment * 20 <= full, "{increment} of {full} bytes");
    let end_of_table = cost(query(19_800, 20_000, false), 200);
    assert!(end_of_table * 20 <= full, "{end_of_table} of {full} bytes");
    let at = world.model.point;
    let cached = |number| world.engine.get_cached(Family::Data, &key(number), at).unwrap();
    assert!((19_990..20_000).all(|number| cached(number) == holdfast_lsm::Cached::NeedsIo));
}

#[test]
fn a_cursor_outlives_a_compaction_of_its_versions_and_a_later_one_is_refused() {
    let mut world = World::new(small_options());
    for number in 0..600 {
        world.write(&[(Family::Data, key(number % 20), Some(vec![1; 200].into()))]);
    }
    world.flush();
    let all = query(10, 600, true);
    let mut cursor = world.engine.version_cursor(all.clone(), &|_| true, usize::MAX).unwrap();
    world.write(&[(Family::Meta, "compacted".into(), None)]);
    world.set_watermark(600);
    world.flush();
    let refused = world.engine.version_cursor(all.clone(), &|_| true, usize::MAX);
    assert!(matches!(refused, Err(Error::Compacted { floor: 600 })));
    let changes = std::iter::from_fn(|| cursor.next_version().unwrap());
    let found: Vec<Version> = changes.map(|c| (c.key, c.revision.0, c.value)).collect();
    assert_eq!(found, expected(&world, &all));
}

#[test]
fn old_and_advanced_revisions_share_blocks() {
    let bytes_with = |floor: u64| {
        let compression = [Compression::None; 7];
        let mut world = World::new(EngineOptions { compression, ..EngineOptions::default() });
        let revision = |at: usize| 1 + at as u64 + floor * (at as u64 % 2);
        import(&mut world, (0..5_000).map(|at| (key(at), revision(at), Some(vec![7; 50].into()))));
        world.flush();
        world.restart();
        world.check();
        world.engine.stats().level_bytes.iter().sum::<u64>()
    };
    let (plain, mixed) = (bytes_with(0), bytes_with(FLOOR));
    assert!(mixed * 100 <= plain * 110, "{mixed} bytes instead of {plain}");
}
