//! The owner of a lock is a secret, whichever API shows the lock.

use bytes::Bytes;
use holdfast_gateway::api::{
    ApiError, Call, Lock, LockAcquire, LockKeepAlive, LockName, LockRelease, ReadOptions,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::LockState;
use serde_json::json;

use super::harness::Running;

const OWNER: Bytes = Bytes::from_static(b"sixteen bytes id");

fn call_of(running: &Running, user: &str) -> Call {
    Call { identity: Identity::named(user), ..running.call() }
}

fn lock(owner: Bytes) -> LockName {
    LockName { keyspace: String::new(), name: "l".into(), owner }
}

/// Tries to acquire the lock; returns the token, or 0, and the state in the response.
async fn acquire(running: &Running, user: &str, owner: Bytes) -> (u64, LockState) {
    let request = LockAcquire { lock: lock(owner), ttl_ms: 600_000, wait: false, value: "".into() };
    let found = running.gateway().acquire(&call_of(running, user), request).await.unwrap().value;
    (found.token, found.state)
}

async fn inspect(running: &Running, user: &str) -> LockState {
    let call = call_of(running, user);
    running.gateway().inspect(&call, "", "l".into(), ReadOptions::default()).await.unwrap().value
}

/// Returns whether `user` can renew the lock with this owner, and whether it can release it.
async fn uses(running: &Running, user: &str, owner: Bytes, token: u64) -> [bool; 2] {
    let (call, gateway) = (call_of(running, user), running.gateway());
    let renewal = LockKeepAlive { lock: lock(owner.clone()), token };
    let renewed = Lock::keep_alive(gateway, &call, renewal).await;
    assert!(matches!(renewed, Ok(_) | Err(ApiError::LockNotHeld)), "{renewed:?}");
    let released = gateway.release(&call, LockRelease { lock: lock(owner), token }).await;
    [renewed.is_ok(), released.unwrap().value]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_user_cannot_use_the_owner_that_it_is_shown() {
    let running = Running::start().await;
    running.at_newest_version().await;
    let (token, state) = acquire(&running, "anna", OWNER).await;
    assert_eq!([state.owner, inspect(&running, "anna").await.owner], [OWNER, OWNER]);
    for user in ["ben", ""] {
        let seen = inspect(&running, user).await;
        assert_eq!((seen.owner.len(), seen.token.0), (OWNER.len(), token));
        assert_eq!(acquire(&running, user, vec![2; 16].into()).await.1.owner, seen.owner);
        assert_eq!(acquire(&running, user, seen.owner.clone()).await.0, 0);
        assert_eq!(uses(&running, user, seen.owner, token).await, [false; 2]);
    }
    assert_eq!(uses(&running, "anna", OWNER, token).await, [true; 2]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_works_for_any_user_who_is_given_it() {
    let running = Running::start().await;
    running.at_newest_version().await;
    // An anonymous caller stores its owner as earlier releases do.
    for (first, second) in [("anna", "ben"), ("", "ben"), ("anna", "")] {
        let (token, _) = acquire(&running, first, OWNER).await;
        assert_eq!(acquire(&running, second, OWNER).await.0, token);
        assert_eq!(uses(&running, second, OWNER, token).await, [true; 2]);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspecting_a_lock_of_the_rest_api_does_not_reveal_its_owner() {
    let running = Running::start().await;
    running.at_newest_version().await;
    running.ask("POST /v1/locks/l?ttl=10m", r#"{"owner": "s3cret"}"#).await.expect(200);
    let seen = inspect(&running, "").await;
    assert_eq!(uses(&running, "", seen.owner, seen.token.0).await, [false; 2]);
    let claim = json!({ "owner": "s3cret", "fencing_token": seen.token.0 }).to_string();
    running.ask("POST /v1/locks/l/renew", claim.clone()).await.expect(200);
    assert_eq!(running.ask("DELETE /v1/locks/l", claim).await.json()["released"], true);
    running.stop().await;
}
