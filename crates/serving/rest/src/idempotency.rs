//! Executes a write with an `Idempotency-Key` only once.
//!
//! The write runs in a *session*, in which a range (shard) remembers its result and returns it for
//! a retry. The session's client ID is a hash of the key, so every node finds the same session.
//!
//! The *cluster version* is the feature level of all nodes, which rises when an upgrade is
//! finalized. From version 5 on, the hash also covers the user, so that the keys of different users
//! do not collide. A write and its retry may lie on different sides of that upgrade. Around it, a
//! node therefore checks for a session with the other kind of ID, both before and after it opens
//! its own. If two nodes open different sessions at the same time, at least one sees the other's
//! and fails.
//!
//! A range has a limited number of sessions. So each node has a *quota* (`key_quota`) of
//! idempotency keys for each range. A `Problem` is an HTTP error response: `forgotten` says that
//! the write may have been applied, but its result is unknown. `Effect::None` says that the failed
//! request has changed nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::try_join_all;
use holdfast_gateway::api::{ApiError, Session, SessionInRange, SessionTag};
use holdfast_gateway::auth::Identity;
use holdfast_model::{ClientId, RangeId};
use sha2::{Digest, Sha256};

use crate::key_quota::ShareSize;
use crate::problem::{Effect, Problem};
use crate::request::ApiRequest;

/// The sequence number of the only write of a session. Batches count up from here.
pub(crate) const FIRST: u64 = 1;
/// The first cluster version in which each user has its own keys.
const PER_USER_VERSION: u32 = 5;
/// The first cluster version in which a range has enough sessions for [`ShareSize::Large`].
const MORE_SESSIONS_VERSION: u32 = 6;

/// Opens the session for the request's `Idempotency-Key` in the ranges of `keys`. Returns `None` if
/// the request has no such header.
///
/// The session expires after 15 minutes. A key that exceeds this node's quota is rejected before a
/// session is opened.
pub(crate) async fn session(
    request: &ApiRequest,
    keys: &[&Bytes],
) -> Result<Option<SessionTag>, Problem> {
    let Some(name) = request.idempotency_key()? else { return Ok(None) };
    let mut ranges = ranges_of(request, keys).await?;
    let (mut client, mut other) = clients(request, name);
    // A write is sent only after its session was opened in all its ranges.
    let first = ranges.first().copied();
    // If the first attempt used the other kind of ID, continue in its session.
    if has_session(request, first, other).await.map_err(not_opened)?
        && let Some(other) = &mut other
    {
        std::mem::swap(&mut client, other);
    }
    check_not_replaced(request, client, keys)?;
    // If a range splits before the session is opened, the new half lacks the session. So repeat
    // until the keys are in no further ranges.
    let mut opened = BTreeSet::new();
    while !ranges.is_empty() {
        open(request, client, &ranges).await?;
        opened.append(&mut ranges);
        ranges = &ranges_of(request, keys).await? - &opened;
    }
    if has_session(request, first, other).await.map_err(not_opened)? {
        return Err(Problem::forgotten(
            "two nodes received the Idempotency-Key while the upgrade of the cluster was \
             finalized; check whether that write was applied, then use a new Idempotency-Key",
        ));
    }
    // A `watermark` of 0 lets the range forget no result of the session.
    Ok(Some(SessionTag { client, seq: FIRST, watermark: 0 }))
}

/// Returns the ranges that hold `keys`.
async fn ranges_of(request: &ApiRequest, keys: &[&Bytes]) -> Result<BTreeSet<RangeId>, Problem> {
    let mut ranges = BTreeSet::new();
    for key in keys {
        let range = request.gateway.range_of_key(&request.call, &request.keyspace, key).await;
        ranges.insert(range.map_err(|error| Problem::of(&error, Effect::None))?);
    }
    Ok(ranges)
}

/// Opens the session of `client` in all `ranges`.
async fn open(
    request: &ApiRequest,
    client: ClientId,
    ranges: &BTreeSet<RangeId>,
) -> Result<(), Problem> {
    let is_large = request.gateway.version() >= MORE_SESSIONS_VERSION
        && request.gateway.may_split(&request.keyspace);
    // A range that may split allows more sessions, so this node's quota in it is larger.
    let size = if is_large { ShareSize::Large } else { ShareSize::Normal };
    // Counts the key against the quotas, and returns the ranges in which it is new.
    let new = request.key_quota.admit(client, ranges, size, request.gateway.now());
    let new = new.map_err(|error| Problem::of(&error, Effect::None))?;
    let opened = ranges.iter().copied().map(|range| {
        let session =
            SessionInRange { keyspace: request.keyspace.clone(), range, client, watermark: 0 };
        let is_new = new.contains(&range);
        async move {
            let mut opened = Session::open(&request.gateway, &request.call, session.clone()).await;
            if matches!(opened, Err(ApiError::SessionExpired)) {
                // A range that was just split off serves the sessions it inherited, but cannot
                // reopen them.
                opened = Session::keep_alive(&request.gateway, &request.call, session).await;
            }
            // If the outcome is unknown, there may be a session.
            if is_new && opened.as_ref().is_err_and(|error| !error.is_unknown()) {
                request.key_quota.forget(client, range, size);
            }
            opened
        }
    });
    try_join_all(opened).await.map(drop).map_err(not_opened)
}

/// Rejects a retry of a write that this node has sent to a keyspace whose name now belongs to
/// another one, as after a restore. The new keyspace lacks the session with the result, although
/// its data may include the write.
fn check_not_replaced(
    request: &ApiRequest,
    client: ClientId,
    keys: &[&Bytes],
) -> Result<(), Problem> {
    let Some(key) = keys.first() else { return Ok(()) };
    let mut replaced = request.gateway.replaced_ranges_of_key(&request.keyspace, key).into_iter();
    if replaced.any(|range| request.key_quota.has(client, range, request.gateway.now())) {
        return Err(Problem::forgotten(
            "the Idempotency-Key was used before the keyspace was replaced; check whether the data \
             includes that write, then use a new Idempotency-Key",
        ));
    }
    Ok(())
}

/// Returns the client ID for the idempotency key `name`, and the ID that another node may have
/// chosen.
fn clients(request: &ApiRequest, name: &[u8]) -> (ClientId, Option<ClientId>) {
    let shared = client_of(name);
    let Some(user) = user_of(&request.call.identity) else { return (shared, None) };
    let own = client_of_user(user, name);
    match request.gateway.version() >= PER_USER_VERSION {
        // All sessions from before the upgrade have expired.
        true if request.key_quota.has_outlived_shared(request.gateway.now()) => (own, None),
        true => (own, Some(shared)),
        // Another node may have learned of the upgrade already.
        false => (shared, Some(own)),
    }
}

/// Whether the caller has a session of `client` in `range`.
async fn has_session(
    request: &ApiRequest,
    range: Option<RangeId>,
    client: Option<ClientId>,
) -> Result<bool, ApiError> {
    let Some((range, client)) = range.zip(client) else { return Ok(false) };
    let session =
        SessionInRange { keyspace: request.keyspace.clone(), range, client, watermark: 0 };
    match Session::keep_alive(&request.gateway, &request.call, session).await {
        Ok(_) => Ok(true),
        Err(ApiError::SessionExpired | ApiError::PermissionDenied) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the name of a user, if every node knows it. Only the replicas of a keyspace can read the
/// tokens of its own users.
fn user_of(identity: &Identity) -> Option<&str> {
    let has_keyspace_token = identity.token().is_some() && identity.may_be_keyspace_user();
    Some(identity.name()).filter(|name| !name.is_empty() && !has_keyspace_token)
}

/// Returns the problem of a session that was not opened. The write was not sent this time.
fn not_opened(error: ApiError) -> Problem {
    match error {
        ApiError::SessionExpired => Problem::forgotten(
            "the Idempotency-Key was last used more than 15 minutes ago, or the keyspace was just \
             replaced; check whether that write was applied, then use a new Idempotency-Key",
        ),
        // Opening a session again changes nothing.
        error if error.is_unknown() => {
            let text = "could not confirm the session for the Idempotency-Key";
            Problem::of(&ApiError::NotReady(text.into()), Effect::None)
        }
        // A session belongs to the user who has opened it.
        error @ ApiError::PermissionDenied => Problem::of(&error, Effect::None)
            .with("another user may have used the same Idempotency-Key"),
        error => Problem::of(&error, Effect::None),
    }
}

fn client_of(name: &[u8]) -> ClientId {
    client_from(Sha256::new().chain_update(b"idempotency-key").chain_update(name))
}

fn client_of_user(user: &str, name: &[u8]) -> ClientId {
    // A header contains no NUL, so no other user and key give the same bytes.
    let hasher = Sha256::new().chain_update(b"user-idempotency-key").chain_update(name);
    client_from(hasher.chain_update([0]).chain_update(user))
}

fn client_from(hasher: Sha256) -> ClientId {
    let bytes = hasher.finalize().first_chunk::<16>().copied().unwrap_or_default();
    ClientId(u128::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_cannot_be_used_again_says_what_became_of_the_write() {
        let told = |error| serde_json::from_str::<serde_json::Value>(&not_opened(error).json());
        let expired = told(ApiError::SessionExpired).unwrap();
        assert_eq!((&expired["status"], &expired["retry"]), (&409.into(), &"never".into()));
        assert_eq!(expired["may_have_happened"], true);
        let lost = ApiError::OutcomeUnknown { reason: "lost".into(), deadline: false };
        let lost = told(lost).unwrap();
        assert_eq!((&lost["status"], &lost["retry"]), (&503.into(), &"safe".into()));
        assert_eq!(lost["may_have_happened"], false);
        let taken = told(ApiError::PermissionDenied).unwrap();
        assert!(taken["detail"].to_string().contains("another user"), "{taken}");
    }

    #[test]
    fn every_node_derives_the_same_client_from_a_key() {
        assert_eq!(client_of(b"order-7"), client_of(b"order-7"));
        assert_ne!(client_of(b"order-7"), client_of(b"order-8"));
    }
}
