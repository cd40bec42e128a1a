//! Locks: exclusion, waiting, expiry, fencing tokens and guarded writes.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use holdfast_client::{Client, Error, Operation};
use holdfast_e2e::{
    Cli, Finished, Options, Rpc, Running, WAIT_MAX, ensure_eventually, in_some_round, refusal,
    scenario,
};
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

/// Runs `script` under `holdfast LOCK`, in a shell in which `$0` is `holdfast`.
fn under(cli: &Cli, lock: &str, script: &str) -> anyhow::Result<Finished> {
    let program = cli.command([""; 0]).get_program().to_string_lossy().into_owned();
    cli.start(lock.split(' ').chain(["--ttl", "60s", "--", "sh", "-ec", script, &program]))?
        .finish()
}

#[test]
fn guarded_commands_write_only_while_the_lock_or_permit_is_held() {
    const WRITES: [&str; 6] =
        ["put a 1", "cas a 1 2", "incr n 3", "decr n", "del b", "del --prefix c/"];
    const TXN: &str = "if a = 2\nput d 1\nelse\nput e 1\n";
    scenario(Options::nodes(1), async |cluster| {
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        let contents = async || {
            let entries = client.scan("").collect().await?.into_iter();
            anyhow::Ok(
                entries.flat_map(|entry| [entry.key, entry.value].concat()).collect::<Bytes>(),
            )
        };
        let mut script = WRITES.map(|line| format!("\"$0\" {line} --guarded >&2; ")).concat();
        script += &format!("printf '{TXN}' | \"$0\" txn --guarded; printf %s $HOLDFAST_GUARD");
        for lock in ["lock job", "lock job --permits 2"] {
            client.delete_prefix("").await?;
            cli.ok("mset b=1 c/1=1 c/2=1")?;
            let guard = under(&cli, lock, &script)?.expect_code(0)?.text();
            ensure!(contents().await? == "a2d1n2", "{:?}", contents().await?);
            cli.ok("mset a=1 b=1 c/1=1")?;
            let before = contents().await?;
            for line in WRITES.into_iter().chain(["txn"]) {
                let mut late = cli.command(line.split(' ').chain(["--guarded", "-o", "json"]));
                late.env("HOLDFAST_GUARD", &guard);
                let said = Running::start(late, TXN.as_bytes())?.finish()?.expect_code(3)?.stderr;
                ensure!(
                    said.contains("LockNotHeld") && said.contains("was lost"),
                    "{line}: {said}"
                );
            }
            ensure!(contents().await? == before, "{:?}", contents().await?);
        }
        cli.ok("keyspace create other --ranges 1")?;
        let put = "\"$0\" put k v --guarded";
        let said = under(&cli, "lock job --keyspace other", put)?.expect_code(2)?.stderr;
        ensure!(said.contains("is in the keyspace other"), "{said}");
        let nested = format!("\"$0\" lock inner --ttl 60s -- {put}");
        under(&cli, "lock job --keyspace other", &nested)?.expect_code(0)?;
        Ok(())
    });
}

#[test]
fn guarded_requests_of_the_sdk_fail_once_the_leadership_has_passed_on() {
    scenario(Options::nodes(1), async |cluster| {
        let client = cluster.client().await?;
        let election = client.election("guards").ttl(WAIT_MAX);
        let first = election.campaign("first").await?;
        let stale = first.guard();
        first.release().await?;
        let second = election.campaign("second").await?;
        for (guard, holds) in [(&stale, false), (&second.guard(), true)] {
            let transact = |writes: bool| {
                client.transact(move |mut tx| async move {
                    tx.guard(guard);
                    if writes { tx.increment("t", 1).await.map(drop) } else { Ok(()) }
                })
            };
            let results = [
                client.txn().guard(guard).then(Operation::put("k", "v")).await.map(drop),
                client.update("u", |_| Ok::<_, Error>("v")).guard(guard).await.map(drop),
                transact(true).await,
                transact(false).await,
            ];
            for result in results {
                let is_lost = matches!(result, Err(Error::LockNotHeld(_)));
                ensure!(if holds { result.is_ok() } else { is_lost }, "{holds}: {result:?}");
            }
            let found = client.get_together(["k", "u", "t"]).await?;
            ensure!(found.iter().all(|entry| entry.is_some() == holds), "{found:?}");
        }
        // The point is that of the key's range, wherever the guard is.
        for key in ["m", "n", "o"] {
            let added = client.increment(key, 1).guard(&second).await?;
            let read = client.get(key).send().await?;
            ensure!(added.origin.point.range == read.origin.point.range, "{added:?}, {read:?}");
            ensure!(read.entry.is_some_and(|entry| entry.revision == added.revision));
        }
        Ok(())
    });
}

#[test]
fn commands_keep_the_expiry_only_if_they_are_asked_to() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        cli.reports("put k 0 --keep-expiry", 1, "the key does not exist")?;
        cli.ok("put k 1 --ttl 1h")?;
        let expiry = client.get("k").await?.context("no key")?.expires_at_ms;
        cli.ok("put k 2 --keep-expiry")?;
        cli.ok("cas k 2 3 --keep-expiry")?;
        cli.run_with("txn", b"put k 4 keep-expiry")?.expect_code(0)?;
        let entry = client.get("k").await?.context("no key")?;
        ensure!(
            entry.value == "4" && expiry.is_some() && entry.expires_at_ms == expiry,
            "{entry:?}"
        );
        cli.ok("cas k 4 5")?;
        ensure!(client.get("k").await?.context("no key")?.expires_at_ms.is_none());
        Ok(())
    });
}
