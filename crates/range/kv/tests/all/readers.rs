//! Readers beside the machine: read points, pages, hidden entries, cached reads.

use std::path::Path;

use bytes::Bytes;
use holdfast_env::sim::{Effect, Fault, Operation as DiskOperation};
use holdfast_kv::command::{
    Command, Compact, Delete, DeleteRange, EtcdOperation, EtcdRange, EtcdTxn, Expire, LeaseGrant,
    LockAcquire, Put,
};
use holdfast_kv::{At, Cached, Error, EtcdResult, EventKind, Operation, ScanRequest};
use holdfast_model::{LeaseId, Revision};

use crate::world::World;

fn put(world: &mut World, key: &str, value: &str, ttl_ms: u64) {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    world.one(Put { key, value, ttl_ms, ..Put::default() });
}

fn keys(world: &World, request: &ScanRequest) -> Vec<String> {
    let page = world.reader().scan(request).expect("scan");
    page.entries.iter().map(|entry| entry.key.escape_ascii().to_string()).collect()
}

#[test]
fn a_read_point_sees_neither_later_writes_nor_later_expiry() {
    let mut world = World::new();
    put(&mut world, "a", "1", 5_000);
    put(&mut world, "b", "1", 0);
    let point = world.reader().point();
    world.clock_ms += 5_000;
    put(&mut world, "b", "2", 0);
    put(&mut world, "c", "2", 0);
    world.one(Expire { keys_max: 10 });
    let then = ScanRequest { at: At::Point(point), ..ScanRequest::new("", "") };
    assert_eq!(keys(&world, &then), ["a", "b"]);
    assert_eq!(keys(&world, &ScanRequest::new("", "")), ["b", "c"]);
    let then = world.reader().get(&"b".into(), At::Point(point)).unwrap().unwrap();
    assert_eq!(then.value, "1");
}

#[test]
fn a_point_that_was_not_reached_is_refused() {
    let mut world = World::new();
    put(&mut world, "a", "1", 0);
    let reader = world.reader();
    let mut point = reader.point();
    point.clock_ms += 1;
    let error = reader.get(&"a".into(), At::Point(point)).unwrap_err();
    assert!(matches!(error, Error::Future { newest: Revision(2) }), "{error}");
    let error = reader.get(&"a".into(), At::Revision(Revision(3))).unwrap_err();
    assert!(matches!(error, Error::Future { newest: Revision(2) }), "{error}");
    world.clock_ms += 1;
    world.one(Operation::Noop(()));
    assert!(reader.get(&"a".into(), At::Point(point)).unwrap().is_some());
}

#[test]
fn pages_of_one_point_join_up_whatever_is_written_between() {
    let mut world = World::new();
    for at in 0..10 {
        put(&mut world, &format!("k{at}"), "v", 0);
    }
    let mut request = ScanRequest { limit: 3, ..ScanRequest::new("", "") };
    let mut seen = Vec::new();
    loop {
        let page = world.reader().scan(&request).unwrap();
        seen.extend(page.entries.iter().map(|entry| entry.key.clone()));
        put(&mut world, &format!("k{}x", seen.len()), "new", 0);
        request.at = At::Point(page.point);
        match page.resume {
            Some(key) => request.start = key,
            None => break,
        }
    }
    let expected: Vec<Bytes> = (0..10).map(|at| format!("k{at}").into()).collect();
    assert_eq!(seen, expected);
}

#[test]
fn a_page_is_cut_at_its_bytes_but_holds_one_entry() {
    let mut world = World::new();
    let value = "v".repeat(1_000);
    for key in ["a", "b", "c"] {
        put(&mut world, key, &value, 0);
    }
    let cut = |bytes_max| ScanRequest { bytes_max, ..ScanRequest::new("", "") };
    assert_eq!(keys(&world, &cut(1)), ["a"]);
    assert_eq!(keys(&world, &cut(2_500)), ["a", "b"]);
    assert_eq!(keys(&world, &cut(0)), ["a", "b", "c"]);
}

#[test]
fn a_long_entry_is_left_out_for_those_who_hold_many_pages_and_has_its_place() {
    let mut world = World::new();
    put(&mut world, "a", "v", 0);
    put(&mut world, "b", &"v".repeat(1_000), 0);
    let mut request = ScanRequest { bytes_max: 500, spares_long: true, ..ScanRequest::new("", "") };
    let first = world.reader().scan(&request).unwrap();
    assert_eq!((first.entries.len(), first.next_is_long), (1, false));
    request.start = first.resume.expect("b is left");
    let second = world.reader().scan(&request).unwrap();
    assert_eq!((second.entries.len(), second.next_is_long), (0, true));
    assert_eq!(second.resume, Some("b".into()));
    let reverse = ScanRequest { reverse: true, ..ScanRequest::new("", "") };
    let spared = ScanRequest { bytes_max: 500, spares_long: true, ..reverse.clone() };
    let last = world.reader().scan(&spared).unwrap();
    assert!(last.entries.is_empty() && last.next_is_long);
    let whole = ScanRequest { end: last.resume.expect("b is left"), ..reverse };
    assert_eq!(keys(&world, &whole), ["b", "a"]);
}

#[test]
fn a_page_over_many_hidden_keys_ends_with_a_place_to_go_on() {
    let mut world = World::new();
    for from in (0..12_000).step_by(1_000) {
        world.command(Command::batch((from..from + 1_000).map(|at| {
            let key = format!("k{at:05}").into();
            Operation::Put(Put { key, ttl_ms: 1_000, ..Put::default() })
        })));
    }
    put(&mut world, "z", "v", 0);
    world.clock_ms += 1_000;
    world.one(Operation::Noop(()));
    let mut request = ScanRequest::new("", "");
    let first = world.reader().scan(&request).unwrap();
    assert!(first.entries.is_empty());
    request.start = first.resume.expect("a place to go on");
    let second = world.reader().scan(&request).unwrap();
    assert_eq!((second.entries.len(), second.resume), (1, None));
}

#[test]
fn cached_reads_answer_from_memory_and_say_when_they_cannot() {
    let mut world = World::new();
    put(&mut world, "a", "1", 0);
    let read = |world: &World| world.reader().get_cached(&"a".into(), At::Current).unwrap();
    assert!(matches!(read(&world), Cached::Hit(Some(_))));
    world.flush();
    let world = world.after_power_cut(1);
    assert_eq!(read(&world), Cached::NeedsIo);
    let entry = world.reader().get(&"a".into(), At::Current).unwrap();
    assert_eq!(read(&world), Cached::Hit(entry));
}

#[test]
fn keys_of_a_lease_come_in_pages() {
    let mut world = World::new();
    world.one(LeaseGrant::new(1, 60_000));
    world.one(LeaseGrant::new(2, 60_000));
    for key in ["a", "b", "c"] {
        world.one(Put { key: key.into(), lease: 1, ..Put::default() });
    }
    world.one(Put { key: "d".into(), lease: 2, ..Put::default() });
    let reader = world.reader();
    let page = |after: &'static str| reader.lease_keys(LeaseId(1), &after.into(), 2).unwrap();
    assert_eq!(page(""), ["a", "b"]);
    assert_eq!(page("b"), ["c"]);
    assert!(page("c").is_empty());
    let leases = reader.leases(LeaseId(1), 10).unwrap();
    assert_eq!(leases.iter().map(|lease| lease.id.0).collect::<Vec<_>>(), [2]);
}

#[test]
fn the_next_due_time_is_found_behind_many_replaced_ones() {
    let mut world = World::new();
    for round in 0..6 {
        world.clock_ms += 10;
        world.command(Command::batch((0..1_000).map(|at| {
            let key = format!("k{at}").into();
            Operation::Put(Put { key, ttl_ms: 5_000, ..Put::default() })
        })));
        let due = world.reader().next_due_ms().unwrap();
        assert_eq!(due, Some(world.clock_ms + 5_000), "round {round}");
    }
    put(&mut world, "early", "v", 1_000);
    assert_eq!(world.reader().next_due_ms().unwrap(), Some(world.clock_ms + 1_000));
}

#[test]
fn what_is_waited_for_is_told_apart_from_keys_that_are_due() {
    let mut world = World::new();
    let operations: [Operation; 2] = [
        LeaseGrant::new(1, 9_000).into(),
        Put { key: "k".into(), ttl_ms: 4_000, ..Put::default() }.into(),
    ];
    let envelope = world.envelope(vec![Command::batch(operations)]);
    let result = world.apply(vec![envelope]);
    let (key_ms, lease_ms) = (world.clock_ms + 4_000, world.clock_ms + 9_000);
    assert_eq!((result.due_ms, result.urgent_due_ms), (Some(key_ms), Some(lease_ms)));
    let reader = world.reader();
    let due = (reader.next_due_ms().unwrap(), reader.next_urgent_due_ms().unwrap());
    assert_eq!(due, (result.due_ms, result.urgent_due_ms));
    let put = Command::single(Put { key: "l".into(), ttl_ms: 1_000, ..Put::default() });
    let envelope = world.envelope(vec![put]);
    assert_eq!(world.apply(vec![envelope]).urgent_due_ms, None);
}

#[test]
fn many_keys_are_read_at_one_state() {
    let mut world = World::new();
    put(&mut world, "a", "1", 1_000);
    put(&mut world, "b", "1", 0);
    world.clock_ms += 1_000;
    world.one(Operation::Noop(()));
    let asked = ["b", "a", "x", "b"].map(Bytes::from);
    let found = world.reader().multi_get(&asked, At::Current).unwrap();
    let found: Vec<bool> = found.iter().map(Option::is_some).collect();
    assert_eq!(found, [true, false, false, true]);
    let found = world.reader().multi_get(&asked, At::Current).unwrap();
    let cached = world.reader().multi_get_cached_within(&asked, At::Current, &|_| true).unwrap();
    let in_memory: Vec<_> = found.into_iter().map(Cached::Hit).collect();
    assert_eq!(cached, Some(in_memory), "nothing was flushed");
}

#[test]
fn a_history_has_one_hash_whatever_compaction_has_dropped() {
    let fill = |world: &mut World| {
        for (key, value) in [("a", "1"), ("b", "1"), ("a", "2"), ("c", "1")] {
            put(world, key, value, 0);
        }
    };
    let (mut one, mut other) = (World::new(), World::new());
    fill(&mut one);
    fill(&mut other);
    other.flush();
    let hash = |world: &World, revision| world.reader().history_hash(Revision(revision)).unwrap();
    assert_eq!(hash(&one, 0), hash(&other, 0));
    assert_eq!(hash(&one, 0), hash(&one, 5));
    assert_ne!(hash(&one, 4).hash, hash(&one, 5).hash);
    let older = hash(&one, 4);
    put(&mut one, "d", "1", 0);
    assert_eq!(hash(&one, 4), older, "what comes later is not covered");
    let newer = hash(&one, 5);
    one.one(Compact { revision: 4 });
    assert_eq!((hash(&one, 4).hash, hash(&one, 5).hash), (older.hash, newer.hash));
    assert_eq!(hash(&one, 5).hash, hash(&other, 5).hash, "however far each has compacted");
    other.one(Compact { revision: 4 });
    other.flush();
    assert_eq!(hash(&one, 5), hash(&other, 5));
    assert_eq!(hash(&one, 5).compacted, Revision(4));
    let error = one.reader().history_hash(Revision(3)).unwrap_err();
    assert!(matches!(error, Error::Compacted { oldest: Revision(4) }), "{error}");
    let error = one.reader().history_hash(Revision(7)).unwrap_err();
    assert!(matches!(error, Error::Future { newest: Revision(6) }), "{error}");
}

#[test]
fn keys_are_counted_without_their_values() {
    let mut world = World::new();
    put(&mut world, "a", "short", 0);
    for at in 0..20 {
        put(&mut world, &format!("k{at}"), &"long".repeat(32 << 10), 0);
    }
    put(&mut world, "z", &"gone".repeat(32 << 10), 1_000);
    world.clock_ms += 1_000;
    world.one(Operation::Noop(()));
    world.flush();
    let world = world.after_power_cut(1);
    let in_blob = |path: &Path| path.extension().is_some_and(|extension| extension == "blob");
    let read = Fault::new(DiskOperation::Read, Effect::Eio).on(in_blob).forever();
    let fault = world.disk.inject(read);
    let reader = world.reader();
    assert_eq!(reader.count(&"".into(), &"".into(), At::Current).unwrap().count, 21);
    let range = |limit, count_only| {
        let (key, range_end) = ("a".into(), Bytes::from_static(&[0]));
        let range = EtcdRange { key, range_end, limit, count_only, ..EtcdRange::default() };
        EtcdTxn { success: vec![EtcdOperation::Range(range).into()], ..EtcdTxn::default() }
    };
    let outcome = reader.etcd(&range(0, true), At::Current).unwrap().unwrap();
    let EtcdResult::Range { count, .. } = outcome.results[0] else { panic!("not a range") };
    assert_eq!((count, world.disk.fault_struck(fault)), (21, 0));
}

/// Stores a key that has expired, because of which counts have to visit the keys.
fn hide_a_key(world: &mut World) {
    put(world, "z", "v", 1_000);
    world.clock_ms += 1_000;
    world.one(Operation::Noop(()));
}

#[test]
fn a_read_that_nobody_waits_for_any_more_ends_early() {
    let mut world = World::new();
    for at in 0..600 {
        put(&mut world, &format!("k{at:03}"), "v", 0);
    }
    hide_a_key(&mut world);
    let asked = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counter = asked.clone();
    let reader = world
        .reader()
        .while_wanted(move || counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0);
    let count = reader.count(&Bytes::new(), &Bytes::new(), At::Current);
    assert!(matches!(count, Err(Error::Canceled)), "{count:?}");
    assert!(matches!(reader.history_hash(Revision(0)), Err(Error::Canceled)));
    assert!(matches!(reader.state_hash(), Err(Error::Canceled)));
    assert_eq!(asked.load(std::sync::atomic::Ordering::Relaxed), 4);
    let whole = world.reader().count(&Bytes::new(), &Bytes::new(), At::Current).unwrap();
    assert_eq!(whole.count, 600);
}

#[test]
fn a_read_over_removed_keys_that_nobody_waits_for_any_more_ends_early() {
    let mut world = World::new();
    for at in 0..1_200 {
        put(&mut world, &format!("k{at:04}"), "v", 0);
    }
    world.one(DeleteRange::default());
    hide_a_key(&mut world);
    let reader = world.reader().while_wanted(|| false);
    let count = reader.count(&Bytes::new(), &Bytes::new(), At::Current);
    assert!(matches!(count, Err(Error::Canceled)), "{count:?}");
    let page = reader.scan(&ScanRequest::new("", ""));
    assert!(matches!(page, Err(Error::Canceled)), "{page:?}");
}

#[test]
fn an_answer_of_many_keys_is_given_up_where_it_does_not_fit() {
    let mut world = World::new();
    for key in ["a", "b", "c"] {
        put(&mut world, key, &"v".repeat(100), 0);
    }
    let keys: Vec<Bytes> = ["a", "missing", "b", "c"].map(Bytes::from).into();
    for is_flushed in [false, true] {
        if is_flushed {
            world.flush();
        }
        for (limit, fits) in [(1_000, true), (250, false), (0, false)] {
            let left = std::cell::Cell::new(Some(limit));
            let take = |bytes: usize| {
                left.set(left.get().and_then(|left: usize| left.checked_sub(bytes)));
                left.get().is_some()
            };
            let found = world.reader().multi_get_within(&keys, At::Current, &take).unwrap();
            assert_eq!(found.is_some(), fits, "{limit} bytes");
            let all = world.reader().multi_get(&keys, At::Current).unwrap();
            assert!(found.is_none_or(|found| found == all));
        }
    }
}

#[test]
fn a_key_tells_its_versions_as_far_as_history_reaches() {
    let mut world = World::new();
    for value in ["1", "2", "3"] {
        put(&mut world, "a", value, 0);
        put(&mut world, "b", value, 0);
    }
    world.one(Delete { key: "a".into(), ..Delete::default() });
    put(&mut world, "a", "4", 0);
    let told = |world: &World, limit, bytes_max| {
        let found = world.reader().versions(&"a".into(), limit, bytes_max, At::Current).unwrap();
        let text = |event: &holdfast_kv::Event| match event.kind {
            EventKind::Put => event.entry.value.escape_ascii().to_string(),
            EventKind::Delete => format!("deleted at {}", event.entry.revision),
        };
        (found.events.iter().map(text).collect::<Vec<_>>(), found.is_complete)
    };
    let all = ["4", "deleted at 8", "3", "2", "1"];
    let are = |texts: &[&str], is_complete| {
        (texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>(), is_complete)
    };
    for _ in 0..2 {
        assert_eq!(told(&world, 5, 1 << 20), are(&all, true));
        assert_eq!(told(&world, 4, 1 << 20), are(&all[..4], false));
        assert_eq!(told(&world, 5, 1), are(&all[..1], false));
        world.flush();
    }
    // The oldest readable revision still shows the second value.
    world.one(Compact { revision: 5 });
    assert_eq!(told(&world, 5, 1 << 20), are(&all[..4], false));
    world.flush();
    assert_eq!(told(&world, 5, 1 << 20), are(&all[..4], false));
    world.one(Compact { revision: 8 });
    assert_eq!(told(&world, 5, 1 << 20), are(&all[..1], true));
    assert_eq!(told(&world, 5, 1), are(&all[..1], true), "nothing older was left out");
    let missing = world.reader().versions(&"c".into(), 5, 1 << 20, At::Current).unwrap();
    assert!(missing.events.is_empty() && missing.is_complete);
}

#[test]
fn held_locks_are_listed_by_name() {
    let mut world = World::new();
    for (name, ttl_ms) in
        [("jobs/b", 9_000), ("jobs/a", 1_000), ("other", 9_000), ("jobs/c", 9_000)]
    {
        let owner = Bytes::from_static(&[7; 16]);
        world.one(LockAcquire { name: name.into(), owner, ttl_ms, ..LockAcquire::default() });
    }
    let names = |world: &World, prefix: &'static str, after: &'static str, limit| {
        let locks = world.reader().locks(&prefix.into(), &after.into(), limit).unwrap();
        locks.into_iter().map(|(name, _)| name).collect::<Vec<_>>()
    };
    assert_eq!(names(&world, "", "", 9), ["jobs/a", "jobs/b", "jobs/c", "other"]);
    assert_eq!(names(&world, "jobs/", "", 2), ["jobs/a", "jobs/b"]);
    assert_eq!(names(&world, "jobs/", "jobs/b", 9), ["jobs/c"]);
    assert!(names(&world, "jobs/a", "jobs/a", 9).is_empty(), "a lock can be named like the prefix");
    world.clock_ms += 1_000;
    world.one(Operation::Noop(()));
    assert_eq!(names(&world, "jobs/", "", 9), ["jobs/b", "jobs/c"]);
}
