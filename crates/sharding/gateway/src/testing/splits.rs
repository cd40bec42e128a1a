//! Requests across a split, against another node whose only range splits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_kv as kv;
use holdfast_kv::command::{DeleteRange, Put, RangeRead, Txn, TxnOperation, TxnStep};
use holdfast_model::{
    ClientId, ClusterMap, LeaseId, NodeId, RangeDescriptor, RangeEpoch, RangeId, Revision, Span,
    Splits, position,
};
use holdfast_runtime::{Deadline, sleep, timeout};
use holdfast_wire::peer::v1::forward_read::Query as Asked;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{self as peer, ForwardResponse};
use holdfast_wire::v1;
use prost::Message;

use super::{Forwarded, call, gateway_beside};
use crate::api::{
    ApiError, BatchGet, BatchWrite, BatchWriteItem, CallContext, DeletePrefix, Gateway, Header,
    HistoryPoint, LeaseGrant, ReadLevel, ReadOptions, Scan, Session, SessionInRange, SessionTag,
    Watch, WatchItem, Write,
};
use crate::convert;
use crate::forward::ForwardSender;
use crate::local::compare_epochs;
use crate::query::ItemResult;
use crate::router::to_message;
use crate::topology::Locator;

const PARENT: RangeId = RangeId(1);
const CHILD: RangeId = RangeId(9);
/// Number of keys. Key `n` was written at revision `n + 1`, and the split follows the last one.
const KEYS: usize = 60;
const SESSION: SessionTag = SessionTag { client: ClientId(5), seq: 1, watermark: 0 };
const OPENED: kv::Outcome = kv::Outcome::Session { idle_max_ms: 1 };

fn key(number: usize) -> Bytes {
    format!("{number:02}").into()
}

fn all_keys() -> Vec<Bytes> {
    (0..KEYS).map(key).collect()
}

/// Returns the keys in the given eighth of the ring.
fn keys_in(eighth: u64) -> impl Iterator<Item = Bytes> {
    all_keys().into_iter().filter(move |key| position(key) >> 61 == eighth)
}

fn entry(key: Bytes) -> kv::Entry {
    kv::Entry { key, ..kv::Entry::default() }
}

/// The other node.
#[derive(Debug, Default)]
struct SplittingNode(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    has_split: bool,
    /// Whether the child knows no session.
    lacks_sessions: bool,
    /// Whether the child has the session after all, and refuses writes for their stale numbers.
    is_overtaken: bool,
    /// The error with which the parent refuses to keep a session alive.
    parent_refusal: Option<ApiError>,
    /// Whether the session has the result of a transaction or of a grant.
    has_run: bool,
    /// The keys of all puts that were executed.
    written: Vec<Bytes>,
}

impl State {
    /// Returns the header and the span of a range that may serve a request.
    fn header_and_span(&self, range: u64, planned: u64) -> Result<(Header, Span), ApiError> {
        let (range, halves) = (RangeId(range), Span::split_ring(2));
        let (epoch, span) = match (range, self.has_split) {
            (PARENT, false) => (1, Span::ALL),
            (PARENT, true) => (2, halves[0]),
            (_, true) => (2, halves[1]),
            (_, false) => (0, halves[1]),
        };
        let (epoch, revision) = (RangeEpoch(epoch), Revision(KEYS as u64));
        compare_epochs(range, epoch, RangeEpoch(planned))?;
        Ok((Header { range, epoch, revision, clock_ms: 1, ..Header::default() }, span))
    }

    fn read(&self, range: u64, read: peer::ForwardRead) -> Result<ForwardResponse, ApiError> {
        let (header, span) = self.header_and_span(range, read.epoch)?;
        let owns = |key: &Bytes| span.contains(position(key));
        let from = |start: Bytes| all_keys().into_iter().filter(move |k| *k >= start && owns(k));
        let mut answer = ForwardResponse::default();
        answer.header.replace(convert::header(&header));
        match read.query {
            Some(Asked::Get(get)) if get.keys.iter().all(owns) => {
                let found = |key| peer::ForwardFound { entry: Some(convert::entry(entry(key))) };
                answer.found = get.keys.into_iter().map(found).collect();
            }
            Some(Asked::Scan(scan)) => {
                let mut keys = from(scan.start);
                let part = keys.by_ref().take(scan.limit as usize);
                answer.entries = part.map(|key| convert::entry(entry(key))).collect();
                answer.resume_key = keys.next();
            }
            Some(Asked::SizeFrom(start)) => {
                let keys = from(start).count() as u64;
                answer.size = Some(peer::ForwardSize { keys, ..<_>::default() });
            }
            _ => return Err(ApiError::Split { epoch: header.epoch }),
        }
        Ok(answer)
    }

    fn write(&mut self, range: u64, command: kv::Command) -> Result<ForwardResponse, ApiError> {
        // The highest bit of the epoch marks a command that must not be executed.
        let (planned, is_recall) = (command.epoch & (u64::MAX >> 1), command.epoch >> 63 == 1);
        let (header, span) = self.header_and_span(range, planned)?;
        let owns = |key: &Bytes| span.contains(position(key));
        let applied = |count| Ok(kv::Outcome::Applied(kv::Mutation { count, ..<_>::default() }));
        let mut run = |item: kv::Item| -> ItemResult {
            match item.operation.unwrap() {
                kv::Operation::SessionKeepAlive(_) if header.range == PARENT => {
                    self.parent_refusal.clone().map_or(Ok(OPENED), Err)
                }
                kv::Operation::SessionKeepAlive(_) if self.is_overtaken => Ok(OPENED),
                kv::Operation::SessionOpen(open) if open.parent == PARENT.0 => {
                    self.lacks_sessions = false;
                    Ok(OPENED)
                }
                kv::Operation::SessionOpen(open) if open.takes_over => Ok(OPENED),
                _ if self.lacks_sessions && header.range == CHILD => Err(ApiError::SessionExpired),
                kv::Operation::Put(put) if owns(&put.key) => {
                    self.written.push(put.key);
                    applied(1)
                }
                kv::Operation::DeleteRange(_) => {
                    applied(all_keys().into_iter().filter(owns).count() as u64)
                }
                kv::Operation::Txn(_) if self.has_run || !(self.has_split || is_recall) => {
                    applied(0)
                }
                kv::Operation::LeaseGrant(grant) if self.has_run => {
                    Ok(kv::Outcome::Lease(kv::LeaseOutcome {
                        id: LeaseId(grant.id),
                        ttl_ms: grant.ttl_ms,
                        expires_at_ms: grant.ttl_ms,
                        keys_removed: 0,
                        revision: header.revision,
                    }))
                }
                _ => Err(ApiError::Split { epoch: header.epoch }),
            }
        };
        let outcomes = command.items.into_iter().map(|item| to_message(run(item))).collect();
        Ok(ForwardResponse { header: Some(convert::header(&header)), outcomes, ..<_>::default() })
    }

    /// Before the split, a watch gets half of the history. The range splits then.
    fn watch(
        &mut self,
        request: &peer::ForwardWatchRequest,
    ) -> Result<Vec<peer::ForwardWatchResponse>, ApiError> {
        let (header, span) = self.header_and_span(request.range_id, request.epoch)?;
        let at = |revision: usize, keys: Option<Bytes>| {
            let header = Header { revision: Revision(revision as u64), ..header };
            let previous = || kv::Previous::Loaded(None);
            let event = |key| kv::Event {
                kind: kv::EventKind::Put,
                entry: entry(key),
                previous: previous(),
                run: None,
            };
            let events = keys.map(event).map(convert::event).into_iter().collect();
            let header = Some(convert::header(&header));
            peer::ForwardWatchResponse { header, events, ..<_>::default() }
        };
        let first = usize::try_from(request.from_revision).unwrap().checked_sub(1).unwrap_or(KEYS);
        let numbers = first..if self.has_split { KEYS } else { KEYS / 2 };
        let numbers = numbers.filter(|number| span.contains(position(&key(*number))));
        let mut answers = vec![at(first, None)];
        answers.extend(numbers.map(|number| at(number + 1, Some(key(number)))));
        if !std::mem::replace(&mut self.has_split, true) {
            let error = Some(ApiError::Split { epoch: RangeEpoch(2) }.info());
            answers.push(peer::ForwardWatchResponse { error, ..<_>::default() });
        }
        Ok(answers)
    }
}

impl ForwardSender for SplittingNode {
    fn forward(
        &self,
        _: NodeId,
        request: peer::ForwardRequest,
        _: Duration,
    ) -> Forwarded<ForwardResponse> {
        let (range, mut state) = (request.range_id, self.0.lock());
        let failed =
            |error: ApiError| ForwardResponse { error: Some(error.info()), ..<_>::default() };
        let answer = match request.work {
            Some(Work::Command(bytes) | Work::LockWait(bytes)) => {
                state.write(range, kv::Command::decode(bytes).unwrap()).unwrap_or_else(failed)
            }
            _ => super::elsewhere::respond_to_reads(request, |range, read| {
                state.read(range, read).unwrap_or_else(failed)
            }),
        };
        std::future::ready(Ok(answer)).boxed()
    }

    fn watch(
        &self,
        _: NodeId,
        request: peer::ForwardWatchRequest,
    ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
        let answers = self.0.lock().watch(&request).unwrap_or_else(|error| {
            vec![peer::ForwardWatchResponse { error: Some(error.info()), ..<_>::default() }]
        });
        std::future::ready(Ok(stream::iter(answers).chain(stream::pending()).boxed())).boxed()
    }
}

/// The stages of a split in the published map.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum SplitStage {
    Whole,
    Planned,
    Published,
}

/// Publishes the map of `gateway` again at a later stage.
fn publish_stage(gateway: &Gateway, stage: SplitStage) {
    let mut map = ClusterMap::clone(&gateway.known_map());
    map.revision.0 += 1;
    map.keyspaces.values_mut().for_each(|keyspace| keyspace.splits = Splits::Auto);
    let whole = RangeDescriptor { child: None, ..map.ranges[&PARENT].clone() };
    let half = |id, half: usize| {
        let (span, epoch) = (Span::split_ring(2)[half], RangeEpoch(2));
        RangeDescriptor { id, span, epoch, ..whole.clone() }
    };
    if stage >= SplitStage::Planned {
        map.put_range(RangeDescriptor { child: Some(Box::new(half(CHILD, 1))), ..whole.clone() });
    }
    if stage == SplitStage::Published {
        map.put_range(half(PARENT, 0));
        map.put_range(half(CHILD, 1));
    }
    gateway.shared.parts.map.publish(map);
}

fn beside(node: &Arc<SplittingNode>, stage: SplitStage) -> Gateway {
    let gateway = gateway_beside(node.clone(), 1);
    publish_stage(&gateway, stage);
    gateway
}

fn split_node() -> Arc<SplittingNode> {
    Arc::new(SplittingNode(Mutex::new(State { has_split: true, ..State::default() })))
}

fn put(key: Bytes) -> Put {
    Put { key, ..Put::default() }
}

/// Returns the keys of a whole scan.
async fn scanned(gateway: &Gateway, scan: Scan) -> Vec<Bytes> {
    let pages = gateway.scan(&call(), scan).flat_map(|page| stream::iter(page.unwrap().entries));
    pages.map(|entry| entry.key).collect().await
}

/// Returns the keys of up to `count` events in order, and the token behind them.
async fn watched(gateway: &Gateway, resume_token: Bytes, count: usize) -> (Vec<Bytes>, Bytes) {
    let watch = Watch { prefix: true, from: Revision(1), resume_token, ..Watch::default() };
    let (mut items, mut keys, mut token) =
        (gateway.watch(&call(), watch), Vec::new(), Bytes::new());
    while keys.len() < count
        && let Ok(item) = timeout(Duration::from_secs(5), items.next()).await
    {
        if let WatchItem::Events { revisions, resume_token, .. } = item.unwrap().unwrap() {
            keys.extend(revisions.into_iter().flat_map(|one| one.events).map(|one| one.entry.key));
            token = resume_token;
        }
    }
    (keys, token)
}

#[tokio::test(start_paused = true)]
async fn requests_for_many_keys_reach_each_key_once_while_the_split_is_not_published() {
    let node = split_node();
    let fresh = || beside(&node, SplitStage::Planned);
    let item = |key| BatchWriteItem { operation: put(key).into(), seq: 0 };
    let items = all_keys().into_iter().map(item).collect();
    let (gateway, batch) = (fresh(), BatchWrite { keyspace: String::new(), items, session: None });
    assert!(gateway.batch_write(&call(), batch).await.unwrap().value.iter().all(Result::is_ok));
    node.0.lock().written.sort();
    assert_eq!(node.0.lock().written, all_keys());
    assert_eq!(gateway.known_map().ranges.len(), 1, "the published map is left alone");

    let batch = BatchGet { keys: all_keys(), ..BatchGet::default() };
    let found = fresh().batch_get(&call(), batch).await.unwrap().value;
    let found: Vec<_> = found.into_iter().map(|one| one.unwrap().entry.unwrap().key).collect();
    assert_eq!(found, all_keys());

    let delete = DeletePrefix { keyspace: String::new(), prefix: Bytes::new(), session: None };
    let deleted = fresh().delete_prefix(&call(), delete).await.unwrap().value;
    assert_eq!((deleted.count, deleted.more), (KEYS as u64, false));

    let totals: Vec<_> =
        fresh().count_keys(&call(), v1::CountKeysRequest::default()).collect().await;
    let total = totals.last().unwrap().as_ref().unwrap();
    assert_eq!((total.live_keys, total.complete), (KEYS as u64, true));
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_a_map_that_has_the_split() {
    let gateway = beside(&split_node(), SplitStage::Whole);
    let publication = async {
        sleep(Duration::from_millis(300)).await;
        publish_stage(&gateway, SplitStage::Published);
    };
    assert_eq!(tokio::join!(scanned(&gateway, Scan::default()), publication).0, all_keys());
}

#[tokio::test(start_paused = true)]
async fn scan_continues_in_both_halves_from_a_cursor_and_from_any_token() {
    for range in [RangeId(0), PARENT] {
        let node = Arc::<SplittingNode>::default();
        let scan = |resume_token| Scan { range, page_keys: 5, resume_token, ..Scan::default() };
        let mut pages = beside(&node, SplitStage::Planned).scan(&call(), scan(Bytes::new()));
        let mut keys = Vec::new();
        while let Some(page) = pages.next().await {
            let page = page.unwrap();
            node.0.lock().has_split = true;
            keys.extend(page.entries.into_iter().map(|entry| entry.key));
            for stage in [SplitStage::Planned, SplitStage::Published] {
                if !page.resume_token.is_empty() {
                    let rest =
                        scanned(&beside(&node, stage), scan(page.resume_token.clone())).await;
                    assert_eq!(rest, all_keys()[keys.len()..]);
                }
            }
        }
        assert_eq!(keys, all_keys());
    }
}

#[tokio::test(start_paused = true)]
async fn scans_of_both_halves_by_id_do_not_overlap_at_a_node_with_an_old_map() {
    let (node, mut keys) = (split_node(), Vec::new());
    for range in [PARENT, CHILD] {
        keys.extend(
            scanned(&beside(&node, SplitStage::Planned), Scan { range, ..<_>::default() }).await,
        );
    }
    keys.sort();
    assert_eq!(keys, all_keys());
}

#[tokio::test(start_paused = true)]
async fn watch_delivers_each_event_once_across_a_split_and_a_node_with_an_old_map() {
    for count in [KEYS / 4, 3 * KEYS / 4, KEYS] {
        let node = Arc::<SplittingNode>::default();
        let (mut keys, token) =
            watched(&beside(&node, SplitStage::Planned), Bytes::new(), count).await;
        assert_eq!(keys.len(), count);
        keys.extend(watched(&beside(&node, SplitStage::Planned), token, usize::MAX).await.0);
        keys.sort();
        assert_eq!(keys, all_keys(), "resumed after {count} events");
    }
}

#[tokio::test(start_paused = true)]
async fn equal_watches_each_deliver_each_event_once_across_a_split() {
    let node = Arc::<SplittingNode>::default();
    let gateway = super::upgraded(&beside(&node, SplitStage::Planned));
    let mut first = gateway.watch(&call(), Watch { prefix: true, ..Watch::default() });
    first.next().await;
    // The split is to happen under the source that the others share.
    node.0.lock().has_split = false;
    let watches = (0..5).map(|_| watched(&gateway, Bytes::new(), 3 * KEYS / 4));
    for (mut keys, token) in futures_util::future::join_all(watches).await {
        keys.extend(watched(&gateway, token, usize::MAX).await.0);
        keys.sort();
        assert_eq!(keys, all_keys());
    }
}

#[tokio::test(start_paused = true)]
async fn follower_read_with_a_point_of_an_unknown_range_is_linearizable() {
    let gateway = beside(&split_node(), SplitStage::Planned);
    let point = HistoryPoint { revision: Revision(70), clock_ms: 0 };
    let spec = |ranges: &[RangeId]| {
        let min_points = ranges.iter().map(|range| (*range, point)).collect();
        let read = ReadOptions { level: ReadLevel::Follower, min_points, ..<_>::default() };
        gateway.shared.topology.read_spec(
            Locator::Position { keyspace: "", position: 0 },
            &read,
            None,
        )
    };
    assert_eq!(spec(&[PARENT, CHILD]).level, ReadLevel::Linearizable);
    let own = spec(&[PARENT]);
    assert_eq!((own.level, own.min), (ReadLevel::Follower, Some(point)));
    let moved = own.at_range(CHILD, RangeEpoch(0));
    assert_eq!((moved.level, moved.min), (ReadLevel::Linearizable, None));
}

#[tokio::test(start_paused = true)]
async fn session_that_a_new_child_lacks_expires_only_after_its_publication() {
    let node = split_node();
    node.0.lock().lacks_sessions = true;
    node.0.lock().parent_refusal = Some(ApiError::SessionExpired);
    let gateway = beside(&node, SplitStage::Planned);
    let write = async || gateway.write(&call(), upper_put()).await.unwrap_err();
    assert_eq!(write().await.info().range_epoch, 2);
    sleep(Duration::from_secs(10)).await;
    publish_stage(&gateway, SplitStage::Published);
    sleep(Duration::from_millis(1_900)).await;
    assert_eq!(write().await.info().code(), v1::ErrorCode::NotHere);
    sleep(Duration::from_millis(200)).await;
    assert_eq!(write().await, ApiError::SessionExpired);
}

#[tokio::test(start_paused = true)]
async fn recent_child_inherits_a_session_but_waits_only_briefly_for_its_parent() {
    let node = split_node();
    node.0.lock().lacks_sessions = true;
    node.0.lock().parent_refusal = Some(ApiError::NotHere("no leader".into()));
    let gateway = beside(&node, SplitStage::Published);
    sleep(Duration::from_secs(10)).await;
    let call = CallContext { deadline: Deadline::after(Duration::from_secs(30)), ..call() };
    assert_eq!(gateway.write(&call, upper_put()).await.unwrap_err(), ApiError::SessionExpired);
    assert!(call.deadline.remaining() >= Duration::from_secs(29));
    node.0.lock().parent_refusal = None;
    gateway.write(&call, upper_put()).await.unwrap();
    assert_eq!(node.0.lock().written.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn parent_without_a_leader_delays_neither_a_hurried_nor_an_overtaken_write() {
    let node = split_node();
    node.0.lock().lacks_sessions = true;
    node.0.lock().parent_refusal = Some(ApiError::NotHere("no leader".into()));
    let gateway = beside(&node, SplitStage::Published);
    sleep(Duration::from_secs(10)).await;
    let hurried = CallContext { deadline: Deadline::after(Duration::from_millis(50)), ..call() };
    assert_eq!(gateway.write(&hurried, upper_put()).await.unwrap_err(), ApiError::SessionExpired);
    node.0.lock().is_overtaken = true;
    assert_eq!(gateway.write(&call(), upper_put()).await.unwrap_err(), ApiError::SessionExpired);
    assert!(hurried.deadline.remaining() > Duration::from_millis(40));
}

#[tokio::test(start_paused = true)]
async fn session_is_taken_over_only_after_the_child_has_served_for_a_moment() {
    let node = split_node();
    node.0.lock().lacks_sessions = true;
    let gateway = beside(&node, SplitStage::Published);
    let open = async |ms| {
        let call = CallContext { deadline: Deadline::after(Duration::from_millis(ms)), ..call() };
        let (keyspace, client) = (String::new(), SESSION.client);
        let session = SessionInRange { keyspace, range: CHILD, client, watermark: 0 };
        Session::open(&gateway, &call, session).await.map(|_| call.deadline.remaining().as_millis())
    };
    assert_eq!(open(100).await, Err(ApiError::SessionExpired), "there is no time to wait");
    assert!(open(1_000).await.unwrap() <= 800);
    assert!(open(1_000).await.unwrap() > 990, "further requests do not wait again");
}

#[tokio::test(start_paused = true)]
async fn overtaken_item_of_a_batch_is_retryable_for_two_minutes_after_a_split() {
    let node = split_node();
    node.0.lock().lacks_sessions = true;
    node.0.lock().is_overtaken = true;
    let gateway = gateway_beside(node, 1);
    sleep(Duration::from_secs(200)).await;
    publish_stage(&gateway, SplitStage::Published);
    for is_retryable in [true, true, true, false] {
        sleep(Duration::from_secs(31)).await;
        let items = vec![BatchWriteItem { operation: upper_put().operation, seq: 1 }];
        let batch = BatchWrite { keyspace: String::new(), items, session: Some(SESSION) };
        let error = gateway.batch_write(&call(), batch).await.unwrap().value.remove(0).unwrap_err();
        assert_eq!(error.info().code, ApiError::SessionExpired.info().code);
        assert_eq!(error.info().retryable, is_retryable);
    }
}

/// Returns a put to the upper half, in the session.
fn upper_put() -> Write {
    let operation = put(keys_in(7).next().unwrap()).into();
    Write { keyspace: String::new(), operation, session: Some(SESSION) }
}

fn transaction(keys: impl IntoIterator<Item = Bytes>) -> Write {
    let step = |key| TxnStep { operation: Some(TxnOperation::Put(put(key))) };
    let txn = Txn { success: keys.into_iter().map(step).collect(), ..Txn::default() };
    Write { keyspace: String::new(), operation: txn.into(), session: Some(SESSION) }
}

#[tokio::test(start_paused = true)]
async fn interval_of_all_ranges_is_refused_below_cluster_version_6() {
    let gateway = gateway_beside(Arc::new(super::Alone), 8);
    let read = TxnOperation::Range(RangeRead { covers_all: true, ..RangeRead::default() });
    for step in [read, TxnOperation::DeleteRange(DeleteRange::default())] {
        let operation = Txn { success: vec![step.into()], ..Txn::default() }.into();
        let write = Write { keyspace: String::new(), operation, session: None };
        let error = gateway.write(&call(), write).await.unwrap_err();
        assert!(error.to_string().contains("requires cluster version 6"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn keyspace_that_may_split_accepts_what_eight_ranges_accept() {
    let (gateway, call) = (beside(&Arc::default(), SplitStage::Whole), call());
    let together: BTreeSet<_> = keys_in(3).collect();
    assert!(together.len() > 1 && gateway.write(&call, transaction(together)).await.is_ok());
    let apart = gateway.write(&call, transaction(keys_in(2).chain(keys_in(3)))).await;
    assert!(apart.unwrap_err().to_string().ends_with("give them the same {tag}"));
    let grant = LeaseGrant {
        keyspace: String::new(),
        ttl_ms: 5_000,
        key: Bytes::new(),
        id: Default::default(),
        session: None,
    };
    let keyless = gateway.services.coordination.lease_grant(&call, grant).await;
    assert!(keyless.unwrap_err().to_string().contains("needs a key"));
    assert!(gateway.shared.topology.only_range("").is_err());
}

#[tokio::test(start_paused = true)]
async fn parted_transaction_is_refused_unless_an_earlier_attempt_ran() {
    for has_run in [false, true] {
        let node = split_node();
        node.0.lock().has_run = has_run;
        // This map does not know that the keyspace may split, so the first attempt is sent.
        let gateway = beside(&node, SplitStage::Planned);
        let mut map = ClusterMap::clone(&gateway.known_map());
        map.keyspaces.values_mut().for_each(|keyspace| keyspace.splits = Splits::Never);
        gateway.shared.parts.map.publish(map);
        let write = transaction(keys_in(0).chain(keys_in(7)));
        match gateway.write(&call(), write).await {
            Ok(_) => assert!(has_run),
            Err(error) => {
                assert!(!has_run && error.to_string().contains("are in different ranges"))
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_that_a_new_setting_or_split_rules_out_is_refused_unless_it_ran() {
    let read = |eighth| {
        let start = keys_in(eighth).next().unwrap();
        TxnStep::from(TxnOperation::Range(RangeRead { start, limit: 1, ..RangeRead::default() }))
    };
    let intervals = Txn { success: vec![read(0), read(7)], ..Txn::default() };
    for (has_split, stage) in [(false, SplitStage::Whole), (true, SplitStage::Published)] {
        for has_run in [false, true] {
            let state = State { has_split, has_run, ..State::default() };
            let gateway = beside(&Arc::new(SplittingNode(Mutex::new(state))), stage);
            let keys = transaction(keys_in(0).chain(keys_in(7)));
            let reads = Write { operation: intervals.clone().into(), ..transaction(keys_in(0)) };
            let grant = LeaseGrant {
                keyspace: String::new(),
                ttl_ms: 5_000,
                key: Bytes::new(),
                id: LeaseId(0),
                session: Some(SESSION),
            };
            let errors = [
                gateway.write(&call(), keys).await.err(),
                gateway.write(&call(), reads).await.err(),
                gateway.services.coordination.lease_grant(&call(), grant).await.err(),
            ];
            let is_expected = |error: &Option<ApiError>| match error {
                Some(error) => !has_run && matches!(error, ApiError::Invalid(_)),
                None => has_run,
            };
            assert!(errors.iter().all(is_expected), "{has_split} {has_run}: {errors:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_parted_transaction_reports_a_lost_session() {
    let node = split_node();
    node.0.lock().lacks_sessions = true;
    let gateway = beside(&node, SplitStage::Published);
    let write = async || {
        gateway.write(&call(), transaction(keys_in(7).chain(keys_in(0)))).await.unwrap_err()
    };
    assert_eq!(write().await.info().code(), v1::ErrorCode::NotHere);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(write().await, ApiError::SessionExpired);
}

/// Returns a transaction without a session that puts `key` and reads all keys with `tag`.
fn with_read_of_tag(key: Bytes, tag: &Bytes) -> Write {
    let tag = std::str::from_utf8(tag).unwrap();
    let (start, end) = (format!("{{{tag}}}").into(), format!("{{{tag}~").into());
    let read = TxnOperation::Range(RangeRead { start, end, limit: 1, ..RangeRead::default() });
    let success = vec![TxnOperation::Put(put(key)).into(), read.into()];
    let operation = Txn { success, ..Txn::default() }.into();
    Write { keyspace: String::new(), operation, session: None }
}

/// Returns a key in the given sixteenth of the ring.
fn key_in_sixteenth(sixteenth: u64) -> Bytes {
    (0..1_000).map(key).find(|key| position(key) >> 60 == sixteenth).unwrap()
}

#[tokio::test(start_paused = true)]
async fn read_of_a_tag_in_another_eighth_is_accepted_after_a_split() {
    for (eighth, range) in [(0, PARENT), (6, CHILD)] {
        let node = split_node();
        node.0.lock().has_run = true;
        let write = with_read_of_tag(key_in_sixteenth(2 * eighth), &key_in_sixteenth(15));
        let written = beside(&node, SplitStage::Published).write(&call(), write).await.unwrap();
        assert_eq!(written.header.range, range);
    }
}

#[tokio::test(start_paused = true)]
async fn read_of_a_tag_in_the_same_eighth_is_sent_again_after_a_split() {
    let node = split_node();
    node.0.lock().has_run = true;
    let write = with_read_of_tag(key_in_sixteenth(15), &key_in_sixteenth(14));
    let written = beside(&node, SplitStage::Planned).write(&call(), write).await.unwrap();
    assert_eq!(written.header.range, CHILD);
}

#[tokio::test(start_paused = true)]
async fn read_of_a_tag_in_the_same_eighth_is_refused_once_a_split_has_parted_them() {
    let gateway = gateway_beside(split_node(), 16);
    let mut map = ClusterMap::clone(&gateway.known_map());
    map.revision.0 += 1;
    map.ranges.values_mut().for_each(|range| range.epoch = RangeEpoch(5));
    gateway.shared.parts.map.publish(map);
    let write = with_read_of_tag(key_in_sixteenth(15), &key_in_sixteenth(14));
    let error = gateway.write(&call(), write).await.unwrap_err();
    assert!(error.to_string().contains("are in different ranges"), "{error}");
}
