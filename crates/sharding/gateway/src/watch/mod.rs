//! Watches across ranges: one event stream per range, merged into one for the client.
//!
//! A watch delivers every change to its keys exactly once, and in order within each range, while
//! leaders change, ranges split and nodes fail. Each range numbers its changes with revisions, so a
//! broken stream is simply reopened at the next revision.
//!
//! Terms:
//! * A *span* is the arc of the hash ring that a range owns.
//! * A *source* streams the events of one range, from a replica on this node or on another.
//! * A *watcher* follows one range of a watch. It has a source, and the next revision to deliver.
//! * The *resume token* holds the last delivered revision of each span. The client keeps it.
//! * A *progress report* has no events. It states that everything up to a revision was delivered.
//!
//! Example: a client watches a prefix in a keyspace whose only range is at revision 40.
//! 1. One watcher opens at revision 41, and the client receives the token `{ring: 40}`.
//! 2. A put becomes revision 41, and arrives with the token `{ring: 41}`.
//! 3. The range splits. Each half gets a watcher that starts at 42: `{lower: 41, upper: 41}`.
//! 4. The client reconnects to another node with that token, where both halves resume at 42.
//!
//! An undelivered revision from before a split arrives as two items, one for each half.
//!
//! A watch is canceled if a gap is unavoidable (compacted history, a deleted range), with a token
//! if resuming can help. A range without a leader delivers nothing, and does not affect the others.
//! But if no range on this node has a leader, and no other node has sent events recently, this node
//! is cut off from the cluster, and cancels the watch.
//!
//! Identical watch requests read the same sources; see [`shared`]. `docs/internals/watches.md` has
//! the whole path of a watch.

mod delivered;
mod forwarded;
mod range_watcher;
mod replaced;
mod shared;
mod skipping;
mod stream_buffer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_model::{KeyspaceId, RangeId, Revision, Span, position};
use holdfast_runtime::Deadline;

use crate::admission::Admission;
use crate::auth::{Keys, Verb};
use crate::forward::ForwardSender;
use crate::limits::Limits;
use crate::permissions::Authorizer;
use crate::router::{Router, fan_out};
use crate::token::{Kind, Token, fingerprint};
use crate::topology::{RangeSpan, Topology, position_of_prefix};
use crate::types::{ApiError, ApiStream, CallContext, Header, Watch, WatchItem};
use crate::validation::Validator;
use crate::watch_budget::{WatchBudget, WatchCharge};
use delivered::DeliveredRevisions;
use holdfast_runtime::account::Account;
use range_watcher::{Filter, LEADERLESS_REPEAT_MAX, RangeItem, RangeWatcher, WATCHER_BYTES};

pub(crate) use forwarded::serve_forwarded;
pub(crate) use shared::SharedWatches;

/// Another node counts as reachable for this long after it has sent events.
const REACHABLE_FOR: Duration = Duration::from_secs(3);
/// Memory of a watch here and in its protocol adapter, without its keys and sources.
const WATCH_BYTES: usize = 1_280;

/// Serves the watches of clients, and those that other nodes forward.
pub(crate) struct WatchService {
    /// Checks that a caller may use a keyspace.
    pub admission: Arc<Admission>,
    /// Plans the ranges of a watch, and finds replicas that can serve them.
    pub router: Arc<Router>,
    /// This node's view of the ranges and their replicas.
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub validator: Arc<Validator>,
    /// Opens sources on other nodes.
    pub forward: Arc<dyn ForwardSender>,
    /// The limits on the number and the memory of watches.
    pub budget: WatchBudget,
    /// The sources that equal watches share.
    pub sharing: Arc<SharedWatches>,
}

impl WatchService {
    /// Opens a watch for a client, and returns its items. Serves [`crate::api::Gateway::watch`].
    pub(crate) fn follow(
        self: &Arc<Self>,
        call: &CallContext,
        request: Watch,
    ) -> ApiStream<WatchItem> {
        // In a box, so that its memory is freed once the watch is open.
        let opening = Box::pin(open(self.clone(), call.clone(), request));
        let items =
            opening.map(|opened| opened.unwrap_or_else(|error| stream::iter([Err(error)]).boxed()));
        items.flatten_stream().boxed()
    }

    /// Returns the account to which the watches of `keyspace` are charged.
    fn account(&self, keyspace: &str) -> Account {
        self.budget.account(self.topology.map.peek().keyspace(keyspace).ok())
    }

    /// Returns the account to which the watches of `range` are charged.
    fn account_of_range(&self, range: RangeId) -> Account {
        self.budget.account(self.topology.map.peek().keyspace_of_range(range))
    }
}

/// The start of a watch in one range. Without `from`, it starts after the current revision.
#[derive(Clone, Copy)]
struct RangeStart {
    range_span: RangeSpan,
    from: Option<Revision>,
}

/// A watch request that has passed validation and authorization, with its start in each range.
struct CheckedWatch {
    filter: Filter,
    /// A hash of the request, which ties resume tokens to it and identifies equal watches.
    fingerprint: u64,
    starts: Vec<RangeStart>,
}

/// The sources of a watch.
struct OpenedSources {
    /// Each range, with the header of the revision after which it begins.
    started: Vec<(RangeSpan, Header)>,
    items: BoxStream<'static, RangeItem>,
}

async fn open(
    service: Arc<WatchService>,
    call: CallContext,
    request: Watch,
) -> Result<ApiStream<WatchItem>, ApiError> {
    service.admission.check_access(&call, &request.keyspace).await?;
    if request.range.0 != 0 {
        let (keyspace, range) = (&request.keyspace, request.range);
        service.admission.find_range(&call, keyspace, range, ApiError::Invalid).await?;
    }
    let checked = check_request(&service, &call, &request).await?;
    let Interval { start, end } = &checked.filter.interval;
    // `slot` counts toward the keyspace's limit on watches, and `charge` toward the memory budget.
    // `registration` tracks whether another watch of the same keys is open.
    let check_serving =
        || service.budget.acquire_slot(&service.topology.map.peek(), &request.keyspace);
    let slot = (!call.identity.is_system()).then(check_serving).transpose()?;
    let charge = WatchCharge::new(
        service.account(&request.keyspace),
        WATCH_BYTES + 2 * (start.len() + end.len()),
    )?;
    let registration = shared::WatchRegistration::new(&service.sharing, checked.fingerprint);
    let fingerprint = (!request.no_tokens).then_some(checked.fingerprint);
    let opened = open_sources(&service, &call, &request, checked, registration.has_equal).await;
    let mut header = service.topology.plain_header();
    let OpenedSources { started, items } = match opened {
        Ok(opened) => opened,
        // A watch that is rejected for load or permissions was never created, so it is not
        // canceled.
        Err(error @ ApiError::Overloaded { .. }) => return Err(error),
        Err(error) if error.is_auth_failure() => return Err(error),
        Err(error) => return Ok(canceled_at_start(header, error, &request)),
    };
    if let [(_, only)] = started.as_slice() {
        header = *only;
    }
    let reached = started
        .iter()
        .map(|(range_span, at)| (range_span.range, range_span.span, at.revision))
        .collect();
    // Every response has the token, so its size is most of the cost of an event on many ranges.
    let is_compact = service.topology.has_compact_tokens(&request.keyspace)
        || request.compact_tokens
            && started.len() > 1
            && service.topology.local.version() >= shared::SHARING_VERSION;
    let delivered = DeliveredRevisions::new(fingerprint, reached, is_compact);
    let created = WatchItem::Created { header, resume_token: delivered.token() };
    let is_local = move |range| service.topology.local_voter(range).is_some();
    let items = stream::iter([created]).chain(merged(items, delivered, is_local));
    Ok(Box::pin(items.map(move |item| {
        let _held_while_open = (&slot, &charge, &registration);
        Ok(item)
    })))
}

/// Opens the sources of a watch. They are shared if an equal watch is open and sharing is allowed.
async fn open_sources(
    service: &Arc<WatchService>,
    call: &CallContext,
    request: &Watch,
    checked: CheckedWatch,
    has_equal: bool,
) -> Result<OpenedSources, ApiError> {
    let (filter, fingerprint) = (checked.filter.clone(), checked.fingerprint);
    let opened = if has_equal && shared::may_share(service, call, request, &checked) {
        shared::subscribe(service, call, request, checked).await?
    } else {
        open_unshared(service, call, request, checked).await?
    };
    let range_spans = opened.started.iter().map(|(range_span, _)| *range_span).collect();
    match skipping::check_first_revision(service, call, request, &filter, range_spans).await? {
        None => Ok(opened),
        Some(starts) => {
            drop(opened);
            open_unshared(service, call, request, CheckedWatch { filter, fingerprint, starts })
                .await
        }
    }
}

/// Opens a watch that has its own sources.
async fn open_unshared(
    service: &Arc<WatchService>,
    call: &CallContext,
    request: &Watch,
    CheckedWatch { starts, filter, .. }: CheckedWatch,
) -> Result<OpenedSources, ApiError> {
    let watchers =
        open_watchers(service, call, &request.keyspace.as_str().into(), starts, &filter).await?;
    let started =
        watchers.iter().map(|(watcher, header)| (watcher.range_span(), *header)).collect();
    let watchers = watchers.into_iter().map(|(watcher, _)| watcher).collect();
    Ok(OpenedSources { started, items: RangeWatcher::items(watchers, &request.progress) })
}

/// Opens the watchers of a watch. A range that turns out to have split is replaced by its halves.
async fn open_watchers(
    service: &Arc<WatchService>,
    call: &CallContext,
    keyspace: &Arc<str>,
    mut starts: Vec<RangeStart>,
    filter: &Filter,
) -> Result<Vec<(RangeWatcher, Header)>, ApiError> {
    // Opening takes about as much memory as the watchers, which are then charged without a check.
    let _opening = WatchCharge::new(service.account(keyspace), starts.len() * WATCHER_BYTES)?;
    let mut watchers = Vec::new();
    while !starts.is_empty() {
        let round = std::mem::take(&mut starts);
        let opening = round.iter().map(|range_start| {
            RangeWatcher::open(
                service,
                call,
                keyspace,
                range_start.range_span,
                range_start.from,
                filter,
            )
        });
        let opening: Vec<_> = opening.collect();
        let opened = fan_out(opening).await;
        for (range_start, opened) in round.into_iter().zip(opened) {
            match opened {
                Ok(opened) => watchers.push(opened),
                Err(error) => {
                    let halves = service.topology.divide(keyspace, range_start.range_span, &error);
                    starts.extend(
                        halves
                            .ok_or(error)?
                            .into_iter()
                            .map(|range_span| RangeStart { range_span, ..range_start }),
                    );
                }
            }
        }
    }
    Ok(watchers)
}

/// Returns the stream of a valid watch that cannot start. The watch is created and then canceled,
/// so that the client sees the same items as after a later failure.
fn canceled_at_start(header: Header, error: ApiError, request: &Watch) -> ApiStream<WatchItem> {
    let resume_token = request.resume_token.clone();
    let created = WatchItem::Created { header, resume_token: resume_token.clone() };
    stream::iter([created, WatchItem::Canceled { error, resume_token }]).map(Ok).boxed()
}

/// Validates and authorizes `request`, and lists the ranges that can hold its keys.
async fn check_request(
    service: &WatchService,
    call: &CallContext,
    request: &Watch,
) -> Result<CheckedWatch, ApiError> {
    let limits = &service.validator.limits;
    let interval = interval_of(limits, request)?;
    let keys = Keys::Interval { start: &interval.start, end: &interval.end };
    service.authorizer.allow(call, Verb::Watch, &request.keyspace, keys)?;
    let keyspace = &request.keyspace;
    let at = match (&request.end, request.prefix) {
        (Some(_), _) => None,
        (None, true) => position_of_prefix(&request.key),
        (None, false) => Some(position(&request.key)),
    };
    let token = (Kind::Watch, &request.resume_token);
    let of = |id| fingerprint_of(id, request);
    let (fingerprint, token) = service.topology.decode_resume_token(keyspace, token, of)?;
    let range_spans =
        service.router.plan_ranges(call, keyspace, request.range, at, token.as_ref()).await?;
    let range_start = |range_span: RangeSpan| RangeStart {
        range_span,
        from: first_revision(request.from, token.as_ref(), range_span.span),
    };
    let starts = range_spans.into_iter().map(range_start).collect();
    let filter = Filter {
        interval,
        previous: request.previous,
        no_puts: request.no_puts,
        no_deletes: request.no_deletes,
        needs_leader: request.needs_leader,
    };
    Ok(CheckedWatch { filter, fingerprint, starts })
}

/// Returns the fingerprint of all watches of `prefix` in `range`, whatever their options are.
pub(crate) fn fingerprint_of_prefix(keyspace: KeyspaceId, prefix: &Bytes, range: RangeId) -> u64 {
    fingerprint_of(
        keyspace,
        &Watch { key: prefix.clone(), prefix: true, range, ..Watch::default() },
    )
}

fn fingerprint_of(keyspace: KeyspaceId, request: &Watch) -> u64 {
    let id = keyspace.0.to_le_bytes();
    let range = request.range.0.to_le_bytes();
    let prefix = [u8::from(request.prefix)];
    let mut parts: Vec<&[u8]> = vec![b"watch", &id, &request.key, &prefix, &range];
    parts.extend(request.end.as_deref());
    fingerprint(&parts)
}

/// The keys that a watch covers.
fn interval_of(limits: &Limits, request: &Watch) -> Result<Interval, ApiError> {
    if request.prefix {
        limits.prefix(&request.key)?;
        return Ok(Interval::prefix(&request.key));
    }
    let Some(end) = &request.end else {
        limits.key(&request.key)?;
        return Ok(Interval::one(&request.key));
    };
    limits.bound("start key size in bytes", &request.key)?;
    limits.bound("end key size in bytes", end)?;
    let interval = Interval { start: request.key.clone(), end: end.clone() };
    if interval.is_empty() {
        let text = "the end key of a watch must be greater than its start key";
        return Err(ApiError::Invalid(text.into()));
    }
    Ok(interval)
}

/// The first revision for the watch of a span; `None` = now.
fn first_revision(from: Revision, token: Option<&Token>, span: Span) -> Option<Revision> {
    match token {
        // A span that is not in the token belongs to a range that did not exist then, so that all
        // of its history is still to be delivered.
        Some(token) => {
            let seen = token.point_at(span.start);
            Some(Revision(seen.map_or(1, |seen| seen.revision.0 + 1)))
        }
        None => (from.0 != 0).then_some(from),
    }
}

/// The ranges of a watch that have no known leader.
#[derive(Default)]
struct LeaderlessRanges {
    /// The ranges that have reported this, with the expiry of each report.
    ranges: BTreeMap<RangeId, Deadline>,
    /// The time until which another node counts as reachable.
    remote_reachable_until: Option<Deadline>,
    /// A range of this node that had a leader at the last check, which saves checking all again.
    last_with_leader: Option<RangeId>,
}

impl LeaderlessRanges {
    /// Records that `range` has sent something.
    fn remove(&mut self, range: RangeId, is_local: impl Fn(RangeId) -> bool) {
        self.ranges.remove(&range);
        if !is_local(range) {
            self.remote_reachable_until = Some(Deadline::after(REACHABLE_FOR));
        }
    }

    /// Records that `range` has no known leader. Returns whether this node is cut off. That is the
    /// case if no other node was heard from recently and there is no leader for any range that is
    /// hosted here, or for any of `ranges` if none is.
    fn add<'a>(
        &mut self,
        range: RangeId,
        ranges: impl Iterator<Item = &'a RangeId> + Clone,
        is_local: impl Fn(RangeId) -> bool,
    ) -> bool {
        self.ranges.insert(range, Deadline::after(LEADERLESS_REPEAT_MAX));
        if self.remote_reachable_until.is_some_and(|until| !until.has_passed()) {
            return false;
        }
        let has_leader = |range: &RangeId| self.ranges.get(range).is_none_or(|at| at.has_passed());
        if self.last_with_leader.is_some_and(|last_with_leader| {
            has_leader(&last_with_leader) && is_local(last_with_leader)
        }) {
            return false;
        }
        let mut here = ranges.clone().copied().filter(|range| is_local(*range)).peekable();
        if here.peek().is_none() {
            return !ranges.clone().any(has_leader);
        }
        // Ranges tend to report in ascending order.
        self.last_with_leader = here.filter(has_leader).max();
        self.last_with_leader.is_none()
    }
}

/// Merges the items of all ranges into one stream, which is canceled as soon as one range fails.
/// `is_local` returns whether this node hosts a range.
fn merged(
    sources: BoxStream<'static, RangeItem>,
    mut delivered: DeliveredRevisions,
    is_local: impl Fn(RangeId) -> bool + Send + Sync,
) -> impl Stream<Item = WatchItem> + Send {
    let (mut sources, mut leaderless) = (Some(sources), LeaderlessRanges::default());
    stream::poll_fn(move |context| {
        let Some(items) = &mut sources else { return Poll::Ready(None) };
        let error = loop {
            let Some(item) = ready!(items.poll_next_unpin(context)) else {
                return Poll::Ready(None);
            };
            match item {
                RangeItem::Events { header, revisions } => {
                    leaderless.remove(header.range, &is_local);
                    delivered.advance(header.range, header.revision);
                    let resume_token = delivered.token();
                    return Some(WatchItem::Events { header, revisions, resume_token }).into();
                }
                RangeItem::Progress { header } => {
                    delivered.advance(header.range, header.revision);
                    let resume_token = delivered.token();
                    return Some(WatchItem::Progress { header, resume_token }).into();
                }
                RangeItem::SilentProgress { header } => {
                    delivered.advance(header.range, header.revision)
                }
                RangeItem::Leaderless { range, error } => {
                    if leaderless.add(range, delivered.ranges(), &is_local) {
                        break error;
                    }
                }
                RangeItem::Split { range, halves } => delivered.divide(range, &halves),
                RangeItem::Failed(error) => break error,
            }
        };
        sources = None;
        let resumable = !matches!(error, ApiError::Compacted { .. });
        let resume_token = if resumable { delivered.token() } else { Bytes::new() };
        Some(WatchItem::Canceled { error, resume_token }).into()
    })
}

/// The last revision among events, which is the one that the watch has reached with them.
fn last_revision(revisions: &[kv::RevisionEvents]) -> Revision {
    revisions.last().map_or(Revision(0), |revision| revision.revision)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use holdfast_model::NodeId;
    use holdfast_replica::Replica;
    use holdfast_runtime::{sleep, timeout};
    use holdfast_wire::peer::v1 as peer;

    use super::*;
    use crate::api::HistoryPoint;
    use crate::convert;
    use crate::forward::ForwardError;
    use crate::gateway::Gateway;
    use crate::local::leader_lost;
    use crate::parts::{GatewayParts, LocalNode};
    use crate::testing::{Forwarded, call, gateway_beside, gateway_hiding, users};
    use crate::token::SpanPosition;

    /// Another node. Its first watch of range 1 breaks, and further ones are refused.
    #[derive(Debug, Default)]
    struct Forgetful(AtomicUsize);

    impl ForwardSender for Forgetful {
        fn forward(
            &self,
            to: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "not part of a test".into())) })
        }

        fn watch(
            &self,
            _: NodeId,
            request: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            let breaks = request.range_id == 1;
            let is_refused = breaks && self.0.fetch_add(1, Ordering::Relaxed) > 0;
            let error = is_refused.then(|| ApiError::Unauthenticated("it has ended".into()).info());
            let first = stream::iter([peer::ForwardWatchResponse { error, ..<_>::default() }]);
            let answers =
                if breaks { first.boxed() } else { first.chain(stream::pending()).boxed() };
            Box::pin(async move { Ok(answers) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_ends_if_its_token_opens_one_of_its_ranges_no_more() {
        let gateway = gateway_beside(Arc::new(Forgetful::default()), 2);
        let mut items = gateway.watch(&call(), Watch { prefix: true, ..Watch::default() });
        assert!(matches!(items.next().await, Some(Ok(WatchItem::Created { .. }))));
        let end = timeout(Duration::from_secs(60), items.next()).await;
        let end = end.expect("it does not go on without the events of the range");
        let is_resumed = |error: &ApiError| matches!(error, ApiError::NotHere(_));
        assert!(matches!(&end, Some(Ok(WatchItem::Canceled { error, .. })) if is_resumed(error)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_token_of_many_ranges_is_short_although_they_never_split() {
        let gateway = crate::testing::upgraded(&gateway_beside(Arc::new(Brittle), 256));
        let watch = Watch { prefix: true, compact_tokens: true, ..Watch::default() };
        let first = gateway.watch(&call(), watch).next().await;
        let Some(Ok(WatchItem::Created { resume_token, .. })) = first else { panic!("{first:?}") };
        assert!((256..1_024).contains(&resume_token.len()), "{}", resume_token.len());
    }

    /// Other nodes, of which the first one that is asked has no memory for watches.
    #[derive(Debug, Default)]
    struct OneFull(std::sync::OnceLock<NodeId>);

    impl ForwardSender for OneFull {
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
            to: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            let full = ApiError::Overloaded { what: "full".into(), retry_after: Duration::ZERO };
            let error = (*self.0.get_or_init(|| to) == to).then(|| full.info());
            let first = stream::iter([peer::ForwardWatchResponse { error, ..<_>::default() }]);
            Box::pin(async move { Ok(first.chain(stream::pending()).boxed()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_opens_at_another_replica_if_one_node_is_full() {
        use holdfast_model::{ClusterId, ClusterMap, KeyspaceKind, ReplicaRole, Span};

        use crate::testing::{gateway_with, keyspace, range, replica};
        let gateway = gateway_with(Arc::new(OneFull::default()));
        let mut map = ClusterMap::new(ClusterId(7), Revision(2));
        map.keyspaces.insert("default".into(), keyspace("default", 1, KeyspaceKind::Native));
        map.put_range(range(1, Span::ALL, [2, 3].map(|n| replica(n, ReplicaRole::Voter)).into()));
        gateway.shared.parts.map.publish(map);
        let mut items = gateway.watch(&call(), Watch { prefix: true, ..Watch::default() });
        let first = items.next().await;
        assert!(matches!(first, Some(Ok(WatchItem::Created { .. }))), "{first:?}");
    }

    /// Another node, which allows every watch. Each of them breaks after one report of progress.
    #[derive(Debug)]
    struct Brittle;

    impl ForwardSender for Brittle {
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
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            let answers = stream::repeat(peer::ForwardWatchResponse::default()).take(2);
            Box::pin(async move { Ok(answers.boxed()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reopened_watch_ends_with_its_user_although_its_new_source_allows_it() {
        let gateway = gateway_hiding(Arc::new(Brittle));
        let watch = Watch { keyspace: "hidden".into(), key: "k".into(), ..Watch::default() };
        let mut items = gateway.watch(&call(), watch);
        assert!(matches!(items.next().await, Some(Ok(WatchItem::Created { .. }))));
        for _ in 0..2 {
            assert!(matches!(items.next().await, Some(Ok(WatchItem::Progress { .. }))));
        }
        let mut record = users();
        record.users.retain(|user| user.name != "anna");
        record.revision += 1;
        gateway.shared.parts.roles.publish(Some(&record), 2);
        let Some(Ok(WatchItem::Canceled { error, .. })) = items.next().await else {
            panic!("the watch continues")
        };
        assert!(error.is_auth_failure(), "{error}");
    }

    /// Another node, which has applied no more than 10 revisions.
    #[derive(Debug)]
    struct Lagging;

    impl ForwardSender for Lagging {
        fn forward(
            &self,
            to: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "not part of a test".into())) })
        }

        fn watch(
            &self,
            _: NodeId,
            request: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            let revision = Revision(request.from_revision.checked_sub(1).unwrap_or(10));
            let header = Some(convert::header(&Header { revision, ..Header::default() }));
            let first = stream::iter([peer::ForwardWatchResponse { header, ..<_>::default() }]);
            Box::pin(async move { Ok(first.chain(stream::pending()).boxed()) })
        }
    }

    /// A node whose replica had applied 20 revisions when it left, and whether it has said so.
    #[derive(Debug, Default)]
    struct Left(AtomicBool);

    impl LocalNode for Left {
        fn node(&self) -> NodeId {
            NodeId(1)
        }

        fn replica(&self, _: RangeId) -> Option<Replica> {
            None
        }

        fn take_last_point(&self, _: RangeId) -> Option<HistoryPoint> {
            let is_told = self.0.swap(true, Ordering::Relaxed);
            (!is_told).then_some(HistoryPoint { revision: Revision(20), clock_ms: 0 })
        }

        fn check_serving(&self) -> Result<(), ApiError> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_from_now_on_begins_after_what_a_replica_had_shown_that_has_left() {
        let beside = gateway_beside(Arc::new(Lagging), 1);
        let parts =
            GatewayParts { local: Arc::new(Left::default()), ..beside.shared.parts.clone() };
        let gateway = Gateway::new(parts);
        for _ in 0..2 {
            let watch = Watch { prefix: true, ..Watch::default() };
            let first = gateway.watch(&call(), watch).next().await;
            let Some(Ok(WatchItem::Created { header, .. })) = first else { panic!("it begins") };
            assert_eq!(header.revision, Revision(20));
        }
    }

    /// A range without a leader, which reports that every second.
    fn leaderless(range: u64) -> BoxStream<'static, RangeItem> {
        let says = move |()| async move {
            sleep(Duration::from_secs(1)).await;
            let range = RangeId(range);
            Some((RangeItem::Leaderless { range, error: leader_lost(range) }, ()))
        };
        stream::unfold((), says).boxed()
    }

    /// A watch of ranges 1 and 2.
    fn delivered() -> DeliveredRevisions {
        let reached = |(id, span)| (RangeId(id), span, Revision(10));
        DeliveredRevisions::new(
            Some(1),
            (1..).zip(Span::split_ring(2)).map(reached).collect(),
            false,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_range_without_a_leader_does_not_end_the_watch_of_others() {
        let events = stream::once(async {
            sleep(Duration::from_secs(30)).await;
            let header = Header { range: RangeId(2), revision: Revision(11), ..Header::default() };
            RangeItem::Events { header, revisions: Vec::new() }
        });
        let last_with_leader = events.chain(stream::pending()).boxed();
        let sources = stream::select_all([leaderless(1), last_with_leader]).boxed();
        let mut items = std::pin::pin!(merged(sources, delivered(), |_| true));
        let first = items.next().await.unwrap();
        assert!(matches!(first, WatchItem::Events { header, .. } if header.range == RangeId(2)));
        assert!(timeout(Duration::from_secs(30), items.next()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_goes_on_while_another_node_tells_it_something() {
        let told = |revision| async move {
            sleep(Duration::from_millis(900)).await;
            let revision = Revision(revision + 1);
            let header = Header { range: RangeId(2), revision, ..Header::default() };
            Some((RangeItem::Events { header, revisions: Vec::new() }, revision.0))
        };
        let sources = stream::select_all([stream::unfold(10, told).boxed(), leaderless(1)]).boxed();
        let hosted_here = |range| range == RangeId(1);
        let mut items = std::pin::pin!(merged(sources, delivered(), hosted_here));
        for _ in 0..10 {
            assert!(matches!(items.next().await, Some(WatchItem::Events { .. })));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_ends_where_no_range_of_this_node_has_a_leader() {
        let hosted: [fn(RangeId) -> bool; 3] = [|_| true, |range| range == RangeId(1), |_| false];
        for is_local in hosted {
            let sources = stream::select_all([leaderless(1), leaderless(2)]).boxed();
            let mut items = std::pin::pin!(merged(sources, delivered(), is_local));
            let end = items.next().await.unwrap();
            assert!(matches!(end, WatchItem::Canceled { error: ApiError::NoQuorum(_), .. }));
            assert!(items.next().await.is_none());
        }
    }

    fn token(revision: u64) -> Token {
        let point = HistoryPoint { revision: Revision(revision), clock_ms: 0 };
        let seen = Span::split_ring(2).into_iter().map(|span| SpanPosition { span, point });
        Token { kind: Kind::Watch, fingerprint: 1, last_key: None, seen: seen.collect() }
    }

    #[test]
    fn both_halves_of_a_split_span_go_on_where_the_span_stopped() {
        let token = token(41);
        for span in Span::split_ring(4) {
            let first = first_revision(Revision(7), Some(&token), span);
            assert_eq!(first, Some(Revision(42)), "{span}");
        }
    }

    #[test]
    fn a_watch_without_token_begins_at_its_revision_or_now() {
        assert_eq!(first_revision(Revision(7), None, Span::ALL), Some(Revision(7)));
        assert_eq!(first_revision(Revision(0), None, Span::ALL), None);
    }

    #[test]
    fn a_watch_has_tokens_unless_its_caller_wants_none() {
        for has_tokens in [true, false] {
            let reached = vec![(RangeId(1), Span::ALL, Revision(10))];
            let delivered = DeliveredRevisions::new(has_tokens.then_some(1), reached, false);
            assert_eq!(!delivered.token().is_empty(), has_tokens);
        }
    }

    #[test]
    fn a_late_progress_never_takes_a_token_back() {
        let mut delivered = delivered();
        delivered.advance(RangeId(1), Revision(12));
        let token = delivered.token();
        delivered.advance(RangeId(1), Revision(11));
        assert_eq!(delivered.token(), token);
    }
}
