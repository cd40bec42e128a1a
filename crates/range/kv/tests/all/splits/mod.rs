//! Ranges that split: the state of both halves, their sessions, and their foreign records.

mod attachments;
mod foreign;
mod live;
mod sessions;
mod state;
mod transactions;

use std::path::PathBuf;

use bytes::Bytes;
use holdfast_kv::command::{
    APPLY_VERSION, Configure, Envelope, LeaseGrant, Put, SPLITS_APPLY_VERSION, Split, SplitReplica,
};
use holdfast_kv::{Kind, LogEntry, Outcome, Refusal, ScanRequest, SplitObstacle};
use holdfast_lsm::staging_dir;
use holdfast_model::{History, LeaseId, RangeEpoch, Span, position};

use crate::world::{World, configure, open_at};

/// A key in the lower half of the ring; its position is 575a….
const LOW: &str = "b";
/// A key in the upper half of the ring; its position is e6c6….
const HIGH: &str = "a";

/// Returns the configuration of a range that may split.
pub fn splittable(span: Span) -> Configure {
    configure(span, 1, History::Manual).with_apply_version(APPLY_VERSION).with_may_split(true)
}

/// Returns a range that owns `span` and may split.
pub fn range_with(span: Span) -> World {
    let mut world = World::bare();
    world.one(splittable(span));
    world
}

/// Returns the same from before transactions could cross ranges.
fn confining_range(span: Span) -> World {
    let mut world = World::bare();
    world.one(splittable(span).with_apply_version(SPLITS_APPLY_VERSION));
    world
}

/// Returns a split that fits the current state of `parent`.
pub fn plan(parent: &World, child_range: u64) -> Split {
    Split {
        epoch: parent.reader().range_config().expect("configured").epoch.0,
        planned_on: parent.machine.applied().membership.map_or(0, |(at, _)| at.index.0),
        child_range,
        replicas: vec![SplitReplica { id: 70, node: 1 }, SplitReplica { id: 71, node: 2 }],
        membership: "members of the child".into(),
        is_automatic: false,
    }
}

/// Appends the entry of a split to the log without applying it.
fn propose(parent: &mut World, split: &Split) -> LogEntry {
    parent.append(Kind::Normal(Envelope::pack_split(parent.clock_ms, Some(-7), split)));
    parent.log.last().expect("an entry").clone()
}

fn directory(range: u64) -> PathBuf {
    format!("/r{range}").into()
}

/// Splits `parent` as a replica does, and returns the child. Compacts nothing.
pub fn split(parent: &mut World, child_range: u64) -> World {
    let planned = plan(parent, child_range);
    let entry = propose(parent, &planned);
    let engine = parent.machine.engine().clone();
    engine.seal();
    while let Some(flush) = engine.next_flush() {
        flush.run().expect("flush");
    }
    let seed = parent.machine.seed(&entry).expect("seed").expect("the split is acceptable");
    assert_eq!(seed.split, planned);
    let mut machine = open_at(&parent.disk, &directory(child_range), child_range);
    let staging = staging_dir(&directory(child_range), 1);
    let staged = engine.stage_links(&staging, seed.batch, seed.point).expect("links");
    machine.withdraw();
    machine.engine().switch_to(&staged, 0).expect("switch");
    machine.replaced().expect("the state can be read");

    let result = parent.machine.apply(&[entry], 0).expect("apply");
    assert_eq!(result.outcomes[0][0], [Outcome::Split { epoch: RangeEpoch(planned.epoch + 1) }]);
    assert!(result.has_split);
    World { disk: parent.disk.clone(), machine, log: parent.log.clone(), clock_ms: parent.clock_ms }
}

/// Applies a split that must have no seed, and returns the reason for its refusal.
pub fn obstacle(parent: &mut World, split: &Split) -> SplitObstacle {
    let (entry, before) = (propose(parent, split), parent.reader().range_config());
    assert!(parent.machine.seed(&entry).expect("seed").is_none());
    let result = parent.machine.apply(&[entry], 0).expect("apply");
    assert_eq!((result.has_split, parent.reader().range_config()), (false, before));
    match result.outcomes[0][0][0] {
        Outcome::Refused(Refusal::Unsplittable(obstacle)) => obstacle,
        ref other => panic!("{other:?}"),
    }
}

fn put(key: &str) -> Put {
    Put { key: key.to_owned().into(), value: "1".into(), ..Put::default() }
}

fn wrong_span(epoch: u64) -> Outcome {
    Outcome::Refused(Refusal::WrongSpan { epoch: RangeEpoch(epoch) })
}

fn lease_of(key: &str) -> LeaseId {
    LeaseId::new(position(key.as_bytes()), 1)
}

/// Grants the lease at the position of `key`.
fn grant(world: &mut World, key: &str) -> LeaseId {
    let outcome = world.one(LeaseGrant::new(lease_of(key).0, 60_000));
    assert!(matches!(outcome, Outcome::Lease(_)), "{outcome:?}");
    lease_of(key)
}

/// Returns keys without a tag whose positions are in `span`.
pub fn keys_in(span: Span) -> impl Iterator<Item = String> {
    let keys = (0..u32::MAX).map(|number| format!("key-{number}"));
    keys.filter(move |key| span.contains(position(key.as_bytes())))
}

fn keys(world: &World) -> Vec<Bytes> {
    let page = world.reader().scan(&ScanRequest::new("", "")).expect("scan");
    page.entries.into_iter().map(|entry| entry.key).collect()
}

/// Returns the state hash and the digests of all parts.
pub fn fingerprint(world: &World) -> (u64, Vec<u64>) {
    let hash = world.reader().state_hash().expect("hash");
    (hash, world.machine.capture().read_more(usize::MAX).expect("read").expect("all is read"))
}
