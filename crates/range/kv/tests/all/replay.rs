//! The block reads of a replay after a crash are limited.

use std::sync::Arc;

use holdfast_kv::Kind;
use holdfast_kv::command::{Command, Put};
use holdfast_lsm::{Engine, EngineOptions, Shared, SharedOptions};
use prost::Message;

use crate::world::{World, open_sharing, run_jobs};

const KEYS: usize = 60_000;
const BATCH_KEYS: usize = 100;

/// Opens the durable state with an empty cache.
fn reopen(world: &mut World, cache_bytes: u64) -> Arc<Shared> {
    let shared = Shared::new(SharedOptions { cache_bytes, ..SharedOptions::default() });
    let shared = Arc::new(shared.expect("options"));
    let options = EngineOptions { block_bytes: 256, ..EngineOptions::default() };
    world.disk = world.disk.crash(0, 7);
    world.machine = open_sharing(&world.disk, options, shared.clone());
    shared
}

/// Writes all keys in a scattered order, and does the work of a node's background threads.
fn write_all(world: &mut World, shared: &Shared) {
    for first in (0..KEYS).step_by(BATCH_KEYS) {
        let key = |n| format!("{:05}", n * 7_919 % KEYS).into();
        let put = |n| Command::single(Put { key: key(n), ..Put::default() });
        let envelope = world.envelope((first..first + BATCH_KEYS).map(put).collect());
        world.append(Kind::Normal(envelope.encode_to_vec().into()));
        let mut prepared = world.machine.prepare(&world.log[world.log.len() - 1..]).expect("entry");
        for part in prepared.take_cold(1) {
            prepared.warm(part.read().expect("read"));
        }
        world.machine.apply_prepared(prepared, 0).expect("apply");
        if shared.is_replay_check_due() {
            Engine::limit_replay(shared, std::slice::from_ref(world.machine.engine()));
            run_jobs(&world.machine);
        }
    }
}

#[test]
fn overwrites_are_flushed_early_only_if_their_replay_would_read_many_blocks() {
    let mut world = World::new();
    world.flush();
    let shared = reopen(&mut world, 64 << 20);
    for _ in 0..2 {
        let flushes = world.machine.engine().stats().flushes;
        write_all(&mut world, &shared);
        assert_eq!(world.machine.engine().stats().flushes, flushes, "the data fits into the cache");
        world.flush();
    }

    let shared = reopen(&mut world, 128 << 10);
    write_all(&mut world, &shared);
    assert!(shared.stats().blocks_read > 50_000, "{:?}", shared.stats());
    assert_eq!(world.machine.engine().stats().flushes, 1);

    let shared = reopen(&mut world, 128 << 10);
    let durable = usize::try_from(world.machine.applied().point.index.0).expect("index");
    let rest = world.log.split_off(durable);
    world.replay(&rest, 1);
    assert!(shared.stats().blocks_read < 36_000, "{:?}", shared.stats());
}
