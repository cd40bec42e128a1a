//! Equal watches at a gateway whose ranges are all on another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use holdfast_kv as kv;
use holdfast_model::{NodeId, RangeId, Revision};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::peer::v1 as peer;
use tokio::sync::watch;

use crate::api::{ApiStream, CallContext, Header, Watch, WatchItem};
use crate::auth::Identity;
use crate::convert;
use crate::forward::ForwardSender;
use crate::gateway::Gateway;
use crate::testing::{Forwarded, call, gateway_beside, upgraded, users};

const RANGES: u32 = 4;
const MOMENT: Duration = Duration::from_millis(100);
static VALUE: [u8; 20_000] = [0; 20_000];

/// Another node. All its ranges are at the same revision, and each revision has one event.
#[derive(Default)]
struct Host {
    revision: watch::Sender<u64>,
    users_revision: Arc<AtomicU64>,
    opened: AtomicU64,
}

impl ForwardSender for Host {
    fn forward(
        &self,
        _: NodeId,
        _: peer::ForwardRequest,
        _: Duration,
    ) -> Forwarded<peer::ForwardResponse> {
        Box::pin(std::future::pending())
    }

    fn watch(
        &self,
        _: NodeId,
        request: peer::ForwardWatchRequest,
    ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        let (range, users) = (RangeId(request.range_id), self.users_revision.clone());
        let response = move |(revision, has_event): (u64, bool)| {
            let header = Header { range, revision: Revision(revision), ..Header::default() };
            let entry = kv::Entry { value: Bytes::from_static(&VALUE), ..<_>::default() };
            let previous = kv::Previous::Loaded(None);
            let event =
                convert::event(kv::Event { kind: kv::EventKind::Put, entry, previous, run: None });
            peer::ForwardWatchResponse {
                header: Some(convert::header(&header)),
                events: has_event.then_some(event).into_iter().collect(),
                users_revision: users.load(Ordering::Relaxed),
                ..<_>::default()
            }
        };
        let first = request.from_revision.checked_sub(1).unwrap_or(*self.revision.borrow());
        // A resumed watch reports once that it has caught up.
        let step = |(sent, owes, mut newest): (u64, bool, watch::Receiver<u64>)| async move {
            let patience = if owes { Duration::ZERO } else { Duration::from_secs(10) };
            let more = async { newest.wait_for(|newest| *newest > sent).await.is_ok() };
            let has_event = timeout(patience, more).await.unwrap_or(false);
            let sent = sent + u64::from(has_event);
            Some(((sent, has_event), (sent, owes && has_event, newest)))
        };
        let is_resumed = request.from_revision != 0;
        let rest = stream::unfold((first, is_resumed, self.revision.subscribe()), step);
        let responses = stream::iter([(first, false)]).chain(rest).map(response).boxed();
        Box::pin(async {
            sleep(MOMENT / 10).await;
            Ok(responses)
        })
    }
}

impl Host {
    async fn sources_per_range(&self) -> usize {
        sleep(MOMENT).await;
        self.revision.receiver_count().div_ceil(RANGES as usize)
    }
}

struct Watcher {
    items: ApiStream<WatchItem>,
    token: Bytes,
}

impl Watcher {
    async fn open(gateway: &Gateway, request: Watch) -> Self {
        let mut items = gateway.watch(&call(), Watch { prefix: true, ..request });
        let Some(Ok(WatchItem::Created { resume_token, .. })) = items.next().await else {
            panic!("the watch is refused")
        };
        Self { items, token: resume_token }
    }

    /// Checks that every range delivers exactly `expected`. Returns the number of progress reports.
    async fn expect(&mut self, expected: std::ops::Range<u64>) -> u32 {
        let (mut found, mut reports) = (vec![Vec::new(); RANGES as usize], 0);
        while let Ok(item) = timeout(MOMENT, self.items.next()).await {
            match item.unwrap().unwrap() {
                WatchItem::Events { header, revisions, resume_token } => {
                    let revisions = revisions.iter().map(|one| one.revision.0);
                    found[header.range.0 as usize - 1].extend(revisions);
                    self.token = resume_token;
                }
                WatchItem::Progress { .. } => reports += 1,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(found, vec![expected.collect::<Vec<_>>(); RANGES as usize]);
        reports
    }
}

/// Returns a gateway with one watch, which has its own sources.
async fn watched() -> (Arc<Host>, Gateway, Watcher) {
    let host = Arc::<Host>::default();
    let gateway = upgraded(&gateway_beside(host.clone(), RANGES));
    let first = Watcher::open(&gateway, Watch::default()).await;
    (host, gateway, first)
}

async fn crowd(gateway: &Gateway, count: usize) -> Vec<Watcher> {
    join_all((0..count).map(|_| Watcher::open(gateway, Watch::default()))).await
}

#[tokio::test(start_paused = true)]
async fn equal_watches_share_sources_until_the_last_one_is_dropped() {
    let (host, gateway, first) = watched().await;
    let mut watchers = crowd(&gateway, 50).await;
    assert_eq!(host.sources_per_range().await, 2);
    host.revision.send_replace(5);
    join_all(watchers.iter_mut().map(|watcher| watcher.expect(1..6))).await;
    let other = Watcher::open(&gateway, Watch { previous: true, ..Watch::default() }).await;
    assert_eq!(host.sources_per_range().await, 3, "other options need other events");
    drop((first, watchers, other));
    assert_eq!(host.sources_per_range().await, 0);
}

#[tokio::test(start_paused = true)]
async fn watches_from_different_tokens_get_their_own_past_and_then_share() {
    let (host, gateway, mut first) = watched().await;
    let mut tokens = Vec::new();
    for next in 1..=20 {
        tokens.push((next, first.token.clone()));
        host.revision.send_replace(next);
        first.expect(next..next + 1).await;
    }
    let gateway = &gateway;
    let resume = |(next, resume_token)| async move {
        let mut watcher = Watcher::open(gateway, Watch { resume_token, ..Watch::default() }).await;
        watcher.expect(next..21).await;
        watcher
    };
    let mut watchers = join_all(tokens.into_iter().rev().map(resume)).await;
    host.revision.send_replace(23);
    join_all(watchers.iter_mut().map(|watcher| watcher.expect(21..24))).await;
    assert_eq!(host.sources_per_range().await, 2);
}

#[tokio::test(start_paused = true)]
async fn retry_finds_the_sources_that_an_abandoned_watch_has_opened() {
    let (host, gateway, _first) = watched().await;
    let attempt = || timeout(MOMENT / 20, Watcher::open(&gateway, Watch::default()));
    assert!(attempt().await.is_err());
    sleep(MOMENT).await;
    assert!(attempt().await.is_ok());
    sleep(Duration::from_secs(5)).await;
    assert_eq!(host.sources_per_range().await, 1);
}

#[tokio::test(start_paused = true)]
async fn slow_watch_delays_no_other_and_loses_nothing() {
    let (host, gateway, _first) = watched().await;
    let mut watchers = crowd(&gateway, 3).await;
    // Each round is longer than a log.
    for revisions in [1..301, 301..601] {
        host.revision.send_replace(revisions.end - 1);
        for watcher in &mut watchers {
            watcher.expect(revisions.clone()).await;
        }
        assert_eq!(host.sources_per_range().await, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn watch_from_now_is_unaffected_by_equal_ones_in_the_past_or_future() {
    for revision in [0, 500] {
        // The token is from a node whose replicas are at another revision.
        let (elsewhere, other_gateway, mut other) = watched().await;
        elsewhere.revision.send_replace(revision);
        other.expect(1..revision + 1).await;
        let resume_token = other.token.clone();
        drop((other, other_gateway));
        let (host, gateway, _first) = watched().await;
        host.revision.send_replace(50);
        let _other = Watcher::open(&gateway, Watch { resume_token, ..<_>::default() }).await;
        sleep(Duration::from_secs(11)).await;
        let mut now = Watcher::open(&gateway, Watch::default()).await;
        host.revision.send_replace(52);
        now.expect(51..53).await;
    }
}

#[tokio::test(start_paused = true)]
async fn crowd_gets_requested_progress_of_each_range_and_other_progress_combined() {
    let (_host, gateway, _first) = watched().await;
    let mut others = crowd(&gateway, 20).await;
    let (progress_requests, progress) = watch::channel(0);
    let request = Watch { progress: Some(progress), ..Watch::default() };
    let mut asking = Watcher::open(&gateway, request).await;
    progress_requests.send_replace(1);
    assert_eq!(asking.expect(0..0).await, RANGES);
    assert_eq!(others[0].expect(0..0).await, 0);
    assert!(matches!(others[0].items.next().await, Some(Ok(WatchItem::Progress { .. }))));
    assert_eq!(others[0].expect(0..0).await, 0);
}

#[tokio::test(start_paused = true)]
async fn progress_is_reported_at_once_after_a_burst_has_paused_the_feed() {
    let (host, gateway, _first) = watched().await;
    let (progress_requests, progress) = watch::channel(0);
    let request = Watch { progress: Some(progress), ..Watch::default() };
    let mut asking = Watcher::open(&gateway, request).await;
    for burst in [1..6, 6..11] {
        let opened = host.opened.load(Ordering::Relaxed);
        host.revision.send_replace(burst.end - 1);
        sleep(MOMENT).await;
        assert_eq!(asking.expect(burst).await, 0);
        assert_eq!(host.opened.load(Ordering::Relaxed), opened, "no report is needed yet");
        progress_requests.send_modify(|count| *count += 1);
        assert_eq!(asking.expect(0..0).await, RANGES);
        assert_eq!(host.sources_per_range().await, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_that_only_the_source_knows_yet_ends_only_the_watch_of_that_user() {
    let (host, gateway, _first) = watched().await;
    let mut record = users();
    record.revision = 2;
    record.users[1].roles = record.users[0].roles.clone();
    gateway.shared.parts.roles.publish(Some(&record), 2);
    let ben = CallContext { identity: Identity::named("ben"), ..call() };
    let mut revoked = gateway.watch(&ben, Watch { prefix: true, ..Watch::default() });
    assert!(matches!(revoked.next().await, Some(Ok(WatchItem::Created { .. }))));
    let mut allowed = Watcher::open(&gateway, Watch::default()).await;

    host.users_revision.store(3, Ordering::Relaxed);
    host.revision.send_replace(1);
    assert!(timeout(MOMENT, revoked.next()).await.is_err());
    (record.revision, record.users) = (3, users().users);
    gateway.shared.parts.roles.publish(Some(&record), 3);
    allowed.expect(1..2).await;
    let Some(Ok(WatchItem::Canceled { error, .. })) = revoked.next().await else {
        panic!("the watch continues")
    };
    assert!(error.is_auth_failure(), "{error}");
}
