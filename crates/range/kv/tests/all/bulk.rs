//! A bulk transaction differs from an ordinary one only in its limit of keys.

use holdfast_kv::command::{
    BULK_APPLY_VERSION, Command, Configure, EtcdDelete, EtcdOperation, EtcdTxn, Expire, LeaseGrant,
    LeaseRevoke, Operation, Put,
};
use holdfast_kv::{
    ApplyResult, Entry, Event, EventKind, EventPacker, Outcome, Previous, Refusal, RevisionEvents,
    UNPACKED_EVENTS_MAX,
};
use holdfast_model::{History, Revision, Span};
use proptest::prelude::*;

use crate::stream::cases;
use crate::world::{World, configure};

/// Returns a range that counts its live data, with the leases 7 and 8.
fn world(apply_version: u32) -> World {
    let mut world = World::bare();
    world.one(Configure { apply_version, ..configure(Span::ALL, 1, History::Manual) });
    let mut count = world.machine.start_live_count().expect("counted");
    while !count.read_more(100).expect("counted") {}
    world.machine.finish_live_count(&count);
    world.command(Command::batch([7, 8].map(|id| LeaseGrant::new(id, 1_000_000).into())));
    world
}

fn deletion(start: &'static str, end: &'static str) -> EtcdTxn {
    let keys = EtcdDelete { key: start.into(), range_end: end.into(), return_previous: false };
    EtcdTxn { success: vec![EtcdOperation::DeleteRange(keys).into()], ..EtcdTxn::default() }
}

fn operation() -> impl Strategy<Value = Operation> {
    let key = || prop::sample::select(vec!["a", "b", "c", "d", "e"]);
    let life = prop::sample::select(vec![(0, 0), (7, 0), (8, 0), (0, 3_000)]);
    let put = (key(), life).prop_map(|(key, (lease, ttl_ms))| Put {
        key: key.into(),
        value: key.into(),
        lease,
        ttl_ms,
        ..Put::default()
    });
    // Steps after the deletion see its run, or fail and roll it back.
    let txn = (key(), key(), crate::etcd::txn(&[0, 7, 8])).prop_map(|(start, end, mut txn)| {
        txn.success.splice(..0, deletion(start, end).success);
        txn
    });
    prop_oneof![
        12 => put.prop_map(Operation::from),
        6 => txn.prop_map(Operation::from),
        3 => key().prop_map(|start| deletion(start, "z").into()),
        1 => Just(LeaseRevoke { id: 7 }.into()),
        2 => Just(LeaseGrant::new(7, 1_000_000).into()),
        1 => Just(Expire { keys_max: 100 }.into()),
    ]
}

fn changes(result: ApplyResult) -> Vec<(EventKind, Entry)> {
    let events = result.events.into_iter().flat_map(Event::unpack);
    events.map(|event| (event.kind, event.entry)).collect()
}

proptest! {
    #![proptest_config(cases(256))]

    #[test]
    fn runs_leave_the_same_outcomes_events_and_state(
        entries in prop::collection::vec(prop::collection::vec(operation(), 1..10), 1..6),
    ) {
        let [mut plain, mut bulk] = [BULK_APPLY_VERSION; 2].map(world);
        for operations in entries {
            let apply = |world: &mut World, bulk_keys_max| {
                let operations = operations.iter().cloned().map(|operation| match operation {
                    Operation::Etcd(txn) => EtcdTxn { bulk_keys_max, ..txn }.into(),
                    other => other,
                });
                world.clock_ms += 1_000;
                world.apply(vec![world.envelope(vec![Command::batch(operations)])])
            };
            let (expected, found) = (apply(&mut plain, 0), apply(&mut bulk, 1_000_000));
            prop_assert_eq!(&found.outcomes, &expected.outcomes);
            prop_assert_eq!(changes(found), changes(expected));
            prop_assert_eq!(bulk.reader().live(), plain.reader().live());
        }
        let bulk = bulk.after_power_cut(3);
        bulk.flush();
        prop_assert_eq!(bulk.reader().state_hash()?, plain.reader().state_hash()?);
        let history = |world: &World| {
            world.machine.engine().changes(Revision(0), world.reader().point().revision, 1 << 20)
        };
        prop_assert_eq!(history(&bulk)?.changes, history(&plain)?.changes);
    }
}

#[test]
fn limit_in_the_log_counts_only_from_its_apply_behaviour_on() {
    for (version, limit, is_refused) in [(4, 2, true), (4, 3, false), (3, 2, false)] {
        let mut world = world(version);
        let put = |key: &'static str| Put { key: key.into(), ..Put::default() }.into();
        world.command(Command::batch(["a", "b", "c"].map(put)));
        let outcome = world.one(EtcdTxn { bulk_keys_max: limit, ..deletion("a", "z") });
        assert_eq!(outcome == Outcome::Refused(Refusal::TooManyKeys { limit }), is_refused);
        assert_eq!(world.reader().live().unwrap().keys, if is_refused { 3 } else { 0 });
    }
}

#[test]
fn steps_skip_what_their_transaction_has_deleted_however_entries_are_batched() {
    // Four keys, and one jump over the first deletion. Repeated steps cost nothing.
    for (limit, is_batched) in [(67, false), (67, true), (68, false), (68, true)] {
        let mut world = world(BULK_APPLY_VERSION);
        let mut txn = EtcdTxn { bulk_keys_max: limit, ..deletion("b", "d") };
        txn.success.extend((0..127).flat_map(|_| deletion("a", "\0").success));
        let put = |key: &'static str| Put { key: key.into(), ..Put::default() }.into();
        let mut operations: Vec<Operation> = ["a", "b", "c", "d", "e"].map(put).into();
        operations.push(EtcdTxn { bulk_keys_max: 1, ..deletion("e", "f") }.into());
        operations.push(txn.into());
        for batch in operations.chunks(if is_batched { operations.len() } else { 1 }) {
            world.command(Command::batch(batch.to_vec()));
        }
        assert_eq!(world.reader().live().unwrap().keys, if limit == 67 { 4 } else { 0 });
    }
}

#[test]
fn nesting_within_the_default_limit_makes_no_bulk_transaction() {
    let repeated = |txn, count| EtcdTxn {
        success: vec![EtcdOperation::Txn(txn).into(); count],
        ..EtcdTxn::default()
    };
    let nested = |count| repeated(repeated(deletion("a", "b"), 20), count);
    assert_eq!((nested(107).operations(), nested(107).is_bulk()), (128, false));
    assert!(nested(108).is_bulk());
}

#[test]
fn history_can_end_before_a_revision_with_too_many_changes() {
    let mut world = world(BULK_APPLY_VERSION);
    let put = |key: &'static str| Put { key: key.into(), ..Put::default() }.into();
    world.command(Command::batch(["a", "b", "c"].map(put)));
    let since = world.reader().point().revision;
    world.one(deletion("a", "z"));
    world.command(Command::batch([put("d")]));
    let read = |count_max| {
        let found =
            world.machine.engine().changes_within(since, Revision(99), 1, count_max).unwrap();
        (found.changes.len(), found.complete_to.0 - since.0)
    };
    assert_eq!([2, 3].map(read), [(0, 0), (3, 1)]);
}

#[test]
fn packed_revision_unpacks_in_order_from_any_position() {
    const COUNT: usize = UNPACKED_EVENTS_MAX + 10;
    let revision = Revision(2);
    let event = |at: usize| {
        let kind = if at == 50 { EventKind::Put } else { EventKind::Delete };
        let key = ((at + 1_000) % COUNT).to_be_bytes().to_vec().into();
        let entry = Entry { key, revision, ..Entry::default() };
        Event { kind, entry, previous: Previous::OnDemand, run: None }
    };
    let mut packer = EventPacker::default();
    (0..COUNT).for_each(|at| packer.push(event(at)));
    let packed = RevisionEvents { revision, events: packer.finish() };
    assert_eq!((packed.events.len(), packed.count()), (4, COUNT));
    assert!(packed.weight() < 17 * COUNT);
    for skipped in [0, 49, 50, 51, COUNT - 1, COUNT] {
        assert!(packed.clone().unpack_from(skipped).eq((skipped..COUNT).map(event)), "{skipped}");
    }
}
