//! The refusal of a watch whose first revision would skip events.
//!
//! One number applies to all ranges, so a range that is behind would drop its events until it gets
//! there. A range that has passed the number since the client chose it cannot be detected.

use holdfast_model::Revision;

use super::WatchService;
use crate::api::{ApiError, Call, ReadLevel, Watch};
use crate::auth::Identity;
use crate::query::{Query, ReadSpec};
use crate::router::fan_out;
use crate::topology::{Locator, Part, keyspace_of};

/// Checks that all `parts` of a watch have reached the revision before its first one, if there are
/// several and the keyspace may split.
pub(super) async fn check_first_revision(
    service: &WatchService,
    call: &Call,
    request: &Watch,
    parts: Vec<Part>,
) -> Result<(), ApiError> {
    let (keyspace, needed) = (&request.keyspace, Revision(request.from.0.saturating_sub(1)));
    if parts.len() < 2
        || needed.0 == 0
        || !request.resume_token.is_empty()
        || !keyspace_of(&service.topology.routes(), keyspace)?.splits.may_split()
    {
        return Ok(());
    }
    let own = &Call { identity: Identity::system(), ..call.clone() };
    let check = |part: Part| async move {
        // Any replica can show that the range is far enough, so a valid watch needs no quorum.
        let (place, query) = (Locator::Part { keyspace, part }, Query::GetMany(Vec::new()));
        let any = ReadSpec { level: ReadLevel::Follower, ..ReadSpec::default() };
        let seen = service.router.read(own, place, &any, &query).await;
        if seen.is_ok_and(|seen| seen.header.revision >= needed) {
            return Ok(());
        }
        let halves = service.router.read_in(own, keyspace, part, &query).await?;
        match halves.iter().map(|half| half.header.revision).find(|newest| *newest < needed) {
            Some(newest) => Err(ApiError::SkipsEvents { from: request.from.0, newest: newest.0 }),
            None => Ok(()),
        }
    };
    let checks: Vec<_> = parts.into_iter().map(check).collect();
    fan_out(checks).await.into_iter().collect()
}
