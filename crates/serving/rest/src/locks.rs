//! Locks and leases.
//!
//! The owner of a lock is known by a secret text, which the client chooses or is given. The cluster
//! stores only a digest of it and shows that to no caller, so that users who may inspect a lock
//! cannot release it.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use holdfast_gateway::answer_by;
use holdfast_gateway::api::{
    Answer, Lease, Lock, LockAcquire, LockKeepAlive, LockList, LockName, LockRelease, Operation,
};
use holdfast_kv::LockState;
use holdfast_kv::command::owner_hash;
use holdfast_model::LeaseId;
use holdfast_wire::v1;
use serde::ser::{SerializeMap, Serializer};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::asked::ApiRequest;
use crate::forms;
use crate::keys::limit_of;
use crate::problem::{Effect, Problem};
use crate::write::ttl_from;

/// Bytes of an owner as the cluster knows it.
const OWNER_BYTES: usize = 16;
/// Longest owner that a client may choose, bytes.
const OWNER_TEXT_BYTES_MAX: usize = 255;
/// Header: the token of a lock that was granted, which a shell reads more easily than JSON.
const FENCING_TOKEN: &str = "holdfast-fencing-token";
/// Header: the guard of a lock that was granted.
pub(crate) const GUARD: &str = "holdfast-guard";
/// Time to live of a lock that names none, milliseconds.
const TTL_DEFAULT_MS: u64 = 30_000;
/// Time beyond the wait for a lock in which its answer arrives.
const ANSWER_TIME: Duration = Duration::from_millis(500);
/// Locks or leases of a list that names no limit.
const LISTED_DEFAULT: usize = 100;

/// The body of a request about a lock.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Claim {
    /// The secret of its owner.
    owner: Option<String>,
    /// The token of the grant.
    fencing_token: u64,
    /// Text that others see while the lock is held.
    holder: String,
}

/// The public part of a lock.
struct Seen<'a> {
    name: &'a [u8],
    state: &'a LockState,
    ttl_ms: u64,
}

impl Serialize for Seen<'_> {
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
        let most = OWNER_TEXT_BYTES_MAX;
        let given = owner.len();
        return Err(Problem::invalid(format!("owner must be 1 to {most} bytes, got {given}")));
    }
    let digest = Sha256::new().chain_update(b"owner of a lock").chain_update(owner).finalize();
    Ok(Bytes::copy_from_slice(digest.get(..OWNER_BYTES).unwrap_or_default()))
}

fn lock_of(asked: &ApiRequest, owner: &str) -> Result<LockName, Problem> {
    let keyspace = asked.keyspace.clone();
    let name = asked.subject.clone();
    Ok(LockName { keyspace, name, owner: asked.gateway.hidden_owner(owner_id(owner)?) })
}

/// Reads the body of a request of the owner.
fn claim(asked: &mut ApiRequest) -> Result<(LockName, u64), Problem> {
    let Claim { owner, fencing_token, .. } = forms::read(&asked.take_body().0)?;
    let missing = || Problem::invalid("owner is required; use the one returned with the lock");
    Ok((lock_of(asked, &owner.ok_or_else(missing)?)?, fencing_token))
}

/// The effect of taking a lock. An owner that the client has named gets the same answer each time.
fn effect_of(owner: Option<&str>) -> Effect {
    if owner.is_some() { Effect::Once } else { Effect::Each }
}

/// `POST /v1/locks/{name}`.
pub(crate) async fn acquire(mut asked: ApiRequest) -> Result<Response, Problem> {
    let started = asked.gateway.now();
    let Claim { owner, holder, .. } = forms::read(&asked.take_body().0)?;
    if owner.is_none() && asked.once()?.is_some() {
        // Each attempt would draw an owner of its own, and find the lock held by the last one.
        return Err(Problem::invalid("a lock request with Idempotency-Key needs an owner"));
    }
    asked.effect = effect_of(owner.as_deref());
    let owner = owner.unwrap_or_else(|| format!("{:032x}", asked.gateway.entropy().u128()));
    let ttl_ms = asked.parameters.text("ttl")?.map_or(Ok(TTL_DEFAULT_MS), ttl_from)?;
    let wait = asked.parameters.duration("wait")?.filter(|wait| !wait.is_zero());
    let _place = wait.map(|_| asked.place()).transpose()?;
    if let Some(wait) = wait {
        let time = asked.gateway.limits().deadline(Some(wait.saturating_add(ANSWER_TIME)));
        asked.call.deadline = answer_by(time);
    }
    let lock = lock_of(&asked, &owner)?;
    let owner_hash = Some(v1::guard::Holder::OwnerHash(owner_hash(&lock.owner)));
    let acquire = LockAcquire { lock, ttl_ms, wait: wait.is_some(), value: holder.into() };
    let answer = asked.gateway.acquire(&asked.call, acquire).await;
    let Answer { header, value } = asked.done(Operation::Lock, None, started, answer)?;
    let ttl_ms = value.state.expires_at_ms.saturating_sub(header.clock_ms);
    if value.token == 0 {
        let seen = Seen { name: &asked.subject, state: &value.state, ttl_ms };
        return Err(Problem::lock_held(serde_json::to_value(seen).unwrap_or_default()));
    }
    let token = value.token;
    let name = asked.subject.clone();
    let guard = v1::Guard { name, fencing_token: token, holder: owner_hash }.to_string();
    let granted =
        json!({ "owner": owner, "fencing_token": token, "guard": guard, "ttl_ms": ttl_ms });
    let headers = [(FENCING_TOKEN, token.to_string()), (GUARD, guard)];
    Ok((headers, forms::json(&granted)?).into_response())
}

/// `POST /v1/locks/{name}/renew`.
pub(crate) async fn renew(mut asked: ApiRequest) -> Result<Response, Problem> {
    let started = asked.gateway.now();
    let (lock, token) = claim(&mut asked)?;
    if token == 0 {
        return Err(Problem::invalid("fencing_token is required"));
    }
    let keep = LockKeepAlive { lock, token };
    let answer = Lock::keep_alive(&asked.gateway, &asked.call, keep).await;
    let answer = asked.done(Operation::Lock, None, started, answer)?;
    forms::json(&json!({ "ttl_ms": answer.value }))
}

/// `DELETE /v1/locks/{name}`.
pub(crate) async fn release(mut asked: ApiRequest) -> Result<Response, Problem> {
    let started = asked.gateway.now();
    let (lock, token) = claim(&mut asked)?;
    let answer = asked.gateway.release(&asked.call, LockRelease { lock, token }).await;
    let answer = asked.done(Operation::Lock, None, started, answer)?;
    forms::json(&json!({ "released": answer.value }))
}

/// `GET /v1/locks/{name}`.
pub(crate) async fn read(asked: ApiRequest) -> Result<Response, Problem> {
    let started = asked.gateway.now();
    let read = asked.read_options()?;
    let name = asked.subject.clone();
    let answer = asked.gateway.inspect(&asked.call, &asked.keyspace, name, read).await;
    let Answer { header, value } = asked.done(Operation::Lock, None, started, answer)?;
    let ttl_ms = value.expires_at_ms.saturating_sub(header.clock_ms);
    forms::json(&Seen { name: &asked.subject, state: &value, ttl_ms })
}

/// `GET /v1/locks`.
pub(crate) async fn list(asked: ApiRequest) -> Result<Response, Problem> {
    let started = asked.gateway.now();
    let list = LockList {
        keyspace: asked.keyspace.clone(),
        prefix: asked.parameters.bytes("prefix").cloned().unwrap_or_default(),
        after: forms::token_from(asked.parameters.text("page")?)?,
        limit: limit_of(&asked)?.unwrap_or(LISTED_DEFAULT),
    };
    let answer = Lock::list(&asked.gateway, &asked.call, list).await;
    let found = asked.done(Operation::Lock, None, started, answer)?.value;
    let seen = found.locks.iter().map(|lock| Seen {
        name: &lock.name,
        state: &lock.state,
        ttl_ms: lock.ttl_ms,
    });
    let last = found.locks.last().filter(|_| found.more);
    forms::json(&Locks {
        locks: seen.collect(),
        next: last.and_then(|lock| forms::token(&lock.name)),
    })
}

#[derive(Serialize)]
struct Locks<'a> {
    locks: Vec<Seen<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

#[derive(Serialize)]
struct SeenLease {
    lease: String,
    /// The time that is left.
    ttl_ms: u64,
    granted_ttl_ms: u64,
}

#[derive(Serialize)]
struct Leases {
    leases: Vec<SeenLease>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// `GET /v1/leases`.
pub(crate) async fn leases(asked: ApiRequest) -> Result<Response, Problem> {
    let started = asked.gateway.now();
    let after = forms::token_from(asked.parameters.text("page")?)?;
    let after = match after.is_empty() {
        true => LeaseId(0),
        false => {
            let id = <[u8; 8]>::try_from(&after[..]).map(u64::from_be_bytes);
            LeaseId(id.map_err(|_| Problem::invalid("page token is not valid for this list"))?)
        }
    };
    let limit = limit_of(&asked)?.unwrap_or(LISTED_DEFAULT);
    let answer = Lease::remaining(&asked.gateway, &asked.call, &asked.keyspace, after, limit).await;
    let (leases, more) = asked.done(Operation::Lease, None, started, answer)?.value;
    let last = leases.last().filter(|_| more).map(|lease| lease.id.0.to_be_bytes());
    let seen = leases.iter().map(|lease| SeenLease {
        lease: lease.id.to_string(),
        ttl_ms: lease.ttl_ms,
        granted_ttl_ms: lease.granted_ms,
    });
    forms::json(&Leases { leases: seen.collect(), next: last.and_then(|id| forms::token(&id)) })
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
        let free = Seen { name: b"deploy", state: &LockState::default(), ttl_ms: 0 };
        let text = serde_json::to_string(&free).unwrap();
        assert_eq!(text, r#"{"name":"deploy","held":false,"waiters":0}"#);
    }
}
