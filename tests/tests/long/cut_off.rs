//! A node that is cut off from the others, but not from clients.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_tests::{
    Cluster, Options, PATIENCE, WrongClock, ensure_eventually, in_some_round, scenario,
};
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use holdfast_wire::v1;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Request;

use crate::support::hold;

/// A tag that all keys of a scenario share, so that they are in one range.
const PLACE: &str = "{place}/";
const HOUR_MS: i64 = 3_600_000;

/// Cuts off the node that leads the range of `key`, and waits until another one leads it.
async fn cut_leader_off(cluster: &Cluster, client: &Client, key: &str) -> Result<usize> {
    let (leader, range) = cluster.leader_of(client, key).await?;
    cluster.cut_off(leader, true);
    ensure_eventually!(cluster.leader(range).await? != leader, "no new leader yet");
    Ok(leader)
}

#[test]
fn a_candidate_leads_though_the_node_that_told_it_of_the_queue_was_cut_off() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        for round in 0..5 {
            let (ann, bob) = (cluster.client().await?, cluster.client().await?);
            let name = format!("{PLACE}{round}");
            let first = ann.election(name.clone()).campaign("ann").await?;
            let candidate = bob.election(name.clone()).patience(Duration::from_secs(600));
            let candidate = tokio::spawn(async move { candidate.campaign("bob").await });
            let queue = format!("election/{name}/places/");
            ensure_eventually!(ann.scan(queue.clone()).collect().await?.len() == 2);
            let alone = cut_leader_off(cluster, &ann, &queue).await?;
            first.release().await?;
            let second = timeout(PATIENCE, candidate).await.context("no leader")???;
            second.release().await?;
            cluster.cut_off(alone, false);
            cluster.healthy().await?;
        }
        Ok(())
    });
}

#[test]
fn a_watch_of_etcd_that_requires_a_leader_ends_where_its_node_is_cut_off() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        let mut node = WatchClient::new(cluster.rpc(1).await?.channel());
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter([create]).chain(tokio_stream::pending());
        let mut request = Request::new(requests);
        request.metadata_mut().insert("hasleader", "true".parse()?);
        let mut answers = node.watch(request).await?.into_inner();
        let created = timeout(PATIENCE, answers.message()).await??.context("no answer")?;
        ensure!(created.created && !created.canceled, "{created:?}");
        cluster.cut_off(1, true);
        let ended = timeout(PATIENCE, answers.message()).await.context("it goes on")?;
        let status = ended.err().context("it did not end with an error")?;
        ensure!(status.message() == "etcdserver: no leader", "{status:?}");
        Ok(())
    });
}

#[test]
fn what_is_held_stays_held_when_the_leader_is_cut_off() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        let client = cluster.client().await?;
        let ttl = Duration::from_secs(7);
        in_some_round("all are renewed with the new leader", async |_| {
            let lease = client.grant_lease(PLACE, ttl).await?;
            let alive = lease.keep_alive();
            let permit = client.semaphore(PLACE, 2).ttl(ttl).acquire().await?;
            let office = client.election(PLACE).ttl(ttl).campaign("ann").await?;
            let lock = client.lock(PLACE).ttl(ttl).acquire().await?;
            let alone = cut_leader_off(cluster, &client, PLACE).await?;
            tokio::time::sleep(ttl + Duration::from_secs(1)).await;
            let lost = [alive.is_lost(), permit.is_lost(), office.is_lost(), lock.is_lost()];
            cluster.cut_off(alone, false);
            cluster.healthy().await?;
            Ok(lost == [false; 4])
        })
        .await
    });
}

#[test]
fn a_client_goes_on_after_an_hour_of_silence_though_a_node_is_cut_off() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        let client = cluster.client().await?;
        let key = |name: &str| format!("{PLACE}{name}");
        client.put(key("put"), "1").await?;
        client.batch().put(key("batch"), "1").await?.remove(0)?;
        let mut watch = client.watch(key("watched")).start().await?;
        // Range time advances by an hour while no node serves, if the nodes know each other's
        // clocks when they elect a leader. All sessions have then expired.
        cluster.kill(1..=3)?;
        for i in 1..=3 {
            let clock = WrongClock { rate_permille: 1_000, wall_ahead_ms: HOUR_MS };
            cluster.node_mut(i).set_wrong_clock(Some(clock));
            cluster.node_mut(i).start()?;
        }
        cluster.healthy().await?;
        cut_leader_off(cluster, &client, PLACE).await?;
        client.batch().put(key("batch"), "2").await?.remove(0)?;
        client.put(key("put"), "2").await?;
        client.put(key("watched"), "2").await?;
        let seen = timeout(PATIENCE, watch.next()).await.context("the watch is silent")??;
        ensure!(seen.events.iter().any(|e| e.entry.value == "2"), "{seen:?}");
        client.grant_lease(PLACE, Duration::from_secs(60)).await?.renew().await?;
        client.lock(PLACE).acquire().await?.release().await?;
        client.election(PLACE).campaign("ann").await?.release().await?;
        let read = client.batch_get([key("batch"), key("put")]).await?;
        ensure!(read.iter().all(|r| r.as_ref().is_ok_and(|r| r.entry.is_some())), "{read:?}");
        Ok(())
    });
}

#[test]
fn a_command_keeps_its_exit_code_where_its_lock_cannot_be_given_back() {
    scenario(Options::nodes(3), async |cluster| {
        // The timeout also limits how long it tries to release the lock.
        let running = hold(cluster, "--timeout 10s lock deploy --ttl 10m").await?;
        cluster.kill([2, 3])?;
        fs::write(cluster.folder().join("release"), "")?;
        let finished = running.finish()?.expect_code(7)?;
        ensure!(finished.stderr.contains("cannot release"), "{}", finished.stderr);
        Ok(())
    });
}

#[test]
fn only_a_node_that_is_cut_off_asks_its_clients_to_reconnect() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        let closes = async |node, key: &'static str| {
            let mut put = Request::new(v1::PutRequest { key: key.into(), ..Default::default() });
            put.set_timeout(Duration::from_secs(2));
            let status = cluster.rpc(node).await?.kv().put(put).await.err();
            anyhow::Ok(status.is_some_and(|it| it.metadata().contains_key("holdfast-reconnect")))
        };
        cluster.cut_off(1, true);
        ensure_eventually!(closes(1, "k").await?);
        ensure!(!closes(1, "").await?, "an invalid request closes the connection");
        ensure!(!closes(2, "k").await?, "a node of the majority closes the connection");
        Ok(())
    });
}
