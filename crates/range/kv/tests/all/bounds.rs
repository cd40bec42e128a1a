//! Every limit is enforced, with an answer that reports it.

use bytes::Bytes;
use holdfast_kv::command::*;
use holdfast_kv::{Event, Mutation, Operation, Outcome, Previous, Refusal};
use holdfast_model::limits::{
    BATCH_OPERATIONS_MAX, RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX, SESSION_UNACKNOWLEDGED_MAX,
    SESSIONS_PER_RANGE_MAX,
};
use holdfast_model::{ClientId, Span};

use crate::splits::{split, splittable};
use crate::world::World;

/// Runs `count` operations, with the largest allowed batch per command.
fn run(world: &mut World, count: usize, operation: impl Fn(usize) -> Operation) {
    for from in (0..count).step_by(BATCH_OPERATIONS_MAX) {
        let to = count.min(from + BATCH_OPERATIONS_MAX);
        let outcomes = world.command(Command::batch((from..to).map(&operation)));
        assert!(outcomes.iter().all(|o| !matches!(o, Outcome::Refused(_))), "{:?}", outcomes[0]);
    }
}

fn key(at: usize) -> Bytes {
    format!("k{at:06}").into()
}

#[test]
fn a_range_delete_stops_at_its_bound_and_one_in_a_transaction_is_refused() {
    let mut world = World::new();
    let limit = RANGE_DELETE_KEYS_MAX as u64;
    run(&mut world, RANGE_DELETE_KEYS_MAX + 1, |at| {
        Operation::Put(Put { key: key(at), ..Put::default() })
    });
    let all = DeleteRange::default();
    let success = vec![TxnOperation::DeleteRange(all.clone()).into()];
    let refused = world.one(Txn { success, ..Txn::default() });
    assert_eq!(refused, Outcome::Refused(Refusal::TooManyKeys { limit }));
    let before = world.reader().point().revision;
    let Outcome::Applied(first) = world.one(all.clone()) else { panic!("not applied") };
    assert_eq!((first.count, first.more, first.revision.0), (limit, true, before.0 + 1));
    // This key is in the removed interval, which the next removal skips otherwise.
    world.one(Put { key: key(5), ..Put::default() });
    let Outcome::Applied(second) = world.one(all) else { panic!("not applied") };
    assert_eq!((second.count, second.more, second.revision.0), (2, false, before.0 + 3));
}

#[test]
fn a_lease_takes_no_more_keys_than_a_revoke_removes() {
    let mut world = World::new();
    world.one(LeaseGrant::new(1, 60_000));
    let put = |at| Put { key: key(at), lease: 1, ..Put::default() };
    run(&mut world, RANGE_DELETE_KEYS_MAX, |at| Operation::Put(put(at)));
    let limit = RANGE_DELETE_KEYS_MAX as u64;
    let full = Outcome::Refused(Refusal::LeaseFull { limit });
    assert_eq!(world.one(put(RANGE_DELETE_KEYS_MAX)), full);
    assert!(matches!(world.one(put(0)), Outcome::Applied(_)), "it is attached already");
    let Outcome::Lease(ended) = world.one(LeaseRevoke { id: 1 }) else { panic!("not revoked") };
    assert_eq!(ended.keys_removed, limit);
}

#[test]
fn a_session_has_a_bounded_number_of_unanswered_operations() {
    let mut world = World::new();
    let client = ClientId(1);
    world.one(SessionOpen::new(Bytes::copy_from_slice(&client.to_bytes())));
    let put = |at: u64| {
        let key = Bytes::from(format!("k{at}"));
        Command::single(Put { key, ..Put::default() })
    };
    for seq in 1..=SESSION_UNACKNOWLEDGED_MAX as u64 {
        let outcome = world.command(put(seq).in_session(client, 1, seq)).remove(0);
        assert!(matches!(outcome, Outcome::Applied(_)));
    }
    let limit = SESSION_UNACKNOWLEDGED_MAX as u64;
    let next = limit + 1;
    let refused = world.command(put(next).in_session(client, 1, next)).remove(0);
    assert_eq!(refused, Outcome::Refused(Refusal::SessionUnanswered { limit }));
    let retried = world.command(put(7).in_session(client, 1, 7)).remove(0);
    assert!(matches!(retried, Outcome::Applied(_)), "a retry needs no room");
    let admitted = world.command(put(next).in_session(client, 2, next)).remove(0);
    assert!(matches!(admitted, Outcome::Applied(_)), "a raised watermark makes room");
}

#[test]
fn a_full_session_table_refuses_open_and_keeps_the_living() {
    let mut world = World::new();
    let client = |at: usize| Bytes::copy_from_slice(&ClientId(at as u128).to_bytes());
    run(&mut world, SESSIONS_PER_RANGE_MAX, |at| {
        Operation::SessionOpen(SessionOpen::new(client(at)))
    });
    let limit = SESSIONS_PER_RANGE_MAX as u64;
    let refused = world.one(SessionOpen::new(client(SESSIONS_PER_RANGE_MAX)));
    assert_eq!(refused, Outcome::Refused(Refusal::SessionTableFull { limit }));
    let first = world.one(SessionKeepAlive { client: client(0), watermark: 0 });
    assert!(matches!(first, Outcome::Session { .. }));

    // The range has room for more once all its replicas know that.
    let open = |world: &mut World, more| {
        world.one(SessionOpen::new(client(SESSIONS_PER_RANGE_MAX + more)))
    };
    world.one(splittable(Span::ALL).with_apply_version(SPLITS_APPLY_VERSION));
    assert_eq!(open(&mut world, 0), refused);
    world.one(splittable(Span::ALL));
    assert!(matches!(open(&mut world, 0), Outcome::Session { .. }));
    world.one(splittable(Span::ALL).with_may_split(false));
    assert!(matches!(open(&mut world, 1), Outcome::Session { .. }), "the limit never falls");
}

#[test]
fn a_session_has_the_unanswered_operations_of_eight_ranges_before_and_after_a_split() {
    let mut world = World::bare();
    world.one(splittable(Span::ALL));
    let client = ClientId(1);
    world.one(SessionOpen::new(Bytes::copy_from_slice(&client.to_bytes())));
    // The key is in the upper half.
    let put = Command::single(Put { key: "a".into(), ..Put::default() });
    let limit = 8 * SESSION_UNACKNOWLEDGED_MAX as u64;
    for seq in 1..=limit {
        if seq == limit {
            world = split(&mut world, 2);
        }
        let outcome = world.command(put.clone().in_session(client, 1, seq)).remove(0);
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }
    let refused = world.command(put.in_session(client, 1, limit + 1)).remove(0);
    assert_eq!(refused, Outcome::Refused(Refusal::SessionUnanswered { limit }));
}

#[test]
fn a_lock_has_a_bounded_queue_from_which_the_dead_are_dropped() {
    let mut world = World::new();
    let acquire = |owner: String, ttl_ms| LockAcquire {
        name: "l".into(),
        owner: owner.into(),
        ttl_ms,
        wait: true,
        ..LockAcquire::default()
    };
    world.one(acquire("holder".into(), 60_000));
    run(&mut world, LOCK_WAITERS_MAX, |at| {
        Operation::LockAcquire(acquire(at.to_string(), if at == 5 { 1_000 } else { 30_000 }))
    });
    let limit = LOCK_WAITERS_MAX as u64;
    let full = Outcome::Refused(Refusal::LockQueueFull { limit });
    assert_eq!(world.one(acquire("late".into(), 30_000)), full);
    world.clock_ms += 1_000;
    assert!(matches!(world.one(acquire("late".into(), 30_000)), Outcome::Lock(_)));
    assert_eq!(world.one(acquire("later".into(), 30_000)), full);
}

#[test]
fn results_of_a_transaction_are_bounded_in_bytes() {
    let mut world = World::new();
    let value = Bytes::from(vec![7; 10 << 20]);
    for name in ["a", "b"] {
        world.one(Put { key: name.into(), value: value.clone(), ..Put::default() });
    }
    let get = |key: &'static str| TxnOperation::Get(Get { key: key.into() }).into();
    let one = world.one(Txn { success: vec![get("a")], ..Txn::default() });
    assert!(matches!(one, Outcome::Txn(_)));
    let both = world.one(Txn { success: vec![get("a"), get("b")], ..Txn::default() });
    assert!(matches!(both, Outcome::Refused(Refusal::ResultTooLarge { .. })));
}

#[test]
fn one_expire_handles_no_more_than_it_may() {
    let mut world = World::new();
    run(&mut world, 2_500, |at| {
        Operation::Put(Put { key: key(at), ttl_ms: 1_000, ..Put::default() })
    });
    world.clock_ms += 1_000;
    let mut left = 2_500;
    while left > 0 {
        let keys = left.min(1_000);
        left -= keys;
        let outcome = world.one(Expire { keys_max: 1_000 });
        assert_eq!(outcome, Outcome::Expired { keys, more: left > 0 });
    }
    assert_eq!(world.reader().next_due_ms().unwrap(), None);
}

/// Returns a world of `keys` keys with a value of 1 MiB, the first half attached to lease 1.
fn heavy_world(keys: usize) -> World {
    let mut world = World::new();
    world.one(LeaseGrant::new(1, 60_000));
    let value = Bytes::from(vec![7; 1 << 20]);
    for at in 0..keys {
        let lease = u64::from(at < keys / 2);
        world.one(Put { key: key(at), value: value.clone(), lease, ..Put::default() });
    }
    world
}

#[test]
fn long_values_are_not_held_while_their_keys_are_changed() {
    let mut world = heavy_world(20);
    let delete = |at| Operation::Delete(Delete { key: key(at), ..Delete::default() });
    let put = |at| Operation::Put(Put { key: key(at), ..Put::default() });
    let changes = [
        Command::batch((10..15).map(delete)),
        Command::batch((15..20).map(put)),
        Command::single(LeaseRevoke { id: 1 }),
    ];
    for command in changes {
        let envelope = world.envelope(vec![command]);
        let events = world.apply(vec![envelope]).events;
        let changed = events.len();
        let held = Event::weight_of(&events);
        assert!(changed >= 5 && held < 100_000, "{held} bytes for {changed} changes");
        let first = &events[0];
        let previous = world.reader().previous(first).unwrap().expect("a version before");
        assert_eq!(previous.value.len(), 1 << 20, "watchers can still read it");
    }
}

#[test]
fn the_answer_of_a_batch_is_bounded_in_bytes() {
    let told = |outcomes: &[Outcome]| {
        let entry = |outcome: &Outcome| match outcome {
            Outcome::ConditionFailed { current } => current.clone(),
            Outcome::Applied(mutation) => mutation.previous.clone(),
            _ => None,
        };
        outcomes.iter().filter_map(entry).map(|entry| entry.weight()).sum::<usize>()
    };
    let mut world = heavy_world(20);
    let condition = Some(Condition::IfAbsent(()));
    let put = |at| Put { key: key(at), condition: condition.clone(), ..Put::default() };
    let outcomes = world.command(Command::batch((0..20).map(|at| Operation::Put(put(at)))));
    assert!((8 << 20..=REQUEST_BYTES_MAX).contains(&told(&outcomes)));
    let limit = REQUEST_BYTES_MAX as u64;
    let refused = Outcome::Refused(Refusal::ResultTooLarge { limit });
    assert_eq!(outcomes[19], refused, "no entry would mean a missing key");
    let delete = |at| Delete { key: key(at), return_previous: true, ..Delete::default() };
    let outcomes = world.command(Command::batch((0..20).map(|at| Operation::Delete(delete(at)))));
    assert!((8 << 20..=REQUEST_BYTES_MAX).contains(&told(&outcomes)));
    assert!(outcomes.iter().all(|outcome| matches!(outcome, Outcome::Applied(m) if m.count == 1)));
}

#[test]
fn short_values_are_held_up_to_a_bound_while_their_keys_are_changed() {
    const VALUE_BYTES: usize = 32_000;
    let mut world = World::new();
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    for from in (0..2_000).step_by(100) {
        let put = |at| Operation::Put(Put { key: key(at), value: value.clone(), ..Put::default() });
        world.command(Command::batch((from..from + 100).map(put)));
    }
    let delete = |at| {
        let return_previous = at % 100 == 99;
        Operation::Delete(Delete { key: key(at), return_previous, ..Delete::default() })
    };
    let command = |from| Command::batch((from..from + 100).map(delete));
    let envelope = world.envelope((0..2_000).step_by(100).map(command).collect());
    let result = world.apply(vec![envelope]);
    let held = Event::weight_of(&result.events);
    assert!(held < 16 << 20, "{held} bytes");
    for outcome in result.outcomes[0].iter().map(|outcomes| &outcomes[99]) {
        let Outcome::Applied(Mutation { previous: Some(previous), .. }) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(previous.value, value, "callers are told what they asked for");
    }
    let last = result.events.last().unwrap();
    let previous = world.reader().previous(last).unwrap().expect("a version before");
    assert_eq!(previous.value, value, "watchers can still read it");
}

#[test]
fn a_short_previous_value_keeps_no_block_in_memory() {
    let put = |key: &'static str, bytes| Put {
        key: key.into(),
        value: vec![7; bytes].into(),
        ..Put::default()
    };
    for (bytes, is_cached) in [(1_100, false), (1_100, true), (2 << 10, false), (2 << 10, true)] {
        let mut world = World::new();
        world.command(Command::batch(["a", "b"].map(|key| put(key, bytes).into())));
        world.flush();
        let mut world = world.after_power_cut(1);
        if is_cached {
            world.one(put("b", bytes));
        }
        let envelope = world.envelope(vec![Command::single(put("a", 1))]);
        let envelope = prost::Message::encode_to_vec(&envelope);
        world.append(holdfast_kv::Kind::Normal(envelope.into()));
        let mut prepared = world.machine.prepare(&world.log[world.log.len() - 1..]).unwrap();
        let cold = prepared.take_cold(1);
        assert_eq!(cold.is_empty(), is_cached);
        cold.into_iter().for_each(|part| prepared.warm(part.read().unwrap()));
        let events = world.machine.apply_prepared(prepared, 0).unwrap().events;
        let Previous::Loaded(Some(previous)) = &events[0].previous else { panic!("{events:?}") };
        assert_eq!(previous.value.len(), bytes);
        assert!(previous.value.is_unique(), "{bytes} bytes, cached: {is_cached}");
    }
}
