//! Panics in a running node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Options, eventually, http_get, refusal, scenario};
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

fn panics(cluster: &Cluster) -> Result<u64> {
    let page = http_get(&cluster.node(1).http, "/metrics")?.body;
    let line = page.lines().find_map(|line| line.strip_prefix("holdfast_request_panics_total "));
    Ok(line.context("the metric is missing")?.parse()?)
}

async fn fragile(cluster: &mut Cluster) -> Result<()> {
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_fragile();
    cluster.node_mut(1).start()?;
    cluster.answers(1).await?;
    cluster.healthy().await
}

#[test]
fn a_request_that_panics_is_answered_logged_and_counted_and_the_node_goes_on() {
    scenario(Options::single(), async |cluster| {
        fragile(cluster).await?;
        let mut kv = cluster.rpc(1).await?.kv();
        let get = || v1::GetRequest { key: "k".into(), ..Default::default() };
        for count in 1..=3 {
            cluster.node(1).panic_in("request")?;
            let (code, info) = refusal(kv.get(get()).await)?;
            ensure!(code == Code::Internal && info.code() == ErrorCode::Internal, "{info:?}");
            let id = info.message.split("request ").nth(1).and_then(|rest| rest.split(' ').next());
            let id = format!("request={}", id.context("no number in the answer")?);
            let said = eventually(Duration::from_secs(20), async || {
                let times = cluster.node(1).log().matches(&id).count();
                ensure!(times == 1, "{id} is {times} times in the log");
                Ok(())
            });
            said.await?;
            ensure!(panics(cluster)? == count, "{} panics are counted", panics(cluster)?);
            kv.get(get()).await?;
        }
        ensure!(cluster.node_mut(1).is_running(), "the node has ended");
        Ok(())
    });
}

#[test]
fn a_panic_outside_of_requests_still_ends_the_node() {
    scenario(Options::single(), async |cluster| {
        fragile(cluster).await?;
        cluster.node(1).panic_in("node")?;
        let ended = cluster.node_mut(1).ended(Duration::from_secs(20)).await?;
        ensure!(!ended.success(), "{ended}");
        Ok(())
    });
}
