//! Queries of several records see one state, while another thread applies and flushes entries.

use bytes::Bytes;
use holdfast_kv::Reader;
use holdfast_kv::command::{Command, LeaseGrant, LeaseRevoke, LockAcquire, Put};
use holdfast_model::LeaseId;

use crate::world::World;

/// Changes during each test.
const ROUNDS: u64 = 4_000;

/// Repeats `query` while another thread calls `change` with 1, 2 and so on.
fn race(mut world: World, change: impl Fn(&mut World, u64) + Send, query: impl Fn(&Reader)) {
    let reader = world.reader();
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || {
            for round in 1..=ROUNDS {
                change(&mut world, round);
                if round.is_multiple_of(500) {
                    world.flush();
                }
            }
        });
        while !writer.is_finished() {
            query(&reader);
        }
    });
    query(&reader);
}

#[test]
fn lock_that_is_handed_over_always_has_a_holder() {
    let queue = |world: &mut World, lease: u64| {
        let (name, owner) = ("lock".into(), lease.to_string().into());
        let acquire = LockAcquire { name, owner, lease, wait: true, ..LockAcquire::default() };
        world.command(Command::batch([LeaseGrant::new(lease, 60_000).into(), acquire.into()]));
    };
    let mut world = World::new();
    queue(&mut world, 1);
    let hand_over = |world: &mut World, id| {
        queue(world, id + 1);
        world.one(LeaseRevoke { id });
    };
    race(world, hand_over, |reader| {
        assert!(reader.lock(&"lock".into()).unwrap().is_held());
        assert_eq!(reader.locks(&Bytes::new(), &Bytes::new(), 9).unwrap().len(), 1);
    });
}

#[test]
fn lease_whose_keys_are_exchanged_always_lists_as_many() {
    let put = |key: String, lease| Put { key: key.into(), lease, ..Put::default() }.into();
    let mut world = World::new();
    world.one(LeaseGrant::new(1, 60_000));
    world.command(Command::batch((0..1_000).map(|n| put(format!("m{n}"), 1))));
    // Either the first or the last key is attached.
    let exchange = |world: &mut World, round: u64| {
        world.command(Command::batch([put("a".into(), round % 2), put("z".into(), 1 - round % 2)]));
    };
    exchange(&mut world, 0);
    race(world, exchange, |reader| {
        let (lease, keys) = reader.lease_with_keys(LeaseId(1), usize::MAX).unwrap().unwrap();
        assert_eq!((lease.attached, keys.len()), (1_001, 1_001));
    });
}
