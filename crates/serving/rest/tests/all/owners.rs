//! The owner of a lock is a secret, whichever API shows the lock.

use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{
    ApiError, CallContext, Lock, LockAcquire, LockKeepAlive, LockName, LockRelease, ReadOptions,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::LockState;
use holdfast_runtime::sleep;
use serde_json::json;

use super::harness::{Running, soon};

const OWNER: Bytes = Bytes::from_static(b"sixteen bytes id");
/// Pairs of users that share an owner. An anonymous caller stores it as earlier releases do.
const SHARING: [(&str, &str); 3] = [("anna", "ben"), ("", "ben"), ("anna", "")];

fn call_of(running: &Running, user: &str) -> CallContext {
    CallContext { identity: Identity::named(user), ..running.call() }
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

/// Waits for the lock as [`OWNER`]; returns the token, or 0.
async fn wait(running: &Running, user: &str) -> u64 {
    let request = LockAcquire { lock: lock(OWNER), ttl_ms: 600_000, wait: true, value: "".into() };
    running.gateway().acquire(&call_of(running, user), request).await.unwrap().value.token
}

async fn until_queued(running: &Running) {
    while inspect(running, "").await.waiters == 0 {
        sleep(Duration::from_millis(5)).await;
    }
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
    for (first, second) in SHARING {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_retries_as_another_user_does_not_queue_behind_itself() {
    let running = Running::start().await;
    running.at_newest_version().await;
    for (first, second) in SHARING {
        let (token, _) = acquire(&running, first, OWNER).await;
        tokio::select! {
            again = wait(&running, second) => assert_eq!(again, token),
            () = until_queued(&running) => panic!("{second:?} waits behind {first:?}"),
        }
        assert_eq!(uses(&running, second, OWNER, token).await, [true; 2]);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_place_in_the_queue_is_renewed_and_released_by_any_user_with_its_owner() {
    let running = Running::start().await;
    running.at_newest_version().await;
    acquire(&running, "carl", vec![2; 16].into()).await;
    // A request that is dropped gives up its place, so all of them stay until the end.
    let mut requests = Vec::new();
    for (first, second) in SHARING {
        let mut waiting = Box::pin(wait(&running, first));
        tokio::select! {
            token = &mut waiting => panic!("the wait has ended with token {token}"),
            () = soon(until_queued(&running)) => {}
        }
        requests.push(waiting);
        assert_eq!(uses(&running, second, OWNER, 0).await, [true; 2]);
        assert_eq!(inspect(&running, "").await.waiters, 0);
    }
    drop(requests);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_users_that_wait_with_one_owner_get_the_same_grant() {
    let running = Running::start().await;
    running.at_newest_version().await;
    let other = Bytes::from(vec![2; 16]);
    let (token, _) = acquire(&running, "carl", other.clone()).await;
    let release = async {
        until_queued(&running).await;
        uses(&running, "carl", other, token).await
    };
    let all = async { tokio::join!(wait(&running, "anna"), wait(&running, "ben"), release) };
    let (of_anna, of_ben, _) = soon(Box::pin(all)).await;
    assert!(of_anna > token && of_anna == of_ben, "{of_anna} and {of_ben} after {token}");
    running.stop().await;
}
