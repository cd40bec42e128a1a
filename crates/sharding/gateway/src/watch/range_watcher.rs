//! [`RangeWatcher`]: follows one range (shard) for a watch. Each range has its own revisions, so a
//! watch has one watcher for each range that may hold its keys.
//!
//! A watcher reads a *source*, which is a stream of the range's events from a replica on this node
//! or on another. It remembers the next revision to deliver. If the source breaks, the watcher
//! opens another one at that revision, so the client sees no gap and no duplicate.
//!
//! A watcher prefers a local voter. It moves to another node while that replica is *stalled* (it
//! applies nothing, or waits for its disk) or *distrusted* (its data differs from the others').
//!
//! If the range splits, the watcher is replaced by one for each half of its `RangeSpan`, and both
//! continue at the same revision. A *resume token* is the position from which a client can continue
//! its watch.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::pending;
use futures_util::stream::{self, BoxStream};
use holdfast_access::Interval;
use holdfast_env::defect;
use holdfast_kv as kv;
use holdfast_model::{NodeId, RangeEpoch, RangeId, Revision};
use holdfast_replica::{HubItem, Replica, ReplicationState, WatchError, WatchFilter, WatchStream};
use holdfast_runtime::{Backoff, Deadline, Interval as Beat, interval};
use tokio::sync::watch::Receiver;

use super::forwarded::{self, Backlog, RemoteSource};
use super::replaced::replaced;
use super::{WatchService, last_revision};
use crate::auth::{Access, Identity, Keys, Verb};
use crate::local::{Leadership, compare_epochs, leader_lost};
use crate::permissions::AllowedBy;
use crate::router::RetryBackoff;
use crate::topology::{Locator, RangeSpan, Target, not_hosted};
use crate::types::{ApiError, CallContext, Header};
use crate::watch_budget::WatchCharge;

/// Time limit for reopening a broken source. After that, its range is reported as leaderless, and
/// further attempts follow.
const REOPEN_MAX: Duration = Duration::from_secs(10);
/// Time limit for another node to continue the watch of a range that has no leader here.
const REMOTE_OPEN_MAX: Duration = Duration::from_secs(1);
/// Time that a watch waits for the local replica to make progress, if the other replicas have
/// already compacted the history that the watch needs.
const HISTORY_WAIT: Duration = Duration::from_secs(5);
/// Interval at which a watch that waits for a disk read checks whether the disk is responding.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a watch stays on a node with an unresponsive disk, after no other node could take
/// it over.
const STALLED_DISK_RETRY: Duration = Duration::from_secs(10);
/// Pause before the next attempt to open a source that could not be opened for [`REOPEN_MAX`].
const BROKEN_PAUSE: Duration = Duration::from_millis(200);
/// Delays before reopening a source that has delivered nothing since it was last opened. The
/// longest delay plus [`REOPEN_MAX`] stays below [`LEADERLESS_REPEAT_MAX`].
const REOPEN_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(4)).immediate_first();
/// Maximum interval between the reports that a range has no leader.
pub(super) const LEADERLESS_REPEAT_MAX: Duration = Duration::from_secs(15);
/// Interval of the progress reports (responses without events) that keep the resume token of a
/// quiet watch ahead of compaction.
pub(super) const PROGRESS_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of ready revisions that are batched into one item.
pub(super) const BATCH_REVISIONS_MAX: usize = 100;
/// Bytes of events at which such a batch is full.
pub(super) const BATCH_BYTES: usize = 256 * 1024;
/// Memory of a watcher with its stream and a source at a replica of this node.
pub(super) const WATCHER_BYTES: usize = 2_816;

/// Changes whenever the client requests a progress report; `None` if it cannot request any.
pub(super) type ProgressRequests = Option<Receiver<u64>>;

/// Selects the changes that a watch delivers.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    pub interval: Interval,
    /// Whether events include the previous value.
    pub previous: bool,
    pub no_puts: bool,
    pub no_deletes: bool,
    /// Whether the watch ends if its replica knows no leader.
    pub needs_leader: bool,
}

impl Filter {
    /// Converts the filter into that of a replica.
    pub fn of_replica(&self, from: Option<Revision>) -> WatchFilter {
        let end = &self.interval.end;
        WatchFilter {
            start: Bound::Included(self.interval.start.clone()),
            end: if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.clone()) },
            from,
            previous: self.previous,
            no_puts: self.no_puts,
            no_deletes: self.no_deletes,
        }
    }
}

/// An item from one range.
pub(super) enum RangeItem {
    /// Whole revisions, in order; the header's revision is the last one's.
    Events { header: Header, revisions: Vec<kv::RevisionEvents> },
    /// Everything up to the header's revision has been delivered.
    Progress { header: Header },
    /// Progress that is not sent to the client. It only advances the token of the next response.
    SilentProgress { header: Header },
    /// The range has no known leader. This is repeated until it has one, and is not fatal.
    Leaderless { range: RangeId, error: ApiError },
    /// The range has split, and the items of these halves follow.
    Split { range: RangeId, halves: Vec<RangeSpan> },
    /// The range cannot be followed any further. Always the last item.
    Failed(ApiError),
}

/// The source of a range's events.
pub(super) enum Source {
    Local(Box<LocalSource>),
    Remote(RemoteSource),
    /// The source broke and could not be opened again yet.
    Broken,
    /// No source has been opened yet, as for the halves of a range that has split.
    Unopened {
        /// Whether this is the upper half, which is a new range.
        is_child: bool,
    },
}

/// One range of a watch.
pub(super) struct RangeWatcher {
    service: Arc<WatchService>,
    call: CallContext,
    keyspace: Arc<str>,
    /// The range and its span, in the keyspace that had that name when the watch began.
    range_span: RangeSpan,
    filter: Filter,
    /// First revision that was not delivered.
    next: Revision,
    source: Source,
    /// Whether the cluster's users or the keyspace's own (etcd) users authorized the watch when it
    /// began. A reopened source only knows which of them apply now.
    authorized_by: AllowedBy,
    /// Whether the source is not the first one.
    is_reopened: bool,
    /// Whether another node has to be tried, because this one knows no leader or waits for its
    /// disk.
    needs_other_node: bool,
    /// Deadline for the local replica to make progress. It is set once another node could not take
    /// over, because that node has compacted events that the watch has not delivered.
    catch_up_deadline: Option<Deadline>,
    /// The delay before the source is reopened, which each item resets. Without it, a replica that
    /// can open a watch but cannot read its history would be retried in a busy loop.
    backoff: Backoff,
    /// The watcher's share of the node's memory budget for watches.
    _charge: WatchCharge,
}

impl RangeWatcher {
    /// Opens the watch of `range_span`, at a replica of this node or through another node.
    pub async fn open(
        service: &Arc<WatchService>,
        call: &CallContext,
        keyspace: &Arc<str>,
        range_span: RangeSpan,
        from: Option<Revision>,
        filter: &Filter,
    ) -> Result<(Self, Header), ApiError> {
        let opened = open_source(service, call, keyspace, range_span, from, filter).await?;
        let (source, next, header) = opened;
        let authorized_by = match &source {
            Source::Local(local) => local.allowed_by,
            // Other nodes do not report this. If the caller has an auth token, that identifies
            // whose user it is.
            _ if call.identity.token().is_none()
                && service.authorizer.roles.are_enabled()
                && authorize_watch(service, call, keyspace, filter).is_ok() =>
            {
                AllowedBy::Cluster
            }
            _ => AllowedBy::Keyspace,
        };
        let watcher = Self::unopened(
            service,
            call,
            keyspace,
            range_span.after_first_response(),
            next,
            filter,
            false,
        );
        Ok((Self { source, authorized_by, is_reopened: false, ..watcher }, header))
    }

    /// Returns a watcher that continues a watch at `next`, and opens its source when it is first
    /// read.
    pub fn unopened(
        service: &Arc<WatchService>,
        call: &CallContext,
        keyspace: &Arc<str>,
        range_span: RangeSpan,
        next: Revision,
        filter: &Filter,
        is_child: bool,
    ) -> Self {
        Self {
            service: service.clone(),
            call: call.clone(),
            keyspace: keyspace.clone(),
            range_span,
            filter: filter.clone(),
            next,
            source: Source::Unopened { is_child },
            authorized_by: AllowedBy::Cluster,
            is_reopened: true,
            needs_other_node: false,
            catch_up_deadline: None,
            backoff: REOPEN_BACKOFF,
            _charge: WatchCharge::forced(service.account(keyspace), WATCHER_BYTES),
        }
    }

    /// Whether its source is at another node.
    pub fn is_remote(&self) -> bool {
        matches!(self.source, Source::Remote(_))
    }

    /// Records that its source may have a backlog, because it was not read. If that source is at
    /// another node, the next request for progress opens it again, which makes it report.
    pub fn note_pause(&mut self) {
        if let Source::Remote(remote) = &mut self.source
            && remote.backlog == Backlog::None
        {
            remote.backlog = Backlog::Unknown;
        }
    }

    /// The last change of the cluster's users that a remote source knew when it sent its last item.
    pub fn users_revision(&self) -> u64 {
        if let Source::Remote(remote) = &self.source { remote.users_revision } else { 0 }
    }

    /// The range that it follows, and its span.
    pub fn range_span(&self) -> RangeSpan {
        self.range_span
    }

    /// The revision up to which nothing is left to deliver.
    pub fn delivered(&self) -> Revision {
        Revision(self.next.0.saturating_sub(1))
    }

    /// Streams the items of `watchers`, and of the halves that they split into.
    pub fn items(
        watchers: Vec<Self>,
        progress: &ProgressRequests,
    ) -> BoxStream<'static, RangeItem> {
        match <[Self; 1]>::try_from(watchers) {
            Ok([only]) => only.into_items(progress.clone()),
            Err(watchers) => {
                let items =
                    watchers.into_iter().map(|watcher| watcher.into_items(progress.clone()));
                stream::select_all(items).boxed()
            }
        }
    }

    fn into_items(self, progress: ProgressRequests) -> BoxStream<'static, RangeItem> {
        // Boxed, because the state is moved several times for each item. The halves get the unread
        // receiver, so that they report progress if it was ever requested for the range.
        let state = Box::new((self, progress.clone(), progress, interval(PROGRESS_EVERY)));
        let own = stream::unfold(state, |mut state| async move {
            let (watcher, progress, unread, progress_timer) = &mut *state;
            let item = watcher.next(progress, progress_timer).await;
            let rest = match &item {
                RangeItem::Split { halves, .. } => Some(Self::items(
                    halves.iter().map(|range_span| watcher.half(*range_span)).collect(),
                    unread,
                )),
                RangeItem::Failed(_) => Some(stream::empty().boxed()),
                _ => None,
            };
            Some(((item, rest), state))
        });
        let mut items = own.boxed();
        stream::poll_fn(move |context| {
            items.poll_next_unpin(context).map(|next| {
                let (item, rest) = next?;
                if let Some(rest) = rest {
                    items = rest.map(|item| (item, None)).boxed();
                }
                Some(item)
            })
        })
        .boxed()
    }

    /// Returns the next item. The rare steps are in boxes, so that this future stays small.
    pub async fn next(&mut self, progress: &mut ProgressRequests, timer: &mut Beat) -> RangeItem {
        let range = self.range_span.range;
        loop {
            self.return_to_local();
            if std::mem::take(&mut self.needs_other_node) {
                if let Err(error) = Box::pin(self.try_other_node()).await {
                    return RangeItem::Failed(error);
                }
                let is_here = matches!(self.source, Source::Local(_));
                if is_here && self.filter.needs_leader && self.is_stalled() {
                    // This was not reported earlier, since another node might have taken over.
                    return RangeItem::Leaderless { range, error: leader_lost(range) };
                }
            }
            let found = match &mut self.source {
                Source::Local(local) => local.next(&self.service, progress, timer).await,
                Source::Remote(remote) => tokio::select! {
                    biased;
                    () = progress_requested(progress), if remote.backlog == Backlog::Unknown => {
                        // After a failure, the present source continues until the next request.
                        let _ = Box::pin(self.switch_to_remote()).await;
                        continue;
                    }
                    found = remote.next() => found,
                },
                Source::Broken => {
                    holdfast_runtime::sleep(BROKEN_PAUSE).await;
                    Err(not_hosted(range))
                }
                Source::Unopened { .. } => Err(not_hosted(range)),
            };
            match found {
                Ok(item) => {
                    return self.refusal().map_or_else(|| self.advance(item), RangeItem::Failed);
                }
                // This node does not know the access rules, so the client must resume on another.
                Err(error) if self.service.authorizer.known_rules(&self.call.identity).is_err() => {
                    return RangeItem::Failed(error);
                }
                // The source waits for the disk. If no other node is reachable, this one continues.
                Err(ApiError::NotReady(_)) if matches!(self.source, Source::Local(_)) => {
                    self.needs_other_node = true;
                }
                // If it were opened again, the same replica would serve it.
                Err(error @ ApiError::NoQuorum(_)) if matches!(self.source, Source::Local(_)) => {
                    // A watch that needs no leader stays at a local voter even without a leader,
                    // unless that voter is stalled.
                    let needs_leader = self.filter.needs_leader;
                    let is_stalled = self.is_stalled();
                    let is_voter = self.service.topology.local_voter(range).is_some();
                    self.needs_other_node = needs_leader || is_stalled || !is_voter;
                    if needs_leader && !is_stalled {
                        return RangeItem::Leaderless { range, error };
                    }
                }
                Err(error) if error.may_retry_elsewhere() && !self.call.direct => {
                    let error = self.service.router.learn_from_error(range, error);
                    // Broken sources have their own pause, and a split needs none.
                    let is_open = matches!(self.source, Source::Local(_) | Source::Remote(_));
                    if is_open && self.halves(&error).is_none() {
                        self.backoff.sleep().await;
                    }
                    if let Err(error) = Box::pin(self.reopen()).await {
                        return self.reopen_failure_item(error);
                    }
                }
                Err(error) => return RangeItem::Failed(error),
            }
        }
    }

    /// Returns the item that reports why no source could be opened again.
    fn reopen_failure_item(&mut self, error: ApiError) -> RangeItem {
        if let Some(halves) = self.halves(&error) {
            return RangeItem::Split { range: self.range_span.range, halves };
        }
        match error {
            // The auth token was valid when the watch began. The client gets a new one when it
            // reopens the watch. Continuing here would lose the events of this range.
            error if error.is_unauthenticated() => {
                let why = "cannot resume the watch: its token has expired";
                RangeItem::Failed(ApiError::NotHere(why.into()))
            }
            ApiError::Suspended => RangeItem::Failed(error),
            // A node that is stopping opens no source any more. Another host may have the memory.
            error
                if (error.may_retry_elsewhere()
                    || matches!(error, ApiError::Overloaded { .. }))
                    && self.is_serving() =>
            {
                self.source = Source::Broken;
                RangeItem::Leaderless { range: self.range_span.range, error }
            }
            error => RangeItem::Failed(error),
        }
    }

    /// Returns the ranges that replace this one, if `error` reports a split that the routes have.
    fn halves(&self, error: &ApiError) -> Option<Vec<RangeSpan>> {
        self.service.topology.divide(&self.keyspace, self.range_span, error)
    }

    /// Returns a watcher that continues in `range_span` where this one has stopped. The history of
    /// a child includes that of its parent.
    fn half(&self, range_span: RangeSpan) -> Self {
        let Self { service, call, keyspace, filter, .. } = self;
        let is_child = range_span.range != self.range_span.range;
        let half = Self::unopened(service, call, keyspace, range_span, self.next, filter, is_child);
        Self { authorized_by: self.authorized_by, ..half }
    }

    /// Returns an error if the cluster's access rules authorized this watch and no longer do. A
    /// reopened source does not check them if the keyspace now has its own user of the same name.
    fn refusal(&self) -> Option<ApiError> {
        if !self.is_reopened || self.authorized_by == AllowedBy::Keyspace {
            return None;
        }
        let permitted = authorize_watch(&self.service, &self.call, &self.keyspace, &self.filter);
        permitted.err().filter(ApiError::is_auth_failure)
    }

    fn continue_with(&mut self, source: Source) {
        (self.source, self.is_reopened) = (source, true);
    }

    /// Whether this node has a voter of the range, and that voter is stalled.
    fn is_stalled(&self) -> bool {
        self.service
            .topology
            .local_voter(self.range_span.range)
            .is_some_and(|replica| is_stalled(&replica))
    }

    /// Continues at another node that hosts the range, if one can be reached. If that node knows no
    /// leader either, its stream ends, and this node's replica serves the watch again.
    ///
    /// # Errors
    /// The other replicas have compacted undelivered events, and the local replica was removed or
    /// has made no progress for [`HISTORY_WAIT`].
    async fn try_other_node(&mut self) -> Result<(), ApiError> {
        if self.call.direct {
            return Ok(());
        }
        self.skip_eventless_revisions();
        if let Err(error @ ApiError::Compacted { .. }) = self.switch_to_remote().await {
            let wait = || Deadline::after(HISTORY_WAIT);
            let is_over = self.catch_up_deadline.get_or_insert_with(wait).has_passed();
            if is_over || self.service.topology.local_voter(self.range_span.range).is_none() {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Makes one attempt to replace the source by one at another node.
    async fn switch_to_remote(&mut self) -> Result<(), ApiError> {
        let target = self.target()?;
        let node = self.service.router.any_host(&target)?;
        let call = CallContext { deadline: Deadline::after(REMOTE_OPEN_MAX), ..self.call.clone() };
        let (service, from) = (&self.service, Some(self.next));
        let (remote, _) =
            forwarded::open(service, &call, node, &target, from, &self.filter).await?;
        self.continue_with(Source::Remote(remote));
        Ok(())
    }

    /// Looks up the range, and the epoch at which it has the span of this watcher.
    fn target(&self) -> Result<Target, ApiError> {
        self.service
            .topology
            .resolve(Locator::RangeSpan { keyspace: &self.keyspace, range_span: self.range_span })
    }

    /// Switches back to the local replica if it is a current voter and the disk is responding.
    /// Checked before each item, so a quiet watch moves only after its next progress report.
    fn return_to_local(&mut self) {
        if !self.is_remote() || self.service.topology.local.is_disk_stalled() {
            return;
        }
        let local = self.service.topology.local_voter(self.range_span.range);
        let local =
            local.filter(|replica| replica.replication_state() == ReplicationState::Current);
        let Some(replica) = local else { return };
        let Ok(Target { expected_epoch, .. }) = self.target() else { return };
        let who = &self.call.identity;
        let from = Some(self.next);
        // If the watch is rejected here, for example because its auth token has expired, the other
        // node continues to serve it.
        if let Ok(local) =
            LocalSource::open(&self.service, replica, expected_epoch, who, from, &self.filter)
        {
            self.continue_with(Source::Local(Box::new(local)));
        }
    }

    /// Records the revision that an item has brought the watch to. A watch can begin after the
    /// newest revision that its source has applied, because this node has already returned a newer
    /// one to its clients. Until the source has caught up, progress is reported at the beginning of
    /// the watch, never before it.
    fn advance(&mut self, mut item: RangeItem) -> RangeItem {
        self.backoff = REOPEN_BACKOFF;
        if let RangeItem::Events { header, .. } | RangeItem::Progress { header } = &mut item {
            if header.revision > self.delivered() {
                self.catch_up_deadline = None;
            }
            header.revision = header.revision.max(self.delivered());
            self.next = Revision(header.revision.0 + 1);
        }
        item
    }

    /// Counts as delivered what this node's replica has applied without an event for the watch.
    /// Otherwise a quiet watch would continue with history that it does not need, and that others
    /// may have compacted.
    fn skip_eventless_revisions(&mut self) {
        let Source::Local(local) = &self.source else { return };
        let next = local.resume();
        if next > self.next && !local.is_distrusted() {
            (self.next, self.catch_up_deadline) = (next, None);
        }
    }

    fn is_serving(&self) -> bool {
        self.service.topology.local.check_serving().is_ok()
    }

    async fn reopen(&mut self) -> Result<(), ApiError> {
        self.skip_eventless_revisions();
        self.call.deadline = Deadline::after(REOPEN_MAX);
        let is_child = matches!(self.source, Source::Unopened { is_child: true });
        // Seeded bug, enabled only by tests: the upper half does not continue at the watcher's
        // revision.
        let from = (!(is_child && defect!(CHILD_FROM_SPLIT))).then_some(self.next);
        let keyspace = &self.keyspace;
        let range_span = self.range_span;
        let (service, call) = (&*self.service, &self.call);
        let opened = tokio::select! {
            biased;
            error = replaced(service, keyspace, range_span.keyspace, call.deadline) => Err(error),
            opened = open_source(service, call, keyspace, range_span, from, &self.filter) => opened,
        };
        self.continue_with(opened?.0);
        Ok(())
    }
}

/// Authorizes a watch by the cluster's access rules alone, ignoring the keyspace's own users.
pub(super) fn authorize_watch(
    service: &WatchService,
    call: &CallContext,
    keyspace: &str,
    filter: &Filter,
) -> Result<(), ApiError> {
    let keys = Keys::Interval { start: &filter.interval.start, end: &filter.interval.end };
    service.authorizer.authorize(&call.identity, Access::In { keyspace, verb: Verb::Watch, keys })
}

/// Whether a voter has stopped applying entries, or waits for its disk.
pub(super) fn is_stalled(replica: &Replica) -> bool {
    replica.replication_state() == ReplicationState::Stalled || replica.waits_for_disk()
}

/// Opens a source at any node that may host the range, retrying until the request's deadline.
///
/// # Errors
/// [`ApiError::Split`] at once if the routes have the halves of `range_span`.
async fn open_source(
    service: &WatchService,
    call: &CallContext,
    keyspace: &str,
    range_span: RangeSpan,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    let mut retries = RetryBackoff::new(call.deadline);
    loop {
        let error = match open_once(service, call, keyspace, range_span, from, filter).await {
            Ok(opened) if from.is_some() => return Ok(opened),
            // After a split, "now" may be a revision that only the lower half has reached.
            Ok(opened) => match service.topology.map.routes.newest_epoch(range_span.range) {
                epoch if epoch > opened.2.epoch && epoch.0 > 1 => ApiError::Split { epoch },
                _ => return Ok(opened),
            },
            Err(error) => service.router.learn_from_error(range_span.range, error),
        };
        if service.topology.divide(keyspace, range_span, &error).is_some() {
            return Err(error);
        }
        service.router.back_off_or_fail(call, &mut retries, error).await?;
    }
}

async fn open_once(
    service: &WatchService,
    call: &CallContext,
    keyspace: &str,
    range_span: RangeSpan,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    let range = range_span.range;
    let target = &service.topology.resolve(Locator::RangeSpan { keyspace, range_span }).map_err(
        |error| {
            // The range had that name when the watch was requested, so it has been replaced since.
            let map = service.topology.routes();
            let is_renamed =
                !map.keyspace(keyspace).is_ok_and(|named| named.id == range_span.keyspace);
            let is_replaced = is_renamed && map.keyspace_of_range(range).is_some();
            if is_replaced { ApiError::Suspended } else { error }
        },
    )?;
    let host = if call.direct { None } else { service.router.any_host(target).ok() };
    let voter = service.topology.local_voter(range);
    // The newest revision of a stalled replica may be far behind that of the others.
    if let (None, Some(node), true) = (from, host, voter.as_ref().is_some_and(is_stalled)) {
        let deadline = call.deadline.min(Deadline::after(REMOTE_OPEN_MAX));
        let call = CallContext { deadline, ..call.clone() };
        if let Ok(opened) = open_remote(service, &call, node, target, from, filter).await {
            return Ok(opened);
        }
    }
    let refusal = match voter {
        Some(replica) => {
            match open_local(service, call, replica, target.expected_epoch, from, filter) {
                // It may not know the range's configuration yet, for example, while others do.
                Err(error) if error.may_retry_elsewhere() && !error.is_split() => error,
                opened => return opened,
            }
        }
        None => not_hosted(range),
    };
    let Some(mut node) = host else { return Err(refusal) };
    // One node without memory for watches must not block those of the whole cluster.
    let mut others = service.router.other_hosts(target);
    others.retain(|other| *other != node);
    loop {
        match open_remote(service, call, node, target, from, filter).await {
            Err(ApiError::Overloaded { what, retry_after }) => {
                let what = format!("node {}, which hosts range {}: {what}", node.0, range.0);
                node = others.pop().ok_or(ApiError::Overloaded { what, retry_after })?;
            }
            opened => return opened,
        }
    }
}

/// Opens a source at another node.
async fn open_remote(
    service: &WatchService,
    call: &CallContext,
    node: NodeId,
    target: &Target,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    let range = target.range;
    let opened = forwarded::open(service, call, node, target, from, filter).await?;
    // "Now" must follow every revision that this node has returned to clients, and the other node
    // may be behind that. The order of these reads matters: a revision that the local replica has
    // reached is dropped from the seen revisions, and returns to them only when the replica leaves.
    let seen = service.router.seen_revision(range);
    let here = service.topology.local_voter(range).map(|replica| replica.reader().point().revision);
    let shown = seen.max(here.unwrap_or_else(|| service.router.seen_revision(range)));
    let (remote, header) = match from {
        None if opened.1.revision < shown => {
            let from = Some(Revision(shown.0 + 1));
            forwarded::open(service, call, node, target, from, filter).await?
        }
        _ => opened,
    };
    Ok((Source::Remote(remote), Revision(header.revision.0 + 1), header))
}

/// Opens a source at a replica of this node.
pub(super) fn open_local(
    service: &WatchService,
    call: &CallContext,
    replica: Replica,
    expected_epoch: RangeEpoch,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    // "Now" is after everything that the clients of this node have seen.
    let seen = service.router.seen_revision(replica.options().range);
    let is_ahead = seen > replica.reader().point().revision;
    let from = from.or_else(|| is_ahead.then_some(Revision(seen.0 + 1)));
    let local = LocalSource::open(service, replica, expected_epoch, &call.identity, from, filter)?;
    let next = local.resume();
    let header = local.header(service, Revision(next.0.saturating_sub(1)));
    Ok((Source::Local(Box::new(local)), next, header))
}

/// Converts the error of a replica's watch into one for the client.
fn watch_error(range: RangeId, error: WatchError) -> ApiError {
    match error {
        WatchError::Compacted { oldest } => ApiError::Compacted { oldest: oldest.0 },
        WatchError::TooMany { limit } => ApiError::Overloaded {
            what: format!(
                "range {} has reached the limit of {limit} watches on this node",
                range.0
            ),
            retry_after: Duration::from_secs(1),
        },
        WatchError::Suspended => ApiError::Suspended,
        WatchError::Split { epoch } => ApiError::Split { epoch },
        WatchError::Failed { .. } | WatchError::Stopped => {
            ApiError::NotHere(format!("the watch on range {} was interrupted: {error}", range.0))
        }
    }
}

/// A source at a replica of this node.
pub(super) struct LocalSource {
    replica: Replica,
    who: Identity,
    interval: Interval,
    allowed_by: AllowedBy,
    stream: WatchStream,
    leadership: Leadership,
    /// Signals changes to the permissions of the cluster's users.
    roles: Receiver<u64>,
    /// The time until which it waits for the local disk, even if that is unresponsive.
    stay_until: Option<Deadline>,
    /// An item that was taken from the stream while batching events, and is returned next.
    peeked: Option<HubItem>,
    /// Whether an item was dropped because the replica is distrusted.
    has_dropped_item: bool,
}

impl LocalSource {
    /// Opens a watch on `replica` for `who`, at the epoch `expected_epoch` unless that is 0.
    pub fn open(
        service: &WatchService,
        replica: Replica,
        expected_epoch: RangeEpoch,
        who: &Identity,
        from: Option<Revision>,
        filter: &Filter,
    ) -> Result<Self, ApiError> {
        let roles = service.authorizer.roles.changes();
        let allowed_by = service.authorizer.allow_watch(&replica, who, &filter.interval)?;
        let opened = replica.watch(filter.of_replica(from));
        let stream = opened.map_err(|error| watch_error(replica.options().range, error))?;
        // The stream keeps the epoch at which it was registered, and ends at the next one.
        compare_epochs(replica.options().range, stream.epoch(), expected_epoch)?;
        let (leadership, who, interval) =
            (Leadership::of(&replica), who.clone(), filter.interval.clone());
        let (stay_until, peeked) = (None, None);
        Ok(Self {
            replica,
            who,
            interval,
            allowed_by,
            stream,
            leadership,
            roles,
            stay_until,
            peeked,
            has_dropped_item: false,
        })
    }

    /// First revision that has not been delivered.
    pub fn resume(&self) -> Revision {
        self.stream.resume()
    }

    /// Whether the replica's content is known to differ, so that neither its events nor its
    /// progress count.
    pub fn is_distrusted(&self) -> bool {
        self.has_dropped_item || self.replica.is_distrusted()
    }

    /// Requests an item of progress, which follows all events up to now.
    pub fn request_progress(&mut self) {
        self.stream.request_progress();
    }

    /// The header of what has been delivered up to `revision`, with the newest applied clock.
    pub fn header(&self, service: &WatchService, revision: Revision) -> Header {
        let clock_ms = self.replica.reader().point().clock_ms;
        let epoch = self.stream.epoch();
        Header { epoch, revision, clock_ms, ..service.topology.header_of(&self.replica) }
    }

    /// Returns the next item, batched with the events that are ready after it. Requests progress
    /// from the replica when `progress_timer` ticks without an item, and when `progress` changes.
    /// Fails once the caller loses its permission, or the replica is distrusted.
    pub async fn next(
        &mut self,
        service: &WatchService,
        progress: &mut ProgressRequests,
        progress_timer: &mut Beat,
    ) -> Result<RangeItem, ApiError> {
        let found = match self.peeked.take() {
            Some(found) => Ok(Some(found)),
            None => self.wait(service, progress, progress_timer).await,
        };
        if self.is_distrusted() {
            self.has_dropped_item = true;
            let range = self.replica.options().range.0;
            let why = format!("this node's replica of range {range} has diverged from the others");
            return Err(ApiError::NotHere(why));
        }
        let found = found?;
        progress_timer.reset();
        match found {
            Some(HubItem::Events(events)) => {
                let revisions = self.batch(events);
                let header = self.header(service, last_revision(&revisions));
                Ok(RangeItem::Events { header, revisions })
            }
            Some(HubItem::Progress(point)) => {
                let header = self.header(service, point.revision);
                Ok(RangeItem::Progress { header: Header { clock_ms: point.clock_ms, ..header } })
            }
            Some(HubItem::Canceled { reason, .. }) => {
                Err(watch_error(self.replica.options().range, reason))
            }
            None => Err(watch_error(self.replica.options().range, WatchError::Stopped)),
        }
    }

    async fn wait(
        &mut self,
        service: &WatchService,
        progress: &mut ProgressRequests,
        progress_timer: &mut Beat,
    ) -> Result<Option<HubItem>, ApiError> {
        let range = self.replica.options().range;
        loop {
            // In a box, because it is polled only during a read from the disk.
            let stay_until = self.stay_until;
            let disk_stall =
                async move { Box::pin(disk_stops_responding(service, range, stay_until)).await };
            tokio::select! {
                found = self.stream.next_within(disk_stall) => {
                    if found.is_err() {
                        // If no other node can take over, this one continues.
                        self.stay_until = Some(Deadline::after(STALLED_DISK_RETRY));
                    }
                    return found;
                }
                () = self.leadership.lost() => return Err(leader_lost(range)),
                Ok(()) = self.roles.changed() => {
                    let Self { replica, who, interval, allowed_by, .. } = &*self;
                    service.authorizer.still_allow_watch(replica, who, interval, *allowed_by)?;
                    continue;
                }
                () = progress_requested(progress) => {}
                () = progress_timer.tick() => {}
            }
            self.stream.request_progress();
        }
    }

    /// Returns `first` and the revisions that are ready after it, up to a bound.
    fn batch(&mut self, first: kv::RevisionEvents) -> Vec<kv::RevisionEvents> {
        let mut bytes = first.weight();
        let mut revisions = vec![first];
        while revisions.len() < BATCH_REVISIONS_MAX && bytes < BATCH_BYTES {
            match self.stream.next_ready() {
                Some(HubItem::Events(events)) => {
                    bytes += events.weight();
                    revisions.push(events);
                }
                other => {
                    self.peeked = other;
                    break;
                }
            }
        }
        revisions
    }
}

/// Waits until `stay_until` has passed, the local disk is unresponsive, and another node hosts the
/// range. Returns the error for a watch that needs the disk.
async fn disk_stops_responding(
    service: &WatchService,
    range: RangeId,
    stay_until: Option<Deadline>,
) -> ApiError {
    if let Some(stay_until) = stay_until {
        stay_until.wait().await;
    }
    let anyone = Target::anywhere(range);
    while !service.topology.local.is_disk_stalled() || service.router.any_host(&anyone).is_err() {
        holdfast_runtime::sleep(DISK_POLL_INTERVAL).await;
    }
    ApiError::NotReady(format!(
        "cannot watch range {}: the disk of this node is not responding",
        range.0
    ))
}

/// Waits until the caller requests progress. Never returns if it can no longer do so.
async fn progress_requested(progress: &mut ProgressRequests) {
    if let Some(receiver) = progress
        && receiver.changed().await.is_ok()
    {
        return;
    }
    pending().await
}
