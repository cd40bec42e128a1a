//! Checks that a watch of several ranges with one start revision skips no events.
//!
//! Each range counts its own revisions. If a watch starts at revision 100 and one range is only at
//! 40, that range would drop its next 59 revisions. Such a watch is rejected. The opposite case, a
//! range that has passed the revision since the client chose it, cannot be detected.
//!
//! There is one exception, for `holdfast watch KEY`, which requests a prefix with the revision of
//! one key. Suppose that it watches the prefix `a` from revision 100, a revision of the range that
//! holds the key `a`. The range at revision 40 is irrelevant if it has never had a key that starts
//! with `a`. So the watch is accepted, and starts there at 41, if both of these hold:
//! * The prefix is itself a key with a retained version.
//! * The ranges that are behind have neither keys nor retained events under the prefix.
//!
//! A *range* is a shard. Keys are assigned to ranges by hash, so a prefix usually spans them all. A
//! `RangeWatcher` streams the events of one range, and reports as *progress* the revision up to
//! which it has delivered them.

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{Revision, position};
use holdfast_runtime::{interval, sleep};
use tokio::sync::watch;

use super::range_watcher::{Filter, PROGRESS_EVERY, RangeItem, RangeWatcher};
use super::{RangeStart, WatchService, open_watchers};
use crate::auth::Identity;
use crate::query::{Query, QueryResult, ReadSpec, ScanQuery, VersionsQuery};
use crate::router::fan_out;
use crate::topology::{Locator, RangeSpan};
use crate::types::{ApiError, CallContext, ReadLevel, Watch};

/// Size of the page that shows whether a range has a key of the watch.
const FIRST_KEY_BYTES_MAX: u64 = 4 << 10;
/// Pause before progress is requested again from a replica that is still catching up.
const PROGRESS_PAUSE: Duration = Duration::from_millis(20);

/// A range that has not reached the revision before the first one of the watch.
struct LaggingRange {
    newest: Revision,
    /// Whether it may hold a key of the watch at that revision.
    has_keys: bool,
}

/// Checks the start revision of a watch of `range_spans`. If ranges are behind but have nothing to
/// skip, returns the start revisions with which to reopen the watch, so that no later event is
/// lost.
///
/// # Errors
/// [`ApiError::SkipsEvents`], or that of a read.
pub(super) async fn check_first_revision(
    service: &Arc<WatchService>,
    call: &CallContext,
    request: &Watch,
    filter: &Filter,
    range_spans: Vec<RangeSpan>,
) -> Result<Option<Vec<RangeStart>>, ApiError> {
    if range_spans.len() < 2 || request.from.0 <= 1 || !request.resume_token.is_empty() {
        return Ok(None);
    }
    // The checks run with the cluster's own identity, not with the caller's permissions.
    let own = &CallContext { identity: Identity::system(), ..call.clone() };
    let checks: Vec<_> = range_spans
        .iter()
        .map(|range_span| behind(service, own, request, filter, *range_span))
        .collect();
    let found = fan_out(checks).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let Some(newest) = found.iter().flatten().map(|behind| behind.newest.0).min() else {
        return Ok(None);
    };
    let has_keys = found.iter().flatten().any(|behind| behind.has_keys);
    let refusal = || ApiError::SkipsEvents { from: request.from.0, newest };
    if has_keys || !is_prefix_a_key(service, own, request).await? {
        return Err(refusal());
    }
    let mut searches = Vec::new();
    for (range_span, behind) in range_spans.iter().zip(&found) {
        if let Some(behind) = behind {
            searches.push(has_events(service, own, request, filter, *range_span, behind.newest));
        }
    }
    // Without time to search the history, it may have events.
    for searched in call.deadline.limit(fan_out(searches)).await.map_err(|_| refusal())? {
        if searched? {
            return Err(refusal());
        }
    }
    let range_start = |(range_span, behind): (RangeSpan, Option<LaggingRange>)| {
        let from = behind.map_or(request.from, |behind| Revision(behind.newest.0 + 1));
        RangeStart { range_span, from: Some(from) }
    };
    Ok(Some(range_spans.into_iter().zip(found).map(range_start).collect()))
}

/// Returns `None` if `range_span` has reached the revision before the first one.
async fn behind(
    service: &WatchService,
    call: &CallContext,
    request: &Watch,
    filter: &Filter,
    range_span: RangeSpan,
) -> Result<Option<LaggingRange>, ApiError> {
    let (keyspace, needed) = (&request.keyspace, Revision(request.from.0 - 1));
    // Any replica can show that the range is far enough, so a valid watch needs no quorum.
    let (locator, nothing) =
        (Locator::RangeSpan { keyspace, range_span }, Query::GetMany(Vec::new()));
    let any = ReadSpec { level: ReadLevel::Follower, ..ReadSpec::default() };
    let seen = service.router.read(call, locator, &any, &nothing).await;
    if seen.is_ok_and(|seen| seen.header.revision >= needed) {
        return Ok(None);
    }
    let first_key = Query::Scan(ScanQuery {
        start: filter.interval.start.clone(),
        end: filter.interval.end.clone(),
        limit: 1,
        bytes_max: FIRST_KEY_BYTES_MAX,
        // Returns the first key even if it exceeds `bytes_max`.
        spares_long: false,
        keys_only: true,
        reverse: false,
    });
    // One response, or several if the range has split meanwhile.
    let halves = service.router.read_in(call, keyspace, range_span, &first_key).await?;
    let is_empty = |reply: &QueryResult| match reply {
        QueryResult::Page(page) => page.entries.is_empty() && page.resume.is_none(),
        _ => false,
    };
    let has_keys = !halves.iter().all(|half| is_empty(&half.reply));
    let newest = halves.iter().map(|half| half.header.revision).min();
    Ok(newest.filter(|newest| *newest < needed).map(|newest| LaggingRange { newest, has_keys }))
}

/// Whether the retained history of `range_span` may have an event of the watch up to `newest`, such
/// as the deletion of a key that the client has listed.
async fn has_events(
    service: &Arc<WatchService>,
    call: &CallContext,
    request: &Watch,
    filter: &Filter,
    range_span: RangeSpan,
    newest: Revision,
) -> Result<bool, ApiError> {
    let keyspace: Arc<str> = request.keyspace.as_str().into();
    let filter = &Filter { previous: false, ..filter.clone() };
    let mut from = 1;
    while from <= newest.0 {
        let starts = vec![RangeStart { range_span, from: Some(Revision(from)) }];
        let found = match open_watchers(service, call, &keyspace, starts, filter).await {
            Ok(watchers) => {
                may_deliver_event(
                    watchers.into_iter().map(|(watcher, _)| watcher).collect(),
                    newest,
                )
                .await
            }
            Err(error) => Err(error),
        };
        match found {
            Err(ApiError::Compacted { oldest }) => from = oldest.max(from + 1),
            found => return found,
        }
    }
    Ok(false)
}

/// Whether one of `watchers` may deliver an event up to `newest`.
async fn may_deliver_event(
    watchers: Vec<RangeWatcher>,
    newest: Revision,
) -> Result<bool, ApiError> {
    let (progress_sender, progress) = watch::channel(0_u64);
    let (mut progress, mut progress_timer) = (Some(progress), interval(PROGRESS_EVERY));
    for mut watcher in watchers {
        while watcher.delivered() < newest {
            progress_sender.send_replace(0);
            match watcher.next(&mut progress, &mut progress_timer).await {
                RangeItem::Events { revisions, .. }
                    if revisions.iter().any(|events| events.revision <= newest) =>
                {
                    return Ok(true);
                }
                RangeItem::Split { .. } => return Ok(true),
                RangeItem::Leaderless { error, .. } | RangeItem::Failed(error) => {
                    return Err(error);
                }
                _ if watcher.delivered() < newest => sleep(PROGRESS_PAUSE).await,
                _ => {}
            }
        }
    }
    Ok(false)
}

/// Whether the prefix is itself a key with a history, in a range that has reached the revision
/// before the first one. That the other ranges are empty does not suffice: the deletions of keys
/// that the client has listed may be compacted.
async fn is_prefix_a_key(
    service: &WatchService,
    call: &CallContext,
    request: &Watch,
) -> Result<bool, ApiError> {
    if service.validator.limits.key(&request.key).is_err() {
        return Ok(false);
    }
    let locator =
        Locator::Position { keyspace: &request.keyspace, position: position(&request.key) };
    let query = Query::Versions(VersionsQuery { key: request.key.clone(), limit: 1 });
    let served = service.router.read(call, locator, &ReadSpec::default(), &query).await?;
    let is_key =
        matches!(&served.reply, QueryResult::Versions(versions) if !versions.events.is_empty());
    Ok(is_key && served.header.revision.0 + 1 >= request.from.0)
}
