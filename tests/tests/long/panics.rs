//! Panics in a running node.

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Options, PATIENCE, ensure_eventually, refusal, scenario};
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

async fn fragile(cluster: &mut Cluster) -> Result<()> {
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_fragile();
    cluster.start_node(1).await?;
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
            ensure_eventually!(cluster.node(1).log().matches(&id).count() == 1, "{id}");
            ensure!(cluster.node(1).metric("holdfast_request_panics_total")? == f64::from(count));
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
        let ended = cluster.node_mut(1).ended(PATIENCE).await?;
        ensure!(!ended.success(), "{ended}");
        Ok(())
    });
}
