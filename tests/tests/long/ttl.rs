//! Keys that expire, by TTL or with a lease.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::{Client, EventKind, ReadLevel};
use holdfast_tests::{Cluster, Options, PATIENCE, ensure_eventually, in_some_round, scenario};
use tokio::task::JoinSet;

const TTL: Duration = Duration::from_secs(2);
/// Longest time that a key may be shown after its expiry: 100 ms and a commit.
const LATE_MAX: Duration = Duration::from_millis(200);

/// The observations of one reader at one node.
#[derive(Debug)]
struct Observed {
    what: String,
    /// Start of the last read that returned the key, and the staleness bound of its answer.
    last_shown: Option<(Instant, Duration)>,
    /// End of the first read that did not return the key.
    first_gone: Option<Instant>,
}

/// Reads `key` directly from the node at `address` until it is gone.
async fn observe(address: String, key: String, level: ReadLevel) -> Result<Observed> {
    let client =
        Client::builder([address.clone()]).deadline(PATIENCE).direct(true).connect().await?;
    let mut seen =
        Observed { what: format!("{address} {level:?}"), last_shown: None, first_gone: None };
    let end = Instant::now() + PATIENCE;
    while seen.first_gone.is_none() && Instant::now() < end {
        let start = Instant::now();
        // A follower refuses reads at the lease level.
        if let Ok(answer) = client.get(key.clone()).level(level).send().await {
            let bound = answer.staleness.map_or(Duration::ZERO, |staleness| staleness.bound);
            match answer.entry {
                Some(_) => seen.last_shown = Some((start, bound)),
                None => seen.first_gone = Some(Instant::now()),
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(seen)
}

fn observe_everywhere(cluster: &Cluster, key: &str) -> JoinSet<Result<Observed>> {
    let mut observers = JoinSet::new();
    for i in 1..=cluster.size() {
        for level in [ReadLevel::Linearizable, ReadLevel::Lease, ReadLevel::Follower] {
            let (address, key) = (cluster.node(i).client.clone(), key.to_owned());
            observers.spawn(observe(address, key, level));
        }
    }
    observers
}

#[test]
fn a_key_with_a_ttl_is_gone_in_time_on_every_node_at_every_level() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        in_some_round("all observers see the key, and none too late", async |_| {
            let begun = Instant::now();
            client.put("ttl/short", "x").ttl(TTL).await?;
            let written = Instant::now();
            let mut late = Vec::new();
            for seen in observe_everywhere(cluster, "ttl/short").join_all().await {
                let seen = seen?;
                let Some((shown, bound)) = seen.last_shown else { continue };
                let gone = seen.first_gone.with_context(|| format!("{seen:?} never saw it go"))?;
                ensure!(gone >= begun + TTL, "{}: gone after {:?}", seen.what, gone - begun);
                late.push(shown.saturating_duration_since(written + TTL + bound));
            }
            // Three nodes at two levels each, and the leader at the lease level.
            Ok(late.len() >= 7 && late.iter().all(|late| *late <= LATE_MAX))
        })
        .await
    });
}

#[test]
fn an_expired_key_is_absent_to_conditions_and_watches_see_its_end() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let client = cluster.client().await?;
        let mut watch = client.watch("ttl/watched").start().await?;
        let begun = Instant::now();
        client.put("ttl/watched", "first").ttl(TTL).await?;
        let put = || client.put("ttl/watched", "second").if_absent();
        if !put().await?.applied {
            tokio::time::sleep(2 * TTL).await;
            ensure!(put().await?.applied, "it has outlived its TTL");
        }
        ensure!(begun.elapsed() >= TTL, "it was absent after {:?}", begun.elapsed());
        ensure!(client.get("ttl/watched").await?.is_some_and(|entry| entry.version == 1));
        let mut kinds = Vec::new();
        while kinds.len() < 3 {
            kinds.extend(watch.next().await?.events.into_iter().map(|event| event.kind));
        }
        ensure!(kinds == [EventKind::Put, EventKind::Delete, EventKind::Put], "{kinds:?}");
        Ok(())
    });
}

/// Requires that renewals which begin after `delay` keep the keys of a lease until they stop.
fn lives_while_renewed(ttl: Duration, delay: Duration) {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let count = async || anyhow::Ok(client.scan("{ttl}/").collect().await?.len());
        in_some_round("the renewals keep the lease", async |_| {
            let lease = client.grant_lease("{ttl}", ttl).await?;
            let puts =
                ["{ttl}/a", "{ttl}/b"].map(|key| client.put(key, "x").lease(lease.id()).send());
            let (written, ()) = tokio::join!(try_join_all(puts), tokio::time::sleep(delay));
            let alive = lease.keep_alive();
            tokio::time::sleep(2 * ttl - delay).await;
            let bound = lease.state(true).await?.map(|state| state.keys.len());
            let found = count().await?;
            if written.is_err() || alive.is_lost() {
                return Ok(false);
            }
            ensure!(found == 2 && bound == Some(2), "{found} keys, {bound:?} of the lease");
            drop(alive);
            let stopped = Instant::now();
            ensure_eventually!(count().await? == 0 && lease.state(false).await?.is_none());
            Ok(stopped.elapsed() < 2 * ttl)
        })
        .await
    });
}

#[test]
fn keys_bound_to_a_lease_live_as_long_as_it_is_renewed_and_no_longer() {
    lives_while_renewed(TTL, Duration::ZERO);
}

#[test]
fn a_lease_whose_renewals_begin_late_in_its_life_is_kept_all_the_same() {
    // More than two thirds of the TTL: a first renewal after another third would be too late.
    lives_while_renewed(Duration::from_secs(3), Duration::from_millis(2_200));
}
