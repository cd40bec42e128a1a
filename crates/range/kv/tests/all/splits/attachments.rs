//! No split separates a lock from its lease, nor a key before apply version 5.

use holdfast_kv::command::{
    Delete, Expire, Import, KeyVersion, LeaseRevoke, LockAcquire, LockRelease,
    REMOTE_LEASES_APPLY_VERSION, Resume, Suspend, Txn, TxnOperation,
};

use super::*;

const NOT_FOUND: Outcome = Outcome::Refused(Refusal::LeaseNotFound);

/// Returns the configuration of a range that may split, but keeps keys with their leases.
fn binding(span: Span) -> Configure {
    splittable(span).with_apply_version(REMOTE_LEASES_APPLY_VERSION - 1)
}

fn binding_range(span: Span) -> World {
    let mut world = World::bare();
    world.one(binding(span));
    world
}

fn leased(key: &str, lease: LeaseId) -> Put {
    Put { lease: lease.0, ..put(key) }
}

fn acquire(name: &str, owner: &'static str, lease: LeaseId) -> LockAcquire {
    let (name, owner) = (name.to_owned().into(), owner.into());
    LockAcquire { name, owner, lease: lease.0, wait: true, ..LockAcquire::default() }
}

fn txn(puts: impl IntoIterator<Item = Put>) -> Txn {
    let success = puts.into_iter().map(|put| TxnOperation::Put(put).into()).collect();
    Txn { success, ..Txn::default() }
}

/// Returns the eighth of the ring that holds [`HIGH`], and other keys in it.
fn last_eighth() -> (Span, Vec<String>) {
    let eighth = Span::split_ring(8)[7];
    (eighth, keys_in(eighth).take(3).collect())
}

fn assert_loose(world: &mut World, count: u64) {
    assert_eq!(world.reader().loose_attachments(), count);
    if count > 0 {
        let planned = plan(world, 9);
        assert_eq!(obstacle(world, &planned), SplitObstacle::LooseAttachments { count });
    }
}

#[test]
fn range_that_may_split_attaches_only_within_an_eighth() {
    let mut world = binding_range(Span::ALL);
    let lease = grant(&mut world, HIGH);
    assert_eq!(world.one(leased(LOW, lease)), NOT_FOUND);
    assert_eq!(world.one(txn([leased(LOW, lease)])), NOT_FOUND);
    assert_eq!(world.one(acquire(LOW, "me", lease)), NOT_FOUND);
    assert!(matches!(world.one(leased(&last_eighth().1[0], lease)), Outcome::Applied(_)));
}

#[test]
fn loose_attachment_delays_only_the_split_of_its_eighth() {
    let (mut world, (eighth, keys)) = (binding_range(Span::ALL), last_eighth());
    let lease = grant(&mut world, HIGH);
    world.one(leased(&keys[0], lease));
    world.one(leased("{a}tight", lease));
    for child in 2..5 {
        let upper = split(&mut world, child);
        assert_loose(&mut world, 0);
        world = upper;
    }
    assert_eq!(world.reader().range_config().unwrap().span, eighth);
    assert_loose(&mut world, 1);
    world.one(Delete { key: keys[0].clone().into(), ..Delete::default() });
    split(&mut world, 5);
}

#[test]
fn count_follows_keys_locks_rollbacks_and_the_end_of_a_lease() {
    let (eighth, keys) = last_eighth();
    for is_revoked in [true, false] {
        let mut world = binding_range(eighth);
        let lease = grant(&mut world, HIGH);
        world.one(txn([leased(&keys[0], lease), leased(&keys[1], lease)]));
        world.one(leased(&keys[0], lease));
        world.one(acquire(&keys[0], "holder", lease));
        world.one(acquire(&keys[0], "waiter", lease));
        world.one(acquire(&keys[1], "holder", lease));
        assert_loose(&mut world, 4);
        let missing = LeaseId(lease.0 + 1);
        assert_eq!(world.one(txn([leased(&keys[2], lease), leased(HIGH, missing)])), NOT_FOUND);
        world.one(put(&keys[1]));
        let (name, owner) = (keys[1].clone().into(), "holder".into());
        world.one(LockRelease { name, owner, ..LockRelease::default() });
        world.flush();
        let mut world = world.after_power_cut(1);
        assert_loose(&mut world, 2);

        // Its count shows if the end of the other lease subtracts too much.
        world.clock_ms += 30_000;
        let other = grant(&mut world, &keys[1]);
        world.one(leased(&keys[2], other));
        world.clock_ms += 30_000;
        match is_revoked {
            true => world.one(LeaseRevoke { id: lease.0 }),
            false => world.one(Expire { keys_max: 100 }),
        };
        assert_loose(&mut world, 1);
    }
}

#[test]
fn attachments_from_before_splits_were_allowed_are_counted() {
    let mut world = World::new();
    let lease = grant(&mut world, HIGH);
    world.one(leased(LOW, lease));
    world.one(acquire(LOW, "me", lease));
    world.one(leased(HIGH, lease));
    for _ in 0..2 {
        world.one(binding(Span::ALL).with_may_split(false));
        assert_loose(&mut world, 0);
        world.one(binding(Span::ALL));
        assert_loose(&mut world, 2);
    }
    assert!(matches!(world.one(leased(LOW, lease)), Outcome::Applied(_)), "it is not a new one");
    world.one(LeaseRevoke { id: lease.0 });
    split(&mut world, 2);
}

#[test]
fn import_may_cross_eighths_and_is_counted() {
    let mut world = binding_range(Span::ALL);
    let lease_id = grant(&mut world, HIGH).0;
    world.one(Suspend { order: 1 });
    let (key, revision) = (LOW.into(), 5);
    let version =
        KeyVersion { key, revision, create_revision: 5, version: 1, lease_id, ..<_>::default() };
    world.one(Import { cursor: "1".into(), versions: vec![version], ..Import::default() });
    world.one(Resume { order: 1 });
    assert_eq!(keys(&world), [LOW]);
    assert_loose(&mut world, 1);
}

#[test]
fn from_apply_version_5_only_locks_stay_with_their_lease() {
    let (eighth, keys) = last_eighth();
    let mut world = binding_range(eighth);
    let lease = grant(&mut world, HIGH);
    world.one(leased(&keys[0], lease));
    world.one(acquire(&keys[0], "me", lease));
    assert_loose(&mut world, 2);
    world.one(splittable(eighth));
    assert_loose(&mut world, 1);
    world.one(leased(&keys[1], lease));
    world.one(put(&keys[0]));
    assert_loose(&mut world, 1);
    let (name, owner) = (keys[0].clone().into(), "me".into());
    world.one(LockRelease { name, owner, ..LockRelease::default() });
    split(&mut world, 2);
}

#[test]
fn from_apply_version_5_a_key_but_no_lock_joins_a_lease_of_another_eighth() {
    let mut world = range_with(Span::ALL);
    let lease = grant(&mut world, HIGH);
    assert!(matches!(world.one(leased(LOW, lease)), Outcome::Applied(_)));
    assert_eq!(world.one(acquire(LOW, "me", lease)), NOT_FOUND);
    split(&mut world, 2);
    assert_eq!(world.one(leased(LOW, lease)), wrong_span(2), "it needs a transaction now");
}
