//! Locks: exclusion, waiting, expiry and fencing tokens.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use holdfast_client::{Client, Error};
use holdfast_tests::{Options, Rpc, WAIT_MAX, ensure_eventually, in_some_round, refusal, scenario};
use holdfast_wire::v1;

#[test]
fn a_lock_has_one_holder_and_goes_to_the_next_on_release_with_a_larger_token() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let first = client.lock("locks/release").ttl(WAIT_MAX).acquire().await?;
        let other = cluster.client().await?;
        let refused = other.lock("locks/release").try_acquire().await?;
        let state = refused.err().context("two hold it")?;
        ensure!(state.held && state.fencing_token == first.fencing_token(), "{state:?}");
        let waiting = tokio::spawn(async move {
            let guard = other.lock("locks/release").acquire().await;
            (guard, Instant::now())
        });
        ensure_eventually!(client.lock("locks/release").inspect().await?.waiters == 1);
        ensure!(!waiting.is_finished(), "the second did not wait");
        let token = first.fencing_token();
        let released = Instant::now();
        first.release().await?;
        let (second, granted) = waiting.await?;
        let second = second?;
        ensure!(granted >= released, "granted before it was released");
        ensure!(second.fencing_token() > token, "{} after {token}", second.fencing_token());
        Ok(())
    });
}

/// Acquires a lock and never renews it.
async fn take(rpc: &Rpc, name: &'static str, owner: u8) -> anyhow::Result<u64> {
    let request = v1::LockAcquireRequest {
        name: Bytes::from_static(name.as_bytes()),
        owner: Bytes::from(vec![owner; 16]),
        ttl_ms: 1_500,
        ..Default::default()
    };
    let answer = rpc.lock().acquire(request).await?.into_inner();
    ensure!(answer.acquired, "{answer:?}");
    Ok(answer.fencing_token)
}

#[test]
fn a_lock_whose_holder_fell_silent_goes_to_the_next_after_its_ttl_and_not_before() {
    scenario(Options::nodes(3), async |cluster| {
        let rpc = cluster.rpc(1).await?;
        let begun = Instant::now();
        let first = take(&rpc, "locks/silent", 1).await?;
        let client = cluster.client().await?;
        let second = client.lock("locks/silent").acquire().await?;
        let waited = begun.elapsed();
        ensure!(waited >= Duration::from_millis(1_500), "granted after {waited:?}");
        ensure!(second.fencing_token() > first, "{} after {first}", second.fencing_token());
        let late = v1::LockKeepAliveRequest {
            name: Bytes::from_static(b"locks/silent"),
            owner: Bytes::from(vec![1; 16]),
            fencing_token: first,
            ..Default::default()
        };
        let (_, info) = refusal(rpc.lock().keep_alive(late).await)?;
        ensure!(info.code() == v1::ErrorCode::LockNotHeld, "{info:?}");
        Ok(())
    });
}

#[test]
fn a_waiter_that_gave_up_is_never_granted_the_lock() {
    // Under load, the waiter's last request can arrive after its withdrawal, and lasts for a TTL.
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let impatient = client.with_deadline(Duration::from_secs(1))?;
        in_some_round("the lock is free", async |round| {
            let lock = |client: &Client| client.lock(format!("given-up/{round}")).ttl(WAIT_MAX);
            let first = lock(&client).acquire().await?;
            let gave_up = lock(&impatient).acquire().await;
            // The outcome is unknown if a slow machine answers too late.
            let is_late = matches!(gave_up, Err(Error::Deadline { .. } | Error::Unknown(_)));
            ensure!(is_late, "{gave_up:?}");
            first.release().await?;
            Ok(lock(&impatient).acquire().await.is_ok())
        })
        .await
    });
}
