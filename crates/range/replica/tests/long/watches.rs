//! Watches: in order, complete, without gap or duplicate, however slow the watcher.

use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use holdfast_kv::command::{
    Compact, DeleteRange, LockAcquire, LockRelease, Put, Txn, TxnOperation,
};
use holdfast_kv::{
    Command, Entry, Event, EventKind, LockOwnerStatus, Operation, Outcome, Previous, Reader,
    RevisionEvents,
};
use holdfast_model::Revision;
use holdfast_replica::{HubItem, WatchError, WatchFilter, WatchHistory, WatchStream};
use holdfast_runtime::{Pool, Workers, sleep, spawn, timeout};
use holdfast_watch::{Hub, ReplicaHistory, WatchLimits};

use crate::cluster::{Cluster, deadline, put_operation};

async fn next(watch: &mut WatchStream) -> HubItem {
    let item = timeout(Duration::from_secs(5), watch.next()).await;
    item.expect("an item comes").expect("the watch goes on")
}

async fn next_revision(watch: &mut WatchStream) -> (u64, Vec<(EventKind, Bytes)>) {
    match next(watch).await {
        HubItem::Events(events) => {
            let changes = events.events.iter().map(|e| (e.kind, e.entry.key.clone())).collect();
            (events.revision.0, changes)
        }
        other => panic!("{other:?}"),
    }
}

fn everything() -> WatchFilter {
    WatchFilter::range(Bound::Unbounded, Bound::Unbounded)
}

/// Watches on the state of a replica whose disk takes [`Busy::READ`] for each read. They learn
/// of nothing but what the test publishes.
struct Busy {
    hub: Arc<Hub>,
    reader: Reader,
    pool: Pool,
}

impl Busy {
    const READ: Duration = Duration::from_secs(1);

    fn new(reader: &Reader) -> Self {
        let limits = WatchLimits { buffer_bytes_max: 1 << 20, total_bytes_max: 1 << 20 };
        let history = ReplicaHistory::new(WatchHistory::new(1 << 20));
        let hub = Hub::new(limits, history, reader.point());
        let pool = Workers::Tasks(Arc::new(|| Self::READ)).pool("reads", 4, 16).unwrap();
        Self { hub, reader: reader.clone(), pool }
    }

    fn watch(&self, filter: WatchFilter) -> WatchStream {
        self.hub.watch(self.reader.clone(), self.pool.clone(), filter).unwrap()
    }

    /// Returns watches that receive new events at once.
    async fn live<const N: usize>(&self, filter: WatchFilter) -> [WatchStream; N] {
        let mut watches = [(); N].map(|()| self.watch(filter.clone()));
        for watch in &mut watches {
            watch.request_progress();
            assert!(matches!(next(watch).await, HubItem::Progress(_)), "it is live");
        }
        watches
    }

    /// Publishes the removal of `keys` keys in one revision.
    fn removed(&self, revision: Revision, keys: usize) {
        let event = |i| {
            let entry = Entry { key: format!("k{i}").into(), revision, ..Entry::default() };
            Event { kind: EventKind::Delete, entry, previous: Previous::OnDemand, run: None }
        };
        let events: Vec<_> = (0..keys).map(event).collect();
        self.hub.publish(&events, Vec::new(), self.reader.point().at_revision(revision));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_whose_client_stops_reading_keeps_no_other_one_from_history() {
    let cluster = Cluster::start(1).await;
    cluster.put("k0", "1").await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let since = |revision| WatchFilter { from: Some(Revision(revision)), ..everything() };
    // The first one reads a part of history, the other one waits for it. Neither is polled again.
    let [mut first, mut second] = [busy.watch(since(2)), busy.watch(since(2))];
    let (mut first, mut second) = (pin!(first.next()), pin!(second.next()));
    assert!(first.as_mut().now_or_never().is_none());
    assert!(second.as_mut().now_or_never().is_none());
    sleep(3 * Busy::READ).await;
    cluster.put("k0", "2").await;
    busy.hub.publish(&[], Vec::new(), busy.reader.point());
    assert_eq!(next_revision(&mut busy.watch(since(3))).await.0, 3);
}

#[tokio::test(start_paused = true)]
async fn a_watch_whose_client_stops_reading_keeps_no_other_one_from_a_large_revision() {
    let cluster = Cluster::start(1).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let [mut first, mut second, mut third] = busy.live(everything()).await;
    busy.removed(Revision(2), 2_000);
    // These two copy their events, and are not polled again.
    let (mut first, mut second) = (pin!(first.next()), pin!(second.next()));
    assert!(first.as_mut().now_or_never().is_none());
    assert!(second.as_mut().now_or_never().is_none());
    assert_eq!(next_revision(&mut third).await.1.len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_watch_would_go_on_after_all_that_was_published() {
    let cluster = Cluster::start(1).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let [mut watch] = busy.live(everything()).await;
    let point = busy.reader.point().at_revision(Revision(10));
    busy.hub.publish(&[], Vec::new(), point);
    assert_eq!(watch.resume(), Revision(11));
    busy.removed(Revision(11), 1);
    assert!(watch.resume() <= Revision(11), "the removal was not delivered yet");
    assert_eq!(next_revision(&mut watch).await.0, 11);
    assert_eq!(watch.resume(), Revision(12));
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_reads_an_event_would_go_on_with_it_and_not_with_what_was_before() {
    let cluster = Cluster::start(1).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let [mut watch] = busy.live(everything()).await;
    busy.hub.publish(&[], Vec::new(), busy.reader.point().at_revision(Revision(10)));
    busy.removed(Revision(11), 2_000);
    assert!(watch.next().now_or_never().is_none(), "it is read");
    assert_eq!(watch.resume(), Revision(11));
    assert_eq!(next_revision(&mut watch).await.1.len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn a_hub_tells_whether_its_last_changes_were_for_many_watches() {
    let cluster = Cluster::start(1).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let _all = busy.live::<8>(everything()).await;
    busy.removed(Revision(2), 1);
    assert!(!busy.hub.has_high_fanout(), "8 watches are not many");
    let _one_key = busy.live::<8>(WatchFilter::key("k0".into())).await;
    busy.removed(Revision(3), 1);
    assert!(busy.hub.has_high_fanout());
    busy.hub.publish(&[], Vec::new(), busy.reader.point().at_revision(Revision(3)));
    assert!(!busy.hub.has_high_fanout());
}

#[tokio::test(start_paused = true)]
async fn few_watches_at_a_time_read_long_values_that_were_there_before() {
    let cluster = Cluster::start(1).await;
    cluster.put("k0", &"x".repeat(300_000)).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let filter = WatchFilter { previous: true, ..everything() };
    let mut watches = busy.live::<4>(filter).await;
    cluster.propose(&Command::single(DeleteRange::default())).await;
    let begun = tokio::time::Instant::now();
    busy.removed(Revision(3), 1);
    for item in join_all(watches.iter_mut().map(next)).await {
        let HubItem::Events(events) = item else { panic!("events are due") };
        let Previous::Loaded(Some(previous)) = &events.events[0].previous else {
            panic!("it was not read")
        };
        assert_eq!(previous.value.len(), 300_000);
    }
    // Each finds out that the value is long, then two at a time read it.
    assert!(begun.elapsed() >= 3 * Busy::READ, "{:?}", begun.elapsed());
}

/// Returns the next events, for which it waits only a part of a read at a time. Each time that this
/// is too short, it asks for progress.
async fn next_in_moments(watch: &mut WatchStream) -> RevisionEvents {
    for _ in 0..100 {
        match timeout(Busy::READ / 4, watch.next()).await {
            Ok(Some(HubItem::Events(events))) => return events,
            Ok(Some(HubItem::Progress(_))) => {}
            Ok(other) => panic!("{other:?}"),
            Err(_) => watch.request_progress(),
        }
    }
    panic!("each time it is read anew");
}

#[tokio::test(start_paused = true)]
async fn a_watch_gets_on_however_often_its_client_asks_for_progress() {
    let cluster = Cluster::start(1).await;
    cluster.put("k0", "1").await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    // One read for the part of history, one for the previous version.
    let filter = WatchFilter { from: Some(Revision(2)), previous: true, ..everything() };
    assert_eq!(next_in_moments(&mut busy.watch(filter)).await.revision, Revision(2));
    let [mut live] = busy.live(everything()).await;
    busy.removed(Revision(3), 2_000);
    assert_eq!(next_in_moments(&mut live).await.events.len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_looks_for_more_events_takes_no_turn_of_others() {
    let cluster = Cluster::start(1).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let [mut first, mut second, mut third] = busy.live(everything()).await;
    busy.removed(Revision(2), 2_000);
    assert_eq!((first.next_ready(), second.next_ready()), (None, None));
    let begun = tokio::time::Instant::now();
    assert_eq!(next_revision(&mut third).await.1.len(), 2_000);
    assert!(begun.elapsed() < 2 * Busy::READ, "{:?}", begun.elapsed());
    assert_eq!(next_revision(&mut first).await.1.len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn a_limit_to_reads_does_not_end_the_wait_for_events() {
    let cluster = Cluster::start(1).await;
    let busy = Busy::new(cluster.leader().await.replica.reader());
    let [mut watch] = busy.live(everything()).await;
    let limit = || sleep(Busy::READ / 2);
    assert!(timeout(10 * Busy::READ, watch.next_within(limit())).await.is_err());
    busy.removed(Revision(2), 2_000);
    assert_eq!(watch.next_within(limit()).await, Err(()));
    assert_eq!(next_revision(&mut watch).await.1.len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn a_watch_on_any_replica_sees_each_revision_once_and_in_order() {
    let cluster = Cluster::start(3).await;
    let mut watches: Vec<_> =
        cluster.nodes.values().map(|n| n.replica.watch(everything()).unwrap()).collect();
    for i in 0..50 {
        cluster.put(&format!("k{}", i % 7), &format!("{i}")).await;
    }
    for watch in &mut watches {
        for i in 0..50_u64 {
            let (revision, changes) = next_revision(watch).await;
            assert_eq!(revision, i + 2);
            let key = Bytes::from(format!("k{}", i % 7));
            assert_eq!(changes, [(EventKind::Put, key)]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_on_a_follower_learns_of_a_lone_entry_at_once() {
    let cluster = Cluster::start(3).await;
    let mut watch = cluster.follower().await.replica.watch(everything()).unwrap();
    for i in 0..5 {
        cluster.put("k", "v").await;
        let written = tokio::time::Instant::now();
        assert_eq!(next_revision(&mut watch).await.0, i + 2);
        assert!(written.elapsed() < Duration::from_millis(20), "{:?}", written.elapsed());
        sleep(Duration::from_millis(330)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_from_the_past_reads_history_and_goes_live_without_a_gap() {
    let cluster = Cluster::start(3).await;
    for i in 0..100 {
        cluster.put(&format!("k{i}"), "v").await;
    }
    let leader = cluster.leader().await;
    leader.flush().await;
    let filter = WatchFilter { from: Some(Revision(40)), ..everything() };
    let mut watch = leader.replica.watch(filter).unwrap();
    for i in 100..150 {
        cluster.put(&format!("k{i}"), "v").await;
    }
    for revision in 40..152 {
        assert_eq!(next_revision(&mut watch).await.0, revision);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_watcher_costs_bounded_memory_and_misses_nothing() {
    let cluster = Cluster::start_tuned(1, |options| options.watch_buffer_bytes = 8 << 10).await;
    let leader = cluster.leader().await;
    let mut watch = leader.replica.watch(everything()).unwrap();
    cluster.put("k0", "v").await;
    assert_eq!(next_revision(&mut watch).await.0, 2);
    watch.request_progress();
    assert!(matches!(next(&mut watch).await, HubItem::Progress(_)), "it is live");
    let value = "x".repeat(1 << 10);
    for i in 1..100 {
        cluster.put(&format!("k{i}"), &value).await;
    }
    for revision in 3..102 {
        assert_eq!(next_revision(&mut watch).await.0, revision);
    }
    cluster.put("last", "v").await;
    assert_eq!(next_revision(&mut watch).await.0, 102);
}

#[tokio::test(start_paused = true)]
async fn a_thousand_watchers_that_never_read_hold_bounded_memory_while_100_mb_are_written() {
    const WATCHERS: usize = 1_000;
    const VALUE: usize = 64 << 10;
    const TOTAL: usize = 1 << 20;
    let cluster = Cluster::start_tuned(1, |options| {
        options.watch_buffer_bytes = 256 << 10;
        options.watch_total_bytes = TOTAL;
    })
    .await;
    let leader = cluster.leader().await;
    let mut watches = Vec::new();
    for i in 0..WATCHERS {
        let filter = match i % 2 {
            0 => everything(),
            _ => WatchFilter::key(format!("k{}", i % 16).into()),
        };
        let mut watch = leader.replica.watch(filter).unwrap();
        watch.request_progress();
        assert!(matches!(next(&mut watch).await, HubItem::Progress(_)));
        watches.push(watch);
    }
    let value = "x".repeat(VALUE);
    let (mut written, mut held_max) = (0, 0);
    while written < 100_000_000 {
        cluster.put(&format!("k{}", written / VALUE % 16), &value).await;
        written += VALUE;
        let held = leader.replica.status().watch_buffered_bytes;
        held_max = held_max.max(held);
    }
    // The common bound may be exceeded by what watches received while their buffers were empty: for
    // those on the same key that is the same revision.
    let bound = (TOTAL + 16 * (VALUE + 200)) as u64;
    assert!(held_max <= bound, "{held_max} bytes, bound {bound}");
    assert!(held_max + 2 * VALUE as u64 >= TOTAL as u64, "the buffers were never full");
    let last = leader.replica.reader().point().revision.0;
    for i in [0, 1, WATCHERS - 2] {
        let (mut seen, mut count) = (1, 0);
        let step = if i.is_multiple_of(2) { 1 } else { 16 };
        while seen + step <= last {
            let revision = next_revision(&mut watches[i]).await.0;
            assert!(count == 0 || revision == seen + step, "{revision} after {seen}");
            (seen, count) = (revision, count + 1);
        }
        assert!(count >= (last - 1) / step - 1, "{count} of {last} revisions");
    }
    drop(watches);
    assert_eq!(leader.replica.status().watch_buffered_bytes, 0, "nothing is held without a watch");
}

/// Returns watches of `k0`, `k1` and so on, after each has missed a long value and a short one.
async fn behind_long_values<const N: usize>(cluster: &Cluster) -> [WatchStream; N] {
    let leader = cluster.leader().await;
    let mut watches = std::array::from_fn(|i| {
        let key = WatchFilter::key(format!("k{i}").into());
        leader.replica.watch(WatchFilter { previous: true, ..key }).unwrap()
    });
    for watch in &mut watches {
        watch.request_progress();
        assert!(matches!(next(watch).await, HubItem::Progress(_)), "it is live");
    }
    for i in 0..N {
        cluster.put(&format!("k{i}"), &long_value(i)).await;
        cluster.put(&format!("k{i}"), "short").await;
    }
    watches
}

fn long_value(i: usize) -> String {
    format!("{i:05}").repeat(200_000)
}

async fn next_event(watch: &mut WatchStream) -> Event {
    let HubItem::Events(mut events) = next(watch).await else { panic!("events are due") };
    events.events.remove(0)
}

#[tokio::test(start_paused = true)]
async fn long_values_that_wait_for_watches_take_a_bounded_part_of_a_nodes_memory() {
    // Half of what the nodes of these tests have for history.
    const ROOM: u64 = 4 << 20;
    let cluster = Cluster::start(1).await;
    let mut watches = behind_long_values::<12>(&cluster).await;
    let held = cluster.leader().await.replica.status().watch_buffered_bytes;
    assert!(held < ROOM + 10_000, "{held} bytes");
    for (i, watch) in watches.iter_mut().enumerate() {
        let (long, short) = (next_event(watch).await, next_event(watch).await);
        assert!(long.entry.value == long_value(i) && long.previous == Previous::Loaded(None));
        assert!(short.entry.value == "short");
        assert!(short.previous == Previous::Loaded(Some(long.entry)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_whose_long_value_is_compacted_away_ends_instead_of_telling_another() {
    let cluster = Cluster::start(1).await;
    let mut watches = behind_long_values::<12>(&cluster).await;
    let oldest = cluster.leader().await.replica.reader().point().revision;
    cluster.propose(&Command::single(Compact { revision: oldest.0 })).await;
    assert!(next_event(&mut watches[0]).await.entry.value == long_value(0), "it was in memory");
    let last = next(&mut watches[11]).await;
    let is_compacted = |reason: &WatchError| *reason == WatchError::Compacted { oldest };
    assert!(matches!(&last, HubItem::Canceled { reason, .. } if is_compacted(reason)));
}

#[tokio::test(start_paused = true)]
async fn many_watches_hold_one_copy_of_a_revision_of_many_events() {
    const TOTAL: usize = 8 << 10;
    let cluster = Cluster::start_tuned(1, |options| {
        options.watch_buffer_bytes = TOTAL;
        options.watch_total_bytes = TOTAL;
    })
    .await;
    let leader = cluster.leader().await;
    let keys: Vec<_> = (0..2_000).map(|i| put_operation(&format!("k{i:04}"), "v")).collect();
    cluster.propose(&Command::batch(keys)).await;
    let prefix = WatchFilter::range(Bound::Included("k".into()), Bound::Excluded("l".into()));
    let single = WatchFilter::key("k0007".into());
    let mut watches = Vec::new();
    for filter in std::iter::repeat_n(prefix, 100).chain([single]) {
        let mut watch = leader.replica.watch(filter).unwrap();
        watch.request_progress();
        assert!(matches!(next(&mut watch).await, HubItem::Progress(_)), "it is live");
        watches.push(watch);
    }
    cluster.propose(&Command::single(DeleteRange::default())).await;
    let held = usize::try_from(leader.replica.status().watch_buffered_bytes).unwrap();
    let HubItem::Events(events) = next(&mut watches[0]).await else { panic!("events are due") };
    assert_eq!(events.events.len(), 2_000);
    assert!(held <= TOTAL + events.weight(), "{held} bytes for {}", events.weight());
    for watch in &mut watches[1..100] {
        assert_eq!(next(watch).await, HubItem::Events(events.clone()));
    }
    let held = leader.replica.status().watch_buffered_bytes;
    assert!((1..1_000).contains(&held), "{held} bytes are held for one event");
    assert_eq!(next_revision(&mut watches[100]).await.1, [(EventKind::Delete, "k0007".into())]);
    assert_eq!(leader.replica.status().watch_buffered_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn previous_entries_of_a_revision_are_delivered_as_far_as_they_fit_into_an_answer() {
    let cluster = Cluster::start(1).await;
    // Sixteen of them, and not seventeen, fit into 16 MiB.
    let value = "x".repeat(1_000_000);
    for i in 0..20 {
        cluster.put(&format!("k{i:02}"), &value).await;
    }
    let filter = WatchFilter { previous: true, ..everything() };
    let mut watch = cluster.leader().await.replica.watch(filter).unwrap();
    cluster.propose(&Command::single(DeleteRange::default())).await;
    let HubItem::Events(events) = next(&mut watch).await else { panic!("events are due") };
    let is_told = |event: &holdfast_kv::Event| match &event.previous {
        Previous::Loaded(entry) => entry.as_ref().is_some_and(|entry| entry.value == value),
        Previous::OnDemand => panic!("{:?} was not looked up", event.entry.key),
    };
    let told: Vec<bool> = events.events.iter().map(is_told).collect();
    assert_eq!(told, [vec![true; 16], vec![false; 4]].concat());
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_small_key_does_not_hold_what_was_written_beside_it() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let mut watch = leader.replica.watch(WatchFilter::key("small".into())).unwrap();
    watch.request_progress();
    assert!(matches!(next(&mut watch).await, HubItem::Progress(_)), "it is live");
    let put = |key: &'static str, bytes| {
        let put = Put { key: key.into(), value: vec![7; bytes].into(), ..Put::default() };
        TxnOperation::Put(put).into()
    };
    for _ in 0..8 {
        let success = vec![put("large", 256 << 10), put("small", 1)];
        cluster.propose(&Command::single(Txn { success, ..Txn::default() })).await;
    }
    let held = leader.replica.status().watch_buffered_bytes;
    assert!((8..10_000).contains(&held), "{held} bytes are held for eight events");
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_waits_for_something_takes_a_large_revision_as_well() {
    let cluster = Cluster::start_tuned(1, |options| options.watch_buffer_bytes = 8 << 10).await;
    let leader = cluster.leader().await;
    let keys: Vec<_> = (0..1_000).map(|i| put_operation(&format!("k{i:04}"), "v")).collect();
    cluster.propose(&Command::batch(keys)).await;
    let mut watch = leader.replica.watch(everything()).unwrap();
    watch.request_progress();
    assert!(matches!(next(&mut watch).await, HubItem::Progress(_)), "it is live");
    cluster.put("k", "v").await;
    cluster.propose(&Command::single(DeleteRange::default())).await;
    let held = leader.replica.status().watch_buffered_bytes;
    assert!(held > 8 << 10, "{held} bytes: the removal has to be read again");
    assert_eq!(next_revision(&mut watch).await.1.len(), 1);
    assert_eq!(next_revision(&mut watch).await.1.len(), 1_001);
}

#[tokio::test(start_paused = true)]
async fn who_reads_gets_events_live_beside_those_who_do_not() {
    let cluster = Cluster::start_tuned(1, |options| {
        options.watch_buffer_bytes = 8 << 10;
        options.watch_total_bytes = 8 << 10;
    })
    .await;
    let leader = cluster.leader().await;
    let mut idle = leader.replica.watch(everything()).unwrap();
    let mut eager = leader.replica.watch(everything()).unwrap();
    cluster.put("k", "v").await;
    assert_eq!(next_revision(&mut idle).await.0, 2);
    assert_eq!(next_revision(&mut eager).await.0, 2);
    for revision in 3..200 {
        cluster.put("k", &"x".repeat(1 << 10)).await;
        assert_eq!(next_revision(&mut eager).await.0, revision);
        let held = leader.replica.status().watch_buffered_bytes;
        assert!(held <= 10 << 10, "{held} bytes are held");
    }
    for revision in 3..200 {
        assert_eq!(next_revision(&mut idle).await.0, revision);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_whose_history_is_compacted_while_it_sleeps_is_told_the_oldest_revision() {
    let cluster = Cluster::start_tuned(1, |options| options.watch_buffer_bytes = 8 << 10).await;
    let leader = cluster.leader().await;
    let mut watch = leader.replica.watch(everything()).unwrap();
    watch.request_progress();
    assert!(matches!(next(&mut watch).await, HubItem::Progress(_)), "it is live");
    for _ in 0..100 {
        cluster.put("k", &"x".repeat(1 << 10)).await;
    }
    cluster.propose(&Command::single(Compact { revision: 80 })).await;
    let mut due = 2;
    loop {
        match next(&mut watch).await {
            // Buffered events are still delivered, without a gap.
            HubItem::Events(events) => {
                assert_eq!(events.revision.0, due);
                due += 1;
            }
            HubItem::Canceled { resume, reason } => {
                assert_eq!(resume, Revision(due));
                assert_eq!(reason, WatchError::Compacted { oldest: Revision(80) });
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    assert!((4..20).contains(&due), "about a bufferful was delivered, up to {due}");
    assert_eq!(watch.next().await, None);
    let from = Some(Revision(80));
    let mut again = leader.replica.watch(WatchFilter { from, ..everything() }).unwrap();
    assert_eq!(next_revision(&mut again).await.0, 80);
}

#[tokio::test(start_paused = true)]
async fn a_filter_lets_through_only_what_it_names() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let range = WatchFilter::range(Bound::Included("b".into()), Bound::Excluded("d".into()));
    let no_puts = WatchFilter { no_puts: true, ..range.clone() };
    let mut watch = leader.replica.watch(WatchFilter { previous: true, ..range }).unwrap();
    let mut deletes = leader.replica.watch(no_puts).unwrap();
    let mut single = leader.replica.watch(WatchFilter::key("c".into())).unwrap();
    let delete = holdfast_kv::command::Delete { key: "c".into(), ..Default::default() };
    let operations = ["a", "b", "c", "d"].map(|key| put_operation(key, "v"));
    cluster.propose(&Command::batch(operations)).await;
    cluster.propose(&Command::single(delete)).await;
    assert_eq!(next_revision(&mut watch).await, (3, vec![(EventKind::Put, "b".into())]));
    assert_eq!(next_revision(&mut watch).await, (4, vec![(EventKind::Put, "c".into())]));
    match next(&mut watch).await {
        HubItem::Events(events) => match &events.events[0].previous {
            Previous::Loaded(Some(entry)) => assert_eq!(entry.value, "v"),
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
    assert_eq!(next_revision(&mut deletes).await, (6, vec![(EventKind::Delete, "c".into())]));
    assert_eq!(next_revision(&mut single).await.0, 4);
    assert_eq!(next_revision(&mut single).await.0, 6);
}

#[tokio::test(start_paused = true)]
async fn progress_never_runs_ahead_of_delivered_events() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    for i in 0..20 {
        cluster.put(&format!("k{i}"), "v").await;
    }
    let filter = WatchFilter { from: Some(Revision(2)), ..everything() };
    let mut watch = leader.replica.watch(filter).unwrap();
    watch.request_progress();
    let mut last = 1;
    loop {
        match next(&mut watch).await {
            HubItem::Events(events) => last = events.revision.0,
            HubItem::Progress(point) => {
                assert_eq!((point.revision.0, last), (21, 21));
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    cluster.put("more", "v").await;
    watch.request_progress();
    assert_eq!(next_revision(&mut watch).await.0, 22);
    assert!(matches!(next(&mut watch).await, HubItem::Progress(p) if p.revision.0 == 22));
}

#[tokio::test(start_paused = true)]
async fn a_watch_before_the_compacted_revision_is_refused_with_the_oldest() {
    let cluster = Cluster::start(1).await;
    for i in 0..20 {
        cluster.put("k", &format!("{i}")).await;
    }
    let leader = cluster.leader().await;
    let mut begun =
        leader.replica.watch(WatchFilter { from: Some(Revision(3)), ..everything() }).unwrap();
    cluster.propose(&Command::single(Compact { revision: 15 })).await;
    let from = Some(Revision(3));
    let refused = leader.replica.watch(WatchFilter { from, ..everything() }).map(drop);
    assert_eq!(refused, Err(WatchError::Compacted { oldest: Revision(15) }));
    match next(&mut begun).await {
        HubItem::Canceled { resume: Revision(3), reason: WatchError::Compacted { oldest } } => {
            assert_eq!(oldest, Revision(15));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(begun.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn watch_from_now_needs_no_history_if_a_write_precedes_its_first_poll() {
    let cluster = Cluster::start(1).await;
    let mut watch = cluster.leader().await.replica.watch(everything()).unwrap();
    cluster.put("k", "v").await;
    assert!(matches!(watch.next_ready(), Some(HubItem::Events(_))));
}

#[tokio::test(start_paused = true)]
async fn watches_end_with_their_replica_and_say_where_to_resume() {
    let cluster = Cluster::start(3).await;
    let node = cluster.follower().await;
    let mut watch = node.replica.watch(everything()).unwrap();
    cluster.put("k", "v").await;
    assert_eq!(next_revision(&mut watch).await.0, 2);
    node.replica.stop().await;
    match next(&mut watch).await {
        HubItem::Canceled { resume, reason: WatchError::Stopped } => {
            assert_eq!(resume, Revision(3));
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_for_a_lock_is_woken_by_its_grant() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let acquire = |owner: &'static str| {
        Command::single(Operation::LockAcquire(LockAcquire {
            name: "lock".into(),
            owner: owner.into(),
            ttl_ms: 60_000,
            wait: true,
            ..LockAcquire::default()
        }))
    };
    let held = |outcome: &Outcome| match outcome {
        Outcome::Lock(lock) => match lock.standing {
            LockOwnerStatus::Held { token } => Some(token),
            _ => None,
        },
        other => panic!("{other:?}"),
    };
    let first = cluster.propose(&acquire("a")).await;
    let token = held(&first.outcomes[0]).expect("nothing else holds it");
    let mut waiter = leader.replica.wait_for_grant("lock".into(), "b".into()).unwrap();
    let second = leader.replica.propose(&acquire("b"), deadline()).await.unwrap();
    assert_eq!(held(&second.outcomes[0]), None);
    let granted = spawn(async move { waiter.granted().await });
    let release = LockRelease {
        name: "lock".into(),
        owner: "a".into(),
        token: token.0,
        ..LockRelease::default()
    };
    cluster.propose(&Command::single(Operation::LockRelease(release))).await;
    let grant = timeout(Duration::from_secs(1), granted).await.unwrap().unwrap().unwrap();
    assert_eq!(grant.owner, "b");
    assert!(grant.token > token);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_gives_up_makes_room_for_the_next() {
    let cluster = Cluster::start(1).await;
    let replica = &cluster.leader().await.replica;
    for round in 0..3 {
        let waiters: Vec<_> = (0..60_000)
            .map(|i| replica.wait_for_grant("lock".into(), format!("{round}-{i}").into()))
            .collect();
        assert!(waiters.iter().all(Result::is_ok), "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_watches_that_are_behind_read_history_together() {
    const ROUNDS: u64 = 20;
    const KEYS: u64 = 100;
    // Pages of 4 KiB: dozens for each watch.
    let cluster = Cluster::start_tuned(1, |options| {
        options.watch_buffer_bytes = 4 << 10;
        options.watch_total_bytes = 4 << 10;
    })
    .await;
    let leader = cluster.leader().await;
    let value = "x".repeat(100);
    for round in 0..ROUNDS {
        // Every round is scattered over all keys.
        let key = |i| format!("k{:05}", (i * ROUNDS + round) * 7_919 % 100_000);
        let puts = (0..KEYS).map(|i| put_operation(&key(i), &value));
        cluster.propose(&Command::batch(puts)).await;
    }
    leader.flush().await;
    let newest = leader.replica.reader().point().revision;
    assert_eq!(newest.0, ROUNDS * KEYS + 1);
    let reads = || leader.disk.counters().reads;
    let before = reads();
    leader.replica.reader().changes(Revision(1), newest, usize::MAX, false).unwrap();
    let once = reads() - before;
    assert!(once > 0, "history is on the disk");
    let behind = |i: u64| {
        let filter =
            if i.is_multiple_of(2) { everything() } else { WatchFilter::key("k00000".into()) };
        WatchFilter { from: Some(Revision(2 + i)), ..filter }
    };
    let mut watches: Vec<_> = (0..10).map(|i| leader.replica.watch(behind(i)).unwrap()).collect();
    let before = reads();
    for revision in 12..=newest.0 {
        for (i, watch) in (0..).zip(&mut watches).step_by(2) {
            let mut told = next_revision(watch).await.0;
            while revision == 12 && told < 12 {
                assert!(told >= 2 + i);
                told = next_revision(watch).await.0;
            }
            assert_eq!(told, revision);
        }
    }
    for watch in watches.iter_mut().skip(1).step_by(2) {
        watch.request_progress();
        // The first round wrote `k00000`, before the first revision that these watches want.
        assert!(matches!(next(watch).await, HubItem::Progress(p) if p.revision == newest));
    }
    let read = reads() - before;
    assert!(read <= 4 * once, "{read} reads, where one pass takes {once}");
}
