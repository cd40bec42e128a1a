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
//! A *range* is a shard. Keys are assigned to ranges by hash, so a prefix usually spans them all.
//! The watch has one `Part` for each range, and a `Begin` is a part with its start revision. An
//! `Arm` streams the events of one part, and reports as *progress* the revision up to which it has
//! delivered them.

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{Revision, position};
use holdfast_runtime::{interval, sleep};
use tokio::sync::watch;

use super::arm::{Arm, ArmItem, Filter, PROGRESS_EVERY};
use super::{Begin, WatchService, open_arms};
use crate::auth::Identity;
use crate::query::{Query, ReadSpec, Reply, ScanQuery, VersionsQuery};
use crate::router::fan_out;
use crate::topology::{Locator, Part};
use crate::types::{ApiError, Call, ReadLevel, Watch};

/// Size of the page that shows whether a range has a key of the watch.
const FIRST_KEY_BYTES_MAX: u64 = 4 << 10;
/// Pause before progress is requested again from a replica that is still catching up.
const PROGRESS_PAUSE: Duration = Duration::from_millis(20);

/// A part that has not reached the revision before the first one of the watch.
struct Behind {
    newest: Revision,
    /// Whether it may hold a key of the watch at that revision.
    has_keys: bool,
}

/// Checks the start revision of a watch of `parts`. If ranges are behind but have nothing to skip,
/// returns the start revisions with which to reopen the watch, so that no later event is lost.
///
/// # Errors
/// [`ApiError::SkipsEvents`], or that of a read.
pub(super) async fn check_first_revision(
    service: &Arc<WatchService>,
    call: &Call,
    request: &Watch,
    filter: &Filter,
    parts: Vec<Part>,
) -> Result<Option<Vec<Begin>>, ApiError> {
    if parts.len() < 2 || request.from.0 <= 1 || !request.resume_token.is_empty() {
        return Ok(None);
    }
    // The checks run with the cluster's own identity, not with the caller's permissions.
    let own = &Call { identity: Identity::system(), ..call.clone() };
    let checks: Vec<_> =
        parts.iter().map(|part| behind(service, own, request, filter, *part)).collect();
    let found = fan_out(checks).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let Some(newest) = found.iter().flatten().map(|behind| behind.newest.0).min() else {
        return Ok(None);
    };
    let has_keys = found.iter().flatten().any(|behind| behind.has_keys);
    let refusal = || ApiError::SkipsEvents { from: request.from.0, newest };
    if has_keys || !is_of_one_key(service, own, request).await? {
        return Err(refusal());
    }
    let mut searches = Vec::new();
    for (part, behind) in parts.iter().zip(&found) {
        if let Some(behind) = behind {
            searches.push(has_events(service, own, request, filter, *part, behind.newest));
        }
    }
    // Without time to search the history, it may have events.
    for searched in call.deadline.limit(fan_out(searches)).await.map_err(|_| refusal())? {
        if searched? {
            return Err(refusal());
        }
    }
    let begin = |(part, behind): (Part, Option<Behind>)| {
        let from = behind.map_or(request.from, |behind| Revision(behind.newest.0 + 1));
        Begin { part, from: Some(from) }
    };
    Ok(Some(parts.into_iter().zip(found).map(begin).collect()))
}

/// Returns `None` if `part` has reached the revision before the first one.
async fn behind(
    service: &WatchService,
    call: &Call,
    request: &Watch,
    filter: &Filter,
    part: Part,
) -> Result<Option<Behind>, ApiError> {
    let (keyspace, needed) = (&request.keyspace, Revision(request.from.0 - 1));
    // Any replica can show that the range is far enough, so a valid watch needs no quorum.
    let (locator, nothing) = (Locator::Part { keyspace, part }, Query::GetMany(Vec::new()));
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
    let halves = service.router.read_in(call, keyspace, part, &first_key).await?;
    let is_empty = |reply: &Reply| match reply {
        Reply::Page(page) => page.entries.is_empty() && page.resume.is_none(),
        _ => false,
    };
    let has_keys = !halves.iter().all(|half| is_empty(&half.reply));
    let newest = halves.iter().map(|half| half.header.revision).min();
    Ok(newest.filter(|newest| *newest < needed).map(|newest| Behind { newest, has_keys }))
}

/// Whether the retained history of `part` may have an event of the watch up to `newest`, such as
/// the deletion of a key that the client has listed.
async fn has_events(
    service: &Arc<WatchService>,
    call: &Call,
    request: &Watch,
    filter: &Filter,
    part: Part,
    newest: Revision,
) -> Result<bool, ApiError> {
    let keyspace: Arc<str> = request.keyspace.as_str().into();
    let filter = &Filter { previous: false, ..filter.clone() };
    let mut from = 1;
    while from <= newest.0 {
        let begins = vec![Begin { part, from: Some(Revision(from)) }];
        let found = match open_arms(service, call, &keyspace, begins, filter).await {
            Ok(arms) => delivers(arms.into_iter().map(|(arm, _)| arm).collect(), newest).await,
            Err(error) => Err(error),
        };
        match found {
            Err(ApiError::Compacted { oldest }) => from = oldest.max(from + 1),
            found => return found,
        }
    }
    Ok(false)
}

/// Whether one of `arms` may deliver an event up to `newest`.
async fn delivers(arms: Vec<Arm>, newest: Revision) -> Result<bool, ApiError> {
    let (progress_sender, progress) = watch::channel(0_u64);
    let (mut progress, mut progress_timer) = (Some(progress), interval(PROGRESS_EVERY));
    for mut arm in arms {
        while arm.delivered() < newest {
            progress_sender.send_replace(0);
            match arm.next(&mut progress, &mut progress_timer).await {
                ArmItem::Events { revisions, .. }
                    if revisions.iter().any(|events| events.revision <= newest) =>
                {
                    return Ok(true);
                }
                ArmItem::Divided { .. } => return Ok(true),
                ArmItem::Leaderless { error, .. } | ArmItem::Failed(error) => return Err(error),
                _ if arm.delivered() < newest => sleep(PROGRESS_PAUSE).await,
                _ => {}
            }
        }
    }
    Ok(false)
}

/// Whether the prefix is itself a key with a history, in a range that has reached the revision
/// before the first one. That the other ranges are empty does not suffice: the deletions of keys
/// that the client has listed may be compacted.
async fn is_of_one_key(
    service: &WatchService,
    call: &Call,
    request: &Watch,
) -> Result<bool, ApiError> {
    if service.validator.limits.key(&request.key).is_err() {
        return Ok(false);
    }
    let locator =
        Locator::Position { keyspace: &request.keyspace, position: position(&request.key) };
    let query = Query::Versions(VersionsQuery { key: request.key.clone(), limit: 1 });
    let served = service.router.read(call, locator, &ReadSpec::default(), &query).await?;
    let is_key = matches!(&served.reply, Reply::Versions(versions) if !versions.events.is_empty());
    Ok(is_key && served.header.revision.0 + 1 >= request.from.0)
}
