//! Watches and waits for locks on a range that splits.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_kv::command::{APPLY_VERSION, Configure, Put, Split, SplitReplica};
use holdfast_kv::{
    ApplyResult, Command, Envelope, Kind, LogEntry, LogPosition, ReadPoint, StateMachine,
};
use holdfast_lsm::{Engine, EngineOptions, Shared, SharedOptions};
use holdfast_model::{
    History, KeyspaceId, LogIndex, RangeEpoch, RangeId, ReplicaId, Revision, Span, Term,
};
use holdfast_runtime::Pool;
use holdfast_watch::{
    Hub, HubItem, ReplicaHistory, WatchError, WatchFilter, WatchHistory, WatchLimits, WatchStream,
};

/// Keys in the lower and in the upper half of the ring.
const LOW: &str = "b";
const HIGH: &str = "a";
const SPLIT: WatchError = WatchError::Split { epoch: RangeEpoch(2) };

struct Range {
    machine: StateMachine,
    hub: Arc<Hub>,
}

impl Range {
    fn new() -> Self {
        let engine = Engine::open(
            Arc::new(SimDisk::new()),
            Arc::new(SimEntropy::new(1)),
            Path::new("/r1"),
            Arc::new(Shared::new(SharedOptions::default()).unwrap()),
            Arc::new(|| u64::MAX),
            EngineOptions::default(),
        );
        let machine = StateMachine::open(Arc::new(engine.unwrap())).unwrap();
        let limits = WatchLimits { buffer_bytes_max: 1 << 20, total_bytes_max: 1 << 20 };
        let history = ReplicaHistory::new(WatchHistory::new(1 << 20));
        let hub = Hub::new(limits, history, machine.reader().point());
        let mut range = Self { machine, hub };
        let configure =
            Configure::new(RangeId(1), KeyspaceId(1), Span::ALL, RangeEpoch(1), History::Manual);
        range.execute(Command::single(
            configure.with_apply_version(APPLY_VERSION).with_may_split(true),
        ));
        range
    }

    fn apply(&mut self, payload: Bytes) -> ApplyResult {
        let index = LogIndex(self.machine.applied().point.index.0 + 1);
        let position = LogPosition { term: Term(1), leader: ReplicaId(1), index };
        self.machine.apply(&[LogEntry { position, kind: Kind::Normal(payload) }], 0).unwrap()
    }

    fn execute(&mut self, command: Command) {
        let result = self.apply(Envelope::pack(1, &[command.to_bytes()]));
        self.hub.publish(&result.events, result.grants, result.point);
    }

    fn put(&mut self, key: &'static str) {
        self.execute(Command::single(Put { key: key.into(), ..Put::default() }));
    }

    /// Applies a split; the hub does not know of it yet.
    fn apply_split(&mut self) -> ReadPoint {
        let (replicas, membership) = (vec![SplitReplica { id: 2, node: 1 }], "members".into());
        let split = Split { epoch: 1, child_range: 2, replicas, membership, ..Split::default() };
        let result = self.apply(Envelope::pack_split(1, None, &split));
        assert!(result.has_split);
        result.point
    }

    fn split(&mut self) {
        let point = self.apply_split();
        self.hub.split(point);
    }

    fn watch(&self, from: Option<u64>) -> WatchStream {
        let filter = WatchFilter { from: from.map(Revision), ..everything() };
        self.hub.watch(self.machine.reader(), Pool::inline(), filter).unwrap()
    }

    fn live_watch(&self) -> WatchStream {
        let mut watch = self.watch(None);
        assert_eq!(watch.next_ready(), None);
        watch
    }
}

fn everything() -> WatchFilter {
    WatchFilter::range(Bound::Unbounded, Bound::Unbounded)
}

async fn next_revision(watch: &mut WatchStream) -> u64 {
    match watch.next().await {
        Some(HubItem::Events(events)) => events.revision.0,
        other => panic!("{other:?}"),
    }
}

fn ended_at(revision: u64) -> Option<HubItem> {
    Some(HubItem::Canceled { resume: Revision(revision), reason: SPLIT })
}

#[tokio::test]
async fn live_watch_delivers_its_buffer_and_ends_at_the_split() {
    let mut range = Range::new();
    let mut watch = range.live_watch();
    range.put(HIGH);
    range.put(LOW);
    range.split();
    range.put(LOW);
    assert_eq!([next_revision(&mut watch).await, next_revision(&mut watch).await], [2, 3]);
    assert_eq!(watch.next().await, ended_at(4));
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn watch_that_is_behind_ends_instead_of_missing_the_upper_half() {
    let mut range = Range::new();
    range.put(HIGH);
    range.put(LOW);
    let (mut waiting, mut reading) = (range.watch(Some(2)), range.watch(Some(2)));
    // This prepares its read of history, which runs only after the split.
    assert_eq!(reading.next_ready(), None);
    range.split();
    // A later watch leaves the history of the lower half in memory.
    let mut later = range.watch(Some(2));
    assert_eq!(next_revision(&mut later).await, 3);
    assert_eq!([waiting.next().await, reading.next().await], [ended_at(2), ended_at(2)]);
}

#[tokio::test]
async fn watch_ends_before_an_event_whose_previous_version_has_left_the_range() {
    let mut range = Range::new();
    range.put(HIGH);
    range.put(HIGH);
    let filter = WatchFilter { from: Some(Revision(2)), previous: true, ..everything() };
    let mut watch = range.hub.watch(range.machine.reader(), Pool::inline(), filter).unwrap();
    assert_eq!(next_revision(&mut watch).await, 2);
    range.split();
    assert_eq!(watch.next().await, ended_at(3));
}

#[tokio::test]
async fn watch_that_begins_after_the_split_covers_the_lower_half() {
    let mut range = Range::new();
    let point = range.apply_split();
    let mut early = range.live_watch();
    range.hub.split(point);
    let mut late = range.live_watch();
    range.put(LOW);
    assert_eq!([next_revision(&mut early).await, next_revision(&mut late).await], [2, 2]);
    assert_eq!(late.epoch(), RangeEpoch(2));

    let reader = range.machine.reader();
    let refusal = |reader, filter| range.hub.watch(reader, Pool::inline(), filter).err();
    assert_eq!(refusal(reader.planned_for(RangeEpoch(1)), everything()), Some(SPLIT));
    assert_eq!(refusal(reader, WatchFilter::key(HIGH.into())), Some(SPLIT));
}

#[tokio::test]
async fn wait_for_a_lock_ends_at_the_split() {
    let mut range = Range::new();
    let mut waiter = range.hub.wait_for_grant(HIGH.into(), "me".into()).unwrap();
    range.split();
    assert_eq!(waiter.granted().await, None);
}

#[tokio::test]
async fn watch_from_now_is_refused_while_a_snapshot_hides_the_epoch() {
    let mut range = Range::new();
    range.split();
    // The child has yet to reach this revision.
    range.put(LOW);
    range.machine.withdraw();
    let opened = range.hub.watch(range.machine.reader(), Pool::inline(), everything());
    assert_eq!(opened.err(), Some(WatchError::Stopped));
    range.machine.replaced().unwrap();
    assert_eq!(range.watch(None).epoch(), RangeEpoch(2));
}
