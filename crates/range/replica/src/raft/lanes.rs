//! Tests that apply waits for no read of a client, and that neither a long batch nor a follower
//! that lags holds up anything else of the node.
//!
//! The *reactor* is the single-threaded runtime that replicas share, so slow work belongs in thread
//! pools. `machine.pool` serves the reads of clients. Apply has its own pools: `reads` for the keys
//! that a batch of entries needs, `long` for batches that touch many keys, and `bulk` for etcd
//! transactions that exceed the default limits on deleted keys (100,000) or operations (128).
//! `Stores` opens a Raft log and a state machine on a simulated disk. The `journal` is the
//! write-ahead log that stores the Raft logs of a node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Sender, channel};

use futures_util::{FutureExt, stream};
use holdfast_env::sim::SimDisk;
use holdfast_kv::command::{Configure, DeleteRange, Put};
use holdfast_kv::{Command, Envelope, Operation};
use holdfast_model::{History, KeyspaceId, RangeEpoch, RangeId, Revision, Span};
use holdfast_runtime::Pool;
use openraft::RaftLogReader;
use openraft::storage::RaftStateMachine;

use super::codec::{log_id, to_journal};
use super::machine::Machine;
use super::suite::Stores;
use super::types::{EncodedCommands, Entry, Payload};
use crate::deps::ApplyPools;

/// Enough keys to make their removal a long batch.
const KEYS: usize = 2_000;

pub(super) fn entry(index: u64, commands: impl IntoIterator<Item = Operation>) -> Entry {
    let commands: Vec<_> = commands.into_iter().map(|o| Command::single(o).to_bytes()).collect();
    let payload = Payload::Normal(EncodedCommands(Envelope::pack(1, &commands)));
    Entry { log_id: log_id(1, 1000, index), payload }
}

/// Keeps the one thread of `pool` busy until the sender is dropped.
fn occupy(pool: &Pool) -> Sender<()> {
    let (begin, begun) = channel();
    let (release, released) = channel();
    let job = move || {
        drop(begin);
        let _: Result<(), _> = released.recv();
    };
    pool.execute(job).unwrap();
    // Ends when the job has dropped the other end.
    let _: Result<(), _> = begun.recv();
    release
}

fn pool(name: &str) -> Pool {
    Pool::start(name, 1, 16).unwrap()
}

pub(super) async fn apply(machine: &mut Machine, entry: Entry) {
    machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
}

/// Applies a configuration and keys, then hands the machine and the removal of all keys to `test`.
fn with_removal(test: impl AsyncFnOnce(&mut Machine, Entry)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let disk = Arc::new(SimDisk::new());
    let root = PathBuf::from("/node");
    let stores = Stores { disk, root, built: AtomicU64::new(0) };
    let (_guard, _log, suite_machine) = stores.open();
    let mut machine = suite_machine.machine;
    machine.pool = pool("clients");
    machine.apply_pools =
        ApplyPools { reads: pool("reads"), long: pool("long"), bulk: pool("bulk") };
    runtime.block_on(async {
        let range = RangeId(1);
        let keyspace = KeyspaceId(1);
        let whole = Configure::new(range, keyspace, Span::ALL, RangeEpoch(1), History::Manual);
        apply(&mut machine, entry(1, [whole.into()])).await;
        let put = |at| Put { key: format!("k{at}").into(), ..Put::default() }.into();
        apply(&mut machine, entry(2, (0..KEYS).map(put))).await;
        test(&mut machine, entry(3, [DeleteRange::default().into()])).await;
        let keys = machine.reader.count(&"".into(), &"".into(), holdfast_kv::At::Current).unwrap();
        assert_eq!((keys.count, machine.reader.point().revision), (0, Revision(KEYS as u64 + 2)));
    });
}

#[test]
fn apply_does_not_wait_for_reads_of_clients() {
    with_removal(async |machine, removal| {
        let _busy = occupy(&machine.pool);
        apply(machine, removal).await;
    });
}

#[test]
fn a_long_batch_leaves_the_reactor_to_others() {
    with_removal(async |machine, removal| {
        let long = machine.apply_pools.long.clone();
        let busy = occupy(&long);
        let mut applied = Box::pin(apply(machine, removal));
        while long.queued() == 0 {
            assert!(applied.as_mut().now_or_never().is_none(), "applied on the reactor");
            holdfast_runtime::yield_now().await;
        }
        drop(busy);
        applied.await;
    });
}

#[test]
fn a_bulk_deletion_needs_no_thread_that_other_ranges_wait_for() {
    use holdfast_kv::command::{EtcdDelete, EtcdOperation, EtcdTxn};
    with_removal(async |machine, _| {
        let ApplyPools { reads, long, bulk } = machine.apply_pools.clone();
        let _others = [occupy(&reads), occupy(&long)];
        let busy = occupy(&bulk);
        let all = EtcdDelete { key: "k".into(), range_end: "l".into(), return_previous: false };
        let success = vec![EtcdOperation::DeleteRange(all).into()];
        let txn = EtcdTxn { success, bulk_keys_max: 1_000_000, ..EtcdTxn::default() };
        let mut applied = Box::pin(apply(machine, entry(3, [txn.into()])));
        assert!(applied.as_mut().now_or_never().is_none(), "applied on the reactor");
        assert_eq!([reads.queued(), long.queued(), bulk.queued()], [0, 0, 1]);
        drop(busy);
        applied.await;
    });
}

#[test]
fn a_follower_that_lags_leaves_the_reactor_to_others() {
    const COUNT: u64 = 10;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let disk = Arc::new(SimDisk::new());
    let root = PathBuf::from("/node");
    let stores = Stores { disk, root, built: AtomicU64::new(0) };
    let (_guard, mut log, _suited) = stores.open();
    log.reads = pool("log");
    let journal = log.journal.clone();
    for index in 1..=COUNT {
        let position = to_journal(&log_id(1, 1000, index));
        let entry = holdfast_journal::Entry { position, payload: vec![7; 200 << 10].into() };
        journal.append(log.group, vec![entry], Box::new(|_| {})).unwrap();
        while journal.durable() < journal.logical_end() {
            std::thread::yield_now();
        }
    }
    runtime.block_on(async {
        let reads = log.reads.clone();
        let busy = occupy(&reads);
        let newest = log.limited_get_log_entries(COUNT, COUNT + 1).now_or_never();
        assert_eq!(newest.unwrap().unwrap().len(), 1, "it is in memory");
        let mut read = Box::pin(log.limited_get_log_entries(1, 2));
        while reads.queued() == 0 {
            assert!(read.as_mut().now_or_never().is_none(), "read on the reactor");
            holdfast_runtime::yield_now().await;
        }
        drop(busy);
        assert_eq!(read.await.unwrap().len(), 1);
    });
}
