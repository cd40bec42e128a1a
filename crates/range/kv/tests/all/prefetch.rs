//! The records that a batch needs are read from the disk before it is applied, not by apply.

use std::path::Path;

use bytes::Bytes;
use holdfast_env::sim::{Effect, Fault, Operation as DiskOperation};
use holdfast_kv::command::{
    Compare, Comparison, Condition, Delete, DeleteRange, EtcdCompare, EtcdDelete, EtcdOperation,
    EtcdPut, EtcdRange, EtcdTarget, EtcdTxn, Expire, Get, Increment, LeaseGrant, LeaseRevoke,
    LockAcquire, LockRelease, Put, RangeRead, Renew, SessionOpen, SessionTag, Txn, TxnOperation,
    TxnStep,
};
use holdfast_kv::{Command, Item, Kind, Operation, Outcome, PerCommand, PerEntry};
use holdfast_model::LeaseId;
use prost::Message;

use crate::script::commands::operation;
use crate::world::{World, open_uncached};

const LEASES: u64 = 8;

fn key(kind: &str, i: u64) -> Bytes {
    format!("{kind}/{i:04}").into()
}

fn put(key: Bytes, lease: u64, ttl_ms: u64) -> Operation {
    // A value that compresses badly, so that there are many blocks.
    let value: Vec<u8> = (0..600_u32).map(|i| (i * i % 251) as u8 ^ key[key.len() - 1]).collect();
    Operation::Put(Put { key, value: value.into(), lease, ttl_ms, ..Put::default() })
}

fn acquire(name: Bytes, owner: &'static str, lease: u64) -> Operation {
    let ttl_ms = if lease == 0 { 60_000 } else { 0 };
    let owner = owner.into();
    Operation::LockAcquire(LockAcquire {
        name,
        owner,
        ttl_ms,
        lease,
        wait: true,
        ..LockAcquire::default()
    })
}

fn step(operation: TxnOperation) -> TxnStep {
    TxnStep { operation: Some(operation) }
}

/// Applies operations as one entry.
fn all(world: &mut World, operations: impl IntoIterator<Item = Operation>) {
    let envelope = world.envelope(operations.into_iter().map(Command::single).collect());
    world.apply(vec![envelope]);
}

/// Returns a state without any records in memory.
fn cold_world() -> World {
    let mut world = World::new();
    let grants = (1..=LEASES).map(|id| Operation::LeaseGrant(LeaseGrant::new(id, 600_000)));
    all(&mut world, grants);
    let puts = (0..200).flat_map(|i| {
        [
            put(key("plain", i), 0, 0),
            put(key("leased", i), i % LEASES + 1, 0),
            put(key("mortal", i), 0, 5_000),
        ]
    });
    all(&mut world, puts);
    let numbers = (0..50).map(|i| {
        Operation::Increment(Increment { key: key("number", i), delta: 1, ..Increment::default() })
    });
    all(&mut world, numbers);
    let locks = (0..50).flat_map(|i| {
        [acquire(key("lock", i), "a", i % LEASES + 1), acquire(key("lock", i), "b", 0)]
    });
    all(&mut world, locks);
    cold(world)
}

/// A batch that needs records of every kind.
fn batch() -> Vec<Operation> {
    let nested = Txn {
        compares: vec![Compare { key: key("plain", 101), ..exists() }],
        success: vec![
            step(TxnOperation::Get(Get { key: key("plain", 111) })),
            step(TxnOperation::Delete(Delete { key: key("leased", 121), ..Delete::default() })),
        ],
        failure: Vec::new(),
    };
    let range =
        RangeRead { start: key("plain", 130), end: key("plain", 140), ..RangeRead::default() };
    let txn = Txn {
        compares: vec![Compare { key: key("plain", 150), end: key("plain", 160), ..exists() }],
        success: vec![step(TxnOperation::Txn(nested)), step(TxnOperation::Range(range))],
        failure: vec![step(TxnOperation::Get(Get { key: key("plain", 170) }))],
    };
    let delete_range =
        DeleteRange { start: key("leased", 20), end: key("leased", 40), ..DeleteRange::default() };
    vec![
        put(key("plain", 3), 0, 0),
        put(key("leased", 9), 3, 0),
        put(key("fresh", 1), 4, 0),
        Operation::Delete(Delete { key: key("leased", 13), ..Delete::default() }),
        Operation::Increment(Increment { key: key("number", 7), delta: 5, ..Increment::default() }),
        Operation::DeleteRange(delete_range),
        Operation::Txn(txn),
        Operation::Etcd(etcd()),
        Operation::Renew(Renew { leases: vec![5, 6, 99] }),
        Operation::LeaseRevoke(LeaseRevoke { id: 7 }),
        acquire(key("lock", 11), "c", 2),
        Operation::LockRelease(LockRelease {
            name: key("lock", 12),
            owner: "a".into(),
            ..LockRelease::default()
        }),
        Operation::Expire(Expire { keys_max: 1_000 }),
    ]
}

/// An etcd transaction that compares an interval and a key, reads, stores and removes.
fn etcd() -> EtcdTxn {
    let exists = |key, range_end| EtcdCompare {
        key,
        range_end,
        comparison: Comparison::Greater.into(),
        target: Some(EtcdTarget::Version(0)),
    };
    let range =
        EtcdRange { key: key("plain", 70), range_end: key("plain", 75), ..EtcdRange::default() };
    let put =
        EtcdPut { key: key("leased", 61), lease: 5, return_previous: true, ..EtcdPut::default() };
    let delete =
        EtcdDelete { key: key("leased", 64), range_end: key("leased", 66), return_previous: true };
    EtcdTxn {
        compares: vec![
            exists(key("plain", 60), key("plain", 64)),
            exists(key("plain", 180), Bytes::new()),
        ],
        success: vec![
            EtcdOperation::Range(range).into(),
            EtcdOperation::Put(put).into(),
            EtcdOperation::DeleteRange(delete).into(),
        ],
        failure: Vec::new(),
        bulk_keys_max: 0,
    }
}

fn exists() -> Compare {
    use holdfast_kv::command::CompareTarget;
    Compare {
        comparison: Comparison::Greater.into(),
        target: Some(CompareTarget::Version(0)),
        ..Compare::default()
    }
}

/// Appends an entry of `operations` to the log, without applying it.
fn append(world: &mut World, operations: Vec<Operation>) {
    world.clock_ms += 10_000;
    let envelope = world.envelope(operations.into_iter().map(Command::single).collect());
    world.append(Kind::Normal(envelope.encode_to_vec().into()));
}

#[test]
fn apply_reads_nothing_from_the_disk_once_what_is_cold_was_read() {
    let mut world = cold_world();
    append(&mut world, batch());
    let entries = &world.log[world.log.len() - 1..];
    let mut prepared = world.machine.prepare(entries).unwrap();
    let parts = prepared.take_cold(4);
    assert_eq!(parts.len(), 4, "much is cold, and shared among so many");
    for part in parts {
        prepared.warm(part.read().unwrap());
    }
    let any_read = Fault::new(DiskOperation::Read, Effect::Eio).forever();
    let fault = world.disk.inject(any_read);
    let result = world.machine.apply_prepared(prepared, 0).unwrap();
    assert_eq!(world.disk.fault_struck(fault), 0);
    let outcomes: Vec<Outcome> = result.outcomes.into_iter().flatten().flatten().collect();
    let refused = outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Refused(_)));
    assert_eq!(refused.count(), 0, "{outcomes:?}");
    assert!(matches!(outcomes.last(), Some(Outcome::Expired { keys: 200, more: false })));
}

/// Applies a line of a script while nothing is in memory. Returns whether the entry counts as long.
/// Unless it does, apply cannot read the disk.
fn apply_cold(world: &mut World, line: &str) -> bool {
    *world = cold(std::mem::replace(world, World::bare()));
    let envelope = world.envelope(vec![Command::single(operation(line))]);
    world.append(Kind::Normal(envelope.encode_to_vec().into()));
    let mut prepared =
        world.machine.prepare(&world.log[world.log.len() - 1..]).expect("it decodes");
    for part in prepared.take_cold(4) {
        prepared.warm(part.read().expect("the disk works"));
    }
    let is_long = prepared.is_long();
    let any_read = Fault::new(DiskOperation::Read, Effect::Eio).forever();
    if !is_long {
        world.disk.inject(any_read);
    }
    let outcome = &world.machine.apply_prepared(prepared, 0).expect(line).outcomes[0][0][0];
    assert!(matches!(outcome, Outcome::Voted(_) | Outcome::Txn(_)), "{line}: {outcome:?}");
    world.disk.remove_faults();
    is_long
}

#[test]
fn steps_of_a_commit_are_prefetched_or_count_as_long() {
    let mut world = cold_world();
    world.one(operation("configure behaviour=4"));
    let share = "leased/0101.exists=true then incr:number/0007=1 del:leased/0013 \
                 put:plain/0003=1:lease=3 range:leased/0150..leased/0154 else get:plain/0170";
    for line in [
        &format!("prepare 1 {share}"),
        "finish 1 then",
        &format!("decide 2 1 yes {share}"),
        "prepare 3 then range:mortal/0010..mortal/0014",
    ] {
        assert!(!apply_cold(&mut world, line), "{line}");
    }
    world.clock_ms += 10_000;
    assert!(apply_cold(&mut world, "finish 3 then"), "it searches for overdue keys");
    assert!(apply_cold(&mut world, "replay 9 1000 then then get:plain/0001"));
}

#[test]
fn a_batch_comes_out_the_same_whatever_was_read_before_it() {
    let mut hashes = Vec::new();
    for share in [0, 1, 2, 100] {
        let mut world = cold_world();
        append(&mut world, batch());
        let entries = &world.log[world.log.len() - 1..];
        let mut prepared = world.machine.prepare(entries).unwrap();
        for part in prepared.take_cold(4).into_iter().take(share) {
            prepared.warm(part.read().unwrap());
        }
        let result = world.machine.apply_prepared(prepared, 0).unwrap();
        hashes.push((world.reader().state_hash().unwrap(), format!("{:?}", result.outcomes)));
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
}

#[test]
fn a_batch_whose_keys_are_in_memory_has_nothing_to_read() {
    let mut world = World::new();
    all(&mut world, (0..10).map(|i| put(key("plain", i), 0, 0)));
    append(&mut world, vec![put(key("plain", 3), 0, 0), put(key("plain", 99), 0, 0)]);
    let entries = &world.log[world.log.len() - 1..];
    let mut prepared = world.machine.prepare(entries).unwrap();
    assert!(prepared.take_cold(4).is_empty());
}

#[test]
fn a_transaction_that_reads_many_keys_at_an_older_revision_is_long() {
    let mut world = cold_world();
    let (from, upto) = (key("leased", 0), key("plain", 200));
    let range = EtcdRange { key: from, range_end: upto, revision: 2, ..EtcdRange::default() };
    let success = vec![EtcdOperation::Range(range).into()];
    append(&mut world, vec![Operation::Etcd(EtcdTxn { success, ..EtcdTxn::default() })]);
    let entries = &world.log[world.log.len() - 1..];
    let mut prepared = world.machine.prepare(entries).unwrap();
    for part in prepared.take_cold(4) {
        prepared.warm(part.read().unwrap());
    }
    assert!(prepared.is_long());
}

#[test]
fn operations_on_locks_are_long_if_they_meet_many_waiters() {
    let contend = |lock: u64, owner: u64| {
        let (name, owner) = (key("lock", lock), key("owner", owner));
        let (ttl_ms, wait) = (60_000, true);
        Operation::LockAcquire(LockAcquire { name, owner, ttl_ms, wait, ..LockAcquire::default() })
    };
    // Returns whether the batch is long, and whether other threads decode some of its locks.
    let cost = |locks: u64, waiters: u64, operations: u64| {
        let mut world = World::new();
        for lock in 0..locks {
            all(&mut world, (0..waiters).map(|owner| contend(lock, owner)));
        }
        append(&mut world, (0..operations).map(|i| contend(i % locks, 1_000 + i)).collect());
        let mut prepared = world.machine.prepare(&world.log[world.log.len() - 1..]).unwrap();
        (is_long_when_warm(&world), !prepared.take_cold(4).is_empty())
    };
    assert_eq!(cost(1, 1, 40), (false, false));
    assert_eq!(cost(200, 0, 200), (false, false), "free locks");
    assert_eq!(cost(1, 250, 40), (true, false));
    assert_eq!(cost(1, 0, 250), (true, false), "the batch fills the queue");
    assert_eq!(cost(40, 250, 40), (true, true));
}

/// Returns bytes that cannot be compressed, others for each `seed`.
fn noise(seed: u64, length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    holdfast_env::sim::Random::new(seed).fill(&mut bytes);
    bytes.into()
}

/// Returns the same state without any records in memory.
fn cold(world: World) -> World {
    world.flush();
    world.after_power_cut(7)
}

/// Returns a state of `count` keys with values of 1 MiB, without any records in memory.
fn cold_long_values(count: u64) -> World {
    let mut world = World::new();
    for i in 0..count {
        world.one(Put { key: key("long", i), value: noise(i, 1 << 20), ..Put::default() });
    }
    cold(world)
}

/// Whether apply is long for the last entry of the log after all cold records were read.
fn is_long_when_warm(world: &World) -> bool {
    let mut prepared = world.machine.prepare(&world.log[world.log.len() - 1..]).expect("prepare");
    for part in prepared.take_cold(4) {
        prepared.warm(part.read().expect("read"));
    }
    prepared.is_long()
}

fn if_value(i: u64, value: Bytes) -> Operation {
    let condition = Some(Condition::IfValue(value));
    Operation::Put(Put { key: key("long", i), condition, ..Put::default() })
}

#[test]
fn entries_are_long_that_leave_much_to_be_read_by_apply() {
    let mut world = cold_long_values(100);
    let (start, end) = (key("long", 0), key("long", 100));
    let delete_range = DeleteRange { start, end, ..DeleteRange::default() };
    append(&mut world, vec![Operation::DeleteRange(delete_range)]);
    assert!(is_long_when_warm(&world), "few keys, and 100 MiB of values");
    world.log.pop();
    append(&mut world, (0..100).map(|i| if_value(i, "7".into())).collect());
    assert!(is_long_when_warm(&world), "more values than are held");
    world.log.pop();
    append(&mut world, (0..3).map(|i| if_value(i, "7".into())).collect());
    assert!(!is_long_when_warm(&world), "a few values are held");
    world.log.pop();
    let revision = i64::try_from(world.reader().point().revision.0).unwrap();
    let range =
        |i| EtcdRange { key: key("long", i), revision, count_only: true, ..EtcdRange::default() };
    let success = (0..100).map(|i| EtcdOperation::Range(range(i)).into()).collect();
    append(&mut world, vec![Operation::Etcd(EtcdTxn { success, ..EtcdTxn::default() })]);
    assert!(is_long_when_warm(&world), "values at a revision are read by apply");
}

#[test]
fn apply_reads_a_long_value_once_however_many_items_ask_for_it() {
    let mut world = cold_long_values(20);
    world.machine = open_uncached(&world.disk);
    let asked = |i| {
        let key = key("long", i);
        Operation::Increment(Increment { key, delta: 1, ..Increment::default() })
    };
    append(&mut world, (0..20).flat_map(|i| std::iter::repeat_n(asked(i), 50)).collect());
    let entries = &world.log[world.log.len() - 1..];
    let before = world.disk.counters().bytes_read;
    let outcomes = world.machine.apply(entries, 0).unwrap().outcomes;
    let is_refused = |outcome: &Outcome| matches!(outcome, Outcome::Refused(_));
    assert!(outcomes.iter().flatten().flatten().all(is_refused));
    let read = world.disk.counters().bytes_read - before;
    assert!(read < 100 << 20, "{read} bytes for 20 MiB of values");
}

#[test]
fn items_that_take_turns_at_a_few_of_the_longest_values_do_not_read_them_each_time() {
    let mut world = World::new();
    for i in 0..3 {
        world.one(Put { key: key("long", i), value: noise(i, 9 << 20), ..Put::default() });
    }
    let mut world = cold(world);
    let asked = |i: u64| {
        let key = key("long", i % 3);
        Operation::Increment(Increment { key, delta: 1, ..Increment::default() })
    };
    append(&mut world, (0..60).map(asked).collect());
    let entries = &world.log[world.log.len() - 1..];
    let before = world.disk.counters().bytes_read;
    world.machine.apply(entries, 0).unwrap();
    let read = world.disk.counters().bytes_read - before;
    assert!(read < 100 << 20, "{read} bytes for 27 MiB of values");
}

/// Returns the bytes that apply reads for operations that ask for entries of 20 MiB, and the hash
/// of the state after them.
fn asked_for_long_values(is_answered: bool) -> (u64, u64) {
    let mut world = cold_long_values(20);
    world.machine = open_uncached(&world.disk);
    let asked = |i: u64| {
        let (key, return_previous) = (key("long", i), true);
        let if_absent = Some(Condition::IfAbsent(()));
        match i % 3 {
            0 => Operation::Put(Put { key, return_previous, ..Put::default() }),
            1 => Operation::Put(Put { key, condition: if_absent, ..Put::default() }),
            _ => Operation::Delete(Delete { key, return_previous, condition: None }),
        }
    };
    append(&mut world, (0..20).map(asked).collect());
    let entries = &world.log[world.log.len() - 1..];
    let before = world.disk.counters().bytes_read;
    let prepared = match is_answered {
        true => world.machine.prepare(entries),
        false => world.machine.prepare_without_responses(entries),
    };
    let prepared = prepared.expect("a command");
    world.machine.apply_prepared(prepared, 0).expect("a healthy disk");
    let read = world.disk.counters().bytes_read - before;
    (read, world.reader().state_hash().expect("a healthy disk"))
}

#[test]
fn a_replica_that_answers_no_callers_reads_no_long_values_for_them() {
    let (for_answers, state) = asked_for_long_values(true);
    let (read, same_state) = asked_for_long_values(false);
    assert_eq!(same_state, state);
    // Versions are stored with their values, so each value is read once for its version.
    assert!(for_answers > 35 << 20, "{for_answers} bytes, and the answers need each once more");
    assert!(read < 25 << 20, "{read} bytes");
}

/// Returns a state of 20 keys with long values, some with a lease or a TTL, and of `leased` other
/// keys with a lease.
fn long_values(leased: u64) -> World {
    let mut world = World::new();
    world.one(LeaseGrant::new(7, 600_000));
    all(&mut world, (0..leased).map(|i| put(key("leased", i), 7, 0)));
    let value = Bytes::from(vec![7; 100 << 10]);
    for (i, (lease, ttl_ms)) in (0..20).zip([(7, 0), (0, 0), (0, 600_000)].into_iter().cycle()) {
        let (key, value) = (key("long", i), value.clone());
        world.one(Put { key, value, lease, ttl_ms, ..Put::default() });
    }
    world
}

/// Applies an entry like a replica: what is cold is read before.
fn apply_prepared(world: &mut World, operation: &Operation) -> PerEntry<PerCommand<Vec<Outcome>>> {
    append(world, vec![operation.clone()]);
    let mut prepared =
        world.machine.prepare(&world.log[world.log.len() - 1..]).expect("it is read");
    for part in prepared.take_cold(4) {
        prepared.warm(part.read().expect("it is read"));
    }
    world.machine.apply_prepared(prepared, 0).expect("it is applied").outcomes
}

fn etcd_removal(key: Bytes, range_end: Bytes) -> Operation {
    let delete = EtcdDelete { key, range_end, return_previous: false };
    let success = vec![EtcdOperation::DeleteRange(delete).into()];
    Operation::Etcd(EtcdTxn { success, ..EtcdTxn::default() })
}

#[test]
fn removals_come_out_the_same_whether_long_values_are_in_memory_or_on_the_disk() {
    let (start, end) = (key("long", 0), key("long", 20));
    let range = DeleteRange { start: start.clone(), end: end.clone(), return_previous: false };
    let success = vec![step(TxnOperation::DeleteRange(range.clone()))];
    let removals = [
        Operation::DeleteRange(range),
        Operation::Txn(Txn { success, ..Txn::default() }),
        etcd_removal(start.clone(), end),
        etcd_removal(start, Bytes::new()),
        Operation::LeaseRevoke(LeaseRevoke { id: 7 }),
    ];
    for removal in removals {
        let (mut in_memory, mut on_disk) = (long_values(0), cold(long_values(0)));
        let outcomes = apply_prepared(&mut on_disk, &removal);
        assert_eq!(outcomes, apply_prepared(&mut in_memory, &removal));
        let hash = |world: &World| world.reader().state_hash().unwrap();
        assert_eq!(hash(&on_disk), hash(&in_memory), "{removal:?}");
    }
}

#[test]
fn the_end_of_a_lease_reads_no_long_values() {
    let mut world = cold(long_values(0));
    let is_blob_file = |path: &Path| path.extension().is_some_and(|ending| ending == "blob");
    let any_read = Fault::new(DiskOperation::Read, Effect::Eio).on(is_blob_file).forever();
    let fault = world.disk.inject(any_read);
    apply_prepared(&mut world, &Operation::LeaseRevoke(LeaseRevoke { id: 7 }));
    assert_eq!(world.disk.fault_struck(fault), 0);
}

#[test]
fn a_removed_key_with_a_long_value_leaves_its_lease_however_many_others_have_one() {
    let mut world = cold(long_values(200));
    apply_prepared(&mut world, &etcd_removal(key("long", 0), Bytes::new()));
    let attached = world.reader().lease(LeaseId(7)).unwrap().map(|lease| lease.attached);
    assert_eq!(attached, Some(200 + 6));
}

#[test]
fn removals_read_little_more_than_what_they_remove_however_many_other_keys_have_a_lease() {
    let mut world = World::new();
    world.one(LeaseGrant::new(7, 600_000));
    all(&mut world, (0..200).map(|i| put(noise(i, 4_000), 7, 0)));
    for i in 0..128 {
        world.one(Put { key: key("long", i), value: noise(i, 33 << 10), ..Put::default() });
    }
    let mut world = cold(world);
    world.machine = open_uncached(&world.disk);
    let delete = |i| EtcdDelete { key: key("long", i), ..EtcdDelete::default() };
    let success = (0..128).map(|i| EtcdOperation::DeleteRange(delete(i)).into()).collect();
    append(&mut world, vec![Operation::Etcd(EtcdTxn { success, ..EtcdTxn::default() })]);
    let entries = &world.log[world.log.len() - 1..];
    let before = world.disk.counters().bytes_read;
    let outcomes = world.machine.apply(entries, 0).unwrap().outcomes;
    assert!(matches!(outcomes[0][0][0], Outcome::Etcd(_)), "{outcomes:?}");
    let read = world.disk.counters().bytes_read - before;
    assert!(read < 30 << 20, "{read} bytes for 4 MiB of values");
}

#[test]
fn entries_that_look_at_very_many_keys_are_heavy_and_a_revoke_of_a_lease_that_is_gone_is_not() {
    let mut world = World::new();
    world.one(LeaseGrant::new(7, 60_000));
    for part in 0..12_u64 {
        let put = |i| put(key("many", 1_000 * part + i), 7, 0);
        all(&mut world, (0..1_000).map(put));
    }
    let revoke = Operation::LeaseRevoke(LeaseRevoke { id: 7 });
    let is_heavy = |world: &World| {
        let entries = &world.log[world.log.len() - 1..];
        let mut prepared = world.machine.prepare(entries).expect("prepare");
        for part in prepared.take_cold(4) {
            prepared.warm(part.read().expect("read"));
        }
        prepared.is_heavy()
    };
    append(&mut world, vec![revoke.clone()]);
    assert!(is_heavy(&world));
    world.log.pop();
    world.one(LeaseRevoke { id: 7 });
    append(&mut world, vec![revoke]);
    assert!(!is_heavy(&world), "what was attached to it is not walked over again");
}

#[test]
fn etcds_removal_of_what_is_gone_already_is_not_long_again() {
    let mut world = World::new();
    all(&mut world, (0..2_000).map(|i| put(key("many", i), 0, 0)));
    let (first, end) = (key("many", 0), key("many", 5_000));
    let delete = EtcdDelete { key: first, range_end: end, ..EtcdDelete::default() };
    let success = vec![EtcdOperation::DeleteRange(delete).into()];
    let removal = Operation::Etcd(EtcdTxn { success, ..EtcdTxn::default() });
    append(&mut world, vec![removal.clone()]);
    assert!(is_long_when_warm(&world));
    world.log.pop();
    world.one(removal.clone());
    append(&mut world, vec![removal]);
    assert!(!is_long_when_warm(&world));
}

#[test]
fn a_repeat_whose_answer_needs_an_older_version_is_long() {
    let client = Bytes::from_static(&[7; 16]);
    let replace = Put { key: "k".into(), return_previous: true, ..Put::default() };
    let get = step(TxnOperation::Get(Get { key: "k".into() }));
    let operations = [
        (Operation::Put(Put { key: "k".into(), ..Put::default() }), false),
        (Operation::Put(replace), true),
        (Operation::Txn(Txn { success: vec![get], ..Txn::default() }), true),
    ];
    for (operation, is_long) in operations {
        let mut world = World::new();
        world.one(SessionOpen::new(client.clone()));
        world.one(put("k".into(), 0, 0));
        let command = Command {
            session: Some(SessionTag { client: client.clone(), watermark: 0 }),
            items: vec![Item { seq: 1, operation: Some(operation) }],
            ..Command::default()
        };
        for expected in [false, is_long] {
            let envelope = world.envelope(vec![command.clone()]);
            world.append(Kind::Normal(envelope.encode_to_vec().into()));
            let entries = &world.log[world.log.len() - 1..];
            let prepared = world.machine.prepare(entries).unwrap();
            assert_eq!(prepared.is_long(), expected, "{command:?}");
            world.machine.apply_prepared(prepared, 0).unwrap();
        }
    }
}
