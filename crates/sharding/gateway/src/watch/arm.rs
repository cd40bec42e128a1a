//! One range of a watch: its source is opened, followed, and opened again when it breaks.
//!
//! If the range splits, the arm ends and each half gets one that continues at the same revision.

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

use super::forwarded::{self, Backlog, Remote};
use super::replaced::replaced;
use super::{WatchService, last_revision};
use crate::auth::{Access, Identity, Keys, Verb};
use crate::local::{Leadership, compare_epochs, leader_lost};
use crate::permissions::AllowedBy;
use crate::router::Retries;
use crate::topology::{Locator, Part, Target, not_hosted};
use crate::types::{ApiError, Call, Header};
use crate::watch_budget::WatchCharge;

/// Time limit for opening a broken source again. After that, its range counts as one without a
/// leader, and further attempts follow.
const REOPEN_MAX: Duration = Duration::from_secs(10);
/// Time limit for another node to continue the watch of a range that has no leader here.
const ELSEWHERE_MAX: Duration = Duration::from_secs(1);
/// Time for which a watch waits for this node's replica to get on, although the others no longer
/// have the history that it continues with.
const HISTORY_WAIT: Duration = Duration::from_secs(5);
/// Interval at which a watch that waits for a read checks whether the disk of this node answers.
const DISK_LOOK: Duration = Duration::from_millis(500);
/// Time for which a watch stays at a node whose disk does not answer, after no other node could go
/// on with it.
const DISK_STAY: Duration = Duration::from_secs(10);
/// Pause before the next attempt to open a source that could not be opened for [`REOPEN_MAX`].
const BROKEN_PAUSE: Duration = Duration::from_millis(200);
/// Delays before a source is opened again that has delivered nothing since the last time. With
/// [`REOPEN_MAX`], the longest stays below [`UNLED_AGAIN_MAX`].
const FRUITLESS_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(4)).immediate_first();
/// A range without a leader reports that again within this time.
pub(super) const UNLED_AGAIN_MAX: Duration = Duration::from_secs(15);
/// Interval of the progress reports that keep the token of a quiet watch ahead of compaction.
pub(super) const PROGRESS_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of revisions that are passed on together if they are ready at the same time.
pub(super) const REVISIONS_TOGETHER_MAX: usize = 100;
/// Bytes of events after which no more revisions are passed on together.
pub(super) const BYTES_TOGETHER: usize = 256 * 1024;
/// Memory of an arm with its stream and a source at a replica of this node.
pub(super) const ARM_BYTES: usize = 2_816;

/// The changes that a watch asks for.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    pub interval: Interval,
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
pub(super) enum ArmItem {
    /// Whole revisions, in order; the header's revision is the last one's.
    Events { header: Header, revisions: Vec<kv::RevisionEvents> },
    /// Everything up to the header's revision has been delivered.
    Progress { header: Header },
    /// The same, but it only advances the token of the next response.
    Passed { header: Header },
    /// The range has no known leader. Repeated until it has one; then the watch may go on.
    Unled { range: RangeId, error: ApiError },
    /// The range has split, and the items of these parts follow.
    Divided { range: RangeId, halves: Vec<Part> },
    /// The range cannot be followed any further. Always the last item.
    Failed(ApiError),
}

/// The source of a range's events.
pub(super) enum Source {
    Local(Box<Local>),
    Remote(Remote),
    /// The source broke and could not be opened again yet.
    Broken,
    /// No source has been opened yet, as for the halves of a range that has split.
    Unopened {
        is_child: bool,
    },
}

/// One range of a watch.
pub(super) struct Arm {
    service: Arc<WatchService>,
    call: Call,
    keyspace: Arc<str>,
    /// The range and its span, in the keyspace that had that name when the watch began.
    part: Part,
    filter: Filter,
    /// First revision that was not delivered.
    next: Revision,
    source: Source,
    /// The users under which the watch began. A source knows only those under which it was opened.
    began_under: AllowedBy,
    /// Whether the source is not the first one.
    is_reopened: bool,
    /// Whether this node knows no leader, or waits for its disk, so that another node has to be
    /// tried.
    is_unled: bool,
    /// The end of the wait for this node's replica; set once another node could not continue, since
    /// it has compacted what the watch has not seen.
    left_behind: Option<Deadline>,
    /// The pause before the source is opened again; none after an item. Without it, a replica that
    /// can open a watch but not read its history would be asked without end.
    backoff: Backoff,
    _charge: WatchCharge,
}

impl Arm {
    /// Opens the watch of `part`, at a replica of this node or through another node.
    pub async fn open(
        service: &Arc<WatchService>,
        call: &Call,
        keyspace: &Arc<str>,
        part: Part,
        from: Option<Revision>,
        filter: &Filter,
    ) -> Result<(Self, Header), ApiError> {
        let opened = open_source(service, call, keyspace, part, from, filter).await?;
        let (source, next, header) = opened;
        let began_under = match &source {
            Source::Local(local) => local.allowed_by,
            // Other nodes do not report it. A token shows whose user the caller is.
            _ if call.identity.token().is_none()
                && service.authorizer.roles.are_enabled()
                && permit(service, call, keyspace, filter).is_ok() =>
            {
                AllowedBy::Cluster
            }
            _ => AllowedBy::Keyspace,
        };
        let arm = Self::unopened(service, call, keyspace, part.begun(), next, filter, false);
        Ok((Self { source, began_under, is_reopened: false, ..arm }, header))
    }

    /// Returns an arm that continues a watch at `next`, and opens its source when it is first read.
    pub fn unopened(
        service: &Arc<WatchService>,
        call: &Call,
        keyspace: &Arc<str>,
        part: Part,
        next: Revision,
        filter: &Filter,
        is_child: bool,
    ) -> Self {
        Self {
            service: service.clone(),
            call: call.clone(),
            keyspace: keyspace.clone(),
            part,
            filter: filter.clone(),
            next,
            source: Source::Unopened { is_child },
            began_under: AllowedBy::Cluster,
            is_reopened: true,
            is_unled: false,
            left_behind: None,
            backoff: FRUITLESS_BACKOFF,
            _charge: service.budget.charge_anyway(ARM_BYTES),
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
    pub fn part(&self) -> Part {
        self.part
    }

    /// The revision up to which nothing is left to deliver.
    pub fn delivered(&self) -> Revision {
        Revision(self.next.0.saturating_sub(1))
    }

    /// Streams the items of `arms`, and of the halves that they split into.
    pub fn items(arms: Vec<Self>, progress: &Option<Receiver<u64>>) -> BoxStream<'static, ArmItem> {
        match <[Self; 1]>::try_from(arms) {
            Ok([only]) => only.into_items(progress.clone()),
            Err(arms) => {
                let items = arms.into_iter().map(|arm| arm.into_items(progress.clone()));
                stream::select_all(items).boxed()
            }
        }
    }

    fn into_items(self, progress: Option<Receiver<u64>>) -> BoxStream<'static, ArmItem> {
        // In a box, because the state is moved several times for each item. The halves get the
        // unread receiver, so that they report if the range was ever asked to.
        let state = Box::new((self, progress.clone(), progress, interval(PROGRESS_EVERY)));
        let own = stream::unfold(state, |mut state| async move {
            let (arm, progress, unread, beat) = &mut *state;
            let item = arm.next(progress, beat).await;
            let rest = match &item {
                ArmItem::Divided { halves, .. } => {
                    Some(Self::items(halves.iter().map(|part| arm.half(*part)).collect(), unread))
                }
                ArmItem::Failed(_) => Some(stream::empty().boxed()),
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
    pub async fn next(&mut self, progress: &mut Option<Receiver<u64>>, beat: &mut Beat) -> ArmItem {
        loop {
            self.come_home();
            if std::mem::take(&mut self.is_unled) {
                if let Err(error) = Box::pin(self.look_elsewhere()).await {
                    return ArmItem::Failed(error);
                }
                let is_here = matches!(self.source, Source::Local(_));
                if is_here && self.filter.needs_leader && self.is_stalled() {
                    // This was not reported yet, since another node might have gone on.
                    let range = self.part.range;
                    return ArmItem::Unled { range, error: leader_lost(range) };
                }
            }
            let found = match &mut self.source {
                Source::Local(local) => local.next(&self.service, progress, beat).await,
                Source::Remote(remote) => tokio::select! {
                    biased;
                    () = asked(progress), if remote.backlog == Backlog::Unknown => {
                        // After a failure, the present source continues until the next request.
                        let _ = Box::pin(self.open_elsewhere()).await;
                        continue;
                    }
                    found = remote.next() => found,
                },
                Source::Broken => {
                    holdfast_runtime::sleep(BROKEN_PAUSE).await;
                    Err(not_hosted(self.part.range))
                }
                Source::Unopened { .. } => Err(not_hosted(self.part.range)),
            };
            match found {
                Ok(item) => {
                    return self.refusal().map_or_else(|| self.passed_on(item), ArmItem::Failed);
                }
                // The client has to go on at a node that knows who may watch.
                Err(error) if self.service.authorizer.known_rules(&self.call.identity).is_err() => {
                    return ArmItem::Failed(error);
                }
                // It waits for the disk. If no other node can be reached, this one continues.
                Err(ApiError::NotReady(_)) if matches!(self.source, Source::Local(_)) => {
                    self.is_unled = true;
                }
                // If it were opened again, the same replica would serve it.
                Err(error @ ApiError::NoQuorum(_)) if matches!(self.source, Source::Local(_)) => {
                    // A watch that needs no leader stays at a voter, whatever that hears, unless
                    // the voter does not get on by itself.
                    let needs_leader = self.filter.needs_leader;
                    let is_stalled = self.is_stalled();
                    let is_voter = self.service.topology.voter(self.part.range).is_some();
                    self.is_unled = needs_leader || is_stalled || !is_voter;
                    if needs_leader && !is_stalled {
                        return ArmItem::Unled { range: self.part.range, error };
                    }
                }
                Err(error) if error.is_elsewhere() && !self.call.direct => {
                    let error = self.service.router.note_refusal(self.part.range, error);
                    // Broken sources have their own pause, and a split needs none.
                    let is_open = matches!(self.source, Source::Local(_) | Source::Remote(_));
                    if is_open && self.halves(&error).is_none() {
                        self.backoff.sleep().await;
                    }
                    if let Err(error) = Box::pin(self.reopen()).await {
                        return self.not_reopened(error);
                    }
                }
                Err(error) => return ArmItem::Failed(error),
            }
        }
    }

    /// Returns the item that reports why no source could be opened again.
    fn not_reopened(&mut self, error: ApiError) -> ArmItem {
        if let Some(halves) = self.halves(&error) {
            return ArmItem::Divided { range: self.part.range, halves };
        }
        match error {
            // The token was valid when the watch began. A client that opens another watch gets
            // another one; this one would lack the events of the range.
            error if error.is_unauthenticated() => {
                let why = "cannot resume the watch: its token has expired";
                ArmItem::Failed(ApiError::NotHere(why.into()))
            }
            ApiError::Suspended => ArmItem::Failed(error),
            // A node that is stopping opens no source any more. Another host may have the memory.
            error
                if (error.is_elsewhere() || matches!(error, ApiError::Overloaded { .. }))
                    && self.is_serving() =>
            {
                self.source = Source::Broken;
                ArmItem::Unled { range: self.part.range, error }
            }
            error => ArmItem::Failed(error),
        }
    }

    /// Returns the parts that replace this one, if `error` reports a split that the routes have.
    fn halves(&self, error: &ApiError) -> Option<Vec<Part>> {
        self.service.topology.divide(&self.keyspace, self.part, error)
    }

    /// Returns an arm that continues in `part` where this one has stopped. The history of a child
    /// includes that of its parent.
    fn half(&self, part: Part) -> Self {
        let Self { service, call, keyspace, filter, .. } = self;
        let is_child = part.range != self.part.range;
        let half = Self::unopened(service, call, keyspace, part, self.next, filter, is_child);
        Self { began_under: self.began_under, ..half }
    }

    /// Returns why the rules of the cluster no longer allow a watch that began under them. A later
    /// source does not check them if the keyspace has got its own user of the same name.
    fn refusal(&self) -> Option<ApiError> {
        if !self.is_reopened || self.began_under == AllowedBy::Keyspace {
            return None;
        }
        let permitted = permit(&self.service, &self.call, &self.keyspace, &self.filter);
        permitted.err().filter(ApiError::is_about_caller)
    }

    fn continue_with(&mut self, source: Source) {
        (self.source, self.is_reopened) = (source, true);
    }

    /// Whether this node's replica votes and does not get on by itself.
    fn is_stalled(&self) -> bool {
        self.service.topology.voter(self.part.range).is_some_and(|replica| is_stalled(&replica))
    }

    /// Continues at another node that hosts the range, if one can be reached. If that node knows no
    /// leader either, its stream ends, and this node's replica serves the watch again.
    ///
    /// # Errors
    /// The others have compacted what the watch has not seen, and this node's replica was removed,
    /// or has not got on for [`HISTORY_WAIT`].
    async fn look_elsewhere(&mut self) -> Result<(), ApiError> {
        if self.call.direct {
            return Ok(());
        }
        self.note_quiet();
        if let Err(error @ ApiError::Compacted { .. }) = self.open_elsewhere().await {
            let wait = || Deadline::after(HISTORY_WAIT);
            let is_over = self.left_behind.get_or_insert_with(wait).has_passed();
            if is_over || self.service.topology.voter(self.part.range).is_none() {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Makes one attempt to replace the source by one at another node.
    async fn open_elsewhere(&mut self) -> Result<(), ApiError> {
        let target = self.target()?;
        let node = self.service.router.any_host(&target)?;
        let call = Call { deadline: Deadline::after(ELSEWHERE_MAX), ..self.call.clone() };
        let (service, from) = (&self.service, Some(self.next));
        let (remote, _) =
            forwarded::open(service, &call, node, &target, from, &self.filter).await?;
        self.continue_with(Source::Remote(remote));
        Ok(())
    }

    /// Looks up the range, and the epoch at which it has the span of this arm.
    fn target(&self) -> Result<Target, ApiError> {
        self.service.topology.resolve(Locator::Part { keyspace: &self.keyspace, part: self.part })
    }

    /// Continues at this node's replica if it votes and hears its leader, and the disk answers.
    /// Checked before each item, so a quiet watch moves only after its next progress report.
    fn come_home(&mut self) {
        if !self.is_remote() || self.service.topology.local.is_disk_silent() {
            return;
        }
        let local = self.service.topology.voter(self.part.range);
        let local =
            local.filter(|replica| replica.replication_state() == ReplicationState::Current);
        let Some(replica) = local else { return };
        let Ok(Target { planned, .. }) = self.target() else { return };
        let who = &self.call.identity;
        let from = Some(self.next);
        // If the watch is refused here, since its token has ended for example, the other node
        // serves it as before.
        if let Ok(local) = Local::open(&self.service, replica, planned, who, from, &self.filter) {
            self.continue_with(Source::Local(Box::new(local)));
        }
    }

    /// Records the revision that an item has brought the watch to. A watch can begin after the
    /// newest revision that its source has applied, because this node has already shown its clients
    /// a newer one. Until the source has caught up, progress is reported at the beginning of the
    /// watch, never before it.
    fn passed_on(&mut self, mut item: ArmItem) -> ArmItem {
        self.backoff = FRUITLESS_BACKOFF;
        if let ArmItem::Events { header, .. } | ArmItem::Progress { header } = &mut item {
            if header.revision > self.delivered() {
                self.left_behind = None;
            }
            header.revision = header.revision.max(self.delivered());
            self.next = Revision(header.revision.0 + 1);
        }
        item
    }

    /// Counts as delivered what this node's replica has applied without an event for the watch.
    /// Otherwise a quiet watch would continue with history that it does not need, and that others
    /// may have compacted.
    fn note_quiet(&mut self) {
        let Source::Local(local) = &self.source else { return };
        let next = local.resume();
        if next > self.next && !local.is_distrusted() {
            (self.next, self.left_behind) = (next, None);
        }
    }

    fn is_serving(&self) -> bool {
        self.service.topology.local.admit().is_ok()
    }

    async fn reopen(&mut self) -> Result<(), ApiError> {
        self.note_quiet();
        self.call.deadline = Deadline::after(REOPEN_MAX);
        let is_child = matches!(self.source, Source::Unopened { is_child: true });
        let from = (!(is_child && defect!(CHILD_FROM_SPLIT))).then_some(self.next);
        let keyspace = &self.keyspace;
        let part = self.part;
        let (service, call) = (&*self.service, &self.call);
        let opened = tokio::select! {
            biased;
            error = replaced(service, keyspace, part.keyspace, call.deadline) => Err(error),
            opened = open_source(service, call, keyspace, part, from, &self.filter) => opened,
        };
        self.continue_with(opened?.0);
        Ok(())
    }
}

/// Checks a watch by the rules of the cluster alone.
pub(super) fn permit(
    service: &WatchService,
    call: &Call,
    keyspace: &str,
    filter: &Filter,
) -> Result<(), ApiError> {
    let keys = Keys::Interval { start: &filter.interval.start, end: &filter.interval.end };
    service.authorizer.permit(&call.identity, Access::In { keyspace, verb: Verb::Watch, keys })
}

/// Whether a replica that votes does not get on by itself.
pub(super) fn is_stalled(replica: &Replica) -> bool {
    replica.replication_state() == ReplicationState::Stalled || replica.waits_for_disk()
}

/// Opens a source at any node that may host the range, until the call's deadline.
///
/// # Errors
/// [`ApiError::Split`] at once if the routes have the halves of `part`.
async fn open_source(
    service: &WatchService,
    call: &Call,
    keyspace: &str,
    part: Part,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    let mut retries = Retries::new(call.deadline);
    loop {
        let error = match open_once(service, call, keyspace, part, from, filter).await {
            Ok(opened) if from.is_some() => return Ok(opened),
            // After a split, "now" may be a revision that only the lower half has reached.
            Ok(opened) => match service.topology.map.routes.newest_epoch(part.range) {
                epoch if epoch > opened.2.epoch && epoch.0 > 1 => ApiError::Split { epoch },
                _ => return Ok(opened),
            },
            Err(error) => service.router.note_refusal(part.range, error),
        };
        if service.topology.divide(keyspace, part, &error).is_some() {
            return Err(error);
        }
        service.router.again(call, &mut retries, error).await?;
    }
}

async fn open_once(
    service: &WatchService,
    call: &Call,
    keyspace: &str,
    part: Part,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    let range = part.range;
    let target = &service.topology.resolve(Locator::Part { keyspace, part }).map_err(|error| {
        // The range had that name when the watch was requested, so it has been replaced since.
        let map = service.topology.routes();
        let is_renamed = !map.keyspace(keyspace).is_ok_and(|named| named.id == part.keyspace);
        let is_replaced = is_renamed && map.keyspace_of_range(range).is_some();
        if is_replaced { ApiError::Suspended } else { error }
    })?;
    let host = if call.direct { None } else { service.router.any_host(target).ok() };
    let voter = service.topology.voter(range);
    // The newest revision of a replica that does not get on may be long past for the others.
    if let (None, Some(node), true) = (from, host, voter.as_ref().is_some_and(is_stalled)) {
        let deadline = call.deadline.min(Deadline::after(ELSEWHERE_MAX));
        let call = Call { deadline, ..call.clone() };
        if let Ok(opened) = open_there(service, &call, node, target, from, filter).await {
            return Ok(opened);
        }
    }
    let refusal = match voter {
        Some(replica) => match open_here(service, call, replica, target.planned, from, filter) {
            // It may not know the range's configuration yet, for example, while others do.
            Err(error) if error.is_elsewhere() && !error.is_split() => error,
            opened => return opened,
        },
        None => not_hosted(range),
    };
    let Some(mut node) = host else { return Err(refusal) };
    // One node without memory for watches must not block those of the whole cluster.
    let mut others = service.router.other_hosts(target);
    others.retain(|other| *other != node);
    loop {
        match open_there(service, call, node, target, from, filter).await {
            Err(ApiError::Overloaded { what, retry_after }) => {
                let what = format!("node {}, which hosts range {}: {what}", node.0, range.0);
                node = others.pop().ok_or(ApiError::Overloaded { what, retry_after })?;
            }
            opened => return opened,
        }
    }
}

/// Opens a source at another node.
async fn open_there(
    service: &WatchService,
    call: &Call,
    node: NodeId,
    target: &Target,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    let range = target.range;
    let opened = forwarded::open(service, call, node, target, from, filter).await?;
    // "Now" is after everything that this node has shown its clients, which the other may lack.
    // In this order: what this node's replica reaches is no longer among the revisions seen, until
    // the replica leaves.
    let seen = service.router.seen_revision(range);
    let here = service.topology.voter(range).map(|replica| replica.reader().point().revision);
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
pub(super) fn open_here(
    service: &WatchService,
    call: &Call,
    replica: Replica,
    planned: RangeEpoch,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(Source, Revision, Header), ApiError> {
    // "Now" is after everything that this node has shown its clients.
    let seen = service.router.seen_revision(replica.options().range);
    let is_ahead = seen > replica.reader().point().revision;
    let from = from.or_else(|| is_ahead.then_some(Revision(seen.0 + 1)));
    let local = Local::open(service, replica, planned, &call.identity, from, filter)?;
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
pub(super) struct Local {
    replica: Replica,
    who: Identity,
    interval: Interval,
    allowed_by: AllowedBy,
    stream: WatchStream,
    leadership: Leadership,
    /// Signals changes of what the users of the cluster may do.
    roles: Receiver<u64>,
    /// The time until which it waits for the disk of this node, even if that does not answer.
    stays: Option<Deadline>,
    /// Taken from the stream while looking for more events, not returned yet.
    held: Option<HubItem>,
    /// Whether an item was dropped because the replica is distrusted.
    has_dropped: bool,
}

impl Local {
    /// Opens a watch on `replica` for `who`, at the epoch `planned` unless that is 0.
    pub fn open(
        service: &WatchService,
        replica: Replica,
        planned: RangeEpoch,
        who: &Identity,
        from: Option<Revision>,
        filter: &Filter,
    ) -> Result<Self, ApiError> {
        let roles = service.authorizer.roles.changes();
        let allowed_by = service.authorizer.allow_watch(&replica, who, &filter.interval)?;
        let opened = replica.watch(filter.of_replica(from));
        let stream = opened.map_err(|error| watch_error(replica.options().range, error))?;
        // The stream keeps the epoch at which it was registered, and ends at the next one.
        compare_epochs(replica.options().range, stream.epoch(), planned)?;
        let (leadership, who, interval) =
            (Leadership::of(&replica), who.clone(), filter.interval.clone());
        let (stays, held) = (None, None);
        Ok(Self {
            replica,
            who,
            interval,
            allowed_by,
            stream,
            leadership,
            roles,
            stays,
            held,
            has_dropped: false,
        })
    }

    /// First revision that has not been delivered.
    pub fn resume(&self) -> Revision {
        self.stream.resume()
    }

    /// Whether the replica's content is known to differ, so that neither its events nor its
    /// progress count.
    pub fn is_distrusted(&self) -> bool {
        self.has_dropped || self.replica.is_distrusted()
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

    /// Returns the next item, with the events that are ready after it. Asks the replica for
    /// progress at every beat without an item, and when the caller does. Fails once the caller may
    /// no longer watch, or the replica is distrusted.
    pub async fn next(
        &mut self,
        service: &WatchService,
        progress: &mut Option<Receiver<u64>>,
        beat: &mut Beat,
    ) -> Result<ArmItem, ApiError> {
        let found = match self.held.take() {
            Some(found) => Ok(Some(found)),
            None => self.wait(service, progress, beat).await,
        };
        if self.is_distrusted() {
            self.has_dropped = true;
            let range = self.replica.options().range.0;
            let why = format!("this node's replica of range {range} has diverged from the others");
            return Err(ApiError::NotHere(why));
        }
        let found = found?;
        beat.reset();
        match found {
            Some(HubItem::Events(events)) => {
                let revisions = self.together(events);
                let header = self.header(service, last_revision(&revisions));
                Ok(ArmItem::Events { header, revisions })
            }
            Some(HubItem::Progress(point)) => {
                let header = self.header(service, point.revision);
                Ok(ArmItem::Progress { header: Header { clock_ms: point.clock_ms, ..header } })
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
        progress: &mut Option<Receiver<u64>>,
        beat: &mut Beat,
    ) -> Result<Option<HubItem>, ApiError> {
        let range = self.replica.options().range;
        loop {
            // In a box, because it is polled only during a read from the disk.
            let stays = self.stays;
            let silence = async move { Box::pin(disk_falls_silent(service, range, stays)).await };
            tokio::select! {
                found = self.stream.next_within(silence) => {
                    if found.is_err() {
                        // If no other node can go on, this one does.
                        self.stays = Some(Deadline::after(DISK_STAY));
                    }
                    return found;
                }
                () = self.leadership.lost() => return Err(leader_lost(range)),
                Ok(()) = self.roles.changed() => {
                    let Self { replica, who, interval, allowed_by, .. } = &*self;
                    service.authorizer.still_allow_watch(replica, who, interval, *allowed_by)?;
                    continue;
                }
                () = asked(progress) => {}
                () = beat.tick() => {}
            }
            self.stream.request_progress();
        }
    }

    /// Returns `first` and the revisions that are ready after it, up to a bound.
    fn together(&mut self, first: kv::RevisionEvents) -> Vec<kv::RevisionEvents> {
        let mut bytes = first.weight();
        let mut revisions = vec![first];
        while revisions.len() < REVISIONS_TOGETHER_MAX && bytes < BYTES_TOGETHER {
            match self.stream.next_ready() {
                Some(HubItem::Events(events)) => {
                    bytes += events.weight();
                    revisions.push(events);
                }
                other => {
                    self.held = other;
                    break;
                }
            }
        }
        revisions
    }
}

/// Waits until the disk of this node does not answer although the time to stay is over, if another
/// node hosts the range. Returns the error of a watch that needs the disk.
async fn disk_falls_silent(
    service: &WatchService,
    range: RangeId,
    stays: Option<Deadline>,
) -> ApiError {
    if let Some(stays) = stays {
        stays.wait().await;
    }
    let anyone = Target::anywhere(range);
    while !service.topology.local.is_disk_silent() || service.router.any_host(&anyone).is_err() {
        holdfast_runtime::sleep(DISK_LOOK).await;
    }
    ApiError::NotReady(format!(
        "cannot watch range {}: the disk of this node is not responding",
        range.0
    ))
}

/// Waits until the caller asks for progress; forever if it cannot ask any more.
async fn asked(progress: &mut Option<Receiver<u64>>) {
    if let Some(receiver) = progress
        && receiver.changed().await.is_ok()
    {
        return;
    }
    pending().await
}
