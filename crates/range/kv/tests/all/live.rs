//! The size of the live data is right after every kind of change.

use std::ops::Bound;

use bytes::Bytes;
use holdfast_kv::command::{
    Command, Compact, Delete, DeleteRange, EtcdDelete, EtcdOperation, EtcdPut, EtcdTxn, Expire,
    Increment, LeaseGrant, LeaseRevoke, Operation, Put, Txn, TxnOperation,
};
use holdfast_kv::{At, LiveData, Outcome};
use holdfast_lsm::Family;

use crate::world::{World, install_snapshot};

/// Range time between two rounds of changes.
const ROUND_MS: u64 = 1_000;

/// Returns the size of the live data as a scan finds it.
fn scanned(world: &World) -> LiveData {
    let engine = world.machine.engine();
    let all = (Bound::Unbounded, Bound::Unbounded);
    let scan = engine.scan(Family::Data, all, engine.read_point(), false).expect("scan");
    let mut live = LiveData::default();
    for found in scan {
        let (key, record) = found.expect("record");
        live.keys += 1;
        live.bytes += (key.len() + record.value.len()) as u64;
    }
    live
}

#[test]
fn leases_and_history_are_counted_until_they_are_revoked_and_compacted() {
    let mut world = World::new();
    world.one(LeaseGrant::new(1, 600_000));
    count(&mut world);
    let retained = |world: &World| world.reader().counted().expect("a count").retained();
    let lease_bytes = retained(&world).lease_bytes;
    assert!(lease_bytes > 0);
    world.one(LeaseGrant::new(2, 600_000));
    world.one(put("plain", 0, 0));
    let version_bytes = retained(&world).live.bytes;
    assert_eq!(retained(&world).bytes(), 2 * lease_bytes + version_bytes);
    for _ in 0..3 {
        world.one(put("plain", 0, 0));
    }
    world.one(LeaseRevoke { id: 1 });
    assert_eq!(retained(&world).bytes(), lease_bytes + 4 * version_bytes);
    let newest = world.reader().point().revision.0;
    world.one(Compact { revision: newest - 1 });
    assert_eq!(retained(&world).history_bytes, version_bytes);
    world.one(Compact { revision: newest });
    assert_eq!(retained(&world).bytes(), lease_bytes + version_bytes);
}

/// Counts the live data in small steps.
fn count(world: &mut World) {
    let mut count = world.machine.start_live_count().expect("it is not counted yet");
    while !count.read_more(100).expect("read") {}
    world.machine.finish_live_count(&count);
}

fn key(kind: &str, number: u64) -> Bytes {
    format!("{kind}/{number:02}").into()
}

/// A put of a short value, or of one that is about to be in a file of its own.
fn put(kind: &str, number: u64, round: u64) -> Put {
    let bytes = if (number + round).is_multiple_of(3) { 40 << 10 } else { number + 5 * round };
    let value = (0..bytes).map(|at| (at * at % 251) as u8).collect();
    Put { key: key(kind, number), value, ..Put::default() }
}

/// Operations that store, replace and remove keys in all ways.
fn changes(round: u64) -> Vec<Operation> {
    let lease = 7 + round;
    let mut all = vec![Operation::from(LeaseGrant::new(lease, 600_000))];
    for number in 0..12 {
        all.push(put("plain", number, round).into());
        // Some are removed when they are due, others only when they are written again.
        for (kind, rounds) in [("due", 3), ("overdue", 2)] {
            let brief = put(kind, number + 12 * (round % rounds), round);
            all.push(Put { ttl_ms: ROUND_MS * 3 / 2, ..brief }.into());
        }
        all.push(Put { lease, ..put("leased", number + round, round) }.into());
    }
    let txn = Txn {
        success: vec![
            TxnOperation::Put(put("plain", 20, round)).into(),
            TxnOperation::Delete(Delete { key: key("plain", 10), ..Delete::default() }).into(),
        ],
        ..Txn::default()
    };
    let (value, range_end) = (key("value", round), key("plain", 4));
    let etcd = EtcdTxn {
        success: vec![
            EtcdOperation::Put(EtcdPut { key: key("etcd", round), value, ..<_>::default() }).into(),
            EtcdOperation::DeleteRange(EtcdDelete {
                key: key("plain", 2),
                range_end,
                ..EtcdDelete::default()
            })
            .into(),
        ],
        ..EtcdTxn::default()
    };
    all.push(Increment { key: "number".into(), delta: 9, ..Increment::default() }.into());
    all.push(Delete { key: key("plain", round), ..Delete::default() }.into());
    let (start, end) = (key("plain", 6), key("plain", 9));
    all.push(DeleteRange { start, end, ..DeleteRange::default() }.into());
    all.push(txn.into());
    all.push(etcd.into());
    all.push(Expire { keys_max: 1_000 }.into());
    if round % 2 == 1 {
        all.push(LeaseRevoke { id: lease - 1 }.into());
    }
    all
}

/// Applies a round of changes, each as an entry of its own or all in one.
fn change(world: &mut World, round: u64, together: bool) {
    let commands = changes(round).into_iter().map(Command::single);
    let outcomes: Vec<Outcome> = match together {
        true => {
            let envelope = world.envelope(commands.collect());
            world.apply(vec![envelope]).outcomes.concat().concat()
        }
        false => commands.flat_map(|command| world.command(command)).collect(),
    };
    let refused = outcomes.iter().find(|outcome| matches!(outcome, Outcome::Refused(_)));
    assert_eq!(refused, None);
    world.clock_ms += ROUND_MS;
}

#[test]
fn the_count_follows_every_kind_of_change() {
    for together in [false, true] {
        let mut world = World::new();
        change(&mut world, 0, together);
        assert_eq!(world.reader().live(), None, "nothing is counted unasked");
        count(&mut world);
        for round in 1..6 {
            assert_eq!(world.reader().live(), Some(scanned(&world)), "before round {round}");
            world.flush();
            change(&mut world, round, together);
        }
        assert_eq!(world.reader().live(), Some(scanned(&world)));
    }
}

#[test]
fn entries_that_are_applied_during_a_count_are_part_of_it() {
    let mut world = World::new();
    change(&mut world, 0, false);
    let given_up = world.machine.start_live_count().expect("a count");
    let mut count = world.machine.start_live_count().expect("another one");
    assert!(!count.read_more(1).expect("read"));
    change(&mut world, 1, false);
    world.flush();
    while !count.read_more(10_000).expect("read") {}
    world.machine.finish_live_count(&given_up);
    assert_eq!(world.reader().live(), None);
    world.machine.finish_live_count(&count);
    assert_eq!(world.reader().live(), Some(scanned(&world)));
    assert!(world.machine.start_live_count().is_none(), "it is counted");
    world.machine.stop_live_count();
    assert_eq!(world.reader().live(), None);
}

#[test]
fn the_size_is_right_after_every_kind_of_change_without_a_count() {
    let mut world = World::new();
    for round in 0..4 {
        change(&mut world, round, false);
        let size = world.reader().size(&Bytes::new(), At::Current).expect("size");
        assert_eq!((size.live, size.resume), (scanned(&world), None), "after round {round}");
        assert_eq!(world.reader().live(), None, "apply still counts nothing");
        world.flush();
    }
}

#[test]
fn the_parts_of_a_size_add_up_to_the_state_at_which_they_began() {
    let mut world = World::new();
    let key = |number: u64| Bytes::from(format!("{number:03}"));
    for number in 0..300 {
        world.one(Put { key: key(number), value: vec![7; 30 << 10].into(), ..Put::default() });
    }
    let expected = scanned(&world);
    let at = At::Point(world.reader().point());
    let (mut next, mut parts, mut found) = (Some(Bytes::new()), 0, LiveData::default());
    while let Some(start) = next {
        let part = world.reader().size(&start, at).expect("size");
        found.keys += part.live.keys;
        found.bytes += part.live.bytes;
        next = part.resume;
        parts += 1;
        world.one(Delete { key: key(300 - parts), ..Delete::default() });
    }
    assert_eq!((found, parts), (expected, 3));
    count(&mut world);
    let counted = world.reader().size(&Bytes::new(), At::Current).expect("size");
    assert_eq!((counted.live, counted.resume), (scanned(&world), None), "in one part");
}

/// Stores some short values and removes a third of the keys again.
fn write(world: &mut World, kind: &str) {
    for number in 0..30 {
        world.one(Put { key: key(kind, number), value: key("value", number), ..Put::default() });
        if number.is_multiple_of(3) {
            world.one(Delete { key: key(kind, number), ..Delete::default() });
        }
    }
}

#[test]
fn a_count_outlives_a_power_cut_and_comes_with_a_snapshot() {
    let mut world = World::new();
    write(&mut world, "before");
    count(&mut world);
    write(&mut world, "flushed");
    world.flush();
    write(&mut world, "again");
    let world = world.after_power_cut(3);
    assert_eq!(world.reader().live(), Some(scanned(&world)));
    let mut receiver = World::new();
    world.flush();
    install_snapshot(&world.machine, &mut receiver.machine, &receiver.disk);
    assert_eq!(receiver.reader().live(), Some(scanned(&world)));
}
