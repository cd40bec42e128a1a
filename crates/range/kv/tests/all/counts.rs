//! Counts and lists agree with a scan, however the keys were changed and wherever they are stored.

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use holdfast_env::sim::{Effect, Fault, Operation as DiskOperation, SimDisk};
use holdfast_kv::command::{Command, EtcdOperation, EtcdRange, EtcdTxn, Expire, Put};
use holdfast_kv::{At, Entry, EtcdResult, Kind, Operation, Reader, ScanRequest};
use holdfast_lsm::Family;
use holdfast_model::{History, Revision, Span};
use proptest::prelude::*;
use prost::Message;

use crate::stream::{cases, stream_with_restores};
use crate::world::{World, configure, open_before_upgrade, open_tiny, run_jobs};

/// Intervals of the keys that streams use; an empty end means no upper bound.
const INTERVALS: [(&str, &str); 3] = [("a", ""), ("b", "e"), ("c\0", "f")];

/// Returns the result of an etcd range over an interval.
fn range(reader: &Reader, at: At, (start, end): (&str, &str), range: EtcdRange) -> EtcdResult {
    let range_end = Bytes::from(if end.is_empty() { "\0" } else { end }.to_owned());
    let range = EtcdRange { key: start.to_owned().into(), range_end, ..range };
    let txn = EtcdTxn { success: vec![EtcdOperation::Range(range).into()], ..EtcdTxn::default() };
    reader.etcd(&txn, at).expect("read").expect("not refused").results.remove(0)
}

/// Checks all ways to count and list at one state. A backward scan uses no sums and no outlines.
fn check_at(reader: &Reader, at: At) {
    for (start, end) in INTERVALS {
        let request = ScanRequest { at, ..ScanRequest::new(start, end) };
        let scan = |request: ScanRequest| reader.scan(&request).expect("scan").entries;
        let mut held = scan(ScanRequest { reverse: true, ..request.clone() });
        held.reverse();
        let counted = reader.count(&request.start, &request.end, at).expect("count").count;
        assert_eq!(counted, held.len() as u64, "from {start:?} to {end:?} at {at:?}");
        assert_eq!(scan(request.clone()), held);
        let bare = |entry: &Entry| Entry { value: Bytes::new(), ..entry.clone() };
        let keys: Vec<Entry> = held.iter().map(bare).collect();
        assert_eq!(scan(ScanRequest { keys_only: true, ..request }), keys);
        for (limit, count_only) in [(1, false), (2, false), (0, true)] {
            let asked = EtcdRange { limit, count_only, ..EtcdRange::default() };
            let found = range(reader, at, (start, end), asked);
            let EtcdResult::Range { entries, more, count, .. } = found else { panic!("{found:?}") };
            let page = &held[..held.len().min(usize::try_from(limit).expect("a small limit"))];
            let has_more = !count_only && held.len() > page.len();
            assert_eq!((entries.as_slice(), more, count), (page, has_more, counted));
        }
    }
}

/// Checks the engine's sum of all stored keys, and returns whether it has one.
fn check_sum(world: &World) -> bool {
    let engine = world.machine.engine();
    let (all, point) = ((Bound::Unbounded, Bound::Unbounded), engine.read_point());
    let stored = engine.scan(Family::Data, all.clone(), point, false).expect("scan").count();
    let sum = engine.count(all, point, None).expect("count");
    assert!(sum.is_none_or(|sum| sum == stored as u64), "{sum:?}, but {stored} keys are stored");
    sum.is_some()
}

fn check(world: &World) {
    let reader = world.reader();
    check_sum(world);
    check_at(&reader, At::Current);
    let (oldest, newest) = (reader.compacted().0.max(1), reader.point().revision.0);
    for revision in [oldest, oldest.midpoint(newest)] {
        check_at(&reader, At::Revision(Revision(revision)));
    }
}

/// Returns the world after a power cut, on an engine with small tables.
fn restarted(world: World) -> World {
    let disk = world.disk.crash(0, 7);
    let machine = open_tiny(&disk);
    let durable = machine.applied().position.map_or(0, |position| position.index.0);
    let rest = world.log[usize::try_from(durable).expect("index")..].to_vec();
    let mut world = World { disk, machine, ..world };
    world.replay(&rest, 7);
    world
}

proptest! {
    #![proptest_config(cases(48))]

    #[test]
    fn counts_equal_scans_before_and_after_the_upgrade(
        steps in stream_with_restores(90),
        commands_per_call in 1..5usize,
        upgrade_at in 0..12usize,
        events in prop::collection::vec(0..8u8, 32),
    ) {
        let disk = SimDisk::new();
        let (machine, shared) = open_before_upgrade(&disk);
        let mut world = World { disk, machine, log: Vec::new(), clock_ms: 1_000 };
        world.one(configure(Span::ALL, 1, History::Manual));
        let calls = steps.chunks(commands_per_call).zip(events.iter().cycle());
        for (number, (call, event)) in calls.enumerate() {
            let before = world.reader().point();
            let envelopes = call.iter().map(|step| {
                world.clock_ms += step.pause_ms;
                world.envelope(vec![step.command.clone()])
            });
            let envelopes = envelopes.collect();
            world.apply(envelopes);
            if number == upgrade_at {
                shared.allow_summaries();
            }
            match event {
                0..3 => world.flush(),
                3 if number > upgrade_at => world = restarted(world),
                _ => {}
            }
            check(&world);
            if before.revision >= world.reader().compacted() {
                check_at(&world.reader(), At::Point(before));
            }
        }
        shared.allow_summaries();
        world.flush();
        check(&world);
        prop_assert!(check_sum(&world), "all tables have been rewritten with sums");
    }
}

fn put(world: &mut World, key: &str, value: Bytes, ttl_ms: u64) {
    world.one(Put { key: key.to_owned().into(), value, ttl_ms, ..Put::default() });
}

#[test]
fn expired_key_is_not_counted_before_or_after_its_removal() {
    let mut world = World::new();
    put(&mut world, "a", "stays".into(), 0);
    put(&mut world, "b", "expires".into(), 1_000);
    let count = |world: &World, at| world.reader().count(&"".into(), &"".into(), at).unwrap().count;
    let alive = world.reader().point();
    world.clock_ms += 1_000;
    world.one(Operation::Noop(()));
    let hidden = world.reader().point();
    assert_eq!(count(&world, At::Current), 1);
    world.one(Expire { keys_max: 10 });
    world.flush();
    assert!(check_sum(&world));
    let states = [At::Current, At::Point(hidden), At::Point(alive), At::Revision(hidden.revision)];
    assert_eq!(states.map(|at| count(&world, at)), [1, 1, 2, 2]);
}

#[test]
fn count_omits_foreign_keys_as_soon_as_readers_see_a_narrower_span() {
    let mut world = World::new();
    for key in ["a", "b", "c", "d", "e"] {
        put(&mut world, key, "value".into(), 0);
    }
    assert!(check_sum(&world));
    let lower = Span::new(0, 1 << 63).expect("span");
    let envelope = world.envelope(vec![Command::single(configure(lower, 2, History::Manual))]);
    world.append(Kind::Normal(envelope.encode_to_vec().into()));
    // A destroyed engine refuses the batch, but still serves its memtable. Apply thus stops where a
    // concurrent reader could find it: after publishing the span, and before writing the batch.
    world.machine.engine().destroy().expect("destroy");
    assert!(world.machine.apply(&world.log[world.log.len() - 1..], 0).is_err());
    let reader = world.reader();
    assert_eq!(reader.range_config().map(|config| config.span), Some(lower));
    // Only "b" and "d" are in the lower half of the ring.
    assert_eq!(reader.count(&"".into(), &"".into(), At::Current).expect("count").count, 2);
}

#[test]
fn counts_and_keys_read_neither_history_nor_values() {
    const KEYS: u64 = 200;
    let mut world = World::new();
    let mut random = holdfast_env::sim::Random::new(1);
    for (_, key) in (0..10).flat_map(|version| (0..KEYS).map(move |key| (version, key))) {
        let value = (0..125).flat_map(|_| random.u64().to_le_bytes()).collect();
        put(&mut world, &format!("k{key:03}"), value, 0);
    }
    put(&mut world, "long", vec![7; 128 << 10].into(), 0);
    world.flush();
    let world = world.after_power_cut(1);
    run_jobs(&world.machine);
    let in_blob = |path: &Path| path.extension().is_some_and(|extension| extension == "blob");
    world.disk.inject(Fault::new(DiskOperation::Read, Effect::Eio).on(in_blob).forever());
    let before = world.disk.counters().bytes_read;
    for (limit, count_only, returned) in [(0, true, 0), (5, false, 5), (0, false, KEYS + 1)] {
        let asked = EtcdRange { limit, count_only, keys_only: true, ..EtcdRange::default() };
        let found = range(&world.reader(), At::Current, ("k", ""), asked);
        let EtcdResult::Range { entries, count, .. } = found else { panic!("{found:?}") };
        assert_eq!((entries.len() as u64, count), (returned, KEYS + 1));
    }
    let read = world.disk.counters().bytes_read - before;
    assert!(read < 100_000, "{read} bytes were read of 2 MB of history");
}
