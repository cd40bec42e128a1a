//! No result and no digest depends on whether a foreign record is still stored.

use std::ops::Bound;
use std::sync::Mutex;

use holdfast_kv::command::{
    Delete, DeleteRange, Expire, LeaseRevoke, LockAcquire, LockRelease, RangeRead, Renew,
    SessionOpen, Suspend, Txn, TxnOperation,
};
use holdfast_kv::{At, BackupPart, BackupRequest, Command, Error, Operation};
use holdfast_lsm::Family;
use holdfast_model::{ClientId, Revision};
use proptest::prelude::*;

use super::*;
use crate::stream::cases;

const TAGS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn stored(world: &World, family: Family) -> usize {
    let (engine, all) = (world.machine.engine(), (Bound::Unbounded, Bound::Unbounded));
    engine.scan(family, all, engine.read_point(), false).expect("scan").count()
}

/// Returns a parent whose upper half had a key with a TTL, a lease with a key, and a lock.
fn parent_of_everything() -> World {
    let mut parent = range_with(Span::ALL);
    let lease = grant(&mut parent, HIGH).0;
    parent.one(Put { ttl_ms: 5_000, ..put(HIGH) });
    parent.one(Put { lease, ..put("{a}leased") });
    let (name, owner) = (HIGH.into(), "me".into());
    parent.one(LockAcquire { name, owner, ttl_ms: 5_000, ..LockAcquire::default() });
    split(&mut parent, 2);
    parent
}

#[test]
fn foreign_records_of_all_families_are_hidden_and_then_dropped() {
    let mut parent = parent_of_everything();
    let families = [Family::Data, Family::Expiry, Family::Lease, Family::Lock];
    assert_eq!(families.map(|family| stored(&parent, family)), [2, 3, 2, 1]);
    let (reader, lease) = (parent.reader(), lease_of(HIGH));
    let is_refused = |error| matches!(error, Some(Error::WrongSpan { epoch: RangeEpoch(2) }));
    assert!(is_refused(reader.lease(lease).err()) && is_refused(reader.lease_cached(lease).err()));
    assert!(is_refused(reader.lease_keys(lease, &Bytes::new(), 9).err()));
    assert!(is_refused(reader.lease_owner(lease).err()));
    assert!(is_refused(reader.lock(&HIGH.into()).err()));
    assert_eq!(reader.leases(LeaseId(0), 9).unwrap(), []);
    assert_eq!(reader.next_due_ms().unwrap(), None);
    let attached = parent.one(Put { lease: lease.0, ..put(LOW) });
    assert_eq!(attached, wrong_span(2));
    assert!(matches!(parent.one(Suspend { order: 1 }), Outcome::Filled { is_empty: true, .. }));

    let before = fingerprint(&parent);
    parent.flush();
    assert_eq!(families.map(|family| stored(&parent, family)), [0; 4]);
    assert_eq!(fingerprint(&parent), before);
}

#[test]
fn foreign_entries_do_not_count_towards_the_limit_of_expire() {
    let mut parent = parent_of_everything();
    parent.one(Put { ttl_ms: 6_000, ..put(LOW) });
    parent.clock_ms += 100_000;
    assert_eq!(parent.one(Expire { keys_max: 1 }), Outcome::Expired { keys: 1, more: false });
}

#[test]
fn long_run_of_foreign_entries_is_due_only_once() {
    let mut parent = range_with(Span::ALL);
    let doomed =
        |number: u64| Put { ttl_ms: 5_000 + number, ..put(&format!("{{a}}{number}")) }.into();
    parent.command(Command::batch((0..2_000).map(doomed)));
    parent.one(Put { ttl_ms: 50_000, ..put(LOW) });
    split(&mut parent, 2);
    let early_ms = parent.reader().next_due_ms().unwrap().unwrap();
    assert!((6_000..8_000).contains(&early_ms), "the search gives up at {early_ms}");
    parent.clock_ms = 9_000;
    assert_eq!(parent.one(Expire { keys_max: 1 }), Outcome::Expired { keys: 0, more: false });
    assert_eq!(parent.reader().next_due_ms().unwrap(), Some(51_000));
}

#[test]
fn read_that_a_split_overtakes_is_refused() {
    let mut parent = range_with(Span::ALL);
    parent.command(Command::batch([put(LOW).into(), put(HIGH).into()]));
    let (reader, parent) = (parent.reader(), Mutex::new(parent));
    // The reader calls this between its two keys.
    let split_and_drop = |_| {
        let mut parent = parent.lock().unwrap();
        if parent.reader().lineage().child.is_none() {
            split(&mut parent, 2);
            parent.flush();
        }
        true
    };
    let read =
        reader.multi_get_cached_within(&[LOW.into(), HIGH.into()], At::Current, &split_and_drop);
    assert!(matches!(read, Err(Error::WrongSpan { epoch: RangeEpoch(2) })), "{read:?}");

    let scan = |epoch| reader.planned_for(RangeEpoch(epoch)).scan(&ScanRequest::new("", ""));
    assert_eq!([0, 1, 2, 3].map(|epoch| scan(epoch).is_ok()), [true, false, true, false]);
}

fn operation() -> impl Strategy<Value = Operation> {
    let tag = || prop::sample::select(TAGS.to_vec());
    let key = || (tag(), 0..3).prop_map(|(tag, number)| format!("{{{tag}}}{number}"));
    let owner = || prop::sample::select(vec!["me", "you"]).prop_map(Bytes::from);
    let ttl = || 1_000..9_000u64;
    let lock = (key(), owner(), prop::option::of(ttl())).prop_map(|(name, owner, ttl_ms)| {
        let lease = if ttl_ms.is_none() { lease_of(&name).0 } else { 0 };
        let (name, ttl_ms) = (name.into(), ttl_ms.unwrap_or(0));
        LockAcquire { name, owner, ttl_ms, lease, wait: true, value: Bytes::new() }.into()
    });
    let txn = key().prop_map(|key| {
        let read = RangeRead { limit: 4, ..RangeRead::default() };
        let success = vec![TxnOperation::Range(read).into(), TxnOperation::Put(put(&key)).into()];
        Txn { success, ..Txn::default() }.into()
    });
    prop_oneof![
        4 => (key(), ttl()).prop_map(|(key, ttl_ms)| Put { ttl_ms, ..put(&key) }.into()),
        4 => key().prop_map(|key| Put { lease: lease_of(&key).0, ..put(&key) }.into()),
        1 => key().prop_map(|key| Delete { key: key.into(), ..Delete::default() }.into()),
        1 => key().prop_map(|key| DeleteRange { start: key.into(), ..<_>::default() }.into()),
        2 => txn,
        4 => (tag(), ttl()).prop_map(|(tag, ms)| LeaseGrant::new(lease_of(tag).0, ms).into()),
        1 => tag().prop_map(|tag| LeaseRevoke { id: lease_of(tag).0 }.into()),
        1 => Just(Renew { leases: TAGS.map(|tag| lease_of(tag).0).to_vec() }.into()),
        4 => lock,
        1 => (key(), owner()).prop_map(|(name, owner)| {
            LockRelease { name: name.into(), owner, ..LockRelease::default() }.into()
        }),
        3 => (1..4u32).prop_map(|keys_max| Expire { keys_max }.into()),
    ]
}

/// Returns everything that readers can learn about a range.
fn view(world: &World) -> String {
    let (reader, none) = (world.reader(), Bytes::new());
    let span = reader.range_config().expect("configured").span;
    let backup = |part| reader.backup_page(&BackupRequest::new(part, span)).expect("page");
    format!(
        "{:?}",
        (
            reader.scan(&ScanRequest::new("", "")).expect("scan"),
            reader.count(&none, &none, At::Current).expect("count"),
            reader.size(&none, At::Current).expect("size").live,
            reader.changes(Revision(0), Revision(u64::MAX), usize::MAX, true).expect("changes"),
            reader.history_hash(Revision(0)).expect("hash"),
            reader.leases(LeaseId(0), 99).expect("leases"),
            reader.locks(&none, &none, 99).expect("locks"),
            (reader.next_due_ms().expect("index"), reader.next_urgent_due_ms().expect("index")),
            [BackupPart::Versions, BackupPart::Leases].map(backup),
            fingerprint(world),
        )
    )
}

proptest! {
    #![proptest_config(cases(24))]

    /// Every command goes to all ranges of two replicas, of which only one drops foreign records.
    #[test]
    fn compacted_and_uncompacted_halves_agree(
        rounds in prop::collection::vec(
            prop::collection::vec((0..700u64, operation(), prop::option::of(1..30u64)), 5..40),
            3,
        ),
    ) {
        let client = ClientId(1);
        let mut replicas = [(); 2].map(|()| {
            let mut world = range_with(Span::ALL);
            world.one(SessionOpen::new(client.to_bytes().to_vec().into()));
            vec![world]
        });
        let mut sent: Vec<Command> = Vec::new();
        for (round, steps) in rounds.into_iter().enumerate() {
            if round > 0 {
                for ranges in &mut replicas {
                    let child = ranges.len() as u64 + 1;
                    let last = ranges.last_mut().expect("a range");
                    let all = keys(last);
                    let upper = split(last, child);
                    let mut divided = [keys(last), keys(&upper)].concat();
                    divided.sort();
                    prop_assert_eq!(divided, all);
                    ranges.push(upper);
                }
                replicas[0].iter().for_each(World::flush);
            }
            let [compacted, uncompacted] = &mut replicas;
            for (pause_ms, operation, retried) in steps {
                let seq = sent.len() as u64 + 1;
                let retry = retried.and_then(|back| sent.iter().rev().nth(back as usize * 2));
                let command = match (retry, operation) {
                    (Some(retry), _) => retry.clone(),
                    (None, one @ (Operation::Expire(_) | Operation::Renew(_))) => {
                        Command::single(one)
                    }
                    (None, one) => Command::single(one).in_session(client, 1, seq),
                };
                sent.push(command.clone());
                for (one, other) in compacted.iter_mut().zip(&mut *uncompacted) {
                    one.clock_ms += pause_ms;
                    other.clock_ms += pause_ms;
                    prop_assert_eq!(one.command(command.clone()), other.command(command.clone()));
                }
            }
            for (one, other) in compacted.iter().zip(&*uncompacted) {
                prop_assert_eq!(view(one), view(other));
            }
        }
    }
}
