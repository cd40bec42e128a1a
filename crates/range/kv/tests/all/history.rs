//! Entries that read history, applied again after history was compacted.
//!
//! A retry is answered from history, and an etcd transaction may read at an older revision. The
//! entry that compacts this history follows them in the log, so a replica that applies them again
//! must still have it: after a crash, and after installing a snapshot.

use bytes::Bytes;
use holdfast_env::sim::SimDisk;
use holdfast_kv::command::*;
use holdfast_kv::{LogEntry, Outcome, Refusal, StateMachine};
use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_model::{ClientId, History, LogIndex, Span};
use proptest::prelude::*;

use crate::stream::cases;
use crate::world::{World, configure, install_snapshot, open_tiny, run_jobs};

const CLIENT: ClientId = ClientId(1);

/// Returns a range on the smallest engine, with a session.
fn world() -> World {
    let disk = SimDisk::new();
    let machine = open_tiny(&disk);
    let mut world = World { disk, machine, ..World::bare() };
    world.one(configure(Span::ALL, 1, History::Manual));
    world.one(SessionOpen::new(Bytes::copy_from_slice(&CLIENT.to_bytes())));
    world
}

/// Returns a transaction that stores a key and reads others at an older revision.
fn read_at(revision: i64, key: &'static str, range_end: &'static str) -> EtcdTxn {
    let (key, range_end) = (key.into(), range_end.into());
    let put = EtcdPut { key: "z".into(), value: "v".into(), ..EtcdPut::default() };
    let range = EtcdRange { key, range_end, revision, ..EtcdRange::default() };
    let success = vec![EtcdOperation::Put(put).into(), EtcdOperation::Range(range).into()];
    EtcdTxn { success, ..EtcdTxn::default() }
}

fn overwrite(world: &mut World, rounds: usize) {
    for round in 0..rounds {
        for key in ["k", "l", "m"] {
            let value = format!("{round}");
            world.one(Put { key: key.into(), value: value.into(), ..Put::default() });
        }
        world.flush();
    }
}

/// Opens the durable state on `disk` and applies the rest of the log.
fn applied_again(disk: &SimDisk, log: &[LogEntry]) -> StateMachine {
    let mut machine = open_tiny(disk);
    let durable = machine.applied().position.map_or(0, |p| p.index.0);
    for entry in &log[usize::try_from(durable).expect("index")..] {
        machine.apply(std::slice::from_ref(entry), 0).expect("entries can be applied again");
    }
    machine
}

/// Returns the disk of a replica that has installed a snapshot of the durable state of `sender`.
fn from_snapshot(sender: &StateMachine) -> SimDisk {
    let disk = SimDisk::new();
    let mut receiver = open_tiny(&disk);
    install_snapshot(sender, &mut receiver, &disk);
    disk
}

/// Compacts all history, runs the engine's jobs, and applies again the entries that were
/// not durable.
fn assert_applied_again(mut world: World) {
    let revision = world.reader().point().revision.0;
    world.one(Compact { revision });
    run_jobs(&world.machine);
    let hash = world.reader().state_hash().expect("the state can be read");
    let received = applied_again(&from_snapshot(&world.machine), &world.log);
    assert_eq!(
        received.reader().state_hash().expect("the state can be read"),
        hash,
        "from a snapshot"
    );
    let crashed = applied_again(&world.disk.crash(0, 7), &world.log);
    assert_eq!(
        crashed.reader().state_hash().expect("the state can be read"),
        hash,
        "after a crash"
    );
}

#[test]
fn a_transaction_reads_an_older_revision_again_after_it_was_given_up() {
    let mut world = world();
    overwrite(&mut world, 5);
    assert!(matches!(world.one(read_at(3, "k", "")), Outcome::Etcd(_)));
    assert!(matches!(world.one(read_at(3, "a", "y")), Outcome::Etcd(_)));
    assert_applied_again(world);
}

#[test]
fn a_transaction_that_read_too_much_is_refused_again_after_history_was_given_up() {
    const VALUE_BYTES: usize = 30_000;
    let mut world = world();
    world.one(Put { key: "k".into(), value: vec![b'v'; VALUE_BYTES].into(), ..Put::default() });
    let revision = world.reader().point().revision.0.cast_signed();
    overwrite(&mut world, 5);
    let mut txn = read_at(revision, "k", "");
    let read = txn.success.pop().expect("it reads a key");
    txn.success.extend(std::iter::repeat_n(read, REQUEST_BYTES_MAX / VALUE_BYTES + 1));
    assert!(matches!(world.one(txn), Outcome::Refused(Refusal::ResultTooLarge { .. })));
    assert_applied_again(world);
}

#[test]
fn a_retry_finds_its_answer_again_after_history_was_given_up() {
    let put = || Put { key: "k".into(), value: "v".into(), ..Put::default() };
    let previous = Command::single(Put { return_previous: true, ..put() });
    let absent = Some(Condition::IfAbsent(()));
    let refused = Command::single(Put { condition: absent, ..put() });
    let get = TxnOperation::Get(Get { key: "k".into() });
    let read = Command::single(Txn { success: vec![get.into()], ..Txn::default() });
    for command in [previous, refused, read] {
        let mut world = world();
        overwrite(&mut world, 1);
        let first = world.command(command.clone().in_session(CLIENT, 1, 1));
        overwrite(&mut world, 4);
        assert_eq!(world.command(command.in_session(CLIENT, 1, 1)), first);
        assert_applied_again(world);
    }
}

#[test]
fn what_an_earlier_release_dropped_too_early_does_not_stop_a_replica() {
    let mut world = world();
    let put = Put { key: "k".into(), value: "v".into(), return_previous: true, ..Put::default() };
    let get = TxnOperation::Get(Get { key: "k".into() });
    let read = Txn { success: vec![get.into()], ..Txn::default() };
    overwrite(&mut world, 1);
    world.command(Command::single(put.clone()).in_session(CLIENT, 1, 1));
    world.command(Command::single(read.clone()).in_session(CLIENT, 1, 2));
    overwrite(&mut world, 4);
    world.command(Command::single(put).in_session(CLIENT, 1, 1));
    world.command(Command::single(read).in_session(CLIENT, 1, 2));
    world.one(read_at(3, "k", ""));
    world.one(read_at(3, "a", "y"));
    let mut two_keys = read_at(3, "k", "");
    two_keys.success.extend(read_at(3, "l", "").success.pop());
    assert!(matches!(world.one(two_keys), Outcome::Etcd(_)));
    let revision = world.reader().point().revision;
    // As if the entry that compacts history were already durable.
    world.machine.engine().set_watermark(revision, LogIndex(0));
    run_jobs(&world.machine);
    assert_applied_again(world);
}

/// An event in the life of a replica.
#[derive(Clone, Debug)]
enum Event {
    Store(usize),
    /// A command of the session, by its number; only the first attempt is executed.
    Session(u64),
    /// A transaction that reads the given number of revisions back.
    ReadBack(u64, bool),
    /// A compaction that keeps the given number of revisions.
    Compact(u64),
    Flush,
    Jobs(usize),
    PowerCut(u8),
    Snapshot,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        12 => (0..6usize).prop_map(Event::Store),
        6 => (1..12u64).prop_map(Event::Session),
        4 => (0..20u64, any::<bool>()).prop_map(|(back, all)| Event::ReadBack(back, all)),
        4 => (0..12u64).prop_map(Event::Compact),
        4 => Just(Event::Flush),
        4 => (1..6usize).prop_map(Event::Jobs),
        2 => prop::sample::select(vec![0, 50, 100]).prop_map(Event::PowerCut),
        1 => Just(Event::Snapshot),
    ]
}

/// The command that a client sends under this number, on every attempt.
fn numbered(seq: u64) -> Command {
    let key = Bytes::from(["a", "b", "c", "d"][seq as usize % 4]);
    let put = Put { key: key.clone(), value: "s".into(), return_previous: true, ..Put::default() };
    let command = match seq % 3 {
        0 => Command::single(put),
        1 => Command::single(Put { condition: Some(Condition::IfRevision(1)), ..put }),
        _ => {
            let steps = [TxnOperation::Get(Get { key }), TxnOperation::Put(put)];
            Command::single(Txn { success: steps.map(TxnStep::from).into(), ..Txn::default() })
        }
    };
    command.in_session(CLIENT, 1, seq)
}

fn happen(world: &mut World, event: &Event) {
    let newest = world.reader().point().revision.0;
    match event {
        Event::Store(key) => {
            let key = Bytes::from(["a", "b", "c", "d", "e", "f"][*key]);
            let value = Bytes::from(vec![b'v'; 300]);
            world.one(Put { key, value, ..Put::default() });
        }
        Event::Session(seq) => drop(world.command(numbered(*seq))),
        Event::ReadBack(back, all) => {
            let revision = newest.saturating_sub(*back).max(1).cast_signed();
            let (key, end) = if *all { ("a", "y") } else { ("a", "") };
            world.one(read_at(revision, key, end));
        }
        Event::Compact(kept) => {
            world.one(Compact { revision: newest.saturating_sub(*kept) });
        }
        Event::Flush => world.machine.engine().seal(),
        Event::Jobs(count) => {
            let jobs = std::iter::from_fn(|| world.machine.engine().next_job());
            jobs.take(*count).for_each(|job| job.run().expect("job"));
        }
        Event::PowerCut(keep_percent) => {
            world.disk = world.disk.crash(*keep_percent, newest);
            world.machine = applied_again(&world.disk, &world.log);
        }
        Event::Snapshot => {
            world.disk = from_snapshot(&world.machine);
            world.machine = applied_again(&world.disk, &world.log);
        }
    }
}

proptest! {
    #![proptest_config(cases(48))]

    #[test]
    fn what_was_not_durable_can_always_be_applied_again(
        events in prop::collection::vec(event(), 20..160),
    ) {
        let mut world = world();
        for event in &events {
            happen(&mut world, event);
        }
        let mut calm = World::bare();
        calm.replay(&world.log, 7);
        prop_assert_eq!(world.reader().state_hash().unwrap(), calm.reader().state_hash().unwrap());
        prop_assert_eq!(world.machine.applied(), calm.machine.applied());
    }
}
