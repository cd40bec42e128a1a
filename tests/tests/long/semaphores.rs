//! Semaphores: limits, order, expiry and fencing tokens.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use holdfast_client::Error;
use holdfast_tests::{Options, PATIENCE, WAIT_MAX, ensure_eventually, in_some_round, scenario};
use tokio::time::{sleep, timeout};

use crate::support::hold;

/// The observations of resources behind the slots of a semaphore.
#[derive(Default)]
struct Slots {
    held: BTreeMap<u32, u64>,
    held_max: usize,
    /// The highest token that each slot has seen.
    tokens: BTreeMap<u32, u64>,
    grants: Vec<u64>,
}

#[test]
fn no_more_than_its_permits_are_ever_held_and_the_tokens_of_every_slot_grow() {
    const NAME: &str = "semaphores/many";
    scenario(Options::nodes(3), async |cluster| {
        let slots = Arc::new(Mutex::new(Slots::default()));
        let mut workers = Vec::new();
        for _ in 0..8 {
            let (client, slots) = (cluster.client().await?, slots.clone());
            workers.push(async move {
                for _ in 0..3 {
                    let permit = client.semaphore(NAME, 3).ttl(WAIT_MAX).acquire().await?;
                    let (slot, token) = (permit.slot(), permit.fencing_token());
                    {
                        let mut slots = slots.lock().expect("no worker panics");
                        let other = slots.held.insert(slot, token);
                        ensure!(other.is_none(), "slot {slot} is held twice");
                        let before = slots.tokens.insert(slot, token).unwrap_or_default();
                        ensure!(token > before, "slot {slot}: {token} after {before}");
                        slots.held_max = slots.held_max.max(slots.held.len());
                        slots.grants.push(token);
                    }
                    ensure_eventually!(slots.lock().expect("no worker panics").held_max >= 3);
                    sleep(Duration::from_millis(100)).await;
                    slots.lock().expect("no worker panics").held.remove(&slot);
                    permit.release().await?;
                }
                anyhow::Ok(())
            });
        }
        try_join_all(workers).await?;
        let mut slots = std::mem::take(&mut *slots.lock().expect("no worker panics"));
        ensure!(slots.tokens.keys().eq([0, 1, 2].iter()), "slots {:?}", slots.tokens);
        ensure!(slots.held_max == 3, "{} of 3 permits were held at once", slots.held_max);
        slots.grants.sort_unstable();
        slots.grants.dedup();
        ensure!(slots.grants.len() == 24, "{} tokens for 24 grants", slots.grants.len());
        let left = cluster.client().await?.scan("semaphore/{semaphores/many}").collect().await?;
        ensure!(left.is_empty(), "left behind: {left:?}");
        Ok(())
    });
}

#[test]
fn permits_are_given_in_the_order_in_which_they_were_asked_for() {
    const NAME: &str = "semaphores/order";
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let first = client.semaphore(NAME, 1).ttl(WAIT_MAX).acquire().await?;
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut waiters = tokio::task::JoinSet::new();
        for n in 0..4 {
            let (waiter, order) = (cluster.client().await?, order.clone());
            waiters.spawn(async move {
                let permit = waiter.semaphore(NAME, 1).ttl(WAIT_MAX).acquire().await?;
                order.lock().expect("no waiter panics").push((n, permit.fencing_token()));
                permit.release().await
            });
            ensure_eventually!(client.semaphore(NAME, 1).inspect().await?.waiters == n + 1);
        }
        let refused = client.semaphore(NAME, 1).try_acquire().await?;
        let state = refused.err().context("two hold one permit")?;
        ensure!(state.holders.len() == 1 && state.waiters == 4, "{state:?}");
        first.release().await?;
        while let Some(waiter) = waiters.join_next().await {
            waiter??;
        }
        let order = std::mem::take(&mut *order.lock().expect("no waiter panics"));
        ensure!(order.iter().map(|(n, _)| *n).eq(0..4), "{order:?}");
        ensure!(order.is_sorted_by(|a, b| a.1 < b.1), "{order:?}");
        Ok(())
    });
}

#[test]
fn the_permit_of_a_killed_holder_comes_back_after_its_ttl_and_not_before() {
    const NAME: &str = "semaphores/killed";
    scenario(Options::nodes(3), async |cluster| {
        let (client, cli) = (cluster.client().await?, cluster.cli());
        let other = client.semaphore(NAME, 2).ttl(WAIT_MAX).acquire().await?;
        let line = format!("lock {NAME} --permits 2 --ttl 3s");
        in_some_round("the permit returns after about its TTL", async |_| {
            let begun = Instant::now();
            let mut doomed = hold(cluster, &line).await?;
            let holders = client.semaphore(NAME, 2).inspect().await?.holders;
            let Some(held) = holders.iter().find(|one| one.slot != other.slot()) else {
                return Ok(false);
            };
            doomed.kill()?;
            let killed = Instant::now();
            let show = "printenv HOLDFAST_SLOT HOLDFAST_FENCING_TOKEN";
            let printed = cli.ok(&format!("lock {NAME} --permits 2 -- {show}"))?.text();
            ensure!(begun.elapsed() >= Duration::from_secs(3), "granted before the TTL ended");
            let (slot, token) = printed.trim().split_once('\n').context("slot and token")?;
            ensure!(slot == held.slot.to_string(), "slot {slot} after {held:?}");
            ensure!(token.parse::<u64>()? > held.fencing_token, "{token} after {held:?}");
            // The last renewal was about a third of the TTL before the kill, or later.
            Ok((1.8..7.0).contains(&killed.elapsed().as_secs_f64()))
        })
        .await
    });
}

#[test]
fn a_holder_whose_lease_has_ended_is_told() {
    const NAME: &str = "semaphores/lost";
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let permit = client.semaphore(NAME, 2).acquire().await?;
        ensure!(!permit.is_lost());
        let slot = client.get("semaphore/{semaphores/lost}/slots/0").await?;
        let lease = slot.and_then(|slot| slot.lease).context("a slot is bound to a lease")?;
        client.lease(lease).revoke().await?;
        timeout(PATIENCE, permit.lost()).await?;
        ensure!(permit.is_lost());
        let next = client.semaphore(NAME, 2).acquire().await?;
        ensure!(next.fencing_token() > permit.fencing_token());
        // There is nothing left to release, and the permit of the next holder is not affected.
        permit.release().await?;
        ensure!(client.semaphore(NAME, 2).inspect().await?.holders.len() == 1);
        Ok(())
    });
}

#[test]
fn another_number_of_permits_is_refused_while_anyone_holds_one() {
    const NAME: &str = "semaphores/number";
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let permit = client.semaphore(NAME, 2).ttl(WAIT_MAX).acquire().await?;
        let refused = client.semaphore(NAME, 5).acquire().await;
        ensure!(matches!(refused, Err(Error::FailedPrecondition(_))), "{refused:?}");
        ensure!(client.semaphore(NAME, 2).inspect().await?.permits == 2);
        permit.release().await?;
        let permits = client.semaphore(NAME, 5).acquire().await?;
        ensure!(client.semaphore(NAME, 5).inspect().await?.permits == 5);
        drop(permits);
        for permits in [0, 1_001] {
            let invalid = client.semaphore(NAME, permits).acquire().await;
            ensure!(matches!(invalid, Err(Error::Invalid(_))), "{invalid:?}");
        }
        Ok(())
    });
}

#[test]
fn who_gives_up_waiting_has_left_the_queue() {
    const NAME: &str = "semaphores/given-up";
    scenario(Options::nodes(3), async |cluster| {
        let (client, cli) = (cluster.client().await?, cluster.cli());
        let permit = client.semaphore(NAME, 1).ttl(WAIT_MAX).value("ann").acquire().await?;
        let waiters = async || anyhow::Ok(client.semaphore(NAME, 1).inspect().await?.waiters);
        // A command has little time to withdraw. If that fails, its place expires.
        in_some_round("a command leaves the queue at its time limit", async |_| {
            ensure_eventually!(waiters().await? == 0);
            let refused = cli.run(&format!("--timeout 1s lock {NAME} --permits 1 -- true"))?;
            ensure!(refused.code != 0, "two hold one permit");
            Ok(refused.code == 1 && refused.stderr.contains("ann") && waiters().await? == 0)
        })
        .await?;
        in_some_round("a command leaves the queue at a signal", async |_| {
            ensure_eventually!(waiters().await? == 0);
            let waiting = cli.start(["lock", NAME, "--permits", "1", "--", "true"])?;
            ensure_eventually!(waiters().await? == 1);
            waiting.terminate()?;
            waiting.finish()?.expect_code(143)?;
            Ok(waiters().await? == 0)
        })
        .await?;
        permit.release().await?;
        Ok(())
    });
}

#[test]
fn holders_and_waiters_outlive_the_leader_of_their_range() {
    const NAME: &str = "semaphores/leader";
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let first = client.semaphore(NAME, 1).ttl(WAIT_MAX).acquire().await?;
        let waiter = cluster.client().await?;
        let waiting =
            tokio::spawn(async move { waiter.semaphore(NAME, 1).ttl(WAIT_MAX).acquire().await });
        ensure_eventually!(client.semaphore(NAME, 1).inspect().await?.waiters == 1);
        let (leader, _) = cluster.leader_of(&client, "semaphore/{semaphores/leader}/").await?;
        cluster.node_mut(leader).kill()?;
        let state = client.semaphore(NAME, 1).inspect().await?;
        ensure!(state.holders.len() == 1 && state.waiters == 1, "{state:?}");
        ensure!(state.holders[0].fencing_token == first.fencing_token(), "{state:?}");
        sleep(Duration::from_secs(1)).await;
        ensure!(!waiting.is_finished() && !first.is_lost(), "the permit was handed on");
        let token = first.fencing_token();
        first.release().await?;
        let next = waiting.await??;
        ensure!(next.fencing_token() > token, "{} after {token}", next.fencing_token());
        Ok(())
    });
}
