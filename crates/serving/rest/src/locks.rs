//! The handlers for locks, and for the list of leases.
//!
//! The owner of a lock is identified by a secret string, which the client chooses or the server
//! generates. The cluster stores only a digest of it, and reveals that to no caller, so that users
//! who may inspect a lock cannot release it.
//!
//! Each grant has a *fencing token*, which increases with every grant, and a *guard*, a string with
//! which a write can require that the grant still holds.
//!
//! The `gateway` routes a request to the lock's shard. The `subject` of a request is the lock name
//! in its path, and a [`Problem`] is an error response.
//!
//! A request's `Effect` determines whether it is safe to repeat: `Once` changes something once
//! however often it is sent, and `Each` does so every time.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use holdfast_gateway::api::{
    ApiResponse, Lease, Lock, LockAcquire, LockKeepAlive, LockList, LockName, LockRelease,
    Operation,
};
use holdfast_gateway::response_deadline;
use holdfast_kv::LockState;
use holdfast_kv::command::owner_hash;
use holdfast_model::LeaseId;
use holdfast_wire::v1;
use serde::ser::{SerializeMap, Serializer};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::forms;
use crate::keys::limit_of;
use crate::problem::{Effect, Problem};
use crate::request::ApiRequest;
use crate::write::ttl_from;

/// The length of the digest of an owner.
const OWNER_BYTES: usize = 16;
/// Longest owner that a client may choose, bytes.
const OWNER_TEXT_BYTES_MAX: usize = 255;
/// Header: the token of a lock that was granted, which a shell reads more easily than JSON.
const FENCING_TOKEN: &str = "holdfast-fencing-token";
/// Header: the guard of a lock that was granted.
pub(crate) const GUARD: &str = "holdfast-guard";
/// The TTL of a lock without the parameter `ttl`.
const TTL_DEFAULT_MS: u64 = 30_000;
/// Time that is added to the wait for a lock, so that its response arrives before the deadline.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);
/// The number of locks or leases in a list without `limit`.
const LISTED_DEFAULT: usize = 100;

/// The body of a request about a lock.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Claim {
    /// The secret of its owner.
    owner: Option<String>,
    fencing_token: u64,
    /// Text that others see while the lock is held.
    holder: String,
}

/// The public part of a lock.
struct LockJson<'a> {
    name: &'a [u8],
    state: &'a LockState,
    ttl_ms: u64,
}

impl Serialize for LockJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        forms::bytes_field(&mut object, "name", self.name)?;
        object.serialize_entry("held", &self.state.is_held())?;
        if self.state.is_held() {
            forms::bytes_field(&mut object, "holder", &self.state.value)?;
            object.serialize_entry("fencing_token", &self.state.token.0)?;
            object.serialize_entry("ttl_ms", &self.ttl_ms)?;
        }
        object.serialize_entry("waiters", &self.state.waiters)?;
        object.end()
    }
}

fn owner_id(owner: &str) -> Result<Bytes, Problem> {
    if !(1..=OWNER_TEXT_BYTES_MAX).contains(&owner.len()) {
        let max = OWNER_TEXT_BYTES_MAX;
        let given = owner.len();
        return Err(Problem::invalid(format!("owner must be 1 to {max} bytes, got {given}")));
    }
    let digest = Sha256::new().chain_update(b"owner of a lock").chain_update(owner).finalize();
    Ok(Bytes::copy_from_slice(digest.get(..OWNER_BYTES).unwrap_or_default()))
}

fn lock_of(request: &ApiRequest, owner: &str) -> Result<LockName, Problem> {
    let keyspace = request.keyspace.clone();
    let name = request.subject.clone();
    // An owner is normally visible in the lock's state to the user that it is marked for.
    // `hidden_owner` marks it for no user.
    Ok(LockName { keyspace, name, owner: request.gateway.hidden_owner(owner_id(owner)?) })
}

/// Parses the body of a renewal or release, and returns the lock with the fencing token.
fn owned_lock(request: &mut ApiRequest) -> Result<(LockName, u64), Problem> {
    let Claim { owner, fencing_token, .. } = forms::read(&request.take_body().0)?;
    let missing = || Problem::invalid("owner is required; use the one returned with the lock");
    Ok((lock_of(request, &owner.ok_or_else(missing)?)?, fencing_token))
}

/// Returns the effect of acquiring a lock, which is idempotent if the client supplies the owner.
fn effect_of(owner: Option<&str>) -> Effect {
    if owner.is_some() { Effect::Once } else { Effect::Each }
}

/// `POST /v1/locks/{name}`.
pub(crate) async fn acquire(mut request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let Claim { owner, holder, .. } = forms::read(&request.take_body().0)?;
    if owner.is_none() && request.idempotency_key()?.is_some() {
        // Each attempt would generate another owner, and find the lock held by the previous
        // attempt.
        return Err(Problem::invalid("a lock request with Idempotency-Key needs an owner"));
    }
    request.effect = effect_of(owner.as_deref());
    let owner = owner.unwrap_or_else(|| format!("{:032x}", request.gateway.entropy().u128()));
    let ttl = request.parameters.text("ttl")?;
    let ttl_ms = ttl.map_or(Ok(TTL_DEFAULT_MS), |text| ttl_from("ttl", text))?;
    let wait = request.parameters.duration("wait")?.filter(|wait| !wait.is_zero());
    let _permit = wait.map(|_| request.wait_permit()).transpose()?;
    if let Some(wait) = wait {
        let time = request.gateway.limits().deadline(Some(wait.saturating_add(RESPONSE_MARGIN)));
        // `response_deadline` keeps a part of the time for sending the response.
        request.call.deadline = response_deadline(time);
    }
    let lock = lock_of(&request, &owner)?;
    let owner_hash = Some(v1::guard::Holder::OwnerHash(owner_hash(&lock.owner)));
    let acquire = LockAcquire { lock, ttl_ms, wait: wait.is_some(), value: holder.into() };
    let answer = request.gateway.acquire(&request.call, acquire).await;
    let ApiResponse { header, value } = request.done(Operation::Lock, None, started, answer)?;
    let ttl_ms = value.state.expires_at_ms.saturating_sub(header.clock_ms);
    // No token: another owner holds the lock.
    if value.token == 0 {
        let listed = LockJson { name: &request.subject, state: &value.state, ttl_ms };
        return Err(Problem::lock_held(serde_json::to_value(listed).unwrap_or_default()));
    }
    let token = value.token;
    let name = request.subject.clone();
    let guard = v1::Guard { name, fencing_token: token, holder: owner_hash }.to_string();
    let granted =
        json!({ "owner": owner, "fencing_token": token, "guard": guard, "ttl_ms": ttl_ms });
    let headers = [(FENCING_TOKEN, token.to_string()), (GUARD, guard)];
    Ok((headers, forms::json(&granted)?).into_response())
}

/// `POST /v1/locks/{name}/renew`.
pub(crate) async fn renew(mut request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let (lock, token) = owned_lock(&mut request)?;
    if token == 0 {
        return Err(Problem::invalid("fencing_token is required"));
    }
    let keep = LockKeepAlive { lock, token };
    let answer = Lock::keep_alive(&request.gateway, &request.call, keep).await;
    let answer = request.done(Operation::Lock, None, started, answer)?;
    forms::json(&json!({ "ttl_ms": answer.value }))
}

/// `DELETE /v1/locks/{name}`.
pub(crate) async fn release(mut request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let (lock, token) = owned_lock(&mut request)?;
    let answer = request.gateway.release(&request.call, LockRelease { lock, token }).await;
    let answer = request.done(Operation::Lock, None, started, answer)?;
    forms::json(&json!({ "released": answer.value }))
}

/// `GET /v1/locks/{name}`.
pub(crate) async fn read(request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let read = request.read_options()?;
    let name = request.subject.clone();
    let answer = request.gateway.inspect(&request.call, &request.keyspace, name, read).await;
    let ApiResponse { header, value } = request.done(Operation::Lock, None, started, answer)?;
    let ttl_ms = value.expires_at_ms.saturating_sub(header.clock_ms);
    forms::json(&LockJson { name: &request.subject, state: &value, ttl_ms })
}

/// `GET /v1/locks`.
pub(crate) async fn list(request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let list = LockList {
        keyspace: request.keyspace.clone(),
        prefix: request.parameters.bytes("prefix").cloned().unwrap_or_default(),
        after: forms::token_from(request.parameters.text("page")?)?,
        limit: limit_of(&request)?.unwrap_or(LISTED_DEFAULT),
    };
    let answer = Lock::list(&request.gateway, &request.call, list).await;
    let found = request.done(Operation::Lock, None, started, answer)?.value;
    let listed = found.locks.iter().map(|lock| LockJson {
        name: &lock.name,
        state: &lock.state,
        ttl_ms: lock.ttl_ms,
    });
    let last = found.locks.last().filter(|_| found.more);
    forms::json(&Locks {
        locks: listed.collect(),
        next: last.and_then(|lock| forms::token(&lock.name)),
    })
}

#[derive(Serialize)]
struct Locks<'a> {
    locks: Vec<LockJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

#[derive(Serialize)]
struct LeaseJson {
    lease: String,
    /// The remaining TTL.
    ttl_ms: u64,
    granted_ttl_ms: u64,
}

#[derive(Serialize)]
struct Leases {
    leases: Vec<LeaseJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// `GET /v1/leases`.
pub(crate) async fn leases(request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let after = forms::token_from(request.parameters.text("page")?)?;
    let after = if after.is_empty() {
        LeaseId(0)
    } else {
        let id = <[u8; 8]>::try_from(&after[..]).map(u64::from_be_bytes);
        LeaseId(id.map_err(|_| Problem::invalid("page token is not valid for this list"))?)
    };
    let limit = limit_of(&request)?.unwrap_or(LISTED_DEFAULT);
    let answer =
        Lease::remaining(&request.gateway, &request.call, &request.keyspace, after, limit).await;
    let (leases, more) = request.done(Operation::Lease, None, started, answer)?.value;
    let last = leases.last().filter(|_| more).map(|lease| lease.id.0.to_be_bytes());
    let listed = leases.iter().map(|lease| LeaseJson {
        lease: lease.id.to_string(),
        ttl_ms: lease.ttl_ms,
        granted_ttl_ms: lease.granted_ms,
    });
    forms::json(&Leases { leases: listed.collect(), next: last.and_then(|id| forms::token(&id)) })
}

#[cfg(test)]
mod tests {
    use holdfast_gateway::api::ApiError;

    use super::*;

    #[test]
    fn an_owner_is_known_by_its_text_and_cannot_be_told_from_what_is_stored() {
        let id = owner_id("host-1").unwrap();
        assert_eq!((id.len(), &id), (OWNER_BYTES, &owner_id("host-1").unwrap()));
        assert_ne!(id, owner_id("host-2").unwrap());
        assert!(owner_id("").is_err() && owner_id(&"x".repeat(256)).is_err());
    }

    #[test]
    fn only_an_owner_that_was_named_may_ask_again_after_an_unknown_outcome() {
        let unknown = ApiError::OutcomeUnknown { reason: "no leader".into(), deadline: false };
        let retry = |owner| {
            let problem = Problem::of(&unknown, effect_of(owner)).json();
            serde_json::from_str::<serde_json::Value>(&problem).unwrap()["retry"].clone()
        };
        assert_eq!([retry(Some("s3cret")), retry(None)], [json!("safe"), json!("unknown")]);
    }

    #[test]
    fn a_free_lock_has_no_holder() {
        let free = LockJson { name: b"deploy", state: &LockState::default(), ttl_ms: 0 };
        let text = serde_json::to_string(&free).unwrap();
        assert_eq!(text, r#"{"name":"deploy","held":false,"waiters":0}"#);
    }
}
